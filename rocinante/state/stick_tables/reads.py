"""The `StateMachine` methods that read stick tables.

Each method holds the state machine lock for a bounded time, so entries may be written between two chunks of a listing.
A listing includes every entry that exists from its first page to its last. Entries added or removed in between may or
may not be included."""

import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import InvalidArgument
from rocinante.state.replicated_state import ReplicatedState
from rocinante.state.stick_tables import constants
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.state.stick_tables.rows import (
    SLOT_HEADER_BYTES,
    StickTableRows,
    future_stamp_threshold,
    round_to_clear_stamps,
    tombstone_retention_ms,
)
from rocinante.state.stick_tables.store import ExpiredRowRange, StickTableStore
from rocinante.stick_tables import StickError, StickTable, decode_data
from rocinante.stick_tables.batch import encode_stick_columns
from rocinante.stick_tables.layout import SINGLE_BYTE_LIMIT
from rocinante.stick_tables.values import StickEntryFilter, parse_server
from rocinante.stick_tables.varints import VARINT_BYTES_MAX, varint
from rocinante.tables.layout import OVERFLOW, SUPERSEDED
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import NEVER

_CURSOR: Final = struct.Struct(">IH")


class StickTableSummary(NamedTuple):
    """Definition and statistics of one source's stick table."""

    table: StickTable
    definition: bytes
    source: str
    entries: int
    """Number of entries. Expired entries are still counted for about a second."""
    size_bytes: int
    written_ms: int
    """Cluster time of the last write."""


class ServerEntries(NamedTuple):
    """The entries of a stick table that have one server."""

    entries: int
    last_expiry_ms: int
    """0 if none of them expires."""


class StickEntryPage(NamedTuple):
    """One page of a stick entry listing. An empty `cursor` marks the end. A page may be short or even empty and still
    have a cursor, in which case the caller must continue from it."""

    changes: list[StickTableChange]
    """Batches of timestamped entries, each from one table of one source."""
    cursor: bytes


