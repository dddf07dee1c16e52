"""A hash index from keys to row numbers, in two flat arrays that other processes may map. Compiled with Cython.

A *bucket* has eight slots and occupies one cache line. A slot holds the 32-bit hash of a key (its *tag*) and its row,
and the eight tags precede the eight rows. A key is read only if its tag matches. When a bucket is full, the row goes
into the next bucket with a vacant slot, within the same *page* of 128 buckets. A lookup therefore continues past a full
bucket, and stops at one that is not full. Removing a row from a full bucket leaves a tombstone, so that rows in later
buckets are still found. A sweep clears the tombstones page by page, paced by the rate of removals.

The index grows by linear hashing (Litwin, VLDB 1980): every few hundred new rows, one more page is split, so the index
is never rebuilt at once. A split uses the next bit of the tags, and reads no keys. Pages are split in order. With
uniformly distributed tags, the last pages to be split would become twice as full as the others. The tags are therefore
skewed: the sooner a page is split, the more rows it gets (as in Martin's spiral storage, 1979).

The hash is pair-multiply-shift (Thorup, "High speed hashing for integers and strings", 2015, section 3.4), which is
strongly universal, followed by a bijective mixing step. Without that step, the hashes of consecutive keys, such as the
ports of one client, fall into only a few pages for one secret in several hundred."""

from array import array
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.tables import layout

_IS_COMPILED: Final = not __file__.endswith(".py")


