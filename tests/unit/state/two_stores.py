"""Runs an in-memory and an on-disk state machine on the same entries and checks that their results match."""

from random import Random
from typing import Any
from unittest.mock import patch

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state import constants
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.kv.versions import Version
from rocinante.state.leases import encode_lease_grant
from rocinante.state.machine import StateMachine
from tests.unit.state.harness import Driver, snapshot_chunks, state_digest
from tests.unit.state.replicated_keys import normalize_writes
from tests.unit.state.requests import KINDS, Request, RequestGenerator

KEYS = [
    bytes(key, "latin1") for key in ("a", "a\0", "a\0\0", "a\0b", "a\x01", "ab", "b", "b\xff", "b\xff\xff", "\0", "z")
]
KEYS += [b"k%02d" % number for number in range(40)]


def new_disk_machine(source: DiskKeyStoreFactory) -> StateMachine:
    """Returns a state machine with an empty on-disk key store."""
    machine = StateMachine(source)
    machine.restore(snapshot_chunks(StateMachine()))
    source.remove_stale_stores(machine.disk_keys)
    return machine


class MachinePair:
    """Two state machines that apply the same entries, one with its keys in memory and one with its keys on disk.

    The second one defers every deletion of more than a few keys."""

    def __init__(self, stores: Any, cache_bytes_max: int, random: Random) -> None:
        """Creates both state machines. If `stores` is None, the second one also keeps its keys in memory."""
        self.random, self.requests = random, RequestGenerator(random, KEYS, [*KEYS, b"\0"])
        self.source = DiskKeyStoreFactory(stores, cache_bytes_max)
        machines = StateMachine(), StateMachine() if stores is None else new_disk_machine(self.source)
        for machine in machines:
            machine.upgrade_cluster_version(1, 1, encode_cluster_version(3))
        self.memory, self.disk = map(Driver, machines)
        self.events: list[tuple[Any, Any]] = []
        """Pairs of events that `compare_events` has not checked yet."""

    @property
    def keys(self) -> DiskBackend:
        keys = self.disk.machine.disk_keys
        assert keys is not None
        return keys

    def call_both(self, method: str, *args: Any, **kwargs: Any) -> None:
        results = []
        for driver, sync_delete_max in ((self.memory, 1000), (self.disk, 1)):
            with patch.object(constants, "KV_SYNC_DELETE_KEYS_MAX", sync_delete_max):
                try:
                    results.append(getattr(driver, method)(*args, **kwargs))
                except RocinanteError as error:
                    results.append((type(error), str(error)))
        assert results[0] == results[1], (method, args, kwargs)
        if self.memory.events or self.disk.events:
            self.events.append((self.memory.events, self.disk.events))
        if self.random.random() < 0.1:
            self.compare_events()

    def compare_events(self) -> None:
        """Compares the events of both state machines after a delay, as a watcher would read them."""
        events, self.events = self.events, []
        assert [memory and (memory.kv, normalize_writes(memory.keys)) for memory, _ in events] == [
            disk and (disk.kv, normalize_writes(disk.keys)) for _, disk in events
        ]
        assert all(
            len(change.events) == change.count
            for event_pair in events
            for applied in event_pair
            if applied
            for change in applied.kv
        )

    def write(self, request: Request) -> None:
        self.call_both("do", KINDS[type(request)], request.SerializeToString())

    def step(self) -> None:
        random, requests = self.random, self.requests
        requests.revision = self.memory.machine.revision
        key, end, lease = random.choice(KEYS), random.choice([*KEYS, b"\0", b""]), random.choice((0, 0, 5, 6))
        match random.randrange(13):
            case 0 if random.random() < 0.5:
                self.write(rpc_pb2.DeleteRangeRequest(key=key, range_end=end, prev_kv=random.random() < 0.5))
            case 1 if random.random() < 0.4:
                self.call_both("compact", random.randint(0, self.memory.machine.revision + 1))
            case 2 | 3:
                self.write(requests.txn())
            case 4:
                self.call_both("do", CommandKind.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=lease).SerializeToString())
            case 5:
                grant = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=60)
                self.call_both("do", CommandKind.LEASE_GRANT, encode_lease_grant(0, grant.SerializeToString()))
            case _:
                put = requests.put()
                put.lease = 0 if put.ignore_lease else lease
                self.write(put)
        if self.disk.machine.disk_keys is not None:
            for _ in range(random.choice((0, 0, 1, 5))):
                self.keys.flush_queue.flush_step()
            if random.random() < 0.3:
                self.keys.compact_step()
        for _ in range(random.choice((0, 0, 0, 0, 1, 5))):
            self.disk.machine.run_deletion_step()

    def compare(self) -> None:
        memory, disk, random = self.memory.machine, self.disk.machine, self.random
        for _ in range(6):
            request = self.requests.range()
            results = []
            for machine in (memory, disk):
                try:
                    results.append(machine.kv_range(request))
                except RocinanteError as error:
                    results.append(str(error))  # type: ignore[arg-type]
            assert results[0] == results[1], request
        assert memory.keys_count() == disk.keys_count()
        assert [memory.get_lease(lease, keys=True) for lease in (5, 6)] == [
            disk.get_lease(lease, keys=True) for lease in (5, 6)
        ]
        if random.random() < 0.5:
            return  # computing a digest would complete the pending deletions
        self.compare_events()
        assert state_digest(memory) == state_digest(disk)
        assert versions_in_write_order(memory) == versions_in_write_order(disk)
        since = random.randint(max(memory.compacted_revision, 1), memory.revision)
        assert read_events(memory, since) == read_events(disk, since)


def versions_in_write_order(machine: StateMachine) -> list[tuple[bytes, Version]]:
    """Returns all retained key versions in the order in which they were written."""
    with machine.freeze() as frozen:
        ordered, release = frozen.order_by_revision(frozen.locate_versions(frozen.revision, iter))
    versions = list(ordered.read())
    release()
    positions = [(version.main, version.sub, version.value is None) for _, version in versions]
    assert (
        positions
        == sorted(positions)
        == [
            (*position, is_deletion)
            for position, is_deletion in zip(ordered.positions, ordered.positions.is_deletion, strict=True)
        ]
    )
    return versions


def read_events(machine: StateMachine, since: int) -> list[tuple[int, list[tuple[int, bytes, int, int]]]]:
    """Returns the events that a watch receives, without `prev_kv`, which compaction may have removed from one of the
    two stores."""
    changes = []
    while since <= machine.revision:
        page = machine.kv_events_since(since, limit=3)
        for change in page.changes:
            summaries = [
                (int(event.type), event.kv.key, event.kv.mod_revision, event.kv.version) for event in change.events
            ]
            changes.append((change.revision, summaries))
        since = page.next_revision
    return changes
