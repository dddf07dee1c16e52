"""Raw gRPC calls to the Flow service."""

from __future__ import annotations

from rocinante.flows import FlowRecord, FlowTuple, TcpState, encode_batch
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2 as pb
from tests.integration.grpc.raw_client import Wire

PUT, GET, LIST, DELETE = (f"/rocinante.v1.Flow/{name}" for name in ("Put", "Get", "List", "Delete"))


def record(number: int, **more: object) -> FlowRecord:
    original = FlowTuple.from_text("tcp", f"192.0.2.{number}:1234", "198.51.100.7:443")
    return FlowRecord(original, TcpState.ESTABLISHED, updated_ms=1000 + number, **more)  # type: ignore[arg-type]


def record_v6(number: int) -> FlowRecord:
    return FlowRecord(FlowTuple.from_text("udp", f"[2001:db8::{number:x}]:53", "[2001:db8::1:1]:53"), updated_ms=5)


def put_batch(wire: Wire, *records: FlowRecord, origin: str = "") -> pb.PutFlowsResponse:
    (batch,) = encode_batch(records)
    return wire.call(PUT, pb.PutFlowsRequest(batch=batch, origin=origin), pb.PutFlowsResponse)


def put_objects(wire: Wire, *records: FlowRecord) -> pb.PutFlowsResponse:
    request = pb.PutFlowsRequest(flows=[flow_messages.record_to_message(one) for one in records])
    return wire.call(PUT, request, pb.PutFlowsResponse)
