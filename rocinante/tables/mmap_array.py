"""Arrays that grow without moving: address space is reserved once, and memory is taken page by page as it is written.

If a table of ten million flows grew by copying, it would stand still for half a second each time. So an array reserves
the address space for the most that it may ever hold, which costs nothing, and the kernel gives zeroed pages at the
first access. On a host with strict overcommit (`vm.overcommit_memory=2`) reserved space counts as used, and a
reservation may be refused.

The pages have the kernel's usual size. Only the index of a large table, which is read at random places, has huge pages
(`large_pages`). With them, a table with millions of flows needs 10 to 20 % less time for new and known flows. If the
whole table had huge pages, new flows, and updates while a snapshot is written, would cost half as much again, because
the kernel zeroes 2 MiB at each first access.

A store of rows (`rows.py`) has such arrays also for its free rows, for the hash index (`native.compiled.Index`), and
for the time when each row changed. A datacenter that was away can be sent just the rows that have changed since. For
that, a row has the lower 32 bits of the log index of its last change. Only for a row that has not changed for 4 billion
entries is that ambiguous, and then the row may be sent once too often.
"""

from __future__ import annotations

import mmap
import secrets
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import DTypeLike, NDArray

from rocinante import native
from rocinante.errors import ResourceExhausted
from rocinante.limits import MIB

Reserve: TypeAlias = Callable[[int, DTypeLike], NDArray[Any]]
"""Makes the arrays of a table, with a given number of items: `reserve`, or a function whose memory several processes
share."""

I64 = NDArray[np.int64]
U32 = NDArray[np.uint32]
U64 = NDArray[np.uint64]

_IS_LINUX: Final = sys.platform == "linux"
"""The numbers below mean something else on other systems, where the client's mirror also uses this module."""

_NORESERVE: Final[int] = getattr(mmap, "MAP_NORESERVE", 0x4000) if _IS_LINUX else 0
"""mmap has no such name in Python 3.11. This is Linux's number on x86-64 and aarch64."""

_HUGEPAGE: Final[int] = getattr(mmap, "MADV_HUGEPAGE", 14)
"""Linux's number, for Pythons whose mmap lacks the name."""

_POPULATE_WRITE: Final[int] = getattr(mmap, "MADV_POPULATE_WRITE", 23)
"""mmap has no such name. This is Linux's number."""


def reserve(items: int, dtype: DTypeLike) -> NDArray[Any]:
    """An array of `items` zeros that takes memory only where it is written.

    Raises ResourceExhausted if the kernel does not give the address space.
    """
    kind = np.dtype(dtype)
    try:
        space = mmap.mmap(-1, max(1, items * kind.itemsize), mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _NORESERVE)
    except (OSError, ValueError) as error:
        raise ResourceExhausted(
            f"the kernel does not reserve address space for {items} flows ({error}): allow overcommit "
            "(vm.overcommit_memory=0 or 1)"
        ) from error
    return np.frombuffer(space, kind, items)


OWN: Final[Reserve] = reserve
"""For functions with a parameter `reserve`: their arrays are memory of this process alone."""


