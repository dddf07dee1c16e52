"""Tests that replicated keys converge across three datacenters, in any order of events."""

import random
import struct

import pytest

from rocinante import limits
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import KEYS_KIND, encode_key_changes, encode_replicated_prefixes
from rocinante.state.leases import UptimeProposal, encode_lease_grant, encode_uptime
from rocinante.state.machine import StateMachine
from rocinante.state.replicated_keys.keys import ConflictingWrite
from rocinante.state.replicated_keys.writes import (
    ReplicatedKeyEntry,
    ReplicatedKeyFrame,
    ReplicatedKeyFrameKind,
    VersionStamp,
    encode_key_frame,
)
from tests.unit.state.harness import Driver, copy_machine, snapshot_chunks, state_digest
from tests.unit.state.link_helpers import flow, import_changes, put
from tests.unit.state.replicated_keys import (
    PREFIX,
    Datacenter,
    KeyLink,
    drain_links,
    hub_links,
    mesh_links,
    run_random_scenario,
)


def three_datacenters() -> tuple[Datacenter, Datacenter, Datacenter]:
    return Datacenter("dc1"), Datacenter("dc2"), Datacenter("dc3")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_three_datacenters_converge(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs random writes, deletions, clock changes, disconnects and outages, with a low limit on tombstones."""
    monkeypatch.setattr(constants, "LINK_TOMBSTONES_MAX", random.Random(seed).choice([1, 3, 1000]))
    monkeypatch.setattr(constants, "KV_CHUNK_KEYS", 2)
    rng = random.Random(seed)
    datacenters = three_datacenters()
    links = hub_links(*datacenters) if seed % 3 == 0 else mesh_links(*datacenters)
    run_random_scenario(datacenters, links, rng, 150)
    for datacenter in datacenters:
        assert state_digest(copy_machine(datacenter.machine)) == state_digest(datacenter.machine)


def test_concurrent_writes_record_conflict_with_both_values() -> None:
    one, two, three = datacenters = three_datacenters()
    links = mesh_links(*datacenters)
    one.put(b"k/a", b"first")
    drain_links(links)
    one.set_link_time(5000)
    two.set_link_time(5001)
    one.put(b"k/a", b"one")
    two.put(b"k/a", b"two" * 1000)
    three.put(b"elsewhere", b"stays")
    drain_links(links)
    for datacenter in datacenters:
        assert datacenter.keys() == {b"k/a": b"two" * 1000} | ({b"elsewhere": b"stays"} if datacenter is three else {})
        (conflict,) = datacenter.machine.key_conflicts()
        assert (conflict.key, conflict.lost) == (b"k/a", ConflictingWrite("dc1", 5000, b"one", 3))
        assert conflict.won == ConflictingWrite("dc2", 5001, (b"two" * 1000)[:1024], 3000)
        assert sum(datacenter.machine.key_conflict_counts.values()) == 1
    one.put(b"k/a", b"third")  # this write has seen both
    drain_links(links)
    assert [len(datacenter.machine.key_conflicts()) for datacenter in datacenters] == [1, 1, 1]


@pytest.mark.parametrize(("at_ms", "remaining"), [(5001, {b"k/a": b"two"}), (4999, {})])
def test_lease_expiry_keeps_later_remote_write(at_ms: int, remaining: dict[bytes, bytes]) -> None:
    """The remote write happens while the link is down. An earlier one is lost, as it would be without the lease."""
    one, two = Datacenter("dc1"), Datacenter("dc2")
    one.set_link_time(5000)
    two.set_link_time(at_ms)
    one.do(CommandKind.LEASE_GRANT, encode_lease_grant(0, rpc_pb2.LeaseGrantRequest(ID=7, TTL=4).SerializeToString()))
    one.put(b"k/a", b"one", lease=7)
    two.put(b"k/a", b"two")
    one.set_link_time(9000)
    for uptime_ms in (1_000, 10_000):
        one.do(CommandKind.UPTIME, encode_uptime(UptimeProposal(1, one.machine.position.index, uptime_ms), [7]))
    assert not one.keys()
    drain_links(mesh_links(one, two))
    assert one.keys() == two.keys() == remaining


def test_simultaneous_writes_resolve_by_datacenter_name() -> None:
    one, two, three = datacenters = three_datacenters()
    for datacenter in datacenters:
        datacenter.set_link_time(7000)
        datacenter.put(b"k/a", datacenter.name.encode())
        datacenter.put(b"k/same", b"same")
    drain_links(mesh_links(*datacenters))
    assert one.keys() == two.keys() == three.keys() == {b"k/a": b"dc3", b"k/same": b"same"}
    assert {conflict.key for conflict in one.machine.key_conflicts()} == {b"k/a"}


def test_causal_overwrite_wins_despite_clock_skew() -> None:
    one, two, _ = datacenters = three_datacenters()
    links = mesh_links(*datacenters)
    one.set_link_time(9_000_000)
    one.put(b"k/a", b"by a clock that is ahead")
    drain_links(links)
    two.set_link_time(1000)
    two.put(b"k/a", b"later")
    two.delete(b"k/a")
    two.put(b"k/a", b"last")
    drain_links(links)
    assert [datacenter.keys() for datacenter in datacenters] == [{b"k/a": b"last"}] * 3
    two.delete(b"k/a")
    drain_links(links)
    assert [datacenter.keys() for datacenter in datacenters] == [{}] * 3
    assert not one.machine.key_conflicts()


def test_rewrite_wins_over_deletion_inferred_from_sync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The key is deleted during the full sync of another origin. The datacenter that deletes it has a clock that is
    ahead."""
    monkeypatch.setattr(constants, "KV_CHUNK_KEYS", 2)
    one, middle, other = datacenters = three_datacenters()
    links = hub_links(*datacenters)
    for name in (b"k/0", b"k/1", b"k/2"):
        one.put(name, b"1")
    drain_links(links)
    remaining = {b"k/0": b"1", b"k/1": b"1"}
    middle.put(b"elsewhere", b"1")
    middle.clear_history()
    relay_link = KeyLink(other, middle, one.name)
    assert relay_link.step()
    middle.set_link_time(9_000_000)
    middle.delete(b"k/2")
    relay_link.finish()
    assert (relay_link.full_syncs, other.keys()) == (1, remaining)
    other.set_link_time(1000)
    other.put(b"k/2", b"again")
    drain_links(links)
    for datacenter in datacenters:
        assert {key: value for key, value in datacenter.keys().items() if key != b"elsewhere"} == {
            **remaining, b"k/2": b"again",
        }  # fmt: skip


@pytest.mark.parametrize("tombstones_max", [0, 1, 1000])
def test_deleted_keys_stay_deleted_after_long_outage(tombstones_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if the tombstones were evicted and the offline datacenter has written since."""
    monkeypatch.setattr(constants, "LINK_TOMBSTONES_MAX", tombstones_max)
    one, two, offline = datacenters = three_datacenters()
    links = mesh_links(*datacenters)
    for number in range(20):
        datacenters[number % 3].put(b"k/%d" % number, b"1")
    drain_links(links)
    connected_links = [link for link in links if offline not in (link.local, link.remote)]
    for datacenter in datacenters:
        datacenter.set_link_time(100_000)
    offline.put(b"k/new", b"while it was away")
    offline.put(b"k/3", b"changed there")
    for number in range(0, 20, 2):
        datacenters[number % 4 // 2].delete(b"k/%d" % number)
        drain_links(connected_links)
    for datacenter in datacenters:
        datacenter.clear_history()
    drain_links(links)
    remaining = {b"k/%d" % number: b"1" for number in range(1, 20, 2)}
    assert (
        one.keys()
        == two.keys()
        == offline.keys()
        == {**remaining, b"k/3": b"changed there", b"k/new": b"while it was away"}
    )


def test_sync_from_wiped_or_partly_synced_datacenter_deletes_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "KV_CHUNK_KEYS", 2)
    one, two, _ = datacenters = three_datacenters()
    links = mesh_links(*datacenters)
    for number in range(10):
        one.put(b"k/%d" % number, b"1")
    drain_links(links)
    before = one.keys()
    two.wipe()
    for link in links:
        link.disconnect()
    to_one = next(link for link in links if (link.local, link.remote) == (one, two))
    to_one.finish()
    assert one.keys() == before
    one.clear_history()
    to_two = next(link for link in links if (link.local, link.remote) == (two, one))
    for _ in range(3):
        assert to_two.step()
    to_two.disconnect()
    assert 0 < len(two.keys()) < 10
    to_one.finish()
    assert one.keys() == before
    drain_links(links)
    assert two.keys() == one.keys() == before


def test_restored_datacenter_recovers_newer_writes() -> None:
    one, two, _ = datacenters = three_datacenters()
    links = mesh_links(*datacenters)
    one.put(b"k/old", b"1")
    one.put(b"k/changed", b"1")
    backup = snapshot_chunks(one.machine)
    one.put(b"k/changed", b"2")
    one.put(b"k/new", b"2")
    one.delete(b"k/old")
    drain_links(links)
    one.restore(backup)
    for link in links:
        link.disconnect()
    drain_links(links)
    assert one.keys() == two.keys() == {b"k/changed": b"2", b"k/new": b"2"}


def test_backup_without_incarnation_replicates_after_restore() -> None:
    one, two, _ = datacenters = three_datacenters()
    early_driver = Driver(StateMachine())
    early_driver.machine.upgrade_cluster_version(
        next(early_driver._indexes), 1, encode_cluster_version(LATEST_CLUSTER_VERSION.number)
    )
    early_driver.do(CommandKind.LINK_KEYS, encode_replicated_prefixes(one.name, (PREFIX,)))
    early_driver.put(b"k/young", b"1")
    one.restore(snapshot_chunks(early_driver.machine))
    drain_links(mesh_links(*datacenters))
    assert one.keys() == two.keys() == {b"k/young": b"1"}


def test_transaction_replicates_as_single_revision() -> None:
    one, two, _ = three_datacenters()
    link = KeyLink(two, one)
    link.finish()
    request = rpc_pb2.TxnRequest()
    for key in (b"k/a", b"other/b", b"k/c"):
        request.success.add().request_put.CopyFrom(rpc_pb2.PutRequest(key=key, value=b"1"))
    one.txn(request)
    revision = two.machine.revision
    link.finish()
    assert two.machine.revision == revision + 1
    (change,) = two.machine.kv_events_since(revision + 1).changes
    assert [event.kv.key for event in change.events] == [b"k/a", b"k/c"]


@pytest.mark.slow
def test_unreplicated_keys_are_deleted_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same transaction may put a replicated key. Replicated keys are deleted immediately, since each needs a write
    stamp."""
    monkeypatch.setattr(constants, "KV_SYNC_DELETE_KEYS_MAX", 20)
    one, two, _ = three_datacenters()
    link = KeyLink(two, one)
    link.finish()
    for number in range(200):
        one.put(b"here/%03d" % number)
        one.put(b"k/%03d" % number)
    request = rpc_pb2.TxnRequest()
    delete = request.success.add().request_delete_range
    delete.key, delete.range_end = b"here/", b"here0"
    request.success.add().request_put.key = b"k/last"
    one.txn(request)
    one.put(b"k/later")
    link.finish()
    pending_flags = [one.machine.is_deleting]
    assert one.machine.keys_count() == two.machine.keys_count() == 202
    one.delete(b"a", b"k/15")
    pending_flags.append(one.machine.is_deleting)
    assert pending_flags == [True, False]
    link.finish()
    assert one.keys() == two.keys()
    assert len(one.keys()) == 52


def test_write_through_hub_arrives_once() -> None:
    one, middle, other = datacenters = three_datacenters()
    links = hub_links(*datacenters)
    drain_links(links)
    revisions = [datacenter.machine.revision for datacenter in datacenters]
    for number in range(10):
        datacenters[number % 3].put(b"k/%d" % number, b"1")
        drain_links(links)
    assert one.keys() == middle.keys() == other.keys()
    final_revisions = [datacenter.machine.revision for datacenter in datacenters]
    assert final_revisions == [revision + 10 for revision in revisions]


def test_prefix_change_resyncs_and_keeps_existing_keys() -> None:
    one, two, _ = three_datacenters()
    links = mesh_links(one, two)
    one.put(b"k/a", b"1")
    one.put(b"more/a", b"1")
    drain_links(links)
    one.replicate_prefixes(b"k/", b"more/")
    drain_links(links)
    assert two.keys() == {b"k/a": b"1"}
    two.replicate_prefixes(b"k/", b"more/")
    drain_links(links)
    assert two.keys() == one.keys() == {b"k/a": b"1", b"more/a": b"1"}
    one.replicate_prefixes()
    one.put(b"k/a", b"2")
    drain_links(links)
    assert two.keys()[b"k/a"] == b"1"


def test_invalid_frames_are_counted_and_ignored() -> None:
    datacenter = Datacenter("dc1")
    datacenter.put(b"k/a", b"1")
    stamp = VersionStamp(5, 7, 1)
    names = {7: "dc2"}
    good = ReplicatedKeyEntry(b"k/b", stamp, b"1")
    invalid = [
        good._replace(value=bytes(datacenter.machine.cluster_version.value_bytes_max + 1)),
        good._replace(key=b"k/" + bytes(limits.KEY_BYTES_MAX)),
        good._replace(key=b"outside"),
    ]
    encoded = encode_key_frame(ReplicatedKeyFrame(ReplicatedKeyFrameKind.WRITES, b"k/", [good], names))
    corrupt = [
        b"",
        encoded[:-3],
        encoded[:20],
        b"\x09" + encoded[1:],
        encode_key_frame(ReplicatedKeyFrame(ReplicatedKeyFrameKind.WRITES, b"k/", [good])),
        encode_key_frame(
            ReplicatedKeyFrame(
                ReplicatedKeyFrameKind.WRITES, b"k/", [good._replace(stamp=stamp._replace(ms=1 << 63))], names
            )
        ),
        encode_key_frame(
            ReplicatedKeyFrame(ReplicatedKeyFrameKind.LISTING, b"k/", [], names, {7: 1 << 63}, first=b"", stop=b"\0")
        ),
    ]
    changes = encode_key_changes([ReplicatedKeyFrame(ReplicatedKeyFrameKind.WRITES, b"k/", invalid, names)])
    changes += b"".join(struct.pack(">BI", KEYS_KIND, len(content)) + content for content in corrupt)
    assert import_changes(datacenter, changes, origin="dc2") == 1
    assert datacenter.machine.imports["dc2"].rejected == len(invalid) + len(corrupt)
    assert datacenter.keys() == {b"k/a": b"1"}
    assert state_digest(copy_machine(datacenter.machine)) == state_digest(datacenter.machine)


def test_fuzzed_frames_never_crash_node() -> None:
    datacenter = Datacenter("dc1")
    datacenter.put(b"k/a", b"1")
    entries = [
        ReplicatedKeyEntry(b"k/%d" % number, VersionStamp(number, 7, number + 1, ((8, 3),)), b"x")
        for number in range(4)
    ]
    encoded = encode_key_frame(
        ReplicatedKeyFrame(ReplicatedKeyFrameKind.LISTING, b"k/", entries, {7: "dc2"}, {7: 5}, 3, b"k/", b"k0")
    )
    rng = random.Random(1)
    for _ in range(400):
        content = bytearray(encoded)
        for _ in range(rng.randrange(1, 4)):
            content[rng.randrange(len(content))] = rng.randrange(256)
        changes = struct.pack(">BI", KEYS_KIND, len(content)) + content
        assert import_changes(datacenter, changes, origin="dc2") == 1
    assert state_digest(copy_machine(datacenter.machine)) == state_digest(datacenter.machine)


def test_replicated_key_write_advances_index_that_replicas_must_reach() -> None:
    one, two = Datacenter("dc1"), Datacenter("dc2")
    put(one, "dc1", flow(1))
    one.put(b"k/a", b"linked")
    written = one.machine.position.index
    one.put(b"elsewhere", b"not linked")
    two.put(b"k/b", b"of another origin")
    KeyLink(one, two).finish()
    assert one.machine.required_import_index("dc1", one.machine.position.index) == written
