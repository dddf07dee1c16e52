"""The stick table state, with one table per definition and source. Applies the STICK_* commands.

The last write of an entry wins. Its timestamp (`stamp`) is in microseconds and is greater than all earlier timestamps
in its table, so datacenters that merge their tables agree on which write is last."""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.state.sticks import bounds
from rocinante.state.sticks.commands import StickChange, StickPut, read_clear, read_expire, read_put, table_of
from rocinante.state.sticks.rows import (
    HEAD_BYTES,
    ROWS_MAX,
    US,
    StickRows,
    ahead_from,
    check_entries,
    clear_stamp,
    judge,
    newest_in,
    newest_of,
    padded_keys,
    remembered_ms,
)
from rocinante.state.versions import NEWEST, Rules
from rocinante.sticks import StickError, StickTable
from rocinante.sticks.batch import AS_TABLE, GONE, Buffer, Columns, read_columns, write_columns
from rocinante.tables.mmap_array import I64, NO_ENTRY, U64, Entry
from rocinante.tables.rows import OVER, FrozenRows, Raw, RowStore

Name = tuple[bytes, str]
"""Identifies a stick table by its definition and source."""


class StickStore:
    """The entries and timestamps of one source's stick table."""

    __slots__ = ("ahead", "cleared", "definition", "rows", "source", "stamp", "table", "written_ms")

    def __init__(self, table: StickTable, definition: bytes, source: str, entry: Entry) -> None:
        self.table, self.definition, self.source = table, definition, source
        self.rows = StickRows(table, entry)
        """Replaced with an empty store when the last entry is removed, so that its memory can be released."""
        self.stamp = 0
        """The greatest timestamp so far, excluding clears with future timestamps and the writes that follow them."""
        self.ahead = bounds.STAMP_MAX
        """Upper bound on all entry timestamps. While it lies in the future, each write must be compared with the
        timestamps of its keys. Recomputed after a restart."""
        self.cleared = 0
        """Timestamp of the last clear of the whole table, which removed all entries that were not newer."""
        self.written_ms = 0

    @property
    def live(self) -> int:
        rows = self.rows
        return rows.live - rows.over

    def change(self, batch: Buffer = b"", stamp: int = 0, writer: str = "") -> StickChange:
        return StickChange(self.table, self.definition, self.source, batch, stamp, writer)

    def entries(self, rows: I64, now_ms: int) -> list[StickChange]:
        """Returns a list with one change that contains the entries of `rows`, or an empty list if there are no rows."""
        return [self.change(write_columns(self.rows.columns(rows, now_ms)))] if rows.size else []

    def is_idle(self, now_ms: int) -> bool:
        """Returns whether the table can be removed: it is empty and idle, and its last clear no longer needs to be
        remembered."""
        cleared_ms = self.cleared // US + remembered_ms(self.table) if self.cleared else 0
        return not self.rows.live and max(self.written_ms + bounds.TABLE_IDLE_MS, cleared_ms) <= now_ms


class StickDue(NamedTuple):
    """A range of stick table rows that contains expired entries. An empty range means that the table itself can be
    removed."""

    definition: bytes
    source: str
    first: int
    stop: int


