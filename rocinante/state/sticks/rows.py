"""Row storage for one stick table: encodes entries as rows and decodes them.

A slot is `u64 deadline_ms | u64 stamp | u16 length | data`, big endian and zero-padded. It is sized for the table's
typical entries, and larger entries go to overflow storage. Keys are zero-padded too, which is unambiguous because
string keys contain no zero bytes and all other keys of a table have the same length. A cleared entry remains as a
tombstone (an `OVER` row), so that an older write cannot restore it.

From cluster version 3 on, cleared entries stay cleared when an older write arrives late. A write can arrive after a
clear that its writer had not seen, because it was queued in an agent, was retried, or came from a datacenter that the
clear had not reached. A clear is therefore timestamped `CLEAR_AHEAD_MS` in the future, with these effects:

- A write whose writer had not seen the clear is treated as older in every datacenter.
- A write whose writer had seen the clear (`StickPut.seen`) gets the next higher timestamp and takes effect.

The timestamps of clears are multiples of `CLEAR_STAMP_STEP_US`. The timestamp of an entry written after a clear
therefore identifies that clear, which later writers must have seen."""

from __future__ import annotations

from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import InvalidArgument
from rocinante.state.sticks import bounds
from rocinante.sticks import KeyType, Shape, StickTable
from rocinante.sticks import bounds as stick_bounds
from rocinante.sticks.batch import AS_TABLE, GONE, Columns
from rocinante.tables.mmap_array import I64, NO_ENTRY, U64, Entry
from rocinante.tables.rows import HELD, NEVER, OUTSIDE, OVER, Raw, RowStore, last_of

ROWS_MAX: Final = bounds.ENTRIES_MAX + stick_bounds.BATCH_ENTRIES_MAX
HEAD_BYTES: Final = 18
"""Size of the slot header that precedes the entry data."""
_WORD: Final = 8
_NUMBER_BYTES: Final = 5
"""Maximum encoded size of a 32-bit integer."""
_TEXT_BYTES: Final = 21

_Bytes = NDArray[np.uint8]


