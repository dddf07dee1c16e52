cimport cython
from libc.stdint cimport int64_t

from rocinante.agents.conntrack cimport layout as kernel
from rocinante.flows cimport layout

@cython.final
cdef class YoungEvents:
    cdef object _table, _young, _remote_flows, _scope, _on_entry
    cdef list _claims
    cdef bint _half_open, _needs_return_address, _has_filters
    cdef int64_t _now_ms, _grace_ms

    @cython.locals(state=cython.int, status=int64_t)
    cpdef apply(self, entry)

    @cython.locals(protocol=cython.int)
    cdef bint _is_plain(self, entry, int state, int64_t status) except -1

    cdef bint _is_unknown(self, bytes key) except -1
    cdef bint _is_symmetric(self, entry) except -1
    cdef bint _is_in_scope(self, bytes key, entry) except -1
    cdef int _add(self, bytes key, bytes value, entry, int state, int64_t status) except -1

    @cython.locals(previous=bytes, previous_flags=cython.int)
    cdef bint _update(self, bytes key, bytes value, entry, int state, int64_t status) except -1

    @cython.locals(previous_state=cython.int)
    cdef bytes _follow_state(self, bytes value, bytes previous, entry, int state)
