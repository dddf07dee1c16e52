"""Direct tests of the rules for replicated keys in docs/internals/links.md. test_replicated_keys.py has the others."""

from unittest.mock import Mock, patch

from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import link_pb2
from rocinante.server.api.grpc.link_source_changes import ChangeCollector
from rocinante.state import constants
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkSetAction,
    LinkSourceState,
    encode_incarnation,
    encode_key_changes,
    encode_key_expiry,
    encode_link_action,
    encode_replicated_prefixes,
)
from rocinante.state.datacenter_links.recovery import encode_link_rewind
from rocinante.state.leases import UptimeProposal, encode_lease_grant, encode_lease_ids, encode_uptime
from rocinante.state.replicated_keys.writes import ReplicatedKeyFrame
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.replication_history import EpochPosition, ReplicaInfo
from tests.unit.state.harness import copy_machine, snapshot_chunks, state_digest
from tests.unit.state.link_helpers import Cluster, import_changes
from tests.unit.state.replicated_keys import PREFIX, Datacenter, KeyLink, drain_links, mesh_links
from tests.unit.state.stick_helpers import new_driver

LEASE = 7
LOCK = {b"k/lock": b"held"}
REPAIR = LinkSourceState(key_ceiling_bytes=1 << 40, is_repair=True)


def make_pair() -> tuple[Datacenter, Datacenter]:
    return Datacenter("dc1"), Datacenter("dc2")


def connect(*sites: Datacenter) -> None:
    drain_links(mesh_links(*sites))


def resync(subscriber: Datacenter, source: Datacenter, source_state: LinkSourceState | None = None) -> None:
    subscriber.do(CommandKind.LINK_SET, encode_link_action(source.name, LinkSetAction.RESYNC))
    KeyLink(subscriber, source, source_state=source_state).finish()


def grant(site: Datacenter) -> None:
    request = rpc_pb2.LeaseGrantRequest(ID=LEASE, TTL=4)
    site.do(CommandKind.LEASE_GRANT, encode_lease_grant(0, request.SerializeToString()))


def acquire_lock(site: Datacenter) -> None:
    grant(site)
    site.put(b"k/lock", b"held", lease=LEASE)


def pass_time(site: Datacenter, seconds: int) -> None:
    for elapsed_ms in (0, seconds * 1000):
        proposal = UptimeProposal(1, site.machine.position.index, site.machine.uptime_ms + elapsed_ms)
        site.do(CommandKind.UPTIME, encode_uptime(proposal, site.machine.list_leases()))


def list_frames(site: Datacenter) -> list[ReplicatedKeyFrame]:
    reader = site.machine.start_key_export(PREFIX)
    return [chunk.frame for chunk in iter(lambda: site.machine.next_key_chunk(reader), None)]


# --- conflicts and tombstones


def test_overwrite_is_stamped_after_write_from_faster_clock() -> None:
    one, two = make_pair()
    one.set_link_time(9_000)
    one.put(b"k/a", b"1")
    connect(one, two)
    two.put(b"k/a", b"2")
    assert list_frames(two)[0].entries[0].stamp.ms == 9_001


def test_tombstone_defeats_earlier_concurrent_write_in_full_sync() -> None:
    one, two = make_pair()
    one.set_link_time(2_000)
    two.set_link_time(1_000)
    for site in (one, two):
        site.put(b"k/a", b"1")
    one.delete(b"k/a")
    resync(two, one)
    assert two.keys() == {}


def test_deletion_outlasts_its_tombstone() -> None:
    one, two = make_pair()
    one.put(b"k/a", b"1")
    two.put(b"k/b", b"2")
    connect(one, two)
    with patch.object(constants, "LINK_TOMBSTONES_MAX", 0):
        one.delete(b"k/", b"k0")
    resync(one, two)
    assert one.keys() == {}
    resync(two, one)
    assert two.keys() == {}


def test_write_older_than_discarded_tombstone_wins_everywhere() -> None:
    one, two = make_pair()
    connect(one, two)
    one.set_link_time(2_000)
    two.set_link_time(1_000)
    for site in (one, two):
        site.put(b"k/a", site.name.encode())
    with patch.object(constants, "LINK_TOMBSTONES_MAX", 0):
        one.delete(b"k/a")
    connect(one, two)
    assert one.keys() == two.keys() == {b"k/a": b"dc2"}


# --- recovery


