"""Tests of the etcd Lock and Election services, including comparisons with a real etcd."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from rocinante.errors import Unavailable
from rocinante.pb.etcd import election_pb2, lock_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.etcd.locks import KeyChanges
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.interfaces import ReadPoint
from rocinante.state.command import Kind
from tests.integration.grpc.raw_client import Wire, failure
from tests.support.local_node import LocalNode
from tests.support.tools import requires

LOCK, ELECTION = "/v3lockpb.Lock/", "/v3electionpb.Election/"
WAIT_S = 30.0


class Client:
    def __init__(self, wire: Wire) -> None:
        self._wire = wire
        self._threads = ThreadPoolExecutor(8)
        for lease in (1, 2, 3):
            request = pb.LeaseGrantRequest(ID=lease, TTL=600)
            wire.call("/etcdserverpb.Lease/LeaseGrant", request, pb.LeaseGrantResponse)

    def close(self) -> None:
        """Revokes the client's leases, which deletes all keys that it created."""
        for lease in (1, 2, 3):
            self.revoke(lease)
        self._threads.shutdown()

    def revoke(self, lease: int) -> None:
        request = pb.LeaseRevokeRequest(ID=lease)
        self._wire.call("/etcdserverpb.Lease/LeaseRevoke", request, pb.LeaseRevokeResponse)

    def later(self, act: Callable[..., Any], *arguments: Any, **more: Any) -> Future[Any]:
        """Starts a blocking call in a thread, and returns its future once the call has joined the queue."""
        before = len(self.keys())
        future = self._threads.submit(act, *arguments, **more)
        until_s = time.monotonic() + WAIT_S
        while len(self.keys()) == before and time.monotonic() < until_s:
            time.sleep(0.01)
        return future

    def keys(self) -> list[tuple[bytes, int, bytes]]:
        request = pb.RangeRequest(key=b"\0", range_end=b"\0")
        answer = self._wire.call("/etcdserverpb.KV/Range", request, pb.RangeResponse)
        return [(kv.key, kv.lease, kv.value) for kv in answer.kvs]

    def lock(self, lease: int, name: bytes = b"a/name", timeout_s: float = WAIT_S) -> bytes:
        request = lock_pb2.LockRequest(name=name, lease=lease)
        return self._wire.call(f"{LOCK}Lock", request, lock_pb2.LockResponse, timeout_s=timeout_s).key

    def unlock(self, key: bytes) -> None:
        self._wire.call(f"{LOCK}Unlock", lock_pb2.UnlockRequest(key=key), lock_pb2.UnlockResponse)

    def election(self, method: str, request: Message, response: type[Any]) -> Any:
        return self._wire.call(ELECTION + method, request, response)

    def campaign(self, lease: int, value: bytes) -> election_pb2.LeaderKey:
        request = election_pb2.CampaignRequest(name=b"name", lease=lease, value=value)
        leader: election_pb2.LeaderKey = self.election("Campaign", request, election_pb2.CampaignResponse).leader
        return leader

    def proclaim(self, leader: election_pb2.LeaderKey, value: bytes) -> None:
        request = election_pb2.ProclaimRequest(leader=leader, value=value)
        self.election("Proclaim", request, election_pb2.ProclaimResponse)

    def resign(self, leader: election_pb2.LeaderKey) -> None:
        self.election("Resign", election_pb2.ResignRequest(leader=leader), election_pb2.ResignResponse)

    def leader(self) -> tuple[bytes, bytes]:
        answer = self.election("Leader", election_pb2.LeaderRequest(name=b"name"), election_pb2.LeaderResponse)
        return answer.kv.key, answer.kv.value

    def observe(self) -> Iterator[tuple[bytes, bytes]]:
        method = self._wire.channel.unary_stream(
            f"{ELECTION}Observe", election_pb2.LeaderRequest.SerializeToString, election_pb2.LeaderResponse.FromString
        )
        for answer in method(election_pb2.LeaderRequest(name=b"name"), timeout=WAIT_S):
            yield answer.kv.key, answer.kv.value


def text_of(act: Callable[[], object]) -> str:
    with pytest.raises(grpc.RpcError) as caught:
        act()
    return failure(caught.value).text


def a_lock_waits_for_those_under_its_name(client: Client) -> object:
    inner = client.lock(1, name=b"a/b")
    outer = client.later(client.lock, 2, name=b"a")
    assert not outer.done()
    client.unlock(inner)
    return outer.result(WAIT_S), client.keys()


def an_election(client: Client) -> object:
    told: list[object] = [text_of(client.leader)]
    first = client.campaign(1, b"one")
    told += [(first.name, first.key, first.lease), client.leader()]
    seen = client.observe()
    told.append(next(seen))
    second = client.later(client.campaign, 2, b"two")
    client.proclaim(first, b"one more")
    told += [next(seen), client.leader()]
    client.resign(first)
    told += [second.result(WAIT_S).key, next(seen), client.leader()]
    told.append(text_of(lambda: client.proclaim(first, b"too late")))
    client.resign(first)
    return told, client.keys()


@requires("etcd")
def test_the_same_as_at_a_real_etcd(both: list[Wire]) -> None:
    """The differential tests in tests/differential/etcd cover the other cases."""
    for play in (a_lock_waits_for_those_under_its_name, an_election):
        told = []
        for wire in both:
            client = Client(wire)
            told.append(play(client))
            client.close()
        assert told[0] == told[1], play.__name__


def test_who_brings_no_lease_gets_one_of_a_minute(server: GrpcServer) -> None:
    client = Client(Wire(f"127.0.0.1:{server.port}"))
    key = client.lock(0)
    request = pb.LeaseTimeToLiveRequest(ID=int(key.rpartition(b"/")[2], 16))
    left = client._wire.call("/etcdserverpb.Lease/LeaseTimeToLive", request, pb.LeaseTimeToLiveResponse)
    assert left.grantedTTL == 60
    client.close()


def test_who_is_behind_does_not_take_a_lock_that_is_over(
    server: GrpcServer, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leases of both the holder and the waiter are revoked, but this node applies the waiter's revocation slightly
    later."""
    waits, wait_for_change, read = threading.Event(), KeyChanges.next, node.read

    def next_change(changes: KeyChanges, *places: bytes) -> asyncio.Future[None]:
        changed = wait_for_change(changes, *places)
        waits.set()
        return changed

    monkeypatch.setattr(KeyChanges, "next", next_change)
    client = Client(Wire(f"127.0.0.1:{server.port}"))
    client.lock(1)
    second = client.later(client.lock, 2)
    assert waits.wait(WAIT_S), "the second call must be waiting for the first call's key"

    def read_all(**how: Any) -> Future[ReadPoint]:
        monkeypatch.undo()
        node.propose(Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=2).SerializeToString()).result(WAIT_S)
        return read(**how)

    monkeypatch.setattr(node, "read", read_all)
    node.propose(Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=1).SerializeToString()).result(WAIT_S)
    with pytest.raises(grpc.RpcError, match="session is expired"):
        second.result(WAIT_S)


def test_a_second_call_that_fails_does_not_free_the_lock_of_the_first(
    server: GrpcServer, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client(Wire(f"127.0.0.1:{server.port}"))
    key = client.lock(1)

    def fail(**_how: Any) -> Future[ReadPoint]:
        raise Unavailable("no leader")

    monkeypatch.setattr(node, "read", fail)
    assert "no leader" in text_of(lambda: client.lock(1))
    monkeypatch.undo()
    held = client.keys()
    assert [kept[0] for kept in held] == [key]
    client.close()
