"""Lease tests that the differential tests in tests/differential/etcd do not cover."""

from __future__ import annotations

import grpc
import pytest

from rocinante.errors import InvalidArgument
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state.command import Kind
from tests.integration.grpc.raw_client import Wire, failure
from tests.support.local_node import LocalNode
from tests.support.tools import requires

LEASE = "/etcdserverpb.Lease/"


def grant(wire: Wire, lease: int, ttl: int) -> int:
    request = pb.LeaseGrantRequest(ID=lease, TTL=ttl)
    return wire.call(f"{LEASE}LeaseGrant", request, pb.LeaseGrantResponse).TTL


def renew(wire: Wire, lease: int) -> int:
    requests = iter([pb.LeaseKeepAliveRequest(ID=lease)])
    ttl: int = next(wire.duplex(f"{LEASE}LeaseKeepAlive", requests, pb.LeaseKeepAliveResponse)).TTL
    return ttl


@requires("etcd")
def test_a_short_time_becomes_the_same_as_at_a_real_etcd(both: list[Wire]) -> None:
    ours, theirs = ([grant(wire, lease, ttl) for lease, ttl in ((7, 0), (8, -5))] for wire in both)
    assert ours == theirs


def test_a_grant_that_cannot_be_read_is_refused(node: LocalNode) -> None:
    """A malformed command must not crash the node."""
    negative = pb.LeaseGrantRequest(ID=1, TTL=-1).SerializeToString()
    for body in (b"", bytes(8) + b"\xff", bytes(8) + negative):
        with pytest.raises(InvalidArgument):
            node.propose(Kind.LEASE_GRANT, body).result(10)


def test_a_renewal_that_takes_too_long_may_be_tried_again(wire: Wire, node: LocalNode) -> None:
    """The Go client's `KeepAliveOnce` retries on UNAVAILABLE and fails on any other error."""
    grant(wire, 7, 100)
    node.request_timeout_s = 0.1
    node.be_slow()
    with pytest.raises(grpc.RpcError) as caught:
        renew(wire, 7)
    assert failure(caught.value)[:2] == ("UNAVAILABLE", "etcdserver: request timed out")
    node.be_normal()
    assert renew(wire, 7) == 100
