"""Raw gRPC calls to the etcd KV service."""

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.integration.grpc.raw_client import RawGrpcClient

RANGE, PUT, DELETE, TXN, COMPACT = (
    f"/etcdserverpb.KV/{name}" for name in ("Range", "Put", "DeleteRange", "Txn", "Compact")
)


def put(grpc_client: RawGrpcClient, key: bytes, value: bytes = b"v", **fields: object) -> pb.PutResponse:
    return grpc_client.call(PUT, pb.PutRequest(key=key, value=value, **fields), pb.PutResponse)  # type: ignore[arg-type]


def get(grpc_client: RawGrpcClient, key: bytes, **fields: object) -> pb.RangeResponse:
    return grpc_client.call(RANGE, pb.RangeRequest(key=key, **fields), pb.RangeResponse)  # type: ignore[arg-type]


def put_op(key: bytes, value: bytes = b"v") -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))


def range_op(key: bytes, **fields: object) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, **fields))  # type: ignore[arg-type]