class StickTableReads:
    """Mixin that provides the stick table read methods of `StateMachine`."""

    lock: AbstractContextManager[object]
    _state: ReplicatedState

    def count_stick_entries(self) -> int:
        """Returns the number of entries in all stick tables. Does not acquire the lock."""
        return self._state.sticks.count()

    def count_importable_stick_entries(self) -> int:
        """Returns how many more stick entries the links can import."""
        with self.lock:
            return self._state.sticks.count_importable_entries()

    def has_stick_tables(self) -> bool:
        """Returns whether any stick table exists. Does not acquire the lock."""
        return bool(self._state.sticks.stores)

    def list_stick_tables(self, name: str = "") -> list[StickTableSummary]:
        """Returns a summary of each stick table named `name`, or of all tables if `name` is empty."""
        with self.lock:
            return [
                StickTableSummary(
                    store.table,
                    store.definition,
                    store.source,
                    store.live_count,
                    store.rows.live_bytes,
                    store.written_ms,
                )
                for store in self._state.sticks.find_by_name(name)
            ]

    def parse_stick_key(self, name: str, key: str) -> list[tuple[int, bytes]]:
        """Parses a key from text for each key type used by the tables named `name`, and returns (key type, key) pairs.
        Raises InvalidArgument if the text is not a valid key for any of them."""
        parsed: dict[tuple[int, bytes], None] = {}
        last_error: StickError | None = None
        with self.lock:
            tables = dict.fromkeys(store.table for store in self._state.sticks.find_by_name(name))
        for table in tables:
            try:
                parsed.update(dict.fromkeys([(int(table.key_type), encoded) for encoded in table.keys(key)]))
            except StickError as error:
                last_error = error
        if last_error is not None and not parsed:
            raise InvalidArgument(last_error.field, last_error.problem)
        return list(parsed)

    def get_stick_entries(self, name: str, keys: Iterable[tuple[int, bytes]], now_ms: int) -> list[StickTableChange]:
        """Returns the entries for `keys` (from `parse_stick_key`) in the tables named `name`, across all sources."""
        typed_keys = list(keys)
        changes: list[StickTableChange] = []
        with self.lock:
            for store in self._state.sticks.find_by_name(name):
                rows, table = store.rows, store.table
                matching = [key for kind, key in typed_keys if kind == table.key_type and table.has(key)]
                padded = b"".join([key.ljust(rows.key_bytes, b"\0") for key in dict.fromkeys(matching)])
                if not padded:
                    continue
                row_ids = rows.find(np.frombuffer(padded, rows.keys.dtype))
                row_ids = row_ids[row_ids >= 0]
                changes += store.export_entries(row_ids[rows.get_deadlines(row_ids) > np.uint64(now_ms)], now_ms)
        return changes

    def list_stick_table_clears(self, name: str, now_ms: int) -> list[StickTableChange]:
        """Returns a change without a batch for each fully cleared table named `name` (empty for all tables). A clear is
        listed for as long as an older entry may still exist elsewhere."""
        with self.lock:
            return [
                store.make_change(stamp=store.clear_stamp)
                for store in self._state.sticks.find_by_name(name)
                if store.clear_stamp // 1000 + tombstone_retention_ms(store.table) > now_ms
            ]

    def list_stick_entries(
        self,
        name: str,
        source: str | None,
        limit: int,
        cursor: bytes,
        now_ms: int,
        server: str | None = None,
        *,
        cleared: bool = False,
    ) -> StickEntryPage:
        """Returns a page of about `limit` entries from the tables named `name` (empty for all tables) of `source` (None
        for all sources).

        `server` selects the entries that stick to that server. With `cleared`, the page also includes cleared entries,
        even if they have since been rewritten, in which case the new entry follows the clear. Raises InvalidArgument
        for an invalid cursor."""
        changes: list[StickTableChange] = []
        entry_count = scanned = 0
        while entry_count < limit and scanned < constants.SCAN_ENTRIES_MAX:
            with self.lock:
                position = _resolve_cursor(self._state.sticks.find_by_name(name, source), cursor)
                if position is None:
                    return StickEntryPage(changes, b"")
                store, rows, first = position
                stop = min(first + constants.PAGE_ENTRIES, rows.used)
                if cleared:
                    row_ids = rows.exportable_in_range(first, stop, now_ms)
                else:
                    row_ids = rows.find_live(first, stop)
                    row_ids = row_ids[rows.get_deadlines(row_ids) > np.uint64(now_ms)]
                if server is not None:
                    row_ids = filter_rows_by_server(rows, row_ids, server)
                row_ids = row_ids[: limit - entry_count]
                if entry_count + len(row_ids) >= limit:
                    stop = int(row_ids[-1]) + 1
                if cleared:
                    changes += _build_clear_changes(store, rows, row_ids, now_ms)
                changes += store.export_entries(row_ids, now_ms)
            cursor = _CURSOR.pack(stop, len(store.definition)) + store.definition + store.source.encode()
            entry_count += len(row_ids)
            scanned += stop - first
        return StickEntryPage(changes, cursor)

    def count_stick_entries_by_server(self, name: str, now_ms: int) -> dict[str, ServerEntries] | None:
        """Returns the entries of the tables named `name` for each server, or None if no such table stores server
        names. A server of which an entry has only the ID is named `#ID`."""
        with self.lock:
            stores = [
                store
                for store in self._state.sticks.find_by_name(name)
                if any(column.type.name == "server_key" for column in store.table.columns)
            ]
        servers: dict[str, ServerEntries] = {}
        for store in stores:
            for first in range(0, store.rows.used, constants.PAGE_ENTRIES):
                with self.lock:
                    rows = store.rows
                    row_ids = rows.find_live(first, max(first, min(first + constants.PAGE_ENTRIES, rows.used)))
                    row_ids = row_ids[rows.get_deadlines(row_ids) > np.uint64(now_ms)]
                    for server, group in _group_rows_by_server(rows, row_ids):
                        entries, expiry_ms = servers.get(server, (0, 0))
                        deadlines = rows.get_deadlines(group)
                        last_ms = int(deadlines[deadlines != NEVER].max(initial=expiry_ms))
                        servers[server] = ServerEntries(entries + len(group), last_ms)
        return servers if stores else None

    def find_expired_stick_ranges(self, now_ms: int, rows_max: int) -> Sequence[ExpiredRowRange]:
        """Returns the expired stick table rows to remove with `STICK_EXPIRE` commands, in ranges of `rows_max` rows."""
        expired: list[ExpiredRowRange] = []
        for store in list(self._state.sticks.stores.values()):
            first = 0
            while True:
                with self.lock:
                    batch, first = self._state.sticks.find_expired(store, first, now_ms, rows_max)
                expired += batch
                if not first:
                    break
        return expired


def _build_clear_changes(
    store: StickTableStore, rows: StickTableRows, row_ids: I64, now_ms: int
) -> list[StickTableChange]:
    """Returns changes with the clears of those given rows that were recently cleared and then rewritten."""
    stamps = rows.get_updated_ms(row_ids).astype(np.uint64)
    rewritten = row_ids[(stamps > np.uint64(future_stamp_threshold(now_ms))) & (rows.states[row_ids] != SUPERSEDED)]
    if not rewritten.size:
        return []
    tombstones = rows.to_cleared_columns(rewritten, 0)
    stamps = rows.get_updated_ms(rewritten).astype(np.uint64)
    return [store.make_change(encode_stick_columns(tombstones._replace(stamps=round_to_clear_stamps(stamps))))]


def _resolve_cursor(
    stores: Sequence[StickTableStore], cursor: bytes
) -> tuple[StickTableStore, StickTableRows, int] | None:
    """Returns the next table to scan, its rows and the row to start from, or None at the end. Skips a table that has
    been removed since the previous page."""
    resume_at, row = (b"", ""), 0
    if cursor:
        try:
            row, length = _CURSOR.unpack_from(cursor)
            definition = cursor[_CURSOR.size : _CURSOR.size + length]
            resume_at = (definition, cursor[_CURSOR.size + length :].decode())
        except struct.error, UnicodeDecodeError:
            raise InvalidArgument("cursor", "is not a cursor returned by a previous list request") from None
    for store in stores:
        table_id = (store.definition, store.source)
        first = row if table_id == resume_at else 0
        if table_id >= resume_at and first < store.rows.used:
            return store, store.rows, first
    return None


