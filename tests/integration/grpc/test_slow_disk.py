"""Tests that no key is read on the event loop while the disk is slow, because the loop also handles peer heartbeats."""

import asyncio
from collections.abc import Callable
from threading import get_ident
from typing import Final

import pytest

from rocinante.pb.etcd import election_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from tests.integration.grpc.kv_calls import TXN, get, put, range_op
from tests.integration.grpc.raw_client import WAIT_S, RawGrpcClient
from tests.integration.grpc.watch_client import WatchClient
from tests.support.local_node import LocalNode
from tests.support.memory_store import MemoryKeyStore, MemoryKeyStoreManager

LEASE: Final = 7
KEYS: Final = [b"q/%x" % LEASE, b"q/a", b"q/b"]


def _read_in_txn(grpc_client: RawGrpcClient) -> object:
    compare = pb.Compare(key=KEYS[1], value=b"old", target=pb.Compare.VALUE)
    response = grpc_client.call(TXN, pb.TxnRequest(compare=[compare], success=[range_op(KEYS[2])]), pb.TxnResponse)
    return response.succeeded, response.responses[0].response_range.kvs[0].value


def _read_lease_keys(grpc_client: RawGrpcClient) -> object:
    request = pb.LeaseTimeToLiveRequest(ID=LEASE, keys=True)
    return list(grpc_client.call("/etcdserverpb.Lease/LeaseTimeToLive", request, pb.LeaseTimeToLiveResponse).keys)


def _read_election_leader(grpc_client: RawGrpcClient) -> object:
    request = election_pb2.LeaderRequest(name=b"q")
    return grpc_client.call("/v3electionpb.Election/Leader", request, election_pb2.LeaderResponse).kv.key


def _watch_history(grpc_client: RawGrpcClient) -> object:
    watch_client = WatchClient(grpc_client)
    watch_client.create(key=b"q/", range_end=b"q0", start_revision=2)
    keys = [key for _, _, key in watch_client.events(len(KEYS))]
    watch_client.end()
    return keys


def _watch_prev_kv(grpc_client: RawGrpcClient) -> object:
    watch_client = WatchClient(grpc_client)
    watch_client.create(key=KEYS[1], prev_kv=True)
    put(grpc_client, KEYS[1], b"new")
    (event,) = watch_client.next().events
    watch_client.end()
    return event.prev_kv.value


READS: Final[dict[str, tuple[Callable[[RawGrpcClient], object], object]]] = {
    "get": (lambda grpc_client: get(grpc_client, KEYS[1]).kvs[0].value, b"old"),
    "get at an older revision": (lambda grpc_client: get(grpc_client, KEYS[1], revision=4).kvs[0].value, b"old"),
    "short range": (lambda grpc_client: len(get(grpc_client, b"q/", range_end=b"q0", limit=2).kvs), 2),
    "long range": (lambda grpc_client: len(get(grpc_client, b"q/", range_end=b"q0").kvs), len(KEYS)),
    "transaction": (_read_in_txn, (True, b"old")),
    "lease keys": (_read_lease_keys, KEYS[:1]),
    "election leader": (_read_election_leader, KEYS[0]),
    "watch from history": (_watch_history, KEYS),
    "watch with prev_kv": (_watch_prev_kv, b"old"),
}


@pytest.fixture
def disk(grpc_client: RawGrpcClient, node: LocalNode) -> MemoryKeyStore:
    """The node's fake on-disk key store. The test keys exist only there, not in memory."""
    grant = pb.LeaseGrantRequest(ID=LEASE, TTL=60)
    grpc_client.call("/etcdserverpb.Lease/LeaseGrant", grant, pb.LeaseGrantResponse)
    for key in KEYS:
        put(grpc_client, key, b"old", lease=LEASE if key == KEYS[0] else 0)
    stores, machine = MemoryKeyStoreManager(), node.state_machine
    machine._key_source = DiskKeyStoreFactory(stores, 0)
    with machine.freeze() as frozen:
        machine.restore(frozen.chunks())
    (store,) = stores.stores.values()
    return store


@pytest.mark.parametrize("read_name", READS)
def test_slow_disk_reads_run_off_event_loop(
    grpc_client: RawGrpcClient, server: GrpcServer, disk: MemoryKeyStore, read_name: str
) -> None:
    threads = set[int]()
    disk.on_read = lambda _position: threads.add(get_ident())
    disk.has_fast_reads = False
    read, expected = READS[read_name]
    assert read(grpc_client) == expected
    assert threads
    assert asyncio.run_coroutine_threadsafe(_get_thread_id(), server.loop).result(WAIT_S) not in threads


async def _get_thread_id() -> int:
    return get_ident()
