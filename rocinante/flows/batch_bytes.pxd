cimport cython
from libc.stdint cimport int64_t, uint64_t

from rocinante.c_views cimport Bytes, OutBytes, OutWords, Words
from rocinante.flows cimport layout, unchecked

cdef int BLOCK_RECORDS

cdef int _fail_out_of_range() except -1
cdef inline uint64_t _load(Bytes data, int64_t start, int size) except? <uint64_t>-1
cdef inline int _store(OutBytes data, int64_t start, int size, uint64_t number) except -1

@cython.locals(count=int64_t)
cdef inline int _gather(Bytes data, int64_t start, int step, int size, OutWords numbers) except -1

@cython.locals(count=int64_t)
cdef inline int _scatter(OutBytes data, int64_t start, int step, int size, Words numbers, uint64_t addend) except -1

@cython.locals(low=uint64_t, high=uint64_t)
cdef inline (uint64_t, uint64_t) _find_range(Words numbers) except *

cpdef check_key(bytes key)

@cython.locals(i=int64_t)
cpdef check_keys(Bytes keys, int key_bytes)

cpdef check_record(bytes key, bytes value)

@cython.locals(is_ipv4=cython.bint, count=int64_t, i=int64_t, key=int64_t)
cpdef check_fixed_records(Bytes batch)

@cython.locals(family=cython.int, half=cython.int)
cdef inline bint _check_key(Bytes data, int64_t key, int key_bytes) except -1

@cython.locals(flags=cython.int)
cdef inline int _check_record(Bytes data, int64_t key, int key_bytes, int address_bytes) except -1

cdef inline int _check_padding(str field, Bytes data, int64_t start, int count, bint is_wide) except -1
cdef inline bint _is_used(Bytes data, int64_t start, int size) except -1

@cython.final
cdef class _Cursor:
    cdef Bytes batch
    cdef int64_t key
    cdef int64_t value
    cdef int64_t end

    cdef inline bint advance(self) except -1

@cython.locals(cursor=_Cursor)
cdef _Cursor _open_cursor(batch)

@cython.locals(cursor=_Cursor, marks=OutBytes)
cpdef bytes mark_deadlines(batch, uint64_t until_ms=*)

@cython.final
cdef class TimeFiller:
    cdef Words _timeouts_ms
    cdef Words _zone_offsets

    @cython.locals(
        cursor=_Cursor, sets_deadlines=cython.bint, out=OutBytes, lacks_deadline=cython.bint, is_recent=cython.bint
    )
    cpdef fill(self, batch, uint64_t now_ms, uint64_t updated_ms)

    @cython.locals(protocol=cython.int, state=cython.int, seen_reply=cython.bint)
    cdef uint64_t _get_timeout_ms(self, _Cursor cursor) except? <uint64_t>-1

cdef inline int _choose_width(uint64_t span) except? -1

@cython.locals(
    count=int64_t, stride=int64_t, out=OutBytes, numbers=OutWords, column=int64_t, offset=int64_t, size=cython.int
)
cpdef bytes pack_columns(Bytes batch, Bytes sizes)

@cython.final
cdef class PackedColumns:
    cdef Bytes _batch
    cdef int64_t _count
    cdef object _names
    cdef Bytes _sizes
    cdef OutWords _starts

    @cython.locals(start=int64_t, width=cython.int)
    cdef int _locate_columns(self, Bytes batch, names, Bytes sizes) except -1

    @cython.locals(field=int64_t, start=int64_t)
    cpdef get_column(self, str name)

    @cython.locals(batch=Bytes, deltas=OutWords, start=int64_t, size=cython.int, width=cython.int)
    cpdef check_canonical(self)

    @cython.locals(
        batch=Bytes,
        stride=int64_t,
        out=OutBytes,
        offset=int64_t,
        block=OutWords,
        first=int64_t,
        size=cython.int,
        deltas=OutWords,
        start=int64_t,
    )
    cpdef bytearray unpack(self, int first_field, int stop_field)
