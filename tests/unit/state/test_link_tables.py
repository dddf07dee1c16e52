"""Tests for the full sync of a flow table from another datacenter, and for flows that move between datacenters.

Old flows stay visible until the source reports that the sync is complete. A flow that moved to another datacenter and
ended there must not reappear through its old record."""

import random

import numpy as np
import pytest

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.flows import FlowFilter, FlowRecord, unpack_record
from rocinante.flows.layout import U64_MAX
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    LinkSetAction,
    encode_incarnation,
    encode_link_action,
    encode_link_sweep,
    encode_link_takeover,
)
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import FrozenState
from rocinante.state.snapshot.format import SnapshotError
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.flow_commands import RowRange, encode_delete, encode_expire
from tests.unit.state.harness import copy_machine, snapshot_chunks, state_digest
from tests.unit.state.link_helpers import (
    Cluster,
    FlowLink,
    delete,
    delete_where,
    dump_flows,
    flow,
    import_changes,
    link_position,
    new_cluster,
    put,
    put_changes,
)

SYNC_START, SYNC_DONE = LinkImportFlags.FULL_SYNC_START, LinkImportFlags.FULL_SYNC_DONE


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 32)
    monkeypatch.setattr(limits, "EXPIRE_ROWS", 16)


def cluster_with_imported_flows(*numbers: int) -> Cluster:
    local = new_cluster()
    import_changes(local, put_changes(*(flow(number) for number in numbers or range(100))))
    return local


def test_full_sync_sweeps_missing_flows_after_completion() -> None:
    local = cluster_with_imported_flows()
    assert (
        import_changes(
            local, put_changes(*(flow(number) for number in range(50))), LinkPosition(0, 99, 1), flags=SYNC_START
        )
        == 1
    )
    assert len(dump_flows(local.machine)) == 100
    assert local.machine.next_stale_rows("dc1").rows is None, "nothing is swept before the sync completes"
    assert local.do(CommandKind.LINK_SWEEP, encode_link_sweep(RowRange("dc1", 16, 0, 100))) == 0
    assert import_changes(local, put_changes(flow(60), flow(200)), LinkPosition(8, 1000), flags=SYNC_DONE) == 1
    assert len(dump_flows(local.machine)) == 101
    assert local.machine.imports["dc1"].sweeping
    source = new_cluster()
    FlowLink(source, local, "dc1").sweep()
    assert sorted(dump_flows(local.machine)) == sorted(flow(number).key for number in (*range(50), 60, 200))
    assert not local.machine.imports["dc1"].sweeping


def test_interrupted_full_sync_deletes_nothing() -> None:
    local = cluster_with_imported_flows(1, 2, 3)
    import_changes(local, put_changes(flow(1)), LinkPosition(0, 99, 1), flags=SYNC_START)
    import_changes(local, put_changes(flow(4)), LinkPosition(0, 100, 1), flags=SYNC_START)
    assert len(dump_flows(local.machine)) == 4
    import_changes(local, put_changes(flow(2)), LinkPosition(8, 7), flags=SYNC_DONE)
    FlowLink(new_cluster(), local, "dc1").sweep()
    assert sorted(dump_flows(local.machine)) == sorted([flow(2).key, flow(4).key])


def is_sweeping(local: Cluster) -> bool:
    return local.machine.imports["dc1"].sweeping