def test_restored_datacenter_remembers_deletion_without_tombstone() -> None:
    one, two = make_pair()
    one.put(b"k/a", b"1")
    connect(one, two)
    with patch.object(constants, "LINK_TOMBSTONES_MAX", 0):
        one.delete(b"k/a")
    one.restore(snapshot_chunks(one.machine))
    resync(one, two)
    assert one.keys() == {}


def test_live_link_returns_writes_of_earlier_incarnation() -> None:
    one, two = make_pair()
    one.put(b"k/lost", b"1")
    KeyLink(two, one).finish()
    one.wipe()
    one.put(b"k/new", b"1")
    KeyLink(two, one).finish()
    request = link_pb2.PullRequest(origin="dc2", datacenter="dc1", incarnation=one.machine.incarnation)
    watch = Mock(get=Mock(side_effect=[*two.history, None]))
    batch = ChangeCollector(request, is_owner=True).collect(watch, 0, with_keys=True, new_writes_only=False)
    assert [entry.key for writes in batch.keys for entry in writes.entries] == [b"k/lost"]


def roll_back() -> tuple[Datacenter, Datacenter]:
    """Rolls dc1's disk back, writes a key with a reused sequence number, and recovers from dc2."""
    one, two = make_pair()
    one.do(CommandKind.LINK_EPOCH, encode_incarnation(1 << 50))
    connect(one, two)
    disk = copy_machine(one.machine)
    one.put(b"k/replaced", b"1")
    one.put(b"k/lost", b"1")
    connect(one, two)
    two.put(b"k/replaced", b"2")
    replica = ReplicaInfo((EpochPosition(1 << 50, one.machine.position.index + 100),))
    disk.apply(disk.position.index + 1, 2, b"")  # the restart ends the epoch
    Cluster.__init__(one, disk)
    acquire_lock(one)
    one.put(b"k/new", b"3")
    assert one.do(CommandKind.LINK_REWIND, encode_link_rewind(1 << 51, replica)) == 1
    for part, changes in enumerate((b"", encode_key_changes(list_frames(two))), 1):
        source_state = LinkSourceState(replica=replica)
        assert import_changes(one, changes, LinkPosition(1, 1, part), origin="dc1@dc2", source_state=source_state) == 1
    return one, two


def test_rolled_back_datacenter_keeps_lost_replaced_and_new_keys() -> None:
    one, two = roll_back()
    expected = {b"k/replaced": b"2", b"k/lost": b"1", b"k/new": b"3", **LOCK}
    assert one.keys() == expected
    connect(one, two)
    assert one.keys() == two.keys() == expected
    assert [leases[b"k/lock"].ttl_s for leases in two.machine.scan_leased_keys("dc1")] == [4]


# --- leases


def test_wiped_datacenter_restores_lease_and_expires_its_key() -> None:
    one, two = make_pair()
    acquire_lock(one)
    connect(one, two)
    two.restore(snapshot_chunks(two.machine))
    one.wipe()
    connect(one, two)
    pass_time(one, 3)
    assert one.keys() == LOCK
    pass_time(one, 1)
    connect(one, two)
    assert one.keys() == two.keys() == {}


def test_key_stays_everywhere_while_its_restored_lease_is_kept_alive() -> None:
    one, two = make_pair()
    grant(one)
    backup = snapshot_chunks(one.machine)
    one.put(b"k/lock", b"held", lease=LEASE)
    connect(one, two)
    one.restore(backup)
    for _ in range(3):
        connect(one, two)
        assert one.do(CommandKind.LEASE_KEEP, encode_lease_ids(0, [LEASE])) == 1
        pass_time(one, 3)
        pass_time(two, 3_600)
        assert one.keys() == two.keys() == LOCK
    pass_time(one, 1)
    assert one.keys() == {}


def test_restored_key_with_equal_value_gets_its_later_lease() -> None:
    one, two = make_pair()
    one.put(b"k/lock", b"held")
    backup = snapshot_chunks(one.machine)
    acquire_lock(one)
    connect(one, two)
    one.restore(backup)
    connect(one, two)
    pass_time(one, 4)
    assert one.keys() == {}


def test_remote_write_of_equal_value_detaches_key_from_local_lease() -> None:
    one, two = make_pair()
    for site in (one, two):
        acquire_lock(site)
        connect(one, two)
    pass_time(one, 4)
    connect(one, two)
    assert one.keys() == two.keys() == LOCK


def test_lease_arrives_after_copy_without_it() -> None:
    """Imports from before cluster version 6 have no leases."""
    one, two = make_pair()
    acquire_lock(one)
    connect(one, two)
    one.wipe()
    frames = [
        frame._replace(entries=[entry._replace(stamp=entry.stamp._replace(lease=None)) for entry in frame.entries])
        for frame in list_frames(two)
    ]
    import_changes(one, encode_key_changes(frames), origin="old")
    assert (one.keys(), one.machine.list_leases()) == (LOCK, [])
    connect(one, two)
    pass_time(one, 4)
    assert one.keys() == {}


