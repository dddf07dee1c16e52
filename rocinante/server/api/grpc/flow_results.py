"""Builds the response of `Flow.Update` for a client that has sent `flows` instead of a batch."""

from __future__ import annotations

import itertools
from functools import lru_cache
from typing import Final

from rocinante import native
from rocinante.formats import flow_objects, protobuf_wire
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.tables.flow_lookup import VARIABLE_RECORD_FLAG

_RESULT_TAG: Final = protobuf_wire.encode_tag(pb.UpdateFlowsResponse, "results")
_RESULT_FLOW_TAG: Final = protobuf_wire.encode_tag(pb.UpdateFlowsResponse.Result, "flow")


def expand_results(response: bytes) -> bytes:
    """Returns a serialized UpdateFlowsResponse with one result message per flow, in place of its batches."""
    return native.compiled.expand_flow_results(response) or _expand_message(pb.UpdateFlowsResponse.FromString(response))


def _expand_message(response: pb.UpdateFlowsResponse) -> bytes:
    packed = response.packed
    # A marker selects a batch and an origin. Nearly all responses have a single marker.
    encoded = {
        marker: flow_objects.encode_objects(
            packed.variable if marker & VARIABLE_RECORD_FLAG else packed.batch,
            packed.origins[(marker & ~VARIABLE_RECORD_FLAG) - 1],
        )
        for marker in set(packed.found) - {0}
    }
    positions = {0: itertools.count(), VARIABLE_RECORD_FLAG: itertools.count()}
    header = pb.UpdateFlowsResponse(
        index=response.index,
        records=response.records,
        leader=response.leader,
        decisions_checked=response.decisions_checked,
        history=response.history,
    )
    parts = [header.SerializeToString()]
    for applied, marker in zip(response.applied, packed.found, strict=True):
        flow = encoded[marker][next(positions[marker & VARIABLE_RECORD_FLAG])] if marker else b""
        parts += _encode_result_prefix(applied, len(flow)), flow
    return b"".join(parts)


@lru_cache(maxsize=1024)
def _encode_result_prefix(applied: int, flow_bytes: int) -> bytes:
    """Returns the part of an element of `results` that precedes its length-prefixed flow."""
    fields = pb.UpdateFlowsResponse.Result(applied=bool(applied)).SerializeToString()
    if flow_bytes:
        fields += _RESULT_FLOW_TAG
    return _RESULT_TAG + protobuf_wire.encode_varint(len(fields) + flow_bytes) + fields
