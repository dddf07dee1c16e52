"""Raw gRPC calls to the Flow service."""

from rocinante.flows import FlowRecord, FlowTuple, TcpState, encode_batch
from rocinante.formats import flow_messages
from rocinante.pb.v1 import flow_pb2 as pb
from tests.integration.grpc.raw_client import RawGrpcClient

PUT, GET, LIST, DELETE = (f"/rocinante.v1.Flow/{name}" for name in ("Put", "Get", "List", "Delete"))


def make_record(number: int, **fields: object) -> FlowRecord:
    original = FlowTuple.from_text("tcp", f"192.0.2.{number}:1234", "198.51.100.7:443")
    return FlowRecord(original, TcpState.ESTABLISHED, updated_ms=1000 + number, **fields)  # type: ignore[arg-type]


def make_record_v6(number: int) -> FlowRecord:
    return FlowRecord(FlowTuple.from_text("udp", f"[2001:db8::{number:x}]:53", "[2001:db8::1:1]:53"), updated_ms=5)


def put_batch(grpc_client: RawGrpcClient, *records: FlowRecord, origin: str = "") -> pb.PutFlowsResponse:
    (batch,) = encode_batch(records)
    return grpc_client.call(PUT, pb.PutFlowsRequest(batch=batch, origin=origin), pb.PutFlowsResponse)


def put_objects(grpc_client: RawGrpcClient, *records: FlowRecord) -> pb.PutFlowsResponse:
    request = pb.PutFlowsRequest(flows=[flow_messages.record_to_message(flow) for flow in records])
    return grpc_client.call(PUT, request, pb.PutFlowsResponse)
