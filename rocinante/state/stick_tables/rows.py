"""Row storage for one stick table: encodes entries as rows and decodes them.

A slot is `u64 deadline_ms | u64 stamp | u16 length | data`, big endian and zero-padded. It is sized for the table's
typical entries, and larger entries go to overflow storage. Keys are zero-padded too, which is unambiguous because
string keys contain no zero bytes and all other keys of a table have the same length. A cleared entry remains as a
tombstone (a `SUPERSEDED` row), so that an older write cannot restore it.

From cluster version 3 on, cleared entries stay cleared when an older write arrives late. A write can arrive after a
clear that its writer had not seen, because it was queued in an agent, was retried, or came from a datacenter that the
clear had not reached. A clear is therefore timestamped `CLEAR_AHEAD_MS` in the future, with these effects:

- A write whose writer had not seen the clear is treated as older in every datacenter.
- A write whose writer had seen the clear (`StickTablePut.seen`) gets the next higher timestamp and takes effect.

The timestamps of clears are multiples of `CLEAR_STAMP_STEP_US`. The timestamp of an entry written after a clear
therefore identifies that clear, which later writers must have seen. `new_entries.py` describes which writes of other
datacenters survive a clear that they had not seen."""

from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import InvalidArgument
from rocinante.state.stick_tables import constants
from rocinante.stick_tables import KeyType, StickTable
from rocinante.stick_tables import constants as stick_constants
from rocinante.stick_tables.batch import USE_TABLE_TTL, StickEntryColumns, measure_lengths
from rocinante.stick_tables.layout import DELETED_LENGTH
from rocinante.stick_tables.packed_bytes import estimate_data_bytes, gather_bytes, key_width, scatter_bytes
from rocinante.tables.layout import INLINE, OVERFLOW, SUPERSEDED
from rocinante.tables.mmap_array import I64, NO_ENTRY, U64, CurrentLogEntry
from rocinante.tables.rows import NEVER, RawArray, RowStore, find_last_occurrences

ROWS_MAX: Final = constants.ENTRIES_MAX + stick_constants.BATCH_ENTRIES_MAX
SLOT_HEADER_BYTES: Final = 18
"""Size of the slot header that precedes the entry data."""
_WORD_BYTES: Final = 8


