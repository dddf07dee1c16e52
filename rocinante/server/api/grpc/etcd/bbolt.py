"""Writes a bbolt database file, the format that etcd uses, sequentially from start to end.

The file consists of 4096-byte pages with little-endian integers: two meta pages, an empty freelist, a root page that
lists the buckets, and a B+tree per bucket whose leaves hold its items in key order. A page has a header, one element
per item, and then the keys and values. A large item spans several consecutive pages.

The first pages refer to later ones, so all page IDs are assigned before anything is written. To this end each item is
generated twice. Only its size is kept in between, so items need not be buffered in memory or in a file."""

import struct
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.limits import KIB

PAGE_BYTES: Final = 4096
_PAGE_HEADER: Final = struct.Struct("<QHHI")
"""The page header: page ID, flags, number of elements, and number of overflow pages."""
_LEAF_ELEMENT: Final = np.dtype([("is_bucket", "<u4"), ("at", "<u4"), ("key", "<u4"), ("value", "<u4")])
"""A leaf element: bucket flag, offset of the key relative to the element, key length and value length."""
_BRANCH_ELEMENT: Final = struct.Struct("<IIQ")
"""A branch element: offset of the key relative to the element, key length and child page ID."""
_BUCKET_HEADER: Final = struct.Struct("<QQ")
"""A bucket header: the root page of its tree, and an unused sequence number."""
_META: Final = struct.Struct("<IIIIQQQQQ")
"""The meta page: magic number, version, page size, flags, root bucket page, root bucket sequence, freelist page, page
count and transaction ID."""
_CHECKSUM: Final = struct.Struct("<Q")
_BRANCH_FLAG = 1
_LEAF_FLAG = 2
_META_FLAG = 4
_FREELIST_FLAG = 16
_MAGIC: Final = 0xED0CDAED
_VERSION: Final = 2
_FREELIST_PAGE = 2
_ROOT_PAGE = 3
_FIRST_DATA_PAGE = 4

Item = tuple[bytes, bytes]
IntArray = NDArray[Any]
_CHUNK_BYTES: Final = 256 * KIB


class BucketItemChunk(NamedTuple):
    """A run of consecutive bucket items, with the key size and the total (key plus value) size of each."""

    content: bytes
    """The concatenated items, each as its key followed by its value."""
    key_sizes: IntArray
    sizes: IntArray


def chunk_items(items: Iterable[Item]) -> Iterator[BucketItemChunk]:
    """Groups items into chunks of about `_CHUNK_BYTES`."""
    parts: list[bytes] = []
    size = 0
    for item in items:
        parts += item
        size += len(item[0]) + len(item[1])
        if size >= _CHUNK_BYTES:
            yield _build_item_chunk(parts)
            parts, size = [], 0
    if parts:
        yield _build_item_chunk(parts)


def _build_item_chunk(parts: list[bytes]) -> BucketItemChunk:
    sizes = np.fromiter(map(len, parts), np.uint32, len(parts))
    return BucketItemChunk(b"".join(parts), sizes[::2], sizes[::2] + sizes[1::2])


def _concat_chunks(first: BucketItemChunk, second: BucketItemChunk) -> BucketItemChunk:
    return BucketItemChunk(
        first.content + second.content,
        np.concatenate((first.key_sizes, second.key_sizes)),
        np.concatenate((first.sizes, second.sizes)),
    )


def _drop_leading_items(chunk: BucketItemChunk, count: int) -> BucketItemChunk:
    """Returns the chunk without its first `count` items."""
    offset = int(chunk.sizes[:count].sum(dtype=np.int64))
    return BucketItemChunk(chunk.content[offset:], chunk.key_sizes[count:], chunk.sizes[count:])


class BboltBucket:
    """A named bbolt bucket whose items are generated in key order, again for each pass."""

    def __init__(
        self, name: bytes, chunks: Callable[[], Iterable[BucketItemChunk]], key: Callable[[int], bytes]
    ) -> None:
        """Measures the items in a first pass over `chunks`. `key` returns the key of the item at a given position."""
        self.name = name
        self.chunks = chunks
        self.key = key
        sizes = [chunk.sizes for chunk in chunks()]
        self.sizes = _LEAF_ELEMENT.itemsize + (np.concatenate(sizes) if sizes else np.zeros(0, np.uint32))


