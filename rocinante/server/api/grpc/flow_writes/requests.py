"""Parses and validates the *usual* WriteFlowsRequest: a small one with a request ID, and with valid flows that are not
packed. Only such a request can join a round."""

from __future__ import annotations

from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument
from rocinante.flows import BatchKind, check_key
from rocinante.flows.columnar import is_columnar
from rocinante.flows.key import KEY_V4_BYTES, unmap_key
from rocinante.formats import flow_messages, flow_objects
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.flow_writes.messages import DELETE_PATH, UPDATE_PATH
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX
from rocinante.state.command import new_tuple
from rocinante.tables.flow_commands import encode_keys

LANE_PATHS: Final = (DELETE_PATH, DELETE_PATH, UPDATE_PATH, UPDATE_PATH)
"""The method of each *lane*, for IPv4 and for other flows. The state machine applies consecutive commands of a lane
together."""
_OPTIONS_BYTES_MAX: Final = 512
"""Bounds the memory of the caches that have the options as their key."""
_KIND_OFFSET: Final = 5


class UsualRequest(NamedTuple):
    lane: int
    session: int
    seq: int
    ack: int
    timeout_ms: int
    flows: bytes
    """A batch, or the result of `encode_keys`."""
    options: bytes
    """The serialized Update or Delete request without its flows."""
    has_objects: bool
    """Whether the flows came as protobuf messages."""


def parse_request(message: bytes) -> UsualRequest | None:
    """Returns the fields of a usual request, or None."""
    if len(message) > INLINE_BYTES_MAX:
        return None
    try:
        request = pb.WriteFlowsRequest.FromString(message)
        parsed = _parse_update(request.update) if request.HasField("update") else _parse_deletion(request.delete)
    except (DecodeError, InvalidArgument):
        return None
    session = request.session
    seq = request.seq
    ack = request.ack
    if parsed is None or not session or not seq or ack > seq:
        return None
    lane, flows, options, has_objects = parsed
    if len(flows) > INLINE_BYTES_MAX or len(options) > _OPTIONS_BYTES_MAX:
        return None
    fields = lane, session, seq, ack, request.timeout_ms, flows, options, has_objects
    usual: UsualRequest = new_tuple(UsualRequest, fields)
    return usual


def _parse_update(request: pb.UpdateFlowsRequest) -> tuple[int, bytes, bytes, bool] | None:
    if has_objects := not (batch := request.batch):
        batch = flow_messages.encode_objects(request)
    elif is_columnar(batch):
        return None
    else:
        batch = bytes(flow_messages.sanitize_batch(batch))
    request.ClearField("flows" if has_objects else "batch")
    return 2 + (batch[_KIND_OFFSET] != BatchKind.V4), batch, request.SerializeToString(), has_objects


def _parse_deletion(request: pb.DeleteFlowsRequest) -> tuple[int, bytes, bytes, bool] | None:
    keys = []
    for key in request.keys:
        check_key(key)
        keys.append(unmap_key(key))
    if has_objects := not keys:
        keys = flow_objects.encode_keys(request)
    if not keys:
        return None
    request.ClearField("tuples" if has_objects else "keys")
    return int(len(keys[0]) != KEY_V4_BYTES), encode_keys(keys), request.SerializeToString(), has_objects
