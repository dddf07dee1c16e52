"""Serializes an affinity's frequent requests from cached parts, because they differ only in their flow keys."""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from rocinante.client.affinity.assignment import FlowAssignment
from rocinante.flows import Backend, FlowRecord, FlowTuple
from rocinante.flows.batch import BatchKind, build_batch, encode_record
from rocinante.flows.layout import FRAME_HEADER, KEY_V4_BYTES
from rocinante.formats.protobuf_wire import encode_tag, encode_varint
from rocinante.pb.v1.flow_pb2 import UpdateFlowsRequest

_BATCH_TAG: Final = encode_tag(UpdateFlowsRequest, "batch")
_TEMPLATES_MAX: Final = 4096


class _RecordTemplate(NamedTuple):
    kind: BatchKind
    before_key: bytes
    after_key: bytes


@lru_cache(maxsize=_TEMPLATES_MAX)
def _get_record_template(key_bytes: int, is_reversed: bool, backend: Backend | None) -> _RecordTemplate:
    address = b"\1" * (4 if key_bytes == KEY_V4_BYTES else 16)
    flow = FlowTuple(0, 6, address, 3 if is_reversed else 1, address, 2)
    kind, record = encode_record(FlowRecord(flow, backend=backend))
    offset = FRAME_HEADER.size if kind is BatchKind.VARIABLE else 0
    return _RecordTemplate(kind, record[:offset], record[offset + key_bytes :])


@lru_cache(maxsize=_TEMPLATES_MAX)
def _encode_batch_start(kind: BatchKind, count: int, payload_bytes: int) -> bytes:
    header = build_batch(kind, count, ())
    return _BATCH_TAG + encode_varint(len(header) + payload_bytes) + header


def encode_update(records: Sequence[tuple[FlowAssignment, Backend | None]], options: bytes) -> bytes:
    """Returns an `UpdateFlowsRequest`. Its flows must have one address family, and so must their backends."""
    parts: list[bytes] = []
    for assignment, backend in records:
        kind, before_key, after_key = _get_record_template(len(assignment.key), assignment.is_reversed, backend)
        parts += before_key, assignment.key, after_key
    payload = b"".join(parts)
    return _encode_batch_start(kind, len(records), len(payload)) + payload + options


@lru_cache(maxsize=_TEMPLATES_MAX)
def get_claim_template(
    key_bytes: int, is_reversed: bool, address: bytes, port: int, lifetime_s: float
) -> tuple[bytes, bytes]:
    """Returns the bytes before and after the key in the request that claims one flow. It takes the fields of the
    backend, which are faster to hash."""
    kind, before_key, after_key = _get_record_template(key_bytes, is_reversed, Backend(address, port))
    start = _encode_batch_start(kind, 1, len(before_key) + key_bytes + len(after_key))
    return start + before_key, after_key + encode_write_options(None, lifetime_s, True)


@lru_cache(maxsize=_TEMPLATES_MAX)
def encode_write_options(expected: Backend | None, lifetime_s: float, create: bool) -> bytes:
    """Returns the options of a claim, or of a move off `expected`. Existing records without a backend, such as those
    written by the sniffer, are also assigned."""
    request = UpdateFlowsRequest(
        if_absent=create, if_unassigned=True, if_backend=str(expected or ""), fields=["backend"]
    )
    return encode_options(request, lifetime_s)


def encode_options(request: UpdateFlowsRequest, lifetime_s: float) -> bytes:
    """Completes and serializes a request that has no records yet."""
    request.ttl_ms = math.ceil(lifetime_s * 1000)
    request.await_links = True
    return request.SerializeToString()
