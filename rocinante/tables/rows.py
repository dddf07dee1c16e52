"""A store for records of one layout. The records are rows in flat arrays, and are changed a batch at a time.

A row has a key, and a slot of fixed width for the value. The store knows only these two widths, and that a value begins
with `u64 deadline_ms | u64 updated_ms`, big endian. `flow_rows.py` has everything else about flows. If a value is wider
than the slot (because of a name or application data), it is stored outside, by the number of its row. The slot has its
beginning then, so that a scan of many rows needs only the slots.

Only the commands decide which row a record gets: first the rows that were freed last, then new ones at the end. So a
row's number means the same on every node, and cursors and expiry commands can use it.

`rocinante.native` writes the values and finds the keys. If a row is given several times, its last value stays.
"""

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
"""The row has a flow whose value is wider than the slot."""
OVER: Final = 3
"""The row is no longer found: its flow moved to another origin, or ended there. It is kept as long as its own
datacenter may send the record again. A record that is not newer than the `updated_ms` in the slot is ignored then."""

NEVER: Final = np.uint64(0xFFFFFFFFFFFFFFFF)
"""The deadline of a flow without one, and of a row without a flow."""
_PAST: Final = np.uint64(0)
"""The deadline that is reported for an OVER row. Its slot has another one, until which the row is kept."""
_AHEAD_SHARE: Final = 16
"""Memory is requested ahead of the used rows, for at most their number divided by this …"""
_AHEAD_ROWS_MIN: Final = 1024
"""… if that is at least this many rows …"""
_AHEAD_ROWS_MAX: Final = 8192
"""… and for no more than this many rows at a time (0.8 MB for IPv4, 0.3 ms)."""
_SMALL_ROWS: Final = 256
_SMALL_BYTES: Final = 2 << 20
"""The first bytes of each array of copies get pages of the usual size, the rest gets huge pages."""

ROW_BYTES_BESIDE: Final = 16
"""The bytes of a row beside its key and slot: 15 for the hash index, 1 for the state."""
OUTSIDE_BYTES_BESIDE: Final = 150
"""The bytes of a value outside its slot beside its own (measured: the bytes object, and its place in the dict)."""

Raw = NDArray[Any]
"""Keys or values as numpy arrays: `V16`, `V74`, …"""
States = NDArray[np.uint8]


class Piece(NamedTuple):
    """Rows `first` to `first + len(states)` - 1."""

    first: int
    states: States
    keys: Raw
    slots: Raw
    outside: dict[int, bytes]
    """Values that do not fit their slot, by row."""
    changed: U32 | None = None
    """When each row changed last; None: unknown."""


