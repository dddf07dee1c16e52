"""Wraps and unwraps the messages of `Flow.Write`, without parsing the requests and responses that they contain."""

import struct
from functools import lru_cache
from typing import Final, NamedTuple

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from rocinante.errors import InvalidArgument
from rocinante.formats.protobuf_wire import encode_tag, encode_varint
from rocinante.net.codes import GrpcStatus
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.request import exceeds_field_count
from rocinante.server.interfaces import SessionRequestId

UPDATE_PATH: Final = "/rocinante.v1.Flow/Update"
DELETE_PATH: Final = "/rocinante.v1.Flow/Delete"
_FIELD_NAMES: Final = {UPDATE_PATH: "update", DELETE_PATH: "delete"}
_REQUEST_TAGS: Final = {path: encode_tag(pb.WriteFlowsRequest, name) for path, name in _FIELD_NAMES.items()}
_RESPONSE_TAGS: Final = {path: encode_tag(pb.WriteFlowsResponse, name) for path, name in _FIELD_NAMES.items()}
_PATHS: Final = {tag[0]: path for path, tag in _REQUEST_TAGS.items()}
_NUMBER_TAGS: Final = (0x09, 0x11, 0x19, 0x20)
"""The tags of `session`, `seq`, `ack` and `timeout_ms`."""
_FIELDS_MAX: Final = 32
_SEQ_FIELD: Final = struct.Struct("<BQ")
_SEQ_TAG: Final = 0x09


class WrappedRequest(NamedTuple):
    """The content of a WriteFlowsRequest."""

    path: str
    """The unary method that takes `request`, or "" if the message has none."""
    request: bytes
    request_id: SessionRequestId
    timeout_ms: int

    def encode(self) -> bytes:
        session, seq, ack = self.request_id
        header = pb.WriteFlowsRequest(session=session, seq=seq, ack=ack, timeout_ms=self.timeout_ms).SerializeToString()
        return b"".join((header, _REQUEST_TAGS[self.path], encode_varint(len(self.request)), self.request))

    @classmethod
    def decode(cls, message: bytes) -> WrappedRequest:
        """Decodes a message in a time that does not depend on its number of flows. Raises InvalidArgument."""
        name = pb.WriteFlowsRequest.DESCRIPTOR.full_name
        if exceeds_field_count(message, _FIELDS_MAX):
            raise InvalidArgument(name, f"must have at most {_FIELDS_MAX} fields")
        try:
            fields = UnknownFieldSet(Empty.FromString(message))
        except DecodeError:
            raise InvalidArgument(name, "cannot be parsed as a protobuf message of this type") from None
        numbers = dict.fromkeys(_NUMBER_TAGS, 0)
        path, request = "", b""
        for field in iter(fields):
            tag = field.field_number << 3 | field.wire_type
            if tag in numbers:
                numbers[tag] = field.data
            elif tag in _PATHS:  # protobuf merges a repeated field, and keeps the last member of a oneof
                request = request + field.data if path == _PATHS[tag] else field.data
                path = _PATHS[tag]
        session, seq, ack, timeout_ms = numbers.values()
        return cls(path, request, SessionRequestId(session, seq, ack), timeout_ms & 0xFFFFFFFF)  # a uint32


def wrap_response(seq: int, path: str, response: bytes, leader_field: bytes) -> bytes:
    """Returns a WriteFlowsResponse with the serialized response of the unary method `path`."""
    return b"".join((_SEQ_FIELD.pack(_SEQ_TAG, seq), _encode_result_start(path, len(response)), response, leader_field))


@lru_cache(maxsize=256)
def _encode_result_start(path: str, size: int) -> bytes:
    return _RESPONSE_TAGS[path] + encode_varint(size)


def wrap_error(seq: int, status: GrpcStatus, text: str, reason: str, leader_field: bytes) -> bytes:
    error = pb.WriteFlowsResponse.Error(code=status, message=text.encode(errors="replace").decode(), reason=reason)
    return pb.WriteFlowsResponse(seq=seq, error=error).SerializeToString() + leader_field
