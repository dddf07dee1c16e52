"""Builds the responses that have flows as objects, from their serialized parts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import islice
from typing import Final

from rocinante.formats.flow_objects import encode_messages
from rocinante.formats.protobuf_wire import encode_tag, encode_varint
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.handlers.flow_updates import list_live_entries
from rocinante.tables.flow_rows import StoredFlow

_UPDATE_RESULTS_TAG: Final = encode_tag(pb.UpdateFlowsResponse, "results")
_GET_RESULTS_TAG: Final = encode_tag(pb.GetFlowsResponse, "results")
_LIST_FLOWS_TAG: Final = encode_tag(pb.ListFlowsResponse, "flows")
# The results of Update and Get have the same layout: a flag, and a flow.
_RESULT_FLAG: Final = pb.GetFlowsResponse.Found(found=True).SerializeToString()
_RESULT_FLOW_TAG: Final = encode_tag(pb.GetFlowsResponse.Found, "flow")


def expand_results(responses: Iterable[bytes]) -> list[bytes]:
    """Returns serialized UpdateFlowsResponses with one result message per flow, in place of their batches. A call has
    a fixed cost of several flows."""
    parts: list[tuple[bytes, bytes]] = []
    flows: list[StoredFlow | None] = []
    for response in map(pb.UpdateFlowsResponse.FromString, responses):
        applied = response.applied
        flows += list_live_entries(response)
        response.ClearField("applied")
        response.ClearField("packed")
        parts.append((response.SerializeToString(), applied))
    results = iter(_encode_results(_UPDATE_RESULTS_TAG, b"".join([applied for _, applied in parts]), flows))
    return [start + b"".join(islice(results, len(applied))) for start, applied in parts]


def encode_found_flows(flows: Sequence[StoredFlow | None]) -> bytes:
    """Returns the `results` of a GetFlowsResponse."""
    return b"".join(_encode_results(_GET_RESULTS_TAG, [flow is not None for flow in flows], flows))


def encode_listed_flows(flows: Sequence[StoredFlow]) -> bytes:
    """Returns the `flows` of a ListFlowsResponse."""
    return b"".join([_LIST_FLOWS_TAG + message for message in encode_messages(flows)])


def _encode_results(tag: bytes, flags: Iterable[int], flows: Sequence[StoredFlow | None]) -> list[bytes]:
    messages = iter(encode_messages(list(filter(None, flows))))
    results = []
    for flag, flow in zip(flags, flows, strict=True):
        message = b"" if flow is None else next(messages)
        results.append(_encode_result_start(tag, flag, len(message)) + message)
    return results


@lru_cache(maxsize=1024)
def _encode_result_start(tag: bytes, flag: int, flow_bytes: int) -> bytes:
    """Returns the part of a result that precedes its length-prefixed flow."""
    fields = (_RESULT_FLAG if flag else b"") + (_RESULT_FLOW_TAG if flow_bytes else b"")
    return tag + encode_varint(len(fields) + flow_bytes) + fields