def test_cluster_version_5_rejects_frame_with_lease() -> None:
    one = Datacenter("dc1")
    acquire_lock(one)
    old = new_driver(cluster_version=5)
    old.do(CommandKind.LINK_KEYS, encode_replicated_prefixes("dc2", [PREFIX]))
    import_changes(old, encode_key_changes(list_frames(one)))
    assert (old.machine.imports["dc1"].rejected, old.machine.keys_count()) == (1, 0)


def test_retirement_expires_only_keys_that_still_have_its_leases() -> None:
    one, two = make_pair()
    three = Datacenter("dc3")
    acquire_lock(one)
    one.put(b"k/moved", b"1", lease=LEASE)
    one.put(b"k/permanent", b"1")
    connect(one, two, three)
    two.put(b"k/moved", b"2")
    assert two.do(CommandKind.LINK_EXPIRE_KEYS, encode_key_expiry("dc1", [*two.keys(), b"k/none", b"other"])) == 1
    connect(two, three)
    assert two.keys() == three.keys() == {b"k/moved": b"2", b"k/permanent": b"1"}


def test_imported_key_expires_after_its_prefix_is_removed() -> None:
    one, two = make_pair()
    acquire_lock(one)
    one.put(b"k/permanent", b"1")
    connect(one, two)
    two.replicate_prefixes()
    pass_time(two, 3)
    assert two.keys() == one.keys()
    pass_time(two, 1)
    assert list(two.keys()) == [b"k/permanent"]


def test_live_lease_defeats_expiry_by_another_datacenter() -> None:
    one, two = make_pair()
    acquire_lock(one)
    connect(one, two)
    revision = one.machine.revision
    assert two.do(CommandKind.LINK_EXPIRE_KEYS, encode_key_expiry("dc1", LOCK)) == 1
    connect(one, two)
    assert (two.keys(), one.machine.revision) == (LOCK, revision)
    assert [leases[b"k/lock"].ttl_s for leases in two.machine.scan_leased_keys("dc1")] == [4]
    two.delete(b"k/lock")
    connect(one, two)
    assert one.keys() == {}, "a client may still delete it"


# --- capacity


def test_full_store_skips_puts_applies_deletions_and_catches_up() -> None:
    one, two = make_pair()
    one.put(b"k/old", b"1")
    connect(one, two)
    for key in (b"k/a", b"k/b"):
        one.put(key, bytes(1_000))
    KeyLink(two, one, source_state=LinkSourceState(key_ceiling_bytes=2_000)).finish()
    one.delete(b"k/old")
    KeyLink(two, one, source_state=LinkSourceState(key_ceiling_bytes=0)).finish()
    assert list(two.keys()) == [b"k/a"]
    restarted = copy_machine(two.machine)
    assert restarted.imports["dc1"].skipped_key_bytes == restarted.imported_key_bytes == 1_203
    assert state_digest(restarted) == state_digest(two.machine)
    resync(one, two)
    assert list(one.keys()) == [b"k/a", b"k/b"], "a skipped key is not a deleted one"
    two.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.RESYNC))
    KeyLink(two, one).step()
    assert copy_machine(two.machine).imports["dc1"].lacks_data, "a hub reports this until the sync is complete"
    resync(two, one)
    assert two.keys() == one.keys()
    assert not two.machine.imports["dc1"].lacks_data


def test_full_store_skips_all_puts_of_transaction() -> None:
    one, two = make_pair()
    connect(one, two)
    one.replace(puts=[b"k/a", b"k/b"])
    KeyLink(two, one, source_state=LinkSourceState(key_ceiling_bytes=300)).finish()
    assert two.keys() == {}


# --- repair


def test_repair_restores_missing_key_and_writers_value() -> None:
    one, two = make_pair()
    for key in (b"k/changed", b"k/missing", b"k/deleted"):
        one.put(key, b"1")
    connect(one, two)
    two.delete(b"k/deleted")
    store = two.machine._state.store
    store.put(b"k/changed", b"corrupt", 0)
    store.delete_if_present([b"k/missing"])
    store.commit()
    for subscriber, source in ((one, two), (two, one)):
        resync(subscriber, source, REPAIR)
        assert subscriber.keys() == {b"k/changed": b"1", b"k/missing": b"1"}
