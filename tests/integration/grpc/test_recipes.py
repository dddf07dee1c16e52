"""Tests of the etcd Lock and Election services, including comparisons with a real etcd."""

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
from rocinante.server.api.grpc.etcd.locks import KeyChangeNotifier
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.interfaces import ReadPoint
from rocinante.state.command import CommandKind
from tests.integration.grpc.raw_client import RawGrpcClient, parse_rpc_error
from tests.support.local_node import LocalNode
from tests.support.tools import requires

LOCK, ELECTION = "/v3lockpb.Lock/", "/v3electionpb.Election/"
WAIT_S = 30.0


class ConcurrencyClient:
    def __init__(self, grpc_client: RawGrpcClient) -> None:
        self._grpc_client = grpc_client
        self._executor = ThreadPoolExecutor(8)
        for lease in (1, 2, 3):
            request = pb.LeaseGrantRequest(ID=lease, TTL=600)
            grpc_client.call("/etcdserverpb.Lease/LeaseGrant", request, pb.LeaseGrantResponse)

    def close(self) -> None:
        """Revokes the client's leases, which deletes all keys that it created."""
        for lease in (1, 2, 3):
            self.revoke(lease)
        self._executor.shutdown()

    def revoke(self, lease: int) -> None:
        request = pb.LeaseRevokeRequest(ID=lease)
        self._grpc_client.call("/etcdserverpb.Lease/LeaseRevoke", request, pb.LeaseRevokeResponse)

    def start_blocking_call(self, action: Callable[..., Any], *arguments: Any, **kwargs: Any) -> Future[Any]:
        """Starts a blocking call in a thread, and returns its future once the call has joined the queue."""
        before = len(self.keys())
        future = self._executor.submit(action, *arguments, **kwargs)
        deadline_s = time.monotonic() + WAIT_S
        while len(self.keys()) == before and time.monotonic() < deadline_s:
            time.sleep(0.01)
        return future

    def keys(self) -> list[tuple[bytes, int, bytes]]:
        request = pb.RangeRequest(key=b"\0", range_end=b"\0")
        reply = self._grpc_client.call("/etcdserverpb.KV/Range", request, pb.RangeResponse)
        return [(kv.key, kv.lease, kv.value) for kv in reply.kvs]

    def lock(self, lease: int, name: bytes = b"a/name", timeout_s: float = WAIT_S) -> bytes:
        request = lock_pb2.LockRequest(name=name, lease=lease)
        return self._grpc_client.call(f"{LOCK}Lock", request, lock_pb2.LockResponse, timeout_s=timeout_s).key

    def unlock(self, key: bytes) -> None:
        self._grpc_client.call(f"{LOCK}Unlock", lock_pb2.UnlockRequest(key=key), lock_pb2.UnlockResponse)

    def call_election(self, method: str, request: Message, response: type[Any]) -> Any:
        return self._grpc_client.call(ELECTION + method, request, response)

    def campaign(self, lease: int, value: bytes) -> election_pb2.LeaderKey:
        request = election_pb2.CampaignRequest(name=b"name", lease=lease, value=value)
        leader: election_pb2.LeaderKey = self.call_election("Campaign", request, election_pb2.CampaignResponse).leader
        return leader

    def proclaim(self, leader: election_pb2.LeaderKey, value: bytes) -> None:
        request = election_pb2.ProclaimRequest(leader=leader, value=value)
        self.call_election("Proclaim", request, election_pb2.ProclaimResponse)

    def resign(self, leader: election_pb2.LeaderKey) -> None:
        self.call_election("Resign", election_pb2.ResignRequest(leader=leader), election_pb2.ResignResponse)

    def leader(self) -> tuple[bytes, bytes]:
        reply = self.call_election("Leader", election_pb2.LeaderRequest(name=b"name"), election_pb2.LeaderResponse)
        return reply.kv.key, reply.kv.value

    def observe(self) -> Iterator[tuple[bytes, bytes]]:
        method = self._grpc_client.channel.unary_stream(
            f"{ELECTION}Observe", election_pb2.LeaderRequest.SerializeToString, election_pb2.LeaderResponse.FromString
        )
        for reply in method(election_pb2.LeaderRequest(name=b"name"), timeout=WAIT_S):
            yield reply.kv.key, reply.kv.value


