"""Tests that a read never holds the state machine lock while it waits for a slow disk."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import pytest

from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.state import bounds
from rocinante.state.command import Kind
from rocinante.state.kv import mvcc
from rocinante.state.leases import encode_lease
from rocinante.state.links.commands import encode_link_keys
from rocinante.state.machine import StateMachine
from rocinante.state.versions import encode_rules
from tests.support.memory_store import MemoryOrdered, MemoryStores
from tests.unit.state.harness import Driver
from tests.unit.state.two_stores import begun

KEYS: Final = [b"k%02d" % number for number in range(20)]
LEASE: Final = 7


def _range(**more: bytes | int) -> rpc_pb2.RangeRequest:
    return rpc_pb2.RangeRequest(**more)  # type: ignore[arg-type]


def _txn(machine: StateMachine) -> int:
    txn = rpc_pb2.TxnRequest()
    txn.compare.add(key=KEYS[1], value=b"new", target=rpc_pb2.Compare.VALUE)
    txn.success.add().request_range.key = KEYS[2]
    return len(machine.kv_txn_read(txn).responses[0].response_range.kvs)


def _linked(machine: StateMachine) -> int:
    table, count = machine.key_table(b"k"), 0
    while (piece := machine.key_piece(table)) is not None:
        count += len(piece.frame.entries)
    return count


READS: Final[dict[str, tuple[Callable[[StateMachine], int], int]]] = {
    "one key": (lambda machine: len(machine.kv_range(_range(key=KEYS[3])).kvs), 1),
    "older revision": (lambda machine: len(machine.kv_range(_range(key=KEYS[3], revision=5)).kvs), 1),
    "range": (lambda machine: len(machine.kv_range(_range(key=b"k", range_end=b"l")).kvs), len(KEYS)),
    "transaction": (_txn, 1),
    "many gets": (lambda machine: len(list(filter(None, machine.kv_newest(KEYS)[1]))), len(KEYS)),
    "events": (lambda machine: sum([len(each.events) for each in machine.kv_events_since(2).changes]), 2 * len(KEYS)),
    "one lease": (lambda machine: len(machine.lease(LEASE, keys=True).keys), len(KEYS)),  # type: ignore[union-attr]
    "all leases": (lambda machine: machine.look_up_leased(), False),
    "replicated keys": (_linked, len(KEYS)),
}


@pytest.fixture
def stores() -> MemoryStores:
    return MemoryStores()


@pytest.fixture
def machine(stores: MemoryStores) -> StateMachine:
    """Returns a state machine that has just started, with its keys on disk and none in memory."""
    first = begun(DiskSource(stores, 0))
    first.move_on(1, 1, encode_rules(3))
    driver = Driver(first)
    driver.do(Kind.LINK_KEYS, encode_link_keys("here", (b"k",)))
    grant = rpc_pb2.LeaseGrantRequest(ID=LEASE, TTL=60)
    driver.do(Kind.LEASE_GRANT, encode_lease(0, grant.SerializeToString()))
    for value in (b"old", b"new"):
        for key in KEYS:
            driver.put(key, value, lease=LEASE)
    with first.freeze() as frozen:
        own = b"".join(frozen.drain())
    assert first.stored_keys is not None
    first.stored_keys.settle(first.revision)
    again = StateMachine(DiskSource(stores, 0))
    again.restore([own])
    return again


@pytest.fixture
def places(machine: StateMachine, stores: MemoryStores) -> set[bytes]:
    """Makes the disk slow and returns the set that collects the keys read from it."""
    (disk,) = stores.stores.values()
    assert isinstance(disk, MemoryOrdered)
    found = set[bytes]()

    def seen(place: bytes) -> None:
        if machine.lock.locked():
            assert place in found, "a read under the lock must be cached by an earlier read without the lock"
        found.add(place)

    disk.is_quick, disk.on_read = False, seen
    assert machine.keys_may_wait()
    return found


@pytest.mark.parametrize("what", READS)
def test_nobody_waits_for_the_disk_with_the_lock(machine: StateMachine, places: set[bytes], what: str) -> None:
    read, found = READS[what]
    assert read(machine) == found
    assert places


@pytest.fixture
def deleted(machine: StateMachine, monkeypatch: pytest.MonkeyPatch) -> Driver:
    """Returns a driver that is deleting most keys in steps, as it would for a million keys.

    Request it before `disk_reads`, because the deletion itself counts the keys."""
    monkeypatch.setattr(bounds, "KV_DELETE_AT_ONCE_KEYS", 1)
    monkeypatch.setattr(bounds, "LINK_BULK_KEYS", 1)
    monkeypatch.setattr(mvcc, "_LITTLE", 1)
    driver = Driver(machine)
    driver.put(b"z")
    driver.delete(KEYS[1], b"l")
    assert machine.is_deleting
    return driver


def test_writes_beside_a_large_deletion_leave_the_disk_to_others(deleted: Driver, places: set[bytes]) -> None:
    for _ in range(len(KEYS)):
        deleted.put(b"z")
    assert not places
    while deleted.machine.delete_some():
        pass
    assert places
    assert deleted.machine.keys_count() == 2
    assert deleted.get(KEYS[0]) == b"new"
