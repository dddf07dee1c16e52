"""Tests for large deletions of replicated keys. Their write stamps are created in steps, whose timing must not be
observable."""

from random import Random

import pytest

from rocinante.errors import OutOfRange
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import AppliedEntry, CommandKind
from rocinante.state.datacenter_links.commands import encode_incarnation, encode_replicated_prefixes
from rocinante.state.kv import mvcc
from rocinante.state.leases import encode_lease_grant
from rocinante.state.machine import StateMachine
from rocinante.state.replicated_keys.keys import DELETED_SIZE
from tests.support.seed_parameters import list_seeds
from tests.unit.state.harness import Driver, copy_machine, snapshot_chunks, state_digest
from tests.unit.state.replicated_keys import (
    PREFIX,
    Datacenter,
    KeyLink,
    drain_links,
    hub_links,
    mesh_links,
    normalize_writes,
    run_random_scenario,
)

NEVER = 1 << 30


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "LINK_BULK_KEYS", 1)
    monkeypatch.setattr(constants, "LINK_DELETE_BATCH_KEYS", 2)
    monkeypatch.setattr(constants, "KV_SYNC_DELETE_KEYS_MAX", 0)
    monkeypatch.setattr(constants, "KV_DELETE_STEP_KEYS", 1)
    monkeypatch.setattr(mvcc, "_DELETE_STEP_KEYS_MIN", 1)


class TwoNodeDatacenter(Datacenter):
    """Cluster of two nodes. One executes large deletions in steps at random times, and the other executes them
    immediately."""

    def __init__(self, name: str, rng: Random) -> None:
        self._rng = rng
        self.deferred = 0
        super().__init__(name)

    def _bootstrap(self, machine: StateMachine) -> None:
        self.twin: StateMachine | None = None
        self._applied_pairs: list[tuple[AppliedEntry, AppliedEntry]] = []
        super()._bootstrap(machine)

    def apply_entry(self, *commands: bytes) -> AppliedEntry:
        if self.twin is None:
            self.twin = copy_machine(self.machine)
        applied = super().apply_entry(*commands)
        self.deferred += self.machine.is_deleting
        constants.KV_SYNC_DELETE_KEYS_MAX = NEVER  # type: ignore[misc]  # `small_steps` restores it
        self._applied_pairs.append((applied, self.twin.apply(applied.index, 1, self.log[-1])))
        constants.KV_SYNC_DELETE_KEYS_MAX = 0  # type: ignore[misc]
        for _ in range(self._rng.choice((0, 0, 0, 1, 3))):
            self.machine.run_deletion_step()
        if self._rng.random() < 0.05:
            self.compare()
        return applied

    def compare(self) -> None:
        assert self.twin is not None
        assert state_digest(self.machine) == state_digest(self.twin) == state_digest(copy_machine(self.machine))
        for one, other in self._applied_pairs:
            assert [normalize_writes(applied.events.keys) if applied.events else None for applied in (one, other)] == [
                normalize_writes(other.events.keys) if other.events else None
            ] * 2
        self._applied_pairs = []


@pytest.mark.slow
@pytest.mark.parametrize("seed", list_seeds(40, in_ci=10))
def test_replicas_converge_regardless_of_step_timing(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "LINK_TOMBSTONES_MAX", Random(seed).choice([1, 5, 1000]))
    monkeypatch.setattr(constants, "KV_CHUNK_KEYS", 2)
    rng = Random(seed)
    datacenters = [TwoNodeDatacenter(name, rng) for name in ("dc1", "dc2", "dc3")]
    links = hub_links(*datacenters) if seed % 3 == 0 else mesh_links(*datacenters)
    run_random_scenario(datacenters, links, rng, 200)
    for datacenter in datacenters:
        datacenter.compare()
    assert sum(datacenter.deferred for datacenter in datacenters)


def put_keys(datacenter: Datacenter, keys: int = 9) -> None:
    for number in range(keys):
        datacenter.put(b"k/%d" % number, b"1")


def conflicts(datacenter: Datacenter) -> list[tuple[bytes, bytes, int]]:
    """Returns the key, the losing value and the size of the winning value of each conflict."""
    return sorted(
        (conflict.key, conflict.lost.value, conflict.won.size) for conflict in datacenter.machine.key_conflicts()
    )


def diverged_datacenters() -> tuple[Datacenter, Datacenter, list[KeyLink]]:
    """Returns two datacenters and their links. The second wrote k/3 before the first deleted all keys, and neither
    change is replicated yet."""
    one, two = Datacenter("dc1"), Datacenter("dc2")
    links = mesh_links(one, two)
    put_keys(one)
    drain_links(links)
    two.set_link_time(4000)
    two.put(b"k/3", b"older")
    one.set_link_time(5000)
    one.delete(b"k/", b"k0")
    return one, two, links


def test_remote_write_is_ordered_against_pending_deletion() -> None:
    """By timestamp, one write is older than the deletion and the other is newer. Both are concurrent with it."""
    one, two, links = diverged_datacenters()
    two.set_link_time(6000)
    two.put(b"k/4", b"newer")
    assert one.machine.is_deleting
    KeyLink(one, two).finish()
    assert one.machine.is_deleting
    assert one.get(b"k/3") is None
    assert one.get(b"k/4") == b"newer"
    drain_links(links)
    for datacenter in (one, two):
        assert datacenter.get(b"k/3") is None
        assert datacenter.get(b"k/4") == b"newer"
        assert datacenter.machine.keys_count() == 1
        assert conflicts(datacenter) == [(b"k/3", b"older", DELETED_SIZE), (b"k/4", b"", 5)]


