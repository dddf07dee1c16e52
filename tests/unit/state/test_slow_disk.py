"""Tests that a read never holds the state machine lock while it waits for a slow disk."""

from collections.abc import Callable
from typing import Final

import pytest

from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state import constants
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import encode_replicated_prefixes
from rocinante.state.kv import mvcc
from rocinante.state.leases import encode_lease_grant
from rocinante.state.machine import StateMachine
from tests.support.memory_store import MemoryKeyStore, MemoryKeyStoreManager
from tests.unit.state.harness import Driver
from tests.unit.state.two_stores import new_disk_machine

KEYS: Final = [b"k%02d" % number for number in range(20)]
LEASE: Final = 7


def _range_request(**fields: bytes | int) -> rpc_pb2.RangeRequest:
    return rpc_pb2.RangeRequest(**fields)  # type: ignore[arg-type]


def _read_in_txn(machine: StateMachine) -> int:
    txn = rpc_pb2.TxnRequest()
    txn.compare.add(key=KEYS[1], value=b"new", target=rpc_pb2.Compare.VALUE)
    txn.success.add().request_range.key = KEYS[2]
    return len(machine.kv_txn_read(txn).responses[0].response_range.kvs)


def _export_replicated_keys(machine: StateMachine) -> int:
    table, count = machine.start_key_export(b"k"), 0
    while (chunk := machine.next_key_chunk(table)) is not None:
        count += len(chunk.frame.entries)
    return count


READS: Final[dict[str, tuple[Callable[[StateMachine], int], int]]] = {
    "one key": (lambda machine: len(machine.kv_range(_range_request(key=KEYS[3])).kvs), 1),
    "older revision": (lambda machine: len(machine.kv_range(_range_request(key=KEYS[3], revision=5)).kvs), 1),
    "range": (lambda machine: len(machine.kv_range(_range_request(key=b"k", range_end=b"l")).kvs), len(KEYS)),
    "transaction": (_read_in_txn, 1),
    "many gets": (lambda machine: len(list(filter(None, machine.kv_latest_versions(KEYS)[1]))), len(KEYS)),
    "events": (
        lambda machine: sum([len(change.events) for change in machine.kv_events_since(2).changes]),
        2 * len(KEYS),
    ),
    "one lease": (lambda machine: len(machine.get_lease(LEASE, keys=True).keys), len(KEYS)),  # type: ignore[union-attr]
    "all leases": (lambda machine: machine.verify_lease_keys(), False),
    "replicated keys": (_export_replicated_keys, len(KEYS)),
}


@pytest.fixture
def stores() -> MemoryKeyStoreManager:
    return MemoryKeyStoreManager()


@pytest.fixture
def machine(stores: MemoryKeyStoreManager) -> StateMachine:
    """Returns a state machine that has just started, with its keys on disk and none in memory."""
    first = new_disk_machine(DiskKeyStoreFactory(stores, 0))
    first.upgrade_cluster_version(1, 1, encode_cluster_version(3))
    driver = Driver(first)
    driver.do(CommandKind.LINK_KEYS, encode_replicated_prefixes("here", (b"k",)))
    grant = rpc_pb2.LeaseGrantRequest(ID=LEASE, TTL=60)
    driver.do(CommandKind.LEASE_GRANT, encode_lease_grant(0, grant.SerializeToString()))
    for value in (b"old", b"new"):
        for key in KEYS:
            driver.put(key, value, lease=LEASE)
    with first.freeze() as frozen:
        local_snapshot = b"".join(frozen.drain())
    assert first.disk_keys is not None
    first.disk_keys.sync_to_disk(first.revision)
    restarted = StateMachine(DiskKeyStoreFactory(stores, 0))
    restarted.restore([local_snapshot])
    return restarted


@pytest.fixture
def disk_reads(machine: StateMachine, stores: MemoryKeyStoreManager) -> set[bytes]:
    """Makes the disk slow and returns the set that collects the keys read from it."""
    (disk,) = stores.stores.values()
    assert isinstance(disk, MemoryKeyStore)
    read_keys = set[bytes]()

    def record_read(disk_key: bytes) -> None:
        if machine.lock.locked():
            assert disk_key in read_keys, "a read under the lock must be cached by an earlier read without the lock"
        read_keys.add(disk_key)

    disk.has_fast_reads, disk.on_read = False, record_read
    assert machine.key_reads_may_block()
    return read_keys


@pytest.mark.parametrize("read_name", READS)
def test_read_releases_lock_for_disk_access(machine: StateMachine, disk_reads: set[bytes], read_name: str) -> None:
    read, expected = READS[read_name]
    assert read(machine) == expected
    assert disk_reads


@pytest.fixture
def deleting_driver(machine: StateMachine, monkeypatch: pytest.MonkeyPatch) -> Driver:
    """Returns a driver that is deleting most keys in steps, as it would for a million keys.

    Request it before `disk_reads`, because the deletion itself counts the keys."""
    monkeypatch.setattr(constants, "KV_SYNC_DELETE_KEYS_MAX", 1)
    monkeypatch.setattr(constants, "LINK_BULK_KEYS", 1)
    monkeypatch.setattr(mvcc, "_DELETE_STEP_KEYS_MIN", 1)
    driver = Driver(machine)
    driver.put(b"z")
    driver.delete(KEYS[1], b"l")
    assert machine.is_deleting
    return driver


def test_writes_during_large_deletion_avoid_disk_reads(deleting_driver: Driver, disk_reads: set[bytes]) -> None:
    for _ in range(len(KEYS)):
        deleting_driver.put(b"z")
    assert not disk_reads
    while deleting_driver.machine.run_deletion_step():
        pass
    assert disk_reads
    assert deleting_driver.machine.keys_count() == 2
    assert deleting_driver.get(KEYS[0]) == b"new"
