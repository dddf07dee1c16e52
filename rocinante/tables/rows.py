"""A store for fixed-layout records, which are kept as rows in flat arrays and modified in batches.

Each row has a key and a fixed-size value slot. The store knows only these two sizes and that a value starts with `u64
deadline_ms | u64 updated_ms`, big-endian. All other flow logic is in `flow_rows.py`. A value that is larger than its
slot (because of a name or application data) is stored in an overflow dict keyed by row number. The slot then contains
the value's prefix, so scans need only the slots.

Row allocation depends only on the applied commands: the most recently freed rows are used first, then new rows at the
end. Row numbers are therefore identical on all nodes and can be used in cursors and expiry commands.

`rocinante.native` writes the values and looks up the keys. If a batch writes a row more than once, the last value
wins."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from rocinante import native
from rocinante.tables.mmap_array import (
    BLOCK_ROWS,
    I64,
    NO_ENTRY,
    PAGE_WORDS,
    U32,
    U64,
    Entry,
    FreeRows,
    Reserve,
    blocks_of,
    give_back,
    large_pages,
    make_index,
    populate,
    reserve,
)

FREE: Final = 0
HELD: Final = 1
OUTSIDE: Final = 2
"""Row state: the flow's value is larger than the slot and is stored out of line."""
OVER: Final = 3
"""Row state: the flow moved to another origin or ended there, so lookups skip the row. The row is kept as long as its
datacenter may resend the record. A resent record is ignored unless it is newer than the `updated_ms` in the slot."""

NEVER: Final = np.uint64(0xFFFFFFFFFFFFFFFF)
"""Deadline of a flow that never expires, and of an empty row."""
_PAST: Final = np.uint64(0)
"""Deadline reported for a `SUPERSEDED` row. Its slot stores a different deadline, until which the row is kept."""
_AHEAD_SHARE: Final = 16
"""Limits the number of rows that are prefaulted to the number of used rows divided by this value."""
_AHEAD_ROWS_MIN: Final = 1024
"""Minimum number of rows for which prefaulting is worthwhile."""
_AHEAD_ROWS_MAX: Final = 8192
"""Maximum number of rows prefaulted at a time (0.8 MB for IPv4, 0.3 ms)."""
_SMALL_ROWS: Final = 256
_SMALL_BYTES: Final = 2 << 20
"""Size of the initial part of each copy-on-write array that uses normal pages. The rest uses huge pages."""

ROW_BYTES_BESIDE: Final = 16
"""Per-row overhead in addition to the key and slot: 15 bytes for the hash index and 1 for the state."""
OUTSIDE_BYTES_BESIDE: Final = 150
"""Measured overhead of each overflow value: the bytes object and its dict entry."""

Raw = NDArray[Any]
"""A NumPy array of opaque keys or values, with a dtype such as `V16` or `V74`."""
States = NDArray[np.uint8]


class Piece(NamedTuple):
    """The contents of rows `first` to `first + len(states)` - 1, as stored in a snapshot."""

    first: int
    states: States
    keys: Raw
    slots: Raw
    outside: dict[int, bytes]
    """Values too large for their slot, by row number."""
    changed: U32 | None = None
    """Log index of each row's last change, or None if unknown."""


