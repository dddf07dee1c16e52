"""Arrays that grow in place: address space is reserved once, and memory is allocated page by page on first write.

Growing a table of ten million flows by copying would stall it for half a second each time. Instead, each array reserves
address space for its maximum size at no cost, and the kernel supplies zeroed pages on first access. With strict
overcommit (`vm.overcommit_memory=2`), reserved space counts as used and a reservation may fail.

Arrays use normal pages. Only the randomly accessed hash index of a large table uses huge pages (`advise_huge_pages`),
which cuts the time for inserts and updates by 10 to 20% with millions of flows. Huge pages for the entire table would
make inserts, and updates during a snapshot, 50% more expensive, because the kernel zeroes 2 MiB on each first access.

A row store (`rows.py`) also uses these arrays for its free list, its hash index (`index.py`) and change
tracking, which lets a reconnecting datacenter receive only the rows that changed. Each row stores the low 32 bits of
the log index of its last change. This is ambiguous only for a row that has not changed for 4 billion entries, which may
then be sent unnecessarily."""

import mmap
import secrets
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import numpy as np
from numpy.typing import DTypeLike, NDArray

from rocinante.errors import ResourceExhausted
from rocinante.limits import MIB
from rocinante.tables.index import HashIndex, count_index_cells
from rocinante.tables.layout import BLOCK_ROWS

type ArrayAllocator = Callable[[int, DTypeLike], NDArray[Any]]
"""Allocator for a table's arrays, called with an item count and a dtype: either `reserve_array` or a function that
allocates memory shared between processes."""

I64 = NDArray[np.int64]
U32 = NDArray[np.uint32]
U64 = NDArray[np.uint64]

_IS_LINUX: Final = sys.platform == "linux"
"""Whether this is Linux. The constants below have other meanings on other systems, where the client's mirror also uses
this module."""

_NORESERVE: Final = mmap.MAP_NORESERVE if _IS_LINUX else 0

_POPULATE_WRITE: Final = 23
"""MADV_POPULATE_WRITE, which `mmap` lacks if Python was built with the headers of an older kernel."""


def reserve_array(items: int, dtype: DTypeLike) -> NDArray[Any]:
    """Returns a zero-filled array of `items` elements that uses memory only where it is written.

    Raises ResourceExhausted if the address space cannot be reserved."""
    item_dtype = np.dtype(dtype)
    try:
        mapping = mmap.mmap(-1, max(1, items * item_dtype.itemsize), mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _NORESERVE)
    except (OSError, ValueError) as error:
        raise ResourceExhausted(
            f"the kernel does not reserve address space for {items} flows ({error}): allow overcommit "
            "(vm.overcommit_memory=0 or 1)"
        ) from error
    return np.frombuffer(mapping, item_dtype, items)


PRIVATE_ALLOCATOR: Final[ArrayAllocator] = reserve_array
"""The allocator for process-private memory. Functions that take an allocator compare it with this value."""


