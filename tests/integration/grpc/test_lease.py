"""Lease tests that the differential tests in tests/differential/etcd do not cover."""

import grpc
import pytest

from rocinante.errors import InvalidArgument
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import CommandKind
from tests.integration.grpc.raw_client import RawGrpcClient, parse_rpc_error
from tests.support.local_node import LocalNode
from tests.support.tools import requires

LEASE = "/etcdserverpb.Lease/"


def grant(grpc_client: RawGrpcClient, lease: int, ttl: int) -> int:
    request = pb.LeaseGrantRequest(ID=lease, TTL=ttl)
    return grpc_client.call(f"{LEASE}LeaseGrant", request, pb.LeaseGrantResponse).TTL


def renew(grpc_client: RawGrpcClient, lease: int) -> int:
    requests = iter([pb.LeaseKeepAliveRequest(ID=lease)])
    ttl: int = next(grpc_client.duplex(f"{LEASE}LeaseKeepAlive", requests, pb.LeaseKeepAliveResponse)).TTL
    return ttl


@pytest.mark.slow
@requires("etcd")
def test_minimum_ttl_matches_etcd(both_clients: list[RawGrpcClient]) -> None:
    ours, theirs = (
        [grant(grpc_client, lease, ttl) for lease, ttl in ((7, 0), (8, -5))] for grpc_client in both_clients
    )
    assert ours == theirs


def test_malformed_grant_is_rejected(node: LocalNode) -> None:
    """A malformed command must not crash the node."""
    negative = pb.LeaseGrantRequest(ID=1, TTL=-1).SerializeToString()
    for body in (b"", bytes(8) + b"\xff", bytes(8) + negative):
        with pytest.raises(InvalidArgument):
            node.propose(CommandKind.LEASE_GRANT, body).result(10)


def test_timed_out_renewal_is_retryable(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    """The Go client's `KeepAliveOnce` retries on UNAVAILABLE and fails on any other error."""
    grant(grpc_client, 7, 100)
    node.request_timeout_s = 0.1
    node.be_slow()
    with pytest.raises(grpc.RpcError) as caught:
        renew(grpc_client, 7)
    assert parse_rpc_error(caught.value)[:2] == ("UNAVAILABLE", "etcdserver: request timed out")
    node.be_normal()
    assert renew(grpc_client, 7) == 100
