"""Fuzz tests: `apply` handles arbitrary bytes in an entry, and rejected commands change nothing."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import FlowFilter, encode_batch
from rocinante.formats.protobuf_wire import varint
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import command
from rocinante.state.command import Kind, decode_outcome, encode_outcome
from rocinante.state.links.commands import (
    ImportFlags,
    LinkSet,
    encode_changes,
    encode_import,
    encode_incarnation,
    encode_keys,
    encode_link_keys,
    encode_link_set,
    encode_link_time,
    encode_over,
    encode_sticks,
    encode_sweep,
    encode_take,
)
from rocinante.state.machine import StateMachine
from rocinante.state.replicated_keys.writes import Frame, KeyEntry, Stamp, Told
from rocinante.state.sticks.commands import StickChange, StickClear, StickExpire, encode_clear
from rocinante.state.sticks.commands import encode_expire as encode_stick_expire
from rocinante.state.sticks.commands import encode_put as encode_stick_put
from rocinante.sticks import table_bytes
from rocinante.sticks.batch import StickEntry, encode_entries
from rocinante.tables.flow_commands import Rows, encode_delete, encode_expire, encode_put
from rocinante.tables.links import LinkPlace
from tests.unit.state.harness import Driver, content, digest
from tests.unit.state.link_helpers import driver as moved_on
from tests.unit.state.link_helpers import flow, gone, imports, put, puts
from tests.unit.state.stick_helpers import TABLES, clear
from tests.unit.state.stick_helpers import put as put_sticks

SESSION = 9


STICKS = [StickEntry(number.to_bytes(4), b"\x01\x02\x03\x04\x05\x02s1") for number in range(5)]


def _start() -> tuple[list[bytes], LinkPlace]:
    """Returns a snapshot with one link in the middle of a full sync and one that awaits a sweep, and the position of
    the first link."""
    driver = moved_on()
    driver.do(Kind.LINK_KEYS, encode_link_keys("dc1", (b"b", b"c")))
    at = LinkPlace(driver.machine.keys_since, 6, 1)
    driver.do(Kind.SESSION_OPEN, session=SESSION)
    for name in (b"a", b"b", b"c"):
        driver.put(name, b"1")
    put(driver, "dc1", *(flow(number, deadline_ms=500) for number in range(10)))
    everything = ImportFlags.BEGIN | ImportFlags.WHOLE
    for origin, to, flags in (("dc3", at, ImportFlags.BEGIN), ("dc5", LinkPlace(5, 7), everything)):
        imports(driver, puts(*(flow(number) for number in range(1, 12))), LinkPlace(5, 5), origin=origin)
        imports(driver, puts(flow(5)), to, origin=origin, flags=flags)
    driver.do(Kind.FLOW_DELETE, encode_delete("dc1", [flow(1).key]))
    for source in ("", "lb1"):
        put_sticks(driver, TABLES[0], *STICKS, source=source, now_ms=500)
    clear(driver, "web", (int(TABLES[0].key_type), STICKS[0].key), source="lb1", now_ms=600)
    return content(driver.machine), at


START, AT = _start()
CHANGES = [*puts(flow(1), flow(17), flow(3)), *puts(flow(2, backend_name="web")), *gone(flow(3), flow(11))]
BODIES = {
    Kind.KV_PUT: rpc_pb2.PutRequest(key=b"a", value=b"new", prev_kv=True).SerializeToString(),
    Kind.KV_DELETE: rpc_pb2.DeleteRangeRequest(key=b"a", range_end=b"z", prev_kv=True).SerializeToString(),
    Kind.KV_TXN: rpc_pb2.TxnRequest(
        compare=[rpc_pb2.Compare(key=b"a", target=rpc_pb2.Compare.VALUE, value=b"1")],
        success=[rpc_pb2.RequestOp(request_put={"key": b"a"}), rpc_pb2.RequestOp(request_range={"key": b"a"})],
        failure=[rpc_pb2.RequestOp(request_txn={"success": [{"request_delete_range": {"key": b"b"}}]})],
    ).SerializeToString(),
    Kind.KV_COMPACT: rpc_pb2.CompactionRequest(revision=3).SerializeToString(),
    Kind.FLOW_PUT: encode_put("dc1", encode_batch([flow(1), flow(2)])[0]),
    Kind.FLOW_DELETE: encode_delete("dc1", [flow(1).key, flow(5).key]),
    Kind.FLOW_EXPIRE: encode_expire(1000, Rows("dc1", 16, 0, 9)),
    Kind.SESSION_OPEN: b"",
    Kind.SESSION_CLOSE: b"",
    Kind.CLOCK: (77).to_bytes(8),
    Kind.LINK_INCARNATION: encode_incarnation(3),
    Kind.LINK_IMPORT: encode_import(
        "dc3",
        "dc4",
        AT,
        LinkPlace(5, 7),
        source_ms=9,
        here_ms=8,
        flags=ImportFlags.WHOLE,
        changes=encode_changes(CHANGES)[0]
        + encode_over(16, flow(4).key, (9).to_bytes(8))
        + encode_sticks([StickChange(TABLES[0], table_bytes(TABLES[0]), "", encode_entries(STICKS[:2]), 10**6)])
        + encode_keys([Frame(Told.WRITES, b"b", [KeyEntry(b"bad", Stamp(9, 5, 1), b"2")], {5: "dc4"})]),
    ),
    Kind.LINK_SWEEP: encode_sweep(Rows("dc5", 16, 0, 9)),
    Kind.LINK_SET: encode_link_set("dc3", LinkSet.RESYNC),
    Kind.LINK_TAKE: encode_take(Rows("dc3", 16, 0, 9), "dc1", 5),
    Kind.LINK_KEYS: encode_link_keys("dc1", (b"b",)),
    Kind.LINK_TIME: encode_link_time(9),
    Kind.STICK_PUT: encode_stick_put(700, table_bytes(TABLES[0]), "lb1", "lb", encode_entries(STICKS)),
    Kind.STICK_CLEAR: encode_clear(StickClear(700, "web", None, [(int(TABLES[0].key_type), STICKS[1].key)])),
    Kind.STICK_EXPIRE: encode_stick_expire(StickExpire(10**9, table_bytes(TABLES[0]), "", 0, 9)),
}


@pytest.fixture(scope="module")
def machine() -> StateMachine:
    return StateMachine()


def check(machine: StateMachine, data: bytes) -> None:
    machine.restore(START)
    before = digest_of_rest(machine)
    applied = machine.apply(machine.position.index + 1, 1, data)
    results = [outcome.result for outcome in applied.outcomes]
    for result in results:
        assert encode_outcome(decode_outcome(encode_outcome(result))) == encode_outcome(result)
    kept = any(session for session, _, _ in applied.outcomes)
    if not kept and all(isinstance(result, RocinanteError) for result in results):
        assert applied.events is None
        assert digest_of_rest(machine) == before
    machine.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0"))
    machine.flows_list(FlowFilter.parse(backend="x", address=["::/0"]), 100, b"", 0)
    machine.sticks_list("", None, 100, b"", 0)
    list(machine.sticks_due(10**9, 16))
    machine.stick_piece(None, 1)
    digest(machine)


def digest_of_rest(machine: StateMachine) -> bytes:
    """Returns the snapshot without its first section, which contains the log position."""
    whole = b"".join(content(machine))
    return whole[8 + 5 + int.from_bytes(whole[9:13]) + 4 :]


@given(data=st.binary(max_size=200))
def test_noise(machine: StateMachine, data: bytes) -> None:
    check(machine, data)


@given(data=st.data())
def test_noise_as_a_body(machine: StateMachine, data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from(Kind))
    session, seq = data.draw(st.sampled_from([(0, 0), (SESSION, 1), (8, 1)]))
    check(machine, command.pack([command.encode(kind, session, seq, 0, data.draw(st.binary(max_size=120)))]))


@given(data=st.data())
def test_a_good_command_with_some_bytes_changed(machine: StateMachine, data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from(list(BODIES)))
    session = data.draw(st.sampled_from([0, SESSION]))
    entry = command.pack([command.encode(kind, session, 1, 0, BODIES[kind])])
    at = data.draw(st.integers(0, len(entry) - 1))
    check(machine, entry[:at] + data.draw(st.binary(max_size=4)) + entry[at + data.draw(st.integers(0, 4)) :])


def test_an_entry_that_is_cut_off_is_refused_as_a_whole() -> None:
    driver = Driver()
    good = command.encode(Kind.KV_PUT, 0, 0, 0, BODIES[Kind.KV_PUT])
    data = command.pack([good, good])
    for cut in range(1, len(data)):
        if cut == len(data) // 2:
            continue  # Exactly one command remains, which is a valid entry.
        applied = driver.machine.apply(cut, 1, data[:cut])
        assert [type(result) for _, _, result in applied.outcomes] == [InvalidArgument]
    assert driver.machine.revision == 1
    assert driver.machine.position.index == len(data) - 1


def test_a_transaction_nested_too_deep_is_refused() -> None:
    body = b""
    for _ in range(2000):  # encodes success: [RequestOp{request_txn: …}] manually, because protobuf rejects this depth
        inner = b"\x22" + varint(len(body)) + body
        body = b"\x12" + varint(len(inner)) + inner
    driver = Driver()
    assert isinstance(driver.outcome(Kind.KV_TXN, body), InvalidArgument)


def test_entries_go_forward_only() -> None:
    driver = Driver()
    driver.clock(5)
    with pytest.raises(ValueError, match="entry 1 cannot be applied after entry 1"):
        driver.machine.apply(1, 1, b"")
    assert driver.machine.apply(7, 2, b"").outcomes == []
    assert driver.machine.position == (7, 2)


def test_every_good_command_does_something(machine: StateMachine) -> None:
    """The seed commands must be valid. Otherwise, mutating them would be no better than random input."""
    for kind, body in BODIES.items():
        machine.restore(START)
        if kind in (Kind.SESSION_OPEN, Kind.SESSION_CLOSE, Kind.CLOCK, Kind.LINK_TIME):
            continue
        (outcome,) = machine.apply(
            machine.position.index + 1, 1, command.pack([command.encode(kind, 0, 0, 0, body)])
        ).outcomes
        assert outcome.result, kind.name
        assert not isinstance(outcome.result, RocinanteError), kind.name