class StickTables:
    """All replicated stick tables of the state machine. Invalid input raises an error and changes nothing.
    `cluster_version()` returns the cluster version in effect."""

    def __init__(
        self,
        entry: Entry = NO_ENTRY,
        rules: Callable[[], Rules] = lambda: NEWEST,
        ahead_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        """Initializes an empty set of tables. `ahead_ms()` returns how far timestamps are ahead of cluster time
        (`Links.ahead_ms`)."""
        self.entry, self.rules, self._ahead_ms = entry, rules, ahead_ms
        self.stores: dict[Name, StickStore] = {}
        self.dropped: list[RowStore] = []
        """Emptied row stores whose memory has not been released yet."""
        self.written = 0
        """Number of entries written since the process started. Used for metrics and not part of the replicated
        state."""
        self._entries, self._data_bytes = bounds.ENTRIES_MAX, bounds.OUTSIDE_BYTES_MAX
        """Upper bounds on the current entry count and data size, which avoid recounting for every batch."""

    def count(self) -> int:
        """Returns the number of entries in all tables. Does not acquire the lock."""
        return sum(store.live for store in list(self.stores.values()))

    def size_bytes(self) -> int:
        """Returns the approximate size of all entries. Does not acquire the lock."""
        return sum(store.rows.live_bytes for store in list(self.stores.values()))

    def all_rows(self) -> list[RowStore]:
        """Returns all row stores, so that the state that replaces this one can release their memory."""
        return [*self.dropped, *(store.rows for store in self.stores.values())]

    def named(self, name: str, source: str | None = None) -> list[StickStore]:
        """Returns the tables named `name` (empty for all) of `source` (None for all), in a deterministic order."""
        return [
            store
            for _, store in sorted(self.stores.items())
            if (not name or store.table.name == name) and source in (None, store.source)
        ]

    # --- commands

    def put(self, body: memoryview) -> tuple[int, list[StickChange]]:
        """Applies a put command. Returns the number of entries written and the changes for watchers. Raises
        InvalidArgument or ResourceExhausted."""
        clears_stay = self.rules().clears_stay
        asked = read_put(body, may_have_seen=clears_stay)
        store = self._known_or_new(asked.definition, asked.source)
        entries = read_batch(asked.batch)
        if entries.stamps is not None:
            raise InvalidArgument("batch", "the cluster gives the stamps")
        self._take(store, entries)
        stamp = store.stamp = max((asked.now_ms + self._ahead_ms()) * US, store.stamp + 1)
        if clears_stay and store.ahead >= stamp and (told := self._put_behind(store, entries, asked, stamp)):
            return told
        self._write(store, entries, asked.now_ms, np.full(entries.size, stamp, np.uint64))
        return entries.size, [store.change(asked.batch, stamp, asked.writer)]

    def _put_behind(
        self, store: StickStore, entries: Columns, asked: StickPut, stamp: int
    ) -> tuple[int, list[StickChange]] | None:
        """Writes a batch in which some keys were cleared recently (`rows.py`). If none were, writes nothing and returns
        None."""
        if store.ahead == bounds.STAMP_MAX:
            store.ahead = newest_in(store.rows, store.cleared)
        judged = judge(newest_of(store.rows, store.cleared, entries), stamp, asked.seen)
        if judged is None:
            return None
        changes: list[StickChange] = []
        if judged.known.size:
            stamps = judged.stamps[judged.known]
            some = chosen(entries._replace(stamps=judged.stamps), judged.known)
            self._write(store, some, asked.now_ms, stamps)
            store.ahead = max(store.ahead, int(stamps.max()))
            changes.append(store.change(write_columns(some), writer=asked.writer))
        if judged.missed.size:
            changes.append(self._as_it_is(store, chosen(entries, judged.missed), asked.now_ms))
        return int(judged.known.size), changes

    @staticmethod
    def _as_it_is(store: StickStore, entries: Columns, now_ms: int) -> StickChange:
        """Returns a change with the current entries for the given keys. It corrects watchers that have already seen a
        write that did not take effect."""
        rows = store.rows.find(padded_keys(store.table, entries))
        found, entries = np.unique(rows[rows >= 0]), chosen(entries, np.flatnonzero(rows < 0))
        parts = [store.rows.columns(found, now_ms)] if found.size else []
        if entries.size:
            parts.append(_gone(entries.pairs()[0], store.cleared))
        return store.change(write_columns(joined(parts)))

    def merge(self, change: StickChange, now_ms: int) -> StickChange | None:
        """Merges the parts of another datacenter's change that are newer than the local entries. Returns the part that
        was applied, or None if there was none. Raises InvalidArgument or ResourceExhausted."""
        store = self._known_or_new(change.definition, change.source)
        if not change.batch:
            self._add(store)
            self._note(store, np.array([change.stamp], np.uint64), now_ms)
            return change._replace(gone=self._clear(store, change.stamp)) if change.stamp > store.cleared else None
        entries = read_stamped(change)
        check_entries(store.table, entries)
        stamps = entries.stamps
        assert stamps is not None
        if int(stamps.max()) > bounds.STAMP_MAX:
            raise InvalidArgument("stamps", f"{stamps.max()} is of no time")
        numbers = store.rows.newer(entries) if store.rows.used else np.arange(entries.size)
        numbers = numbers[stamps[numbers] > store.cleared]
        if not numbers.size:
            return None
        if len(numbers) < entries.size:
            entries = chosen(entries, numbers)
            change = change._replace(batch=write_columns(entries), stamp=0)
        self._take(store, entries)
        stamps = entries.stamps
        assert stamps is not None
        self._note(store, stamps, now_ms)
        self._write(store, entries, now_ms, stamps)
        return change

    def _note(self, store: StickStore, stamps: U64, now_ms: int) -> None:
        """Advances the table's timestamps to cover entries from another datacenter."""
        greatest, ahead = int(stamps.max()), ahead_from(now_ms + self._ahead_ms())
        if self.rules().clears_stay and greatest > ahead:
            store.ahead = max(store.ahead, greatest)
            greatest = int(stamps[stamps <= np.uint64(ahead)].max(initial=0))
        store.stamp = max(store.stamp, greatest)

    def _clear_stamp(self, store: StickStore, now_ms: int, gone: Columns | None) -> int:
        """Allocates and records the timestamp for a clear of `tombstones`, or of the whole table if it is None."""
        if not self.rules().clears_stay:
            store.stamp = max(now_ms * US, store.stamp + 1)
            return store.stamp
        if gone is None:
            newest = newest_in(store.rows, store.cleared)
        else:
            newest = int(newest_of(store.rows, store.cleared, gone).max())
        stamp = clear_stamp(now_ms + self._ahead_ms(), newest)
        store.ahead = max(store.ahead, stamp)
        return stamp

    def clear(self, body: memoryview) -> tuple[int, list[StickChange]]:
        """Applies a clear command to whole tables or to individual keys. Returns the number of removed entries and the
        resulting changes."""
        asked = read_clear(body, as_seen=self.rules().clears_as_seen)
        count, changes = 0, []
        for store in self.named(asked.name, asked.source) if asked.name else ():
            if not asked.keys:
                count += store.live
                stamp = self._clear_stamp(store, asked.now_ms, None)
                self._clear(store, stamp)
                changes.append(store.change(stamp=stamp))
                continue
            keys = [key for kind, key in asked.keys if kind == store.table.key_type]
            if not keys:
                continue
            gone = _gone(keys, 0)
            try:
                check_entries(store.table, gone)
            except InvalidArgument:
                continue  # the key belongs to another table with the same name
            if asked.stamps:
                keys = self._unchanged(store, padded_keys(store.table, gone), keys, asked.stamps)
                if not keys:
                    continue
                gone = _gone(keys, 0)
            found = store.rows.find(padded_keys(store.table, gone))
            count += int(np.count_nonzero(store.rows.states[found[found >= 0]] != OVER))
            stamp = self._clear_stamp(store, asked.now_ms, gone)
            gone = _gone(keys, stamp)
            self._write(store, gone, asked.now_ms, np.full(len(keys), stamp, np.uint64))
            changes.append(store.change(write_columns(gone)))
        return count, changes

    @staticmethod
    def _unchanged(store: StickStore, padded: Raw, keys: list[bytes], stamps: Sequence[int]) -> list[bytes]:
        """Returns the keys whose entries still have the given timestamps."""
        if len(keys) != len(stamps):
            return []
        found = store.rows.find(padded)
        there = np.flatnonzero(found >= 0)
        known = store.rows.updated_ms(found[there]).astype(np.uint64)
        is_same = (known == np.array(stamps, np.uint64)[there]) & (store.rows.states[found[there]] != OVER)
        return [keys[number] for number in there[is_same].tolist()]

    def expire(self, body: memoryview) -> int:
        """Applies an expire command: removes the rows in its range that had expired at its time, then the table if it
        is idle. Returns the number of removed entries."""
        asked = read_expire(body)
        store = self.stores.get((asked.definition, asked.source))
        if store is None:
            return 0
        rows = store.rows.due(asked.first, asked.stop, asked.now_ms)
        dropped = int(np.count_nonzero(store.rows.states[rows] != OVER))
        self._delete(store, rows)
        if store.is_idle(asked.now_ms):
            del self.stores[asked.definition, asked.source]
        return dropped

    @staticmethod
    def due(store: StickStore, first: int, now_ms: int, rows_max: int) -> tuple[list[StickDue], int]:
        """Scans the next `EXPIRY_SCAN_ROWS` rows of a table for expired entries. Returns the ranges to pass to
        `expire`, of `rows_max` rows each, and the row to continue from (0 at the end)."""
        rows, found = store.rows, list[StickDue]()
        if not rows.live:
            return [StickDue(store.definition, store.source, 0, 0)] if store.is_idle(now_ms) else [], 0
        end = min(first + bounds.DUE_ROWS, rows.used)
        for at in range(first, end, rows_max):
            if rows.due(at, at + rows_max, now_ms).size:
                found.append(StickDue(store.definition, store.source, at, at + rows_max))
        return found, end if end < rows.used else 0

    # --- helpers

    def _known_or_new(self, definition: bytes, source: str) -> StickStore:
        """Returns the table with this definition and source, or creates one. A new table is not registered yet."""
        store = self.stores.get((definition, source))
        if store is not None:
            return store
        if len(self.stores) >= bounds.TABLES_MAX:
            raise ResourceExhausted(f"table: there are {bounds.TABLES_MAX} stick tables already")
        return StickStore(table_of(definition), definition, source, self.entry)

    def _add(self, store: StickStore) -> None:
        self.stores[store.definition, store.source] = store

    def _take(self, store: StickStore, entries: Columns) -> None:
        """Validates entries and counts them against the entry and size limits. Raises an error if they cannot be
        written."""
        check_entries(store.table, entries)
        more, more_bytes = entries.size, len(entries.data) + HEAD_BYTES * entries.size
        if self._entries + more > bounds.ENTRIES_MAX:
            self._entries = self.count()
        if self._entries + more > bounds.ENTRIES_MAX:
            known = int(np.count_nonzero(store.rows.find(padded_keys(store.table, entries)) >= 0))
            if self._entries + more - known > bounds.ENTRIES_MAX:
                raise ResourceExhausted(f"batch: the stick tables hold at most {bounds.ENTRIES_MAX} entries")
        if self._data_bytes + more_bytes > bounds.OUTSIDE_BYTES_MAX:
            self._data_bytes = sum(store.rows.outside_bytes for store in self.stores.values())
        if self._data_bytes + more_bytes > bounds.OUTSIDE_BYTES_MAX:
            raise ResourceExhausted(f"batch: long data takes at most {bounds.OUTSIDE_BYTES_MAX} bytes")
        self._entries += more
        self._data_bytes += more_bytes

    def _write(self, store: StickStore, entries: Columns, now_ms: int, stamps: U64) -> None:
        store.rows.write(entries, now_ms, stamps)
        store.written_ms = max(store.written_ms, now_ms)
        self.written += entries.size
        self._add(store)

    def _clear(self, store: StickStore, stamp: int) -> list[bytes] | None:
        """Removes all entries that are not newer than `stamp`. Returns batches of the removed entries, or None if all
        entries were removed."""
        store.cleared = stamp
        rows = store.rows
        there = np.flatnonzero(rows.states[: rows.used])
        is_old = rows.updated_ms(there).astype(np.uint64) <= np.uint64(stamp)
        old, gone = there[is_old], None
        if (rows.states[there[~is_old]] != OVER).any():
            had, most = old[rows.states[old] != OVER], bounds.CLEARED_BATCH_BYTES // (rows.key_bytes + 16)
            gone = [write_columns(rows.cleared(had[at : at + most], stamp)) for at in range(0, len(had), most)]
        self._delete(store, old)
        return gone

    def _delete(self, store: StickStore, rows: I64) -> None:
        if not rows.size:
            return
        store.rows.delete(rows)
        if not store.rows.live:
            self.dropped.append(store.rows)
            store.rows = StickRows(store.table, self.entry)


def read_batch(batch: bytes | memoryview) -> Columns:
    """Decodes a batch of stick table entries. Raises InvalidArgument if it is malformed."""
    try:
        return read_columns(batch)
    except StickError as error:
        raise InvalidArgument(error.field, error.problem) from None


def read_stamped(change: StickChange) -> Columns:
    """Decodes the entries of a change, each with its timestamp. Raises InvalidArgument if the batch is malformed."""
    entries = read_batch(change.batch)
    if entries.stamps is None:
        return entries._replace(stamps=np.full(entries.size, change.stamp, np.uint64))
    return entries


def chosen(entries: Columns, numbers: I64) -> Columns:
    """Returns the entries at the given indexes."""
    lengths, key_bytes = entries.lengths(), entries.key_bytes.astype(np.int64)
    data = _pieces(entries.data, np.cumsum(lengths) - lengths, lengths, numbers)
    keys = _pieces(entries.keys, np.cumsum(key_bytes) - key_bytes, key_bytes, numbers)
    stamps = None if entries.stamps is None else entries.stamps[numbers]
    return Columns(
        stamps, entries.left_ms[numbers], entries.key_bytes[numbers], entries.data_bytes[numbers], keys, data
    )


def _pieces(flat: bytes | memoryview, starts: I64, lengths: I64, numbers: I64) -> bytes:
    view = memoryview(flat)
    places = zip(starts[numbers].tolist(), lengths[numbers].tolist(), strict=True)
    return b"".join([view[at : at + length] for at, length in places])


def joined(parts: Sequence[Columns]) -> Columns:
    """Concatenates batches of entries. All of them must have timestamps."""
    if len(parts) == 1:
        return parts[0]
    stamps = np.concatenate([each.stamps for each in parts if each.stamps is not None])
    left_ms, key_bytes = (np.concatenate(each) for each in zip(*[(p.left_ms, p.key_bytes) for p in parts], strict=True))
    data_bytes = np.concatenate([each.data_bytes for each in parts])
    keys, data = b"".join([each.keys for each in parts]), b"".join([each.data for each in parts])
    return Columns(stamps, left_ms, key_bytes, data_bytes, keys, data)


def _gone(keys: list[bytes], stamp: int) -> Columns:
    """Returns columns that mark `keys` as cleared at `stamp`."""
    count = len(keys)
    lengths = np.array(list(map(len, keys)), np.uint16)
    stamps, left = np.full(count, stamp, np.uint64), np.full(count, AS_TABLE, np.uint32)
    return Columns(stamps, left, lengths, np.full(count, GONE, np.uint16), b"".join(keys), b"")


_FIXED: Final = struct.Struct(">IQQQQQH")
"""The fixed-size header of a STICK snapshot section."""


class FrozenStick(NamedTuple):
    header: bytes
    rows: FrozenRows


def freeze(tables: StickTables) -> list[FrozenStick]:
    """Returns a point-in-time copy of all stick tables for a snapshot. The caller must hold the state machine lock."""
    stores = tables.named("")
    frozen = []
    for following, store in zip(range(len(stores) - 1, -1, -1), stores, strict=True):
        rows = store.rows
        fixed = _FIXED.pack(
            following,
            store.stamp,
            store.cleared,
            store.written_ms,
            rows.used,
            rows.live,
            len(store.definition),
        )
        header = fixed + store.definition + store.source.encode()
        frozen.append(FrozenStick(header, rows.freeze()))
    return frozen


class Header(NamedTuple):
    store: StickStore
    """The table without its rows."""
    used: int
    live: int
    following: int


def read_header(payload: bytes, entry: Entry) -> Header:
    """Decodes the header of a STICK snapshot section. Raises ValueError, struct.error or InvalidArgument if it is
    invalid."""
    following, stamp, cleared, written_ms, used, live, length = _FIXED.unpack_from(payload)
    definition = payload[_FIXED.size : _FIXED.size + length]
    store = StickStore(table_of(definition), definition, payload[_FIXED.size + length :].decode(), entry)
    store.stamp, store.cleared, store.written_ms = stamp, cleared, written_ms
    if following >= bounds.TABLES_MAX or used > ROWS_MAX or not 0 <= live <= used or (used and not live):
        raise ValueError(f"invalid stick table header: {used} rows, {live} live rows, {following} remaining tables")
    return Header(store, used, live, following)