def test_full_sync_without_stale_flows_skips_sweep() -> None:
    local = cluster_with_imported_flows(1, 2, 3)
    import_changes(local, put_changes(flow(1), flow(2), flow(3)), LinkPosition(8, 7), flags=SYNC_START | SYNC_DONE)
    assert not is_sweeping(local)
    import_changes(local, put_changes(flow(1), flow(2)), LinkPosition(8, 8), flags=SYNC_START | SYNC_DONE)
    assert is_sweeping(local)
    assert state_digest(copy_machine(local.machine)) == state_digest(local.machine)
    local.do(CommandKind.FLOW_EXPIRE, encode_expire(1, RowRange("dc1", 16, 0, 9)))
    assert is_sweeping(local)
    import_changes(local, put_changes(flow(3)))
    assert not is_sweeping(local), "any command that clears the last mark ends the sweep"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_full_sync_converges_under_concurrent_writes(seed: int) -> None:
    """`local` has a second replica that is repeatedly restored from a snapshot, and a third that is frozen."""
    rng = random.Random(seed)
    source, local = new_cluster(), new_cluster()
    link = FlowLink(source, local, "dc1")
    replica, applied = StateMachine(), 1
    replica.restore(snapshot_chunks(local.machine))
    frozen_states: list[tuple[FrozenState, bytes]] = []

    def write() -> None:
        flows = [flow(rng.randrange(400), rng.randrange(9)) for _ in range(rng.randint(1, 60))]
        if rng.random() < 0.3:
            flows.append(flow(rng.randrange(400), 1, backend_name="x" * 20))
        put(source, "dc1", *flows)
        delete(source, "dc1", *(flow(rng.randrange(400)) for _ in range(rng.randrange(40))))

    for _ in range(4):
        for _ in range(6):
            write()
        link.import_live_changes()
        source.history.clear()
        write()
        for step, _ in enumerate(link.full_sync()):
            write()
            if rng.random() < 0.3:
                frozen_states.append((local.machine.freeze(), state_digest(copy_machine(local.machine))))
            for data in local.log[applied - 1 :]:
                applied += 1
                replica.apply(applied, 1, data)
            assert state_digest(replica) == state_digest(local.machine)
            replica = copy_machine(replica) if rng.random() < 0.4 else replica
            if len(frozen_states) > 1:
                frozen, expected = frozen_states.pop(0)
                assert frozen.digest() == expected, f"seed {seed}, step {step}"
                frozen.close()
        link.import_live_changes()
        link.sweep()
        assert dump_flows(local.machine) == dump_flows(source.machine)
    assert len(dump_flows(local.machine)) > 50
    for frozen, expected in frozen_states:
        assert frozen.digest() == expected
        frozen.close()


def test_link_admin_commands_update_import_state() -> None:
    local = cluster_with_imported_flows(1, 2)
    before = link_position(local)
    assert local.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.PAUSE)) == 1
    assert import_changes(local, put_changes(flow(3))) == 0
    assert (link_position(local), local.machine.imports["dc1"].paused) == (before, True)
    assert local.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.RESUME)) == 1
    assert local.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.RESUME)) == 0
    assert import_changes(local, put_changes(flow(3))) == 1
    assert local.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.RESYNC)) == 1
    assert link_position(local) == LinkPosition()
    assert len(dump_flows(local.machine)) == 3
    assert local.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.FORGET)) == 1
    assert local.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.FORGET)) == 0
    assert local.machine.imports == {}
    assert delete_all(local, "dc1") == 3
    with pytest.raises(InvalidArgument, match="action"):
        local.do(CommandKind.LINK_SET, b"\x09\x03dc1")


def delete_all(local: Cluster, origin: str) -> int:
    return delete_where(local, FlowFilter(origin=origin)).deleted


def test_delete_by_filter_skips_linked_origins() -> None:
    local = cluster_with_imported_flows(1, 2)
    put(local, "dc2", flow(3), flow(4))
    put(local, "dc0", flow(5))
    assert delete_all(local, "") == 3
    assert len(dump_flows(local.machine)) == 2
    assert delete_all(local, "dc1") == 2, "a filter that names the origin deletes its flows"
    assert not dump_flows(local.machine)


