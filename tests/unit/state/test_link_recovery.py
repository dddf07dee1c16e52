"""Direct tests of the history and recovery rules in docs/internals/links.md. dc2 recovers its flows from dc1 and dc3.

They use no fixtures, so that tests/mutation can run them without pytest."""

import pytest

from rocinante.errors import FailedPrecondition
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import LinkImportFlags, LinkSourceState, encode_incarnation
from rocinante.state.datacenter_links.recovery import FlowRecoveryStep, encode_link_recover, encode_link_rewind
from rocinante.tables.datacenter_links import LinkPhase, LinkPosition, format_recovery_origin
from rocinante.tables.replication_history import EpochPosition, ReplicaInfo
from tests.unit.state.harness import copy_machine
from tests.unit.state.link_helpers import (
    Cluster,
    all_rows,
    delete_changes,
    end_flows,
    expire_flows,
    flow,
    import_changes,
    link_position,
    linked_cluster,
    new_cluster,
    put,
    put_changes,
    run_full_sync,
    visible_timestamps,
)

OLD_EPOCH = 11
NEW_EPOCH = 12
NEW_INCARNATION = 8


def replica_at(index, holder="dc1", *, incomplete=False):
    return ReplicaInfo((EpochPosition(OLD_EPOCH, index),), incomplete, holder)


AHEAD = replica_at(50)
FURTHER_AHEAD = replica_at(60, "dc3")
RECOVERED_SOURCE = LinkSourceState(is_causal=True, has_recovered_flows=True)


def start_epoch(cluster, epoch):
    assert cluster.do(CommandKind.LINK_EPOCH, encode_incarnation(epoch)) == 1
    return cluster


def original_cluster(*records):
    cluster = start_epoch(linked_cluster(), OLD_EPOCH)
    put(cluster, "dc2", *records)
    return cluster


def after_election(cluster):
    cluster.term += 1
    return start_epoch(cluster, NEW_EPOCH)


def wiped_cluster():
    return start_epoch(new_cluster(), NEW_EPOCH)


def rolled_back_cluster(*records):
    """Returns a cluster that has restarted from a volume snapshot with these records."""
    return after_election(original_cluster(*records))


def restored_cluster(*records):
    machine = original_cluster(*records).machine
    machine.advance_index_and_revision(1000, 1000)
    return start_epoch(Cluster(machine), NEW_EPOCH)


def fetch(cluster, replica, changes, *, is_finished=True):
    """Imports a replica under its temporary origin."""
    link = {"origin": format_recovery_origin("dc2", replica.datacenter), "source": replica.datacenter}
    state = LinkSourceState(is_causal=True, replica=replica)
    start = LinkPosition.full_sync_start(0, cluster.machine.position.index)
    import_changes(cluster, changes, start, flags=LinkImportFlags.FULL_SYNC_START, source_state=state, **link)
    if is_finished:
        import_changes(cluster, flags=LinkImportFlags.FULL_SYNC_DONE, source_state=state, **link)


def merge(cluster, replica, deadline_shift_ms=0):
    temporary = format_recovery_origin("dc2", replica.datacenter)
    for step, rows in zip(FlowRecoveryStep, (all_rows("dc2"), all_rows(temporary), None), strict=True):
        cluster.do(CommandKind.LINK_RECOVER, encode_link_recover(step, "dc2", temporary, deadline_shift_ms, rows))
    assert temporary not in {*cluster.machine.imports, *cluster.machine.count_flows_by_origin()}


def recover(cluster, replica, *records):
    assert not cluster.machine.covers_replica(replica)
    fetch(cluster, replica, put_changes(*records))
    merge(cluster, replica)
    assert cluster.machine.covers_replica(replica)


def test_history_does_not_cover_reused_index():
    local = original_cluster(flow(1))
    fork_index = local.machine.position.index
    after_election(local)
    put(local, "dc2", flow(2))
    assert local.machine.covers_replica(replica_at(fork_index))
    assert not local.machine.covers_replica(replica_at(fork_index + 1))


