"""Tests that cleared stick table entries stay cleared despite in-flight writes, and that the fast search for a server's
entries matches decoding each entry."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument
from rocinante.state.stick_tables import constants
from rocinante.state.stick_tables.reads import filter_rows_by_server
from rocinante.state.stick_tables.rows import StickTableRows
from rocinante.stick_tables import TYPES, Column, KeyType, Rate, Shape, StickError, StickTable, decode_data, encode_data
from rocinante.stick_tables.batch import StickEntry, decode_stick_columns, encode_entries
from rocinante.stick_tables.values import StickEntryFilter
from tests.unit.state.harness import Driver, copy_machine
from tests.unit.state.stick_datacenters import KEYS, TABLE, Datacenter
from tests.unit.state.stick_helpers import NOW_MS, clear, list_entries, new_driver, put

OLD, NEW, NEXT = (StickEntry(KEYS[0], data) for data in (b"old", b"new", b"next"))
OTHER = StickEntry(KEYS[1], b"other")
KEY = (int(TABLE.key_type), KEYS[0])
FIRST_STAMP = NOW_MS * 1000


def watched_changes(node: Driver) -> list[tuple[bytes, bytes | None]]:
    """Returns the changes that watchers receive for the last log entry."""
    assert node.events is not None
    batches = [watched.batch for change in node.events.sticks for watched in change.to_watch_changes()]
    entries = [entry for batch in batches for entry in decode_stick_columns(batch).entries()]
    return [(entry.key, None if entry.is_deleted else entry.data) for entry in entries]


def max_stamp(node: Driver) -> int:
    """Returns the highest stamp that watchers receive for the last log entry."""
    assert node.events is not None
    (change,) = node.events.sticks
    if not change.batch:
        return change.stamp
    stamps = decode_stick_columns(change.batch).stamps
    return change.stamp if stamps is None else int(stamps.max())


@pytest.mark.parametrize("is_full_clear", [False, True])
def test_write_to_cleared_entry_is_ignored_unless_writer_saw_the_clear(*, is_full_clear: bool) -> None:
    node = new_driver(cluster_version=3)
    put(node, TABLE, OLD)
    assert clear(node, TABLE.name, *() if is_full_clear else (KEY,)) == 1
    cleared = max_stamp(node)
    node = Driver(copy_machine(node.machine))
    put(node, TABLE, OLD, seen=FIRST_STAMP, expected_count=0)
    assert watched_changes(node) == [(KEYS[0], None)], "the writer's agent is notified that the entry does not exist"
    assert list_entries(node.machine) == {}
    put(node, TABLE, NEW, seen=cleared)
    assert watched_changes(node) == [(KEYS[0], b"new")]
    put(node, TABLE, OLD, OTHER, seen=FIRST_STAMP, expected_count=0 if is_full_clear else 1)
    assert set(watched_changes(node)) == {(KEYS[0], b"new"), (KEYS[1], None if is_full_clear else b"other")}
    put(node, TABLE, NEXT, seen=cleared, now_ms=NOW_MS + 1)
    assert next(iter(list_entries(node.machine).values()))[0] == b"next", (
        "the same writer can write again without having seen a newer stamp"
    )
    put(node, TABLE, OLD, now_ms=NOW_MS + 2)
    assert next(iter(list_entries(node.machine).values()))[0] == b"old", "a write without a seen stamp is unconditional"


def test_in_flight_remote_write_does_not_revive_cleared_entry() -> None:
    local, remote = Datacenter("dc1", 0, 3), Datacenter("dc2", 0, 3)
    put(local.driver, TABLE, OLD, OTHER)
    local.record_local_changes()
    remote.import_next(local, NOW_MS, 1, 0)
    clear(local.driver, TABLE.name, KEY, now_ms=NOW_MS + 1_000)
    local.record_local_changes()
    cleared = max_stamp(local.driver)
    late_ms = NOW_MS + constants.CLEAR_AHEAD_MS // 2
    put(remote.driver, TABLE, OLD, seen=FIRST_STAMP, now_ms=late_ms)
    remote.record_local_changes()
    put(remote.driver, TABLE, OTHER, seen=FIRST_STAMP, now_ms=late_ms)
    remote.record_local_changes()
    local.import_next(remote, late_ms, 9, 0)
    remote.import_next(local, late_ms, 9, 0)
    assert [key for _, _, key in list_entries(local.driver.machine, late_ms)] == [KEYS[1]]
    assert list_entries(local.driver.machine, late_ms) == list_entries(remote.driver.machine, late_ms)
    put(remote.driver, TABLE, NEW, seen=cleared, now_ms=late_ms)
    remote.record_local_changes()
    local.import_next(remote, late_ms, 9, 0)
    assert {data for data, _ in list_entries(local.driver.machine, late_ms).values()} == {b"new", b"other"}


def test_repeated_clears_do_not_advance_timestamps_of_other_entries() -> None:
    node = new_driver(cluster_version=3)
    put(node, TABLE, OLD, OTHER)
    for _ in range(100):
        clear(node, TABLE.name, KEY)
    put(node, TABLE, OTHER)
    assert max_stamp(node) == FIRST_STAMP + 1
    put(node, TABLE, NEW)
    ahead_ms = max_stamp(node) // 1000 - NOW_MS
    assert constants.CLEAR_AHEAD_MS < ahead_ms < 4 * constants.CLEAR_AHEAD_MS


def test_cluster_version_2_does_not_fence_stale_writes_after_clear() -> None:
    node = new_driver()
    with pytest.raises(InvalidArgument, match="not a valid timestamp"):
        put(node, TABLE, OLD, seen=1)
    put(node, TABLE, OLD)
    clear(node, TABLE.name, KEY)
    assert max_stamp(node) == FIRST_STAMP + 1


def test_initial_listing_for_agent_includes_tombstones_of_cleared_entries() -> None:
    """Otherwise, the first change to such an entry would be lost."""
    node = new_driver(cluster_version=3)
    put(node, TABLE, OLD)
    clear(node, TABLE.name, KEY)
    cleared = max_stamp(node)
    late_ms = NOW_MS + constants.CLEAR_AHEAD_MS - 20_000
    put(node, TABLE, NEW, seen=cleared, now_ms=late_ms)
    changes = node.machine.list_stick_entries(TABLE.name, None, 10, b"", late_ms, cleared=True).changes
    entries = [entry for change in changes for entry in decode_stick_columns(change.batch).entries()]
    assert [entry.is_deleted for entry in entries] == [True, False]


def test_late_remote_clear_still_blocks_stale_write() -> None:
    """The link was down. The late clear must not give the table's other entries stamps in the future."""
    local, remote = Datacenter("dc1", 0, 3), Datacenter("dc2", 0, 3)
    put(local.driver, TABLE, OLD, OTHER)
    local.record_local_changes()
    remote.import_next(local, NOW_MS, 1, 0)
    clear(local.driver, TABLE.name, KEY, now_ms=NOW_MS + 1_000)
    local.record_local_changes()
    late_ms = NOW_MS + constants.CLEAR_AHEAD_MS * 3 // 4
    remote.import_next(local, late_ms, 9, 0)
    put(remote.driver, TABLE, OLD, seen=FIRST_STAMP, now_ms=late_ms, expected_count=0)
    put(remote.driver, TABLE, OTHER, seen=FIRST_STAMP, now_ms=late_ms + 10)
    assert max_stamp(remote.driver) == (late_ms + 10) * 1000


