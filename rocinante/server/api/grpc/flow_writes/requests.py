"""Parses and validates the *usual* WriteFlowsRequest: a small one with a request ID, and with valid flows that are not
packed. Only such a request can join a round."""

from typing import Final

from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument
from rocinante.flows import BatchKind, check_key
from rocinante.flows.columnar import is_columnar
from rocinante.flows.key import unmap_key
from rocinante.flows.layout import KEY_V4_BYTES, KIND_OFFSET
from rocinante.formats import flow_messages, flow_objects
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.flow_writes.messages import DELETE_PATH, UPDATE_PATH
from rocinante.server.api.handlers.flows import INLINE_BYTES_MAX
from rocinante.tables.flow_commands import encode_keys

LANE_PATHS: Final = (DELETE_PATH, DELETE_PATH, UPDATE_PATH, UPDATE_PATH)
"""The method of each *lane*, for IPv4 and for other flows. The state machine applies consecutive commands of a lane
together."""
_OPTIONS_BYTES_MAX: Final = 512
"""Bounds the memory of the caches that have the options as their key."""
_KIND_V4: Final = int(BatchKind.V4)
_NO_FLOWS: Final = 0, b"", b"", False
_parse_message: Final = pb.WriteFlowsRequest.FromString

UsualRequest = tuple[int, int, int, int, int, bytes, bytes, bool]
"""The lane, `session`, `seq`, `ack`, `timeout_ms`, the flows, the options, and whether the flows came as protobuf
messages. The flows are a batch, or the result of `encode_keys`. The options are the serialized Update or Delete request
without its flows."""


def parse_request(message: bytes) -> UsualRequest | None:
    """Returns the fields of a usual request, or None."""
    if len(message) > INLINE_BYTES_MAX:
        return None
    try:
        request = _parse_message(message)
        lane, flows, options, has_objects = (
            _parse_update(request.update) if request.HasField("update") else _parse_deletion(request.delete)
        )
    except DecodeError, InvalidArgument:
        return None
    session = request.session
    seq = request.seq
    ack = request.ack
    if session and seq and ack <= seq and 0 < len(flows) <= INLINE_BYTES_MAX and len(options) <= _OPTIONS_BYTES_MAX:
        return lane, session, seq, ack, request.timeout_ms, flows, options, has_objects
    return None


def _parse_update(request: pb.UpdateFlowsRequest) -> tuple[int, bytes, bytes, bool]:
    if has_objects := not (batch := request.batch):
        batch = flow_messages.encode_objects(request)
    elif is_columnar(batch):
        return _NO_FLOWS
    else:
        batch = bytes(flow_messages.sanitize_batch(batch))
    request.ClearField("flows" if has_objects else "batch")
    return 2 if batch[KIND_OFFSET] == _KIND_V4 else 3, batch, request.SerializeToString(), has_objects


def _parse_deletion(request: pb.DeleteFlowsRequest) -> tuple[int, bytes, bytes, bool]:
    keys = []
    for key in request.keys[:]:  # iterating over the field itself ends with an exception, which is slow
        check_key(key)
        keys.append(unmap_key(key))
    if has_objects := not keys:
        keys = flow_objects.encode_keys(request)
    if not keys:
        return _NO_FLOWS
    request.ClearField("tuples" if has_objects else "keys")
    return 0 if len(keys[0]) == KEY_V4_BYTES else 1, encode_keys(keys), request.SerializeToString(), has_objects
