"""File format of a shared flow table: a header, a *manifest* for each of the two buffers, and extents that hold the
arrays of the row stores.

Address space is reserved for the largest possible table, as in `tables/mmap_array.py`, but the file is sparse and uses
memory only where it has been written. Memory is allocated before each write (`FileExtent.allocate_range`), because
writing to a mapping on a full file system would kill the process. If an allocation fails during an update, the standby
buffer becomes unusable but the active buffer is unaffected.

The last word of the header holds the generation of the update in progress. Updates alternate between the buffers, so
the data that a reader sees at generation N stays valid until update N + 2 begins.

A manifest holds, as JSON, the counters of a buffer that are not stored in its arrays (`RowStore.counts`). It is written
while the other buffer is active."""

from __future__ import annotations

import json
import mmap
import os
import secrets
import struct
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import numpy as np
from numpy.typing import DTypeLike, NDArray

from rocinante.client.mirror.shared.header import TURNS, fence
from rocinante.errors import ResourceExhausted
from rocinante.flows.batch import SLOT_BYTES
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, MIB
from rocinante.tables.bounds import FLOW_OUTSIDE_BYTES_MAX
from rocinante.tables.flow_rows import ROWS_MAX, FlowRows
from rocinante.tables.mmap_array import I64, PAGE_ROWS, PAGE_WORDS, reserve
from rocinante.tables.rows import ROW_BYTES_BESIDE

Raw = NDArray[Any]
_ARRAY_ALIGN_BYTES: Final = 4096
_ROWS_AHEAD_MIN: Final = 1024
_AHEAD_SHARE: Final = 8
"""Memory is preallocated for the current row count divided by this value, and for at least `_PREALLOCATE_ROWS_MIN`
rows."""
_HEAP_AHEAD_BYTES: Final = MIB
_LENGTH_BITS: Final = 16


def row_bytes(key_bytes: int) -> int:
    """Estimates the memory that one flow with this key length uses in one buffer."""
    return key_bytes + SLOT_BYTES[key_bytes] + ROW_BYTES_BESIDE


class NoRoom(ResourceExhausted):
    """The shared table's file or file system is out of space, although the caller's `bytes_max` has not been
    reached."""