def test_dropping_paused_replica_keeps_local_flows() -> None:
    local = cluster_with_imported_flows(1, 2)
    import_changes(local, put_changes(flow(1, 9), flow(2, 9)))
    put(local, "dc2", flow(1, 5), flow(3, 20))
    import_changes(local, [*put_changes(flow(3, 10)), *put_changes(flow(4, 10))])
    put(local, "dc2", flow(4, 11))
    delete(local, "dc2", flow(4))
    assert local.machine._state.tables.count_superseded()
    local.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.PAUSE))
    assert delete_all(local, "dc1") == 3
    assert local.machine.count_flows_by_origin() == {"dc2": 2}
    assert link_position(local) == LinkPosition(), "a resumed link must start with a full sync, however short the pause"


def test_backup_restore_keeps_link_state_but_resets_cluster_incarnation() -> None:
    local = cluster_with_imported_flows(1, 2, 3)
    local.do(CommandKind.LINK_INCARNATION, encode_incarnation(5))
    local.do(CommandKind.LINK_SET, encode_link_action("dc3", LinkSetAction.PAUSE))
    import_changes(local, put_changes(flow(1)) * 2, LinkPosition(0, 99, 1), flags=SYNC_START, source_ms=4, local_ms=3)
    other = copy_machine(local.machine)
    assert other.imports == local.machine.imports
    assert other.incarnation == 5
    assert state_digest(other) == state_digest(local.machine)
    other.links.hold_ms = 9
    other.advance_index_and_revision(1, 1)
    other.restore(snapshot_chunks(other))
    assert (other.incarnation, other.links.hold_ms) == (0, 9)
    assert other.imports == local.machine.imports


def test_link_state_in_snapshot_is_optional_and_checksummed() -> None:
    unlinked, local = new_cluster(), cluster_with_imported_flows(1)
    snapshot = b"".join(snapshot_chunks(local.machine))
    assert snapshot.count(b"dc1") == b"".join(snapshot_chunks(unlinked.machine)).count(b"dc1") + 4
    offset = snapshot.index(b"\x03dc1\x03dc1")
    with pytest.raises(SnapshotError):
        StateMachine().restore([snapshot[:offset] + b"\x40" + snapshot[offset + 1 :]])


class DatacenterPair:
    """Two datacenters, each linked to the other."""

    def __init__(self) -> None:
        self.one, self.two = new_cluster(), new_cluster()
        self.links = (FlowLink(self.one, self.two, "dc1"), FlowLink(self.two, self.one, "dc2"))

    def import_live_changes(self) -> None:
        for _ in range(3):
            for link in self.links:
                link.import_live_changes()

    def full_sync(self) -> None:
        """Runs a full sync in both directions, as when the histories no longer reach back to the partition."""
        self.one.history.clear()
        self.two.history.clear()
        for link in self.links:
            for _ in link.full_sync():
                pass
            link.sweep()

    def lookup_origins(self, record: FlowRecord, now_ms: int = 0) -> list[str]:
        """Looks up the flow in both datacenters and returns the origin of each result."""
        entries = [cluster.machine.get_flows([record.key], now_ms)[0] for cluster in (self.one, self.two)]
        batched = [cluster.machine.get_flows([record.key] * 9, now_ms)[5] for cluster in (self.one, self.two)]
        packed = [cluster.machine.lookup_packed_flows(record.key, now_ms) for cluster in (self.one, self.two)]
        assert entries == batched
        assert [bool(response.found[0]) for response in packed] == [entry is not None for entry in entries]
        return [entry.origin if entry else "" for entry in entries]


@pytest.fixture
def pair() -> DatacenterPair:
    datacenters = DatacenterPair()
    put(datacenters.one, "dc1", flow(1, 10, 9000), flow(2, 10, 9000, backend_name="web"), flow(3, 10))
    datacenters.import_live_changes()
    return datacenters


