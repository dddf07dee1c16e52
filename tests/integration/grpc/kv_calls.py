"""Raw gRPC calls to the etcd KV service."""

from __future__ import annotations

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.integration.grpc.raw_client import Wire

RANGE, PUT, DELETE, TXN, COMPACT = (
    f"/etcdserverpb.KV/{name}" for name in ("Range", "Put", "DeleteRange", "Txn", "Compact")
)


def put(wire: Wire, key: bytes, value: bytes = b"v", **more: object) -> pb.PutResponse:
    return wire.call(PUT, pb.PutRequest(key=key, value=value, **more), pb.PutResponse)  # type: ignore[arg-type]


def get(wire: Wire, key: bytes, **more: object) -> pb.RangeResponse:
    return wire.call(RANGE, pb.RangeRequest(key=key, **more), pb.RangeResponse)  # type: ignore[arg-type]


def put_op(key: bytes, value: bytes = b"v") -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))


def range_op(key: bytes, **more: object) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, **more))  # type: ignore[arg-type]