class Extent:
    """A region of the shared table file that holds arrays, in the order in which they are reserved."""

    def __init__(self, space: mmap.mmap | None, heap_bytes: int, allocate: Callable[[int, int], None]) -> None:
        self.space, self.heap_bytes, self._allocate = space, heap_bytes, allocate
        self._begins = 0 if space is None else _address(np.frombuffer(space, np.uint8, 1))
        self.end = 0

    def _place(self, size: int) -> int:
        place, self.end = self.end, self.end + -(-size // _ARRAY_ALIGN_BYTES) * _ARRAY_ALIGN_BYTES
        return place

    def place_of(self, array: Raw) -> int:
        """Returns the byte offset of an array, or of a slice of one, within the extent."""
        return _address(array) - self._begins

    def reserve(self, items: int, dtype: DTypeLike) -> NDArray[Any]:
        """Reserves address space for an array in the extent, like the equivalent function in `tables/mmap_array.py`."""
        kind = np.dtype(dtype)
        assert self.space is not None
        return np.frombuffer(self.space, kind, items, self._place(items * kind.itemsize))

    def need(self, array: Raw, first: int, stop: int) -> None:
        """Allocates memory for a byte range of an array before it is written. Raises SharedMemoryFull."""
        if stop > first:
            self._allocate(self.place_of(array) + first, stop - first)


def _address(array: Raw) -> int:
    address: int = array.__array_interface__["data"][0]
    return address


class Places(NamedTuple):
    """Byte offsets of a row store's arrays within its extent."""

    keys: int
    slots: int
    states: int
    buckets: int


class Layout(NamedTuple):
    """The fixed location of a row store in the shared file. It lets single-flow lookups avoid creating a store object
    for each table version."""

    space: mmap.mmap
    places: Places
    secrets: bytes
    """Secret keys of the hash index's hash function."""
    indexed: tuple[Raw, Raw]
    """The key array and the bucket array of the hash index."""


class SharedRows(FlowRows):
    """A flow row store whose arrays live in an extent of the shared table file."""
    __slots__ = ("_room", "_scalars", "extent", "number", "values_outside")

    def __init__(self, key_bytes: int, number: int, extent: Extent, capacity: int, scalars: Sequence[int]) -> None:
        """Creates a row store in `extent`, whose extent number is `number`."""
        super().__init__(key_bytes, capacity, extent.reserve, scalars)
        self.number, self.extent, self._scalars = number, extent, scalars
        self.outside = self.values_outside = Values(extent, capacity)
        self._room = 0
        """Number of rows for which file memory has been allocated."""

    @property
    def all_counts(self) -> tuple[int, ...]:
        """The counters of the overflow values, followed by the row store's `counts`."""
        return *self.values_outside.counts, *self.counts

    @all_counts.setter
    def all_counts(self, counts: Sequence[int]) -> None:
        of_values = len(self.values_outside.counts)
        self.values_outside.counts = counts[:of_values]
        self.counts = counts[of_values:]

    @property
    def layout(self) -> Layout:
        assert self.extent.space is not None
        secrets = np.array(self._scalars, np.uint64).tobytes()
        arrays = (self.keys, self.slots, self.states, self._buckets)
        places = Places(*map(self.extent.place_of, arrays))
        return Layout(self.extent.space, places, secrets, (self.keys, self._buckets))

    def begin(self) -> None:
        """Allocates the initial memory that the store needs before any write. Raises SharedMemoryFull."""
        self._need(min(max(self.used, 1), len(self.states)))

    def _ahead(self, stop: int) -> None:
        """Does nothing, because `_allocate_row_memory` already preallocates memory."""

    def _new_row(self) -> int:
        if not self._free.count and self.used >= self._room:
            self._need(self.used + 1)
        return super()._new_row()

    def _rows_for(self, keys: Raw) -> I64:
        if self.used + len(keys) > self._room:
            self._need(min(self.used + len(keys), len(self.states)))
        try:
            return super()._rows_for(keys)
        except IndexError:  # the store's capacity is exceeded
            raise self._no_room() from None

    def _no_room(self) -> NoRoom:
        return NoRoom(f"the shared table file is limited to {len(self.states)} flows: increase bytes_max or narrow the selection")

    def _need(self, rows: int) -> None:
        if rows > len(self.states):
            raise self._no_room()
        rows = min(rows + max(rows // _AHEAD_SHARE, _ROWS_AHEAD_MIN), len(self.states))
        for (array, there), (_, wanted) in zip(self.regions_of(self._room), self.regions_of(rows), strict=True):
            self.extent.need(array, there, wanted)
        self.extent.need(self._buckets, _index_bytes(self._room) if self._room else 0, _index_bytes(rows))
        self._room = rows

    def copy(self, other: SharedRows) -> None:
        self.all_counts = other.all_counts
        self._need(self.used)
        for (here, size), (there, _) in zip(self.all_regions(), other.all_regions(), strict=True):
            if size:
                self.extent.need(here, 0, size)
                here.view(np.uint8)[:size] = there.view(np.uint8)[:size]

    def all_regions(self) -> list[tuple[Raw, int]]:
        return [*self.regions(), *self.values_outside.regions()]


def _index_bytes(rows: int) -> int:
    """Returns the size of the hash index for this many rows, with one page more than it strictly needs."""
    return (rows // PAGE_ROWS + 2) * PAGE_WORDS * 4


class Values(MutableMapping[int, bytes]):
    """Maps row numbers to values that do not fit in their slots. Values are appended to a heap, which is compacted when
    deleted values make up more than half of it."""

    def __init__(self, extent: Extent, capacity: int) -> None:
        self._extent = extent
        self._starts: NDArray[np.uint64] = extent.reserve(capacity, np.uint64)
        """Packed heap offset and length of each row's value, or 0 if the row has none."""
        self._heap: NDArray[np.uint8] = extent.reserve(extent.heap_bytes, np.uint8)
        self._count = self._rows = self._end = self._gone = 0
        """The number of values, one past the highest row that ever had a value, the heap bytes written, and the heap
        bytes of deleted values."""
        self._room = self._heap_room = 0

    @property
    def counts(self) -> tuple[int, ...]:
        return self._count, self._rows, self._end, self._gone

    @counts.setter
    def counts(self, counts: Sequence[int]) -> None:
        self._count, self._rows, self._end, self._gone = counts

    def regions(self) -> list[tuple[Raw, int]]:
        return [(self._starts, 8 * self._rows), (self._heap, self._end)]

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        rows: list[int] = np.flatnonzero(self._starts[: self._rows]).tolist()
        return iter(rows)

    def __getitem__(self, row: int) -> bytes:
        place = int(self._starts[row]) if row < self._rows else 0
        if not place:
            raise KeyError(row)
        start = place >> _LENGTH_BITS
        return self._heap[start : start + (place & (1 << _LENGTH_BITS) - 1)].tobytes()

    def __setitem__(self, row: int, value: bytes) -> None:
        if row in self:
            del self[row]
        self._need(row, len(value))
        self._heap[self._end : self._end + len(value)] = np.frombuffer(value, np.uint8)
        self._starts[row] = self._end << _LENGTH_BITS | len(value)
        self._end += len(value)
        self._count += 1

    def __delitem__(self, row: int) -> None:
        self._gone += len(self[row])
        self._starts[row] = 0
        self._count -= 1

    def _need(self, row: int, size: int) -> None:
        if self._gone > max(_HEAP_AHEAD_BYTES, self._end // 2):
            self._write_anew()
        if row >= self._room:
            room = min(row + max(row // _AHEAD_SHARE, _ROWS_AHEAD_MIN), len(self._starts))
            self._extent.need(self._starts, 8 * self._room, 8 * room)
            self._room = room
        if self._end + size > self._heap_room:
            if self._end + size > len(self._heap):
                raise NoRoom(f"backend names and application data exceed {len(self._heap)} bytes: increase bytes_max or narrow the selection")
            room = min(self._end + size + _HEAP_AHEAD_BYTES, len(self._heap))
            self._extent.need(self._heap, self._heap_room, room)
            self._heap_room = room
        self._rows = max(self._rows, row + 1)

    def _write_anew(self) -> None:
        there = list(self.items())
        self._end = self._gone = 0
        for row, value in there:
            self._heap[self._end : self._end + len(value)] = np.frombuffer(value, np.uint8)
            self._starts[row] = self._end << _LENGTH_BITS | len(value)
            self._end += len(value)


_LENGTH: Final = struct.Struct("=I")
_PLATE_BYTES: Final = 64 * 1024
"""Size of a manifest, enough for 64 datacenters with one row store per address family. Also a multiple of every
platform's page size, as mmap requires."""
_EXTENTS_AT: Final = 3 * _PLATE_BYTES
_BEGUN: Final = _PLATE_BYTES // 8 - 1
"""Index of the last header word, which holds the generation of the update in progress."""
_SIDES: Final = 2


class StorePlate(NamedTuple):
    """Manifest entry that describes one row store of a buffer."""

    number: int
    """The number of the extent that holds the store."""
    key_bytes: int
    origin: str | None
    """The datacenter whose flows the store holds. None if the store is empty and can be reused for keys of the same
    length."""
    counts: Sequence[int]


class Plate(NamedTuple):
    """The log index and row stores of one buffer of a shared table."""
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    stores: list[StorePlate]


class TableFile:
    """The memory-mapped file that holds both buffers of a shared flow table."""
    def __init__(self, path: Path, *, writes: bool) -> None:
        """Opens an existing table file. Raises OSError or ValueError."""
        self.path = path
        self._file = path.open("r+b" if writes else "rb", buffering=0)
        self._protection = mmap.PROT_READ | (mmap.PROT_WRITE if writes else 0)
        self._begin = mmap.mmap(self._file.fileno(), _EXTENTS_AT, prot=self._protection)
        self._words = memoryview(self._begin).cast("Q")
        about = json.loads(self._text(0))
        self._capacity, self._heap_bytes = about["capacity"], about["heap_bytes"]
        self._scalars = {int(width): scalars for width, scalars in about["scalars"].items()}
        self._extent_bytes = _extent_bytes(self._capacity, self._heap_bytes)
        self._spaces: dict[int, mmap.mmap] = {}
        self._layouts: dict[tuple[int, int], Layout] = {}

    @classmethod
    def create(cls, path: Path, bytes_max: int) -> Self:
        """Creates an empty table file sized for a memory limit of `bytes_max`. Raises SharedMemoryFull or OSError."""
        capacity = min(ROWS_MAX, bytes_max // (_SIDES * min(map(row_bytes, SLOT_BYTES))) + 2 * FLOW_BATCH_RECORDS_MAX)
        about = {
            "capacity": capacity,
            "heap_bytes": min(bytes_max // _SIDES, FLOW_OUTSIDE_BYTES_MAX) + 2 * FLOW_BATCH_BYTES_MAX,
            "scalars": {width: [secrets.randbits(64) for _ in range(width // 4)] for width in SLOT_BYTES},
        }
        text = json.dumps(about).encode()
        with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600), "r+b") as file:
            _allocate(file.fileno(), 0, _EXTENTS_AT, path)
            file.write(_LENGTH.pack(len(text)) + text)
        return cls(path, writes=True)

    def _text(self, number: int) -> bytes:
        first = number * _PLATE_BYTES
        (length,) = _LENGTH.unpack_from(self._begin, first)
        return self._begin[first + _LENGTH.size : first + _LENGTH.size + min(length, _PLATE_BYTES)]

    @property
    def size_bytes(self) -> int:
        return 512 * os.fstat(self._file.fileno()).st_blocks

    # --- manifests

    def begin(self, turn: int) -> None:
        """Announces the start of an update, which invalidates reads from the buffer that it modifies."""
        self._words[_BEGUN] = turn
        fence()

    def is_whole(self, version: int) -> bool:
        """Returns whether the buffer that was active at `version` has stayed unmodified, so that the data read from it
        so far is valid."""
        return fence() and (self._words[_BEGUN] - version) & TURNS < _SIDES

    def plate(self, side: int) -> Plate:
        """Reads the manifest of a buffer. May raise ValueError or other errors if it is being written concurrently."""
        index, stores = json.loads(self._text(1 + side))
        return Plate(index, [StorePlate(*store) for store in stores])

    def write_plate(self, side: int, plate: Plate) -> None:
        text = json.dumps(plate).encode()
        if len(text) > _PLATE_BYTES - _LENGTH.size:
            raise NoRoom(f"too many datacenters for a shared mirror: {len(plate.stores)} row stores do not fit in its manifest")
        first = (1 + side) * _PLATE_BYTES
        self._begin[first + _LENGTH.size : first + _LENGTH.size + len(text)] = text
        _LENGTH.pack_into(self._begin, first, len(text))

    # --- row stores

    def store(self, number: int, side: int, key_bytes: int) -> SharedRows:
        """Returns the row store in an extent of a buffer, without loading its counters."""
        return SharedRows(key_bytes, number, self._extent(number, side), self._capacity, self._scalars[key_bytes])

    def layout(self, number: int, side: int, key_bytes: int) -> Layout:
        found = self._layouts.get((number, side))
        if found is None:
            found = self._layouts[number, side] = self.store(number, side, key_bytes).layout
        return found

    def _extent(self, number: int, side: int) -> Extent:
        place = _SIDES * number + side
        first = _EXTENTS_AT + place * self._extent_bytes
        space = self._spaces.get(place)
        if space is None:
            descriptor = self._file.fileno()
            if os.fstat(descriptor).st_size < first + self._extent_bytes:
                os.ftruncate(descriptor, first + self._extent_bytes)
            space = mmap.mmap(descriptor, self._extent_bytes, prot=self._protection, offset=first)
            self._spaces[place] = space
        return Extent(
            space, self._heap_bytes, lambda at, size: _allocate(self._file.fileno(), first + at, size, self.path)
        )


def _allocate(descriptor: int, first: int, size: int, path: Path) -> None:
    try:
        os.posix_fallocate(descriptor, first, size)
    except OSError as error:
        raise NoRoom(
            f"not enough space for the shared mirror in {path.parent.parent} ({error.strerror}): enlarge it (docker run --shm-size) or use another directory (shared=DIRECTORY)"
        ) from error


class _Measure(Extent):
    """A fake extent that only measures the space that a row store needs."""

    def reserve(self, items: int, dtype: DTypeLike) -> NDArray[Any]:
        self._place(items * np.dtype(dtype).itemsize)
        return reserve(items, dtype)


@cache
def _extent_bytes(capacity: int, heap_bytes: int) -> int:
    """Returns the extent size needed by the largest row store, including its overflow values."""
    largest = 0
    for key_bytes in SLOT_BYTES:
        extent = _Measure(None, heap_bytes, lambda _first, _size: None)
        SharedRows(key_bytes, 0, extent, capacity, [1] * (key_bytes // 4))
        largest = max(largest, extent.end)
    return -(-largest // _PLATE_BYTES) * _PLATE_BYTES
