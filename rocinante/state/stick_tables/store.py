"""The stick table state, with one table per definition and source. Applies the STICK_* commands.

The last write of an entry wins. Its timestamp (`stamp`) is in microseconds and is greater than all earlier timestamps
in its table, so datacenters that merge their tables agree on which write is last."""

import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np

from rocinante.errors import InvalidArgument, ResourceExhausted, RocinanteError
from rocinante.flows.batch import Mask
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, ClusterVersion
from rocinante.state.constants import LINK_CAPACITY_PERCENT
from rocinante.state.stick_tables import constants
from rocinante.state.stick_tables.commands import (
    StickTableChange,
    StickTablePut,
    decode_stick_clear,
    decode_stick_expire,
    decode_stick_put,
    decode_table_definition,
)
from rocinante.state.stick_tables.new_entries import NewEntryLog, compute_stamps_after_clears, mask_stamps_after_clears
from rocinante.state.stick_tables.rows import (
    ROWS_MAX,
    SLOT_HEADER_BYTES,
    US_PER_MS,
    StickTableRows,
    check_entry_keys,
    future_stamp_threshold,
    max_stamp_in_table,
    max_stamps_per_key,
    next_clear_stamp,
    pad_keys,
    partition_stick_write,
    round_to_clear_stamps,
    tombstone_retention_ms,
)
from rocinante.stick_tables import StickError, StickTable
from rocinante.stick_tables.batch import (
    USE_TABLE_TTL,
    Buffer,
    StickEntryColumns,
    decode_stick_columns,
    encode_stick_columns,
)
from rocinante.stick_tables.constants import DATA_BYTES_MAX
from rocinante.stick_tables.layout import DELETED_LENGTH
from rocinante.tables.flow_commands import decode_prefixed_bytes, encode_prefixed_bytes
from rocinante.tables.layout import SUPERSEDED
from rocinante.tables.mmap_array import I64, NO_ENTRY, U64, CurrentLogEntry
from rocinante.tables.rows import FrozenRowView, RawArray, RowStore

_REISSUE_BATCH_ENTRIES: Final = 512
"""This many entries of any size fit in one batch."""
StickTableId = tuple[bytes, str]
"""Identifies a stick table by its definition and source."""


class StickTableStore:
    """The entries and timestamps of one source's stick table."""

    __slots__ = ("clear_stamp", "definition", "rows", "source", "stamp", "stamp_upper_bound", "table", "written_ms")

    def __init__(self, table: StickTable, definition: bytes, source: str, entry: CurrentLogEntry) -> None:
        self.table = table
        self.definition = definition
        self.source = source
        self.rows = StickTableRows(table, entry)
        """Replaced with an empty store when the last entry is removed, so that its memory can be released."""
        self.stamp = 0
        """The greatest timestamp so far, excluding clears with future timestamps and the writes that follow them."""
        self.stamp_upper_bound = constants.STAMP_MAX
        """Upper bound on all entry timestamps. While it lies in the future, each write must be compared with the
        timestamps of its keys. Recomputed after a restart."""
        self.clear_stamp = 0
        """Timestamp of the last clear of the whole table, which removed all entries that were not newer."""
        self.written_ms = 0

    @property
    def live_count(self) -> int:
        rows = self.rows
        return rows.live - rows.superseded_count

    def make_change(self, batch: Buffer = b"", stamp: int = 0, writer: str = "") -> StickTableChange:
        return StickTableChange(self.table, self.definition, self.source, batch, stamp, writer)

    def export_entries(self, rows: I64, now_ms: int) -> list[StickTableChange]:
        """Returns a list with one change that contains the entries of `rows`, or an empty list if there are no rows."""
        return [self.make_change(encode_stick_columns(self.rows.to_columns(rows, now_ms)))] if rows.size else []

    def is_idle(self, now_ms: int) -> bool:
        """Returns whether the table can be removed: it is empty and idle, and its last clear no longer needs to be
        remembered."""
        cleared_ms = self.clear_stamp // US_PER_MS + tombstone_retention_ms(self.table) if self.clear_stamp else 0
        return not self.rows.live and max(self.written_ms + constants.TABLE_IDLE_MS, cleared_ms) <= now_ms