@pytest.mark.parametrize("number", [1, 2, 17])
@pytest.mark.parametrize("is_partitioned", [False, True])
@pytest.mark.parametrize("end_mode", ["deleted", "expired"])
def test_flow_removed_after_moving_to_other_datacenter_does_not_reappear(
    pair: DatacenterPair, number: int, is_partitioned: bool, end_mode: str
) -> None:
    put(pair.one, "dc1", flow(number, 10, 9000, backend_name="web" if number == 2 else ""))
    pair.import_live_changes()
    assert pair.lookup_origins(flow(number)) == ["dc1", "dc1"]
    put(pair.two, "dc2", flow(number, 20, 100))
    if not is_partitioned:
        pair.import_live_changes()
        assert pair.lookup_origins(flow(number), 50) == ["dc2", "dc2"]
        assert pair.lookup_origins(flow(number), 100) == ["", ""], (
            "the flow is hidden even before the expiry command is applied"
        )
    key_bytes = len(flow(number).key)
    if end_mode == "deleted":
        delete(pair.two, "dc2", flow(number))
    else:
        for cluster in (pair.two,) if is_partitioned else (pair.two, pair.one):
            assert cluster.do(CommandKind.FLOW_EXPIRE, encode_expire(100, RowRange("dc2", key_bytes, 0, 9))) == 1
    assert pair.lookup_origins(flow(number))[1] == ""
    if is_partitioned:
        pair.links[0].import_live_changes()
        assert pair.lookup_origins(flow(number)) == ["dc1", ""], "dc1 cannot know about the move yet"
        pair.full_sync()
    assert pair.lookup_origins(flow(number))[1] == ""
    pair.import_live_changes()
    assert pair.lookup_origins(flow(number)) == ["", ""]
    for cluster in (pair.one, pair.two):
        assert not any(flow(number).key in dump_flows(cluster.machine, origin) for origin in ("dc1", "dc2"))
        assert not cluster.machine._state.tables.count_superseded(), "no superseded record remains"
        assert state_digest(copy_machine(cluster.machine)) == state_digest(cluster.machine)


def test_full_sync_does_not_revive_superseded_record(pair: DatacenterPair) -> None:
    put(pair.two, "dc2", flow(1, 20))
    delete(pair.two, "dc2", flow(1))
    pair.one.history.clear()
    to_two, to_one = pair.links
    for _ in range(2):
        for _ in to_two.full_sync():
            assert pair.lookup_origins(flow(1)) == ["dc1", ""]
        assert not pair.two.machine.imports["dc1"].sweeping, "the source still has all of the flows"
    put(pair.one, "dc1", flow(1, 30))
    to_two.import_live_changes()
    assert pair.lookup_origins(flow(1)) == ["dc1", "dc1"], "the flow moved back to dc1"
    for _ in to_one.full_sync():
        pass
    pair.import_live_changes()
    assert pair.lookup_origins(flow(1)) == ["dc1", "dc1"]


def test_deleting_concurrent_older_record_keeps_flow(pair: DatacenterPair) -> None:
    put(pair.one, "dc1", flow(5, 10), flow(4, 10))
    put(pair.two, "dc2", flow(5, 10, backend="10.0.0.2:80"), flow(4, 9))
    pair.import_live_changes()
    delete(pair.two, "dc2", flow(5), flow(4))
    pair.import_live_changes()
    assert pair.lookup_origins(flow(5)) == ["dc1", "dc1"]
    assert pair.lookup_origins(flow(4)) == ["dc1", "dc1"]


def test_superseded_record_expires_at_deadline(pair: DatacenterPair) -> None:
    put(pair.two, "dc2", flow(1, 20))
    delete(pair.two, "dc2", flow(1))
    machine = pair.two.machine
    assert machine._state.tables.count_superseded()
    assert machine.scan_expired_flows(8999, origin="dc1").flow_count == 0
    assert machine.scan_expired_flows(9000, origin="dc1").flow_count == 2
    pair.two.do(CommandKind.FLOW_EXPIRE, encode_expire(9000, RowRange("dc1", 16, 0, 9)))
    assert pair.two.events is not None
    assert [list(change.keys) for change in pair.two.events.flows] == [[flow(2).key]], (
        "the deletion of flow 1 was already published"
    )
    assert not machine._state.tables.count_superseded()