def release_pages(array: NDArray[Any], first: int, stop: int) -> None:
    """Releases the pages in a byte range of the array to the kernel, after which they read as zeros. The array must not
    be used concurrently.

    `array` must come from `reserve_array` or be a view of such an array. Only full pages are released."""
    mapping = _get_mapping(array)
    first = -(-first // mmap.PAGESIZE) * mmap.PAGESIZE
    stop = min(stop, len(mapping))
    if stop > first:
        mapping.madvise(mmap.MADV_DONTNEED, first, stop - first)


def prefault_pages(array: NDArray[Any], first: int, stop: int) -> None:
    """Prefaults the pages in a byte range of the array, without changing their content.

    This is only a hint. It has no effect before Linux 5.14 or if the kernel is out of memory."""
    mapping = _get_mapping(array)
    first = first // mmap.PAGESIZE * mmap.PAGESIZE
    stop = min(stop, len(mapping))
    if stop > first and _IS_LINUX:
        try:
            mapping.madvise(_POPULATE_WRITE, first, stop - first)
        except OSError:
            return


def advise_huge_pages(array: NDArray[Any], first: int) -> None:
    """Advises the kernel to use huge pages for the array from byte offset `first` onward. This is only a hint."""
    mapping = _get_mapping(array)
    if first < len(mapping) and _IS_LINUX:
        with suppress(OSError):
            mapping.madvise(mmap.MADV_HUGEPAGE, first, len(mapping) - first)


def _get_mapping(array: NDArray[Any]) -> mmap.mmap:
    """Returns the memory mapping that backs an array from `reserve_array`, or a view of one."""
    base: object = array
    while isinstance(base, np.ndarray):
        base = base.base
    mapping = base.obj if isinstance(base, memoryview) else base
    if not isinstance(mapping, mmap.mmap):
        raise TypeError("the array is not backed by a memory mapping")
    return mapping


def count_blocks(rows: int) -> int:
    """Returns the number of blocks needed for `rows` rows."""
    return -(-rows // BLOCK_ROWS)


_UNUSED_ITEMS_MAX: Final = 262_144
"""Maximum number of unused items (1 MiB) at the end of the free list whose memory is not released."""


class RowFreeList:
    """LIFO free list of row numbers for new records. Releases its unused pages to the kernel after it shrinks
    substantially."""

    __slots__ = ("_high_water_mark", "_is_private", "buffer", "count")

    def __init__(self, capacity: int, allocate: ArrayAllocator) -> None:
        self.buffer: U32 = allocate(capacity, np.uint32)
        """Backing array. The first `count` items are the free rows, with the most recently freed row last."""
        self.count = 0
        self._high_water_mark = 0
        """Number of items that are backed by memory."""
        self._is_private = allocate is PRIVATE_ALLOCATOR

    @property
    def rows(self) -> U32:
        return self.buffer[: self.count]

    def peek(self, count: int) -> U32:
        """Returns up to `count` of the most recently freed rows, in the order in which they were freed."""
        return self.buffer[max(0, self.count - count) : self.count]

    def push(self, rows: I64 | U32) -> None:
        self.buffer[self.count : self.count + len(rows)] = rows
        self.count += len(rows)
        self._high_water_mark = max(self._high_water_mark, self.count)

    def pop(self, count: int) -> None:
        """Removes the last `count` rows from the free list."""
        self.count -= count
        if self._high_water_mark - self.count > _UNUSED_ITEMS_MAX and self._is_private:
            size = self.buffer.itemsize
            release_pages(self.buffer, self.count * size, self._high_water_mark * size)
            self._high_water_mark = self.count


_LOW_32_BITS: Final = 0xFFFF_FFFF
CHANGE_WINDOW_ENTRIES: Final = _LOW_32_BITS
"""Maximum distance in log entries over which the 32-bit change indexes are unambiguous."""


class CurrentLogEntry:
    """The log entry that is currently being applied. All row stores of a state machine share one instance."""

    __slots__ = ("change_index", "index")

    def __init__(self) -> None:
        self.index = 0
        self.change_index: int | None = None
        """Change index to store in modified rows. None disables change tracking, because the cluster has no links."""

    def begin(self, index: int, *, track_changes: bool) -> None:
        self.index = index
        self.change_index = index & _LOW_32_BITS if track_changes else None


NO_ENTRY: Final = CurrentLogEntry()
"""Placeholder log entry for row stores that are not part of the replicated state."""


def changed_since(change_indexes: U32, since_index: int, index: int) -> NDArray[np.bool_]:
    """Returns a mask of the rows that changed after log index `since_index`. `index` is the last applied index."""
    entries_ago = np.uint32(index & _LOW_32_BITS) - change_indexes  # wraps around, like the stored indexes
    is_changed: NDArray[np.bool_] = entries_ago < np.uint32(min(index - since_index, _LOW_32_BITS))
    return is_changed


_HUGE_PAGE_START_BYTES: Final = 8 * MIB
"""Size of the initial part of the hash index that uses normal pages, so that a table of up to 400,000 rows needs no 2
MiB huge page."""


def create_hash_index(
    keys: U64, capacity: int, allocate: ArrayAllocator, hash_secrets: Sequence[int]
) -> tuple[U32, HashIndex]:
    """Creates a hash index and returns (bucket array, index). `keys` has the shape (capacity, words). Pass
    `hash_secrets` if another index shares the same arrays."""
    buckets: U32 = allocate(count_index_cells(capacity), np.uint32)
    if allocate is PRIVATE_ALLOCATOR:
        advise_huge_pages(buckets, _HUGE_PAGE_START_BYTES)
    key_bytes = keys.shape[1] * keys.itemsize
    secret = np.array(hash_secrets, np.uint64).tobytes() if hash_secrets else secrets.token_bytes(2 * key_bytes)
    return buckets, HashIndex(keys, buckets, secret)
