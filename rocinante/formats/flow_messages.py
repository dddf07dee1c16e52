"""Converts flows between `rocinante.v1` protobuf messages and `rocinante.flows` objects. Shared by servers and clients.

An invalid message raises InvalidArgument with the path of the field in the message, such as
`flows[3].original.zone`."""

from collections.abc import Callable, Sequence
from typing import Final

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import (
    Backend,
    BatchKind,
    FlowError,
    FlowFilter,
    FlowFlag,
    FlowRecord,
    FlowTuple,
    TcpState,
    check_records,
    decode_batch,
    iter_pairs,
    validate_batch,
)
from rocinante.flows.batch import PAIRS, Buffer, build_batch, encode_single_batch
from rocinante.flows.batch_bytes import check_fixed_records
from rocinante.flows.columnar import unpacked
from rocinante.flows.ipv4_mapped import unmap_batch
from rocinante.flows.key import unmap_key
from rocinante.flows.layout import HEADER_BYTES
from rocinante.formats import flow_objects
from rocinante.pb.v1 import flow_pb2 as pb

_SMALL_IPV4_HEADERS: Final = {
    HEADER_BYTES + count * PAIRS[BatchKind.V4].size: build_batch(BatchKind.V4, count, ()) for count in range(1, 17)
}
"""By the size of their batch. Checking a header field by field costs more than checking so few records."""


def to_invalid_argument(error: FlowError, field_path: str = "") -> InvalidArgument:
    """Converts a FlowError to the InvalidArgument that a client receives. `field_path` is the request field that holds
    the flow, batch or filter."""
    if error.index >= 0:
        return InvalidArgument(f"{field_path or 'records'}[{error.index}].{error.field}", error.problem)
    return InvalidArgument(f"{field_path}.{error.field}" if field_path else error.field, error.problem)


def tuple_from_message(message: pb.Tuple) -> FlowTuple:
    """Converts a protobuf tuple to a `FlowTuple` without validating it."""
    source, destination = message.source, message.destination
    return FlowTuple(message.zone, message.protocol, source.address, source.port, destination.address, destination.port)


def tuple_to_message(flow_tuple: FlowTuple) -> pb.Tuple:
    zone, protocol, source, source_port, destination, destination_port = flow_tuple
    return pb.Tuple(
        zone=zone,
        protocol=protocol,
        source=pb.Endpoint(address=source, port=source_port),
        destination=pb.Endpoint(address=destination, port=destination_port),
    )


def record_from_message(message: pb.FlowRecord) -> FlowRecord:
    """Converts a protobuf flow record without validating it. Raises ValueError for an unknown TCP state."""
    return FlowRecord(
        original=tuple_from_message(message.original),
        tcp_state=TcpState(message.tcp_state),
        flags=FlowFlag(message.flags),
        deadline_ms=message.deadline_ms,
        updated_ms=message.updated_ms,
        mark=message.mark,
        backend=Backend(message.backend.address, message.backend.port) if message.HasField("backend") else None,
        backend_name=message.backend_name,
        reply=tuple_from_message(message.reply) if message.HasField("reply") else None,
        packets_original=message.packets_original,
        bytes_original=message.bytes_original,
        packets_reply=message.packets_reply,
        bytes_reply=message.bytes_reply,
        application_data=message.application_data,
    ).plain()


def record_to_message(record: FlowRecord, origin: str = "") -> pb.FlowRecord:
    """Converts a flow record to protobuf, with the flow's key as its `id`. `origin` is the datacenter that owns the
    record, if known."""
    message = pb.FlowRecord(
        original=tuple_to_message(record.original),
        tcp_state=record.tcp_state,
        flags=record.flags,
        deadline_ms=record.deadline_ms,
        updated_ms=record.updated_ms,
        mark=record.mark,
        backend_name=record.backend_name,
        packets_original=record.packets_original,
        bytes_original=record.bytes_original,
        packets_reply=record.packets_reply,
        bytes_reply=record.bytes_reply,
        application_data=record.application_data,
        origin=origin,
        id=record.key.hex(),
    )
    if record.backend is not None:
        message.backend.address = record.backend.address
        message.backend.port = record.backend.port
    if record.reply is not None:
        message.reply.CopyFrom(tuple_to_message(record.reply))
    return message


