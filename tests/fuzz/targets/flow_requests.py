"""Fuzzes the parsers of a write stream against the protobuf library."""

from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument
from rocinante.flows import FlowRecord, FlowTuple, decode_batch, encode_batch, unpack_key
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.flow_writes.messages import UPDATE_PATH, WrappedRequest
from rocinante.server.api.grpc.flow_writes.requests import LANE_PATHS, parse_request
from rocinante.tables.flow_commands import decode_keys
from tests.fuzz.targets import FuzzTarget


def check_flow_request(data: bytes) -> None:
    parsed = parse_request(data)
    try:
        wrapped = WrappedRequest.decode(data)
    except InvalidArgument as error:
        # Only `decode` visits the fields in Python, so only it limits their number (corpus: many-unknown-fields).
        assert parsed is None or "must have at most" in str(error)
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
    request, rest = request_type.FromString(wrapped.request), request_type.FromString(options)
    if wrapped.path == UPDATE_PATH:
        assert decode_batch(flows) == (
            list(map(read_record, request.flows)) if has_objects else decode_batch(request.batch)
        )
        request.ClearField("flows" if has_objects else "batch")
    else:
        tuple_keys = [flow_messages.tuple_from_message(flow).key() for flow in request.tuples if has_objects]
        assert decode_keys(flows) == [unpack_key(key).key() for key in tuple_keys or request.keys]
        request.ClearField("tuples" if has_objects else "keys")
    for message in (request, rest):
        message.DiscardUnknownFields()
    assert request == rest


def read_record(message: pb.FlowRecord) -> FlowRecord:
    """Converts a message with the client's code, and returns the record as it is stored."""
    return decode_batch(encode_batch([flow_messages.record_from_message(message)])[0])[0]


def request_seeds() -> list[bytes]:
    """Returns one usual request for each lane, in order, and then the same with objects."""
    flows = [FlowTuple.from_text("tcp", f"{host}:1", f"{host}:2") for host in ("192.0.2.1", "[2001:db8::1]")]
    requests = [{"delete": {"keys": [flow.key()] * 2, "await_links": True}} for flow in flows]
    requests += [{"update": {"batch": encode_batch([FlowRecord(flow)])[0], "ttl_ms": 9}} for flow in flows]
    objects = [flow_messages.record_to_message(FlowRecord(flow, backend="10.0.0.1:80"), "dc1") for flow in flows]
    requests += [{"delete": {"tuples": [flow.original] * 2, "await_links": True}} for flow in objects]
    requests += [{"update": {"flows": [flow] * 2, "ttl_ms": 9}} for flow in objects]
    return [pb.WriteFlowsRequest(session=9, seq=3, ack=2, timeout_ms=500, **it).SerializeToString() for it in requests]


TARGETS: Final = [
    FuzzTarget("flow_request", check_flow_request, request_seeds, 1024),
]