class ExpiredRowRange(NamedTuple):
    """A range of stick table rows that contains expired entries. An empty range means that the table itself can be
    removed."""

    definition: bytes
    source: str
    first: int
    stop: int


@dataclass(slots=True)
class StickImport:
    """The result of merging stick table changes from another datacenter."""

    changes: list[StickTableChange] = field(default_factory=list)
    """The changes that took effect."""
    rejected: int = 0
    """Number of invalid changes."""
    skipped: int = 0
    """Number of entries that did not fit. A change to a table that does not fit counts as one."""


class StickTables:
    """All replicated stick tables of the state machine. Invalid input raises an error and changes nothing.
    `cluster_version()` returns the cluster version in effect."""

    def __init__(
        self,
        entry: CurrentLogEntry = NO_ENTRY,
        cluster_version: Callable[[], ClusterVersion] = lambda: LATEST_CLUSTER_VERSION,
        ahead_ms: Callable[[], int] = lambda: 0,
        is_linked: Callable[[], bool] = lambda: False,
    ) -> None:
        """Initializes an empty set of tables. `ahead_ms()` returns how far timestamps are ahead of cluster time
        (`Links.max_skew_ms`)."""
        self.entry = entry
        self.cluster_version = cluster_version
        self._ahead_ms = ahead_ms
        self.stores: dict[StickTableId, StickTableStore] = {}
        self._is_linked = is_linked
        self.new_entries: dict[StickTableId, NewEntryLog] = {}
        self.retired_rows: list[RowStore] = []
        """Emptied row stores whose memory has not been released yet."""
        self.entries_written = 0
        """Number of entries written since the process started. Used for metrics and not part of the replicated
        state."""
        self._entries, self._data_bytes = constants.ENTRIES_MAX, constants.OUTSIDE_BYTES_MAX
        """Upper bounds on the current entry count and data size, which avoid recounting for every batch."""

    def count(self) -> int:
        """Returns the number of entries in all tables. Does not acquire the lock."""
        return sum(store.live_count for store in list(self.stores.values()))

    def size_bytes(self) -> int:
        """Returns the approximate size of all entries. Does not acquire the lock."""
        return sum(store.rows.live_bytes for store in list(self.stores.values()))

    def all_row_stores(self) -> list[RowStore]:
        """Returns all row stores, so that the state that replaces this one can release their memory."""
        return [*self.retired_rows, *(store.rows for store in self.stores.values())]

    def find_by_name(self, name: str, source: str | None = None) -> list[StickTableStore]:
        """Returns the tables named `name` (empty for all) of `source` (None for all), in a deterministic order."""
        return [
            store
            for _, store in sorted(self.stores.items())
            if (not name or store.table.name == name) and source in (None, store.source)
        ]

    # --- commands

    def put(self, body: memoryview) -> tuple[int, list[StickTableChange]]:
        """Applies a put command. Returns the number of entries written and the changes for watchers. Raises
        InvalidArgument or ResourceExhausted."""
        clears_stay = self.cluster_version().future_stamped_clears
        command = decode_stick_put(body, allow_seen=clears_stay)
        store = self._get_or_create(command.definition, command.source)
        entries = decode_batch(command.batch)
        if entries.stamps is not None:
            raise InvalidArgument("batch", "must not contain timestamps, which the cluster assigns")
        self._reserve_capacity(store, entries)
        stamp = store.stamp = max((command.now_ms + self._ahead_ms()) * US_PER_MS, store.stamp + 1)
        if (
            clears_stay
            and store.stamp_upper_bound >= stamp
            and (result := self._put_after_clear(store, entries, command, stamp))
        ):
            return result
        self._log_new_entries(store, entries, command)
        self._write_entries(store, entries, command.now_ms, np.full(entries.size, stamp, np.uint64))
        return entries.size, [store.make_change(command.batch, stamp, command.writer)]

    @property
    def _spares_new_entries(self) -> bool:
        return self._is_linked() and self.cluster_version().spares_new_stick_entries

    def _log_new_entries(self, store: StickTableStore, entries: StickEntryColumns, command: StickTablePut) -> None:
        """Records which entries of a local write do not derive from stored ones. Call it before writing them."""
        if not self._spares_new_entries:
            return
        keys = pad_keys(store.table, entries)
        if command.seen:
            row_ids = store.rows.find(keys)
            is_new = row_ids < 0
            is_new[~is_new] = store.rows.states[row_ids[~is_new]] == SUPERSEDED
            keys = keys[is_new]
        if keys.size:
            table_id = (store.definition, store.source)
            if table_id not in self.new_entries:
                self.new_entries[table_id] = NewEntryLog(store.table)
            self.new_entries[table_id].append(keys, command.now_ms + self._ahead_ms())

    def _put_after_clear(
        self, store: StickTableStore, entries: StickEntryColumns, command: StickTablePut, stamp: int
    ) -> tuple[int, list[StickTableChange]] | None:
        """Writes a batch in which some keys were cleared recently (`rows.py`). If none were, writes nothing and returns
        None."""
        if store.stamp_upper_bound == constants.STAMP_MAX:
            store.stamp_upper_bound = max_stamp_in_table(store.rows, store.clear_stamp)
        partition = partition_stick_write(
            max_stamps_per_key(store.rows, store.clear_stamp, entries), stamp, command.seen
        )
        if partition is None:
            return None
        changes: list[StickTableChange] = []
        if self._spares_new_entries:  # this write must outrank the earlier ones that other datacenters reissue
            ordered = compute_stamps_after_clears(
                round_to_clear_stamps(partition.stamps), command.now_ms + self._ahead_ms()
            )
            np.maximum(partition.stamps, ordered, out=partition.stamps, where=partition.stamps > np.uint64(stamp))
        if partition.accepted.size:
            stamps = partition.stamps[partition.accepted]
            accepted = select_entries(entries._replace(stamps=partition.stamps), partition.accepted)
            self._log_new_entries(store, accepted, command)
            self._write_entries(store, accepted, command.now_ms, stamps)
            store.stamp_upper_bound = max(store.stamp_upper_bound, int(stamps.max()))
            changes.append(store.make_change(encode_stick_columns(accepted), writer=command.writer))
        if partition.stale.size:
            changes.append(self._build_correction(store, select_entries(entries, partition.stale), command.now_ms))
        return int(partition.accepted.size), changes

    @staticmethod
    def _build_correction(store: StickTableStore, entries: StickEntryColumns, now_ms: int) -> StickTableChange:
        """Returns a change with the current entries for the given keys. It corrects watchers that have already seen a
        write that did not take effect."""
        rows = store.rows.find(pad_keys(store.table, entries))
        row_ids, entries = np.unique(rows[rows >= 0]), select_entries(entries, np.flatnonzero(rows < 0))
        parts = [store.rows.to_columns(row_ids, now_ms)] if row_ids.size else []
        if entries.size:
            parts.append(_build_tombstone_columns(entries.pairs()[0], store.clear_stamp))
        return store.make_change(encode_stick_columns(concat_entries(parts)))

    def merge(self, changes: Sequence[StickTableChange], now_ms: int, *, has_common_clock: bool) -> StickImport:
        """Merges the parts of another datacenter's changes that are newer than the local entries. `has_common_clock`
        means that the timestamps of both datacenters follow the same clock, so that they give the time of a clear."""
        result = StickImport()
        for change in changes:
            log = self.new_entries.get((change.definition, change.source)) if has_common_clock else None
            try:
                store = self._get_or_create(change.definition, change.source)
                if change.batch:
                    self._merge_entries(store, change, now_ms, log, result)
                else:
                    self._merge_table_clear(store, change, now_ms, log, result)
            except RocinanteError as error:
                if isinstance(error, ResourceExhausted) and self.cluster_version().bounded_shared_imports:
                    result.skipped += 1
                else:
                    result.rejected += 1
        return result

    def _merge_table_clear(
        self,
        store: StickTableStore,
        change: StickTableChange,
        now_ms: int,
        log: NewEntryLog | None,
        result: StickImport,
    ) -> None:
        stamps = np.array([change.stamp], np.uint64)
        self._register_table(store)
        self._observe_stamps(store, stamps, now_ms)
        if change.stamp > store.clear_stamp:
            reissued = [] if log is None else self._reissue_new_entries(store, log, None, stamps, now_ms)
            result.changes += [change._replace(removed_batches=self._clear_table(store, change.stamp)), *reissued]

    def _merge_entries(
        self,
        store: StickTableStore,
        change: StickTableChange,
        now_ms: int,
        log: NewEntryLog | None,
        result: StickImport,
    ) -> None:
        entries = decode_stamped_entries(change)
        check_entry_keys(store.table, entries)
        stamps = entries.stamps
        assert stamps is not None
        if int(stamps.max()) > constants.STAMP_MAX:
            raise InvalidArgument("stamps", f"{stamps.max()} is not a valid timestamp")
        if log is not None:
            is_cleared, clear_stamps = self._find_clears(entries, stamps, now_ms)
            if is_cleared.any():
                cleared_rows = store.rows.find(pad_keys(store.table, entries)[is_cleared])
                result.changes += self._reissue_new_entries(store, log, cleared_rows, clear_stamps[is_cleared], now_ms)
        indexes = store.rows.select_newer(entries) if store.rows.used else np.arange(entries.size)
        indexes = indexes[stamps[indexes] > store.clear_stamp]
        is_bounded = self.cluster_version().bounded_shared_imports
        if is_bounded and indexes.size:
            admitted = self._admit_imported_entries(store, entries, indexes)
            result.skipped += len(indexes) - len(admitted)
            indexes = admitted
        if not indexes.size:
            return
        if len(indexes) < entries.size:
            entries = select_entries(entries, indexes)
            stamps = stamps[indexes]
            change = change._replace(batch=encode_stick_columns(entries), stamp=0)
        if not is_bounded:
            self._reserve_capacity(store, entries)
        self._observe_stamps(store, stamps, now_ms)
        self._write_entries(store, entries, now_ms, stamps)
        result.changes.append(change)

    def _find_clears(self, entries: StickEntryColumns, stamps: U64, now_ms: int) -> tuple[Mask, U64]:
        """Returns a mask of the imported entries that are clears or follow one, and the timestamps of those clears."""
        is_cleared: Mask = entries.data_bytes == DELETED_LENGTH
        if not self.cluster_version().implied_stick_clears:
            return is_cleared, stamps
        follows_clear = ~is_cleared & mask_stamps_after_clears(stamps, now_ms + self._ahead_ms())
        return is_cleared | follows_clear, np.where(follows_clear, round_to_clear_stamps(stamps), stamps)

    def _reissue_new_entries(
        self, store: StickTableStore, log: NewEntryLog, cleared_rows: I64 | None, clear_stamps: U64, now_ms: int
    ) -> list[StickTableChange]:
        """Rewrites the entries that an arriving clear must spare (`new_entries.py`). Returns these local changes."""
        rows, stamps = log.find_later_entries(store.rows, cleared_rows, clear_stamps, now_ms + self._ahead_ms())
        unexpired = np.flatnonzero(store.rows.get_deadlines(rows) > np.uint64(now_ms))
        changes: list[StickTableChange] = []
        for first in range(0, len(unexpired), _REISSUE_BATCH_ENTRIES):
            batch = unexpired[first : first + _REISSUE_BATCH_ENTRIES]
            entries = store.rows.to_columns(rows[batch], now_ms)._replace(stamps=stamps[batch])
            self._observe_stamps(store, stamps[batch], now_ms)
            self._write_entries(store, entries, now_ms, stamps[batch])
            changes.append(store.make_change(encode_stick_columns(entries)))
        return changes

    def _admit_imported_entries(self, store: StickTableStore, entries: StickEntryColumns, indexes: I64) -> I64:
        """Returns those of `indexes` that fit below the reserve for local writers. Clears and updates of existing
        entries always fit, unless the data is too long for a slot."""
        rows = store.rows
        entries_max, bytes_max = _get_import_limits()
        new_bytes = len(entries.data) + SLOT_HEADER_BYTES * entries.size
        if max(self._entries, rows.live) + len(indexes) > entries_max or self._data_bytes + new_bytes > bytes_max:
            self._entries = self.count()
            self._data_bytes = self._count_overflow_bytes()
            row_ids = rows.find(pad_keys(store.table, entries)[indexes])
            needs_row = row_ids < 0
            is_new = needs_row.copy()
            is_new[~needs_row] = rows.states[row_ids[~needs_row]] == SUPERSEDED
            is_new &= entries.data_bytes[indexes] != DELETED_LENGTH
            sizes = entries.get_data_lengths()[indexes] + SLOT_HEADER_BYTES
            is_long = sizes > rows.slot_bytes
            is_skipped = is_long & (self._data_bytes + np.cumsum(sizes * is_long) > bytes_max)
            is_skipped |= is_new & (self._entries + np.cumsum(is_new) > entries_max)
            is_skipped |= needs_row & (rows.live + np.cumsum(needs_row) > ROWS_MAX)  # tombstones use rows too
            indexes = indexes[~is_skipped]
        self._entries += len(indexes)
        self._data_bytes += new_bytes
        return indexes

    def count_importable_entries(self) -> int:
        """Returns how many more entries of any size and table the links can import."""
        entries_max, bytes_max = _get_import_limits()
        if len(self.stores) >= constants.TABLES_MAX:
            return 0
        free_rows = ROWS_MAX - max((store.rows.live for store in self.stores.values()), default=0)
        has_bytes = self._count_overflow_bytes() + SLOT_HEADER_BYTES + DATA_BYTES_MAX <= bytes_max
        return max(0, min(entries_max - self.count(), free_rows)) if has_bytes else 0

    def _count_overflow_bytes(self) -> int:
        return sum(store.rows.overflow_bytes for store in self.stores.values())

    def _observe_stamps(self, store: StickTableStore, stamps: U64, now_ms: int) -> None:
        """Advances the table's timestamps to cover entries from another datacenter."""
        max_stamp, threshold = int(stamps.max()), future_stamp_threshold(now_ms + self._ahead_ms())
        if self.cluster_version().future_stamped_clears and max_stamp > threshold:
            store.stamp_upper_bound = max(store.stamp_upper_bound, max_stamp)
            max_stamp = int(stamps[stamps <= np.uint64(threshold)].max(initial=0))
        store.stamp = max(store.stamp, max_stamp)

    def _allocate_clear_stamp(self, store: StickTableStore, now_ms: int, tombstones: StickEntryColumns | None) -> int:
        """Allocates and records the timestamp for a clear of `tombstones`, or of the whole table if it is None."""
        if not self.cluster_version().future_stamped_clears:
            store.stamp = max(now_ms * US_PER_MS, store.stamp + 1)
            return store.stamp
        if tombstones is None:
            newest = max_stamp_in_table(store.rows, store.clear_stamp)
        else:
            newest = int(max_stamps_per_key(store.rows, store.clear_stamp, tombstones).max())
        cleared_ms = now_ms + self._ahead_ms()
        if self._spares_new_entries:  # no entry that has arrived here may appear later than the clear
            cleared_ms = max(cleared_ms, min(store.stamp, future_stamp_threshold(cleared_ms)) // US_PER_MS)
        stamp = next_clear_stamp(cleared_ms, newest)
        store.stamp_upper_bound = max(store.stamp_upper_bound, stamp)
        return stamp

    def clear(self, body: memoryview) -> tuple[int, list[StickTableChange]]:
        """Applies a clear command to whole tables or to individual keys. Returns the number of removed entries and the
        resulting changes."""
        command = decode_stick_clear(body)
        count, changes = 0, []
        for store in self.find_by_name(command.name, command.source) if command.name else ():
            if not command.keys:
                count += store.live_count
                stamp = self._allocate_clear_stamp(store, command.now_ms, None)
                self._clear_table(store, stamp)
                changes.append(store.make_change(stamp=stamp))
                continue
            keys = [key for kind, key in command.keys if kind == store.table.key_type]
            if not keys:
                continue
            tombstones = _build_tombstone_columns(keys, 0)
            try:
                check_entry_keys(store.table, tombstones)
            except InvalidArgument:
                continue  # the key belongs to another table with the same name
            if command.stamps:
                keys = self._filter_unchanged_keys(store, pad_keys(store.table, tombstones), keys, command.stamps)
                if not keys:
                    continue
                tombstones = _build_tombstone_columns(keys, 0)
            row_ids = store.rows.find(pad_keys(store.table, tombstones))
            count += int(np.count_nonzero(store.rows.states[row_ids[row_ids >= 0]] != SUPERSEDED))
            stamp = self._allocate_clear_stamp(store, command.now_ms, tombstones)
            tombstones = _build_tombstone_columns(keys, stamp)
            self._write_entries(store, tombstones, command.now_ms, np.full(len(keys), stamp, np.uint64))
            changes.append(store.make_change(encode_stick_columns(tombstones)))
        return count, changes

    @staticmethod
    def _filter_unchanged_keys(
        store: StickTableStore, padded: RawArray, keys: list[bytes], stamps: Sequence[int]
    ) -> list[bytes]:
        """Returns the keys whose entries still have the given timestamps."""
        if len(keys) != len(stamps):
            return []
        row_ids = store.rows.find(padded)
        existing = np.flatnonzero(row_ids >= 0)
        row_stamps = store.rows.get_updated_ms(row_ids[existing]).astype(np.uint64)
        is_same = (row_stamps == np.array(stamps, np.uint64)[existing]) & (
            store.rows.states[row_ids[existing]] != SUPERSEDED
        )
        return [keys[index] for index in existing[is_same].tolist()]

    def expire(self, body: memoryview) -> int:
        """Applies an expire command: removes the rows in its range that had expired at its time, then the table if it
        is idle. Returns the number of removed entries."""
        command = decode_stick_expire(body)
        store = self.stores.get((command.definition, command.source))
        if store is None:
            return 0
        rows = store.rows.find_expired(command.first, command.stop, command.now_ms)
        expired_count = int(np.count_nonzero(store.rows.states[rows] != SUPERSEDED))
        self._delete_rows(store, rows)
        if store.is_idle(command.now_ms):
            del self.stores[command.definition, command.source]
            self.new_entries.pop((command.definition, command.source), None)
        return expired_count

    @staticmethod
    def find_expired(
        store: StickTableStore, first: int, now_ms: int, rows_max: int
    ) -> tuple[list[ExpiredRowRange], int]:
        """Scans the next `EXPIRY_SCAN_ROWS` rows of a table for expired entries. Returns the ranges to pass to
        `expire`, of `rows_max` rows each, and the row to continue from (0 at the end)."""
        rows, expired = store.rows, list[ExpiredRowRange]()
        if not rows.live:
            return [ExpiredRowRange(store.definition, store.source, 0, 0)] if store.is_idle(now_ms) else [], 0
        end = min(first + constants.EXPIRY_SCAN_ROWS, rows.used)
        for start in range(first, end, rows_max):
            if rows.find_expired(start, start + rows_max, now_ms).size:
                expired.append(ExpiredRowRange(store.definition, store.source, start, start + rows_max))
        return expired, end if end < rows.used else 0

    # --- helpers

    def _get_or_create(self, definition: bytes, source: str) -> StickTableStore:
        """Returns the table with this definition and source, or creates one. A new table is not registered yet."""
        store = self.stores.get((definition, source))
        if store is not None:
            return store
        if len(self.stores) >= constants.TABLES_MAX:
            raise ResourceExhausted(f"table: there are {constants.TABLES_MAX} stick tables already")
        return StickTableStore(decode_table_definition(definition), definition, source, self.entry)

    def _register_table(self, store: StickTableStore) -> None:
        self.stores[store.definition, store.source] = store

    def _reserve_capacity(self, store: StickTableStore, entries: StickEntryColumns) -> None:
        """Validates entries and counts them against the entry and size limits. Raises an error if they cannot be
        written."""
        check_entry_keys(store.table, entries)
        new_entries, new_bytes = entries.size, len(entries.data) + SLOT_HEADER_BYTES * entries.size
        if self._entries + new_entries > constants.ENTRIES_MAX:
            self._entries = self.count()
        if self._entries + new_entries > constants.ENTRIES_MAX:
            existing_count = int(np.count_nonzero(store.rows.find(pad_keys(store.table, entries)) >= 0))
            if self._entries + new_entries - existing_count > constants.ENTRIES_MAX:
                raise ResourceExhausted(f"batch: the stick tables hold at most {constants.ENTRIES_MAX} entries")
        if self._data_bytes + new_bytes > constants.OUTSIDE_BYTES_MAX:
            self._data_bytes = self._count_overflow_bytes()
        if self._data_bytes + new_bytes > constants.OUTSIDE_BYTES_MAX:
            raise ResourceExhausted(f"batch: long data takes at most {constants.OUTSIDE_BYTES_MAX} bytes")
        self._entries += new_entries
        self._data_bytes += new_bytes

    def _write_entries(self, store: StickTableStore, entries: StickEntryColumns, now_ms: int, stamps: U64) -> None:
        store.rows.write(entries, now_ms, stamps)
        store.written_ms = max(store.written_ms, now_ms)
        self.entries_written += entries.size
        self._register_table(store)

    def _clear_table(self, store: StickTableStore, stamp: int) -> list[bytes] | None:
        """Removes all entries that are not newer than `stamp`. Returns batches of the removed entries, or None if all
        entries were removed."""
        store.clear_stamp = stamp
        rows = store.rows
        row_ids = np.flatnonzero(rows.states[: rows.used])
        is_old = rows.get_updated_ms(row_ids).astype(np.uint64) <= np.uint64(stamp)
        old, removed_batches = row_ids[is_old], None
        if (rows.states[row_ids[~is_old]] != SUPERSEDED).any():
            removed_rows = old[rows.states[old] != SUPERSEDED]
            batch_rows = constants.CLEARED_BATCH_BYTES // (rows.key_bytes + 16)
            removed_batches = [
                encode_stick_columns(rows.to_cleared_columns(removed_rows[start : start + batch_rows], stamp))
                for start in range(0, len(removed_rows), batch_rows)
            ]
        self._delete_rows(store, old)
        return removed_batches

    def _delete_rows(self, store: StickTableStore, rows: I64) -> None:
        if not rows.size:
            return
        store.rows.delete(rows)
        if not store.rows.live:
            self.retired_rows.append(store.rows)
            store.rows = StickTableRows(store.table, self.entry)


def _get_import_limits() -> tuple[int, int]:
    """Returns the number of entries, and the size of their long data, up to which links import."""
    return (
        constants.ENTRIES_MAX * LINK_CAPACITY_PERCENT // 100,
        constants.OUTSIDE_BYTES_MAX * LINK_CAPACITY_PERCENT // 100,
    )


def decode_batch(batch: bytes | memoryview) -> StickEntryColumns:
    """Decodes a batch of stick table entries. Raises InvalidArgument if it is malformed."""
    try:
        return decode_stick_columns(batch)
    except StickError as error:
        raise InvalidArgument(error.field, error.problem) from None


def decode_stamped_entries(change: StickTableChange) -> StickEntryColumns:
    """Decodes the entries of a change, each with its timestamp. Raises InvalidArgument if the batch is malformed."""
    entries = decode_batch(change.batch)
    if entries.stamps is None:
        return entries._replace(stamps=np.full(entries.size, change.stamp, np.uint64))
    return entries


def select_entries(entries: StickEntryColumns, indexes: I64) -> StickEntryColumns:
    """Returns the entries at the given indexes."""
    lengths, key_bytes = entries.get_data_lengths(), entries.key_bytes.astype(np.int64)
    data = _concat_slices(entries.data, np.cumsum(lengths) - lengths, lengths, indexes)
    keys = _concat_slices(entries.keys, np.cumsum(key_bytes) - key_bytes, key_bytes, indexes)
    stamps = None if entries.stamps is None else entries.stamps[indexes]
    return StickEntryColumns(
        stamps, entries.ttl_ms[indexes], entries.key_bytes[indexes], entries.data_bytes[indexes], keys, data
    )


def _concat_slices(flat: bytes | memoryview, starts: I64, lengths: I64, indexes: I64) -> bytes:
    view = memoryview(flat)
    ranges = zip(starts[indexes].tolist(), lengths[indexes].tolist(), strict=True)
    return b"".join([view[start : start + length] for start, length in ranges])


def concat_entries(parts: Sequence[StickEntryColumns]) -> StickEntryColumns:
    """Concatenates batches of entries. All of them must have timestamps."""
    if len(parts) == 1:
        return parts[0]
    stamps = np.concatenate([part.stamps for part in parts if part.stamps is not None])
    left_ms, key_bytes = (np.concatenate(part) for part in zip(*[(p.ttl_ms, p.key_bytes) for p in parts], strict=True))
    data_bytes = np.concatenate([part.data_bytes for part in parts])
    keys, data = b"".join([part.keys for part in parts]), b"".join([part.data for part in parts])
    return StickEntryColumns(stamps, left_ms, key_bytes, data_bytes, keys, data)


def _build_tombstone_columns(keys: list[bytes], stamp: int) -> StickEntryColumns:
    """Returns columns that mark `keys` as cleared at `stamp`."""
    count = len(keys)
    lengths = np.array(list(map(len, keys)), np.uint16)
    stamps, ttl_ms = np.full(count, stamp, np.uint64), np.full(count, USE_TABLE_TTL, np.uint32)
    return StickEntryColumns(stamps, ttl_ms, lengths, np.full(count, DELETED_LENGTH, np.uint16), b"".join(keys), b"")


_SECTION_HEADER: Final = struct.Struct(">IQQQQQH")
"""The fixed-size header of a STICK snapshot section."""


class FrozenStickTable(NamedTuple):
    header: bytes
    rows: FrozenRowView


def freeze_tables(tables: StickTables) -> list[FrozenStickTable]:
    """Returns a point-in-time copy of all stick tables for a snapshot. The caller must hold the state machine lock."""
    stores = tables.find_by_name("")
    frozen = []
    for remaining_tables, store in zip(range(len(stores) - 1, -1, -1), stores, strict=True):
        rows = store.rows
        fixed = _SECTION_HEADER.pack(
            remaining_tables,
            store.stamp,
            store.clear_stamp,
            store.written_ms,
            rows.used,
            rows.live,
            len(store.definition),
        )
        header = fixed + store.definition + store.source.encode()
        frozen.append(FrozenStickTable(header, rows.freeze()))
    return frozen


def encode_new_entry_logs(tables: StickTables) -> list[bytes]:
    """Returns the payloads of the NEW_STICKS snapshot sections. The caller must hold the state machine lock."""
    return [
        b"".join((encode_prefixed_bytes(definition), encode_prefixed_bytes(source.encode()), log.records))
        for (definition, source), log in sorted(tables.new_entries.items())
    ]


def load_new_entry_log(tables: StickTables, payload: bytes) -> None:
    """Loads a NEW_STICKS snapshot section. Raises ValueError or InvalidArgument if it is invalid."""
    definition, offset = decode_prefixed_bytes(payload, 0)
    source, offset = decode_prefixed_bytes(payload, offset)
    tables.new_entries[definition, source.decode()] = NewEntryLog(decode_table_definition(definition), payload[offset:])


class StickSectionHeader(NamedTuple):
    store: StickTableStore
    """The table without its rows."""
    used: int
    live: int
    remaining_tables: int


def decode_section_header(payload: bytes, entry: CurrentLogEntry) -> StickSectionHeader:
    """Decodes the header of a STICK snapshot section. Raises ValueError, struct.error or InvalidArgument if it is
    invalid."""
    remaining_tables, stamp, clear_stamp, written_ms, used, live, length = _SECTION_HEADER.unpack_from(payload)
    definition = payload[_SECTION_HEADER.size : _SECTION_HEADER.size + length]
    store = StickTableStore(
        decode_table_definition(definition), definition, payload[_SECTION_HEADER.size + length :].decode(), entry
    )
    store.stamp = stamp
    store.clear_stamp = clear_stamp
    store.written_ms = written_ms
    if remaining_tables >= constants.TABLES_MAX or used > ROWS_MAX or not 0 <= live <= used or (used and not live):
        raise ValueError(
            f"invalid stick table header: {used} rows, {live} live rows, {remaining_tables} remaining tables"
        )
    return StickSectionHeader(store, used, live, remaining_tables)
