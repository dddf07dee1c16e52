"""Builds the responses that have flows as objects, from their serialized parts."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from rocinante.formats.flow_objects import encode_messages
from rocinante.formats.protobuf_wire import encode_tag, encode_varint
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.tables.flow_rows import StoredFlow

_GET_RESULTS_TAG: Final = encode_tag(pb.GetFlowsResponse, "results")
_LIST_FLOWS_TAG: Final = encode_tag(pb.ListFlowsResponse, "flows")
_FOUND_START: Final = pb.GetFlowsResponse.Found(found=True).SerializeToString() + encode_tag(
    pb.GetFlowsResponse.Found, "flow"
)
_NOT_FOUND: Final = _GET_RESULTS_TAG + encode_varint(0)


def encode_found_flows(flows: Sequence[StoredFlow | None]) -> bytes:
    """Returns the `results` of a GetFlowsResponse."""
    found = (_encode_found_start(len(message)) + message for message in encode_messages(list(filter(None, flows))))
    return b"".join([next(found) if flow else _NOT_FOUND for flow in flows])


def encode_listed_flows(flows: Sequence[StoredFlow]) -> bytes:
    """Returns the `flows` of a ListFlowsResponse."""
    return b"".join([_LIST_FLOWS_TAG + message for message in encode_messages(flows)])


@lru_cache(maxsize=1024)
def _encode_found_start(flow_bytes: int) -> bytes:
    """Returns the part of a result that precedes its length-prefixed flow."""
    return _GET_RESULTS_TAG + encode_varint(len(_FOUND_START) + flow_bytes) + _FOUND_START