class _TreeLevel:
    """The layout of the consecutive pages that form one level of a B+tree. Stores only integer arrays, because there
    may be one page per item."""

    def __init__(self, sizes: IntArray, first_page: int, below: _TreeLevel | None = None) -> None:
        """Distributes elements of the given `sizes` over pages. The elements are items, or the pages of the level
        `below`."""
        ends = np.cumsum(sizes, dtype=np.int64)
        starts = _find_page_starts(ends)
        if below is not None and len(starts) > 1 and starts[-1] == len(sizes) - 1:
            starts[-1] -= 1  # a branch page needs at least two children
        self._starts = np.frombuffer(starts, np.int64)
        self._stops = np.append(self._starts[1:], len(sizes))
        self.first_items: IntArray = self._starts if below is None else below.first_items[self._starts]
        """For each page, the position of the first item in its subtree."""
        contents = np.diff(ends[self._starts[1:] - 1], prepend=0, append=ends[-1]) if len(ends) else np.zeros(1, int)
        pages = -(-(_PAGE_HEADER.size + contents) // PAGE_BYTES)
        self.end_page = first_page + int(pages.sum())
        """The ID of the first page after this level."""
        self.page_ids = first_page + np.cumsum(pages) - pages

    def __len__(self) -> int:
        return len(self.page_ids)

    def pages(self, first: int = 0, last: int | None = None) -> Iterator[tuple[int, int, int]]:
        """Returns the ID, the first element and the end element (exclusive) of each page in a range."""
        page_range = slice(first, last)
        return zip(
            self.page_ids[page_range].tolist(),
            self._starts[page_range].tolist(),
            self._stops[page_range].tolist(),
            strict=True,
        )

    def count_complete_pages(self, elements: int) -> int:
        """Returns the number of pages that are completely filled by the first `elements` elements."""
        return int(np.searchsorted(self._stops, elements, "right"))


class _BucketTree:
    """The B+tree pages of a bucket: first its leaves, then each level above them. The last page is the root."""

    def __init__(self, bucket: BboltBucket, first_page: int) -> None:
        self._bucket = bucket
        self._levels = [_TreeLevel(bucket.sizes, first_page)]
        while len(below := self._levels[-1]) > 1:
            sizes = (_BRANCH_ELEMENT.size + len(bucket.key(int(first))) for first in below.first_items)
            self._levels.append(_TreeLevel(np.fromiter(sizes, np.uint32, len(below)), below.end_page, below))
        self.root = int(self._levels[-1].page_ids[0])
        self.end_page = self._levels[-1].end_page
        """The ID of the first page after this tree."""

    def encode_pages(self) -> Iterator[bytes]:
        yield from self._encode_leaves()
        for below, level in pairwise(self._levels):
            for page_id, start, stop in level.pages():
                first_items, page_ids = below.first_items[start:stop].tolist(), below.page_ids[start:stop].tolist()
                yield _encode_branch_page(page_id, list(zip(map(self._bucket.key, first_items), page_ids, strict=True)))

    def _encode_leaves(self) -> Iterator[bytes]:
        """Yields the encoded leaf pages. All pages that end within a chunk are encoded together, because there is a
        page for every few items."""
        level = self._levels[0]
        page = 0
        first = 0
        remainder: BucketItemChunk | None = None  # the items after the last complete page
        for chunk in self._bucket.chunks():
            pending = chunk if remainder is None else _concat_chunks(remainder, chunk)
            complete_pages = level.count_complete_pages(first + len(pending.sizes))
            if complete_pages > page:
                pages = [
                    (page_id, start - first, stop - first) for page_id, start, stop in level.pages(page, complete_pages)
                ]
                yield from _encode_leaf_pages(pending, pages)
                consumed = pages[-1][2]
                pending = _drop_leading_items(pending, consumed)
                first = first + consumed
                page = complete_pages
            remainder = pending
        if remainder is None:  # an empty bucket has one empty page
            yield _encode_page(int(level.page_ids[0]), _LEAF_FLAG, 0, b"")


def _find_page_starts(ends: IntArray) -> array[int]:
    """Returns the index of the first element of each page. A page holds as many elements as fit, but at least one.
    `ends` is the cumulative size of the elements."""
    starts = array("q", (0,))
    position = 0
    capacity = PAGE_BYTES - _PAGE_HEADER.size
    while True:
        page_offset = int(ends[position - 1]) if position else 0
        position = max(position + 1, int(np.searchsorted(ends, page_offset + capacity, "right")))
        if position >= len(ends):
            break
        starts.append(position)
    return starts


def _encode_leaf_pages(
    chunk: BucketItemChunk, pages: list[tuple[int, int, int]], *, is_bucket: bool = False
) -> Iterator[bytes]:
    """Yields the encoded leaf pages for a chunk. `pages` lists the ID, the first item and the end item (exclusive) of
    each page."""
    _, starts, stops = np.array(pages).T
    count = int(stops[-1])
    ends = np.cumsum(chunk.sizes[:count], dtype=np.int64)
    item_offsets = ends - chunk.sizes[:count]
    elements = np.zeros(count, _LEAF_ELEMENT)
    elements["is_bucket"], elements["key"] = is_bucket, chunk.key_sizes[:count]
    elements["value"] = chunk.sizes[:count] - chunk.key_sizes[:count]
    data_offsets = np.repeat(_LEAF_ELEMENT.itemsize * stops - item_offsets[starts], stops - starts)
    elements["at"] = data_offsets - _LEAF_ELEMENT.itemsize * np.arange(count) + item_offsets
    for (page_id, start, stop), start_offset, stop_offset in zip(
        pages, item_offsets[starts].tolist(), ends[stops - 1].tolist(), strict=True
    ):
        yield _encode_page(
            page_id, _LEAF_FLAG, stop - start, elements[start:stop].tobytes() + chunk.content[start_offset:stop_offset]
        )


def _encode_branch_page(page_id: int, children: list[tuple[bytes, int]]) -> bytes:
    elements: list[bytes] = []
    data: list[bytes] = []
    offset = _BRANCH_ELEMENT.size * len(children)
    for key, page in children:
        elements.append(_BRANCH_ELEMENT.pack(offset, len(key), page))
        data.append(key)
        offset += len(key) - _BRANCH_ELEMENT.size
    return _encode_page(page_id, _BRANCH_FLAG, len(children), b"".join((*elements, *data)))


def _encode_page(page_id: int, flags: int, count: int, content: bytes) -> bytes:
    overflow = (_PAGE_HEADER.size + len(content) - 1) // PAGE_BYTES
    page = _PAGE_HEADER.pack(page_id, flags, count, overflow) + content
    return page.ljust((overflow + 1) * PAGE_BYTES, b"\0")


def _fnv1a(content: bytes) -> int:
    hashed = 0xCBF29CE484222325
    for byte in content:
        hashed = (hashed ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return hashed


class BboltDatabase:
    """A bbolt database file with the given buckets. The constructor computes the page layout, which visits every
    item."""

    def __init__(self, buckets: Sequence[BboltBucket]) -> None:
        self._trees: dict[bytes, _BucketTree] = {}
        self._pages = _FIRST_DATA_PAGE
        for bucket in sorted(buckets, key=lambda bucket: bucket.name):
            tree = self._trees[bucket.name] = _BucketTree(bucket, self._pages)
            self._pages = tree.end_page

    @property
    def size_bytes(self) -> int:
        return self._pages * PAGE_BYTES

    def chunks(self, chunk_bytes: int) -> Iterator[bytes]:
        """Yields the complete file in chunks of about `chunk_bytes`."""
        parts: list[bytes] = []
        size = 0
        for page in self._encode_pages():
            parts.append(page)
            size += len(page)
            if size >= chunk_bytes:
                yield b"".join(parts)
                parts, size = [], 0
        if parts:
            yield b"".join(parts)

    def _encode_pages(self) -> Iterator[bytes]:
        for page_id in (0, 1):  # etcd uses the meta page with the higher transaction ID
            meta = _META.pack(
                _MAGIC, _VERSION, PAGE_BYTES, 0, _ROOT_PAGE, 0, _FREELIST_PAGE, self._pages, page_id
            )  # fmt: skip
            yield _encode_page(page_id, _META_FLAG, 0, meta + _CHECKSUM.pack(_fnv1a(meta)))
        yield _encode_page(_FREELIST_PAGE, _FREELIST_FLAG, 0, b"")
        (buckets,) = chunk_items([(name, _BUCKET_HEADER.pack(tree.root, 0)) for name, tree in self._trees.items()])
        yield from _encode_leaf_pages(buckets, [(_ROOT_PAGE, 0, len(self._trees))], is_bucket=True)
        for tree in self._trees.values():
            yield from tree.encode_pages()