def count_index_cells(capacity: int) -> int:
    """Returns the length of the bucket array for `capacity` rows. It is twice the expected length, in case pages must
    be split early."""
    return 2 * (capacity // layout.PAGE_ROWS + layout.PAGES_MIN) * layout.PAGE_CELLS


def estimate_index_bytes(rows: int) -> int:
    """Returns the size of the used part of the bucket array for this many rows, with one page to spare."""
    return (rows // layout.PAGE_ROWS + 2) * layout.PAGE_CELLS * 4


class HashIndex:
    """Maps keys to rows. Several keys are passed concatenated.

    No thread may use the index while another changes it. While another process changes the arrays, a lookup may return
    a wrong row, and must be repeated."""

    _keys: memoryview
    _cells: memoryview
    _out_keys: memoryview
    _out_cells: memoryview
    _secrets: memoryview
    _old_page: memoryview
    _key_buffer: Any
    _key_words: memoryview
    _is_writable: bool
    _width: int
    _capacity: int
    _level: int
    _split: int
    _count: int
    _tombstones: int
    _removals: int
    _sweep_page: int
    _loaded: int

    def __init__(self, keys: Any, buckets: Any, secrets: bytes) -> None:
        """Creates an index over `keys`, the keys by row, to which it also writes unless that array is read-only.

        `buckets` is a zero-filled uint32 array of `count_index_cells` items. `secrets` are random bytes, twice as many
        as a key has. The size of a key must be a multiple of 8."""
        key_view, cell_view = memoryview(keys).cast("B").cast("Q"), memoryview(buckets).cast("B").cast("I")
        self._keys = key_view
        self._cells = cell_view
        self._secrets = memoryview(secrets).cast("Q")
        self._is_writable = not key_view.readonly
        if self._is_writable:
            self._out_keys, self._out_cells = key_view, cell_view
            self._old_page = memoryview(array("I", bytes(4 * layout.PAGE_CELLS)))
        self._width = len(secrets) // 16
        self._key_buffer = memoryview(bytearray(8 * self._width))
        self._key_words = self._key_buffer.cast("Q")
        self._capacity = len(key_view) // self._width
        self._level = self._split = self._count = self._tombstones = self._removals = self._sweep_page = 0

    @property
    def used_bytes(self) -> int:
        """The size of the part of the bucket array that occupies memory."""
        return self._count_pages() * layout.PAGE_CELLS * 4

    @property
    def counts(self) -> Sequence[int]:
        """The state from which another index over the same arrays can resume."""
        return self._level, self._split, self._tombstones, self._sweep_page, self._removals, self._count

    @counts.setter
    def counts(self, counts: Sequence[int]) -> None:
        level, split, tombstones, sweep_page, removals, count = counts
        if not 0 <= split < 1 << level or ((1 << level) + split) * layout.PAGE_CELLS > len(self._cells):
            raise ValueError("invalid counts for this index")
        self._level = level
        self._split = split
        self._tombstones = tombstones
        self._sweep_page = sweep_page
        self._removals = removals
        self._count = count

    def _count_pages(self) -> int:
        return (1 << self._level) + self._split

    # --- lookups

    def find_one(self, key: bytes) -> int:
        """Returns the row of a key, or -1."""
        if len(key) != 8 * self._width:
            return -1
        if _IS_COMPILED:  # no other thread runs meanwhile, and a new view would cost more than the lookup
            self._key_buffer[:] = key
            row = self._find_row(self._key_words, 0)
        else:
            row = self._find_row(memoryview(key).cast("Q"), 0)
        return row

    def find(self, keys: bytes) -> NDArray[np.int64]:
        """Returns the row of each key, or -1."""
        words = memoryview(keys).cast("Q")
        rows = np.empty(len(words) // self._width, np.int64)
        self._find_all(words, rows.data)
        return rows

    def _find_all(self, words: memoryview, rows: memoryview) -> int:
        """Writes the row of each key, or -1, and returns the number of missing keys.

        In a large table, a lookup waits for memory twice. Each of these steps has a short loop of its own over a block
        of keys, so that the CPU overlaps the waits."""
        if len(words) != len(rows) * self._width:
            raise ValueError("the keys have the wrong size")
        missing = 0
        first = 0
        loaded = 0
        while first < len(rows):
            stop = min(first + layout.BLOCK_KEYS, len(rows))
            for i in range(first, stop):
                tag = self._hash(words, i)
                rows[i] = self._locate(tag) // layout.BUCKET_CELLS << 32 | tag
            for i in range(first, stop):
                loaded |= self._cells[(rows[i] >> 32) * layout.BUCKET_CELLS]
            for i in range(first, stop):
                rows[i] = self._guess_row((rows[i] >> 32) * layout.BUCKET_CELLS, rows[i] & layout.LOW_BITS)
            for i in range(first, stop):
                loaded |= self._keys[max(rows[i], 0) * self._width] & 1
            for i in range(first, stop):
                if rows[i] >= 0 and not (rows[i] and self._has_key(rows[i], words, i)):
                    rows[i] = self._find_row(words, i)
                missing += rows[i] < 0
            first = stop
        self._loaded = loaded  # keeps the compiler from removing the loads
        return missing

    def _guess_row(self, bucket: int, tag: int) -> int:
        """Returns a row that has this tag in this bucket, -1 if the key is certainly missing, or else 0. The loop has
        no branch that depends on the data."""
        row = -1
        has_empty = False
        for cell in range(bucket, bucket + layout.BUCKET_SLOTS):
            stored = self._cells[cell + layout.BUCKET_SLOTS]
            row = max(row, (stored + 1) * (self._cells[cell] == tag) - 1)
            has_empty |= self._cells[cell] == layout.EMPTY
        return min(max(row, -1 if has_empty else 0), self._capacity - 1)

    def _hash(self, words: memoryview, i: int) -> int:
        """Returns the tag of key `i`: pair-multiply-shift, mixed, and skewed towards the pages that are split first."""
        total = 0
        for j in range(self._width):
            word = words[i * self._width + j]
            total += ((word >> 32) + self._secrets[2 * j]) * ((word & layout.LOW_BITS) + self._secrets[2 * j + 1])
        tag = total >> 32 & layout.LOW_BITS
        tag = (tag ^ tag >> 16) * layout.MIX_FACTOR & layout.LOW_BITS
        tag ^= tag >> 16
        slope = (tag * layout.SKEW_CUBIC >> 32) + layout.SKEW_QUADRATIC
        slope = (tag * slope >> 32) + layout.SKEW_LINEAR
        skewed = tag * slope >> 32 & layout.LOW_BITS
        return skewed + (skewed == layout.EMPTY) - (skewed == layout.TOMBSTONE)

    def _locate(self, tag: int) -> int:
        """Returns the first cell of the bucket at which probing starts."""
        is_split = tag >> (32 - self._level) < self._split
        page = _locate_page(tag, self._level + is_split)
        return page * layout.PAGE_CELLS + (tag & (layout.PAGE_BUCKETS - 1)) * layout.BUCKET_CELLS

    def _find_row(self, words: memoryview, i: int) -> int:
        cell = self._probe(words, i, self._hash(words, i))
        if cell < 0:
            return -1
        return self._cells[cell + layout.BUCKET_SLOTS]

    def _probe(self, words: memoryview, i: int, tag: int) -> int:
        """Returns the cell that has the tag of key `i`, or -1."""
        bucket = self._locate(tag)
        for _ in range(layout.PAGE_BUCKETS):
            has_empty = False
            for cell in range(bucket, bucket + layout.BUCKET_SLOTS):
                if self._cells[cell] == tag and self._has_key(self._cells[cell + layout.BUCKET_SLOTS], words, i):
                    return cell
                has_empty |= self._cells[cell] == layout.EMPTY
            if has_empty:
                break
            bucket = _next_bucket(bucket)
        return -1

    def _has_key(self, row: int, words: memoryview, i: int) -> bool:
        if row >= self._capacity:  # another process is writing
            return False
        differences = 0
        for j in range(self._width):
            differences |= self._keys[row * self._width + j] ^ words[i * self._width + j]
        return not differences

    def search(self, first: int, stop: int, patterns: bytes) -> NDArray[np.int64]:
        """Returns the rows from `first` to `stop` - 1 whose key matches any pattern, including free rows. A pattern is
        a key followed by a mask of the bits that must be equal."""
        words = memoryview(patterns).cast("Q")
        matches = np.empty(stop - first, np.int64)
        rows = matches.data
        width = self._width
        pattern_count = len(words) // (2 * width)
        count = 0
        for row in range(first, stop):
            is_match = False
            for pattern in range(pattern_count):
                differences = 0
                for j in range(width):
                    start = 2 * pattern * width + j
                    differences |= (self._keys[row * width + j] ^ words[start]) & words[start + width]
                is_match |= not differences
            rows[count] = row
            count += is_match
        return matches[:count]

    # --- changes

    def find_or_add(self, keys: bytes, free: Any, first: int) -> tuple[NDArray[np.int64], int, list[int]]:
        """Returns the row of each key, the number of rows allocated, and the surplus rows among them.

        Each missing key gets a row from the end of `free` (uint32), and then consecutive rows from `first`. If such a
        key is repeated, every occurrence allocates a row, and the key keeps the last one.

        Raises MemoryError, after adding some keys, if more keys share one tag than a page has slots. Only an attacker
        who knows the secrets can cause that."""
        self._check_writable()
        words = memoryview(keys).cast("Q")
        result = np.empty(len(words) // self._width, np.int64)
        rows = result.data
        surplus: list[int] = []
        if missing := self._find_all(words, rows):
            count = self._count
            self._add_all(words, rows, memoryview(free), first, missing)
            for i in range(0 if self._count == count + missing else len(rows)):
                if (row := self._find_row(words, i)) != rows[i]:
                    surplus.append(rows[i])
                    rows[i] = row
        return result, missing, surplus

    def _check_writable(self) -> None:
        if not self._is_writable:
            raise TypeError("the index is read-only")

    def _add_all(self, words: memoryview, rows: memoryview, free: memoryview, first: int, missing: int) -> None:
        free_count = len(free)
        if missing > free_count and first + missing - free_count > self._capacity:
            raise IndexError("the table is full")
        allocated = 0
        for i in range(len(rows)):
            if not i & (layout.BLOCK_KEYS - 1):
                self._prefetch_missing(words, rows, i)
            if rows[i] >= 0:
                continue
            row = first + allocated - free_count
            if allocated < free_count:
                row = free[free_count - 1 - allocated]
            rows[i] = row
            allocated += 1
            for j in range(self._width):
                self._out_keys[row * self._width + j] = words[i * self._width + j]
            tag = self._hash(words, i)
            if (cell := self._probe(words, i, tag)) >= 0:  # the key occurs twice in this batch
                self._out_cells[cell + layout.BUCKET_SLOTS] = row
            else:
                self._insert(tag, row)

    def _prefetch_missing(self, words: memoryview, rows: memoryview, first: int) -> None:
        """Loads the buckets of a block's missing keys, like `_find_all`. Their rows stay negative. In a large batch,
        the buckets have left the CPU's caches since the lookup."""
        stop = min(first + layout.BLOCK_KEYS, len(rows))
        for i in range(first, stop):
            if rows[i] < 0:
                rows[i] = -1 - self._locate(self._hash(words, i))
        loaded = 0
        for i in range(first, stop):
            loaded |= self._cells[max(-1 - rows[i], 0)]
        self._loaded = loaded

    def _insert(self, tag: int, row: int) -> None:
        while not self._place(tag, row):
            level = self._level
            while self._level == level:
                if not self._split_page():
                    raise MemoryError("the index is full")
        self._count += 1
        if self._count > layout.PAGE_ROWS * self._count_pages():
            self._split_page()

    def _place(self, tag: int, row: int) -> bool:
        """Stores a row in the first vacant slot. Returns False if its page is full."""
        bucket = self._locate(tag)
        for _ in range(layout.PAGE_BUCKETS):
            for cell in range(bucket, bucket + layout.BUCKET_SLOTS):
                if (stored := self._cells[cell]) in (layout.EMPTY, layout.TOMBSTONE):
                    self._tombstones -= stored == layout.TOMBSTONE
                    self._out_cells[cell], self._out_cells[cell + layout.BUCKET_SLOTS] = tag, row
                    return True
            bucket = _next_bucket(bucket)
        return False

    def _split_page(self) -> bool:
        """Splits the next page in order. Returns False if the array has no space for another."""
        if (self._count_pages() + 1) * layout.PAGE_CELLS > len(self._cells):
            return False
        page = _locate_page(self._split << (32 - self._level), self._level)
        self._split += 1
        if self._split == 1 << self._level:
            self._level, self._split = self._level + 1, 0
        self._rehash_page(page)
        return True

    def _rehash_page(self, page: int) -> None:
        """Reinserts the rows of a page, and drops its tombstones."""
        self._old_page[:] = self._cells[page * layout.PAGE_CELLS : (page + 1) * layout.PAGE_CELLS]
        for cell in range(page * layout.PAGE_CELLS, (page + 1) * layout.PAGE_CELLS):
            self._out_cells[cell] = layout.EMPTY
        for bucket in range(layout.PAGE_BUCKETS):
            for cell in range(bucket * layout.BUCKET_CELLS, bucket * layout.BUCKET_CELLS + layout.BUCKET_SLOTS):
                if self._old_page[cell] == layout.TOMBSTONE:
                    self._tombstones -= 1
                elif self._old_page[cell] != layout.EMPTY:
                    self._place(self._old_page[cell], self._old_page[cell + layout.BUCKET_SLOTS])

    def remove(self, rows: NDArray[np.int64]) -> None:
        """Removes distinct rows, whose keys stay in their array. Raises ValueError at the first that is not in the
        index."""
        self._check_writable()
        numbers = rows.astype(np.int64).data
        for i in range(len(numbers)):
            row = numbers[i]
            cell = self._probe(self._keys, row, self._hash(self._keys, row)) if 0 <= row < self._capacity else -1
            if cell < 0 or self._cells[cell + layout.BUCKET_SLOTS] != row:
                raise ValueError(f"row {row} is not in the index")
            is_full = True
            for other in range(cell & -layout.BUCKET_CELLS, (cell & -layout.BUCKET_CELLS) + layout.BUCKET_SLOTS):
                is_full &= self._cells[other] != layout.EMPTY
            self._out_cells[cell] = (
                layout.TOMBSTONE if is_full else layout.EMPTY
            )  # probes must continue past a full bucket
            self._tombstones += is_full
            self._count -= 1
            self._removals = (self._removals + 1) % layout.REMOVALS_PER_SWEEP
            if self._tombstones and not self._removals:
                self._sweep_page %= self._count_pages()
                self._rehash_page(self._sweep_page)
                self._sweep_page += 1


def _locate_page(tag: int, bits: int) -> int:
    """Returns the page that the leading `bits` of a tag address. A split page keeps the tags whose next bit is 0."""
    prefix = (tag | (layout.LOW_BITS + 1)) >> (32 - bits)
    return prefix // (prefix & (~prefix + 1)) >> 1


def _next_bucket(bucket: int) -> int:
    return bucket & -layout.PAGE_CELLS | (bucket + layout.BUCKET_CELLS) & (layout.PAGE_CELLS - 1)