_SlotArray = NDArray[np.uint8]
_BoolArray = NDArray[np.bool_]
_VARINT_CONTINUATION: Final = 0x80
"""A multi-byte varint ends with the first byte below this value."""


def filter_rows_by_server(rows: StickTableRows, row_ids: I64, server_name: str) -> I64:
    """Returns the given rows that stick to the server `server_name`. Every row must hold an entry. Raises StickError if
    the name is invalid."""
    server, names = parse_server(server_name), [column.type.name for column in rows.table.columns]
    if not row_ids.size or not {"server_key", "server_id"} & set(names):
        return row_ids[:0]
    slots = rows.slots[row_ids].view(np.uint8).reshape(len(row_ids), -1)
    matches = np.zeros(len(row_ids), np.bool_)
    start = np.full(len(row_ids), SLOT_HEADER_BYTES)
    if "server_key" in names:
        preceding_columns = rows.table.columns[: names.index("server_key")]
        name_offsets = _skip_varints(slots, start, sum(column.numbers for column in preceding_columns))
        for name in server.names:
            matches |= _match_bytes(slots, name_offsets, varint(len(name)) + name)
    if server.server_id is not None and "server_id" in names:  # always the first column
        matches |= _match_bytes(slots, start, varint(server.server_id))
    # A slot holds only the start of an oversized entry, and the server ID matters only if the entry has no server name.
    # Both cases need a full comparison.
    ambiguous = np.flatnonzero((rows.states[row_ids] == OVERFLOW) | (matches & (server.server_id is not None)))
    if ambiguous.size:
        selection, data = StickEntryFilter(server_name), rows.get_entry_data(row_ids[ambiguous])
        matches[ambiguous] = [
            entry_data is not None and selection.matches(rows.table, entry_data, 0) for entry_data in data
        ]
    return row_ids[matches]


def _group_rows_by_server(rows: StickTableRows, row_ids: I64) -> Iterator[tuple[str, I64]]:
    """Yields server names with some of their rows, and omits the rows without a server. The table must have the column
    `server_key`, and every row must hold an entry."""
    if not row_ids.size:
        return
    names = [column.type.name for column in rows.table.columns]
    slots = rows.slots[row_ids].view(np.uint8).reshape(len(row_ids), -1)
    start = np.full(len(row_ids), SLOT_HEADER_BYTES)
    preceding = sum(column.numbers for column in rows.table.columns[: names.index("server_key")])
    name_offsets = _skip_varints(slots, start, preceding)
    name_bytes = slots[np.arange(len(slots)), name_offsets]
    # Rows are compared by their server's ID and name, and only one of each group is decoded.
    positions = np.arange(slots.shape[1])
    is_server = (positions >= name_offsets[:, None]) & (positions <= (name_offsets + name_bytes)[:, None])
    id_ends = _skip_varints(slots, start, int("server_id" in names))
    is_server |= (positions >= SLOT_HEADER_BYTES) & (positions < id_ends[:, None])
    identities = np.where(is_server, slots, 0).astype(np.uint8).view(f"V{slots.shape[1]}").ravel()
    groups = np.unique(identities, return_inverse=True)[1]
    is_cut = (rows.states[row_ids] == OVERFLOW) | (name_bytes >= SINGLE_BYTE_LIMIT)
    groups[is_cut] = -1 - np.flatnonzero(is_cut)
    order = groups.argsort()
    for group in np.split(row_ids[order], np.flatnonzero(np.diff(groups[order])) + 1):
        if server := _decode_server(rows.table, rows.get_entry_data(group[:1])[0] or b""):
            yield server, group


def _decode_server(table: StickTable, data: bytes) -> str:
    try:
        values = decode_data(table, data)
    except StickError:  # no HAProxy receives such an entry
        return ""
    return str(values["server_key"] or (f"#{values['server_id']}" if values.get("server_id") else ""))


def _skip_varints(slots: _SlotArray, offsets: I64, count: int) -> I64:
    """Returns the offset in each slot after skipping `count` varints. Invalid data yields a wrong offset, but never one
    outside the slot."""
    slot_indexes, last = np.arange(len(slots)), slots.shape[1] - 1
    for _ in range(count):
        has_more = slots[slot_indexes, offsets] >= SINGLE_BYTE_LIMIT
        offsets = np.minimum(offsets + 1, last)
        for _ in range(VARINT_BYTES_MAX):
            if not has_more.any():
                break
            continues = slots[slot_indexes, offsets] >= _VARINT_CONTINUATION
            offsets = np.minimum(offsets + has_more, last)
            has_more &= continues
    return offsets


def _match_bytes(slots: _SlotArray, offsets: I64, expected: bytes) -> _BoolArray:
    """Returns a mask of the slots that contain `expected` at their offset."""
    matches: _BoolArray = offsets + len(expected) <= slots.shape[1]
    for index, byte in enumerate(expected):
        candidates = np.flatnonzero(matches)
        matches[candidates] = slots[candidates, offsets[candidates] + index] == byte
    return matches
