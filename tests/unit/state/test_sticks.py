"""Tests for the STICK_* commands and stick table reads, compared with a dictionary model that handles one entry at a
time."""

from dataclasses import dataclass, field
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.stick_tables import constants
from rocinante.state.stick_tables.commands import StickTableClear, encode_stick_clear, encode_stick_put
from rocinante.stick_tables import KeyType, StickTable, table_bytes
from rocinante.stick_tables.batch import StickEntry, decode_stick_columns, encode_entries
from tests.unit.state.harness import Driver, copy_machine, state_digest
from tests.unit.state.stick_helpers import (
    NOW_MS,
    TABLES,
    ListedEntries,
    clear,
    expire,
    list_entries,
    new_driver,
    put,
)


@dataclass
class StickTableModel:
    """A simple model of the stick tables."""

    entries: dict[tuple[StickTable, str, bytes], tuple[bytes, int | None]] = field(default_factory=dict)
    """Maps (table, source, key) to (data, deadline)."""

    def put(self, table: StickTable, source: str, entries: list[StickEntry], now_ms: int) -> None:
        for entry in entries:
            ttl_ms = entry.ttl_ms
            if table.expire_ms:
                ttl_ms = table.expire_ms if ttl_ms is None else min(ttl_ms, table.expire_ms)
            self.entries[table, source, entry.key] = entry.data, None if ttl_ms is None else now_ms + ttl_ms

    def clear(self, name: str, source: str | None, keys: list[tuple[int, bytes]], now_ms: int) -> int:
        removed = [
            (entry_id, deadline_ms)
            for entry_id, (_, deadline_ms) in self.entries.items()
            if entry_id[0].name == name
            and source in (None, entry_id[1])
            and (not keys or (entry_id[0].key_type, entry_id[2]) in keys)
        ]
        for entry_id, _ in removed:
            del self.entries[entry_id]
        return sum(deadline_ms is None or deadline_ms > now_ms for _, deadline_ms in removed)

    def live_entries(self, now_ms: int) -> ListedEntries:
        return {
            entry_id: (data, None if deadline_ms is None else deadline_ms - now_ms)
            for entry_id, (data, deadline_ms) in self.entries.items()
            if deadline_ms is None or deadline_ms > now_ms
        }


class WriteStep(NamedTuple):
    table: StickTable
    source: str
    entries: list[StickEntry]


class ClearStep(NamedTuple):
    table: StickTable
    source: str | None
    one_key: bool


def _keys(table: StickTable) -> st.SearchStrategy[bytes]:
    if table.key_type is KeyType.STRING:
        return st.text("abü", max_size=10).map(str.encode)
    return st.integers(0, 5).map(lambda number: number.to_bytes(table.key_bytes))


@st.composite
def _writes(draw: st.DrawFn) -> WriteStep:
    table = draw(st.sampled_from(TABLES))
    entry = st.builds(
        StickEntry,
        _keys(table),
        st.one_of(st.binary(max_size=12), st.binary(min_size=50, max_size=90)),
        st.one_of(st.none(), st.integers(0, 90_000)),
    )
    return WriteStep(table, draw(st.sampled_from(("", "lb1", "lb2"))), draw(st.lists(entry, min_size=1, max_size=8)))


STEPS = st.lists(
    st.one_of(
        _writes(),
        st.builds(ClearStep, st.sampled_from(TABLES), st.sampled_from((None, "", "lb1")), st.booleans()),
        st.integers(0, 20_000),
        st.just("copy"),
    ),
    max_size=25,
)


@given(STEPS, st.sampled_from((2, 3)))
def test_stick_tables_match_dictionary_model(
    steps: list[WriteStep | ClearStep | int | str], cluster_version: int
) -> None:
    node, model, now_ms = new_driver(cluster_version=cluster_version), StickTableModel(), NOW_MS
    for step in steps:
        match step:
            case WriteStep(table, source, entries):
                put(node, table, *entries, source=source, now_ms=now_ms)
                model.put(table, source, entries, now_ms)
            case ClearStep(table, chosen, one_key):
                keys = [(int(table.key_type), (2).to_bytes(table.key_bytes))] if one_key else []
                if table.key_type is KeyType.STRING:
                    keys = [(int(table.key_type), b"a")] if one_key else []
                expire(node, now_ms)
                assert clear(node, table.name, *keys, source=chosen, now_ms=now_ms) == model.clear(
                    table.name, chosen, keys, now_ms
                )
            case int() as later_ms:
                now_ms += later_ms
                expire(node, now_ms)
                expire(node, now_ms)
            case _:
                restored = copy_machine(node.machine)
                assert state_digest(restored) == state_digest(node.machine)
                node = Driver(restored)
        assert list_entries(node.machine, now_ms) == model.live_entries(now_ms)
        assert node.machine.count_stick_entries() >= len(model.live_entries(now_ms))


