cimport cython

from rocinante.agents.conntrack cimport layout as kernel
from rocinante.flows cimport layout

@cython.locals(index=cython.int)
cdef bint _has_same_bytes(bytes value, bytes other, int start, int end) except -1

cdef bint _has_same_state(bytes value, bytes other) except -1

@cython.locals(protocol=cython.int, flags=cython.int)
cdef bint _is_exchange(bytes key, bytes value) except -1

@cython.locals(protocol=cython.int)
cdef bint _can_wait(bytes key, bytes value) except -1

@cython.final
cdef class YoungFlows:
    cdef public bint disables_window_checks
    cdef public list entries_to_set_liberal
    cdef readonly dict records, open, exchanges, unwritten
    cdef dict _unconfirmed

    @cython.locals(previous=bytes)
    cpdef bytes get_previous(self, bytes key, bytes value, bint is_copy)

    @cython.locals(state=cython.int)
    cpdef update(self, bytes key, bytes value, now_ms)

    cpdef forget(self, bytes key)
