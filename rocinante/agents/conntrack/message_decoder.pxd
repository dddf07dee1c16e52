cimport cython
from libc.stdint cimport int64_t, uint64_t

from rocinante.agents.conntrack cimport layout
from rocinante.c_views cimport OutRows

cdef int _TYPES, _SUBTREE, _ADDRESS_SIZE, _ANY_SIZE, _EXPECTATION_ROW
cdef bytes _TABLE
cdef object _new_tuple

@cython.locals(low=cython.int, high=cython.int)
cdef inline int _load_host16(bytes data, int64_t start) except -1

cdef inline int _load_length(bytes data, int64_t start) except -1

@cython.final
cdef class EntryDecoder:
    cdef object _default_timeouts_s
    cdef bytes _data
    cdef OutRows _starts
    cdef OutRows _sizes

    cpdef decode(self, bytes message)

    @cython.locals(events=list, replaceable=dict, datagram=bytes, identity=bytes, is_replaceable=cython.bint)
    cpdef list decode_events(self, list datagrams)

    @cython.locals(skipped=int64_t, start=int64_t, length=int64_t, is_entry=cython.bint)
    cpdef decode_dump(self, bytes datagram, list entries, on_message, bint skips_closed=*, closed=*)

    cdef int _locate_event(self, bytes datagram) except -1
    cdef int _locate(self, bytes data, int64_t start, int64_t end, int row) except -1

    @cython.locals(kind=cython.int, cell=cython.int, field=cython.int, expected=cython.int, size=cython.int)
    cdef int _walk(self, bytes data, int64_t start, int64_t end, int row) except -1

    @cython.locals(number=uint64_t, index=int64_t, byte=cython.uchar)
    cdef inline uint64_t _load(self, int field) except? <uint64_t>-1

    cdef inline bytes _slice(self, int field)

    @cython.locals(has_state=cython.bint)
    cdef bint _is_complete_change(self) except -1

    @cython.locals(field=cython.int, index=int64_t)
    cdef bint _has_extensions(self) except -1

    cdef tuple _describe_closed(self)

    @cython.locals(default_s=uint64_t)
    cdef _build_entry(self)

    cdef bytes _pack_extensions(self)
