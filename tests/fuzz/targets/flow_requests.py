"""Fuzzes the parsers of a write stream against the protobuf library and the Python fallback."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from rocinante import native
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, FlowRecord, FlowTuple, check_key, decode_batch, encode_batch
from rocinante.flows.key import unmap_key
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.flow_results import _expand_message
from rocinante.server.api.grpc.flow_writes.commands import LANE_PATHS
from rocinante.server.api.grpc.flow_writes.messages import UPDATE_PATH, WrappedRequest
from rocinante.tables.flow_commands import decode_keys
from tests.fuzz.targets import FuzzTarget


def check_flow_request(data: bytes) -> None:
    parsed = native.compiled.parse_flow_request(data)
    try:
        wrapped = WrappedRequest.decode(data)
    except InvalidArgument:
        assert parsed is None
        return
    request_type = pb.UpdateFlowsRequest if wrapped.path == UPDATE_PATH else pb.DeleteFlowsRequest
    with suppress(DecodeError):
        message = pb.WriteFlowsRequest.FromString(data)
        assert wrapped.request_id == (message.session, message.seq, message.ack)
        assert request_type.FromString(wrapped.request) == getattr(message, message.WhichOneof("request") or "delete")
    if parsed is None:
        return
    lane, session, seq, ack, timeout_ms, flows, options, has_objects = parsed
    assert wrapped._replace(request=b"") == (LANE_PATHS[lane], b"", (session, seq, ack), timeout_ms)
    leading = request_type.FromString(wrapped.request.removesuffix(options))
    if has_objects and wrapped.path == UPDATE_PATH:
        assert leading == pb.UpdateFlowsRequest(flows=leading.flows)
        batch = flow_messages.encode_put_batch(flow_messages.records_from_messages(leading.flows))
        leading = pb.UpdateFlowsRequest(batch=bytes(batch))
    elif has_objects:
        assert leading == pb.DeleteFlowsRequest(tuples=leading.tuples)
        leading = pb.DeleteFlowsRequest(keys=[flow_messages.tuple_from_message(it).key() for it in leading.tuples])
    if wrapped.path == UPDATE_PATH:
        assert leading == pb.UpdateFlowsRequest(batch=flows)
        assert native.compiled.is_valid_fixed(flows)
        return
    assert leading == pb.DeleteFlowsRequest(keys=decode_keys(flows))
    for key in decode_keys(flows):
        check_key(key)
        assert unmap_key(key) == key


def check_flow_results(data: bytes) -> None:
    """Compares the results for a valid response. Any other must only be read within its bounds."""
    expanded = native.compiled.expand_flow_results(data)
    with suppress(DecodeError, FlowError):
        response = pb.UpdateFlowsResponse.FromString(data)
        for batch in filter(None, (response.packed.batch, response.packed.variable)):
            decode_batch(batch)
        if expanded is not None and not response.results:
            actual = pb.UpdateFlowsResponse.FromString(expanded)
            actual.DiscardUnknownFields()
            assert actual == pb.UpdateFlowsResponse.FromString(_expand_message(response))


def request_seeds() -> list[bytes]:
    """Returns one usual request for each lane, in order, and then the same with objects."""
    flows = [FlowTuple.from_text("tcp", f"{host}:1", f"{host}:2") for host in ("192.0.2.1", "[2001:db8::1]")]
    requests = [{"delete": {"keys": [flow.key()] * 2, "await_links": True}} for flow in flows]
    requests += [{"update": {"batch": encode_batch([FlowRecord(flow)])[0], "ttl_ms": 9}} for flow in flows]
    objects = [flow_messages.record_to_message(FlowRecord(flow, backend="10.0.0.1:80"), "dc1") for flow in flows]
    requests += [{"delete": {"tuples": [flow.original] * 2, "await_links": True}} for flow in objects]
    requests += [{"update": {"flows": [flow] * 2, "ttl_ms": 9}} for flow in objects]
    return [pb.WriteFlowsRequest(session=9, seq=3, ack=2, timeout_ms=500, **it).SerializeToString() for it in requests]


def response_seeds() -> list[bytes]:
    flow = FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2")
    packed = pb.PackedFlows(
        found=b"\x02\x00\x81",
        origins=["dc1", "dc2"],
        batch=encode_batch([FlowRecord(flow, backend="10.0.0.1:80", deadline_ms=5)])[0],
        variable=encode_batch([FlowRecord(flow, backend_name="web", application_data=b"data")])[0],
    )
    response = pb.UpdateFlowsResponse(index=7, records=1, applied=b"\1\0\0", packed=packed, history=b"h")
    return [response.SerializeToString()]


TARGETS: Final = [
    FuzzTarget("flow_results", check_flow_results, response_seeds, 1024),
    FuzzTarget("flow_request", check_flow_request, request_seeds, 1024),
]
