"""Converts flows between messages of `rocinante.v1` and objects of `rocinante.flows`, for servers and clients alike.

A message that cannot be converted raises InvalidArgument, which names the field as in the message, such as
`flows[3].original.zone`.
"""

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
from rocinante.flows.batch import Buffer, encode_together
from rocinante.flows.columnar import columns_of
from rocinante.flows.ipv4_mapped import plain_batch
from rocinante.flows.key import plain_key
from rocinante.pb.v1 import flow_pb2 as pb


def invalid(error: FlowError, where: str = "") -> InvalidArgument:
    """The error for a client. `where` is the field of the request that holds the flow, the batch or the filter."""
    if error.index >= 0:
        return InvalidArgument(f"{where or 'records'}[{error.index}].{error.field}", error.problem)
    return InvalidArgument(f"{where}.{error.field}" if where else error.field, error.problem)


def tuple_as_sent(message: pb.Tuple) -> FlowTuple:
    """Converts a tuple without any check."""
    source, destination = message.source, message.destination
    return FlowTuple(message.zone, message.protocol, source.address, source.port, destination.address, destination.port)


def tuple_from_message(message: pb.Tuple) -> FlowTuple:
    """Returns plain addresses (`FlowTuple.plain`). Raises FlowError for an invalid tuple, with the field's name without
    a prefix."""
    made = tuple_as_sent(message).plain()
    made.check()
    return made


def tuple_to_message(flow_tuple: FlowTuple) -> pb.Tuple:
    zone, protocol, source, source_port, destination, destination_port = flow_tuple
    return pb.Tuple(
        zone=zone,
        protocol=protocol,
        source=pb.Endpoint(address=source, port=source_port),
        destination=pb.Endpoint(address=destination, port=destination_port),
    )


def record_as_sent(message: pb.FlowRecord, original: FlowTuple, reply: FlowTuple | None) -> FlowRecord:
    """Converts the rest of a record, whose tuples are converted already. Raises ValueError for an unknown TCP state."""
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
    """Converts a record. Raises FlowError. `origin` and `id` are only for output, and are ignored here."""
    if not message.HasField("original"):
        raise FlowError("original", "missing")
    if message.tcp_state > max(TcpState):
        raise FlowError("tcp_state", f"{message.tcp_state} is not in 0 to {int(max(TcpState))}")
    original = _prefixed("original", message.original)
    reply = _prefixed("reply", message.reply) if message.HasField("reply") else None
    record = record_as_sent(message, original, reply)
    record.check()
    if len(record.application_data) > limits.FLOW_APPLICATION_DATA_BYTES_MAX:
        size = len(record.application_data)
        raise FlowError("application_data", f"{size} bytes; at most {limits.FLOW_APPLICATION_DATA_BYTES_MAX}")
    return record


def record_to_message(record: FlowRecord, origin: str = "") -> pb.FlowRecord:
    """Converts a record. `id` gets the flow's key. `origin` is the datacenter that owns the record, where it is
    known."""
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
        message.backend.address, message.backend.port = record.backend
    if record.reply is not None:
        message.reply.CopyFrom(tuple_to_message(record.reply))
    return message


def records_from_messages(messages: Iterable[pb.FlowRecord]) -> list[FlowRecord]:
    """Converts records. Raises InvalidArgument with the number of the first invalid one."""
    records: list[FlowRecord] = []
    for index, message in enumerate(messages):
        try:
            records.append(record_from_message(message))
        except FlowError as error:
            raise invalid(error.at(index), "flows") from None
    return records


def encode_put(records: Sequence[FlowRecord], where: str = "flows") -> bytes:
    """Encodes all records, in order, as one batch. One batch is one command, so the records become visible together,
    and a retry is one request.

    Raises InvalidArgument for a record that cannot be encoded, for no records, and for more than fit into a batch.
    """
    if not 1 <= len(records) <= limits.FLOW_BATCH_RECORDS_MAX:
        raise InvalidArgument(where, f"{len(records)} flows; expected 1 to {limits.FLOW_BATCH_RECORDS_MAX}")
    try:
        batch = encode_together(records)
    except FlowError as error:
        raise invalid(error, where) from None
    if len(batch) > limits.FLOW_BATCH_BYTES_MAX:
        raise InvalidArgument(where, f"{len(batch)} bytes encoded; at most {limits.FLOW_BATCH_BYTES_MAX}")
    return batch


def checked_batch(batch: Buffer, where: str = "batch") -> Buffer:
    """Checks an encoded batch before it goes into the log. Returns it unchanged, or with IPv4 addresses if its flows
    are between mapped addresses (`flows/ipv4_mapped.py`).

    The check is strict: header, sizes, and every record, also those of a packed batch. Raises InvalidArgument that
    names the record and the field.
    """
    try:
        bounds = {"records_max": limits.FLOW_BATCH_RECORDS_MAX, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
        columns = columns_of(batch, **bounds)
        if columns is not None and not columns.has_suspects():
            return plain_batch(batch)
        fixed = batch if columns is None else columns.batch()
        info = validate_batch(fixed, **bounds)
        check_records(
            fixed,
            info,
            backend_name_bytes_max=limits.FLOW_BACKEND_NAME_BYTES_MAX,
            application_data_bytes_max=limits.FLOW_APPLICATION_DATA_BYTES_MAX,
        )
        if info.kind is not BatchKind.VARIABLE:
            return plain_batch(batch)
        if any(plain_key(key) is not key for key, _ in iter_pairs(fixed, info)):
            return encode_together(decode_batch(fixed, **bounds))
        return batch
    except FlowError as error:
        raise invalid(error, where if error.index >= 0 else "") from None


def filter_from_message(message: pb.FlowFilter) -> FlowFilter:
    """Converts a filter. Raises InvalidArgument that names the condition."""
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
        raise invalid(error, "filter") from None


def _prefixed(field: str, message: pb.Tuple) -> FlowTuple:
    try:
        return tuple_from_message(message)
    except FlowError as error:
        raise FlowError(f"{field}.{error.field}", error.problem) from None
