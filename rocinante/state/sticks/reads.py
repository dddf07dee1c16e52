"""The methods of `StateMachine` that read stick tables.

Each method holds the machine's lock for a bounded time, and entries may be written between two pieces of a list. A list
finds an entry if it exists from the list's first page to its last. An entry that is added or removed in between may be
found or not.
"""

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
    """A table of one source."""

    table: StickTable
    definition: bytes
    source: str
    entries: int
    """The number of entries. Expired ones count too, for about a second."""
    size_bytes: int
    written_ms: int
    """The cluster's time at the last write."""


class StickPage(NamedTuple):
    """One page of a list. An empty `cursor` means that nothing follows. A page may be short or even empty and still
    have a cursor; then continue with that."""

    pieces: list[StickChange]
    """Entries of one table of one source each, with stamps."""
    cursor: bytes


class StickReads:
    """See the module."""

    lock: AbstractContextManager[object]
    _state: State

    def sticks_count(self) -> int:
        """The number of entries in all tables. Takes no lock."""
        return self._state.sticks.count()

    def sticks_known(self) -> bool:
        """Whether there is any table. Takes no lock."""
        return bool(self._state.sticks.stores)

    def sticks_tables(self, name: str = "") -> list[StickView]:
        """The tables with this name (""; all)."""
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
        """Decodes a key from text, for each type of key in the tables with this name. Returns (key type, key) pairs.
        Raises InvalidArgument if the text is no key of any of them."""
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
        """The entries with these keys (from `sticks_keys`) in the tables with this name, from each source."""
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
        """The tables with this name (""; all) that were cleared as a whole, for as long as anybody may still have an
        older entry. The pieces have no batch."""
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
        """A page of entries from the tables with this name (""; all), of one source or of all (None). It has about
        `limit` entries. `server` selects those that stick to it. With `cleared`, the page also has the cleared entries,
        even if they were written again since; the new entry comes after the clear. Raises InvalidArgument for an
        invalid cursor."""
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
        """The present work for STICK_EXPIRE, in pieces of `rows_max` rows."""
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
    """Pieces with those of these rows that were cleared lately and written again."""
    stamps = rows.updated_ms(there).astype(np.uint64)
    again = there[(stamps > np.uint64(ahead_from(now_ms))) & (rows.states[there] != OVER)]
    if not again.size:
        return []
    gone = rows.cleared(again, 0)
    stamps = rows.updated_ms(again).astype(np.uint64)
    return [store.change(write_columns(gone._replace(stamps=clears_of(stamps))))]


def _resume(stores: Sequence[StickStore], cursor: bytes) -> tuple[StickStore, StickRows, int] | None:
    """The next table to look at, and the row with which to begin. A table that has gone since the last page is passed
    over."""
    behind, row = (b"", ""), 0
    if cursor:
        try:
            row, length = _CURSOR.unpack_from(cursor)
            definition = cursor[_CURSOR.size : _CURSOR.size + length]
            behind = (definition, cursor[_CURSOR.size + length :].decode())
        except (struct.error, UnicodeDecodeError):
            raise InvalidArgument("cursor", "is not one that a list has given") from None
    for store in stores:
        name = (store.definition, store.source)
        first = row if name == behind else 0
        if name >= behind and first < store.rows.used:
            return store, store.rows, first
    return None


_Slots = NDArray[np.uint8]
_Bools = NDArray[np.bool_]
_LAST: Final = 0x80
"""A number of several bytes ends with one that is smaller than this."""


def rows_of_server(rows: StickRows, there: I64, text: str) -> I64:
    """Those of these rows that stick to the server with this name. All of the rows must have entries. Raises StickError
    for an impossible name."""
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
    # A slot has only the beginning of a wide entry, and the server's number counts only if there is no name. So these
    # are compared in full.
    unsure = np.flatnonzero((rows.states[there] == OUTSIDE) | (found & (server.number is not None)))
    if unsure.size:
        asked, data = Selection(text), rows.data_of(there[unsure])
        found[unsure] = [each is not None and asked.means(rows.table, each, 0) for each in data]
    return there[found]


def _behind(slots: _Slots, at: I64, numbers: int) -> I64:
    """The place after this many numbers. Invalid data leads to a wrong place, but never beyond the slot."""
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
    """Whether the slots have these bytes at these places."""
    fits: _Bools = at + len(wanted) <= slots.shape[1]
    for number, byte in enumerate(wanted):
        some = np.flatnonzero(fits)
        fits[some] = slots[some, at[some] + number] == byte
    return fits
