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

import json
import mmap
import os
import secrets
import struct
import weakref
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import numpy as np
from numpy.typing import DTypeLike, NDArray

from rocinante.client.mirror.shared.header import GENERATION_MASK, memory_barrier
from rocinante.errors import ResourceExhausted
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, MIB
from rocinante.tables.constants import FLOW_OVERFLOW_BYTES_MAX
from rocinante.tables.flow_rows import ROWS_MAX, FlowRowStore
from rocinante.tables.index import estimate_index_bytes
from rocinante.tables.mmap_array import I64, reserve_array
from rocinante.tables.rows import ROW_OVERHEAD_BYTES

RawArray = NDArray[Any]
_ARRAY_ALIGN_BYTES: Final = 4096
_PREALLOCATE_ROWS_MIN: Final = 1024
_PREALLOCATE_DIVISOR: Final = 8
"""Memory is preallocated for the current row count divided by this value, and for at least `_PREALLOCATE_ROWS_MIN`
rows."""
_HEAP_PREALLOCATE_BYTES: Final = MIB
_LENGTH_BITS: Final = 16


def estimate_row_bytes(key_bytes: int) -> int:
    """Estimates the memory that one flow with this key length uses in one buffer."""
    return key_bytes + SLOT_BYTES[key_bytes] + ROW_OVERHEAD_BYTES


class SharedMemoryFull(ResourceExhausted):
    """The shared table's file or file system is out of space, although the caller's `bytes_max` has not been
    reached."""