class RowStore:
    """A hash-indexed table of fixed-layout rows in flat arrays. Callers validate all input first, so a modification
    cannot fail partway."""

    __slots__ = (
        "_buckets",
        "_earliest",
        "_entry",
        "_free",
        "_grown",
        "_index",
        "_paged",
        "changed",
        "frozen",
        "key_bytes",
        "keys",
        "live",
        "marks",
        "outside",
        "outside_bytes",
        "over",
        "slot_bytes",
        "slots",
        "sooner",
        "states",
        "used",
    )

    def __init__(
        self,
        key_bytes: int,
        slot_bytes: int,
        capacity: int,
        reserve: Reserve = reserve,
        scalars: Sequence[int] = (),
        entry: Entry = NO_ENTRY,
    ) -> None:
        """Reserves address space for `capacity` rows. `key_bytes` must be a multiple of 8. For `hash_secrets`, see
        `create_hash_index`."""
        self.key_bytes, self.slot_bytes = key_bytes, slot_bytes
        words = key_bytes // 8
        numbers: U64 = reserve(capacity * words, np.uint64).reshape(capacity, words)
        self.keys: Raw = numbers.reshape(-1).view(f"V{key_bytes}")
        self.slots: Raw = reserve(capacity, f"V{slot_bytes}")
        self._earliest: U64 = reserve(blocks_of(capacity), np.uint64)
        """Lower bound of the deadlines in each block of 64 rows. A write with an earlier deadline lowers it
        immediately, and `find_expired` raises it when it scans the block."""
        self.states: States = reserve(capacity, np.uint8)
        self._entry = entry
        self.changed: U32 = reserve(capacity, np.uint32)
        """Low 32 bits of the log index of each row's last change (`mmap_array.py`). Maintained only while datacenters
        are linked."""
        self._free = FreeRows(capacity, reserve)
        self.used = 0
        """High-water mark: rows from this number onward have never been used."""
        self._paged = 0
        """Number of rows whose memory has been prefaulted."""
        self._grown = 0
        """Number of rows that the last batch appended, used as an estimate for the next batch."""
        self.live = 0
        self.outside: MutableMapping[int, bytes] = {}
        self.outside_bytes = 0
        """Total size of the values in `overflow`."""
        self._buckets, self._index = make_index(numbers, capacity, reserve, scalars)
        self.frozen: list[FrozenRows] = []
        self.marks: NDArray[np.bool_] | None = None
        """Mark flag of each row. During a full sync from another datacenter, marks the rows that the sync has not sent
        yet (`mark_all`). In this datacenter's own table, marks the rows that came from a backup or a replica. Rows
        beyond the end of the array are unmarked."""
        self.over = 0
        """Number of `SUPERSEDED` rows."""
        self.sooner: list[I64] | None = None
        """Rows whose deadline was moved earlier. Collected only if this is not None and change tracking is enabled."""

    @property
    def counts(self) -> tuple[int, ...]:
        """The counters that are not stored in the arrays. Another store needs them to attach to the same arrays."""
        return self.used, self.live, self._free.count, self.outside_bytes, *self._index.counts

    @counts.setter
    def counts(self, counts: Sequence[int]) -> None:
        self.used, self.live, self._free.count, self.outside_bytes, *index = counts
        self._index.counts = tuple(index)  # type: ignore[assignment]  # a tuple of six integers

    # --- lookups

    def find(self, keys: Raw) -> I64:
        """Returns the row number of each key, or -1 for a missing key."""
        rows: I64 = np.empty(len(keys), np.int64)
        self._index.find(keys, rows)
        return rows

    def find_one(self, key: bytes) -> int:
        return self._index.find_one(key)

    def value(self, row: int) -> bytes:
        if self.states[row] == OUTSIDE:
            return self.outside[row]
        value: bytes = self.slots[row].tobytes()
        return value

    def values(self, rows: I64) -> list[bytes]:
        taken: list[bytes] = self.slots[rows].tolist()
        if self.outside:
            for number in np.flatnonzero(self.states[rows] == OUTSIDE).tolist():
                taken[number] = self.outside[int(rows[number])]
        return taken

    def updated_ms(self, rows: I64) -> Raw:
        """Returns the update timestamps of the rows as a big-endian array."""
        times: Raw = _times_of(self.slots)["updated_ms"][rows]
        return times

    def deadlines(self, rows: I64) -> U64:
        """Returns the deadline of each row in Unix ms, or `NEVER`. Every row must contain a flow."""
        deadlines = _deadlines(_times_of(self.slots)["deadline_ms"][rows])
        if self.over:
            deadlines[self.states[rows] == OVER] = _PAST
        return deadlines

    def held(self, first: int, stop: int) -> I64:
        """Returns the rows from `first` to `stop` - 1 that contain a flow and are not superseded."""
        states = self.states[first : min(stop, self.used)]
        return np.flatnonzero((states != FREE) & (states != OVER) if self.over else states) + first

    def search(self, first: int, stop: int, patterns: bytes) -> I64:
        """Returns the live rows from `first` to `stop` - 1 whose key matches one of the patterns
        (`native.compiled.search`)."""
        stop = max(first, min(stop, self.used))
        room: I64 = np.empty(stop - first, np.int64)
        found = room[: native.compiled.search(self.keys, self.key_bytes, first, stop, patterns, room)]
        states = self.states[found]
        held: I64 = found[(states != FREE) & (states != OVER)]
        return held

    def ended_over(self, first: int, stop: int) -> I64:
        """Returns the `SUPERSEDED` rows from `first` to `stop` - 1."""
        return np.flatnonzero(self.states[first : min(stop, self.used)] == OVER) + first

    def due(self, first: int, stop: int, now_ms: int) -> I64:
        """Returns the rows from `first` to `stop` - 1 whose deadline has passed at `now_ms`, including superseded rows
        that are no longer needed."""
        stop = min(stop, self.used)
        begin = first // BLOCK_ROWS
        blocks = np.flatnonzero(self._earliest[begin : blocks_of(stop)] <= np.uint64(now_ms)) + begin
        rows: I64 = blocks[:, None] * BLOCK_ROWS + np.arange(BLOCK_ROWS)
        if not rows.size:
            return rows.reshape(-1)
        there = np.minimum(rows, len(self.states) - 1)
        deadlines = _deadlines(_times_of(self.slots)["deadline_ms"][there])
        deadlines[(self.states[there] == FREE) | (rows >= self.used)] = NEVER
        self._earliest[blocks] = deadlines.min(axis=1)
        due = rows[deadlines <= np.uint64(now_ms)]
        return due[(due >= first) & (due < stop)]

    # --- modifications

    def put(self, keys: Raw, slots: Raw) -> None:
        """Writes flows whose values fit in their slots. If a key occurs more than once, the last value wins."""
        self._write(native.compiled.write_values, keys, slots)

    def _write(self, write: Callable[..., bytes], keys: Raw, values: object) -> I64:
        """Allocates rows for the keys, writes the values with a function from `native.compiled`, and returns the
        rows."""
        rows = self._rows_for(keys)
        if self.outside or self.over or self.marks is not None:
            self._leave(rows)
        change = self._entry.change
        sooner = write(rows, values, self.slots, self._earliest, self.states, self.changed, change)
        if sooner and self.sooner is not None:
            self.sooner.append(np.frombuffer(sooner, np.int64))
        return rows

    def put_one(self, key: bytes, slot: bytes, deadline_ms: int) -> None:
        """Writes a single flow, five times as fast as `put`, which needs about forty NumPy operations.

        Do not use it to write a batch. If a key occurs twice in a batch, `put` temporarily allocates an extra row, so
        the row numbers would diverge from those on other nodes."""
        row = self._index.find_one(key)
        if row >= 0:
            if self.frozen:
                self._remember(np.array([row]))
        else:
            row = self._new_row()
            self._index.insert_one(row, key)
            self.live += 1
        if (change := self._entry.change) is not None:
            self.changed[row] = change
            if self.sooner is not None and (deadline_ms or NEVER) < self._deadline(row):
                self.sooner.append(np.array([row]))
        self.slots[row] = slot
        if (deadline_ms or NEVER) < self._earliest[row // BLOCK_ROWS]:
            self._earliest[row // BLOCK_ROWS] = deadline_ms or NEVER
        if self.outside or self.over or self.marks is not None:
            self._leave(np.array([row]))
        self.states[row] = HELD

    def _deadline(self, row: int) -> int:
        """Returns the deadline of a row, or 0 if it contains no live flow."""
        if self.states[row] in {FREE, OVER}:
            return 0
        return int.from_bytes(self.slots[row].tobytes()[:8]) or int(NEVER)

    def _new_row(self) -> int:
        """Allocates the most recently freed row, or a new row at the end."""
        if not self._free.count:
            self.used += 1
            self._ahead(self.used)
            return self.used - 1
        row = int(self._free.last(1)[0])
        self._free.drop(1)
        if self.frozen:
            self._remember(np.array([row]))
        return row

    def put_outside(self, values: Mapping[bytes, bytes]) -> None:
        """Writes flows whose values are too large for their slots. `values` maps keys to values."""
        starts = b"".join(value[: self.slot_bytes] for value in values.values())
        keys = np.frombuffer(b"".join(values), f"V{self.key_bytes}")
        rows = self._write(native.compiled.write_values, keys, np.frombuffer(starts, f"V{self.slot_bytes}"))
        self.states[rows] = OUTSIDE
        self.outside.update(zip(rows.tolist(), values.values(), strict=True))
        self.outside_bytes += sum(map(len, values.values()))

    def delete(self, rows: I64) -> None:
        """Deletes rows, which must contain a flow and must not be repeated."""
        if self.frozen:
            self._remember(rows)
        self._leave(rows)
        self.states[rows] = FREE
        self._index.remove(rows)
        self._free.put(rows)
        self.live -= len(rows)

    def _rows_for(self, keys: Raw) -> I64:
        """Returns the row of each key, inserting missing keys first into the most recently freed rows and then into new
        rows at the end."""
        rows: I64 = np.empty(len(keys), np.int64)
        free = self._free.last(len(keys))
        if self.frozen and free.size:
            self._remember(free.astype(np.int64))
        self._ahead(self.used + min(self._grown, len(keys)))
        taken, given_back = self._index.find_or_add(keys, rows, free, self.used, self.states)
        if self.frozen:
            self._remember(rows)
        reused = min(taken, len(free))
        self._grown = taken - reused
        if taken:
            self._free.drop(reused)
            self.used += self._grown
            self.live += taken - len(given_back) // 8
            if given_back:
                self._free.put(np.frombuffer(given_back, np.int64))
        return rows

    def end_over(self, rows: I64, updated_ms: U64) -> None:
        """Marks rows as `SUPERSEDED`, after which only records newer than `updated_ms` may overwrite them. The rows
        must contain a flow and must not be repeated."""
        if self.frozen:
            self._remember(rows)
        self._forget_outside(rows)
        if self._entry.change is not None:
            self.changed[rows] = self._entry.change
        self.over += int(np.count_nonzero(self.states[rows] != OVER))
        self.states[rows] = OVER
        _times_of(self.slots)["updated_ms"][rows] = updated_ms

    def map_times(self, rows: I64, deadlines: Callable[[U64], U64], updated: Callable[[U64], U64]) -> None:
        """Transforms the deadlines and update timestamps of the rows with the two functions."""
        self._remember(rows)
        times = _times_of(self.slots)
        for name, change in (("deadline_ms", deadlines), ("updated_ms", updated)):
            times[name][rows] = change(times[name][rows].astype(np.uint64))
        self._earliest[rows // BLOCK_ROWS] = 0
        for row in rows[self.states[rows] == OUTSIDE].tolist():
            self.outside[row] = self.slots[row].tobytes()[:16] + self.outside[row][16:]

    def mark(self) -> None:
        """Marks all occupied rows for mark-and-sweep. Writing or deleting a row clears its mark."""
        self.marks = self.states[: self.used] != FREE

    def marked(self, first: int, stop: int) -> I64:
        return np.flatnonzero(() if self.marks is None else self.marks[first:stop]) + first

    def mark_rows(self, rows: I64) -> None:
        """Sets the mark on rows that were just written."""
        if self.marks is None or len(self.marks) < self.used:
            marks = np.zeros(self.used, np.bool_)
            if self.marks is not None:
                marks[: len(self.marks)] = self.marks
            self.marks = marks
        self.marks[rows] = True

    def are_marked(self, rows: I64) -> NDArray[np.bool_]:
        marked = np.zeros(len(rows), np.bool_)
        if self.marks is not None:
            inside = rows < len(self.marks)
            marked[inside] = self.marks[rows[inside]]
        return marked

    def _unmark(self, rows: I64) -> None:
        if self.marks is not None:
            self.marks[rows[rows < len(self.marks)]] = False

    def _leave(self, rows: I64) -> None:
        """Clears the overflow values, marks and superseded count of rows that are being overwritten or deleted. Rows
        may be repeated."""
        self._forget_outside(rows)
        self._unmark(rows)
        if self.over:
            self.over -= len(np.unique(rows[self.states[rows] == OVER]))

    def _forget_outside(self, rows: I64) -> None:
        if self.outside:
            for row in rows[self.states[rows] == OUTSIDE].tolist():
                self.outside_bytes -= len(self.outside.pop(row, b""))  # a row may be repeated

    def _ahead(self, stop: int) -> None:
        """Prefaults memory for upcoming rows of a large table in one call, because faulting page by page takes 50%
        longer. The rows before `stop` are about to be written."""
        if stop <= self._paged or stop < _AHEAD_SHARE * _AHEAD_ROWS_MIN:
            return
        stop = min(stop + min(stop // _AHEAD_SHARE, _AHEAD_ROWS_MAX), len(self.states))
        arrays: list[Raw] = [self.keys, self.slots, self.states]
        for array in arrays if self._entry.change is None else [*arrays, self.changed]:
            populate(array, max(self._paged, 0) * array.itemsize, stop * array.itemsize)
        self._paged = stop

    def _remember(self, rows: I64) -> None:
        for frozen in self.frozen:
            frozen.remember(rows)

    # --- memory

    @property
    def live_bytes(self) -> int:
        """Size of the stored flows, computed identically on every node (docs/internals/flow-format.md)."""
        row_bytes = self.key_bytes + self.slot_bytes + ROW_BYTES_BESIDE
        return self.live * row_bytes + len(self.outside) * OUTSIDE_BYTES_BESIDE + self.outside_bytes

    def regions(self) -> list[tuple[Raw, int]]:
        """Returns every array with the number of bytes that may have been written to it."""
        return [*self.regions_of(self.used), (self._buckets, self._index.pages * PAGE_WORDS * self._buckets.itemsize)]

    def regions_of(self, rows: int) -> list[tuple[Raw, int]]:
        """Returns every array except the hash index, with the number of bytes that `rows` rows occupy in it."""
        blocks = self._earliest, blocks_of(rows) * self._earliest.itemsize
        arrays: list[Raw] = [self.keys, self.slots, self.states, self.changed, self._free.places]
        return [*((array, rows * array.itemsize) for array in arrays), blocks]

    def give_back(self, step_bytes: int) -> Iterator[int]:
        """Incrementally releases the memory of an unused store to the kernel, yielding the bytes released in each step.
        Freeing a gigabyte at once would block all threads for 0.2 s."""
        self.outside = {}
        for array, written in self.regions():
            for first in range(0, written, step_bytes):
                stop = min(first + step_bytes, written)
                give_back(array, first, stop)
                yield stop - first

    # --- snapshots

    def freeze(self) -> FrozenRows:
        frozen = FrozenRows(self, self._free.all.copy())
        self.frozen.append(frozen)
        return frozen

    def load(self, piece: Piece) -> None:
        """Appends a chunk of rows from a snapshot to a store that is not in use yet. Chunks must be loaded in order.
        Raises ValueError if the rows are invalid."""
        count = len(piece.states)
        stop = piece.first + count
        if piece.first != self.used or stop > len(self.states):
            raise ValueError(f"rows {piece.first} to {stop} are out of order or exceed the capacity: expected a chunk that starts at row {self.used}")
        rows = np.flatnonzero(piece.states) + piece.first
        self.used = stop
        self.states[piece.first : stop] = piece.states
        self.slots[rows] = piece.slots
        if piece.changed is not None:
            self.changed[rows] = piece.changed
        self.over += int(np.count_nonzero(piece.states == OVER))
        self.outside.update(piece.outside)
        self.outside_bytes += sum(map(len, piece.outside.values()))
        found: I64 = np.empty(len(rows), np.int64)
        if self._index.find(piece.keys, found) or self._index.add(piece.keys, found, rows, stop):
            raise ValueError("duplicate key in the loaded rows")
        self.live += len(rows)

    def load_free(self, rows: NDArray[np.uint32]) -> None:
        """Loads the free list from a snapshot, with the most recently freed row last. Raises ValueError if it is
        invalid."""
        if (rows >= self.used).any() or self.states[rows].any():
            raise ValueError("the free list contains a row that is in use or out of range")
        self._free.put(rows)

    def load_marks(self, first: int, marks: NDArray[np.bool_]) -> None:
        """Loads row marks from a snapshot, starting at row `first`. Raises ValueError if they are invalid."""
        if self.marks is None:
            self.marks = np.zeros(self.used, np.bool_)
        marked = np.flatnonzero(marks) + first
        if not marked.size or marked[-1] >= self.used or not self.states[marked].all():
            raise ValueError("the row marks are empty or refer to a row without a flow")
        self.marks[marked] = True

    def check_loaded(self) -> None:
        """Raises ValueError if the occupied and free rows of a loaded store do not add up to its row count."""
        free = self._free.all
        if self.live + len(free) != self.used or len(np.unique(free)) != len(free):
            raise ValueError(f"row count mismatch: {self.live} occupied and {len(free)} free rows, expected {self.used} in total")


class FrozenRows:
    """A copy-on-write, point-in-time view of a row store, used for snapshots and digests. Callers must hold the state
    machine's lock.

    Creating the view copies no rows. Before a row is first modified, its content is appended to separate arrays.
    Storing each copy at the row's own offset could cost a page of memory per row when writes are scattered. Closing the
    view requires no merge."""

    __slots__ = (
        "_changed",
        "_kept",
        "_keys",
        "_marked",
        "_marks",
        "_outside",
        "_places",
        "_slots",
        "_states",
        "_store",
        "free",
        "key_bytes",
        "live",
        "passed",
        "slot_bytes",
        "used",
    )

    def __init__(self, store: RowStore, free: NDArray[np.uint32]) -> None:
        self.key_bytes, self.slot_bytes = store.key_bytes, store.slot_bytes
        self.used, self.live, self.free = store.used, store.live, free
        self._store = store
        self._places: U32 = _room(store.used, np.uint32)
        """For each row, the 1-based position of its saved copy in the arrays below, or 0 if the row is unchanged."""
        self._kept = 0
        """Number of saved row copies."""
        self._states: States = _room(store.used, np.uint8)
        self._keys: Raw = _room(store.used, store.keys.dtype)
        self._slots: Raw = _room(store.used, store.slots.dtype)
        self._changed: U32 = _room(store.used, np.uint32)
        self._outside: dict[int, bytes] = {}
        self._marks = store.marks
        """The store's live marks, which change along with its rows."""
        self._marked: NDArray[np.bool_] = _room(0 if store.marks is None else store.used, np.bool_)
        """Original marks of the saved rows."""
        self.passed = 0
        """Rows before this one will not be read again."""

    @property
    def _copies(self) -> tuple[Raw, ...]:
        return self._states, self._keys, self._slots, self._changed

    def remember(self, rows: I64) -> None:
        """Saves copies of rows that are about to be modified."""
        store = self._store
        if self._marks is not None or store.outside:
            self._remember_beside(rows[(rows < self.used) & (rows >= self.passed)])
        arrays: tuple[Raw, ...] = (store.states, store.keys, store.slots, store.changed)
        self._kept = native.compiled.save_rows(rows, self._places, self.passed, self._kept, arrays, self._copies)

    def _remember_beside(self, rows: I64) -> None:
        """Saves the marks and overflow values of rows that have not been saved yet."""
        store, rows = self._store, rows[self._places[rows] == 0]
        if self._marks is not None:
            inside = rows[rows < len(self._marks)]
            self._marked[inside] = self._marks[inside]
        if store.outside:
            for row in rows[store.states[rows] == OUTSIDE].tolist():
                self._outside[row] = store.outside[row]

    def _recall(self, places: U32, arrays: tuple[Raw, ...]) -> None:
        """Overwrites the current content in `arrays` with the saved copies at `positions`."""
        native.compiled.restore_rows(places, self._kept, self._copies, arrays)

    def piece(self, first: int, stop: int) -> Piece:
        """Returns the frozen rows `first` to `stop` - 1, with keys and slots only for rows that contained a flow. The
        arrays may alias the store's, so copy them before releasing the lock."""
        store, span = self._store, slice(first, min(stop, self.used))
        states, keys, slots, indexes = store.states[span], store.keys[span], store.slots[span], store.changed[span]
        places = self._places[span]
        if places.any():
            states, keys, slots, indexes = states.copy(), keys.copy(), slots.copy(), indexes.copy()
            self._recall(places, (states, keys, slots, indexes))
        outside: dict[int, bytes] = {}
        if store.outside or self._outside:
            for row in (np.flatnonzero(states == OUTSIDE) + first).tolist():
                outside[row] = self._outside[row] if self._places[row] else store.outside[row]
        if not states.all():
            there = np.flatnonzero(states)
            keys, slots, indexes = keys.take(there), slots.take(there), indexes.take(there)
        return Piece(first, states, keys, slots, outside, indexes)

    def leave(self, stop: int) -> None:
        """Declares that the rows before `stop` will not be read again, so they no longer need to be copied on write."""
        if self._marks is None:  # otherwise their marks have yet to be read
            self.passed = stop

    def marks(self, first: int, stop: int) -> NDArray[np.bool_]:
        """Returns a mask of the rows `first` to `stop` - 1 that were marked when the view was created."""
        marks = np.zeros(min(stop, self.used) - first, np.bool_)
        if self._marks is not None:
            now = self._marks[first:stop]
            marks[: len(now)] = now
            changed = np.flatnonzero(self._places[first : first + len(marks)])
            marks[changed] = self._marked[changed + first]
        return marks

    def close(self) -> None:
        """Detaches the view from its store. The saved copies are freed with the last reference to the view."""
        self._store.frozen = [held for held in self._store.frozen if held is not self]


def _room(rows: int, dtype: DTypeLike) -> NDArray[Any]:
    """Allocates a zero-filled array. Small arrays use NumPy's allocator, because there may be a thousand small tables
    and mapping memory would take longer than writing them."""
    if rows <= _SMALL_ROWS:
        return np.zeros(rows, dtype)
    room = reserve(rows, dtype)
    large_pages(room, _SMALL_BYTES)
    return room


@cache
def _beginning(slot_bytes: int) -> np.dtype[Any]:
    """Returns a dtype that exposes the two timestamps at the start of a slot of this size."""
    names = ["deadline_ms", "updated_ms"]
    return np.dtype({"names": names, "formats": [">u8", ">u8"], "offsets": [0, 8], "itemsize": slot_bytes})


def _times_of(slots: Raw) -> Raw:
    return slots.view(_beginning(slots.dtype.itemsize))


def last_of(keys: Raw) -> I64:
    """Returns the index of the last occurrence of each distinct key."""
    # A dict keeps the last of equal keys and is faster here than any sort.
    return np.fromiter(dict(zip(keys.tolist(), range(len(keys)), strict=True)).values(), np.int64)


def deadlines_of(slots: Raw) -> U64:
    """Returns the deadlines stored at the start of the slots, with 0 converted to `NEVER`."""
    return _deadlines(_times_of(slots)["deadline_ms"])


def _deadlines(stated: NDArray[Any]) -> U64:
    deadlines: U64 = stated.astype(np.uint64)
    deadlines -= np.uint64(1)  # 0 (no deadline) wraps around to the maximum
    ended = deadlines != NEVER
    np.add(deadlines, np.uint64(1), out=deadlines, where=ended)
    return deadlines
