"""The flow data model and its codecs: tuples and keys, records and values, batches and filters.

Performs no I/O and uses no clocks or threads. From the rest of Rocinante it imports only the base classes of its errors
and enums."""

from rocinante.flows.batch import (
    PAIRS,
    BatchInfo,
    BatchKind,
    check_records,
    decode_batch,
    encode_batch,
    iter_pairs,
    payload,
    validate_batch,
)
from rocinante.flows.batch_bytes import check_key
from rocinante.flows.columnar import packed, unpacked, unpacked_bytes
from rocinante.flows.errors import FlowError
from rocinante.flows.filter import FlowFilter
from rocinante.flows.flow_columns import FlowColumns, decode_columns, encode_columns, encode_keys
from rocinante.flows.key import (
    FlowTuple,
    format_address,
    format_endpoint,
    parse_address,
    parse_endpoint,
    parse_protocol,
    unpack_key,
)
from rocinante.flows.record import Backend, FlowFlag, FlowRecord, TcpState
from rocinante.flows.session import service_address, session_flow
from rocinante.flows.value import is_past, times_ms, unpack_record

__all__ = [
    "PAIRS",
    "Backend",
    "BatchInfo",
    "BatchKind",
    "FlowColumns",
    "FlowError",
    "FlowFilter",
    "FlowFlag",
    "FlowRecord",
    "FlowTuple",
    "TcpState",
    "check_key",
    "check_records",
    "decode_batch",
    "decode_columns",
    "encode_batch",
    "encode_columns",
    "encode_keys",
    "format_address",
    "format_endpoint",
    "is_past",
    "iter_pairs",
    "packed",
    "parse_address",
    "parse_endpoint",
    "parse_protocol",
    "payload",
    "service_address",
    "session_flow",
    "times_ms",
    "unpack_key",
    "unpack_record",
    "unpacked",
    "unpacked_bytes",
    "validate_batch",
]
