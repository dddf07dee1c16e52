cimport cython
from libc.stdint cimport int64_t, uint64_t

from rocinante.agents.haproxy cimport layout
from rocinante.c_views cimport Bytes, Lengths, OutBytes
from rocinante.stick_tables cimport layout as entry_layout

@cython.final
cdef class _Reader:
    cdef bytes source
    cdef Bytes view
    cdef int64_t at
    cdef int64_t stop

    @cython.locals(remaining=uint64_t)
    cdef inline int64_t skip(self, uint64_t size) except? -1

    @cython.locals(number=uint64_t)
    cdef inline uint64_t read_integer(self, int size) except? <uint64_t>-1

    cdef inline uint64_t read_varint(self) except? <uint64_t>-1

@cython.final
cdef class _Writer:
    cdef bytearray buffer
    cdef OutBytes view
    cdef int64_t size

    cdef inline int64_t extend(self, int64_t size) except? -1
    cdef inline int write_integer(self, uint64_t number, int size) except -1
    cdef int write_varint(self, uint64_t number) except -1
    cdef inline int write_range(self, Bytes view, int64_t start, int64_t stop) except -1
    cdef int write_bytes(self, bytes data) except -1
    cpdef pack(self, list lengths)

cdef int _copy_data(_Reader reader, _Writer writer, Bytes fields, servers, uint64_t age_ms) except -1

@cython.locals(frame_type=cython.int)
cdef int _enter_update(_Reader reader, int64_t offset, uint64_t frame_bytes_max) except? -1

@cython.locals(
    key_bytes=uint64_t,
    has_string_key=cython.bint,
    fields=Bytes,
    frame_bytes_max=uint64_t,
    entries_max=int64_t,
    bytes_max=int64_t,
    is_timed=cython.bint,
)
cpdef decode_updates(bytes stream, int64_t offset, entry_format, uint64_t update_id, servers)

cdef int64_t _find_zero(Bytes view, int64_t start, int64_t stop) except? -1

@cython.locals(key_bytes=int64_t, has_string_key=cython.bint, fields=Bytes, padded_keys=Bytes)
cpdef bytes encode_updates(
    bytes keys,
    bytes slots,
    int64_t count,
    entry_format,
    uint64_t first_id,
    servers,
    uint64_t newest_deadline_ms,
    uint64_t expire_ms,
    uint64_t rate_aging_threshold_ms,
)

@cython.locals(lengths=Lengths, fields=Bytes)
cpdef list find_invalid_data(data, entry_format)