class RowStore:
    """See the module. The callers check the input of all changes, so that no change can fail half-way."""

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
        """`key_bytes` is a multiple of 8. There is address space for `capacity` rows. `scalars` are explained in
        `make_index`."""
        self.key_bytes, self.slot_bytes = key_bytes, slot_bytes
        words = key_bytes // 8
        numbers: U64 = reserve(capacity * words, np.uint64).reshape(capacity, words)
        self.keys: Raw = numbers.reshape(-1).view(f"V{key_bytes}")
        self.slots: Raw = reserve(capacity, f"V{slot_bytes}")
        self._earliest: U64 = reserve(blocks_of(capacity), np.uint64)
        """For every block of 64 rows, a time before which none of them expires. A write with an earlier deadline moves
        it back at once. It moves forward again when `due` has looked at the block."""
        self.states: States = reserve(capacity, np.uint8)
        self._entry = entry
        self.changed: U32 = reserve(capacity, np.uint32)
        """When each row changed last (`mmap_array.py`). It is written only while datacenters are linked."""
        self._free = FreeRows(capacity, reserve)
        self.used = 0
        """The rows from this number on were never used."""
        self._paged = 0
        """The memory of the rows up to this one was requested."""
        self._grown = 0
        """The number of new rows at the end that the last batch took. The next batch is likely to take as many."""
        self.live = 0
        self.outside: MutableMapping[int, bytes] = {}
        self.outside_bytes = 0
        """The size of the values in `outside`."""
        self._buckets, self._index = make_index(numbers, capacity, reserve, scalars)
        self.frozen: list[FrozenRows] = []
        self.marks: NDArray[np.bool_] | None = None
        """While a whole table is being transferred from another datacenter: the rows that it has not had so far
        (`mark`). In this datacenter's own table: the rows that came from a backup or a copy. Rows after the end of this
        array are not marked."""
        self.over = 0
        """The number of OVER rows."""
        self.sooner: list[I64] | None = None
        """While it is a list, and `changed` is written: the rows whose flow got an earlier deadline."""

    @property
    def counts(self) -> tuple[int, ...]:
        """The numbers that are not in the arrays. With them, another store can continue over the same arrays."""
        return self.used, self.live, self._free.count, self.outside_bytes, *self._index.counts

    @counts.setter
    def counts(self, counts: Sequence[int]) -> None:
        self.used, self.live, self._free.count, self.outside_bytes, *index = counts
        self._index.counts = tuple(index)  # type: ignore[assignment]  # six numbers

    # --- look up

    def find(self, keys: Raw) -> I64:
        """The row of each key; -1 if there is none."""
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
        """The update times of these rows, big endian."""
        times: Raw = _times_of(self.slots)["updated_ms"][rows]
        return times

    def deadlines(self, rows: I64) -> U64:
        """The deadlines of these rows, which must have a flow: Unix ms, or NEVER."""
        deadlines = _deadlines(_times_of(self.slots)["deadline_ms"][rows])
        if self.over:
            deadlines[self.states[rows] == OVER] = _PAST
        return deadlines

    def held(self, first: int, stop: int) -> I64:
        """The rows from `first` to `stop` - 1 that have a flow."""
        states = self.states[first : min(stop, self.used)]
        return np.flatnonzero((states != FREE) & (states != OVER) if self.over else states) + first

    def search(self, first: int, stop: int, patterns: bytes) -> I64:
        """The rows from `first` to `stop` - 1 that have a flow whose key fits a pattern (`native.compiled.search`)."""
        stop = max(first, min(stop, self.used))
        room: I64 = np.empty(stop - first, np.int64)
        found = room[: native.compiled.search(self.keys, self.key_bytes, first, stop, patterns, room)]
        states = self.states[found]
        held: I64 = found[(states != FREE) & (states != OVER)]
        return held

    def ended_over(self, first: int, stop: int) -> I64:
        """The rows from `first` to `stop` - 1 that are OVER."""
        return np.flatnonzero(self.states[first : min(stop, self.used)] == OVER) + first

    def due(self, first: int, stop: int, now_ms: int) -> I64:
        """The rows from `first` to `stop` - 1 whose deadline has passed at `now_ms`. They include OVER rows that are no
        longer needed."""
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

    # --- change

    def put(self, keys: Raw, slots: Raw) -> None:
        """Writes flows whose values fit their slots. If a key occurs more than once, the last value counts."""
        self._write(native.compiled.write_values, keys, slots)

    def _write(self, write: Callable[..., bytes], keys: Raw, values: object) -> I64:
        """Lets a function of `native.compiled` write the values of these keys. Returns their rows."""
        rows = self._rows_for(keys)
        if self.outside or self.over or self.marks is not None:
            self._leave(rows)
        change = self._entry.change
        sooner = write(rows, values, self.slots, self._earliest, self.states, self.changed, change)
        if sooner and self.sooner is not None:
            self.sooner.append(np.frombuffer(sooner, np.int64))
        return rows

    def put_one(self, key: bytes, slot: bytes, deadline_ms: int) -> None:
        """Writes one flow. `put` would need some forty operations of numpy for it, which takes five times as long. Do
        not write a batch with it: if a key occurs twice there, `put` takes one more row for a moment, so the rows would
        differ from those of other nodes."""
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
        """The deadline of a row; 0 if it has no flow."""
        if self.states[row] in {FREE, OVER}:
            return 0
        return int.from_bytes(self.slots[row].tobytes()[:8]) or int(NEVER)

    def _new_row(self) -> int:
        """The row that was freed last, or a new one at the end."""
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
        """Writes flows whose values do not fit their slots. `values` has them by key."""
        starts = b"".join(value[: self.slot_bytes] for value in values.values())
        keys = np.frombuffer(b"".join(values), f"V{self.key_bytes}")
        rows = self._write(native.compiled.write_values, keys, np.frombuffer(starts, f"V{self.slot_bytes}"))
        self.states[rows] = OUTSIDE
        self.outside.update(zip(rows.tolist(), values.values(), strict=True))
        self.outside_bytes += sum(map(len, values.values()))

    def delete(self, rows: I64) -> None:
        """Deletes rows with a flow, each given once."""
        if self.frozen:
            self._remember(rows)
        self._leave(rows)
        self.states[rows] = FREE
        self._index.remove(rows)
        self._free.put(rows)
        self.live -= len(rows)

    def _rows_for(self, keys: Raw) -> I64:
        """The rows of these keys. Missing keys are added, first in the rows that were freed last, then in new ones at
        the end."""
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
        """Marks rows with a flow, each given once, as OVER. Their flows may be written again only by records that are
        newer than these times."""
        if self.frozen:
            self._remember(rows)
        self._forget_outside(rows)
        if self._entry.change is not None:
            self.changed[rows] = self._entry.change
        self.over += int(np.count_nonzero(self.states[rows] != OVER))
        self.states[rows] = OVER
        _times_of(self.slots)["updated_ms"][rows] = updated_ms

    def map_times(self, rows: I64, deadlines: Callable[[U64], U64], updated: Callable[[U64], U64]) -> None:
        """Replaces the two times of these rows by the results of the functions."""
        self._remember(rows)
        times = _times_of(self.slots)
        for name, change in (("deadline_ms", deadlines), ("updated_ms", updated)):
            times[name][rows] = change(times[name][rows].astype(np.uint64))
        self._earliest[rows // BLOCK_ROWS] = 0
        for row in rows[self.states[rows] == OUTSIDE].tolist():
            self.outside[row] = self.slots[row].tobytes()[:16] + self.outside[row][16:]

    def mark(self) -> None:
        """Marks all rows. A row that is written or deleted loses its mark."""
        self.marks = self.states[: self.used] != FREE

    def marked(self, first: int, stop: int) -> I64:
        return np.flatnonzero(() if self.marks is None else self.marks[first:stop]) + first

    def mark_rows(self, rows: I64) -> None:
        """Marks rows that were just written."""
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
        """Removes what belongs to the old content of these rows. A row may be given twice."""
        self._forget_outside(rows)
        self._unmark(rows)
        if self.over:
            self.over -= len(np.unique(rows[self.states[rows] == OVER]))

    def _forget_outside(self, rows: I64) -> None:
        if self.outside:
            for row in rows[self.states[rows] == OUTSIDE].tolist():
                self.outside_bytes -= len(self.outside.pop(row, b""))  # a row may be given twice

    def _ahead(self, stop: int) -> None:
        """For a large table, asks the kernel for the memory of many further rows at once, before they are written.
        Getting it page by page at the first access takes half as long again. The rows before `stop` are written
        next."""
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
        """The size of the flows, counted in the same way on every node (docs/internals/flow-format.md)."""
        row_bytes = self.key_bytes + self.slot_bytes + ROW_BYTES_BESIDE
        return self.live * row_bytes + len(self.outside) * OUTSIDE_BYTES_BESIDE + self.outside_bytes

    def regions(self) -> list[tuple[Raw, int]]:
        """All arrays, each with the number of bytes that may have been written."""
        return [*self.regions_of(self.used), (self._buckets, self._index.pages * PAGE_WORDS * self._buckets.itemsize)]

    def regions_of(self, rows: int) -> list[tuple[Raw, int]]:
        """The arrays without the index, each with the number of bytes that this many rows take."""
        blocks = self._earliest, blocks_of(rows) * self._earliest.itemsize
        arrays: list[Raw] = [self.keys, self.slots, self.states, self.changed, self._free.places]
        return [*((array, rows * array.itemsize) for array in arrays), blocks]

    def give_back(self, step_bytes: int) -> Iterator[int]:
        """Gives the memory of a store that is no longer used back to the kernel, in steps. Freeing a gigabyte at once
        would stop all threads for a fifth of a second. Yields the bytes of each step."""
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
        """Adds rows of a snapshot, in order, to a store that is not used yet. Raises ValueError if they are invalid."""
        count = len(piece.states)
        stop = piece.first + count
        if piece.first != self.used or stop > len(self.states):
            raise ValueError(f"rows {piece.first} to {stop} do not follow row {self.used}")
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
            raise ValueError("a key stands twice")
        self.live += len(rows)

    def load_free(self, rows: NDArray[np.uint32]) -> None:
        """Adds the free rows of a snapshot. The row that was freed last is the last one. Raises ValueError if they are
        invalid."""
        if (rows >= self.used).any() or self.states[rows].any():
            raise ValueError("a row is said to be free that is not")
        self._free.put(rows)

    def load_marks(self, first: int, marks: NDArray[np.bool_]) -> None:
        """Adds marks of a snapshot, from row `first` on. Raises ValueError if they are invalid."""
        if self.marks is None:
            self.marks = np.zeros(self.used, np.bool_)
        marked = np.flatnonzero(marks) + first
        if not marked.size or marked[-1] >= self.used or not self.states[marked].all():
            raise ValueError("a row is said to be marked that has no flow")
        self.marks[marked] = True

    def check_loaded(self) -> None:
        """Raises ValueError if the numbers of used and free rows do not add up."""
        free = self._free.all
        if self.live + len(free) != self.used or len(np.unique(free)) != len(free):
            raise ValueError(f"{self.live} rows with flows and {len(free)} free ones are not {self.used}")


class FrozenRows:
    """The rows of a store as they were at one moment, for snapshots and digests. The caller of a method holds the
    machine's lock.

    A freeze copies nothing when it begins. Before a frozen row is written for the first time, its content is copied to
    the end of separate arrays. At the row's own place in such an array, each copy could cost a whole page of memory
    when rows all over a table are written. Nothing has to be merged when the freeze ends.
    """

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
        """For each row, the place of its copy in the arrays below, counted from 1; 0: the row has not changed."""
        self._kept = 0
        """The number of copies."""
        self._states: States = _room(store.used, np.uint8)
        self._keys: Raw = _room(store.used, store.keys.dtype)
        self._slots: Raw = _room(store.used, store.slots.dtype)
        self._changed: U32 = _room(store.used, np.uint32)
        self._outside: dict[int, bytes] = {}
        self._marks = store.marks
        """The marks of the store, which change with its rows …"""
        self._marked: NDArray[np.bool_] = _room(0 if store.marks is None else store.used, np.bool_)
        """… and the marks of the copied rows, as they were."""
        self.passed = 0
        """Rows before this one are not read any more."""

    @property
    def _copies(self) -> tuple[Raw, ...]:
        return self._states, self._keys, self._slots, self._changed

    def remember(self, rows: I64) -> None:
        """Copies these rows, which are about to be written."""
        store = self._store
        if self._marks is not None or store.outside:
            self._remember_beside(rows[(rows < self.used) & (rows >= self.passed)])
        arrays: tuple[Raw, ...] = (store.states, store.keys, store.slots, store.changed)
        self._kept = native.compiled.save_rows(rows, self._places, self.passed, self._kept, arrays, self._copies)

    def _remember_beside(self, rows: I64) -> None:
        """Remembers what these rows have beside the arrays, unless they were remembered before."""
        store, rows = self._store, rows[self._places[rows] == 0]
        if self._marks is not None:
            inside = rows[rows < len(self._marks)]
            self._marked[inside] = self._marks[inside]
        if store.outside:
            for row in rows[store.states[rows] == OUTSIDE].tolist():
                self._outside[row] = store.outside[row]

    def _recall(self, places: U32, arrays: tuple[Raw, ...]) -> None:
        """Puts the copies at `places` into `arrays`, over the present content."""
        native.compiled.restore_rows(places, self._kept, self._copies, arrays)

    def piece(self, first: int, stop: int) -> Piece:
        """Rows `first` to `stop` - 1, with keys and slots only for those that had a flow. The arrays may be the store's
        own, so copy them before the lock is released."""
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
        """The rows before `stop` were read for the last time, so changes to them need no copy any more."""
        if self._marks is None:  # otherwise their marks are still to be read
            self.passed = stop

    def marks(self, first: int, stop: int) -> NDArray[np.bool_]:
        """Which of the rows `first` to `stop` - 1 were marked."""
        marks = np.zeros(min(stop, self.used) - first, np.bool_)
        if self._marks is not None:
            now = self._marks[first:stop]
            marks[: len(now)] = now
            changed = np.flatnonzero(self._places[first : first + len(marks)])
            marks[changed] = self._marked[changed + first]
        return marks

    def close(self) -> None:
        """Ends the freeze. The copies are freed with the last reference to this object."""
        self._store.frozen = [held for held in self._store.frozen if held is not self]


def _room(rows: int, dtype: DTypeLike) -> NDArray[Any]:
    """An array of zeros. A small one comes from numpy: there may be a thousand small tables, and asking the kernel for
    memory takes longer than writing them."""
    if rows <= _SMALL_ROWS:
        return np.zeros(rows, dtype)
    room = reserve(rows, dtype)
    large_pages(room, _SMALL_BYTES)
    return room


@cache
def _beginning(slot_bytes: int) -> np.dtype[Any]:
    """The layout of the beginning of a slot of this width."""
    names = ["deadline_ms", "updated_ms"]
    return np.dtype({"names": names, "formats": [">u8", ">u8"], "offsets": [0, 8], "itemsize": slot_bytes})


def _times_of(slots: Raw) -> Raw:
    return slots.view(_beginning(slots.dtype.itemsize))


def last_of(keys: Raw) -> I64:
    """The number of the last occurrence of each key."""
    # A dict keeps the last of equal keys, and is faster here than any way of sorting them.
    return np.fromiter(dict(zip(keys.tolist(), range(len(keys)), strict=True)).values(), np.int64)


def deadlines_of(slots: Raw) -> U64:
    """The deadlines at the beginning of these values. A 0 becomes NEVER."""
    return _deadlines(_times_of(slots)["deadline_ms"])


def _deadlines(stated: NDArray[Any]) -> U64:
    deadlines: U64 = stated.astype(np.uint64)
    deadlines -= np.uint64(1)  # 0, which means no deadline, wraps around to the greatest number
    ended = deadlines != NEVER
    np.add(deadlines, np.uint64(1), out=deadlines, where=ended)
    return deadlines