def give_back(array: NDArray[Any], first: int, stop: int) -> None:
    """Gives the pages of these bytes back to the kernel; they read as zeros afterwards. Nobody may use the array
    meanwhile.

    `array` is one that `reserve` returned, or a view of it. Only whole pages are given back.
    """
    space = _space_of(array)
    first = -(-first // mmap.PAGESIZE) * mmap.PAGESIZE
    stop = min(stop, len(space))
    if stop > first:
        space.madvise(mmap.MADV_DONTNEED, first, stop - first)


def populate(array: NDArray[Any], first: int, stop: int) -> None:
    """Makes the kernel provide the pages of these bytes now, instead of at the first access to each. Their content
    stays.

    It is only a hint: a kernel that cannot do it (Linux before 5.14), or has no memory left, does nothing.
    """
    space = _space_of(array)
    first = first // mmap.PAGESIZE * mmap.PAGESIZE
    stop = min(stop, len(space))
    if stop > first and _IS_LINUX:
        try:
            space.madvise(_POPULATE_WRITE, first, stop - first)
        except OSError:
            return


def large_pages(array: NDArray[Any], first: int) -> None:
    """Asks the kernel for huge pages from this byte on. It is only a hint."""
    space = _space_of(array)
    if first < len(space) and _IS_LINUX:
        with suppress(OSError):
            space.madvise(_HUGEPAGE, first, len(space) - first)


def _space_of(array: NDArray[Any]) -> mmap.mmap:
    """The memory map behind an array of `reserve`, or behind a view of one."""
    base: object = array
    while isinstance(base, np.ndarray):
        base = base.base
    space = base.obj if isinstance(base, memoryview) else base
    if not isinstance(space, mmap.mmap):
        raise TypeError("the array is not one of `reserve`")
    return space


BLOCK_ROWS: Final = 64


def blocks_of(rows: int) -> int:
    """The number of blocks for this many rows."""
    return -(-rows // BLOCK_ROWS)


_KEPT_ROWS: Final = 262_144
"""The most unused places (1 MiB) at the end of the list that keep their memory."""


class FreeRows:
    """The free rows. New records take them, beginning with the row that was freed last. When the list has become much
    shorter than it was, the unused pages of its memory go back to the kernel."""

    __slots__ = ("_is_own", "_most", "count", "places")

    def __init__(self, capacity: int, reserve: Reserve) -> None:
        self.places: U32 = reserve(capacity, np.uint32)
        """The first `count` places have the free rows. The row that was freed last is the last one."""
        self.count = 0
        self._most = 0
        """The number of places whose memory is in use."""
        self._is_own = reserve is OWN

    @property
    def all(self) -> U32:
        return self.places[: self.count]

    def last(self, count: int) -> U32:
        """The last `count` free rows, or all if there are fewer, in the order in which they were freed."""
        return self.places[max(0, self.count - count) : self.count]

    def put(self, rows: I64 | U32) -> None:
        self.places[self.count : self.count + len(rows)] = rows
        self.count += len(rows)
        self._most = max(self._most, self.count)

    def drop(self, count: int) -> None:
        """Takes the last `count` rows off the list."""
        self.count -= count
        if self._most - self.count > _KEPT_ROWS and self._is_own:
            size = self.places.itemsize
            give_back(self.places, self.count * size, self._most * size)
            self._most = self.count


_LOW: Final = 0xFFFF_FFFF
ENTRIES_MAX: Final = _LOW
"""The most entries for which changes can be told apart."""


class Entry:
    """The log entry that is being applied. All rows of the state share this object."""

    __slots__ = ("change", "index")

    def __init__(self) -> None:
        self.index = 0
        self.change: int | None = None
        """The value that changed rows get. None: no datacenter asks for changes, because this cluster has no links."""

    def begin(self, index: int, *, asked: bool) -> None:
        self.index = index
        self.change = index & _LOW if asked else None


NO_ENTRY: Final = Entry()
"""The entry for rows that belong to no replicated state."""


def changed_since(changed: U32, place: int, index: int) -> NDArray[np.bool_]:
    """Which of these rows changed after the log index `place`. `index` is the last applied one."""
    entries_ago = np.uint32(index & _LOW) - changed  # wraps around, as the stored numbers do
    since: NDArray[np.bool_] = entries_ago < np.uint32(min(index - place, _LOW))
    return since


_SMALL_BYTES: Final = 8 * MIB
"""The first bytes of the index's array get pages of the usual size. So a table of up to 400,000 rows needs no huge
page, which has 2 MiB."""


PAGE_ROWS: Final = 552
"""The average number of rows for each page of the index. The fullest pages have 1 / ln 2 times as many on average,
which is 78 % of their lanes."""
PAGE_WORDS: Final = 2048
_PAGES_MIN: Final = 64
"""The index of a small table has room for at least this many pages."""


def words_for(capacity: int) -> int:
    """The size of the index's array for this many rows. It has twice the usual size, in case that a page must be split
    before its turn."""
    return 2 * (capacity // PAGE_ROWS + _PAGES_MIN) * PAGE_WORDS


def make_index(keys: U64, capacity: int, reserve: Reserve, scalars: Sequence[int]) -> tuple[U32, native.compiled.Index]:
    """An index, and its array. `keys` has the shape (capacity, words). `scalars` are the secrets of the hash, if
    another index uses the same arrays."""
    buckets: U32 = reserve(words_for(capacity), np.uint32)
    if reserve is OWN:
        large_pages(buckets, _SMALL_BYTES)
    key_bytes = keys.shape[1] * keys.itemsize
    secret = np.array(scalars, np.uint64).tobytes() if scalars else secrets.token_bytes(2 * key_bytes)
    return buckets, native.compiled.Index(keys, buckets, key_bytes, secret, read_only=not keys.flags.writeable)


def index_over(
    arrays: tuple[NDArray[Any], NDArray[Any]], secret: bytes, counts: Sequence[int]
) -> native.compiled.Index:
    """An index for look-ups over the arrays (keys, buckets) of another index that has these counts."""
    index = native.compiled.Index(*arrays, len(secret) // 2, secret, read_only=True)
    index.counts = tuple(counts)  # type: ignore[assignment]  # six numbers
    return index
