from libc.stdint cimport int64_t, uint64_t

cdef struct Span:
    int64_t start
    int64_t size

cdef struct Stored:
    Span origin
    int key_bytes
    int value_bytes

cdef struct Endpoint:
    Span address
    uint64_t port

cdef struct Tuple:
    uint64_t zone
    uint64_t protocol
    Endpoint source
    Endpoint destination