def get_error_message(action: Callable[[], object]) -> str:
    with pytest.raises(grpc.RpcError) as caught:
        action()
    return parse_rpc_error(caught.value).text


def run_nested_lock_scenario(client: ConcurrencyClient) -> object:
    inner = client.lock(1, name=b"a/b")
    outer = client.start_blocking_call(client.lock, 2, name=b"a")
    assert not outer.done()
    client.unlock(inner)
    return outer.result(WAIT_S), client.keys()


def run_election_scenario(client: ConcurrencyClient) -> object:
    results: list[object] = [get_error_message(client.leader)]
    first = client.campaign(1, b"one")
    results += [(first.name, first.key, first.lease), client.leader()]
    observations = client.observe()
    results.append(next(observations))
    second = client.start_blocking_call(client.campaign, 2, b"two")
    client.proclaim(first, b"one more")
    results += [next(observations), client.leader()]
    client.resign(first)
    results += [second.result(WAIT_S).key, next(observations), client.leader()]
    results.append(get_error_message(lambda: client.proclaim(first, b"too late")))
    client.resign(first)
    return results, client.keys()


@pytest.mark.slow
@requires("etcd")
def test_locks_and_elections_match_etcd(both_clients: list[RawGrpcClient]) -> None:
    """The differential tests in tests/differential/etcd cover the other cases."""
    for scenario in (run_nested_lock_scenario, run_election_scenario):
        results = []
        for grpc_client in both_clients:
            client = ConcurrencyClient(grpc_client)
            results.append(scenario(client))
            client.close()
        assert results[0] == results[1], scenario.__name__


def test_lock_without_lease_gets_60_second_lease(server: GrpcServer) -> None:
    client = ConcurrencyClient(RawGrpcClient(f"127.0.0.1:{server.port}"))
    key = client.lock(0)
    request = pb.LeaseTimeToLiveRequest(ID=int(key.rpartition(b"/")[2], 16))
    lease_info = client._grpc_client.call("/etcdserverpb.Lease/LeaseTimeToLive", request, pb.LeaseTimeToLiveResponse)
    assert lease_info.grantedTTL == 60
    client.close()


def test_lagging_node_does_not_grant_lock_to_waiter_with_revoked_lease(
    server: GrpcServer, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leases of both the holder and the waiter are revoked, but this node applies the waiter's revocation slightly
    later."""
    is_waiting, wait_for_change, read = threading.Event(), KeyChangeNotifier.next_change, node.read

    def next_change(changes: KeyChangeNotifier, *prefixes: bytes) -> asyncio.Future[None]:
        changed = wait_for_change(changes, *prefixes)
        is_waiting.set()
        return changed

    monkeypatch.setattr(KeyChangeNotifier, "next_change", next_change)
    client = ConcurrencyClient(RawGrpcClient(f"127.0.0.1:{server.port}"))
    client.lock(1)
    second = client.start_blocking_call(client.lock, 2)
    assert is_waiting.wait(WAIT_S), "the second call must be waiting for the first call's key"

    def catch_up_and_read(**options: Any) -> Future[ReadPoint]:
        monkeypatch.undo()
        node.propose(CommandKind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=2).SerializeToString()).result(WAIT_S)
        return read(**options)

    monkeypatch.setattr(node, "read", catch_up_and_read)
    node.propose(CommandKind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=1).SerializeToString()).result(WAIT_S)
    with pytest.raises(grpc.RpcError, match="session is expired"):
        second.result(WAIT_S)


def test_failed_second_lock_call_keeps_first_lock(
    server: GrpcServer, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = ConcurrencyClient(RawGrpcClient(f"127.0.0.1:{server.port}"))
    key = client.lock(1)

    def fail(**_options: Any) -> Future[ReadPoint]:
        raise Unavailable("no leader")

    monkeypatch.setattr(node, "read", fail)
    assert "no leader" in get_error_message(lambda: client.lock(1))
    monkeypatch.undo()
    held = client.keys()
    assert [entry[0] for entry in held] == [key]
    client.close()
