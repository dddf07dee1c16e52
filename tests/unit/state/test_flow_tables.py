"""Tests for the FLOW_* commands and flow reads of the state machine."""

import random

import pytest

from rocinante import limits
from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, decode_batch, encode_batch, packed, unpack_record
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.tables import constants
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flow_commands import RowRange, encode_delete, encode_expire, encode_put
from rocinante.tables.flow_reads import RemovalScanPage
from tests.unit.state.harness import Driver, copy_machine
from tests.unit.state.link_helpers import put

ALL = FlowFilter()


def flow(number: int, updated_ms: int = 1, deadline_ms: int = 0, **fields: str) -> FlowRecord:
    original = FlowTuple.from_text("tcp", f"10.0.{number >> 8}.{number & 255}:1000", "192.0.2.1:80")
    return FlowRecord(original, updated_ms=updated_ms, deadline_ms=deadline_ms, **fields)  # type: ignore[arg-type]


def lookup_flow(
    machine: StateMachine, record: FlowRecord, now_ms: int = 0, origin: str = ""
) -> tuple[str, FlowRecord] | None:
    (entry,) = machine.get_flows([record.key], now_ms, origin)
    return None if entry is None else (entry.origin, unpack_record(entry.key, entry.value))


def list_all_flows(
    machine: StateMachine, limit: int = 100, now_ms: int = 0, flow_filter: FlowFilter = ALL
) -> list[FlowRecord]:
    records: list[FlowRecord] = []
    cursor = b""
    while True:
        page = machine.list_flows(flow_filter, limit, cursor, now_ms)
        assert len(page.flows) <= limit
        records += [unpack_record(entry.key, entry.value) for entry in page.flows]
        cursor = page.cursor
        if not cursor:
            return records


def test_put_stores_and_publishes_batch_unchanged() -> None:
    driver = Driver()
    (batch,) = encode_batch([flow(1), flow(2), flow(1, updated_ms=9)])
    assert driver.do(CommandKind.FLOW_PUT, encode_put("dc1", batch)) == 3
    assert driver.events is not None
    assert driver.events.flows == (FlowChangeEvent(FlowChangeKind.PUT, "dc1", batch),)
    assert driver.machine.count_flows_by_origin() == {"dc1": 2}
    assert lookup_flow(driver.machine, flow(1)) == ("dc1", flow(1, updated_ms=9)), "the last record for a key wins"


def varied_flow(number: int, offset: int = 0, *, wide: bool = False) -> FlowRecord:
    """Returns a record whose fields vary as much as those of real flows."""
    record = flow(number, updated_ms=(number + offset) << 24, deadline_ms=(number + offset + 1) << 25)
    record.bytes_original = number << 28
    if wide:
        record.original = FlowTuple.from_text("udp", f"[2001:db8::{number:x}:1]:{number}", "[2001:db8::]:53")
        record.bytes_reply = (number * 7) << 28
    return record


def test_packed_batch_yields_same_state_and_events() -> None:
    batches = [
        *encode_batch([varied_flow(number) for number in range(300)]),
        *encode_batch([varied_flow(number % 40, number) for number in range(300)]),
        *encode_batch([varied_flow(number, wide=True) for number in range(200)]),
    ]
    unpacked, other = Driver(), Driver()
    for batch in batches:
        written = bytes(packed(batch))
        assert written != batch
        results = [
            unpacked.do(CommandKind.FLOW_PUT, encode_put("dc1", batch)),
            other.do(CommandKind.FLOW_PUT, encode_put("dc1", written)),
        ]
        assert results[0] == results[1] == len(decode_batch(batch))
        assert unpacked.events is not None
        assert other.events is not None
        assert [change.batch for change in unpacked.events.flows] == [change.batch for change in other.events.flows]
    with unpacked.machine.freeze() as first, other.machine.freeze() as second:
        assert first.digest() == second.digest()
    fresh, (overlapping,) = packed(batches[0]), encode_batch([varied_flow(number) for number in range(200, 400)])
    assert other.machine.count_new_flows(bytes(fresh)) == 0
    assert other.machine.count_new_flows(bytes(packed(overlapping))) == 100


def test_lookup_returns_newest_record_across_origins() -> None:
    driver = Driver()
    put(driver, "dc1", flow(1, updated_ms=10), flow(2, updated_ms=10))
    put(driver, "dc2", flow(1, updated_ms=20), flow(2, updated_ms=5))
    put(driver, "dc0", flow(1, updated_ms=20))
    machine = driver.machine
    assert lookup_flow(machine, flow(1)) == ("dc0", flow(1, updated_ms=20)), "ties go to the first origin by name"
    assert lookup_flow(machine, flow(2)) == ("dc1", flow(2, updated_ms=10))
    assert lookup_flow(machine, flow(2), origin="dc2") == ("dc2", flow(2, updated_ms=5))
    assert lookup_flow(machine, flow(2), origin="dc9") is None
    assert lookup_flow(machine, flow(3)) is None
    assert sorted(record.updated_ms for record in list_all_flows(machine)) == [10, 20], (
        "a list returns the same records as lookups"
    )
    assert len(list_all_flows(machine, flow_filter=FlowFilter(origin="dc2"))) == 2
    assert machine.count_flow_records() == 5


