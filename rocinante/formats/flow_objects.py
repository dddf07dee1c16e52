"""Converts whole batches from and to serialized `FlowRecord` messages, for clients that send and receive objects.

The C extension does this without creating Python objects, with the same results as `flow_messages.py`."""

from __future__ import annotations

from typing import NamedTuple

from rocinante import limits, native
from rocinante.flows import decode_batch, payload
from rocinante.flows.batch import build_batch, peek_header
from rocinante.formats.flow_messages import record_to_message
from rocinante.formats.protobuf_wire import encode_varint


class ParsedObjects(NamedTuple):
    batch: bytes
    expired_count: int


def parse_objects(request: bytes, now_ms: int) -> ParsedObjects | None:
    """Returns the `flows` of a serialized PutFlowsRequest or UpdateFlowsRequest as a batch. Returns None if they need
    the general conversion, which also reports all errors."""
    parsed = native.compiled.parse_flow_objects(
        request, now_ms, limits.FLOW_BACKEND_NAME_BYTES_MAX, limits.FLOW_APPLICATION_DATA_BYTES_MAX
    )
    if parsed is None:
        return None
    kind, count, records, expired_count = parsed
    batch = build_batch(kind, count, (records,))
    if count > limits.FLOW_BATCH_RECORDS_MAX or len(batch) > limits.FLOW_BATCH_BYTES_MAX:
        return None
    return ParsedObjects(batch, expired_count)


def encode_objects(batch: bytes, origin: str) -> list[bytes]:
    """Returns each record of a valid batch as a serialized message with its length in front, but without a tag."""
    if not batch:
        return []
    header = peek_header(batch)
    if (encoded := native.compiled.encode_flow_objects(header.kind, payload(batch), origin.encode())) is not None:
        return encoded
    records = decode_batch(batch, records_max=header.count, bytes_max=len(batch))
    messages = (record_to_message(record, origin).SerializeToString() for record in records)
    return [encode_varint(len(message)) + message for message in messages]