def encode_objects(request: pb.PutFlowsRequest | pb.UpdateFlowsRequest) -> bytes:
    """Encodes the `flows` of a request that has no `batch`, like `encode_put_batch`."""
    return _encode_one_batch(len(request.flows), flow_objects.encode_batch, request, "flows")


def encode_put_batch(records: Sequence[FlowRecord], field_path: str = "flows") -> bytes:
    """Encodes records, in order, as a single batch. A batch is one command, so its records become visible atomically
    and are retried as one request.

    Raises InvalidArgument if a record cannot be encoded, if there are no records, or if they do not fit into one
    batch."""
    return _encode_one_batch(len(records), encode_single_batch, records, field_path)


def _encode_one_batch[T](count: int, encode: Callable[[T], bytes], flows: T, field_path: str) -> bytes:
    if not 1 <= count <= limits.FLOW_BATCH_RECORDS_MAX:
        raise InvalidArgument(field_path, f"must contain 1 to {limits.FLOW_BATCH_RECORDS_MAX} flows, got {count}")
    try:
        batch = encode(flows)
    except FlowError as error:
        raise to_invalid_argument(error, field_path) from None
    if len(batch) > limits.FLOW_BATCH_BYTES_MAX:
        raise InvalidArgument(
            field_path, f"must be at most {limits.FLOW_BATCH_BYTES_MAX} bytes when encoded, got {len(batch)}"
        )
    return batch


def sanitize_batch(batch: Buffer, field_path: str = "batch") -> Buffer:
    """Validates an encoded batch before it is written to the log. Returns it unchanged, except that flows between
    IPv4-mapped addresses are converted to IPv4 (`flows/ipv4_mapped.py`).

    Validation is strict and covers the header, the sizes and every record, including those of a packed batch. Raises
    InvalidArgument, naming the record and the field."""
    try:
        if type(batch) is bytes and _SMALL_IPV4_HEADERS.get(len(batch)) == batch[:HEADER_BYTES]:
            check_fixed_records(memoryview(batch))
            return batch
        records_max, bytes_max = limits.FLOW_BATCH_RECORDS_MAX, limits.FLOW_BATCH_BYTES_MAX
        fixed = unpacked(batch, records_max=records_max, bytes_max=bytes_max)
        info = validate_batch(fixed, records_max=records_max, bytes_max=bytes_max)
        check_records(
            fixed,
            info,
            backend_name_bytes_max=limits.FLOW_BACKEND_NAME_BYTES_MAX,
            application_data_bytes_max=limits.FLOW_APPLICATION_DATA_BYTES_MAX,
        )
        if info.kind is not BatchKind.VARIABLE:
            return unmap_batch(batch)
        if any(unmap_key(key) is not key for key, _ in iter_pairs(batch, info)):
            return encode_single_batch(decode_batch(batch, records_max=records_max, bytes_max=bytes_max))
        return batch
    except FlowError as error:
        raise to_invalid_argument(error, field_path if error.index >= 0 else "") from None


def filter_from_message(message: pb.FlowFilter) -> FlowFilter:
    """Converts a protobuf flow filter to a `FlowFilter`. Raises InvalidArgument, naming the invalid condition."""
    try:
        return FlowFilter.parse(
            address=message.address,
            port=message.port,
            protocol=message.protocol,
            tcp_state=message.tcp_state,
            backend=message.backend,
            zone=message.zone if message.HasField("zone") else None,
            origin=message.origin,
        )
    except FlowError as error:
        raise to_invalid_argument(error, "filter") from None
