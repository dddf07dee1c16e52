"""Runs an in-memory and an on-disk state machine on the same entries and checks that their results match."""

from __future__ import annotations

from random import Random
from typing import Any
from unittest.mock import patch

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.state import bounds
from rocinante.state.command import Kind
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.kv.versions import Version
from rocinante.state.leases import encode_lease
from rocinante.state.machine import StateMachine
from rocinante.state.versions import encode_rules
from tests.unit.state.harness import Driver, content, digest
from tests.unit.state.replicated_keys import told
from tests.unit.state.requests import KINDS, Request, Requests

KEYS = [
    bytes(key, "latin1") for key in ("a", "a\0", "a\0\0", "a\0b", "a\x01", "ab", "b", "b\xff", "b\xff\xff", "\0", "z")
]
KEYS += [b"k%02d" % number for number in range(40)]


def begun(source: DiskSource) -> StateMachine:
    """Returns a state machine with an empty on-disk key store."""
    machine = StateMachine(source)
    machine.restore(content(StateMachine()))
    source.clear_up(machine.stored_keys)
    return machine


class Pair:
    """Two state machines that apply the same entries, one with its keys in memory and one with its keys on disk.

    The second one defers every deletion of more than a few keys."""

    def __init__(self, stores: Any, near_bytes_max: int, random: Random) -> None:
        """Creates both state machines. If `stores` is None, the second one also keeps its keys in memory."""
        self.random, self.requests = random, Requests(random, KEYS, [*KEYS, b"\0"])
        self.source = DiskSource(stores, near_bytes_max)
        machines = StateMachine(), StateMachine() if stores is None else begun(self.source)
        for machine in machines:
            machine.move_on(1, 1, encode_rules(3))
        self.plain, self.disk = map(Driver, machines)
        self.events: list[tuple[Any, Any]] = []
        """Pairs of events that `compare_events` has not checked yet."""

    @property
    def keys(self) -> DiskKeys:
        keys = self.disk.machine.stored_keys
        assert keys is not None
        return keys

    def both(self, act: str, *args: Any, **more: Any) -> None:
        answers = []
        for driver, at_once in ((self.plain, 1000), (self.disk, 1)):
            with patch.object(bounds, "KV_DELETE_AT_ONCE_KEYS", at_once):
                try:
                    answers.append(getattr(driver, act)(*args, **more))
                except RocinanteError as error:
                    answers.append((type(error), str(error)))
        assert answers[0] == answers[1], (act, args, more)
        if self.plain.events or self.disk.events:
            self.events.append((self.plain.events, self.disk.events))
        if self.random.random() < 0.1:
            self.look()

    def look(self) -> None:
        """Compares the events of both state machines after a delay, as a watcher would read them."""
        events, self.events = self.events, []
        assert [plain and (plain.kv, told(plain.keys)) for plain, _ in events] == [
            disk and (disk.kv, told(disk.keys)) for _, disk in events
        ]
        assert all(len(change.events) == change.count for one in events for each in one if each for change in each.kv)

    def write(self, request: Request) -> None:
        self.both("do", KINDS[type(request)], request.SerializeToString())

    def step(self) -> None:
        random, requests = self.random, self.requests
        requests.revision = self.plain.machine.revision
        key, end, lease = random.choice(KEYS), random.choice([*KEYS, b"\0", b""]), random.choice((0, 0, 5, 6))
        match random.randrange(13):
            case 0 if random.random() < 0.5:
                self.write(rpc_pb2.DeleteRangeRequest(key=key, range_end=end, prev_kv=random.random() < 0.5))
            case 1 if random.random() < 0.4:
                self.both("compact", random.randint(0, self.plain.machine.revision + 1))
            case 2 | 3:
                self.write(requests.txn())
            case 4:
                self.both("do", Kind.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=lease).SerializeToString())
            case 5:
                grant = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=60)
                self.both("do", Kind.LEASE_GRANT, encode_lease(0, grant.SerializeToString()))
            case _:
                put = requests.put()
                put.lease = 0 if put.ignore_lease else lease
                self.write(put)
        if self.disk.machine.stored_keys is not None:
            for _ in range(random.choice((0, 0, 1, 5))):
                self.keys.backlog.write_some()
            if random.random() < 0.3:
                self.keys.sweep_some()
        for _ in range(random.choice((0, 0, 0, 0, 1, 5))):
            self.disk.machine.delete_some()

    def compare(self) -> None:
        plain, disk, random = self.plain.machine, self.disk.machine, self.random
        for _ in range(6):
            request = self.requests.range()
            answers = []
            for machine in (plain, disk):
                try:
                    answers.append(machine.kv_range(request))
                except RocinanteError as error:
                    answers.append(str(error))  # type: ignore[arg-type]
            assert answers[0] == answers[1], request
        assert plain.keys_count() == disk.keys_count()
        assert [plain.lease(lease, keys=True) for lease in (5, 6)] == [disk.lease(lease, keys=True) for lease in (5, 6)]
        if random.random() < 0.5:
            return  # computing a digest would complete the pending deletions
        self.look()
        assert digest(plain) == digest(disk)
        assert by_revision(plain) == by_revision(disk)
        since = random.randint(max(plain.compacted_revision, 1), plain.revision)
        assert events(plain, since) == events(disk, since)


def by_revision(machine: StateMachine) -> list[tuple[bytes, Version]]:
    """Returns all retained key versions in the order in which they were written."""
    with machine.freeze() as frozen:
        found, release = frozen.in_order(frozen.located(frozen.revision, iter))
    versions = list(found.read())
    release()
    places = [(version.main, version.sub, version.value is None) for _, version in versions]
    assert (
        places
        == sorted(places)
        == [(*place, gone) for place, gone in zip(found.places, found.places.deletions, strict=True)]
    )
    return versions


def events(machine: StateMachine, since: int) -> list[tuple[int, list[tuple[int, bytes, int, int]]]]:
    """Returns the events that a watch receives, without `prev_kv`, which compaction may have removed from one of the
    two stores."""
    found = []
    while since <= machine.revision:
        page = machine.kv_events_since(since, limit=3)
        for change in page.changes:
            told = [(int(each.type), each.kv.key, each.kv.mod_revision, each.kv.version) for each in change.events]
            found.append((change.revision, told))
        since = page.next_revision
    return found
