"""Converts flows between `rocinante.v1` protobuf messages and `rocinante.flows` objects. Shared by servers and clients.

An invalid message raises InvalidArgument with the path of the field in the message, such as
`flows[3].original.zone`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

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
from rocinante.flows.batch import Buffer, encode_single_batch
from rocinante.flows.columnar import parse_columnar_batch
from rocinante.flows.ipv4_mapped import unmap_batch
from rocinante.flows.key import unmap_key
from rocinante.pb.v1 import flow_pb2 as pb


def to_invalid_argument(error: FlowError, field_path: str = "") -> InvalidArgument:
    """Converts a FlowError to the InvalidArgument that a client receives. `field_path` is the request field that holds
    the flow, batch or filter."""
    if error.index >= 0:
        return InvalidArgument(f"{field_path or 'records'}[{error.index}].{error.field}", error.problem)
    return InvalidArgument(f"{field_path}.{error.field}" if field_path else error.field, error.problem)


def tuple_from_message_unchecked(message: pb.Tuple) -> FlowTuple:
    """Converts a protobuf tuple to a `FlowTuple` without validating it."""
    source, destination = message.source, message.destination
    return FlowTuple(message.zone, message.protocol, source.address, source.port, destination.address, destination.port)


def tuple_from_message(message: pb.Tuple) -> FlowTuple:
    """Converts and validates a protobuf tuple, normalizing its addresses with `FlowTuple.plain`. Raises FlowError with
    an unprefixed field name."""
    flow_tuple = tuple_from_message_unchecked(message).plain()
    flow_tuple.check()
    return flow_tuple


def tuple_to_message(flow_tuple: FlowTuple) -> pb.Tuple:
    zone, protocol, source, source_port, destination, destination_port = flow_tuple
    return pb.Tuple(
        zone=zone,
        protocol=protocol,
        source=pb.Endpoint(address=source, port=source_port),
        destination=pb.Endpoint(address=destination, port=destination_port),
    )


def record_from_message_unchecked(message: pb.FlowRecord, original: FlowTuple, reply: FlowTuple | None) -> FlowRecord:
    """Builds a `FlowRecord` from a protobuf record and its already converted tuples, without validating it. Raises
    ValueError for an unknown TCP state."""
    return FlowRecord(
        original=original,
        tcp_state=TcpState(message.tcp_state),
        flags=FlowFlag(message.flags),
        deadline_ms=message.deadline_ms,
        updated_ms=message.updated_ms,
        mark=message.mark,
        backend=Backend(message.backend.address, message.backend.port) if message.HasField("backend") else None,
        backend_name=message.backend_name,
        reply=reply,
        packets_original=message.packets_original,
        bytes_original=message.bytes_original,
        packets_reply=message.packets_reply,
        bytes_reply=message.bytes_reply,
        application_data=message.application_data,
    ).plain()


def record_from_message(message: pb.FlowRecord) -> FlowRecord:
    """Converts and validates a protobuf flow record. The output-only fields `origin` and `id` are ignored. Raises
    FlowError."""
    if not message.HasField("original"):
        raise FlowError("original", "missing")
    if message.tcp_state > max(TcpState):
        raise FlowError("tcp_state", f"must be between 0 and {int(max(TcpState))}, got {message.tcp_state}")
    original = _convert_tuple_field("original", message.original)
    reply = _convert_tuple_field("reply", message.reply) if message.HasField("reply") else None
    record = record_from_message_unchecked(message, original, reply)
    record.check()
    if len(record.application_data) > limits.FLOW_APPLICATION_DATA_BYTES_MAX:
        size = len(record.application_data)
        raise FlowError(
            "application_data", f"must be at most {limits.FLOW_APPLICATION_DATA_BYTES_MAX} bytes, got {size}"
        )
    return record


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


def records_from_messages(messages: Iterable[pb.FlowRecord]) -> list[FlowRecord]:
    """Converts and validates protobuf flow records. Raises InvalidArgument with the index of the first invalid one."""
    records: list[FlowRecord] = []
    for index, message in enumerate(messages):
        try:
            records.append(record_from_message(message))
        except FlowError as error:
            raise to_invalid_argument(error.at(index), "flows") from None
    return records


def encode_put_batch(records: Sequence[FlowRecord], field_path: str = "flows") -> bytes:
    """Encodes records, in order, as a single batch. A batch is one command, so its records become visible atomically
    and are retried as one request.

    Raises InvalidArgument if a record cannot be encoded, if there are no records, or if they do not fit into one
    batch."""
    if not 1 <= len(records) <= limits.FLOW_BATCH_RECORDS_MAX:
        raise InvalidArgument(
            field_path, f"must contain 1 to {limits.FLOW_BATCH_RECORDS_MAX} flows, got {len(records)}"
        )
    try:
        batch = encode_single_batch(records)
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
        size_limits = {"records_max": limits.FLOW_BATCH_RECORDS_MAX, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
        columns = parse_columnar_batch(batch, **size_limits)
        if columns is not None and not columns.has_invalid_records():
            return unmap_batch(batch)
        unpacked = batch if columns is None else columns.unpack()
        info = validate_batch(unpacked, **size_limits)
        check_records(
            unpacked,
            info,
            backend_name_bytes_max=limits.FLOW_BACKEND_NAME_BYTES_MAX,
            application_data_bytes_max=limits.FLOW_APPLICATION_DATA_BYTES_MAX,
        )
        if info.kind is not BatchKind.VARIABLE:
            return unmap_batch(batch)
        if any(unmap_key(key) is not key for key, _ in iter_pairs(unpacked, info)):
            return encode_single_batch(decode_batch(unpacked, **size_limits))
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


def _convert_tuple_field(field: str, message: pb.Tuple) -> FlowTuple:
    try:
        return tuple_from_message(message)
    except FlowError as error:
        raise FlowError(f"{field}.{error.field}", error.problem) from None