def test_full_sync_includes_pending_deletions() -> None:
    """A disconnected datacenter wrote one of the keys, but the deletion has a later timestamp."""
    one, two, _ = diverged_datacenters()
    one.clear_history()
    assert one.machine.is_deleting
    KeyLink(two, one).finish()
    assert two.machine.keys_count() == 0
    assert conflicts(two) == [(b"k/3", b"older", DELETED_SIZE)]


def test_datacenters_converge_after_evicting_tombstone_with_clock_skew(monkeypatch: pytest.MonkeyPatch) -> None:
    """A key was written with a clock that was ahead, so its deletion has an even later timestamp."""
    monkeypatch.setattr(constants, "LINK_TOMBSTONES_MAX", 2)
    one, two, offline = datacenters = [Datacenter(name) for name in ("dc1", "dc2", "dc3")]
    links = mesh_links(*datacenters)
    two.set_link_time(9000)
    two.put(b"k/3", b"by a clock that is ahead")
    put_keys(one, 3)
    KeyLink(one, two).finish()
    KeyLink(two, one).finish()
    one.set_link_time(1000)
    one.delete(b"k/", b"k0")
    KeyLink(two, one).finish()
    for _ in range(2):
        put_keys(one, 3)
        one.delete(b"k/", b"k0")
    offline.set_link_time(5000)
    offline.put(b"k/3", b"of one that knew nothing")
    KeyLink(one, offline).finish()
    KeyLink(two, offline).finish()
    drain_links(links)
    values = {datacenter.get(b"k/3") for datacenter in datacenters}
    assert values == {b"of one that knew nothing"}, "not every datacenter still has the tombstone"


@pytest.mark.parametrize("kind", [CommandKind.LINK_INCARNATION, CommandKind.LINK_KEYS])
def test_replicas_match_if_incarnation_or_prefixes_change_during_deletion(kind: CommandKind) -> None:
    """The twin node executed the deletion immediately."""
    datacenter = TwoNodeDatacenter("dc1", Random(2))
    put_keys(datacenter)
    datacenter.machine._state.tables.links.incarnation = 0
    assert datacenter.twin is not None
    datacenter.twin._state.tables.links.incarnation = 0
    datacenter.delete(b"k/", b"k0")
    assert datacenter.machine.is_deleting
    if kind is CommandKind.LINK_KEYS:
        datacenter.replicate_prefixes(b"k/3", b"l")
    else:
        datacenter.do(kind, encode_incarnation(77))
    datacenter.compare()


def test_lease_revocation_deletes_keys_incrementally_and_replicates() -> None:
    one, two = Datacenter("dc1"), Datacenter("dc2")
    links = mesh_links(one, two)
    one.do(CommandKind.LEASE_GRANT, encode_lease_grant(0, rpc_pb2.LeaseGrantRequest(ID=7, TTL=60).SerializeToString()))
    for number in range(10):
        one.put(b"k/%d" % number, b"1", lease=number % 2 * 7)
    drain_links(links)
    assert two.machine.keys_count() == 10
    one.do(CommandKind.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=7).SerializeToString())
    assert one.machine.is_deleting
    drain_links(links)
    assert sorted(two.keys()) == [b"k/%d" % number for number in range(0, 10, 2)]


def test_old_bulk_tombstones_are_evicted_beyond_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "LINK_TOMBSTONES_MAX", 10)
    datacenter = Datacenter("dc1")
    bulk_counts = []
    for _ in range(5):
        put_keys(datacenter)
        datacenter.delete(b"k/", b"k0")
        bulk_counts.append(
            [bulk.count for bulk in datacenter.machine._state.replicated_keys.prefix_states[PREFIX].bulk_tombstones]
        )
    assert bulk_counts == [[9], [9, 9], [9, 9], [9, 9], [9, 9]]


def test_snapshot_restore_aborts_deletion_export() -> None:
    datacenter = Datacenter("dc1")
    put_keys(datacenter)
    datacenter.delete(b"k/", b"k0")
    (writes,) = datacenter.history[-1].keys
    assert writes.deferred is not None
    parts = writes.deferred.iter_batches(2)
    next(parts)
    datacenter.machine.restore(snapshot_chunks(StateMachine()))
    with pytest.raises(OutOfRange):
        list(parts)


def test_cluster_version_2_writes_per_key_tombstones_synchronously() -> None:
    """This matches the behavior of nodes that run an older release."""
    digests = []
    for sync_delete_max in (0, NEVER):
        constants.KV_SYNC_DELETE_KEYS_MAX = sync_delete_max  # type: ignore[misc]  # `small_steps` restores it
        driver = Driver()
        driver.machine.upgrade_cluster_version(next(driver._indexes), 1, encode_cluster_version(2))
        driver.do(CommandKind.LINK_KEYS, encode_replicated_prefixes("dc1", (PREFIX,)))
        for number in range(6):
            driver.put(b"k/%d" % number)
        driver.delete(b"k/", b"k0")
        assert not driver.machine.is_deleting
        region = driver.machine._state.replicated_keys.prefix_states[PREFIX]
        assert (len(region.tombstones), region.bulk_tombstones) == (6, [])
        digests.append(state_digest(driver.machine))
    assert digests[0] == digests[1]
