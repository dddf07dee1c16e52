"""Tests which deletions are reported as expiries, and what cluster version 6 does without expiry notes."""

from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    encode_incarnation,
    encode_link_flow_changes,
    encode_link_sweep,
    insert_expiry_notes,
)
from rocinante.state.datacenter_links.export import coalesce_flow_changes
from rocinante.state.machine import StateMachine
from rocinante.tables.events import FlowChangeKind
from tests.unit.state.harness import snapshot_chunks, upgrade_driver
from tests.unit.state.link_helpers import (
    Cluster,
    all_rows,
    delete_changes,
    expire_flows,
    flow,
    import_changes,
    linked_cluster,
    put,
    put_changes,
)

FIRST, SECOND = flow(1).key, flow(2).key
DELETIONS, _ = encode_link_flow_changes(coalesce_flow_changes(delete_changes(flow(1, 20), flow(2, 30))))
WITH_NOTE = insert_expiry_notes(DELETIONS, lambda _keys, ended_ms: ended_ms == 20)


def encode_deletion(ended_ms):
    return encode_link_flow_changes(coalesce_flow_changes(delete_changes(flow(1, ended_ms))))[0]


def note_all(deletions):
    return insert_expiry_notes(deletions, lambda _keys, ended_ms: ended_ms > 0)


def read_causes(cluster):
    """Returns for each flow that the last entry deleted whether it had expired."""
    deletions = [change for change in cluster.history[-1].flows if change.kind is FlowChangeKind.DELETE]
    return {key: change.is_expired for change in deletions for key in change.keys}


def test_imported_deletions_are_split_by_cause_and_relayed_after_restart():
    cluster = linked_cluster()
    put(cluster, "dc2", flow(1), flow(2))
    import_changes(cluster, WITH_NOTE)
    assert read_causes(cluster) == {FIRST: True, SECOND: False}
    restarted = StateMachine()
    restarted.restore(snapshot_chunks(cluster.machine))
    assert restarted.add_expiry_notes(DELETIONS) == WITH_NOTE


def test_release_of_later_session_is_not_an_expiry():
    cluster = linked_cluster()
    import_changes(cluster, note_all(DELETIONS))
    put(cluster, "dc2", flow(1, 21))
    import_changes(cluster, delete_changes(flow(1, 25)))
    assert read_causes(cluster) == {FIRST: False}


def test_every_expiry_of_flow_stays_noted_in_any_order():
    cluster = linked_cluster()
    deletions = [encode_deletion(ended_ms) for ended_ms in (30, 20, 40)]
    noted = list(map(note_all, deletions))
    for changes in noted:
        import_changes(cluster, changes)
    restarted = StateMachine()
    restarted.restore(snapshot_chunks(cluster.machine))
    for machine in (cluster.machine, restarted):
        assert list(map(machine.add_expiry_notes, deletions)) == noted


def test_deletion_between_two_expiries_is_a_release():
    cluster = linked_cluster()
    for ended_ms in (20, 40):
        import_changes(cluster, note_all(encode_deletion(ended_ms)))
    assert cluster.machine.add_expiry_notes(encode_deletion(30)) == encode_deletion(30)


def test_expiry_is_noted_if_it_only_raises_timestamp_of_superseded_record():
    cluster = linked_cluster()
    import_changes(cluster, put_changes(flow(1, 10)))
    for updated_ms, deadline_ms in ((20, 100), (30, 200)):
        put(cluster, "dc2", flow(1, updated_ms, deadline_ms))
        expire_flows(cluster, "dc2", deadline_ms)
    assert cluster.machine.add_expiry_notes(encode_deletion(30)) == note_all(encode_deletion(30))


def test_sweep_reports_overdue_records_as_expired():
    cluster = linked_cluster()
    import_changes(cluster, put_changes(flow(1, 1, 100), flow(2, 1, 900)))
    import_changes(cluster, flags=LinkImportFlags.FULL_SYNC_START | LinkImportFlags.FULL_SYNC_DONE, source_ms=500)
    cluster.do(CommandKind.LINK_SWEEP, encode_link_sweep(all_rows("dc1")))
    assert read_causes(cluster) == {FIRST: True, SECOND: False}


def test_cluster_version_6_reports_local_expiries_and_stores_no_notes():
    cluster = Cluster()
    upgrade_driver(cluster, 6)
    cluster.do(CommandKind.LINK_INCARNATION, encode_incarnation(7))
    import_changes(cluster, put_changes(flow(1, 10)))
    put(cluster, "dc2", flow(1, 20, 100))
    expire_flows(cluster, "dc2", 200)
    assert read_causes(cluster) == {FIRST: True}
    import_changes(cluster, WITH_NOTE)
    assert cluster.machine.imports["dc1"].rejected == 1
    assert cluster.machine.add_expiry_notes(DELETIONS) == DELETIONS
