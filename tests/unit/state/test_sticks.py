"""Tests for the STICK_* commands and stick table reads, compared with a dictionary model that handles one entry at a
time."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.state.command import Kind
from rocinante.state.sticks import bounds
from rocinante.state.sticks.commands import StickClear, encode_clear, encode_put
from rocinante.state.versions import encode_rules
from rocinante.sticks import KeyType, StickTable, table_bytes
from rocinante.sticks.batch import StickEntry, encode_entries, read_columns
from tests.unit.state.harness import Driver, copy, digest
from tests.unit.state.stick_helpers import (
    NOW_MS,
    TABLES,
    Found,
    clear,
    driver,
    expire,
    listed,
    put,
)


@dataclass
class Plain:
    """A simple model of the stick tables."""

    entries: dict[tuple[StickTable, str, bytes], tuple[bytes, int | None]] = field(default_factory=dict)
    """Maps (table, source, key) to (data, deadline)."""

    def put(self, table: StickTable, source: str, entries: list[StickEntry], now_ms: int) -> None:
        for entry in entries:
            left = entry.left_ms
            if table.expire_ms:
                left = table.expire_ms if left is None else min(left, table.expire_ms)
            self.entries[table, source, entry.key] = entry.data, None if left is None else now_ms + left

    def clear(self, name: str, source: str | None, keys: list[tuple[int, bytes]], now_ms: int) -> int:
        gone = [
            (place, end)
            for place, (_, end) in self.entries.items()
            if place[0].name == name
            and source in (None, place[1])
            and (not keys or (place[0].key_type, place[2]) in keys)
        ]
        for place, _ in gone:
            del self.entries[place]
        return sum(end is None or end > now_ms for _, end in gone)

    def found(self, now_ms: int) -> Found:
        return {
            place: (data, None if end is None else end - now_ms)
            for place, (data, end) in self.entries.items()
            if end is None or end > now_ms
        }


class Write(NamedTuple):
    table: StickTable
    source: str
    entries: list[StickEntry]


class Clear(NamedTuple):
    table: StickTable
    source: str | None
    one_key: bool


def _keys(table: StickTable) -> st.SearchStrategy[bytes]:
    if table.key_type is KeyType.STRING:
        return st.text("abü", max_size=10).map(str.encode)
    return st.integers(0, 5).map(lambda number: number.to_bytes(table.key_bytes))


@st.composite
def _writes(draw: st.DrawFn) -> Write:
    table = draw(st.sampled_from(TABLES))
    entry = st.builds(
        StickEntry,
        _keys(table),
        st.one_of(st.binary(max_size=12), st.binary(min_size=50, max_size=90)),
        st.one_of(st.none(), st.integers(0, 90_000)),
    )
    return Write(table, draw(st.sampled_from(("", "lb1", "lb2"))), draw(st.lists(entry, min_size=1, max_size=8)))


STEPS = st.lists(
    st.one_of(
        _writes(),
        st.builds(Clear, st.sampled_from(TABLES), st.sampled_from((None, "", "lb1")), st.booleans()),
        st.integers(0, 20_000),
        st.just("copy"),
    ),
    max_size=25,
)


@given(STEPS, st.sampled_from((2, 3)))
def test_the_tables_are_those_of_a_plain_dict(steps: list[Write | Clear | int | str], rules: int) -> None:
    by, plain, now_ms = driver(rules=rules), Plain(), NOW_MS
    for step in steps:
        match step:
            case Write(table, source, entries):
                put(by, table, *entries, source=source, now_ms=now_ms)
                plain.put(table, source, entries, now_ms)
            case Clear(table, chosen, one_key):
                keys = [(int(table.key_type), (2).to_bytes(table.key_bytes))] if one_key else []
                if table.key_type is KeyType.STRING:
                    keys = [(int(table.key_type), b"a")] if one_key else []
                expire(by, now_ms)
                assert clear(by, table.name, *keys, source=chosen, now_ms=now_ms) == plain.clear(
                    table.name, chosen, keys, now_ms
                )
            case int() as later_ms:
                now_ms += later_ms
                expire(by, now_ms)
                expire(by, now_ms)
            case _:
                made = copy(by.machine)
                assert digest(made) == digest(by.machine)
                by = Driver(made)
        assert listed(by.machine, now_ms) == plain.found(now_ms)
        assert by.machine.sticks_count() >= len(plain.found(now_ms))


def test_one_key_is_found_in_each_table_of_the_name_and_from_each_source() -> None:
    by = driver()
    key = TABLES[0].key("192.0.2.7")
    put(by, TABLES[0], StickEntry(key, b"one"), source="lb1")
    put(by, TABLES[0], StickEntry(key, b"two"), source="lb2")
    put(by, TABLES[2], StickEntry(TABLES[2].key("2001:db8::7"), b""))
    keys = by.machine.sticks_keys("web", "192.0.2.7")
    assert keys == [(KeyType.IPV4, key), (KeyType.IPV6, TABLES[2].key("::ffff:192.0.2.7"))]
    pieces = by.machine.sticks_get("web", keys, NOW_MS)
    assert [(piece.source, next(read_columns(piece.batch).entries()).data) for piece in pieces] == [
        ("lb1", b"one"),
        ("lb2", b"two"),
    ]
    assert by.machine.sticks_get("web", keys, NOW_MS + 60_000) == []
    with pytest.raises(InvalidArgument, match="expected an IPv"):
        by.machine.sticks_keys("web", "no address")
    assert by.machine.sticks_keys("elsewhere", "no address") == []


def test_what_was_written_since_somebody_saw_it_stays() -> None:
    by = driver()
    keys = [TABLES[4].key(str(number)) for number in range(4)]
    put(by, TABLES[4], *[StickEntry(key, b"old") for key in keys])
    (piece,) = by.machine.sticks_list("ids", None, 10, b"", NOW_MS).pieces
    stamps = [entry.stamp for entry in read_columns(piece.batch).entries()]
    put(by, TABLES[4], StickEntry(keys[1], b"new"))
    assert clear(by, "ids", (KeyType.INT, keys[2])) == 1
    asked = StickClear(NOW_MS, "ids", "", [(KeyType.INT, key) for key in keys], stamps)
    with pytest.raises(InvalidArgument, match="are expected"):
        by.do(Kind.STICK_CLEAR, encode_clear(asked))  # at cluster version 2
    by.machine.move_on(by.machine.position.index + 1, 1, encode_rules(3))
    by = driver(by.machine)
    assert by.do(Kind.STICK_CLEAR, encode_clear(asked)) == 2
    assert by.do(Kind.STICK_CLEAR, encode_clear(asked)) == 0
    assert [data for data, _ in listed(by.machine).values()] == [b"new"]


def test_what_is_wrong_is_said_and_changes_nothing() -> None:
    by = driver()
    good = encode_entries([StickEntry(b"\x00\x00\x00\x01", b"1")])
    definition = table_bytes(TABLES[0])
    before = digest(by.machine)
    for body, problem in (
        (b"", "cut off"),
        (encode_put(0, definition[:-1], "", "", good), "table: "),
        (encode_put(0, definition, "", "", good[:-1]), "bytes"),
        (encode_put(0, definition, "", "", good + b"1"), "bytes"),
        (encode_put(0, definition, "", "", encode_entries([StickEntry(b"\x01", b"1")])), "key: has 1 bytes"),
        (encode_put(0, table_bytes(TABLES[1]), "", "", encode_entries([StickEntry(b"a\0", b"")])), "zero bytes"),
        (encode_put(0, table_bytes(TABLES[1]), "", "", encode_entries([StickEntry(b"a" * 33, b"")])), "33 bytes"),
    ):
        with pytest.raises(InvalidArgument, match=problem):
            by.do(Kind.STICK_PUT, body)
    assert by.machine.sticks_tables() == []
    assert digest(by.machine) != before  # only the log position has changed
    with pytest.raises(InvalidArgument, match="cursor"):
        by.machine.sticks_list("", None, 1, b"x", NOW_MS)


def test_there_are_so_many_tables_and_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "TABLES_MAX", 2)
    monkeypatch.setattr(bounds, "ENTRIES_MAX", 3)
    by = driver()
    one = StickEntry(b"\0\0\0\1", b"")
    put(by, TABLES[0], one)
    put(by, TABLES[4], one, one._replace(key=b"\0\0\0\2"))
    with pytest.raises(ResourceExhausted, match="2 stick tables"):
        put(by, TABLES[0], one, source="lb1")
    put(by, TABLES[0], one)  # the entry already exists
    with pytest.raises(ResourceExhausted, match="3 entries"):
        put(by, TABLES[0], one._replace(key=b"\0\0\0\3"))


def test_long_data_is_refused_at_the_same_entry_by_a_node_that_ran_on_and_one_that_began_anew(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each entry uses 18 bytes in addition to its data."""
    monkeypatch.setattr(bounds, "OUTSIDE_BYTES_MAX", 1_000)
    by, definition = driver(), table_bytes(TABLES[4])

    def write(to: Driver, number: int) -> None:
        entries = encode_entries([StickEntry(number.to_bytes(4), b"1" * 82)])
        assert to.do(Kind.STICK_PUT, encode_put(NOW_MS, definition, "", "", entries)) == 1

    for number in range(10):
        write(Driver(copy(by.machine)), number)
        write(by, number)
    for full in (Driver(copy(by.machine)), by):
        with pytest.raises(ResourceExhausted, match="1000 bytes"):
            write(full, 10)


def test_a_table_that_nobody_uses_goes() -> None:
    by = driver()
    put(by, TABLES[4], StickEntry(b"\0\0\0\1", b""))
    assert expire(by, NOW_MS + 1_000) == 1
    assert [(view.table, view.entries) for view in by.machine.sticks_tables()] == [(TABLES[4], 0)]
    assert list(by.machine.release_memory())
    expire(by, NOW_MS + bounds.TABLE_IDLE_MS)
    assert by.machine.sticks_tables() == []