def test_reads_hide_expired_flows() -> None:
    driver = Driver()
    put(driver, "dc1", flow(1, updated_ms=2, deadline_ms=100), flow(2))
    put(driver, "dc2", flow(1, updated_ms=1, deadline_ms=200))
    machine = driver.machine
    assert [entry and entry[0] for entry in (lookup_flow(machine, flow(1), now) for now in (99, 100, 199, 200))] == [
        "dc1",
        "dc2",
        "dc2",
        None,
    ]
    assert [len(list_all_flows(machine, now_ms=now)) for now in (99, 100, 200)] == [2, 2, 1]


def test_delete_counts_only_existing_flows() -> None:
    driver = Driver()
    put(driver, "dc1", flow(1), flow(2), flow(3))
    put(driver, "dc2", flow(1))
    keys = [flow(n).key for n in (1, 1, 2, 9)]
    assert driver.do(CommandKind.FLOW_DELETE, encode_delete("dc1", keys)) == 2
    assert driver.events is not None
    deleted_keys, updated = FlowKeyBuffer(flow(1).key + flow(2).key), (1).to_bytes(8) * 2
    assert driver.events.flows == (
        FlowChangeEvent(FlowChangeKind.DELETE, "dc1", keys=deleted_keys, removal_times=updated),
    )
    assert driver.do(CommandKind.FLOW_DELETE, encode_delete("dc1", keys)) == 0
    assert not driver.has_events()
    assert driver.do(CommandKind.FLOW_DELETE, encode_delete("", [flow(1).key, flow(3).key])) == 2, (
        "an empty origin means all origins"
    )
    assert driver.machine.count_flows_by_origin() == {}


def test_expiry_rechecks_deadline_at_apply_time() -> None:
    driver = Driver()
    put(driver, "dc1", flow(1, deadline_ms=100), flow(2, deadline_ms=100), flow(3, deadline_ms=101), flow(4))
    page = driver.machine.scan_expired_flows(100)
    assert page == RemovalScanPage(RowRange("dc1", 16, 0, 4), 2, b"")
    assert page.rows is not None
    put(driver, "dc1", flow(2, deadline_ms=500))  # renewed between the scan and the command
    assert driver.do(CommandKind.FLOW_EXPIRE, encode_expire(100, page.rows)) == 1
    assert driver.events is not None
    assert driver.events.flows == (FlowChangeEvent(FlowChangeKind.EXPIRE, "dc1", keys=FlowKeyBuffer(flow(1).key)),)


def test_expiry_scan_pages_through_all_origins() -> None:
    driver = Driver()
    for origin in ("dc1", "dc2", "dc3"):
        put(driver, origin, *(flow(number, deadline_ms=10 + number % 2) for number in range(300)))
    due: dict[str, int] = {}
    cursor, pages = b"", 0
    while True:
        page = driver.machine.scan_expired_flows(10, cursor, rows_max=100)
        assert page.rows is not None
        assert page.rows.stop - page.rows.first <= 100
        due[page.rows.origin] = due.get(page.rows.origin, 0) + page.flow_count
        cursor, pages = page.cursor, pages + 1
        if not cursor:
            break
    assert due == {"dc1": 150, "dc2": 150, "dc3": 150}
    assert pages == 9
    assert driver.machine.scan_expired_flows(10, origin="dc2") == (RowRange("dc2", 16, 0, 300), 150, b"")
    assert driver.machine.scan_expired_flows(10, origin="none") == (None, 0, b"")


def test_list_returns_stable_flows_once_during_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "FLOW_CHUNK_RECORDS", 7)
    rng = random.Random(5)
    driver = Driver()
    for origin in ("dc1", "dc2"):
        put(driver, origin, *(flow(number) for number in range(0 if origin == "dc1" else 1000, 1400, 2)))
    stable_keys = {flow(number).key for number in range(0, 700, 2)}
    seen: list[bytes] = []
    cursor, nodes = b"", [driver.machine]
    while True:
        page = rng.choice(nodes).list_flows(ALL, 23, cursor, 0)
        seen += [entry.key for entry in page.flows]
        cursor = page.cursor
        if not cursor:
            break
        fresh = [flow(rng.randrange(2000), updated_ms=rng.randrange(9)) for _ in range(40)]
        deleted_keys = [flow(rng.randrange(700, 2000)).key for _ in range(60)]
        (batch,) = encode_batch(fresh)
        driver.do(CommandKind.FLOW_PUT, encode_put("dc1", batch))
        driver.do(CommandKind.FLOW_DELETE, encode_delete("", deleted_keys))
        nodes = [driver.machine, copy_machine(driver.machine)]  # a cursor is valid on every node
    assert all(seen.count(key) == 1 for key in stable_keys)


