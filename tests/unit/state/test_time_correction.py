"""Tests for the effect of a cluster time correction on the state and on commands sent before it."""

from __future__ import annotations

import pytest

from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.flows import FlowRecord, FlowTuple, encode_batch, unpack_record
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine
from rocinante.state.sticks import commands as stick_bodies
from rocinante.state.time_correction import RULES, TimeCorrection, fenced
from rocinante.state.versions import encode_rules
from rocinante.sticks import TYPES, Column, KeyType, StickTable
from rocinante.sticks.batch import StickEntry, encode_entries
from rocinante.sticks.table import table_bytes
from rocinante.tables.flow_commands import Rows, encode_expire, encode_put
from tests.unit.state.harness import Driver, copy, digest

NOW_MS = 1_800_000_000_000
YEAR_MS = 365 * 86_400_000
ALL_ROWS = Rows("dc1", 16, 0, 100)
both_directions = pytest.mark.parametrize("wrong_ms", [NOW_MS + YEAR_MS, 3_600_000], ids=["ahead", "1970"])


def driver_at(now_ms: int, rules: int = RULES) -> Driver:
    machine = StateMachine()
    machine.move_on(1, 1, encode_rules(rules))
    driver = Driver(machine)
    driver.clock(now_ms)
    return driver


def put(driver: Driver, port: int, deadline_ms: int, updated_ms: int, data: bytes = b"") -> FlowRecord:
    flow = FlowTuple.from_text("tcp", f"192.0.2.1:{port}", "192.0.2.2:80")
    record = FlowRecord(flow, deadline_ms=deadline_ms, updated_ms=updated_ms, application_data=data)
    driver.do(Kind.FLOW_PUT, encode_put("dc1", encode_batch([record])[0]))
    return record


def times_of(driver: Driver, record: FlowRecord) -> tuple[int, int, bytes]:
    (entry,) = driver.machine.flows_get([record.key], 0)
    assert entry is not None
    found = unpack_record(entry.key, entry.value)
    return found.deadline_ms, found.updated_ms, found.application_data


def correct(driver: Driver, wrong_ms: int) -> None:
    driver.do(Kind.CLOCK_SET, TimeCorrection(0, wrong_ms, NOW_MS).encode())


@both_directions
def test_flows_keep_their_remaining_lifetime(wrong_ms: int) -> None:
    driver = driver_at(wrong_ms)
    by_node = put(driver, 1, wrong_ms + 5_000, wrong_ms - 100)
    wide = put(driver, 2, wrong_ms + 5_000, wrong_ms - 100, b"x" * 200)
    by_writer = put(driver, 3, NOW_MS + 9_000, NOW_MS - 200)
    permanent = put(driver, 4, NO_DEADLINE, wrong_ms)
    assert driver.do(Kind.FLOW_EXPIRE, encode_expire(1, ALL_ROWS)) == 0
    before = digest(driver.machine)
    with driver.machine.freeze() as frozen:
        correct(driver, wrong_ms)
        assert frozen.digest() == before, "a snapshot in progress has the old times"
    assert [times_of(driver, each) for each in (by_node, wide, by_writer, permanent)] == [
        (NOW_MS + 5_000, NOW_MS - 100, b""),
        (NOW_MS + 5_000, NOW_MS - 100, b"x" * 200),
        (NOW_MS + 9_000, NOW_MS - 200, b""),
        (NO_DEADLINE, NOW_MS, b""),
    ]
    assert driver.do(*fenced(1, Kind.FLOW_EXPIRE, encode_expire(NOW_MS + 6_000, ALL_ROWS))) == 2


@both_directions
def test_stick_entries_keep_their_remaining_lifetime(wrong_ms: int) -> None:
    driver = driver_at(wrong_ms)
    table = StickTable("web", KeyType.IPV4, 4, 60_000, (Column(TYPES[4]),))
    batch = encode_entries([StickEntry(b"abcd", b"\x01")])
    driver.do(Kind.STICK_PUT, stick_bodies.encode_put(wrong_ms, table_bytes(table), "", "", batch))
    correct(driver, wrong_ms)
    assert not driver.machine.sticks_due(NOW_MS + 59_000, 100)
    assert driver.machine.sticks_due(NOW_MS + 61_000, 100)
    driver.do(Kind.STICK_PUT, stick_bodies.encode_put(NOW_MS + 5, table_bytes(table), "", "", batch))
    assert driver.events is not None
    assert driver.events.sticks[0].stamp == (NOW_MS + 5) * 1000


def test_commands_from_before_a_correction_have_no_effect() -> None:
    wrong_ms = NOW_MS + YEAR_MS
    driver = driver_at(wrong_ms)
    put(driver, 1, wrong_ms + 5_000, wrong_ms)
    correct(driver, wrong_ms)
    restored = Driver(copy(driver.machine))
    for each in (driver, restored):
        each.do(Kind.CLOCK, (wrong_ms + 1).to_bytes(8))
        each.do(Kind.FLOW_EXPIRE, encode_expire(wrong_ms, ALL_ROWS))
        with pytest.raises(FailedPrecondition, match="concurrent"):
            correct(each, wrong_ms)
        assert (each.machine.now_ms, each.machine.flows_count()) == (NOW_MS, 1)
        each.do(*fenced(1, Kind.CLOCK, (NOW_MS + 1).to_bytes(8)))
        assert each.machine.now_ms == NOW_MS + 1
    assert digest(driver.machine) == digest(restored.machine)


@pytest.mark.parametrize(
    ("rules", "kind", "body"),
    [
        (4, Kind.CLOCK_SET, TimeCorrection(0, 5, NOW_MS).encode()),
        (RULES, Kind.CLOCK_SET, b"short"),
        (RULES, Kind.CLOCK_SET, TimeCorrection(0, 5, 1 << 63).encode()),
        (RULES, Kind.CLOCK_FENCE, b""),
        (RULES, Kind.CLOCK_FENCE, bytes(8) + bytes([Kind.KV_PUT])),
    ],
)
def test_invalid_correction_is_refused(rules: int, kind: Kind, body: bytes) -> None:
    driver = driver_at(5, rules)
    with pytest.raises(InvalidArgument):
        driver.do(kind, body)
    assert (driver.machine.now_ms, driver.machine.time_corrections) == (5, 0)
