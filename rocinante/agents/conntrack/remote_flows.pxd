cimport cython

@cython.final
cdef class RemoteFlows:
    cdef public object is_own_record, on_overwritten, is_stale_end, get_confirmed_ms, is_local
    cdef public object local_datacenter, is_synced
    cdef dict _records, _previous_records, _cut_records, _superseded_cuts, _uncommitted
    cdef set _unconfirmed_cuts
    cdef object _newest_own_ms
    cdef bint _is_in_full_sync

    cpdef get(self, bytes key)

    @cython.locals(records=dict)
    cpdef get_committed(self, bytes key)

    @cython.locals(records=dict, retained=dict, remote_keys=dict, value=bytes)
    cpdef list apply_batch(self, origin, batch, now_ms)
