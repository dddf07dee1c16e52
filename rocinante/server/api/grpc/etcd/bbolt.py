"""Writes a bbolt database file, the format that etcd uses, sequentially from start to end.

The file consists of 4096-byte pages with little-endian integers: two meta pages, an empty freelist, a root page that
lists the buckets, and a B+tree per bucket whose leaves hold its items in key order. A page has a header, one element
per item, and then the keys and values. A large item spans several consecutive pages.

The first pages refer to later ones, so all page IDs are assigned before anything is written. To this end each item is
generated twice. Only its size is kept in between, so items need not be buffered in memory or in a file."""

from __future__ import annotations

import struct
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise, repeat
from time import sleep
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from rocinante.limits import KIB

PAGE_BYTES: Final = 4096
_HEADER: Final = struct.Struct("<QHHI")
"""The page header: page ID, flags, number of elements, and number of overflow pages."""
_LEAF_ELEMENT: Final = np.dtype([("is_bucket", "<u4"), ("at", "<u4"), ("key", "<u4"), ("value", "<u4")])
"""A leaf element: bucket flag, offset of the key relative to the element, key length and value length."""
_BRANCH_ELEMENT: Final = struct.Struct("<IIQ")
"""A branch element: offset of the key relative to the element, key length and child page ID."""
_BUCKET: Final = struct.Struct("<QQ")
"""A bucket header: the root page of its tree, and an unused sequence number."""
_META: Final = struct.Struct("<IIIIQQQQQ")
"""The meta page: magic number, version, page size, flags, root bucket page, root bucket sequence, freelist page, page
count and transaction ID."""
_CHECKSUM: Final = struct.Struct("<Q")
_BRANCH, _LEAF, _IS_META, _FREE = 1, 2, 4, 16
_MAGIC: Final = 0xED0CDAED
_VERSION: Final = 2
_FREE_PAGE, _ROOT_PAGE, _FIRST_PAGE = 2, 3, 4

Item = tuple[bytes, bytes]
Numbers = NDArray[Any]
T = TypeVar("T")
_PIECE_BYTES: Final = 256 * KIB
_TURN_ITEMS: Final = 200
_PAUSE_S: Final = 0.0001


def giving_way(items: Iterable[T]) -> Iterator[T]:
    """Yields the items, sleeping briefly after about half a millisecond of work to release the GIL. Other threads would
    otherwise wait ten times as long for it."""
    for number, item in enumerate(items):
        if not number % _TURN_ITEMS:
            sleep(_PAUSE_S)
        yield item


class Piece(NamedTuple):
    """A run of consecutive bucket items, with the key size and the total (key plus value) size of each."""

    content: bytes
    """The concatenated items, each as its key followed by its value."""
    key_sizes: Numbers
    sizes: Numbers


def pieces_of(items: Iterable[Item]) -> Iterator[Piece]:
    """Groups items into chunks of about `_CHUNK_BYTES`."""
    parts: list[bytes] = []
    size = 0
    for item in items:
        parts += item
        size += len(item[0]) + len(item[1])
        if size >= _PIECE_BYTES:
            yield _piece(parts)
            parts, size = [], 0
    if parts:
        yield _piece(parts)


def _piece(parts: list[bytes]) -> Piece:
    sizes = np.fromiter(map(len, parts), np.uint32, len(parts))
    return Piece(b"".join(parts), sizes[::2], sizes[::2] + sizes[1::2])


def _joined(one: Piece, other: Piece) -> Piece:
    return Piece(
        one.content + other.content,
        np.concatenate((one.key_sizes, other.key_sizes)),
        np.concatenate((one.sizes, other.sizes)),
    )


def _behind(piece: Piece, items: int) -> Piece:
    """Returns the chunk without its first `count` items."""
    done = int(piece.sizes[:items].sum(dtype=np.int64))
    return Piece(piece.content[done:], piece.key_sizes[items:], piece.sizes[items:])


