"""A store for fixed-layout records, which are kept as rows in flat arrays and modified in batches.

Each row has a key and a fixed-size value slot. The store knows only these two sizes and that a value starts with `u64
deadline_ms | u64 updated_ms`, big-endian. All other flow logic is in `flow_rows.py`. A value that is larger than its
slot (because of a name or application data) is stored in an overflow dict keyed by row number. The slot then contains
the value's prefix, so scans need only the slots.

Row allocation depends only on the applied commands: the most recently freed rows are used first, then new rows at the
end. Row numbers are therefore identical on all nodes and can be used in cursors and expiry commands.

`index.py` looks up the keys, and `slot_writer.py` writes the values. If a batch writes a row more than once, the last
value wins."""

from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from rocinante.tables.layout import BLOCK_ROWS, FREE, NEVER_MS, OVERFLOW, SUPERSEDED
from rocinante.tables.mmap_array import (
    I64,
    NO_ENTRY,
    U32,
    U64,
    ArrayAllocator,
    CurrentLogEntry,
    RowFreeList,
    advise_huge_pages,
    count_blocks,
    create_hash_index,
    prefault_pages,
    release_pages,
    reserve_array,
)
from rocinante.tables.slot_writer import SlotWriter

NEVER: Final = np.uint64(NEVER_MS)
_EXPIRED_DEADLINE: Final = np.uint64(0)
"""Deadline reported for a `SUPERSEDED` row. Its slot stores a different deadline, until which the row is kept."""
_PREFAULT_DIVISOR: Final = 16
"""Limits the number of rows that are prefaulted to the number of used rows divided by this value."""
_PREFAULT_ROWS_MIN: Final = 1024
"""Minimum number of rows for which prefaulting is worthwhile."""
_PREFAULT_ROWS_MAX: Final = 8192
"""Maximum number of rows prefaulted at a time (0.8 MB for IPv4, 0.3 ms)."""
_SMALL_ARRAY_ROWS: Final = 256
_HUGE_PAGE_START_BYTES: Final = 2 << 20
"""Size of the initial part of each copy-on-write array that uses normal pages. The rest uses huge pages."""

ROW_OVERHEAD_BYTES: Final = 16
"""Per-row overhead in addition to the key and slot: 15 bytes for the hash index and 1 for the state."""
OVERFLOW_OVERHEAD_BYTES: Final = 150
"""Measured overhead of each overflow value: the bytes object and its dict entry."""

RawArray = NDArray[Any]
"""A NumPy array of opaque keys or values, with a dtype such as `V16` or `V74`."""
RowStateArray = NDArray[np.uint8]


class RowChunk(NamedTuple):
    """The contents of rows `first` to `first + len(states)` - 1, as stored in a snapshot."""

    first: int
    states: RowStateArray
    keys: RawArray
    slots: RawArray
    overflow: dict[int, bytes]
    """Values too large for their slot, by row number."""
    change_indexes: U32 | None = None
    """Log index of each row's last change, or None if unknown."""