def test_full_sync_through_hub_propagates_flow_deletions(pair: DatacenterPair) -> None:
    """While its link to dc1 was down, the hub learned that the flow moved to dc3 and ended there."""
    third, hub = new_cluster(), pair.two
    to_hub = FlowLink(third, hub, "dc3")
    put(third, "dc3", flow(1, 20))
    to_hub.import_live_changes()
    delete(third, "dc3", flow(1))
    to_hub.import_live_changes()
    assert pair.lookup_origins(flow(1)) == ["dc1", ""], "dc1 cannot know about the move yet"
    for _ in FlowLink(hub, pair.one, "dc3").full_sync():
        pass
    assert pair.lookup_origins(flow(1)) == ["", ""]


def test_sweep_keeps_flows_of_other_origins(pair: DatacenterPair) -> None:
    """A source that restarts empty has not ended the flows that once moved to it."""
    put(pair.two, "dc2", flow(1, 20))
    pair.import_live_changes()
    fresh = new_cluster()
    link = FlowLink(fresh, pair.one, "dc2", incarnation=8)
    for _ in link.full_sync():
        pass
    link.sweep()
    assert pair.lookup_origins(flow(1))[0] == "dc1"


def test_takeover_moves_flows_to_local_origin(pair: DatacenterPair) -> None:
    two = pair.two
    put(two, "dc2", flow(3, 11), flow(4, 1))
    with pytest.raises(FailedPrecondition):
        two.do(CommandKind.LINK_TAKE, encode_link_takeover(RowRange("dc2", 16, 0, 9), "dc1"))
    two.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.PAUSE))
    assert two.do(CommandKind.LINK_TAKE, encode_link_takeover(RowRange("dc1", 16, 0, 9), "dc2", 500)) == 2
    assert two.events is not None
    assert [change.origin for change in two.events.flows] == ["dc2", "dc2"]
    local_flows = {key: unpack_record(key, value) for key, value in dump_flows(two.machine, "dc2").items()}
    assert local_flows[flow(1).key] == flow(1, 10, 9500)
    assert local_flows[flow(2).key] == flow(2, 10, 9500, backend_name="web")
    assert local_flows[flow(3).key] == flow(3, 11), "a newer local record is kept"
    assert two.machine.count_visible_flows() == len(dump_flows(two.machine, "dc2")), (
        "this is the count in the node status"
    )
    assert two.do(CommandKind.LINK_TAKE, encode_link_takeover(RowRange("dc1", 16, 0, 9), "dc2", 500)) == 0
    two.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.RESUME))
    pair.full_sync()
    assert pair.lookup_origins(flow(1)) == ["dc2", "dc2"], "dc1 has returned with its old records"
    delete(two, "dc2", flow(1))
    pair.import_live_changes()
    assert pair.lookup_origins(flow(1)) == ["", ""]


def test_takeover_does_not_overflow_maximum_timestamps(pair: DatacenterPair) -> None:
    """A flow whose deadline or update time is at or near the maximum must not expire because of a takeover."""
    last = U64_MAX - 1
    put(pair.one, "dc1", flow(5, 20, U64_MAX), flow(6, 20, U64_MAX, backend_name="web"), flow(9, U64_MAX, last))
    put(pair.one, "dc1", flow(8, U64_MAX, last, backend_name="web"))
    pair.import_live_changes()
    pair.two.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.PAUSE))
    assert pair.two.do(CommandKind.LINK_TAKE, encode_link_takeover(RowRange("dc1", 16, 0, 99), "dc2", 500)) == 7
    local_flows = {key: unpack_record(key, value) for key, value in dump_flows(pair.two.machine, "dc2").items()}
    assert {(local_flows[flow(n).key].deadline_ms, local_flows[flow(n).key].updated_ms) for n in (5, 6)} == {
        (U64_MAX, 21)
    }
    assert {(local_flows[flow(n).key].deadline_ms, local_flows[flow(n).key].updated_ms) for n in (8, 9)} == {
        (U64_MAX, U64_MAX)
    }
    assert [pair.two.machine.get_flows([flow(n).key], 10**15)[0] is not None for n in (5, 6, 8, 9)] == [True] * 4