def test_list_page_limits_scanned_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    for bound, value in (("FLOW_CHUNK_RECORDS", 50), ("FLOW_SEARCH_ROWS", 50), ("FLOW_SEARCH_ROWS_PER_RECORD", 1)):
        monkeypatch.setattr(constants, bound, value)
    monkeypatch.setattr(constants, "FLOW_SCAN_RECORDS_MAX", 100)
    driver = Driver()
    put(driver, "dc1", *(flow(number) for number in range(350)))
    no_match = FlowFilter.parse(port=[9])
    page = driver.machine.list_flows(no_match, 10, b"", 0)
    assert (page.flows, bool(page.cursor)) == ([], True)
    assert list_all_flows(driver.machine, flow_filter=no_match) == []
    assert len(list_all_flows(driver.machine, limit=33)) == 350


@pytest.mark.parametrize(
    ("limit", "cursor", "field"),
    [
        (0, b"", "limit"),
        (10_001, b"", "limit"),
        (1, b"x", "cursor"),
        (1, b"\2" + bytes(9) + b"\xff", "cursor"),
        (1, b"\1" + bytes(9), "cursor"),
    ],
)
def test_invalid_list_request_names_field(limit: int, cursor: bytes, field: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        Driver().machine.list_flows(ALL, limit, cursor, 0)
    assert caught.value.field == field


BATCH = encode_batch([flow(1)])[0]


@pytest.mark.parametrize(
    ("kind", "body", "field"),
    [
        (CommandKind.FLOW_PUT, b"", "origin"),
        (CommandKind.FLOW_PUT, b"\0" + BATCH, "origin"),
        (CommandKind.FLOW_PUT, b"\5dc1", "origin"),
        (CommandKind.FLOW_PUT, b"\1\xff" + BATCH, "origin"),
        (CommandKind.FLOW_PUT, b"\x40" + b"x" * 64 + BATCH, "origin"),
        (CommandKind.FLOW_PUT, b"\3dc1", "batch"),
        (CommandKind.FLOW_PUT, b"\3dc1" + BATCH[:-1], "batch"),
        (CommandKind.FLOW_PUT, b"\3dc1" + encode_batch([flow(1, backend_name="web")])[0][:-1] + b"\1", "batch"),
        (
            CommandKind.FLOW_PUT,
            b"\3dc1" + bytes(packed(encode_batch(list(map(varied_flow, range(100))))[0]))[:-1],
            "batch",
        ),
        (CommandKind.FLOW_DELETE, b"\3dc1", "count"),
        (CommandKind.FLOW_DELETE, b"\3dc1\0\0\0\1", "keys[0]"),
        (CommandKind.FLOW_DELETE, b"\3dc1\0\0\0\1\5abc", "keys"),
        (CommandKind.FLOW_DELETE, b"\3dc1\0\0\0\0x", "keys"),
        (CommandKind.FLOW_DELETE, b"\3dc1\xff\0\0\0", "count"),
        (CommandKind.FLOW_EXPIRE, b"\0\0", "rows"),
        (CommandKind.FLOW_EXPIRE, encode_expire(1, RowRange("dc1", 17, 0, 1)), "rows"),
        (CommandKind.FLOW_EXPIRE, encode_expire(1, RowRange("dc1", 16, 5, 5)), "rows"),
        (CommandKind.FLOW_EXPIRE, encode_expire(1, RowRange("dc1", 16, 0, constants.FLOW_EXPIRE_ROWS_MAX + 1)), "rows"),
        (CommandKind.FLOW_EXPIRE, encode_expire(1, RowRange("dc1", 16, 0, 1)) + b"x", "rows"),
        (CommandKind.FLOW_EXPIRE, encode_expire(1, RowRange("dc1", 16, 0, 1))[:-1], "origin"),
        (CommandKind.CLOCK, b"1", "now"),
    ],
)
def test_malformed_command_names_field(kind: CommandKind, body: bytes, field: str) -> None:
    driver = Driver()
    with pytest.raises(InvalidArgument) as caught:
        driver.do(kind, body)
    assert caught.value.field == field
    assert not driver.has_events()
    assert driver.machine.count_flow_records() == 0


def test_put_beyond_origin_or_record_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "FLOW_ORIGINS_MAX", 2)
    monkeypatch.setattr(limits, "FLOW_RECORDS_MAX", 10)
    driver = Driver()
    put(driver, "dc1", flow(1))
    put(driver, "dc2", flow(1))
    with pytest.raises(ResourceExhausted, match="origin"):
        put(driver, "dc3", flow(1))
    with pytest.raises(ResourceExhausted, match="batch"):
        put(driver, "dc1", *(flow(number) for number in range(9)))
    assert driver.machine.count_flow_records() == 2