class RowStore:
    """A hash-indexed table of fixed-layout rows in flat arrays. Callers validate all input first, so a modification
    cannot fail partway."""

    __slots__ = (
        "_block_deadlines",
        "_buckets",
        "_entry",
        "_free",
        "_index",
        "_last_appended_rows",
        "_prefaulted_rows",
        "_writer",
        "change_indexes",
        "frozen_views",
        "key_bytes",
        "keys",
        "live",
        "marks",
        "overflow",
        "overflow_bytes",
        "shortened_rows",
        "slot_bytes",
        "slots",
        "states",
        "superseded_count",
        "used",
    )

    def __init__(
        self,
        key_bytes: int,
        slot_bytes: int,
        capacity: int,
        allocate: ArrayAllocator = reserve_array,
        hash_secrets: Sequence[int] = (),
        entry: CurrentLogEntry = NO_ENTRY,
    ) -> None:
        """Reserves address space for `capacity` rows. `key_bytes` must be a multiple of 8. For `hash_secrets`, see
        `create_hash_index`."""
        self.key_bytes, self.slot_bytes = key_bytes, slot_bytes
        words = key_bytes // 8
        key_words: U64 = allocate(capacity * words, np.uint64).reshape(capacity, words)
        self.keys: RawArray = key_words.reshape(-1).view(f"V{key_bytes}")
        self.slots: RawArray = allocate(capacity, f"V{slot_bytes}")
        self._block_deadlines: U64 = allocate(count_blocks(capacity), np.uint64)
        """Lower bound of the deadlines in each block of 64 rows. A write with an earlier deadline lowers it
        immediately, and `find_expired` raises it when it scans the block."""
        self.states: RowStateArray = allocate(capacity, np.uint8)
        self._entry = entry
        self.change_indexes: U32 = allocate(capacity, np.uint32)
        """Low 32 bits of the log index of each row's last change (`mmap_array.py`). Maintained only while datacenters
        are linked."""
        self._free = RowFreeList(capacity, allocate)
        self.used = 0
        """High-water mark: rows from this number onward have never been used."""
        self._prefaulted_rows = 0
        """Number of rows whose memory has been prefaulted."""
        self._last_appended_rows = 0
        """Number of rows that the last batch appended, used as an estimate for the next batch."""
        self.live = 0
        self.overflow: MutableMapping[int, bytes] = {}
        self.overflow_bytes = 0
        """Total size of the values in `overflow`."""
        self._buckets, self._index = create_hash_index(key_words, capacity, allocate, hash_secrets)
        if self.slots.flags.writeable:
            self._writer = SlotWriter(self.slots, self.states, self.change_indexes, self._block_deadlines)
        self.frozen_views: list[FrozenRowView] = []
        self.marks: NDArray[np.bool_] | None = None
        """Mark flag of each row. During a full sync from another datacenter, marks the rows that the sync has not sent
        yet (`mark_all`). In this datacenter's own table, marks the rows that came from a backup or a replica. Rows
        beyond the end of the array are unmarked."""
        self.superseded_count = 0
        """Number of `SUPERSEDED` rows."""
        self.shortened_rows: list[int] | None = None
        """Rows whose deadline was moved earlier. Collected only if this is not None and change tracking is enabled."""

    @property
    def counts(self) -> tuple[int, ...]:
        """The row and index counters that are not stored in the arrays. Another store needs them to attach to the same
        arrays."""
        return self.used, self.live, self._free.count, self.overflow_bytes, *self._index.counts

    @counts.setter
    def counts(self, counts: Sequence[int]) -> None:
        self.used, self.live, self._free.count, self.overflow_bytes, *index = counts
        self._index.counts = index

    # --- lookups

    def find(self, keys: RawArray) -> I64:
        """Returns the row number of each key, or -1 for a missing key."""
        return self._index.find(keys.tobytes())

    def find_one(self, key: bytes) -> int:
        return self._index.find_one(key)

    def get_value(self, row: int) -> bytes:
        if self.states[row] == OVERFLOW:
            return self.overflow[row]
        value: bytes = self.slots[row].tobytes()
        return value

    def get_values(self, rows: I64) -> list[bytes]:
        values: list[bytes] = self.slots[rows].tolist()
        if self.overflow:
            for position in np.flatnonzero(self.states[rows] == OVERFLOW).tolist():
                values[position] = self.overflow[int(rows[position])]
        return values

    def get_updated_ms(self, rows: I64) -> RawArray:
        """Returns the update timestamps of the rows as a big-endian array."""
        times: RawArray = _view_timestamps(self.slots)["updated_ms"][rows]
        return times

    def get_deadlines(self, rows: I64) -> U64:
        """Returns the deadline of each row in Unix ms, or `NEVER`. Every row must contain a flow."""
        deadlines = _normalize_deadlines(_view_timestamps(self.slots)["deadline_ms"][rows])
        if self.superseded_count:
            deadlines[self.states[rows] == SUPERSEDED] = _EXPIRED_DEADLINE
        return deadlines

    def find_live(self, first: int, stop: int) -> I64:
        """Returns the rows from `first` to `stop` - 1 that contain a flow and are not superseded."""
        states = self.states[first : min(stop, self.used)]
        return np.flatnonzero((states != FREE) & (states != SUPERSEDED) if self.superseded_count else states) + first

    def search(self, first: int, stop: int, patterns: bytes) -> I64:
        """Returns the live rows from `first` to `stop` - 1 whose key matches one of the patterns
        (`HashIndex.search`)."""
        matches = self._index.search(first, max(first, min(stop, self.used)), patterns)
        states = self.states[matches]
        live_rows: I64 = matches[(states != FREE) & (states != SUPERSEDED)]
        return live_rows

    def find_superseded(self, first: int, stop: int) -> I64:
        """Returns the `SUPERSEDED` rows from `first` to `stop` - 1."""
        return np.flatnonzero(self.states[first : min(stop, self.used)] == SUPERSEDED) + first

    def find_expired(self, first: int, stop: int, now_ms: int) -> I64:
        """Returns the rows from `first` to `stop` - 1 whose deadline has passed at `now_ms`, including superseded rows
        that are no longer needed."""
        stop = min(stop, self.used)
        first_block = first // BLOCK_ROWS
        blocks = (
            np.flatnonzero(self._block_deadlines[first_block : count_blocks(stop)] <= np.uint64(now_ms)) + first_block
        )
        rows: I64 = blocks[:, None] * BLOCK_ROWS + np.arange(BLOCK_ROWS)
        if not rows.size:
            return rows.reshape(-1)
        clamped_rows = np.minimum(rows, len(self.states) - 1)
        deadlines = _normalize_deadlines(_view_timestamps(self.slots)["deadline_ms"][clamped_rows])
        deadlines[(self.states[clamped_rows] == FREE) | (rows >= self.used)] = NEVER
        self._block_deadlines[blocks] = deadlines.min(axis=1)
        expired = rows[deadlines <= np.uint64(now_ms)]
        return expired[(expired >= first) & (expired < stop)]

    # --- modifications

    def put(self, keys: RawArray, slots: RawArray) -> I64:
        """Writes values that fit in their slots and returns their rows. If a key occurs more than once, the last value
        wins."""
        rows = self._find_or_allocate_rows(keys)
        if self.overflow or self.superseded_count or self.marks is not None:
            self._clear_row_metadata(rows)
        values = np.ascontiguousarray(slots).data.cast("B")
        if (change_index := self._entry.change_index) is not None:
            shortened_rows = self._writer.track_changes(rows, values, change_index)
            if shortened_rows and self.shortened_rows is not None:
                self.shortened_rows += shortened_rows
        self._writer.write(rows, values)
        return rows

    def put_overflow(self, values: Mapping[bytes, bytes]) -> I64:
        """Writes flows whose values are too large for their slots, and returns their rows. `values` is by key."""
        prefixes = b"".join(value[: self.slot_bytes] for value in values.values())
        keys = np.frombuffer(b"".join(values), f"V{self.key_bytes}")
        rows = self.put(keys, np.frombuffer(prefixes, f"V{self.slot_bytes}"))
        self.states[rows] = OVERFLOW
        self.overflow.update(zip(rows.tolist(), values.values(), strict=True))
        self.overflow_bytes += sum(map(len, values.values()))
        return rows

    def delete(self, rows: I64) -> None:
        """Deletes rows, which must contain a flow and must not be repeated."""
        if self.frozen_views:
            self._copy_on_write(rows)
        self._clear_row_metadata(rows)
        self.states[rows] = FREE
        self._index.remove(rows)
        self._free.push(rows)
        self.live -= len(rows)

    def _find_or_allocate_rows(self, keys: RawArray) -> I64:
        """Returns the row of each key, inserting missing keys first into the most recently freed rows and then into new
        rows at the end."""
        free = self._free.peek(len(keys))
        if self.frozen_views and free.size:
            self._copy_on_write(free.astype(np.int64))
        self._prefault(self.used + min(self._last_appended_rows, len(keys)))
        rows, allocated, surplus = self._index.find_or_add(keys.tobytes(), free, self.used)
        if self.frozen_views:
            self._copy_on_write(rows)
        reused = min(allocated, len(free))
        self._last_appended_rows = allocated - reused
        if allocated:
            self._free.pop(reused)
            self.used += self._last_appended_rows
            self.live += allocated - len(surplus)
            if surplus:
                self._free.push(np.array(surplus))
        return rows

    def mark_superseded(self, rows: I64, updated_ms: U64) -> None:
        """Marks rows as `SUPERSEDED`, after which only records newer than `updated_ms` may overwrite them. The rows
        must contain a flow and must not be repeated."""
        if self.frozen_views:
            self._copy_on_write(rows)
        self._delete_overflow(rows)
        if self._entry.change_index is not None:
            self.change_indexes[rows] = self._entry.change_index
        self.superseded_count += int(np.count_nonzero(self.states[rows] != SUPERSEDED))
        self.states[rows] = SUPERSEDED
        _view_timestamps(self.slots)["updated_ms"][rows] = updated_ms

    def transform_timestamps(self, rows: I64, deadlines: Callable[[U64], U64], updated: Callable[[U64], U64]) -> None:
        """Transforms the deadlines and update timestamps of the rows with the two functions."""
        self._copy_on_write(rows)
        times = _view_timestamps(self.slots)
        for name, transform in (("deadline_ms", deadlines), ("updated_ms", updated)):
            times[name][rows] = transform(times[name][rows].astype(np.uint64))
        self._block_deadlines[rows // BLOCK_ROWS] = 0
        for row in rows[self.states[rows] == OVERFLOW].tolist():
            self.overflow[row] = self.slots[row].tobytes()[:16] + self.overflow[row][16:]

    def mark_all(self) -> None:
        """Marks all occupied rows for mark-and-sweep. Writing or deleting a row clears its mark."""
        self.marks = self.states[: self.used] != FREE

    def find_stale_rows(self, first: int, stop: int) -> I64:
        return np.flatnonzero(() if self.marks is None else self.marks[first:stop]) + first

    def mark_rows(self, rows: I64) -> None:
        """Flags rows that were just written as stale for mark-and-sweep."""
        if self.marks is None or len(self.marks) < self.used:
            marks = np.zeros(self.used, np.bool_)
            if self.marks is not None:
                marks[: len(self.marks)] = self.marks
            self.marks = marks
        self.marks[rows] = True

    def are_stale(self, rows: I64) -> NDArray[np.bool_]:
        is_marked = np.zeros(len(rows), np.bool_)
        if self.marks is not None:
            in_range = rows < len(self.marks)
            is_marked[in_range] = self.marks[rows[in_range]]
        return is_marked

    def _clear_stale_flags(self, rows: I64) -> None:
        if self.marks is not None:
            self.marks[rows[rows < len(self.marks)]] = False

    def _clear_row_metadata(self, rows: I64) -> None:
        """Clears the oversized values, mark-and-sweep flags and superseded count of rows that are being overwritten or
        deleted. Rows may be repeated."""
        self._delete_overflow(rows)
        self._clear_stale_flags(rows)
        if self.superseded_count:
            self.superseded_count -= len(np.unique(rows[self.states[rows] == SUPERSEDED]))

    def _delete_overflow(self, rows: I64) -> None:
        if self.overflow:
            for row in rows[self.states[rows] == OVERFLOW].tolist():
                self.overflow_bytes -= len(self.overflow.pop(row, b""))  # a row may be repeated

    def _prefault(self, stop: int) -> None:
        """Prefaults memory for upcoming rows of a large table in one call, because faulting page by page takes 50%
        longer. The rows before `stop` are about to be written."""
        if stop <= self._prefaulted_rows or stop < _PREFAULT_DIVISOR * _PREFAULT_ROWS_MIN:
            return
        stop = min(stop + min(stop // _PREFAULT_DIVISOR, _PREFAULT_ROWS_MAX), len(self.states))
        arrays: list[RawArray] = [self.keys, self.slots, self.states]
        for array in arrays if self._entry.change_index is None else [*arrays, self.change_indexes]:
            prefault_pages(array, max(self._prefaulted_rows, 0) * array.itemsize, stop * array.itemsize)
        self._prefaulted_rows = stop

    def _copy_on_write(self, rows: I64) -> None:
        for view in self.frozen_views:
            view.save_rows(rows)

    # --- memory

    @property
    def live_bytes(self) -> int:
        """Size of the stored flows, computed identically on every node (docs/internals/flow-format.md)."""
        row_bytes = self.key_bytes + self.slot_bytes + ROW_OVERHEAD_BYTES
        return self.live * row_bytes + len(self.overflow) * OVERFLOW_OVERHEAD_BYTES + self.overflow_bytes

    def get_memory_regions(self) -> list[tuple[RawArray, int]]:
        """Returns every array with the number of bytes that may have been written to it."""
        return [
            *self.get_row_regions(self.used),
            (self._buckets, self._index.used_bytes),
        ]

    def get_row_regions(self, rows: int) -> list[tuple[RawArray, int]]:
        """Returns every array except the hash index, with the number of bytes that `rows` rows occupy in it."""
        blocks = self._block_deadlines, count_blocks(rows) * self._block_deadlines.itemsize
        arrays: list[RawArray] = [self.keys, self.slots, self.states, self.change_indexes, self._free.buffer]
        return [*((array, rows * array.itemsize) for array in arrays), blocks]

    def release_memory(self, step_bytes: int) -> Iterator[int]:
        """Incrementally releases the memory of an unused store to the kernel, yielding the bytes released in each step.
        Freeing a gigabyte at once would block all threads for 0.2 s."""
        self.overflow = {}
        for array, written in self.get_memory_regions():
            for first in range(0, written, step_bytes):
                stop = min(first + step_bytes, written)
                release_pages(array, first, stop)
                yield stop - first

    # --- snapshots

    def freeze(self) -> FrozenRowView:
        view = FrozenRowView(self, self._free.rows.copy())
        self.frozen_views.append(view)
        return view

    def load(self, chunk: RowChunk) -> None:
        """Appends a chunk of rows from a snapshot to a store that is not in use yet. Chunks must be loaded in order.
        Raises ValueError if the rows are invalid."""
        count = len(chunk.states)
        stop = chunk.first + count
        if chunk.first != self.used or stop > len(self.states):
            raise ValueError(
                f"rows {chunk.first} to {stop} are out of order or exceed the capacity: "
                f"expected a chunk that starts at row {self.used}"
            )
        rows = np.flatnonzero(chunk.states) + chunk.first
        self.used = stop
        self.states[chunk.first : stop] = chunk.states
        self.slots[rows] = chunk.slots
        if chunk.change_indexes is not None:
            self.change_indexes[rows] = chunk.change_indexes
        self.superseded_count += int(np.count_nonzero(chunk.states == SUPERSEDED))
        self.overflow.update(chunk.overflow)
        self.overflow_bytes += sum(map(len, chunk.overflow.values()))
        _, allocated, surplus = self._index.find_or_add(chunk.keys.tobytes(), rows[::-1].astype(np.uint32), stop)
        if allocated != len(rows) or surplus:
            raise ValueError("duplicate key in the loaded rows")
        self.live += len(rows)

    def load_free_list(self, rows: NDArray[np.uint32]) -> None:
        """Loads the free list from a snapshot, with the most recently freed row last. Raises ValueError if it is
        invalid."""
        if (rows >= self.used).any() or self.states[rows].any():
            raise ValueError("the free list contains a row that is in use or out of range")
        self._free.push(rows)

    def load_stale_flags(self, first: int, marks: NDArray[np.bool_]) -> None:
        """Loads the rows' mark-and-sweep flags from a snapshot, starting at row `first`. Raises ValueError if they are
        invalid."""
        if self.marks is None:
            self.marks = np.zeros(self.used, np.bool_)
        marked_rows = np.flatnonzero(marks) + first
        if not marked_rows.size or marked_rows[-1] >= self.used or not self.states[marked_rows].all():
            raise ValueError("the stale flags are empty or refer to a row without a flow")
        self.marks[marked_rows] = True

    def check_loaded(self) -> None:
        """Raises ValueError if the occupied and free rows of a loaded store do not add up to its row count."""
        free = self._free.rows
        if self.live + len(free) != self.used or len(np.unique(free)) != len(free):
            raise ValueError(
                f"row count mismatch: {self.live} occupied and {len(free)} free rows, expected {self.used} in total"
            )


class FrozenRowView:
    """A copy-on-write, point-in-time view of a row store, used for snapshots and digests. Callers must hold the state
    machine's lock.

    Creating the view copies no rows. Before a row is first modified, its content is appended to separate arrays.
    Storing each copy at the row's own offset could cost a page of memory per row when writes are scattered. Closing the
    view requires no merge."""

    __slots__ = (
        "_change_indexes",
        "_copy_positions",
        "_keys",
        "_marks",
        "_overflow",
        "_saved_count",
        "_saved_marks",
        "_slots",
        "_states",
        "_store",
        "free",
        "key_bytes",
        "live",
        "read_position",
        "slot_bytes",
        "used",
    )

    def __init__(self, store: RowStore, free: NDArray[np.uint32]) -> None:
        self.key_bytes, self.slot_bytes = store.key_bytes, store.slot_bytes
        self.used = store.used
        self.live = store.live
        self.free = free
        self._store = store
        self._copy_positions: U32 = _allocate_zeros(store.used, np.uint32)
        """For each row, the 1-based position of its saved copy in the arrays below, or 0 if the row is unchanged."""
        self._saved_count = 0
        """Number of saved row copies."""
        self._states: RowStateArray = _allocate_zeros(store.used, np.uint8)
        self._keys: RawArray = _allocate_zeros(store.used, store.keys.dtype)
        self._slots: RawArray = _allocate_zeros(store.used, store.slots.dtype)
        self._change_indexes: U32 = _allocate_zeros(store.used, np.uint32)
        self._overflow: dict[int, bytes] = {}
        self._marks = store.marks
        """The store's live marks, which change along with its rows."""
        self._saved_marks: NDArray[np.bool_] = _allocate_zeros(0 if store.marks is None else store.used, np.bool_)
        """Original marks of the saved rows."""
        self.read_position = 0
        """Rows before this one will not be read again."""

    @property
    def _saved_arrays(self) -> tuple[RawArray, ...]:
        return self._states, self._keys, self._slots, self._change_indexes

    def save_rows(self, rows: I64) -> None:
        """Saves copies of rows that are about to be modified."""
        store = self._store
        positions = self._copy_positions
        rows = rows[(rows < self.used) & (rows >= self.read_position)]
        rows = rows[positions[rows] == 0]
        if not rows.size:
            return
        positions[rows] = numbers = np.arange(1, len(rows) + 1)
        rows = rows[positions[rows] == numbers]  # that keeps one occurrence of a repeated row, without sorting
        first, self._saved_count = self._saved_count, self._saved_count + len(rows)
        positions[rows] = numbers[: len(rows)] + first
        arrays: tuple[RawArray, ...] = (store.states, store.keys, store.slots, store.change_indexes)
        for array, copies in zip(arrays, self._saved_arrays, strict=True):
            array.take(rows, out=copies[first : self._saved_count], mode="clip")
        if self._marks is not None:
            in_range = rows[rows < len(self._marks)]
            self._saved_marks[in_range] = self._marks[in_range]
        if store.overflow:
            for row in rows[store.states[rows] == OVERFLOW].tolist():
                self._overflow[row] = store.overflow[row]

    def _restore_rows(self, positions: U32, arrays: tuple[RawArray, ...]) -> None:
        """Overwrites the current content in `arrays` with the saved copies at `positions`."""
        changed = np.flatnonzero(positions)
        for array, copies in zip(arrays, self._saved_arrays, strict=True):
            array.put(changed, copies.take(positions[changed] - 1))

    def read_chunk(self, first: int, stop: int) -> RowChunk:
        """Returns the frozen rows `first` to `stop` - 1, with keys and slots only for rows that contained a flow. The
        arrays may alias the store's, so copy them before releasing the lock."""
        store, span = self._store, slice(first, min(stop, self.used))
        states = store.states[span]
        keys = store.keys[span]
        slots = store.slots[span]
        indexes = store.change_indexes[span]
        positions = self._copy_positions[span]
        if positions.any():
            states = states.copy()
            keys = keys.copy()
            slots = slots.copy()
            indexes = indexes.copy()
            self._restore_rows(positions, (states, keys, slots, indexes))
        overflow: dict[int, bytes] = {}
        if store.overflow or self._overflow:
            for row in (np.flatnonzero(states == OVERFLOW) + first).tolist():
                overflow[row] = self._overflow[row] if self._copy_positions[row] else store.overflow[row]
        if not states.all():
            occupied = np.flatnonzero(states)
            keys = keys.take(occupied)
            slots = slots.take(occupied)
            indexes = indexes.take(occupied)
        return RowChunk(first, states, keys, slots, overflow, indexes)

    def advance_to(self, stop: int) -> None:
        """Declares that the rows before `stop` will not be read again, so they no longer need to be copied on write."""
        if self._marks is None:  # otherwise their marks have yet to be read
            self.read_position = stop

    def read_stale_flags(self, first: int, stop: int) -> NDArray[np.bool_]:
        """Returns a mask of the rows `first` to `stop` - 1 that were flagged as stale for mark-and-sweep when the view
        was created."""
        marks = np.zeros(min(stop, self.used) - first, np.bool_)
        if self._marks is not None:
            current = self._marks[first:stop]
            marks[: len(current)] = current
            saved_rows = np.flatnonzero(self._copy_positions[first : first + len(marks)])
            marks[saved_rows] = self._saved_marks[saved_rows + first]
        return marks

    def close(self) -> None:
        """Detaches the view from its store. The saved copies are freed with the last reference to the view."""
        self._store.frozen_views = [view for view in self._store.frozen_views if view is not self]


def _allocate_zeros(rows: int, dtype: DTypeLike) -> NDArray[Any]:
    """Allocates a zero-filled array. Small arrays use NumPy's allocator, because there may be a thousand small tables
    and mapping memory would take longer than writing them."""
    if rows <= _SMALL_ARRAY_ROWS:
        return np.zeros(rows, dtype)
    array = reserve_array(rows, dtype)
    advise_huge_pages(array, _HUGE_PAGE_START_BYTES)
    return array


@cache
def _get_timestamps_dtype(slot_bytes: int) -> np.dtype[Any]:
    """Returns a dtype that exposes the two timestamps at the start of a fixed-width flow value of this size."""
    names = ["deadline_ms", "updated_ms"]
    return np.dtype({"names": names, "formats": [">u8", ">u8"], "offsets": [0, 8], "itemsize": slot_bytes})


def _view_timestamps(slots: RawArray) -> RawArray:
    return slots.view(_get_timestamps_dtype(slots.dtype.itemsize))


def find_last_occurrences(keys: RawArray) -> I64:
    """Returns the index of the last occurrence of each distinct key."""
    # A dict keeps the last of equal keys and is faster here than any sort.
    return np.fromiter(dict(zip(keys.tolist(), range(len(keys)), strict=True)).values(), np.int64)


def get_slot_deadlines(slots: RawArray) -> U64:
    """Returns the deadlines stored at the start of fixed-width flow values, with 0 converted to `NEVER`."""
    return _normalize_deadlines(_view_timestamps(slots)["deadline_ms"])


def _normalize_deadlines(stored: NDArray[Any]) -> U64:
    deadlines: U64 = stored.astype(np.uint64)
    deadlines -= np.uint64(1)  # 0 (no deadline) wraps around to the maximum
    has_deadline = deadlines != NEVER
    np.add(deadlines, np.uint64(1), out=deadlines, where=has_deadline)
    return deadlines
