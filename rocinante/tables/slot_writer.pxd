cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from rocinante.c_views cimport Bytes, OutBytes, OutCells, OutWords, Rows
from rocinante.flows cimport unchecked
from rocinante.tables cimport layout

@cython.final
cdef class SlotWriter:
    cdef OutBytes _slots
    cdef int64_t _slot_bytes
    cdef OutBytes _states
    cdef OutCells _change_indexes
    cdef OutWords _block_deadlines

    @cython.locals(rows=Rows)
    cpdef list track_changes(self, row_array, Bytes values, uint32_t change_index)

    @cython.locals(rows=Rows, first=int64_t)
    cpdef write(self, row_array, Bytes values)

@cython.locals(deadline_ms=uint64_t)
cdef inline uint64_t _load_deadline(Bytes values, int64_t start) except? <uint64_t>-1

cdef inline int _copy(OutBytes out, int64_t to, Bytes data, int64_t start, int64_t size) except -1