def test_get_searches_every_table_and_source() -> None:
    node = new_driver()
    key = TABLES[0].key("192.0.2.7")
    put(node, TABLES[0], StickEntry(key, b"one"), source="lb1")
    put(node, TABLES[0], StickEntry(key, b"two"), source="lb2")
    put(node, TABLES[2], StickEntry(TABLES[2].key("2001:db8::7"), b""))
    keys = node.machine.parse_stick_key("web", "192.0.2.7")
    assert keys == [(KeyType.IPV4, key), (KeyType.IPV6, TABLES[2].key("::ffff:192.0.2.7"))]
    changes = node.machine.get_stick_entries("web", keys, NOW_MS)
    assert [(change.source, next(decode_stick_columns(change.batch).entries()).data) for change in changes] == [
        ("lb1", b"one"),
        ("lb2", b"two"),
    ]
    assert node.machine.get_stick_entries("web", keys, NOW_MS + 60_000) == []
    with pytest.raises(InvalidArgument, match="expected an IPv"):
        node.machine.parse_stick_key("web", "no address")
    assert node.machine.parse_stick_key("elsewhere", "no address") == []


def test_conditional_clear_keeps_newer_writes() -> None:
    node = new_driver()
    keys = [TABLES[4].key(str(number)) for number in range(4)]
    put(node, TABLES[4], *[StickEntry(key, b"old") for key in keys])
    (change,) = node.machine.list_stick_entries("ids", None, 10, b"", NOW_MS).changes
    stamps = [entry.stamp for entry in decode_stick_columns(change.batch).entries()]
    put(node, TABLES[4], StickEntry(keys[1], b"new"))
    assert clear(node, "ids", (KeyType.INT, keys[2])) == 1
    request = StickTableClear(NOW_MS, "ids", "", [(KeyType.INT, key) for key in keys], stamps)
    node.machine.upgrade_cluster_version(node.machine.position.index + 1, 1, encode_cluster_version(3))
    node = new_driver(node.machine)
    assert node.do(CommandKind.STICK_CLEAR, encode_stick_clear(request)) == 2
    assert node.do(CommandKind.STICK_CLEAR, encode_stick_clear(request)) == 0
    assert [data for data, _ in list_entries(node.machine).values()] == [b"new"]


def test_invalid_request_is_explained_and_changes_nothing() -> None:
    node = new_driver()
    good = encode_entries([StickEntry(b"\x00\x00\x00\x01", b"1")])
    definition = table_bytes(TABLES[0])
    before = state_digest(node.machine)
    for body, problem in (
        (b"", "truncated"),
        (encode_stick_put(0, definition[:-1], "", "", good), "table: "),
        (encode_stick_put(0, definition, "", "", good[:-1]), "bytes"),
        (encode_stick_put(0, definition, "", "", good + b"1"), "bytes"),
        (encode_stick_put(0, definition, "", "", encode_entries([StickEntry(b"\x01", b"1")])), "key: has 1 bytes"),
        (encode_stick_put(0, table_bytes(TABLES[1]), "", "", encode_entries([StickEntry(b"a\0", b"")])), "zero bytes"),
        (encode_stick_put(0, table_bytes(TABLES[1]), "", "", encode_entries([StickEntry(b"a" * 33, b"")])), "33 bytes"),
    ):
        with pytest.raises(InvalidArgument, match=problem):
            node.do(CommandKind.STICK_PUT, body)
    assert node.machine.list_stick_tables() == []
    assert state_digest(node.machine) != before  # only the log position has changed
    with pytest.raises(InvalidArgument, match="cursor"):
        node.machine.list_stick_entries("", None, 1, b"x", NOW_MS)


def test_put_beyond_table_or_entry_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "TABLES_MAX", 2)
    monkeypatch.setattr(constants, "ENTRIES_MAX", 3)
    node = new_driver()
    entry = StickEntry(b"\0\0\0\1", b"")
    put(node, TABLES[0], entry)
    put(node, TABLES[4], entry, entry._replace(key=b"\0\0\0\2"))
    with pytest.raises(ResourceExhausted, match="2 stick tables"):
        put(node, TABLES[0], entry, source="lb1")
    put(node, TABLES[0], entry)  # the entry already exists
    with pytest.raises(ResourceExhausted, match="3 entries"):
        put(node, TABLES[0], entry._replace(key=b"\0\0\0\3"))


def test_entry_data_size_limit_is_enforced_identically_after_restore(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each entry uses 18 bytes in addition to its data."""
    monkeypatch.setattr(constants, "OUTSIDE_BYTES_MAX", 1_000)
    node, definition = new_driver(), table_bytes(TABLES[4])

    def write(target: Driver, number: int) -> None:
        entries = encode_entries([StickEntry(number.to_bytes(4), b"1" * 82)])
        assert target.do(CommandKind.STICK_PUT, encode_stick_put(NOW_MS, definition, "", "", entries)) == 1

    for number in range(10):
        write(Driver(copy_machine(node.machine)), number)
        write(node, number)
    for full in (Driver(copy_machine(node.machine)), node):
        with pytest.raises(ResourceExhausted, match="1000 bytes"):
            write(full, 10)


def test_idle_table_is_dropped() -> None:
    node = new_driver()
    put(node, TABLES[4], StickEntry(b"\0\0\0\1", b""))
    assert expire(node, NOW_MS + 1_000) == 1
    assert [(view.table, view.entries) for view in node.machine.list_stick_tables()] == [(TABLES[4], 0)]
    assert list(node.machine.release_memory())
    expire(node, NOW_MS + constants.TABLE_IDLE_MS)
    assert node.machine.list_stick_tables() == []