def test_takeover_of_forgotten_origin_removes_its_table(pair: DatacenterPair) -> None:
    put(pair.two, "dc2", flow(4, 9), flow(1, 50))
    delete(pair.two, "dc2", flow(1))
    pair.two.do(CommandKind.LINK_SET, encode_link_action("dc1", LinkSetAction.FORGET))
    assert pair.two.do(CommandKind.LINK_TAKE, encode_link_takeover(RowRange("dc1", 16, 0, 9), "dc2")) == 2, (
        "flows that have ended are not taken over"
    )
    assert pair.two.machine.count_flows_by_origin() == {"dc2": 3}


@pytest.mark.parametrize("seed", range(5))
def test_datacenters_converge_after_random_history(seed: int) -> None:
    """Flows are written, moved and deleted in both datacenters while the links are up, delayed or partitioned for a
    long time."""
    rng, pair = random.Random(seed), DatacenterPair()
    pair.import_live_changes()
    newest: dict[int, tuple[str, int]] = {}
    """Maps a flow number to the datacenter that wrote its last record and that record's time (0 if the flow has
    ended)."""
    sides = (("dc1", pair.one, "dc2", pair.two), ("dc2", pair.two, "dc1", pair.one))
    for now_ms in range(1, 400):
        number = rng.randrange(30)
        key = flow(number).key
        origin, cluster, other, remote = rng.choice(sides)
        if rng.random() < 0.6:
            put(cluster, origin, flow(number, now_ms, backend_name="x" * (number % 5 == 0)))
            newest[number] = (origin, now_ms)
        else:
            is_unreplicated = key in dump_flows(remote.machine, other) and key not in all_row_keys(cluster, other)
            if (
                cluster.do(CommandKind.FLOW_DELETE, encode_delete(origin, [key]))
                and newest.get(number, ("",))[0] == origin
            ):
                newest[number] = (origin, 0)
                # A record that had not arrived when the flow ended can reappear after a long partition.
                if is_unreplicated:
                    del newest[number]
        roll = rng.random()
        if roll < 0.2:
            rng.choice(pair.links).import_live_changes()
        elif roll < 0.23:
            pair.full_sync()
    if seed % 2:
        pair.full_sync()
    pair.import_live_changes()
    for number, (origin, written_ms) in newest.items():
        assert pair.lookup_origins(flow(number)) == [origin if written_ms else ""] * 2, f"seed {seed}, flow {number}"
    assert {bool(written_ms) for _, written_ms in newest.values()} == {True, False}


def all_row_keys(cluster: Cluster, origin: str) -> set[bytes]:
    """Returns the keys of all rows, including superseded ones."""
    stores = [store for table in cluster.machine._state.tables.select_tables(origin) for store in table.stores.values()]
    return {key for store in stores for key in store.keys[np.flatnonzero(store.states[: store.used])].tolist()}


def test_record_superseded_twice_is_counted_once(pair: DatacenterPair) -> None:
    """The flow is created and deleted a second time before the other datacenter learns of the first."""
    for updated_ms in (20, 30):
        put(pair.two, "dc2", flow(1, updated_ms))
        delete(pair.two, "dc2", flow(1, updated_ms))
    assert pair.two.machine.count_flows_by_origin() == {"dc1": 2}
    pair.import_live_changes()
    assert pair.lookup_origins(flow(1)) == ["", ""]
    assert pair.two.machine.count_flows_by_origin() == {"dc1": 2}
