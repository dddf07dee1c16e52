"""Tests that cleared stick table entries stay cleared despite in-flight writes, and that the fast search for a server's
entries matches decoding each entry."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument
from rocinante.state.sticks import bounds
from rocinante.state.sticks.reads import rows_of_server
from rocinante.state.sticks.rows import StickRows
from rocinante.sticks import TYPES, Column, KeyType, Rate, Shape, StickError, StickTable, decode_data, encode_data
from rocinante.sticks.batch import StickEntry, encode_entries, read_columns
from rocinante.sticks.values import Selection
from tests.unit.state.harness import Driver, copy
from tests.unit.state.stick_datacenters import KEYS, TABLE, Datacenter
from tests.unit.state.stick_helpers import NOW_MS, clear, driver, listed, put

OLD, NEW, NEXT = (StickEntry(KEYS[0], data) for data in (b"old", b"new", b"next"))
OTHER = StickEntry(KEYS[1], b"other")
KEY = (int(TABLE.key_type), KEYS[0])
FIRST_STAMP = NOW_MS * 1000


def told(by: Driver) -> list[tuple[bytes, bytes | None]]:
    """Returns the changes that watchers receive for the last log entry."""
    assert by.events is not None
    batches = [each.batch for change in by.events.sticks for each in change.watched()]
    found = [entry for batch in batches for entry in read_columns(batch).entries()]
    return [(entry.key, None if entry.is_gone else entry.data) for entry in found]


def stamp(by: Driver) -> int:
    """Returns the highest stamp that watchers receive for the last log entry."""
    assert by.events is not None
    (change,) = by.events.sticks
    if not change.batch:
        return change.stamp
    stamps = read_columns(change.batch).stamps
    return change.stamp if stamps is None else int(stamps.max())


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_write_counts_where_its_writer_knew_of_the_clear(*, is_whole: bool) -> None:
    by = driver(rules=3)
    put(by, TABLE, OLD)
    assert clear(by, TABLE.name, *() if is_whole else (KEY,)) == 1
    cleared = stamp(by)
    by = Driver(copy(by.machine))
    put(by, TABLE, OLD, seen=FIRST_STAMP, counted=0)
    assert told(by) == [(KEYS[0], None)], "the writer's agent is notified that the entry does not exist"
    assert listed(by.machine) == {}
    put(by, TABLE, NEW, seen=cleared)
    assert told(by) == [(KEYS[0], b"new")]
    put(by, TABLE, OLD, OTHER, seen=FIRST_STAMP, counted=0 if is_whole else 1)
    assert set(told(by)) == {(KEYS[0], b"new"), (KEYS[1], None if is_whole else b"other")}
    put(by, TABLE, NEXT, seen=cleared, now_ms=NOW_MS + 1)
    assert next(iter(listed(by.machine).values()))[0] == b"next", "the same writer can write again without having seen a newer stamp"
    put(by, TABLE, OLD, now_ms=NOW_MS + 2)
    assert next(iter(listed(by.machine).values()))[0] == b"old", "a write without a seen stamp is unconditional"


def test_a_write_on_its_way_in_another_datacenter_does_not_bring_it_back() -> None:
    here, there = Datacenter("dc1", 0, 3), Datacenter("dc2", 0, 3)
    put(here.driver, TABLE, OLD, OTHER)
    here.keep()
    there.follow(here, NOW_MS, 1, 0)
    clear(here.driver, TABLE.name, KEY, now_ms=NOW_MS + 1_000)
    here.keep()
    cleared = stamp(here.driver)
    late_ms = NOW_MS + bounds.CLEAR_AHEAD_MS // 2
    put(there.driver, TABLE, OLD, seen=FIRST_STAMP, now_ms=late_ms)
    there.keep()
    put(there.driver, TABLE, OTHER, seen=FIRST_STAMP, now_ms=late_ms)
    there.keep()
    here.follow(there, late_ms, 9, 0)
    there.follow(here, late_ms, 9, 0)
    assert [key for _, _, key in listed(here.driver.machine, late_ms)] == [KEYS[1]]
    assert listed(here.driver.machine, late_ms) == listed(there.driver.machine, late_ms)
    put(there.driver, TABLE, NEW, seen=cleared, now_ms=late_ms)
    there.keep()
    here.follow(there, late_ms, 9, 0)
    assert {data for data, _ in listed(here.driver.machine, late_ms).values()} == {b"new", b"other"}


def test_a_table_of_which_much_is_cleared_does_not_run_ahead() -> None:
    by = driver(rules=3)
    put(by, TABLE, OLD, OTHER)
    for _ in range(100):
        clear(by, TABLE.name, KEY)
    put(by, TABLE, OTHER)
    assert stamp(by) == FIRST_STAMP + 1
    put(by, TABLE, NEW)
    ahead_ms = stamp(by) // 1000 - NOW_MS
    assert bounds.CLEAR_AHEAD_MS < ahead_ms < 4 * bounds.CLEAR_AHEAD_MS


def test_rules_2_know_nothing_of_it() -> None:
    by = driver()
    with pytest.raises(InvalidArgument, match="is no time"):
        put(by, TABLE, OLD, seen=1)
    put(by, TABLE, OLD)
    clear(by, TABLE.name, KEY)
    assert stamp(by) == FIRST_STAMP + 1


def test_an_agent_that_begins_hears_of_each_clear_that_still_counts() -> None:
    """Otherwise, the first change to such an entry would be lost."""
    by = driver(rules=3)
    put(by, TABLE, OLD)
    clear(by, TABLE.name, KEY)
    cleared = stamp(by)
    late_ms = NOW_MS + bounds.CLEAR_AHEAD_MS - 20_000
    put(by, TABLE, NEW, seen=cleared, now_ms=late_ms)
    pieces = by.machine.sticks_list(TABLE.name, None, 10, b"", late_ms, cleared=True).pieces
    found = [entry for piece in pieces for entry in read_columns(piece.batch).entries()]
    assert [entry.is_gone for entry in found] == [True, False]


def test_a_clear_that_comes_late_from_another_datacenter_is_as_good() -> None:
    """The link was down. The late clear must not give the table's other entries stamps in the future."""
    here, there = Datacenter("dc1", 0, 3), Datacenter("dc2", 0, 3)
    put(here.driver, TABLE, OLD, OTHER)
    here.keep()
    there.follow(here, NOW_MS, 1, 0)
    clear(here.driver, TABLE.name, KEY, now_ms=NOW_MS + 1_000)
    here.keep()
    late_ms = NOW_MS + bounds.CLEAR_AHEAD_MS * 3 // 4
    there.follow(here, late_ms, 9, 0)
    put(there.driver, TABLE, OLD, seen=FIRST_STAMP, now_ms=late_ms, counted=0)
    put(there.driver, TABLE, OTHER, seen=FIRST_STAMP, now_ms=late_ms + 10)
    assert stamp(there.driver) == (late_ms + 10) * 1000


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

    def data() -> bytes:
        values = {
            column.type.name: draw(
                st.tuples(*[ITEMS[column.type.shape]] * 3) if column.type.is_array else ITEMS[column.type.shape]
            )
            for column in columns
        }
        return draw(st.one_of(st.just(encode_data(table, values)), st.binary(max_size=30)))

    return table, [data() for _ in range(draw(st.integers(1, 6)))]


@given(_tables(), st.sampled_from((*NAMES, "s\\xff", "#0", "#240", "#18446744073709551616")))
def test_the_rows_are_those_whose_values_say_so(made: tuple[StickTable, list[bytes]], server: str) -> None:
    table, data = made
    rows = StickRows(table)
    entries = [StickEntry(number.to_bytes(4), each) for number, each in enumerate(data)]
    rows.write(read_columns(encode_entries(entries)), 1, np.ones(len(entries), np.uint64))
    there = rows.held(0, rows.used)
    found = set(rows_of_server(rows, there, server).tolist())
    asked, values = Selection(server), dict(zip(there.tolist(), rows.data_of(there), strict=True))
    meant = {row for row, each in values.items() if each is not None and asked.means(table, each, 0)}
    assert meant <= found
    for row in found - meant:  # undecodable data can match by its prefix
        with pytest.raises(StickError):
            decode_data(table, values[row] or b"")