def test_replica_keeps_history_during_full_sync_but_has_none_behind_hub():
    local = linked_cluster()
    import_changes(local, source_state=LinkSourceState(epoch=NEW_EPOCH, replica=AHEAD))
    import_changes(local, source_state=LinkSourceState(epoch=NEW_EPOCH))
    import_changes(local, (), LinkPosition.full_sync_start(0, 99), flags=LinkImportFlags.FULL_SYNC_START)
    assert local.machine.describe_replica("dc1").history == (*AHEAD.history, (NEW_EPOCH, 2))
    import_changes(local, origin="dc3", source="dc1", source_state=LinkSourceState(epoch=NEW_EPOCH))
    assert local.machine.describe_replica("dc3").history == ()


def test_rewind_replaces_incarnation_once_and_resets_links():
    for local in (rolled_back_cluster(), original_cluster()):  # the second was rolled back with its memory
        import_changes(local)
        assert local.do(CommandKind.LINK_REWIND, encode_link_rewind(NEW_INCARNATION, AHEAD)) == 1
        assert local.do(CommandKind.LINK_REWIND, encode_link_rewind(NEW_INCARNATION + 1, FURTHER_AHEAD)) == 0
        assert local.machine.incarnation == NEW_INCARNATION
        assert link_position(local).phase is LinkPhase.UNSYNCED


def test_replica_replaces_outdated_records_and_keeps_new_writes():
    for start in (rolled_back_cluster, restored_cluster):
        local = start(flow(1, 10), flow(2, 10), flow(3, 10))
        put(local, "dc2", flow(3, 30), flow(4, 30))
        recover(local, AHEAD, flow(2, 5), flow(5, 20))
        assert visible_timestamps(local) == {2: 5, 3: 30, 4: 30, 5: 20}


def test_later_replica_replaces_recovered_records():
    local = wiped_cluster()
    recover(local, AHEAD, flow(1, 10), flow(2, 10))
    local.do(CommandKind.LINK_INCARNATION, encode_incarnation(NEW_INCARNATION))
    recover(local, FURTHER_AHEAD, flow(2, 20), flow(3, 20))
    assert visible_timestamps(local) == {2: 20, 3: 20}


def test_earlier_replica_keeps_records_recovered_from_later_one():
    local = wiped_cluster()
    recover(local, FURTHER_AHEAD._replace(incomplete=True), flow(1, 20))
    recover(local, AHEAD, flow(2, 10))
    assert visible_timestamps(local) == {1: 20, 2: 10}


def test_new_write_competes_with_replica_by_timestamp_and_deadline():
    local = wiped_cluster()
    put(local, "dc2", flow(1, 10), flow(2, 30), flow(3, 20, 100))
    recover(local, AHEAD, flow(1, 20), flow(2, 20), flow(3, 20, 500))
    assert visible_timestamps(local, 200) == {1: 20, 2: 30, 3: 20}


def test_new_write_that_returned_in_one_replica_survives_next():
    local = wiped_cluster()
    put(local, "dc2", flow(1, 29, 900))
    put(local, "dc2", flow(1, 30, 100))
    expire_flows(local, "dc2", 100)
    recover(local, AHEAD, flow(1, 30, 100))
    recover(local, FURTHER_AHEAD, flow(1, 10))
    assert visible_timestamps(local) == {1: 30}


def test_new_write_that_one_replica_extended_survives_next():
    for start in (wiped_cluster, restored_cluster, rolled_back_cluster):
        local = start()
        put(local, "dc2", flow(1, 30, 100))
        recover(local, AHEAD, flow(1, 30, 500))
        recover(local, FURTHER_AHEAD)
        assert visible_timestamps(local, 200) == {1: 30}


def test_old_record_that_one_replica_extended_is_outdated_by_next():
    for start in (restored_cluster, rolled_back_cluster):
        local = start(flow(1, 10, 100))
        recover(local, AHEAD._replace(incomplete=True), flow(1, 10, 500))
        recover(local, FURTHER_AHEAD)
        assert visible_timestamps(local) == {}


def test_recovered_flow_keeps_remaining_lifetime():
    local = wiped_cluster()
    fetch(local, AHEAD, put_changes(flow(1, 10, 100)))
    merge(local, AHEAD, deadline_shift_ms=500)
    assert visible_timestamps(local, 599) == {1: 10}
    assert visible_timestamps(local, 600) == {}


