cimport cython
from libc.stdint cimport int64_t, uint32_t

from rocinante.agents.conntrack cimport layout

cdef int _REQUEST_BYTES_MAX, _LIBERAL, _CLOSE_INIT, _MAXACK_SET

@cython.final
@cython.no_gc
cdef class _Request:
    cdef bytearray _buffer
    cdef int _size
    cdef object _entry
    cdef bint _is_ipv4
    cdef int protocol
    cdef bint is_icmp
    cdef bint has_ports

    @cython.locals(index=cython.int)
    cdef inline int _store(self, int start, int size, uint32_t number) except -1

    cdef inline int _store_host16(self, int start, int number) except -1
    cdef inline int _begin(self, int kind, int size) except -1
    cdef inline int _open(self, int kind) except -1
    cdef inline int _close(self, int start) except -1
    cdef int add_number(self, int kind, int size, uint32_t number) except -1

    @cython.locals(index=cython.int)
    cdef int _add_address(self, int kind, bytes address) except -1

    cdef int add_tuple(self, int kind, bytes source, bytes destination, int source_port, int destination_port) except -1
    cdef int _add_echo(self, bint is_reply, int identifier) except -1

    @cython.locals(status=int64_t)
    cdef int add_status(self, int mask) except -1

    @cython.locals(status=int64_t)
    cdef int add_timeout(self, default_timeouts_s) except -1

    @cython.locals(state=cython.int)
    cdef int add_tcp(self, int flags, bint has_state) except -1

    cdef int add_nat(self, int kind, bytes address, int port) except -1

    @cython.locals(zone=cython.int)
    cdef bytes finish(self, bytes extensions)

@cython.locals(request=_Request)
cdef _Request _address_entry(int kind, int flags, entry, sequence, bint by_reply)
