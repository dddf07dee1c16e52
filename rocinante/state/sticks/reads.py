"""The `StateMachine` methods that read stick tables.

Each method holds the state machine lock for a bounded time, so entries may be written between two chunks of a listing.
A listing includes every entry that exists from its first page to its last. Entries added or removed in between may or
may not be included."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import InvalidArgument
from rocinante.state.state import State
from rocinante.state.sticks import bounds
from rocinante.state.sticks.commands import StickChange
from rocinante.state.sticks.rows import HEAD_BYTES, StickRows, ahead_from, clears_of, remembered_ms
from rocinante.state.sticks.tables import StickDue, StickStore
from rocinante.sticks import StickError, StickTable
from rocinante.sticks.batch import write_columns
from rocinante.sticks.values import Selection, read_server
from rocinante.sticks.varint import BYTES_MAX, ONE_BYTE, varint
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import OUTSIDE, OVER

_CURSOR: Final = struct.Struct(">IH")


class StickView(NamedTuple):
    """Definition and statistics of one source's stick table."""

    table: StickTable
    definition: bytes
    source: str
    entries: int
    """Number of entries. Expired entries are still counted for about a second."""
    size_bytes: int
    written_ms: int
    """Cluster time of the last write."""


class StickPage(NamedTuple):
    """One page of a stick entry listing. An empty `cursor` marks the end. A page may be short or even empty and still
    have a cursor, in which case the caller must continue from it."""

    pieces: list[StickChange]
    """Batches of timestamped entries, each from one table of one source."""
    cursor: bytes


class StickReads:
    """Mixin that provides the stick table read methods of `StateMachine`."""

    lock: AbstractContextManager[object]
    _state: State

    def sticks_count(self) -> int:
        """Returns the number of entries in all stick tables. Does not acquire the lock."""
        return self._state.sticks.count()

    def sticks_known(self) -> bool:
        """Returns whether any stick table exists. Does not acquire the lock."""
        return bool(self._state.sticks.stores)

    def sticks_tables(self, name: str = "") -> list[StickView]:
        """Returns a summary of each stick table named `name`, or of all tables if `name` is empty."""
        with self.lock:
            return [
                StickView(
                    store.table,
                    store.definition,
                    store.source,
                    store.live,
                    store.rows.live_bytes,
                    store.written_ms,
                )
                for store in self._state.sticks.named(name)
            ]

    def sticks_keys(self, name: str, key: str) -> list[tuple[int, bytes]]:
        """Parses a key from text for each key type used by the tables named `name`, and returns (key type, key) pairs.
        Raises InvalidArgument if the text is not a valid key for any of them."""
        found: dict[tuple[int, bytes], None] = {}
        refusal: StickError | None = None
        with self.lock:
            tables = dict.fromkeys(store.table for store in self._state.sticks.named(name))
        for table in tables:
            try:
                found.update(dict.fromkeys([(int(table.key_type), each) for each in table.keys(key)]))
            except StickError as error:
                refusal = error
        if refusal is not None and not found:
            raise InvalidArgument(refusal.field, refusal.problem)
        return list(found)

    def sticks_get(self, name: str, keys: Iterable[tuple[int, bytes]], now_ms: int) -> list[StickChange]:
        """Returns the entries for `keys` (from `parse_stick_key`) in the tables named `name`, across all sources."""
        wanted = list(keys)
        pieces: list[StickChange] = []
        with self.lock:
            for store in self._state.sticks.named(name):
                rows, table = store.rows, store.table
                asked = [key for kind, key in wanted if kind == table.key_type and table.has(key)]
                joined = b"".join([key.ljust(rows.key_bytes, b"\0") for key in dict.fromkeys(asked)])
                if not joined:
                    continue
                found = rows.find(np.frombuffer(joined, rows.keys.dtype))
                found = found[found >= 0]
                pieces += store.entries(found[rows.deadlines(found) > np.uint64(now_ms)], now_ms)
        return pieces

    def sticks_cleared(self, name: str, now_ms: int) -> list[StickChange]:
        """Returns a change without a batch for each fully cleared table named `name` (empty for all tables). A clear is
        listed for as long as an older entry may still exist elsewhere."""
        with self.lock:
            return [
                store.change(stamp=store.cleared)
                for store in self._state.sticks.named(name)
                if store.cleared // 1000 + remembered_ms(store.table) > now_ms
            ]

    def sticks_list(
        self,
        name: str,
        source: str | None,
        limit: int,
        cursor: bytes,
        now_ms: int,
        server: str | None = None,
        *,
        cleared: bool = False,
    ) -> StickPage:
        """Returns a page of about `limit` entries from the tables named `name` (empty for all tables) of `source` (None
        for all sources).

        `server` selects the entries that stick to that server. With `cleared`, the page also includes cleared entries,
        even if they have since been rewritten, in which case the new entry follows the clear. Raises InvalidArgument
        for an invalid cursor."""
        pieces: list[StickChange] = []
        found = looked_at = 0
        while found < limit and looked_at < bounds.SCAN_ENTRIES_MAX:
            with self.lock:
                place = _resume(self._state.sticks.named(name, source), cursor)
                if place is None:
                    return StickPage(pieces, b"")
                store, rows, first = place
                stop = min(first + bounds.PAGE_ENTRIES, rows.used)
                if cleared:
                    there = rows.kept(first, stop, now_ms)
                else:
                    there = rows.held(first, stop)
                    there = there[rows.deadlines(there) > np.uint64(now_ms)]
                if server is not None:
                    there = rows_of_server(rows, there, server)
                there = there[: limit - found]
                if found + len(there) >= limit:
                    stop = int(there[-1]) + 1
                if cleared:
                    pieces += _clears(store, rows, there, now_ms)
                pieces += store.entries(there, now_ms)
            cursor = _CURSOR.pack(stop, len(store.definition)) + store.definition + store.source.encode()
            found += len(there)
            looked_at += stop - first
        return StickPage(pieces, cursor)

    def sticks_due(self, now_ms: int, rows_max: int) -> Sequence[StickDue]:
        """Returns the pending work for `STICK_EXPIRE` commands, in ranges of `rows_max` rows."""
        found: list[StickDue] = []
        for store in list(self._state.sticks.stores.values()):
            first = 0
            while True:
                with self.lock:
                    some, first = self._state.sticks.due(store, first, now_ms, rows_max)
                found += some
                if not first:
                    break
        return found