def test_incomplete_replicas_delete_nothing_and_are_all_merged():
    local = restored_cluster(flow(1))
    recover(local, replica_at(50, "dc1", incomplete=True), flow(2))
    recover(local, replica_at(50, "dc3", incomplete=True), flow(3))
    assert visible_timestamps(local).keys() == {1, 2, 3}


def test_unfinished_fetch_is_not_merged():
    local = restored_cluster(flow(1))
    fetch(local, AHEAD, (), is_finished=False)
    with pytest.raises(FailedPrecondition, match="has not arrived completely"):
        merge(local, AHEAD)


def test_rows_of_interrupted_fetch_are_ignored():
    local = restored_cluster(flow(1))
    fetch(local, AHEAD, put_changes(flow(1), flow(2), flow(3)), is_finished=False)
    recover(local, AHEAD, flow(3))
    assert visible_timestamps(local).keys() == {3}


def assert_full_sync_ends_older_record(local):
    subscriber = linked_cluster()
    put(subscriber, "dc3", flow(1, 5))
    run_full_sync(local, subscriber, "dc2")
    assert visible_timestamps(local) == visible_timestamps(subscriber) == {}


def test_flow_that_ends_during_fetch_leaves_tombstone():
    local = wiped_cluster()
    fetch(local, AHEAD, put_changes(flow(1, 10)))
    end_flows(local, 20, 1)
    merge(local, AHEAD)
    assert_full_sync_ends_older_record(local)


def test_shortened_deadline_in_fetched_replica_does_not_end_live_flow():
    """The end would reach a third datacenter before the record that replaces the ended one."""
    local = wiped_cluster()
    fetch(local, AHEAD, put_changes(flow(1, 20, 900)) + put_changes(flow(1, 20, 500)))
    merge(local, AHEAD)
    import_changes(local, put_changes(flow(1, 10)))
    assert local.machine.count_flows_by_origin() == {"dc1": 1, "dc2": 1}


def test_tombstones_of_replica_are_recovered():
    local = wiped_cluster()
    fetch(local, AHEAD, delete_changes(flow(1, 20)))
    merge(local, AHEAD)
    assert_full_sync_ends_older_record(local)


def test_recovering_source_exports_only_new_writes():
    local = original_cluster(flow(1))
    fork_index = local.machine.position.index
    put(after_election(local), "dc2", flow(2))
    index = local.machine.position.index
    recover(local, AHEAD._replace(incomplete=True), flow(3))
    assert [change.is_recovered for change in local.changes_since(index, "dc2")] == [True]
    subscriber = linked_cluster()
    import_changes(subscriber, local.machine.export_new_flows_chunk("dc2", b"", fork_index).changes, origin="dc2")
    assert visible_timestamps(subscriber).keys() == {2}


def test_recovering_source_cannot_undo_what_it_has_lost():
    holder = linked_cluster()
    import_changes(holder, put_changes(flow(1, 20), flow(2, 20)) + delete_changes(flow(3, 20)))
    writes = put_changes(flow(1, 10), flow(2, 30), flow(3, 10))
    import_changes(holder, writes, source_state=LinkSourceState(is_recovering=True))
    assert visible_timestamps(holder) == {1: 20, 2: 30}


def unfinished_replica(index, sync_index):
    return replica_at(index, "dc4")._replace(sync_position=EpochPosition(OLD_EPOCH, sync_index))


def test_replica_keeps_sync_position_until_its_next_position():
    local = linked_cluster()
    import_changes(local, source_state=LinkSourceState(epoch=OLD_EPOCH))
    reached = EpochPosition(OLD_EPOCH, 42)
    start = LinkPosition.full_sync_start(0, 99)
    state = LinkSourceState(replica=ReplicaInfo(sync_position=reached))
    import_changes(local, put_changes(flow(1)), start, flags=LinkImportFlags.FULL_SYNC_START, source_state=state)
    import_changes(local, (), start.with_full_sync_part(2), source_state=LinkSourceState(is_recovering=True))
    assert local.machine.describe_replica("dc1").sync_position == reached
    assert copy_machine(local.machine).describe_replica("dc1").sync_position == reached
    import_changes(local, flags=LinkImportFlags.FULL_SYNC_DONE, source_state=LinkSourceState(epoch=OLD_EPOCH))
    assert local.machine.describe_replica("dc1").sync_position is None


