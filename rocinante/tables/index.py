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
from typing import Any

import cython
import numpy as np
from numpy.typing import NDArray

if cython.compiled:
    Words = cython.typedef(cython.const[cython.ulonglong][::1])
    OutWords = cython.typedef(cython.ulonglong[::1])
    Cells = cython.typedef(cython.const[cython.uint][::1])
    OutCells = cython.typedef(cython.uint[::1])
    Rows = cython.typedef(cython.longlong[::1])
else:
    Words = memoryview
    OutWords = memoryview
    Cells = memoryview
    OutCells = memoryview
    Rows = memoryview

BUCKET_SLOTS = cython.declare(cython.const[cython.int], 8)
BUCKET_CELLS = cython.declare(cython.const[cython.int], 16)
PAGE_BUCKETS = cython.declare(cython.const[cython.int], 128)
PAGE_CELLS = cython.declare(cython.const[cython.int], 2048)
# The average number of rows per page. The fullest pages average 1 / ln 2 times as many, which fills 78 % of the slots.
PAGE_ROWS = cython.declare(cython.const[cython.int], 552)
PAGES_MIN = cython.declare(cython.const[cython.int], 64)
REMOVALS_PER_SWEEP = cython.declare(cython.const[cython.int], 128)
BLOCK_KEYS = cython.declare(cython.const[cython.int], 64)
EMPTY = cython.declare(cython.const[cython.uint], 0)
TOMBSTONE = cython.declare(cython.const[cython.uint], 0xFFFFFFFF)
LOW_BITS = cython.declare(cython.const[cython.ulonglong], 0xFFFFFFFF)


