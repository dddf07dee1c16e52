cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from rocinante.c_views cimport Bytes, OutBytes
from rocinante.flows cimport layout
from rocinante.formats cimport flow_spans as spans

cdef int LENGTH_DELIMITED, LENGTH_BYTES_MAX, MESSAGE_BYTES_MAX, RESULT_GROWTH_MAX

@cython.locals(converter=_Converter, kind=cython.int, count=int64_t)
cpdef bytes encode_batch(request)

@cython.locals(converter=_Converter)
cpdef list encode_keys(request)

@cython.locals(converter=_Converter, key_bytes=cython.int, value_bytes=cython.int, name=spans.Span)
cpdef list encode_messages(flows)

@cython.locals(converter=_Converter, span=spans.Span, count=int64_t)
cpdef bytes encode_repeated_field(uint8_t tag, str origin, bytes records, int key_bytes, int value_bytes)

@cython.locals(converter=_Converter)
cpdef list expand_results(responses)

@cython.locals(converter=_Converter, found=spans.Span, flow=spans.Stored)
cpdef list list_packed_flows(packed)

cdef inline int _check_range(str prefix, str field, uint64_t number, uint64_t maximum) except -1

@cython.final
cdef class _Converter:
    cdef Bytes data
    cdef int64_t position
    cdef OutBytes out
    cdef int64_t used
    cdef int64_t origins
    cdef int64_t next_fixed
    cdef int64_t next_variable
    cdef int fixed_kind

    @cython.locals(
        has_reply=cython.bint,
        has_backend=cython.bint,
        backend=spans.Endpoint,
        kind=cython.int,
        is_framed=cython.bint,
        width=cython.int,
        absent=spans.Endpoint,
    )
    cdef int convert_message(self, int64_t end, int batch_kind) except? -1

    cdef spans.Tuple take_tuple(self, str prefix, int64_t end) except *
    cdef int check_endpoint(self, str prefix, str field, spans.Endpoint endpoint) except -1
    cdef spans.Endpoint take_endpoint(self, int64_t end) except *

    @cython.locals(width=cython.int, order=cython.int, first=cython.int)
    cdef bint put_key(self, spans.Tuple flow) except -1

    cdef int put_endpoints(self, spans.Endpoint first, spans.Endpoint second, int width) except -1
    cdef int expand_response(self, int64_t end) except -1
    cdef spans.Span begin_packed_flows(self, int64_t end) except *

    @cython.locals(key_bytes=cython.int, value_bytes=cython.int)
    cdef spans.Stored seek_packed_flow(self, int marker) except *

    cdef int put_message(self, int key_bytes, int value_bytes, spans.Span origin) except -1
    cdef int end_message(self, int64_t content) except -1

    @cython.locals(original=spans.Tuple, width=cython.int, backend=spans.Endpoint)
    cdef int convert_record(self, int key_bytes, int value_bytes, spans.Span origin) except -1

    @cython.locals(digit=cython.int)
    cdef int put_id_field(self, int field, spans.Tuple flow) except -1

    cdef spans.Span take_address(self, int width, bint is_ipv4) except *

    @cython.locals(source=spans.Endpoint, destination=spans.Endpoint)
    cdef spans.Tuple take_endpoints(self, int zone, int protocol, int width, bint is_ipv4) except *

    cdef int put_tuple_field(self, int field, spans.Tuple flow) except -1
    cdef int put_endpoint_field(self, int field, spans.Endpoint endpoint) except -1

    @cython.locals(is_mapped=cython.bint)
    cdef spans.Span unmap(self, spans.Span address) except *

    cdef spans.Tuple build_tuple(
        self, uint32_t zone, uint32_t protocol, spans.Endpoint source, spans.Endpoint destination
    ) except *

    @cython.locals(is_next=cython.bint)
    cdef bint take_tag(self, int tag, int64_t end) except -1

    @cython.locals(number=uint64_t, shift=cython.int)
    cdef uint64_t take_varint(self) except? <uint64_t>-1

    cdef uint64_t take_number(self, int field, int64_t end) except? <uint64_t>-1
    cdef spans.Span take_bytes(self, int field, int64_t end) except *

    @cython.locals(size=int64_t)
    cdef int64_t enter(self, int field, int64_t end) except -2

    cdef int64_t put_varint(self, uint64_t number) except? -1
    cdef int put_number_field(self, int field, uint64_t number) except -1
    cdef int put_bytes_field(self, int field, spans.Span content) except -1
    cdef int64_t begin_short_message(self, int field) except? -1
    cdef inline spans.Span take(self, int64_t size) except *

    @cython.locals(number=uint64_t)
    cdef inline uint64_t take_integer(self, int size) except? <uint64_t>-1

    cdef inline int64_t put_integer(self, uint64_t number, int size) except? -1
    cdef int put_padded(self, spans.Span content, int64_t size) except -1