def test_unfinished_sync_is_recovered_although_its_position_is_covered():
    local = wiped_cluster()
    recover(local, AHEAD, flow(1, 10), flow(2, 10), flow(3, 10))
    assert local.machine.covers_replica(unfinished_replica(40, 50))
    replica = unfinished_replica(40, 55)
    assert not local.machine.covers_replica(replica)
    fetch(local, replica, put_changes(flow(2, 5), flow(4, 20)) + delete_changes(flow(1, 20)))
    merge(local, replica)
    assert local.machine.covers_replica(replica)
    assert visible_timestamps(local) == {2: 10, 3: 10, 4: 20}


def test_unfinished_sync_is_outdated_only_by_replica_that_covers_it():
    local = wiped_cluster()
    recover(local, unfinished_replica(40, 55), flow(1, 20))
    recover(local, AHEAD, flow(2, 10))
    assert visible_timestamps(local) == {1: 20, 2: 10}
    recover(local, FURTHER_AHEAD, flow(2, 10))
    assert visible_timestamps(local) == {2: 10}


def test_unfinished_sync_reveals_rollback_but_outdates_only_up_to_position():
    local = original_cluster(flow(1))
    replica = unfinished_replica(local.machine.position.index, 50)
    put(local, "dc2", flow(2))
    after_election(local)
    assert local.do(CommandKind.LINK_REWIND, encode_link_rewind(NEW_INCARNATION, replica)) == 1
    recover(local, replica, flow(3))
    assert visible_timestamps(local).keys() == {2, 3}


def test_recovered_record_does_not_revive_flow_that_holder_deleted():
    local = wiped_cluster()
    recover(local, AHEAD, flow(1, 10), flow(2, 20), flow(3, 10))
    holder = linked_cluster()
    import_changes(holder, delete_changes(flow(1, 20), flow(2, 20), flow(3, 20)), origin="dc2")
    index = holder.machine.position.index
    for changes, _ in local.export_chunks("dc2"):
        import_changes(holder, changes, origin="dc2", source_state=RECOVERED_SOURCE)
    assert visible_timestamps(holder) == {2: 20}
    for change in holder.changes_since(index, "dc2"):
        if change.superseded_times:
            ended, _ = holder.machine.encode_ended_flows("dc1", change)
            import_changes(local, ended, source_state=LinkSourceState(is_causal=True))
    assert visible_timestamps(local) == {2: 20}


def test_shortened_deadline_does_not_end_recovered_record():
    holder = linked_cluster()
    import_changes(holder, put_changes(flow(1, 10, 900)))
    import_changes(holder, put_changes(flow(1, 20, 500)))
    import_changes(holder, put_changes(flow(1, 10, 900)), source_state=RECOVERED_SOURCE)
    assert visible_timestamps(holder) == {1: 10}


def test_own_tombstone_does_not_end_record_that_was_not_recovered():
    """A time correction can give a new flow an earlier timestamp than the deletion of its predecessor."""
    holder = linked_cluster()
    import_changes(holder, delete_changes(flow(1, 20)))
    import_changes(holder, put_changes(flow(1, 10)), source_state=LinkSourceState(is_causal=True))
    assert visible_timestamps(holder) == {1: 10}


def test_history_reports_recovery_only_to_earlier_replicas():
    earlier = replica_at(1, "dc3")
    assert not after_election(original_cluster()).machine.links.history.has_recovered_since(earlier)
    assert restored_cluster().machine.links.history.has_recovered_since(earlier)
    for local in (wiped_cluster(), rolled_back_cluster()):
        recover(local, AHEAD)
        history = local.machine.links.history
        assert history.has_recovered_since(earlier)
        assert history.has_recovered_since(ReplicaInfo())
        assert not history.has_recovered_since(ReplicaInfo((*AHEAD.history, EpochPosition(NEW_EPOCH, 9))))


def test_recovery_reports_overdue_records_as_expired():
    local = restored_cluster(flow(1, 1, 100), flow(2, 1, 900))
    local.do(CommandKind.CLOCK, (500).to_bytes(8))
    recover(local, AHEAD)
    causes = {key: change.is_expired for change in local.changes_since(0, "dc2") for key in change.keys}
    assert causes == {flow(1).key: True, flow(2).key: False}