def slot_width(table: StickTable) -> int:
    data = estimate_data_bytes(table)
    return min(-(-(SLOT_HEADER_BYTES + data) // _WORD_BYTES) * _WORD_BYTES, constants.SLOT_BYTES_MAX)


@cache
def _slot_dtype(slot_bytes: int) -> np.dtype[Any]:
    names = ["deadline_ms", "stamp", "length"]
    return np.dtype({"names": names, "formats": [">u8", ">u8", ">u2"], "offsets": [0, 8, 16], "itemsize": slot_bytes})


class StickTableRows(RowStore):
    """Stores the entries of one stick table in fixed-width rows."""

    __slots__ = ("table",)

    def __init__(self, table: StickTable, entry: CurrentLogEntry = NO_ENTRY) -> None:
        super().__init__(key_width(table), slot_width(table), ROWS_MAX, entry=entry)
        self.table = table

    # --- writes

    def write(self, entries: StickEntryColumns, now_ms: int, stamps: U64) -> None:
        """Writes entries that have already been validated. If a key occurs more than once, the last entry wins. A
        cleared entry becomes a tombstone (a `SUPERSEDED` row)."""
        keys, lengths = pad_keys(self.table, entries), entries.get_data_lengths()
        deadlines_ms = compute_deadlines(self.table, entries, now_ms)
        is_cleared = entries.data_bytes == DELETED_LENGTH
        if has_cleared := entries.stamps is not None and is_cleared.any():
            deadlines_ms[is_cleared] = now_ms + tombstone_retention_ms(self.table)
        slots = np.zeros(entries.size, self.slots.dtype)
        header = slots.view(_slot_dtype(self.slot_bytes))
        header["deadline_ms"] = np.where(deadlines_ms == NEVER, np.uint64(0), deadlines_ms)
        header["stamp"] = stamps
        header["length"] = lengths
        slot_data = slots.view(np.uint8).reshape(entries.size, -1)[:, SLOT_HEADER_BYTES:]
        fits = lengths <= slot_data.shape[1]
        if not has_cleared and fits.all():
            scatter_bytes(slot_data, lengths, entries.data)
            self.put(keys, slots)
            return
        # The order of these writes determines the row numbers, which are replicated state.
        data, starts = np.frombuffer(entries.data, np.uint8), np.cumsum(lengths) - lengths
        scatter_bytes(slot_data, lengths * fits, data[np.repeat(fits, lengths)].data)
        last = find_last_occurrences(keys)
        if (fitting := last[fits[last]]).size:
            self.put(keys[fitting], slots[fitting])
        if oversized := last[~fits[last]].tolist():
            values = [bytes(slots[n])[:SLOT_HEADER_BYTES] + bytes(data[starts[n] :][: lengths[n]]) for n in oversized]
            self.put_overflow(dict(zip(keys[oversized].tolist(), values, strict=True)))
        if has_cleared:
            cleared = last[is_cleared[last]]
            self.mark_superseded(self.find(keys[cleared]), stamps[cleared])

    # --- reads

    def select_newer(self, entries: StickEntryColumns) -> I64:
        """Returns the indexes of the entries that are newer than their stored rows. All entries must have timestamps.

        On equal timestamps the greater data wins, so that all datacenters converge on the same entry. Only the last
        entry for each key is considered."""
        assert entries.stamps is not None
        keys, stamps = pad_keys(self.table, entries), entries.stamps
        last = find_last_occurrences(keys)
        rows = self.find(keys[last])
        existing = np.flatnonzero(rows >= 0)
        row_stamps = self.get_updated_ms(rows[existing]).astype(np.uint64)
        wins = np.ones(len(last), np.bool_)
        wins[existing] = stamps[last[existing]] > row_stamps
        ties = existing[stamps[last[existing]] == row_stamps]
        if ties.size:  # in a repeated full sync, most entries are already stored
            ties = ties[~self._match_existing(entries, last[ties], rows[ties])]
        if ties.size:
            wins[ties] = self._break_ties(entries, last[ties], rows[ties])
        return last[wins]

    def _match_existing(self, entries: StickEntryColumns, indexes: I64, rows: I64) -> NDArray[np.bool_]:
        """Returns a mask of the entries that are identical to their stored rows. If the batch has oversized data, only
        cleared entries are recognized."""
        lengths, data_bytes_max = entries.get_data_lengths(), self.slot_bytes - SLOT_HEADER_BYTES
        states, is_cleared = self.states[rows], entries.data_bytes[indexes] == DELETED_LENGTH
        if int(lengths.max()) > data_bytes_max:
            both_cleared: NDArray[np.bool_] = is_cleared & (states == SUPERSEDED)
            return both_cleared
        data = np.zeros((entries.size, data_bytes_max), np.uint8)
        scatter_bytes(data, lengths, entries.data)
        slots = self.slots[rows]
        row_data = slots.view(np.uint8).reshape(len(rows), -1)[:, SLOT_HEADER_BYTES:]
        same = (data[indexes] == row_data).all(axis=1) & (
            slots.view(_slot_dtype(self.slot_bytes))["length"] == lengths[indexes]
        )
        matches: NDArray[np.bool_] = np.where(states == SUPERSEDED, is_cleared, same & (states == INLINE) & ~is_cleared)
        return matches

    def exportable_in_range(self, first: int, stop: int, now_ms: int) -> I64:
        """Returns the rows from `first` to `stop` - 1 that are exported to other datacenters."""
        return self.filter_exportable(np.flatnonzero(self.states[first : min(stop, self.used)]) + first, now_ms)

    def filter_exportable(self, rows: I64, now_ms: int) -> I64:
        """Returns the given rows that are either unexpired or tombstones."""
        exportable: I64 = rows[(self.get_deadlines(rows) > np.uint64(now_ms)) | (self.states[rows] == SUPERSEDED)]
        return exportable

    def _break_ties(self, entries: StickEntryColumns, indexes: I64, rows: I64) -> NDArray[np.bool_]:
        """Returns a mask of the entries whose data is greater than that of their stored rows. Breaks ties between equal
        timestamps."""
        lengths = entries.get_data_lengths()
        starts = np.cumsum(lengths) - lengths
        is_cleared = entries.data_bytes[indexes] == DELETED_LENGTH
        data, row_data = bytes(entries.data), self.get_entry_data(rows)
        greater = np.zeros(len(indexes), np.bool_)
        for position, (index, existing) in enumerate(zip(indexes.tolist(), row_data, strict=True)):
            start = int(starts[index])
            if existing is None:
                continue  # the row was cleared at the same timestamp
            greater[position] = is_cleared[position] or data[start : start + int(lengths[index])] > existing
        return greater

    def get_entry_data(self, rows: I64) -> list[bytes | None]:
        """Returns the entry data of each row, or None for a cleared entry."""
        entry_data: list[bytes | None] = []
        for value, state in zip(self.get_values(rows), self.states[rows].tolist(), strict=True):
            length = int.from_bytes(value[16:SLOT_HEADER_BYTES])
            entry_data.append(None if state == SUPERSEDED else value[SLOT_HEADER_BYTES : SLOT_HEADER_BYTES + length])
        return entry_data

    def _get_packed_keys(self, rows: I64) -> tuple[NDArray[np.uint16], bytes]:
        """Returns the key lengths and the concatenated keys of the given rows."""
        keys = self.keys[rows].view(np.uint8).reshape(len(rows), self.key_bytes)
        if self.table.key_type is KeyType.STRING:
            key_bytes = np.count_nonzero(keys, axis=1).astype(np.uint16)
        else:
            key_bytes = np.full(len(rows), self.table.key_bytes, np.uint16)
        return key_bytes, gather_bytes(keys, key_bytes)

    def to_cleared_columns(self, rows: I64, stamp: int) -> StickEntryColumns:
        """Returns columns that mark the keys of the given rows as cleared at `stamp`."""
        key_bytes, keys = self._get_packed_keys(rows)
        stamps, ttl_ms = np.full(len(rows), stamp, np.uint64), np.full(len(rows), USE_TABLE_TTL, np.uint32)
        return StickEntryColumns(stamps, ttl_ms, key_bytes, np.full(len(rows), DELETED_LENGTH, np.uint16), keys, b"")

    def to_columns(self, rows: I64, now_ms: int) -> StickEntryColumns:
        """Returns the entries of the given rows as columns with timestamps. Their time to live is relative to
        `now_ms`."""
        key_bytes, keys = self._get_packed_keys(rows)
        slots = self.slots[rows]
        header = slots.view(_slot_dtype(self.slot_bytes))
        deadlines_ms = header["deadline_ms"].astype(np.int64)
        ttl_ms = np.where(
            deadlines_ms == 0, USE_TABLE_TTL, np.clip(deadlines_ms - now_ms, 0, USE_TABLE_TTL - 1)
        ).astype(np.uint32)
        states = self.states[rows]
        lengths = header["length"].astype(np.uint16)
        lengths[states == SUPERSEDED] = 0
        if self.overflow and (states == OVERFLOW).any():
            data = b"".join([part or b"" for part in self.get_entry_data(rows)])
        else:
            data = gather_bytes(slots.view(np.uint8).reshape(len(rows), -1)[:, SLOT_HEADER_BYTES:], lengths)
        lengths[states == SUPERSEDED] = DELETED_LENGTH
        return StickEntryColumns(header["stamp"].astype(np.uint64), ttl_ms, key_bytes, lengths, keys, data)


def tombstone_retention_ms(table: StickTable) -> int:
    """Returns how long a stick table clear is remembered, which is as long as an older entry may still arrive from
    elsewhere."""
    return table.expire_ms + constants.TOMBSTONE_GRACE_MS if table.expire_ms else constants.TOMBSTONE_RETENTION_MS


def check_entry_keys(table: StickTable, entries: StickEntryColumns) -> None:
    """Raises InvalidArgument if any entry's key is invalid for `table`."""
    lengths = entries.key_bytes
    total, longest = measure_lengths(lengths)
    if table.key_type is KeyType.STRING:
        if longest >= table.key_bytes:
            raise InvalidArgument("key", f"has {longest} bytes, the table takes {table.key_bytes - 1}")
        if 0 in bytes(entries.keys):
            raise InvalidArgument("key", "a text has no zero bytes")
    elif longest != table.key_bytes or total != longest * len(lengths):
        invalid_length = int(lengths[lengths != table.key_bytes][0])
        raise InvalidArgument("key", f"has {invalid_length} bytes, {table.key_bytes} are expected")


def pad_keys(table: StickTable, entries: StickEntryColumns) -> RawArray:
    """Returns the entries' keys, zero-padded to the key width of the table's rows."""
    width = key_width(table)
    keys = np.zeros((entries.size, width), np.uint8)
    scatter_bytes(keys, entries.key_bytes.astype(np.int64), entries.keys)
    return keys.reshape(-1).view(f"V{width}")


def compute_deadlines(table: StickTable, entries: StickEntryColumns, now_ms: int) -> U64:
    """Returns the expiry deadline of each entry (Unix ms, or `NEVER`), capped at the table's configured expiry."""
    ttl_ms = entries.ttl_ms.astype(np.uint64)
    if table.expire_ms:
        ttl_ms = np.minimum(ttl_ms, np.uint64(table.expire_ms))
    deadlines_ms = np.maximum(ttl_ms + np.uint64(now_ms), np.uint64(1))  # 0 would mean no deadline
    return deadlines_ms if table.expire_ms else np.where(entries.ttl_ms == USE_TABLE_TTL, NEVER, deadlines_ms)


US_PER_MS: Final = 1000
"""Microseconds in a millisecond."""
CLEAR_STAMP_STEP_US: Final = 1 << 20
"""Granularity of clear timestamps, about one second. An entry is never written this many times before the clock passes
the timestamp of its clear."""
_CLEAR_AHEAD_US: Final = constants.CLEAR_AHEAD_MS * US_PER_MS
_CLOCK_SKEW_MAX_US: Final = 10_000_000
"""Another datacenter's clock is rarely further ahead than this. If it is, its entries are treated as written after a
clear."""


def next_clear_stamp(now_ms: int, newest: int) -> int:
    """Returns the timestamp for a clear of entries whose greatest timestamp is `newest`."""
    return (max(now_ms * US_PER_MS + _CLEAR_AHEAD_US, newest) // CLEAR_STAMP_STEP_US + 1) * CLEAR_STAMP_STEP_US


def future_stamp_threshold(now_ms: int) -> int:
    """Returns the threshold above which a timestamp belongs to a clear that is still in effect, or to a write after it.

    The threshold is close to the current time, because a clear may arrive from another datacenter minutes after it was
    issued."""
    return now_ms * US_PER_MS + _CLOCK_SKEW_MAX_US


def round_to_clear_stamps(stamps: U64) -> U64:
    """Returns the timestamp of the preceding clear for each entry that was written after a clear."""
    return stamps - stamps % np.uint64(CLEAR_STAMP_STEP_US)


def max_stamps_per_key(rows: StickTableRows, clear_stamp: int, entries: StickEntryColumns) -> U64:
    """Returns the greatest timestamp that each entry's key has had. `clear_stamp` is the timestamp of the last clear of
    the whole table."""
    newest = np.full(entries.size, clear_stamp, np.uint64)
    row_ids = rows.find(pad_keys(rows.table, entries))
    existing = np.flatnonzero(row_ids >= 0)
    newest[existing] = np.maximum(newest[existing], rows.get_updated_ms(row_ids[existing]).astype(np.uint64))
    return newest


def max_stamp_in_table(rows: StickTableRows, clear_stamp: int) -> int:
    """Returns the greatest timestamp in a table, including that of its last clear."""
    row_ids = np.flatnonzero(rows.states[: rows.used])
    return max(clear_stamp, int(rows.get_updated_ms(row_ids).astype(np.uint64).max(initial=0)))


class AcceptedAndStaleEntries(NamedTuple):
    """The entries of a write, split into those that take effect and those superseded by a clear."""

    stamps: U64
    accepted: I64
    """Indexes of the entries that take effect because their writer had seen the clears. `stale` has the rest."""
    stale: I64


def partition_stick_write(newest: U64, stamp: int, seen: int) -> AcceptedAndStaleEntries | None:
    """Determines which entries of a write take effect, and with which timestamps.

    `newest` comes from `max_stamps_per_key`. `stamp` is the timestamp for entries that were not cleared recently.
    Returns None if it applies to all entries."""
    base = np.uint64(stamp)
    is_behind = newest >= base
    if not is_behind.any():
        return None
    is_stale = is_behind & (round_to_clear_stamps(newest) > np.uint64(seen or constants.STAMP_MAX))
    stamps = np.where(is_behind, newest + np.uint64(1), base)
    return AcceptedAndStaleEntries(stamps, np.flatnonzero(~is_stale), np.flatnonzero(is_stale))