NAMES = ("", "s1", "s2", "#2", "s\udcff", "10.0.0.5:8080", "ü" * 150)
NUMBERS = st.one_of(st.integers(0, 3), st.sampled_from((239, 240, 2287, 2288, 2**32, 2**64 - 1)))
ITEMS: dict[Shape, st.SearchStrategy[Any]] = {
    Shape.NUMBER: NUMBERS,
    Shape.RATE: st.builds(Rate, NUMBERS, NUMBERS, NUMBERS),
    Shape.TEXT: st.sampled_from(NAMES),
}


@st.composite
def _tables(draw: st.DrawFn) -> tuple[StickTable, list[bytes]]:
    chosen = draw(st.sets(st.sampled_from((0, 2, 3, 4, 10, 20, 22, 24)), max_size=5)) | draw(st.sets(st.just(19)))
    columns = tuple(
        Column(TYPES[number], 3 if TYPES[number].is_array else 1, 1000 * (TYPES[number].shape is Shape.RATE))
        for number in sorted(chosen)
    )
    table = StickTable("t", KeyType.INT, 4, 0, columns)

    def draw_entry_data() -> bytes:
        values = {
            column.type.name: draw(
                st.tuples(*[ITEMS[column.type.shape]] * 3) if column.type.is_array else ITEMS[column.type.shape]
            )
            for column in columns
        }
        return draw(st.one_of(st.just(encode_data(table, values)), st.binary(max_size=30)))

    return table, [draw_entry_data() for _ in range(draw(st.integers(1, 6)))]


@given(_tables(), st.sampled_from((*NAMES, "s\\xff", "#0", "#240", "#18446744073709551616")))
def test_server_filter_matches_decoded_values(sample: tuple[StickTable, list[bytes]], server: str) -> None:
    table, data = sample
    rows = StickTableRows(table)
    entries = [StickEntry(number.to_bytes(4), value) for number, value in enumerate(data)]
    rows.write(decode_stick_columns(encode_entries(entries)), 1, np.ones(len(entries), np.uint64))
    live_rows = rows.find_live(0, rows.used)
    candidates = set(filter_rows_by_server(rows, live_rows, server).tolist())
    entry_filter, values = (
        StickEntryFilter(server),
        dict(zip(live_rows.tolist(), rows.get_entry_data(live_rows), strict=True)),
    )
    matching = {row for row, value in values.items() if value is not None and entry_filter.matches(table, value, 0)}
    assert matching <= candidates
    for row in candidates - matching:  # undecodable data can match by its prefix
        with pytest.raises(StickError):
            decode_data(table, values[row] or b"")
