"""Tests that no key is read on the event loop while the disk is slow, because the loop also handles peer heartbeats."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from threading import get_ident
from typing import Final

import pytest

from rocinante.pb.etcd import election_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.node.persistence.key_writer import DiskSource
from tests.integration.grpc.kv_calls import TXN, get, put, range_op
from tests.integration.grpc.raw_client import WAIT_S, Wire
from tests.integration.grpc.watch_client import WatchClient
from tests.support.local_node import LocalNode
from tests.support.memory_store import MemoryOrdered, MemoryStores

LEASE: Final = 7
KEYS: Final = [b"q/%x" % LEASE, b"q/a", b"q/b"]


def _txn(wire: Wire) -> object:
    compare = pb.Compare(key=KEYS[1], value=b"old", target=pb.Compare.VALUE)
    answer = wire.call(TXN, pb.TxnRequest(compare=[compare], success=[range_op(KEYS[2])]), pb.TxnResponse)
    return answer.succeeded, answer.responses[0].response_range.kvs[0].value


def _lease(wire: Wire) -> object:
    asked = pb.LeaseTimeToLiveRequest(ID=LEASE, keys=True)
    return list(wire.call("/etcdserverpb.Lease/LeaseTimeToLive", asked, pb.LeaseTimeToLiveResponse).keys)


def _leader(wire: Wire) -> object:
    asked = election_pb2.LeaderRequest(name=b"q")
    return wire.call("/v3electionpb.Election/Leader", asked, election_pb2.LeaderResponse).kv.key


def _history(wire: Wire) -> object:
    watching = WatchClient(wire)
    watching.create(key=b"q/", range_end=b"q0", start_revision=2)
    found = [key for _, _, key in watching.events(len(KEYS))]
    watching.end()
    return found


def _live(wire: Wire) -> object:
    watching = WatchClient(wire)
    watching.create(key=KEYS[1], prev_kv=True)
    put(wire, KEYS[1], b"new")
    (event,) = watching.next().events
    watching.end()
    return event.prev_kv.value


READS: Final[dict[str, tuple[Callable[[Wire], object], object]]] = {
    "get": (lambda wire: get(wire, KEYS[1]).kvs[0].value, b"old"),
    "get at an older revision": (lambda wire: get(wire, KEYS[1], revision=4).kvs[0].value, b"old"),
    "short range": (lambda wire: len(get(wire, b"q/", range_end=b"q0", limit=2).kvs), 2),
    "long range": (lambda wire: len(get(wire, b"q/", range_end=b"q0").kvs), len(KEYS)),
    "transaction": (_txn, (True, b"old")),
    "lease keys": (_lease, KEYS[:1]),
    "election leader": (_leader, KEYS[0]),
    "watch from history": (_history, KEYS),
    "watch with prev_kv": (_live, b"old"),
}


@pytest.fixture
def disk(wire: Wire, node: LocalNode) -> MemoryOrdered:
    """The node's fake on-disk key store. The test keys exist only there, not in memory."""
    grant = pb.LeaseGrantRequest(ID=LEASE, TTL=60)
    wire.call("/etcdserverpb.Lease/LeaseGrant", grant, pb.LeaseGrantResponse)
    for key in KEYS:
        put(wire, key, b"old", lease=LEASE if key == KEYS[0] else 0)
    stores, machine = MemoryStores(), node.state_machine
    machine._source = DiskSource(stores, 0)
    with machine.freeze() as frozen:
        machine.restore(frozen.chunks())
    (made,) = stores.stores.values()
    return made


@pytest.mark.parametrize("what", READS)
def test_the_loop_does_not_wait_for_a_slow_disk(wire: Wire, server: GrpcServer, disk: MemoryOrdered, what: str) -> None:
    threads = set[int]()
    disk.on_read = lambda _place: threads.add(get_ident())
    disk.is_quick = False
    read, found = READS[what]
    assert read(wire) == found
    assert threads
    assert asyncio.run_coroutine_threadsafe(_thread(), server.loop).result(WAIT_S) not in threads


async def _thread() -> int:
    return get_ident()