def count_index_cells(capacity: int) -> int:
    """Returns the length of the bucket array for `capacity` rows. It is twice the expected length, in case pages must
    be split early."""
    return 2 * (capacity // PAGE_ROWS + PAGES_MIN) * PAGE_CELLS


def estimate_index_bytes(rows: int) -> int:
    """Returns the size of the used part of the bucket array for this many rows, with one page to spare."""
    return (rows // PAGE_ROWS + 2) * PAGE_CELLS * 4


@cython.final
@cython.cclass
class HashIndex:
    """Maps keys to rows. Several keys are passed concatenated.

    No thread may use the index while another changes it. While another process changes the arrays, a lookup may return
    a wrong row, and must be repeated."""

    _keys: Words
    _cells: Cells
    _out_keys: OutWords
    _out_cells: OutCells
    _secrets: Words
    _old_page: OutCells
    _key_buffer: Any
    _key_words: Words
    _is_writable: cython.bint
    _width: cython.longlong
    _capacity: cython.longlong
    _level: cython.int
    _split: cython.longlong
    _count: cython.longlong
    _tombstones: cython.longlong
    _removals: cython.longlong
    _sweep_page: cython.longlong
    _loaded: cython.uint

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
            self._old_page = memoryview(array("I", bytes(4 * PAGE_CELLS)))
        self._width = len(secrets) // 16
        self._key_buffer = memoryview(bytearray(8 * self._width))
        self._key_words = self._key_buffer.cast("Q")
        self._capacity = len(key_view) // self._width
        self._level = self._split = self._count = self._tombstones = self._removals = self._sweep_page = 0

    @property
    def used_bytes(self) -> int:
        """The size of the part of the bucket array that occupies memory."""
        return self._count_pages() * PAGE_CELLS * 4

    @property
    def counts(self) -> Sequence[int]:
        """The state from which another index over the same arrays can resume."""
        return self._level, self._split, self._tombstones, self._sweep_page, self._removals, self._count

    @counts.setter
    def counts(self, counts: Sequence[int]) -> None:
        level, split, tombstones, sweep_page, removals, count = counts
        if not 0 <= split < 1 << level or ((1 << level) + split) * PAGE_CELLS > len(self._cells):
            raise ValueError("invalid counts for this index")
        self._level = level
        self._split = split
        self._tombstones = tombstones
        self._sweep_page = sweep_page
        self._removals = removals
        self._count = count

    @cython.cfunc
    @cython.inline
    def _count_pages(self) -> cython.longlong:
        return (1 << self._level) + self._split

    # --- lookups

    def find_one(self, key: bytes) -> int:
        """Returns the row of a key, or -1."""
        if len(key) != 8 * self._width:
            return -1
        if cython.compiled:  # no other thread runs meanwhile, and a new view would cost more than the lookup
            self._key_buffer[:] = key
            row = self._find_row(self._key_words, 0)
        else:
            row = self._find_row(memoryview(key).cast("Q"), 0)
        return row

    def find(self, keys: bytes) -> NDArray[np.int64]:
        """Returns the row of each key, or -1."""
        words: Words = memoryview(keys).cast("Q")
        rows = np.empty(len(words) // self._width, np.int64)
        self._find_all(words, rows.data)
        return rows

    @cython.cfunc
    def _find_all(self, words: Words, rows: Rows) -> cython.longlong:
        """Writes the row of each key, or -1, and returns the number of missing keys.

        In a large table, a lookup waits for memory twice. Each of these steps has a short loop of its own over a block
        of keys, so that the CPU overlaps the waits."""
        if len(words) != len(rows) * self._width:
            raise ValueError("the keys have the wrong size")
        missing: cython.longlong = 0
        first: cython.longlong = 0
        loaded: cython.uint = 0
        while first < len(rows):
            stop = min(first + BLOCK_KEYS, len(rows))
            for i in range(first, stop):
                tag = self._hash(words, i)
                rows[i] = self._locate(tag) // BUCKET_CELLS << 32 | tag
            for i in range(first, stop):
                loaded |= self._cells[(rows[i] >> 32) * BUCKET_CELLS]
            for i in range(first, stop):
                rows[i] = self._guess_row((rows[i] >> 32) * BUCKET_CELLS, rows[i] & LOW_BITS)
            for i in range(first, stop):
                loaded |= self._keys[max(rows[i], 0) * self._width] & 1
            for i in range(first, stop):
                if rows[i] >= 0 and not (rows[i] and self._has_key(rows[i], words, i)):
                    rows[i] = self._find_row(words, i)
                missing += rows[i] < 0
            first = stop
        self._loaded = loaded  # keeps the compiler from removing the loads
        return missing

    @cython.cfunc
    @cython.inline
    def _guess_row(self, bucket: cython.longlong, tag: cython.longlong) -> cython.longlong:
        """Returns a row that has this tag in this bucket, -1 if the key is certainly missing, or else 0. The loop has
        no branch that depends on the data."""
        row: cython.longlong = -1
        has_empty: cython.bint = False
        for cell in range(bucket, bucket + BUCKET_SLOTS):
            stored: cython.longlong = self._cells[cell + BUCKET_SLOTS]
            row = max(row, (stored + 1) * (self._cells[cell] == tag) - 1)
            has_empty |= self._cells[cell] == EMPTY
        return min(max(row, -1 if has_empty else 0), self._capacity - 1)

    @cython.cfunc
    @cython.inline
    def _hash(self, words: Words, i: cython.longlong) -> cython.longlong:
        """Returns the tag of key `i`: pair-multiply-shift, mixed, and skewed towards the pages that are split first."""
        total: cython.ulonglong = 0
        for j in range(self._width):
            word = words[i * self._width + j]
            total += ((word >> 32) + self._secrets[2 * j]) * ((word & LOW_BITS) + self._secrets[2 * j + 1])
        tag: cython.ulonglong = total >> 32 & LOW_BITS
        tag = (tag ^ tag >> 16) * cython.cast(cython.uint, 0x9E3779B1) & LOW_BITS
        tag ^= tag >> 16
        slope: cython.ulonglong = (tag * 0x14189375 >> 32) + 0x3A1CAC08
        slope = (tag * slope >> 32) + cython.cast(cython.uint, 0xB1CAC083)
        skewed: cython.longlong = tag * slope >> 32 & LOW_BITS
        return skewed + (skewed == EMPTY) - (skewed == TOMBSTONE)

    @cython.cfunc
    @cython.inline
    def _locate(self, tag: cython.longlong) -> cython.longlong:
        """Returns the first cell of the bucket at which probing starts."""
        is_split: cython.int = tag >> (32 - self._level) < self._split
        page: cython.longlong = _locate_page(tag, self._level + is_split)
        return page * PAGE_CELLS + (tag & (PAGE_BUCKETS - 1)) * BUCKET_CELLS

    @cython.cfunc
    def _find_row(self, words: Words, i: cython.longlong) -> cython.longlong:
        cell = self._probe(words, i, self._hash(words, i))
        return cython.cast(cython.longlong, self._cells[cell + BUCKET_SLOTS]) if cell >= 0 else -1

    @cython.cfunc
    @cython.exceptval(-2, check=False)
    def _probe(self, words: Words, i: cython.longlong, tag: cython.longlong) -> cython.longlong:
        """Returns the cell that has the tag of key `i`, or -1."""
        bucket = self._locate(tag)
        for _ in range(PAGE_BUCKETS):
            has_empty: cython.bint = False
            for cell in range(bucket, bucket + BUCKET_SLOTS):
                if self._cells[cell] == tag and self._has_key(self._cells[cell + BUCKET_SLOTS], words, i):
                    return cell
                has_empty |= self._cells[cell] == EMPTY
            if has_empty:
                break
            bucket = _next_bucket(bucket)
        return -1

    @cython.cfunc
    @cython.inline
    def _has_key(self, row: cython.longlong, words: Words, i: cython.longlong) -> cython.bint:
        if row >= self._capacity:  # another process is writing
            return False
        differences: cython.ulonglong = 0
        for j in range(self._width):
            differences |= self._keys[row * self._width + j] ^ words[i * self._width + j]
        return not differences

    def search(self, first: cython.longlong, stop: cython.longlong, patterns: bytes) -> NDArray[np.int64]:
        """Returns the rows from `first` to `stop` - 1 whose key matches any pattern, including free rows. A pattern is
        a key followed by a mask of the bits that must be equal."""
        words: Words = memoryview(patterns).cast("Q")
        matches = np.empty(stop - first, np.int64)
        rows: Rows = matches.data
        width = self._width
        pattern_count: cython.longlong = len(words) // (2 * width)
        count: cython.longlong = 0
        for row in range(first, stop):
            is_match: cython.bint = False
            for pattern in range(pattern_count):
                differences: cython.ulonglong = 0
                for j in range(width):
                    start = 2 * pattern * width + j
                    differences |= (self._keys[row * width + j] ^ words[start]) & words[start + width]
                is_match |= not differences
            rows[count] = row
            count += is_match
        return matches[:count]

    # --- changes

    def find_or_add(self, keys: bytes, free: Any, first: cython.longlong) -> tuple[NDArray[np.int64], int, list[int]]:
        """Returns the row of each key, the number of rows allocated, and the surplus rows among them.

        Each missing key gets a row from the end of `free` (uint32), and then consecutive rows from `first`. If such a
        key is repeated, every occurrence allocates a row, and the key keeps the last one.

        Raises MemoryError, after adding some keys, if more keys share one tag than a page has slots. Only an attacker
        who knows the secrets can cause that."""
        self._check_writable()
        words: Words = memoryview(keys).cast("Q")
        result = np.empty(len(words) // self._width, np.int64)
        rows: Rows = result.data
        surplus: list[int] = []
        if missing := self._find_all(words, rows):
            count = self._count
            self._add_all(words, rows, memoryview(free), first, missing)
            for i in range(0 if self._count == count + missing else len(rows)):
                if (row := self._find_row(words, i)) != rows[i]:
                    surplus.append(rows[i])
                    rows[i] = row
        return result, missing, surplus

    @cython.cfunc
    def _check_writable(self) -> cython.void:
        if not self._is_writable:
            raise TypeError("the index is read-only")

    @cython.cfunc
    def _add_all(
        self, words: Words, rows: Rows, free: Cells, first: cython.longlong, missing: cython.longlong
    ) -> cython.void:
        free_count: cython.longlong = len(free)
        if missing > free_count and first + missing - free_count > self._capacity:
            raise IndexError("the table is full")
        allocated: cython.longlong = 0
        for i in range(len(rows)):
            if not i & (BLOCK_KEYS - 1):
                self._prefetch_missing(words, rows, i)
            if rows[i] >= 0:
                continue
            row: cython.longlong = first + allocated - free_count
            if allocated < free_count:
                row = free[free_count - 1 - allocated]
            rows[i] = row
            allocated += 1
            for j in range(self._width):
                self._out_keys[row * self._width + j] = words[i * self._width + j]
            tag = self._hash(words, i)
            if (cell := self._probe(words, i, tag)) >= 0:  # the key occurs twice in this batch
                self._out_cells[cell + BUCKET_SLOTS] = row
            else:
                self._insert(tag, row)

    @cython.cfunc
    def _prefetch_missing(self, words: Words, rows: Rows, first: cython.longlong) -> cython.void:
        """Loads the buckets of a block's missing keys, like `_find_all`. Their rows stay negative. In a large batch,
        the buckets have left the CPU's caches since the lookup."""
        stop = min(first + BLOCK_KEYS, len(rows))
        for i in range(first, stop):
            if rows[i] < 0:
                rows[i] = -1 - self._locate(self._hash(words, i))
        loaded: cython.uint = 0
        for i in range(first, stop):
            loaded |= self._cells[max(-1 - rows[i], 0)]
        self._loaded = loaded

    @cython.cfunc
    def _insert(self, tag: cython.longlong, row: cython.longlong) -> cython.void:
        while not self._place(tag, row):
            level = self._level
            while self._level == level:
                if not self._split_page():
                    raise MemoryError("the index is full")
        self._count += 1
        if self._count > PAGE_ROWS * self._count_pages():
            self._split_page()

    @cython.cfunc
    @cython.inline
    def _place(self, tag: cython.longlong, row: cython.longlong) -> cython.bint:
        """Stores a row in the first vacant slot. Returns False if its page is full."""
        bucket = self._locate(tag)
        for _ in range(PAGE_BUCKETS):
            for cell in range(bucket, bucket + BUCKET_SLOTS):
                if (stored := self._cells[cell]) in (EMPTY, TOMBSTONE):
                    self._tombstones -= stored == TOMBSTONE
                    self._out_cells[cell], self._out_cells[cell + BUCKET_SLOTS] = tag, row
                    return True
            bucket = _next_bucket(bucket)
        return False

    @cython.cfunc
    def _split_page(self) -> cython.bint:
        """Splits the next page in order. Returns False if the array has no space for another."""
        if (self._count_pages() + 1) * PAGE_CELLS > len(self._cells):
            return False
        page = _locate_page(self._split << (32 - self._level), self._level)
        self._split += 1
        if self._split == 1 << self._level:
            self._level, self._split = self._level + 1, 0
        self._rehash_page(page)
        return True

    @cython.cfunc
    def _rehash_page(self, page: cython.longlong) -> cython.void:
        """Reinserts the rows of a page, and drops its tombstones."""
        self._old_page[:] = self._cells[page * PAGE_CELLS : (page + 1) * PAGE_CELLS]
        for cell in range(page * PAGE_CELLS, (page + 1) * PAGE_CELLS):
            self._out_cells[cell] = EMPTY
        for bucket in range(PAGE_BUCKETS):
            for cell in range(bucket * BUCKET_CELLS, bucket * BUCKET_CELLS + BUCKET_SLOTS):
                if self._old_page[cell] == TOMBSTONE:
                    self._tombstones -= 1
                elif self._old_page[cell] != EMPTY:
                    self._place(self._old_page[cell], self._old_page[cell + BUCKET_SLOTS])

    def remove(self, rows: NDArray[np.int64]) -> None:
        """Removes distinct rows, whose keys stay in their array. Raises ValueError at the first that is not in the
        index."""
        self._check_writable()
        numbers: Rows = rows.astype(np.int64).data
        for i in range(len(numbers)):
            row = numbers[i]
            cell = self._probe(self._keys, row, self._hash(self._keys, row)) if 0 <= row < self._capacity else -1
            if cell < 0 or self._cells[cell + BUCKET_SLOTS] != row:
                raise ValueError(f"row {row} is not in the index")
            is_full: cython.bint = True
            for other in range(cell & -BUCKET_CELLS, (cell & -BUCKET_CELLS) + BUCKET_SLOTS):
                is_full &= self._cells[other] != EMPTY
            self._out_cells[cell] = TOMBSTONE if is_full else EMPTY  # probes must continue past a full bucket
            self._tombstones += is_full
            self._count -= 1
            self._removals = (self._removals + 1) % REMOVALS_PER_SWEEP
            if self._tombstones and not self._removals:
                self._sweep_page %= self._count_pages()
                self._rehash_page(self._sweep_page)
                self._sweep_page += 1


@cython.cfunc
@cython.inline
def _locate_page(tag: cython.ulonglong, bits: cython.int) -> cython.longlong:
    """Returns the page that the leading `bits` of a tag address. A split page keeps the tags whose next bit is 0."""
    prefix: cython.uint = (tag | (LOW_BITS + 1)) >> (32 - bits)
    return prefix // (prefix & (~prefix + 1)) >> 1


@cython.cfunc
@cython.inline
def _next_bucket(bucket: cython.longlong) -> cython.longlong:
    return bucket & -PAGE_CELLS | (bucket + BUCKET_CELLS) & (PAGE_CELLS - 1)