class FileExtent:
    """A region of the shared table file that holds arrays, in the order in which they are reserved."""

    def __init__(self, mapping: mmap.mmap | None, heap_bytes: int, allocate: Callable[[int, int], None]) -> None:
        self.mapping = mapping
        self.heap_bytes = heap_bytes
        self._allocate = allocate
        self._base_address = 0 if mapping is None else _get_array_address(np.frombuffer(mapping, np.uint8, 1))
        self.end = 0

    def _reserve_bytes(self, size: int) -> int:
        offset, self.end = self.end, self.end + -(-size // _ARRAY_ALIGN_BYTES) * _ARRAY_ALIGN_BYTES
        return offset

    def get_offset(self, array: RawArray) -> int:
        """Returns the byte offset of an array, or of a slice of one, within the extent."""
        return _get_array_address(array) - self._base_address

    def reserve(self, items: int, dtype: DTypeLike) -> NDArray[Any]:
        """Reserves address space for an array in the extent, like the equivalent function in `tables/mmap_array.py`."""
        item_type = np.dtype(dtype)
        assert self.mapping is not None
        return np.frombuffer(self.mapping, item_type, items, self._reserve_bytes(items * item_type.itemsize))

    def allocate_range(self, array: RawArray, start: int, stop: int) -> None:
        """Allocates memory for a byte range of an array before it is written. Raises SharedMemoryFull."""
        if stop > start:
            self._allocate(self.get_offset(array) + start, stop - start)


def _get_array_address(array: RawArray) -> int:
    address: int = array.__array_interface__["data"][0]
    return address


class ArrayOffsets(NamedTuple):
    """Byte offsets of a row store's arrays within its extent."""

    keys: int
    slots: int
    states: int
    buckets: int


class RowStoreLayout(NamedTuple):
    """The fixed location of a row store in the shared file. It lets single-flow lookups avoid creating a store object
    for each table version."""

    mapping: mmap.mmap
    offsets: ArrayOffsets
    secrets: bytes
    """Secret keys of the hash index's hash function."""
    index_arrays: tuple[RawArray, RawArray]
    """The key array and the bucket array of the hash index."""


class SharedRowStore(FlowRowStore):
    """A flow row store whose arrays live in an extent of the shared table file."""

    __slots__ = ("_allocated_rows", "_hash_secrets", "extent", "number", "overflow_values")

    def __init__(
        self, key_bytes: int, number: int, extent: FileExtent, capacity: int, hash_secrets: Sequence[int]
    ) -> None:
        """Creates a row store in `extent`, whose extent number is `number`."""
        super().__init__(key_bytes, capacity, extent.reserve, hash_secrets)
        self.number = number
        self.extent = extent
        self._hash_secrets = hash_secrets
        self.overflow = self.overflow_values = OverflowHeap(extent, capacity)
        self._allocated_rows = 0
        """Number of rows for which file memory has been allocated."""

    @property
    def all_counts(self) -> tuple[int, ...]:
        """The store's size counters as saved in the shared file: those of the heap for oversized values, followed by
        the row store's `counts`."""
        return *self.overflow_values.counts, *self.counts

    @all_counts.setter
    def all_counts(self, counts: Sequence[int]) -> None:
        overflow_count = len(self.overflow_values.counts)
        self.overflow_values.counts = counts[:overflow_count]
        self.counts = counts[overflow_count:]

    @property
    def layout(self) -> RowStoreLayout:
        assert self.extent.mapping is not None
        secrets = np.array(self._hash_secrets, np.uint64).tobytes()
        arrays = (self.keys, self.slots, self.states, self._buckets)
        offsets = ArrayOffsets(*map(self.extent.get_offset, arrays))
        return RowStoreLayout(self.extent.mapping, offsets, secrets, (self.keys, self._buckets))

    def allocate_initial_memory(self) -> None:
        """Allocates the initial memory that the store needs before any write. Raises SharedMemoryFull."""
        self._allocate_row_memory(min(max(self.used, 1), len(self.states)))

    def _prefault(self, stop: int) -> None:
        """Does nothing, because `_allocate_row_memory` already preallocates memory."""

    def _find_or_allocate_rows(self, keys: RawArray) -> I64:
        if self.used + len(keys) > self._allocated_rows:
            self._allocate_row_memory(min(self.used + len(keys), len(self.states)))
        try:
            return super()._find_or_allocate_rows(keys)
        except IndexError:  # the store's capacity is exceeded
            raise self._make_capacity_error() from None

    def _make_capacity_error(self) -> SharedMemoryFull:
        return SharedMemoryFull(
            f"the shared table file is limited to {len(self.states)} flows: increase bytes_max or narrow the selection"
        )

    def _allocate_row_memory(self, rows: int) -> None:
        if rows > len(self.states):
            raise self._make_capacity_error()
        rows = min(rows + max(rows // _PREALLOCATE_DIVISOR, _PREALLOCATE_ROWS_MIN), len(self.states))
        for (array, allocated_bytes), (_, required_bytes) in zip(
            self.get_row_regions(self._allocated_rows), self.get_row_regions(rows), strict=True
        ):
            self.extent.allocate_range(array, allocated_bytes, required_bytes)
        self.extent.allocate_range(
            self._buckets,
            estimate_index_bytes(self._allocated_rows) if self._allocated_rows else 0,
            estimate_index_bytes(rows),
        )
        self._allocated_rows = rows

    def copy_from(self, other: SharedRowStore) -> None:
        self.all_counts = other.all_counts
        self._allocate_row_memory(self.used)
        for (target, size), (source, _) in zip(
            self.get_all_memory_regions(), other.get_all_memory_regions(), strict=True
        ):
            if size:
                self.extent.allocate_range(target, 0, size)
                target.view(np.uint8)[:size] = source.view(np.uint8)[:size]

    def get_all_memory_regions(self) -> list[tuple[RawArray, int]]:
        return [*self.get_memory_regions(), *self.overflow_values.get_memory_regions()]


class OverflowHeap(MutableMapping[int, bytes]):
    """Maps row numbers to values that do not fit in their slots. Values are appended to a heap, which is compacted when
    deleted values make up more than half of it."""

    def __init__(self, extent: FileExtent, capacity: int) -> None:
        self._extent = extent
        self._locations: NDArray[np.uint64] = extent.reserve(capacity, np.uint64)
        """Packed heap offset and length of each row's value, or 0 if the row has none."""
        self._heap: NDArray[np.uint8] = extent.reserve(extent.heap_bytes, np.uint8)
        self._count = self._row_limit = self._heap_end = self._deleted_bytes = 0
        """The number of values, one past the highest row that ever had a value, the heap bytes written, and the heap
        bytes of deleted values."""
        self._allocated_rows = self._allocated_heap_bytes = 0

    @property
    def counts(self) -> tuple[int, ...]:
        """The heap's size counters: number of values, row limit, end offset and deleted bytes."""
        return self._count, self._row_limit, self._heap_end, self._deleted_bytes

    @counts.setter
    def counts(self, counts: Sequence[int]) -> None:
        self._count, self._row_limit, self._heap_end, self._deleted_bytes = counts

    def get_memory_regions(self) -> list[tuple[RawArray, int]]:
        return [(self._locations, 8 * self._row_limit), (self._heap, self._heap_end)]

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        rows: list[int] = np.flatnonzero(self._locations[: self._row_limit]).tolist()
        return iter(rows)

    def __getitem__(self, row: int) -> bytes:
        location = int(self._locations[row]) if row < self._row_limit else 0
        if not location:
            raise KeyError(row)
        start = location >> _LENGTH_BITS
        return self._heap[start : start + (location & (1 << _LENGTH_BITS) - 1)].tobytes()

    def __setitem__(self, row: int, value: bytes) -> None:
        if row in self:
            del self[row]
        self._allocate_value_memory(row, len(value))
        self._heap[self._heap_end : self._heap_end + len(value)] = np.frombuffer(value, np.uint8)
        self._locations[row] = self._heap_end << _LENGTH_BITS | len(value)
        self._heap_end += len(value)
        self._count += 1

    def __delitem__(self, row: int) -> None:
        self._deleted_bytes += len(self[row])
        self._locations[row] = 0
        self._count -= 1

    def _allocate_value_memory(self, row: int, size: int) -> None:
        if self._deleted_bytes > max(_HEAP_PREALLOCATE_BYTES, self._heap_end // 2):
            self._compact_heap()
        if row >= self._allocated_rows:
            new_limit = min(row + max(row // _PREALLOCATE_DIVISOR, _PREALLOCATE_ROWS_MIN), len(self._locations))
            self._extent.allocate_range(self._locations, 8 * self._allocated_rows, 8 * new_limit)
            self._allocated_rows = new_limit
        if self._heap_end + size > self._allocated_heap_bytes:
            if self._heap_end + size > len(self._heap):
                raise SharedMemoryFull(
                    f"backend names and application data exceed {len(self._heap)} bytes: "
                    "increase bytes_max or narrow the selection"
                )
            new_limit = min(self._heap_end + size + _HEAP_PREALLOCATE_BYTES, len(self._heap))
            self._extent.allocate_range(self._heap, self._allocated_heap_bytes, new_limit)
            self._allocated_heap_bytes = new_limit
        self._row_limit = max(self._row_limit, row + 1)

    def _compact_heap(self) -> None:
        live_values = list(self.items())
        self._heap_end = self._deleted_bytes = 0
        for row, value in live_values:
            self._heap[self._heap_end : self._heap_end + len(value)] = np.frombuffer(value, np.uint8)
            self._locations[row] = self._heap_end << _LENGTH_BITS | len(value)
            self._heap_end += len(value)


_LENGTH_PREFIX: Final = struct.Struct("=I")
_MANIFEST_BYTES: Final = 64 * 1024
"""Size of a manifest, enough for 64 datacenters with one row store per address family. Also a multiple of every
platform's page size, as mmap requires."""
_EXTENTS_OFFSET: Final = 3 * _MANIFEST_BYTES
_UPDATE_GENERATION_WORD: Final = _MANIFEST_BYTES // 8 - 1
"""Index of the last header word, which holds the generation of the update in progress."""
_BUFFER_COUNT: Final = 2


class StoreManifest(NamedTuple):
    """The metadata that the shared file holds for one row store: its number, key length, datacenter and size
    counters."""

    number: int
    """The number of the extent that holds the store."""
    key_bytes: int
    origin: str | None
    """The datacenter whose flows the store holds. None if the store is empty and can be reused for keys of the same
    length."""
    counts: Sequence[int]


class BufferManifest(NamedTuple):
    """The log index and row stores of one buffer of a shared table."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    stores: list[StoreManifest]


class SharedTableFile:
    """The memory-mapped file that holds both buffers of a shared flow table."""

    def __init__(self, path: Path, *, writable: bool) -> None:
        """Opens an existing table file. Raises OSError or ValueError."""
        self.path = path
        self._file = path.open("r+b" if writable else "rb", buffering=0)
        weakref.finalize(self, self._file.close)  # a lock-free read may still use the file after its mirror has closed
        self._protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
        self._metadata_mapping = mmap.mmap(self._file.fileno(), _EXTENTS_OFFSET, prot=self._protection)
        self._words = memoryview(self._metadata_mapping).cast("Q")
        metadata = json.loads(self._read_metadata_section(0))
        self._capacity, self._heap_bytes = metadata["capacity"], metadata["heap_bytes"]
        self._hash_secrets = {int(width): hash_secrets for width, hash_secrets in metadata["scalars"].items()}
        self._extent_bytes = _compute_extent_bytes(self._capacity, self._heap_bytes)
        self._mappings: dict[int, mmap.mmap] = {}
        self._layouts: dict[tuple[int, int], RowStoreLayout] = {}

    @classmethod
    def create(cls, path: Path, bytes_max: int) -> Self:
        """Creates an empty table file sized for a memory limit of `bytes_max`. Raises SharedMemoryFull or OSError."""
        capacity = min(
            ROWS_MAX,
            bytes_max // (_BUFFER_COUNT * min(map(estimate_row_bytes, SLOT_BYTES))) + 2 * FLOW_BATCH_RECORDS_MAX,
        )
        metadata = {
            "capacity": capacity,
            "heap_bytes": min(bytes_max // _BUFFER_COUNT, FLOW_OVERFLOW_BYTES_MAX) + 2 * FLOW_BATCH_BYTES_MAX,
            "scalars": {width: [secrets.randbits(64) for _ in range(width // 4)] for width in SLOT_BYTES},
        }
        text = json.dumps(metadata).encode()
        with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600), "r+b") as file:
            _allocate_file_range(file.fileno(), 0, _EXTENTS_OFFSET, path)
            file.write(_LENGTH_PREFIX.pack(len(text)) + text)
        return cls(path, writable=True)

    def _read_metadata_section(self, number: int) -> bytes:
        start = number * _MANIFEST_BYTES
        (length,) = _LENGTH_PREFIX.unpack_from(self._metadata_mapping, start)
        return self._metadata_mapping[
            start + _LENGTH_PREFIX.size : start + _LENGTH_PREFIX.size + min(length, _MANIFEST_BYTES)
        ]

    @property
    def size_bytes(self) -> int:
        return 512 * os.fstat(self._file.fileno()).st_blocks

    # --- manifests

    def begin_update(self, generation: int) -> None:
        """Announces the start of an update, which invalidates reads from the buffer that it modifies."""
        self._words[_UPDATE_GENERATION_WORD] = generation
        memory_barrier()

    def is_consistent(self, version: int) -> bool:
        """Returns whether the buffer that was active at `version` has stayed unmodified, so that the data read from it
        so far is valid."""
        return memory_barrier() and (self._words[_UPDATE_GENERATION_WORD] - version) & GENERATION_MASK < _BUFFER_COUNT

    def read_manifest(self, buffer_id: int) -> BufferManifest:
        """Reads the manifest of a buffer. May raise ValueError or other errors if it is being written concurrently."""
        index, stores = json.loads(self._read_metadata_section(1 + buffer_id))
        return BufferManifest(index, [StoreManifest(*store) for store in stores])

    def write_manifest(self, buffer_id: int, manifest: BufferManifest) -> None:
        text = json.dumps(manifest).encode()
        if len(text) > _MANIFEST_BYTES - _LENGTH_PREFIX.size:
            raise SharedMemoryFull(
                f"too many datacenters for a shared mirror: {len(manifest.stores)} row stores do not fit "
                "in its manifest"
            )
        start = (1 + buffer_id) * _MANIFEST_BYTES
        self._metadata_mapping[start + _LENGTH_PREFIX.size : start + _LENGTH_PREFIX.size + len(text)] = text
        _LENGTH_PREFIX.pack_into(self._metadata_mapping, start, len(text))

    # --- row stores

    def open_store(self, number: int, buffer_id: int, key_bytes: int) -> SharedRowStore:
        """Returns the row store in a given file region (extent) of a buffer, without loading its size counters."""
        return SharedRowStore(
            key_bytes, number, self._map_extent(number, buffer_id), self._capacity, self._hash_secrets[key_bytes]
        )

    def get_layout(self, number: int, buffer_id: int, key_bytes: int) -> RowStoreLayout:
        layout = self._layouts.get((number, buffer_id))
        if layout is None:
            layout = self._layouts[number, buffer_id] = self.open_store(number, buffer_id, key_bytes).layout
        return layout

    def _map_extent(self, number: int, buffer_id: int) -> FileExtent:
        extent_index = _BUFFER_COUNT * number + buffer_id
        start = _EXTENTS_OFFSET + extent_index * self._extent_bytes
        mapping = self._mappings.get(extent_index)
        if mapping is None:
            fd = self._file.fileno()
            if os.fstat(fd).st_size < start + self._extent_bytes:
                os.ftruncate(fd, start + self._extent_bytes)
            mapping = mmap.mmap(fd, self._extent_bytes, prot=self._protection, offset=start)
            self._mappings[extent_index] = mapping
        return FileExtent(
            mapping,
            self._heap_bytes,
            lambda offset, size: _allocate_file_range(self._file.fileno(), start + offset, size, self.path),
        )


def _allocate_file_range(fd: int, start: int, size: int, path: Path) -> None:
    try:
        os.posix_fallocate(fd, start, size)
    except OSError as error:
        raise SharedMemoryFull(
            f"not enough space for the shared mirror in {path.parent.parent} ({error.strerror}): "
            "enlarge it (docker run --shm-size) or use another directory (shared=DIRECTORY)"
        ) from error


class _MeasuringExtent(FileExtent):
    """A fake extent that only measures the space that a row store needs."""

    def reserve(self, items: int, dtype: DTypeLike) -> NDArray[Any]:
        self._reserve_bytes(items * np.dtype(dtype).itemsize)
        return reserve_array(items, dtype)


@cache
def _compute_extent_bytes(capacity: int, heap_bytes: int) -> int:
    """Returns the extent size needed by the largest row store, including its overflow values."""
    largest = 0
    for key_bytes in SLOT_BYTES:
        extent = _MeasuringExtent(None, heap_bytes, lambda _start, _size: None)
        SharedRowStore(key_bytes, 0, extent, capacity, [1] * (key_bytes // 4))
        largest = max(largest, extent.end)
    return -(-largest // _MANIFEST_BYTES) * _MANIFEST_BYTES
