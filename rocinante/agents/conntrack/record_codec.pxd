cimport cython
from libc.stdint cimport int64_t, uint64_t

from rocinante.agents.conntrack cimport layout as kernel
from rocinante.flows cimport layout

cdef uint64_t _TIMEOUT_S_MAX
cdef object _new_tuple

@cython.locals(number=uint64_t, index=cython.int, byte=cython.uchar)
cdef inline uint64_t _load(bytes data, int start, int size) except? <uint64_t>-1

@cython.locals(index=cython.int)
cdef inline int _store(bytearray out, int start, int size, uint64_t number) except -1

@cython.locals(index=cython.int)
cdef inline int _copy(bytearray out, int to, bytes data, int start, int size) except -1

cdef int _store_tuple(bytearray out, int start, int width, bytes first, bytes second, int64_t ports) except -1

@cython.locals(
    source=bytes,
    destination=bytes,
    extras=bytes,
    source_port=int64_t,
    destination_port=int64_t,
    reply_source_port=int64_t,
    reply_destination_port=int64_t,
    protocol=cython.int,
    status=int64_t,
    timeout_s=int64_t,
    is_ipv4=cython.bint,
    flags=cython.int,
    width=cython.int,
)
cpdef tuple entry_to_record(entry, int64_t now_ms, int64_t grace_ms)

@cython.locals(width=cython.int, size=cython.int, is_reversed=cython.int, protocol=cython.int)
cpdef record_to_entry(bytes key, bytes value, uint64_t now_ms)

@cython.locals(flags=cython.int)
cdef inline int _get_backend_flags(bytes value) except -1

@cython.locals(state=cython.int, is_final=cython.bint, is_open=cython.bint, width=cython.int, protocol=cython.int)
cpdef bytes add_backend(bytes key, bytes value)

@cython.locals(width=cython.int, index=cython.int)
cpdef bytes strip_backend(bytes value)

cpdef get_batch_kind(bytes key, bytes value)