def key_width(table: StickTable) -> int:
    return max(1, -(-table.longest_key // _WORD)) * _WORD


def slot_width(table: StickTable) -> int:
    usual = {Shape.NUMBER: _NUMBER_BYTES, Shape.RATE: 3 * _NUMBER_BYTES, Shape.TEXT: _TEXT_BYTES}
    data = sum(usual[column.type.shape] * column.items for column in table.columns)
    return min(-(-(HEAD_BYTES + data) // _WORD) * _WORD, bounds.SLOT_BYTES_MAX)


@cache
def _layout(slot_bytes: int) -> np.dtype[Any]:
    names = ["deadline_ms", "stamp", "length"]
    return np.dtype({"names": names, "formats": [">u8", ">u8", ">u2"], "offsets": [0, 8, 16], "itemsize": slot_bytes})


class StickRows(RowStore):
    """Stores the entries of one stick table in fixed-width rows."""

    __slots__ = ("table",)

    def __init__(self, table: StickTable, entry: Entry = NO_ENTRY) -> None:
        super().__init__(key_width(table), slot_width(table), ROWS_MAX, entry=entry)
        self.table = table

    # --- writes

    def write(self, entries: Columns, now_ms: int, stamps: U64) -> None:
        """Writes entries that have already been validated. If a key occurs more than once, the last entry wins. A
        cleared entry becomes a tombstone (an `OVER` row)."""
        lengths, ends = entries.lengths(), deadlines(self.table, entries, now_ms)
        room = self.slot_bytes - HEAD_BYTES
        if entries.size == 1 and entries.stamps is None and lengths[0] <= room:
            slot = _value(ends, stamps, 0, memoryview(entries.data)).ljust(self.slot_bytes, b"\0")
            end_ms = int.from_bytes(slot[:_WORD])
            self.put_one(bytes(entries.keys).ljust(self.key_bytes, b"\0"), slot, end_ms)
            return
        keys = padded_keys(self.table, entries)
        is_gone = entries.data_bytes == GONE if entries.stamps is not None else None
        if is_gone is None or not is_gone.any():
            if int(lengths.max()) <= room:
                self.put(keys, self._slots(lengths, entries.data, ends, stamps))
            else:
                self._write_each(last_of(keys), keys, lengths, entries.data, ends, stamps)
            return
        ends = np.where(is_gone, np.uint64(now_ms + remembered_ms(self.table)), ends)
        last = last_of(keys)
        if len(last) == len(keys) and int(lengths.max()) <= room:
            self.put(keys, self._slots(lengths, entries.data, ends, stamps))
        else:
            self._write_each(last, keys, lengths, entries.data, ends, stamps)
        gone = last[is_gone[last]]
        self.end_over(self.find(keys[gone]), stamps[gone])

    def _write_each(self, last: I64, keys: Raw, lengths: I64, flat: bytes | memoryview, ends: U64, stamps: U64) -> None:
        """Writes the entries at the indexes `last`. This is the slow path for batches with oversized data or duplicate
        keys."""
        starts = np.cumsum(lengths) - lengths
        data, room = memoryview(flat), self.slot_bytes - HEAD_BYTES
        parts = [data[starts[n] : starts[n] + lengths[n]] for n in last.tolist()]
        small = lengths[last] <= room
        some = last[small]
        if some.size:
            fitting = b"".join(part for part, fits in zip(parts, small.tolist(), strict=True) if fits)
            self.put(keys[some], self._slots(lengths[some], fitting, ends[some], stamps[some]))
        wide = np.flatnonzero(~small).tolist()
        if wide:
            self.put_outside({keys[last[n]].tobytes(): _value(ends, stamps, int(last[n]), parts[n]) for n in wide})

    def _slots(self, lengths: I64, data: bytes | memoryview, ends: U64, stamps: U64) -> Raw:
        slots = np.zeros((len(lengths), self.slot_bytes), np.uint8)
        head = slots.reshape(-1).view(_layout(self.slot_bytes))
        head["deadline_ms"], head["stamp"], head["length"] = _written(ends), stamps, lengths
        spread(slots[:, HEAD_BYTES:], lengths, data)
        return slots.reshape(-1).view(self.slots.dtype)

    # --- reads

    def newer(self, entries: Columns) -> I64:
        """Returns the indexes of the entries that are newer than their stored rows. All entries must have timestamps.

        On equal timestamps the greater data wins, so that all datacenters converge on the same entry. Only the last
        entry for each key is considered."""
        assert entries.stamps is not None
        keys, stamps = padded_keys(self.table, entries), entries.stamps
        last = last_of(keys)
        rows = self.find(keys[last])
        there = np.flatnonzero(rows >= 0)
        known = self.updated_ms(rows[there]).astype(np.uint64)
        wins = np.ones(len(last), np.bool_)
        wins[there] = stamps[last[there]] > known
        ties = there[stamps[last[there]] == known]
        if ties.size:  # in a repeated full sync, most entries are already stored
            ties = ties[~self._same(entries, last[ties], rows[ties])]
        if ties.size:
            wins[ties] = self._greater(entries, last[ties], rows[ties])
        return last[wins]

    def _same(self, entries: Columns, numbers: I64, rows: I64) -> NDArray[np.bool_]:
        """Returns a mask of the entries that are identical to their stored rows. If the batch has oversized data, only
        cleared entries are recognized."""
        lengths, room = entries.lengths(), self.slot_bytes - HEAD_BYTES
        states, is_gone = self.states[rows], entries.data_bytes[numbers] == GONE
        if int(lengths.max()) > room:
            known: NDArray[np.bool_] = is_gone & (states == OVER)
            return known
        data = np.zeros((entries.size, room), np.uint8)
        spread(data, lengths, entries.data)
        slots = self.slots[rows]
        there = slots.view(np.uint8).reshape(len(rows), -1)[:, HEAD_BYTES:]
        same = (data[numbers] == there).all(axis=1) & (
            slots.view(_layout(self.slot_bytes))["length"] == lengths[numbers]
        )
        found: NDArray[np.bool_] = np.where(states == OVER, is_gone, same & (states == HELD) & ~is_gone)
        return found

    def kept(self, first: int, stop: int, now_ms: int) -> I64:
        """Returns the rows from `first` to `stop` - 1 that are exported to other datacenters."""
        return self.told(np.flatnonzero(self.states[first : min(stop, self.used)]) + first, now_ms)

    def told(self, rows: I64, now_ms: int) -> I64:
        """Returns the given rows that are either unexpired or tombstones."""
        kept: I64 = rows[(self.deadlines(rows) > np.uint64(now_ms)) | (self.states[rows] == OVER)]
        return kept

    def _greater(self, entries: Columns, numbers: I64, rows: I64) -> NDArray[np.bool_]:
        """Returns a mask of the entries whose data is greater than that of their stored rows. Breaks ties between equal
        timestamps."""
        lengths = entries.lengths()
        starts = np.cumsum(lengths) - lengths
        gone = entries.data_bytes[numbers] == GONE
        data, data_there = bytes(entries.data), self.data_of(rows)
        greater = np.zeros(len(numbers), np.bool_)
        for at, (number, there) in enumerate(zip(numbers.tolist(), data_there, strict=True)):
            start = int(starts[number])
            if there is None:
                continue  # the row was cleared at the same timestamp
            greater[at] = gone[at] or data[start : start + int(lengths[number])] > there
        return greater

    def data_of(self, rows: I64) -> list[bytes | None]:
        """Returns the entry data of each row, or None for a cleared entry."""
        found: list[bytes | None] = []
        for value, state in zip(self.values(rows), self.states[rows].tolist(), strict=True):
            length = int.from_bytes(value[16:HEAD_BYTES])
            found.append(None if state == OVER else value[HEAD_BYTES : HEAD_BYTES + length])
        return found

    def _keys(self, rows: I64) -> tuple[NDArray[np.uint16], bytes]:
        """Returns the key lengths and the concatenated keys of the given rows."""
        keys = self.keys[rows].view(np.uint8).reshape(len(rows), self.key_bytes)
        if self.table.key_type is KeyType.STRING:
            key_bytes = np.count_nonzero(keys, axis=1).astype(np.uint16)
        else:
            key_bytes = np.full(len(rows), self.table.key_bytes, np.uint16)
        return key_bytes, gathered(keys, key_bytes)

    def cleared(self, rows: I64, stamp: int) -> Columns:
        """Returns columns that mark the keys of the given rows as cleared at `stamp`."""
        key_bytes, keys = self._keys(rows)
        stamps, left = np.full(len(rows), stamp, np.uint64), np.full(len(rows), AS_TABLE, np.uint32)
        return Columns(stamps, left, key_bytes, np.full(len(rows), GONE, np.uint16), keys, b"")

    def columns(self, rows: I64, now_ms: int) -> Columns:
        """Returns the entries of the given rows as columns with timestamps. Their time to live is relative to
        `now_ms`."""
        key_bytes, keys = self._keys(rows)
        slots = self.slots[rows]
        head = slots.view(_layout(self.slot_bytes))
        ends = head["deadline_ms"].astype(np.int64)
        left = np.where(ends == 0, AS_TABLE, np.clip(ends - now_ms, 0, AS_TABLE - 1)).astype(np.uint32)
        states = self.states[rows]
        lengths = head["length"].astype(np.uint16)
        lengths[states == OVER] = 0
        if self.outside and (states == OUTSIDE).any():
            data = b"".join([part or b"" for part in self.data_of(rows)])
        else:
            data = gathered(slots.view(np.uint8).reshape(len(rows), -1)[:, HEAD_BYTES:], lengths)
        lengths[states == OVER] = GONE
        return Columns(head["stamp"].astype(np.uint64), left, key_bytes, lengths, keys, data)


def remembered_ms(table: StickTable) -> int:
    """Returns how long a clear is remembered, which is as long as an older entry may still arrive from elsewhere."""
    return table.expire_ms + bounds.CLEARED_BEYOND_MS if table.expire_ms else bounds.CLEARED_MS


def check_entries(table: StickTable, entries: Columns) -> None:
    """Raises InvalidArgument if any entry's key is invalid for `table`."""
    lengths = entries.key_bytes
    if table.key_type is KeyType.STRING:
        if int(lengths.max()) >= table.key_bytes:
            raise InvalidArgument("key", f"has {lengths.max()} bytes, the table takes {table.key_bytes - 1}")
        if 0 in bytes(entries.keys):
            raise InvalidArgument("key", "a text has no zero bytes")
    elif not (lengths == table.key_bytes).all():
        wrong = int(lengths[lengths != table.key_bytes][0])
        raise InvalidArgument("key", f"has {wrong} bytes, {table.key_bytes} are expected")


def padded_keys(table: StickTable, entries: Columns) -> Raw:
    """Returns the entries' keys, zero-padded to the key width of the table's rows."""
    width = key_width(table)
    keys = np.zeros((entries.size, width), np.uint8)
    spread(keys, entries.key_bytes.astype(np.int64), entries.keys)
    return keys.reshape(-1).view(f"V{width}")


def deadlines(table: StickTable, entries: Columns, now_ms: int) -> U64:
    """Returns the expiry deadline of each entry (Unix ms, or `NEVER`), capped at the table's configured expiry."""
    left = entries.left_ms.astype(np.uint64)
    if table.expire_ms:
        left = np.minimum(left, np.uint64(table.expire_ms))
    ends = np.maximum(left + np.uint64(now_ms), np.uint64(1))  # 0 would mean no deadline
    return ends if table.expire_ms else np.where(entries.left_ms == AS_TABLE, NEVER, ends)


def spread(rows: _Bytes, lengths: I64, flat: bytes | memoryview) -> None:
    """Copies concatenated variable-length items into zero-filled rows, one item per row."""
    taken = np.frombuffer(flat, np.uint8)
    first = int(lengths[0])
    if (lengths == first).all():
        rows[:, :first] = taken.reshape(len(rows), first)
    else:
        rows[np.arange(rows.shape[1]) < lengths[:, None]] = taken


def gathered(rows: _Bytes, lengths: NDArray[Any]) -> bytes:
    """Concatenates the variable-length item at the start of each row. The inverse of `scatter_bytes`."""
    taken: bytes = rows[np.arange(rows.shape[1]) < lengths[:, None]].tobytes()
    return taken


def _written(ends: U64) -> U64:
    return np.where(ends == NEVER, np.uint64(0), ends)


def _value(ends: U64, stamps: U64, number: int, data: memoryview) -> bytes:
    end = int(ends[number])
    fixed = (0 if end == int(NEVER) else end).to_bytes(8) + int(stamps[number]).to_bytes(8)
    return fixed + len(data).to_bytes(2) + bytes(data)


US: Final = 1000
"""Microseconds in a millisecond."""
CLEAR_US: Final = 1 << 20
"""Granularity of clear timestamps, about one second. An entry is never written this many times before the clock passes
the timestamp of its clear."""
_AHEAD_US: Final = bounds.CLEAR_AHEAD_MS * US
_FASTER_US: Final = 10_000_000
"""Another datacenter's clock is rarely further ahead than this. If it is, its entries are treated as written after a
clear."""


def clear_stamp(now_ms: int, newest: int) -> int:
    """Returns the timestamp for a clear of entries whose greatest timestamp is `newest`."""
    return (max(now_ms * US + _AHEAD_US, newest) // CLEAR_US + 1) * CLEAR_US


def ahead_from(now_ms: int) -> int:
    """Returns the threshold above which a timestamp belongs to a clear that is still in effect, or to a write after it.

    The threshold is close to the current time, because a clear may arrive from another datacenter minutes after it was
    issued."""
    return now_ms * US + _FASTER_US


def clears_of(stamps: U64) -> U64:
    """Returns the timestamp of the preceding clear for each entry that was written after a clear."""
    return stamps - stamps % np.uint64(CLEAR_US)


def newest_of(rows: StickRows, cleared: int, entries: Columns) -> U64:
    """Returns the greatest timestamp that each entry's key has had. `clear_stamp` is the timestamp of the last clear of
    the whole table."""
    newest = np.full(entries.size, cleared, np.uint64)
    found = rows.find(padded_keys(rows.table, entries))
    there = np.flatnonzero(found >= 0)
    newest[there] = np.maximum(newest[there], rows.updated_ms(found[there]).astype(np.uint64))
    return newest


def newest_in(rows: StickRows, cleared: int) -> int:
    """Returns the greatest timestamp in a table, including that of its last clear."""
    there = np.flatnonzero(rows.states[: rows.used])
    return max(cleared, int(rows.updated_ms(there).astype(np.uint64).max(initial=0)))


class Judged(NamedTuple):
    """The entries of a write, split into those that take effect and those superseded by a clear."""

    stamps: U64
    known: I64
    """Indexes of the entries that take effect because their writer had seen the clears. `stale` has the rest."""
    missed: I64


def judge(newest: U64, stamp: int, seen: int) -> Judged | None:
    """Determines which entries of a write take effect, and with which timestamps.

    `newest` comes from `max_stamps_per_key`. `stamp` is the timestamp for entries that were not cleared recently.
    Returns None if it applies to all entries."""
    base = np.uint64(stamp)
    is_behind = newest >= base
    if not is_behind.any():
        return None
    is_missed = is_behind & (clears_of(newest) > np.uint64(seen or bounds.STAMP_MAX))
    stamps = np.where(is_behind, newest + np.uint64(1), base)
    return Judged(stamps, np.flatnonzero(~is_missed), np.flatnonzero(is_missed))
