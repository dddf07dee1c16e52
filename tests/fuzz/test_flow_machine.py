"""Stateful test that compares the flow tables with a model of one dictionary per origin.

It interleaves put, delete, expire, freeze, snapshot, restore, and filtered and paginated listing."""

import ipaddress
from dataclasses import dataclass, replace
from typing import Any, Final

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from rocinante.flows import Backend, FlowFilter, FlowRecord, FlowTuple, TcpState, encode_batch, unpack_record
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import FrozenState
from rocinante.tables.flow_commands import encode_delete, encode_expire, encode_put
from tests.fuzz.runs import fuzz_settings
from tests.unit.state.harness import Driver, copy_machine, snapshot_chunks

pytestmark = pytest.mark.slow

ORIGINS: Final = st.sampled_from(["dc1", "dc2", "dc3"])
ADDRESSES: Final = ["10.0.0.1", "10.0.0.2", "192.0.2.1", "2001:db8::1", "2001:db8::2"]
NOW_MS: Final = st.integers(0, 60)
NO_CRITERIA: Final = {
    "address": [],
    "port": [],
    "protocol": [],
    "tcp_state": [],
    "backend": "",
    "zone": None,
    "origin": "",
}


@st.composite
def flows(draw: st.DrawFn) -> FlowRecord:
    """Generates flows from few keys, so that they collide, in both directions and with every shape of value."""
    source = draw(st.sampled_from(ADDRESSES))
    others = [address for address in ADDRESSES if (":" in address) == (":" in source)]
    endpoints = [ipaddress.ip_address(address).packed for address in (source, draw(st.sampled_from(others)))]
    protocol = draw(st.sampled_from([6, 17]))
    original = FlowTuple(draw(st.integers(0, 1)), protocol, endpoints[0], draw(st.integers(1, 2)), endpoints[1], 80)
    return FlowRecord(
        original if draw(st.booleans()) else original.turned(),
        tcp_state=draw(st.sampled_from([TcpState.NONE, TcpState.ESTABLISHED])),
        deadline_ms=draw(st.sampled_from([0, 10, 20, 30])),
        updated_ms=draw(st.integers(1, 50)),
        backend=draw(st.sampled_from([None, Backend(b"\x0a\x00\x00\x05", 80)])),
        backend_name=draw(st.sampled_from(["", "web"])),
    )


@st.composite
def filters(draw: st.DrawFn) -> dict[str, Any]:
    return {
        "address": draw(st.sampled_from([[], ["10.0.0.0/8"], ["::/0", "192.0.2.1"]])),
        "port": draw(st.sampled_from([[], [1], [2, 80]])),
        "protocol": draw(st.sampled_from([[], [6]])),
        "tcp_state": draw(st.sampled_from([[], [3]])),
        "backend": draw(st.sampled_from(["", "web", "10.0.0.5", "10.0.0.5:80", "10.0.0.5:81"])),
        "zone": draw(st.sampled_from([None, 0, 1])),
        "origin": draw(st.sampled_from(["", "dc1", "dc4"])),
    }


ModelTable = dict[bytes, FlowRecord]


def matches_filter(criteria: dict[str, Any], record: FlowRecord, origin: str) -> bool:
    """Returns whether a record matches a filter, based on its fields instead of its encoded bytes."""
    original = record.original
    endpoints = [(original.source, original.source_port), (original.destination, original.destination_port)]
    addresses = [ipaddress.ip_address(address) for address, _ in endpoints]
    networks = [ipaddress.ip_network(text) for text in criteria["address"]]
    conditions = [
        not networks or any(address in network for address in addresses for network in networks),
        not criteria["port"] or any(port in criteria["port"] for _, port in endpoints),
        not criteria["protocol"] or original.protocol in criteria["protocol"],
        not criteria["tcp_state"] or record.tcp_state in criteria["tcp_state"],
        criteria["zone"] is None or original.zone == criteria["zone"],
        not criteria["origin"] or origin == criteria["origin"],
    ]
    backend = criteria["backend"]
    if backend == "web":
        conditions.append(record.backend_name == "web")
    elif backend:
        host, _, port = backend.partition(":")
        address_matches = record.backend is not None and str(ipaddress.ip_address(record.backend.address)) == host
        conditions.append(
            address_matches and (not port or (record.backend is not None and record.backend.port == int(port)))
        )
    return all(conditions)


@dataclass
class HeldSnapshot:
    """A frozen state and the snapshot chunks that the state had when it was frozen."""

    frozen: FrozenState
    content: list[bytes]


class FlowTableModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.driver = Driver()
        self.tables: dict[str, ModelTable] = {}
        self.held: list[HeldSnapshot] = []

    @property
    def machine(self) -> StateMachine:
        return self.driver.machine

    def newest_records(self, now_ms: int, only_origin: str = "") -> dict[bytes, tuple[str, FlowRecord]]:
        """Returns each flow's newest unexpired record and its origin. A tie goes to the origin that sorts first."""
        newest: dict[bytes, tuple[str, FlowRecord]] = {}
        for origin, table in sorted(self.tables.items()):
            for key, record in table.items():
                is_visible = only_origin in ("", origin) and not 0 < record.deadline_ms <= now_ms
                if is_visible and (key not in newest or record.updated_ms > newest[key][1].updated_ms):
                    newest[key] = (origin, record)
        return newest

    @rule(origin=ORIGINS, records=st.lists(flows(), min_size=1, max_size=6))
    def put(self, origin: str, records: list[FlowRecord]) -> None:
        for batch in encode_batch(records):
            self.driver.do(CommandKind.FLOW_PUT, encode_put(origin, batch))
        table = self.tables.setdefault(origin, {})
        # Records are batched by kind, in the order IPv4, IPv6, variable.
        for kind in (0, 1, 2):
            table.update({record.key: record for record in records if _batch_kind(record) == kind})

    @precondition(lambda self: any(self.tables.values()))
    @rule(origin=ORIGINS, record=flows(), data=st.data(), now_ms=NOW_MS)
    def put_known_flow(self, origin: str, record: FlowRecord, data: st.DataObject, now_ms: int) -> None:
        """Writes a stored flow again and reads it, because independent draws rarely give one flow several origins."""
        stored = [known.original for table in self.tables.values() for known in table.values()]
        record = replace(record, original=data.draw(st.sampled_from(stored)))
        self.put(origin, [record])
        self.get(record, now_ms)
        self.read(NO_CRITERIA, 4, now_ms)

    @rule(origin=st.sampled_from(["dc1", "dc2", ""]), records=st.lists(flows(), min_size=1, max_size=4))
    def delete(self, origin: str, records: list[FlowRecord]) -> None:
        keys = [record.key for record in records]
        deleted = self.driver.do(CommandKind.FLOW_DELETE, encode_delete(origin, keys))
        expected = 0
        for name, table in self.tables.items():
            if origin in ("", name):
                expected += sum(table.pop(key, None) is not None for key in dict.fromkeys(keys))
        assert deleted == expected

    @rule(now_ms=NOW_MS, rows_max=st.integers(1, 5))
    def expire(self, now_ms: int, rows_max: int) -> None:
        """Expires flows as the leader does: scans for expired rows page by page and applies a command that deletes
        them."""
        cursor, dropped = b"", 0
        for _ in range(1000):
            page = self.machine.scan_expired_flows(now_ms, cursor, rows_max=rows_max)
            if page.rows is not None and page.flow_count:
                expired = self.driver.do(CommandKind.FLOW_EXPIRE, encode_expire(now_ms, page.rows))
                assert expired == page.flow_count
                dropped += page.flow_count
            cursor = page.cursor
            if not cursor:
                break
        due = 0
        for table in self.tables.values():
            for key in [key for key, record in table.items() if 0 < record.deadline_ms <= now_ms]:
                del table[key]
                due += 1
        assert dropped == due

    @rule(criteria=filters(), limit=st.integers(1, 4), now_ms=NOW_MS)
    def read(self, criteria: dict[str, Any], limit: int, now_ms: int) -> None:
        listed: list[tuple[str, FlowRecord]] = []
        cursor = b""
        while True:
            page = self.machine.list_flows(FlowFilter.parse(**criteria), limit, cursor, now_ms)
            assert len(page.flows) <= limit
            listed += [(entry.origin, unpack_record(entry.key, entry.value)) for entry in page.flows]
            cursor = page.cursor
            if not cursor:
                break
        visible = self.newest_records(now_ms, criteria["origin"]).values()
        expected = [(origin, record) for origin, record in visible if matches_filter(criteria, record, origin)]
        assert sorted(map(repr, listed)) == sorted(repr((o, _as_stored(r))) for o, r in expected)

    @rule(record=flows(), now_ms=NOW_MS)
    def get(self, record: FlowRecord, now_ms: int) -> None:
        """Checks that a lookup returns the newest record of all origins, in either direction."""
        (entry,) = self.machine.get_flows([record.original.turned().key()], now_ms)
        expected = self.newest_records(now_ms).get(record.key)
        found = entry and (entry.origin, unpack_record(entry.key, entry.value))
        assert found == (expected and (expected[0], _as_stored(expected[1])))

    @precondition(lambda self: len(self.held) < 3)
    @rule()
    def freeze(self) -> None:
        self.held.append(HeldSnapshot(self.machine.freeze(), snapshot_chunks(copy_machine(self.machine))))

    @precondition(lambda self: self.held)
    @rule(number=st.integers(0, 2))
    def thaw(self, number: int) -> None:
        held = self.held.pop(number % len(self.held))
        with held.frozen:
            assert list(held.frozen.chunks(1 << 20)) == held.content

    @rule()
    def restore(self) -> None:
        """Continues with a restored copy, and checks that earlier frozen states are unchanged."""
        restored = copy_machine(self.machine)
        assert snapshot_chunks(restored) == snapshot_chunks(self.machine)
        for held in self.held:
            assert list(held.frozen.chunks(1 << 20)) == held.content
            held.frozen.close()
        self.held = []
        self.driver = Driver(restored)

    @invariant()
    def counts(self) -> None:
        expected = {name: len(table) for name, table in sorted(self.tables.items()) if table}
        assert {name: count for name, count in self.machine.count_flows_by_origin().items() if count} == expected
        assert self.machine.count_flow_records() == sum(expected.values())

    def teardown(self) -> None:
        for held in self.held:
            with held.frozen:
                assert list(held.frozen.chunks(1 << 20)) == held.content


def _batch_kind(record: FlowRecord) -> int:
    if record.backend_name:
        return 2
    return 1 if len(record.original.source) == 16 else 0


def _as_stored(record: FlowRecord) -> FlowRecord:
    """Returns the record after an encoding round trip, because the encoder sets the flags that describe the layout."""
    (batch,) = encode_batch([record])
    from rocinante.flows import decode_batch

    return decode_batch(batch)[0]


def test_flow_tables_match_dictionary_model() -> None:
    run_state_machine_as_test(FlowTableModel, settings=fuzz_settings(60, steps=40))
