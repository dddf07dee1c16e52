"""Tests for the effect of a cluster time correction on the state and on commands sent before it."""

import pytest

from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.flows import FlowRecord, FlowTuple, encode_batch, unpack_record
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.state.stick_tables import commands as stick_bodies
from rocinante.state.time_correction import TimeCorrection, wrap_in_clock_fence
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry, encode_entries
from rocinante.stick_tables.table import table_bytes
from rocinante.tables.flow_commands import RowRange, encode_expire, encode_put
from tests.unit.state.harness import Driver, copy_machine, state_digest

NOW_MS = 1_800_000_000_000
YEAR_MS = 365 * 86_400_000
ALL_ROWS = RowRange("dc1", 16, 0, 100)
both_directions = pytest.mark.parametrize("wrong_ms", [NOW_MS + YEAR_MS, 3_600_000], ids=["ahead", "1970"])
CORRECTION_CLUSTER_VERSION = 5


def driver_at(now_ms: int, cluster_version: int = CORRECTION_CLUSTER_VERSION) -> Driver:
    machine = StateMachine()
    machine.upgrade_cluster_version(1, 1, encode_cluster_version(cluster_version))
    driver = Driver(machine)
    driver.clock(now_ms)
    return driver


def put(driver: Driver, port: int, deadline_ms: int, updated_ms: int, data: bytes = b"") -> FlowRecord:
    flow = FlowTuple.from_text("tcp", f"192.0.2.1:{port}", "192.0.2.2:80")
    record = FlowRecord(flow, deadline_ms=deadline_ms, updated_ms=updated_ms, application_data=data)
    driver.do(CommandKind.FLOW_PUT, encode_put("dc1", encode_batch([record])[0]))
    return record


def times_of(driver: Driver, record: FlowRecord) -> tuple[int, int, bytes]:
    (entry,) = driver.machine.get_flows([record.key], 0)
    assert entry is not None
    stored = unpack_record(entry.key, entry.value)
    return stored.deadline_ms, stored.updated_ms, stored.application_data


def correct_time(driver: Driver, wrong_ms: int) -> None:
    driver.do(CommandKind.CLOCK_SET, TimeCorrection(0, wrong_ms, NOW_MS).encode())


@both_directions
def test_flows_keep_remaining_lifetime(wrong_ms: int) -> None:
    driver = driver_at(wrong_ms)
    by_node = put(driver, 1, wrong_ms + 5_000, wrong_ms - 100)
    wide = put(driver, 2, wrong_ms + 5_000, wrong_ms - 100, b"x" * 200)
    by_writer = put(driver, 3, NOW_MS + 9_000, NOW_MS - 200)
    permanent = put(driver, 4, NO_DEADLINE, wrong_ms)
    assert driver.do(CommandKind.FLOW_EXPIRE, encode_expire(1, ALL_ROWS)) == 0
    before = state_digest(driver.machine)
    with driver.machine.freeze() as frozen:
        correct_time(driver, wrong_ms)
        assert frozen.digest() == before, "a snapshot in progress has the old times"
    assert [times_of(driver, record) for record in (by_node, wide, by_writer, permanent)] == [
        (NOW_MS + 5_000, NOW_MS - 100, b""),
        (NOW_MS + 5_000, NOW_MS - 100, b"x" * 200),
        (NOW_MS + 9_000, NOW_MS - 200, b""),
        (NO_DEADLINE, NOW_MS, b""),
    ]
    assert driver.do(*wrap_in_clock_fence(1, CommandKind.FLOW_EXPIRE, encode_expire(NOW_MS + 6_000, ALL_ROWS))) == 2


@both_directions
def test_stick_entries_keep_remaining_lifetime(wrong_ms: int) -> None:
    driver = driver_at(wrong_ms)
    table = StickTable("web", KeyType.IPV4, 4, 60_000, (Column(TYPES[4]),))
    batch = encode_entries([StickEntry(b"abcd", b"\x01")])
    driver.do(CommandKind.STICK_PUT, stick_bodies.encode_stick_put(wrong_ms, table_bytes(table), "", "", batch))
    correct_time(driver, wrong_ms)
    assert not driver.machine.find_expired_stick_ranges(NOW_MS + 59_000, 100)
    assert driver.machine.find_expired_stick_ranges(NOW_MS + 61_000, 100)
    driver.do(CommandKind.STICK_PUT, stick_bodies.encode_stick_put(NOW_MS + 5, table_bytes(table), "", "", batch))
    assert driver.events is not None
    assert driver.events.sticks[0].stamp == (NOW_MS + 5) * 1000


def test_commands_sent_before_correction_are_ignored() -> None:
    wrong_ms = NOW_MS + YEAR_MS
    driver = driver_at(wrong_ms)
    put(driver, 1, wrong_ms + 5_000, wrong_ms)
    correct_time(driver, wrong_ms)
    restored = Driver(copy_machine(driver.machine))
    for replica in (driver, restored):
        replica.do(CommandKind.CLOCK, (wrong_ms + 1).to_bytes(8))
        replica.do(CommandKind.FLOW_EXPIRE, encode_expire(wrong_ms, ALL_ROWS))
        with pytest.raises(FailedPrecondition, match="concurrent"):
            correct_time(replica, wrong_ms)
        assert (replica.machine.now_ms, replica.machine.count_flow_records()) == (NOW_MS, 1)
        replica.do(*wrap_in_clock_fence(1, CommandKind.CLOCK, (NOW_MS + 1).to_bytes(8)))
        assert replica.machine.now_ms == NOW_MS + 1
    assert state_digest(driver.machine) == state_digest(restored.machine)


@pytest.mark.parametrize(
    ("cluster_version", "kind", "body"),
    [
        (4, CommandKind.CLOCK_SET, TimeCorrection(0, 5, NOW_MS).encode()),
        (CORRECTION_CLUSTER_VERSION, CommandKind.CLOCK_SET, b"short"),
        (CORRECTION_CLUSTER_VERSION, CommandKind.CLOCK_SET, TimeCorrection(0, 5, 1 << 63).encode()),
        (CORRECTION_CLUSTER_VERSION, CommandKind.CLOCK_FENCE, b""),
        (CORRECTION_CLUSTER_VERSION, CommandKind.CLOCK_FENCE, bytes(8) + bytes([CommandKind.KV_PUT])),
    ],
)
def test_invalid_correction_is_rejected(cluster_version: int, kind: CommandKind, body: bytes) -> None:
    driver = driver_at(5, cluster_version)
    with pytest.raises(InvalidArgument):
        driver.do(kind, body)
    assert (driver.machine.now_ms, driver.machine.time_corrections) == (5, 0)


@pytest.mark.parametrize(("cluster_version", "remaining_ms"), [(8, -120_000), (9, 480_000)])
def test_step_forward_keeps_lifetime_that_exceeds_half_of_it(cluster_version: int, remaining_ms: int) -> None:
    wrong_ms = NOW_MS - 600_000
    driver = driver_at(wrong_ms, cluster_version)
    session = put(driver, 1, wrong_ms + 480_000, wrong_ms)
    correct_time(driver, wrong_ms)
    assert times_of(driver, session)[0] - NOW_MS == remaining_ms