class Bucket:
    """A named bbolt bucket whose items are generated in key order, again for each pass."""

    def __init__(self, name: bytes, pieces: Callable[[], Iterable[Piece]], key: Callable[[int], bytes]) -> None:
        """Measures the items in a first pass over `chunks`. `key` returns the key of the item at a given position."""
        self.name, self.pieces, self.key = name, pieces, key
        sizes = [piece.sizes for piece in pieces()]
        self.sizes = _LEAF_ELEMENT.itemsize + (np.concatenate(sizes) if sizes else np.zeros(0, np.uint32))


class _Level:
    """The layout of the consecutive pages that form one level of a B+tree. Stores only integer arrays, because there
    may be one page per item."""

    def __init__(self, sizes: Numbers, first_page: int, below: _Level | None = None) -> None:
        """Distributes elements of the given `sizes` over pages. The elements are items, or the pages of the level
        `below`."""
        ends = np.cumsum(sizes, dtype=np.int64)
        starts = _filled(ends)
        if below is not None and len(starts) > 1 and starts[-1] == len(sizes) - 1:
            starts[-1] -= 1  # a branch page needs at least two children
        self._starts = np.frombuffer(starts, np.int64)
        self._stops = np.append(self._starts[1:], len(sizes))
        self.first_items: Numbers = self._starts if below is None else below.first_items[self._starts]
        """For each page, the position of the first item in its subtree."""
        contents = np.diff(ends[self._starts[1:] - 1], prepend=0, append=ends[-1]) if len(ends) else np.zeros(1, int)
        pages = -(-(_HEADER.size + contents) // PAGE_BYTES)
        self.end = first_page + int(pages.sum())
        """The ID of the first page after this level."""
        self.numbers = first_page + np.cumsum(pages) - pages

    def __len__(self) -> int:
        return len(self.numbers)

    def pages(self, first: int = 0, last: int | None = None) -> Iterator[tuple[int, int, int]]:
        """Returns the ID, the first element and the end element (exclusive) of each page in a range."""
        some = slice(first, last)
        return zip(self.numbers[some].tolist(), self._starts[some].tolist(), self._stops[some].tolist(), strict=True)

    def full(self, elements: int) -> int:
        """Returns the number of pages that are completely filled by the first `elements` elements."""
        return int(np.searchsorted(self._stops, elements, "right"))


class _Tree:
    """The B+tree pages of a bucket: first its leaves, then each level above them. The last page is the root."""

    def __init__(self, bucket: Bucket, first_page: int) -> None:
        self._bucket = bucket
        self._levels = [_Level(bucket.sizes, first_page)]
        while len(below := self._levels[-1]) > 1:
            sizes = (_BRANCH_ELEMENT.size + len(bucket.key(int(first))) for first in below.first_items)
            self._levels.append(_Level(np.fromiter(sizes, np.uint32, len(below)), below.end, below))
        self.root = int(self._levels[-1].numbers[0])
        self.end = self._levels[-1].end
        """The ID of the first page after this tree."""

    def content(self) -> Iterator[bytes]:
        yield from self._leaves()
        for below, level in pairwise(self._levels):
            for number, start, stop in level.pages():
                firsts, numbers = below.first_items[start:stop].tolist(), below.numbers[start:stop].tolist()
                yield _branch(number, list(zip(map(self._bucket.key, firsts), numbers, strict=True)))

    def _leaves(self) -> Iterator[bytes]:
        """Yields the encoded leaf pages. All pages that end within a chunk are encoded together, because there is a
        page for every few items."""
        level, page, first = self._levels[0], 0, 0
        rest: Piece | None = None  # the items after the last complete page
        for piece in self._bucket.pieces():
            some = piece if rest is None else _joined(rest, piece)
            full = level.full(first + len(some.sizes))
            if full > page:
                pages = [(number, start - first, stop - first) for number, start, stop in level.pages(page, full)]
                yield from _leaf_pages(some, pages)
                done = pages[-1][2]
                some, first, page = _behind(some, done), first + done, full
            rest = some
        if rest is None:  # an empty bucket has one empty page
            yield _page(int(level.numbers[0]), _LEAF, 0, b"")


def _filled(ends: Numbers) -> array[int]:
    """Returns the index of the first element of each page. A page holds as many elements as fit, but at least one.
    `ends` is the cumulative size of the elements."""
    starts, at, room = array("q", (0,)), 0, PAGE_BYTES - _HEADER.size
    for _ in giving_way(repeat(None)):
        before = int(ends[at - 1]) if at else 0
        at = max(at + 1, int(np.searchsorted(ends, before + room, "right")))
        if at >= len(ends):
            break
        starts.append(at)
    return starts


def _leaf_pages(piece: Piece, pages: list[tuple[int, int, int]], *, is_bucket: bool = False) -> Iterator[bytes]:
    """Yields the encoded leaf pages for a chunk. `pages` lists the ID, the first item and the end item (exclusive) of
    each page."""
    _, starts, stops = np.array(pages).T
    count = int(stops[-1])
    ends = np.cumsum(piece.sizes[:count], dtype=np.int64)
    begins = ends - piece.sizes[:count]
    elements = np.zeros(count, _LEAF_ELEMENT)
    elements["is_bucket"], elements["key"] = is_bucket, piece.key_sizes[:count]
    elements["value"] = piece.sizes[:count] - piece.key_sizes[:count]
    behind = np.repeat(_LEAF_ELEMENT.itemsize * stops - begins[starts], stops - starts)
    elements["at"] = behind - _LEAF_ELEMENT.itemsize * np.arange(count) + begins
    for (number, start, stop), begin, end in zip(pages, begins[starts].tolist(), ends[stops - 1].tolist(), strict=True):
        yield _page(number, _LEAF, stop - start, elements[start:stop].tobytes() + piece.content[begin:end])


def _branch(number: int, children: list[tuple[bytes, int]]) -> bytes:
    elements: list[bytes] = []
    data: list[bytes] = []
    at = _BRANCH_ELEMENT.size * len(children)
    for key, page in children:
        elements.append(_BRANCH_ELEMENT.pack(at, len(key), page))
        data.append(key)
        at += len(key) - _BRANCH_ELEMENT.size
    return _page(number, _BRANCH, len(children), b"".join((*elements, *data)))


def _page(number: int, kind: int, count: int, content: bytes) -> bytes:
    further = (_HEADER.size + len(content) - 1) // PAGE_BYTES
    page = _HEADER.pack(number, kind, count, further) + content
    return page.ljust((further + 1) * PAGE_BYTES, b"\0")


def _fnv1a(content: bytes) -> int:
    hashed = 0xCBF29CE484222325
    for byte in content:
        hashed = (hashed ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return hashed


class Database:
    """A bbolt database file with the given buckets. The constructor computes the page layout, which visits every
    item."""

    def __init__(self, buckets: Sequence[Bucket]) -> None:
        self._trees: dict[bytes, _Tree] = {}
        self._pages = _FIRST_PAGE
        for bucket in sorted(buckets, key=lambda bucket: bucket.name):
            tree = self._trees[bucket.name] = _Tree(bucket, self._pages)
            self._pages = tree.end

    @property
    def size_bytes(self) -> int:
        return self._pages * PAGE_BYTES

    def chunks(self, chunk_bytes: int) -> Iterator[bytes]:
        """Yields the complete file in chunks of about `chunk_bytes`."""
        parts: list[bytes] = []
        size = 0
        for page in self._content():
            parts.append(page)
            size += len(page)
            if size >= chunk_bytes:
                yield b"".join(parts)
                parts, size = [], 0
        if parts:
            yield b"".join(parts)

    def _content(self) -> Iterator[bytes]:
        for number in (0, 1):  # etcd uses the meta page with the higher transaction ID
            meta = _META.pack(
                _MAGIC, _VERSION, PAGE_BYTES, 0, _ROOT_PAGE, 0, _FREE_PAGE, self._pages, number
            )  # fmt: skip
            yield _page(number, _IS_META, 0, meta + _CHECKSUM.pack(_fnv1a(meta)))
        yield _page(_FREE_PAGE, _FREE, 0, b"")
        (buckets,) = pieces_of([(name, _BUCKET.pack(tree.root, 0)) for name, tree in self._trees.items()])
        yield from _leaf_pages(buckets, [(_ROOT_PAGE, 0, len(self._trees))], is_bucket=True)
        for tree in self._trees.values():
            yield from tree.content()