def _clears(store: StickStore, rows: StickRows, there: I64, now_ms: int) -> list[StickChange]:
    """Returns changes with the clears of those given rows that were recently cleared and then rewritten."""
    stamps = rows.updated_ms(there).astype(np.uint64)
    again = there[(stamps > np.uint64(ahead_from(now_ms))) & (rows.states[there] != OVER)]
    if not again.size:
        return []
    gone = rows.cleared(again, 0)
    stamps = rows.updated_ms(again).astype(np.uint64)
    return [store.change(write_columns(gone._replace(stamps=clears_of(stamps))))]


def _resume(stores: Sequence[StickStore], cursor: bytes) -> tuple[StickStore, StickRows, int] | None:
    """Returns the next table to scan, its rows and the row to start from, or None at the end. Skips a table that has
    been removed since the previous page."""
    behind, row = (b"", ""), 0
    if cursor:
        try:
            row, length = _CURSOR.unpack_from(cursor)
            definition = cursor[_CURSOR.size : _CURSOR.size + length]
            behind = (definition, cursor[_CURSOR.size + length :].decode())
        except (struct.error, UnicodeDecodeError):
            raise InvalidArgument("cursor", "is not a cursor returned by a previous list request") from None
    for store in stores:
        name = (store.definition, store.source)
        first = row if name == behind else 0
        if name >= behind and first < store.rows.used:
            return store, store.rows, first
    return None


_Slots = NDArray[np.uint8]
_Bools = NDArray[np.bool_]
_LAST: Final = 0x80
"""A multi-byte varint ends with the first byte below this value."""


def rows_of_server(rows: StickRows, there: I64, text: str) -> I64:
    """Returns the given rows that stick to the server `server_name`. Every row must hold an entry. Raises StickError if
    the name is invalid."""
    server, names = read_server(text), [column.type.name for column in rows.table.columns]
    if not there.size or not {"server_key", "server_id"} & set(names):
        return there[:0]
    slots = rows.slots[there].view(np.uint8).reshape(len(there), -1)
    found = np.zeros(len(there), np.bool_)
    start = np.full(len(there), HEAD_BYTES)
    if "server_key" in names:
        before = rows.table.columns[: names.index("server_key")]
        behind = _behind(slots, start, sum(column.numbers for column in before))
        for name in server.names:
            found |= _has(slots, behind, varint(len(name)) + name)
    if server.number is not None and "server_id" in names:  # always the first column
        found |= _has(slots, start, varint(server.number))
    # A slot holds only the start of an oversized entry, and the server ID matters only if the entry has no server name.
    # Both cases need a full comparison.
    unsure = np.flatnonzero((rows.states[there] == OUTSIDE) | (found & (server.number is not None)))
    if unsure.size:
        asked, data = Selection(text), rows.data_of(there[unsure])
        found[unsure] = [each is not None and asked.means(rows.table, each, 0) for each in data]
    return there[found]


def _behind(slots: _Slots, at: I64, numbers: int) -> I64:
    """Returns the offset in each slot after skipping `count` varints. Invalid data yields a wrong offset, but never one
    outside the slot."""
    each, last = np.arange(len(slots)), slots.shape[1] - 1
    for _ in range(numbers):
        more = slots[each, at] >= ONE_BYTE
        at = np.minimum(at + 1, last)
        for _ in range(BYTES_MAX):
            if not more.any():
                break
            goes_on = slots[each, at] >= _LAST
            at = np.minimum(at + more, last)
            more &= goes_on
    return at


def _has(slots: _Slots, at: I64, wanted: bytes) -> _Bools:
    """Returns a mask of the slots that contain `expected` at their offset."""
    fits: _Bools = at + len(wanted) <= slots.shape[1]
    for number, byte in enumerate(wanted):
        some = np.flatnonzero(fits)
        fits[some] = slots[some, at[some] + number] == byte
    return fits
