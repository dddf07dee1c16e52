cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from rocinante.c_views cimport Cells, OutCells, OutRows, OutWords, Words
from rocinante.tables cimport layout

cdef bint _IS_COMPILED

@cython.final
cdef class HashIndex:
    cdef Words _keys
    cdef Cells _cells
    cdef OutWords _out_keys
    cdef OutCells _out_cells
    cdef Words _secrets
    cdef OutCells _old_page
    cdef object _key_buffer
    cdef Words _key_words
    cdef bint _is_writable
    cdef int64_t _width
    cdef int64_t _capacity
    cdef int _level
    cdef int64_t _split
    cdef int64_t _count
    cdef int64_t _tombstones
    cdef int64_t _removals
    cdef int64_t _sweep_page
    cdef uint32_t _loaded

    cdef inline int64_t _count_pages(self) except? -1
    cpdef find_one(self, bytes key)

    @cython.locals(words=Words)
    cpdef find(self, bytes keys)

    @cython.locals(missing=int64_t, first=int64_t, loaded=uint32_t)
    cdef int64_t _find_all(self, Words words, OutRows rows) except? -1

    @cython.locals(row=int64_t, has_empty=cython.bint, stored=int64_t)
    cdef inline int64_t _guess_row(self, int64_t bucket, int64_t tag) except? -1

    @cython.locals(total=uint64_t, tag=uint64_t, slope=uint64_t, skewed=int64_t)
    cdef inline int64_t _hash(self, Words words, int64_t i) except? -1

    @cython.locals(is_split=cython.int, page=int64_t)
    cdef inline int64_t _locate(self, int64_t tag) except? -1

    cdef int64_t _find_row(self, Words words, int64_t i) except? -1

    @cython.locals(has_empty=cython.bint)
    cdef int64_t _probe(self, Words words, int64_t i, int64_t tag) except -2

    @cython.locals(differences=uint64_t)
    cdef inline bint _has_key(self, int64_t row, Words words, int64_t i) except -1

    @cython.locals(
        words=Words, rows=OutRows, pattern_count=int64_t, count=int64_t, is_match=cython.bint, differences=uint64_t
    )
    cpdef search(self, int64_t first, int64_t stop, bytes patterns)

    @cython.locals(words=Words, rows=OutRows)
    cpdef find_or_add(self, bytes keys, free, int64_t first)

    cdef int _check_writable(self) except -1

    @cython.locals(free_count=int64_t, allocated=int64_t, row=int64_t)
    cdef int _add_all(self, Words words, OutRows rows, Cells free, int64_t first, int64_t missing) except -1

    @cython.locals(loaded=uint32_t)
    cdef int _prefetch_missing(self, Words words, OutRows rows, int64_t first) except -1

    cdef int _insert(self, int64_t tag, int64_t row) except -1
    cdef inline bint _place(self, int64_t tag, int64_t row) except -1
    cdef bint _split_page(self) except -1
    cdef int _rehash_page(self, int64_t page) except -1

    @cython.locals(numbers=OutRows, is_full=cython.bint)
    cpdef remove(self, rows)

@cython.locals(prefix=uint32_t)
cdef inline int64_t _locate_page(uint64_t tag, int bits) except? -1

cdef inline int64_t _next_bucket(int64_t bucket) except? -1
