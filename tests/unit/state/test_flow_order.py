"""Tests for the causal order of flow writes, capacity accounting and replica digests."""

import random
from dataclasses import replace

import pytest

from rocinante.flows import encode_batch, packed, times_ms
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import encode_incarnation
from rocinante.state.machine import StateMachine
from rocinante.tables.events import FlowChangeEvent
from rocinante.tables.flow_commands import encode_flow_end, encode_put
from tests.unit.state.harness import snapshot_chunks, state_digest
from tests.unit.state.link_helpers import (
    Cluster,
    delete,
    delete_changes,
    dump_flows,
    flow,
    import_changes,
    linked_cluster,
    put,
    put_changes,
)


def lookup_flow(cluster, record):
    """Looks up the flow and returns its origin, deadline and timestamp."""
    entry = cluster.machine.get_flows([record.key], 0)[0]
    return entry and (entry.origin, *times_ms(entry.value))


def restore_copy(cluster):
    machine = StateMachine()
    machine.restore(snapshot_chunks(cluster.machine))
    return machine


@pytest.mark.parametrize("form", ["single", "fixed", "packed", "variable"])
def test_put_overrides_record_from_faster_clock(form):
    local, fields = linked_cluster(), {"backend_name": "web"} if form == "variable" else {}
    import_changes(local, put_changes(flow(1, 500)))
    records = [flow(n, 100 + n, 900, **fields) for n in range(1, 2 if form == "single" else 7)]
    (batch,) = encode_batch(records)
    local.do(CommandKind.FLOW_PUT, encode_put("dc2", packed(batch) if form == "packed" else batch))
    assert lookup_flow(local, flow(1)) == ("dc2", 900, 501)
    assert [lookup_flow(local, record)[2] for record in records[1:]] == [record.updated_ms for record in records[1:]]
    import_changes(local, delete_changes(flow(1, 500)))
    put(local, "dc2", flow(1, 101))
    import_changes(local, delete_changes(flow(1, 500), origin="dc3"), origin="dc3")
    assert lookup_flow(local, flow(1)) == ("dc2", 0, 500), (
        "a late deletion of the replaced record must not delete the new one"
    )


def test_put_after_recovery_overrides_recovered_record():
    local = linked_cluster()
    import_changes(local)
    put(local, "dc2", flow(1, 500))
    links = local.machine.links
    links.history = links.history.for_restored_cluster(7, 1)
    put(local, "dc2", flow(1, 100), flow(2, 100))
    assert (lookup_flow(local, flow(1)), lookup_flow(local, flow(2))) == (("dc2", 0, 502), ("dc2", 0, 100))


def test_cluster_version_4_keeps_writer_timestamp():
    local = Cluster()
    local.machine.upgrade_cluster_version(next(local._indexes), 1, encode_cluster_version(4))
    local.do(CommandKind.LINK_INCARNATION, encode_incarnation(7))
    import_changes(local, put_changes(flow(1, 500)))
    put(local, "dc2", flow(1, 100))
    assert lookup_flow(local, flow(1)) == ("dc1", 0, 500)


def test_deleted_flow_is_not_revived_by_older_replicated_record():
    local = linked_cluster()
    import_changes(local)
    put(local, "dc2", flow(1, 10), flow(2, 10))
    assert local.do(CommandKind.FLOW_END, encode_flow_end(50, "", [flow(n).key for n in (1, 2, 3)])) == 2
    restarted = Cluster(restore_copy(local))
    for cluster in (local, restarted):
        import_changes(cluster, put_changes(flow(1, 49), flow(2, 51)))
        assert lookup_flow(cluster, flow(1)) is None
        assert lookup_flow(cluster, flow(2)) == ("dc1", 0, 51)
    assert state_digest(local.machine) == state_digest(restarted.machine)


def test_put_keeps_its_timestamp_after_local_update_shortened_deadline():
    local = linked_cluster()
    import_changes(local)
    put(local, "dc2", flow(1, 10, 900), flow(2, 10))
    local.do(CommandKind.FLOW_END, encode_flow_end(50, "", [flow(2).key]))
    put(local, "dc2", flow(1, 500, 800))
    restarted = Cluster(restore_copy(local))
    for cluster in (local, restarted):
        put(cluster, "dc2", flow(1, 100, 800), flow(2, 20))
        assert lookup_flow(cluster, flow(1)) == ("dc2", 800, 100)
        assert lookup_flow(cluster, flow(2)) == ("dc2", 0, 50), "a tombstone still raises the timestamp"
    assert state_digest(local.machine) == state_digest(restarted.machine)


def test_deleting_imported_flow_advances_index_that_replicas_must_reach():
    local = linked_cluster()
    import_changes(local, put_changes(flow(1, 10)))
    put(local, "dc2", flow(2, 10))
    assert local.do(CommandKind.FLOW_END, encode_flow_end(50, "", [flow(1).key])) == 1
    index = local.machine.position.index
    assert local.machine.required_import_index("dc2", index) == index


def test_imported_deletion_suppresses_record_from_third_datacenter():
    local = linked_cluster()
    import_changes(local, delete_changes(flow(1, 50), origin="dc3"), origin="dc3")
    import_changes(local, put_changes(flow(1, 49)))
    assert lookup_flow(local, flow(1)) is None


def test_capacity_counts_each_flow_once():
    rng, local = random.Random(1), linked_cluster()
    for step in range(300):
        records = [flow(rng.randrange(30), step, backend_name=rng.choice(("", "web"))) for _ in range(4)]
        origin = rng.choice(("dc1", "dc3"))
        match rng.randrange(7):
            case 0 | 1:
                put(local, "dc2", *records)
            case 2 | 3:
                import_changes(local, put_changes(*records), origin=origin)
            case 4:
                import_changes(local, delete_changes(*records), origin=origin)
            case 5:
                delete(local, "dc2", *records)
            case _:
                local.do(CommandKind.FLOW_END, encode_flow_end(step, "", [records[0].key]))
        distinct = {key for name in ("dc1", "dc2", "dc3") for key in dump_flows(local.machine, name)}
        assert local.machine.get_flow_usage()[0] == len(distinct)
        if step % 30 == 0:
            assert restore_copy(local).get_flow_usage() == local.machine.get_flow_usage()


def finish_digest(frozen):
    while frozen.hash_next_chunk():
        pass
    frozen.close()
    return frozen


RECORDS = [flow(n, 5, 9000, backend_name="web" * (n % 3 == 0)) for n in range(1, 200)]


def count_differences(copied: list[FlowChangeEvent], *ended):
    source, local = linked_cluster(), linked_cluster()
    put(source, "dc1", *RECORDS, flow(300, 5, 1000))
    frozen = source.machine.flows_digest("dc1", 1000)
    delete(source, "dc1", *RECORDS[:50])
    put(source, "dc1", flow(60, 6), flow(400))
    import_changes(local, copied)
    if ended:
        local.do(CommandKind.FLOW_END, encode_flow_end(6, "", [record.key for record in ended]))
    return finish_digest(local.machine.flows_digest("dc1", 1000)).count_differing_buckets(finish_digest(frozen).buckets)


def test_digest_ignores_order_later_writes_and_deletions():
    assert count_differences(put_changes(*reversed(RECORDS))) == 0
    assert count_differences(put_changes(*RECORDS), RECORDS[4]) == 0


@pytest.mark.parametrize(
    "change", [{"mark": 1}, {"updated_ms": 6}, {"deadline_ms": 9001}, {"bytes_reply": 1 << 63}, {"backend_name": "wex"}]
)
@pytest.mark.parametrize("number", [0, 2, 6])
def test_digest_detects_changed_field(change, number):
    assert count_differences(put_changes(*RECORDS) + put_changes(replace(RECORDS[number], **change))) == 1


def test_digest_detects_missing_and_extra_flows():
    assert count_differences(put_changes(*RECORDS[1:])) == 1
    assert count_differences(put_changes(*RECORDS, flow(500))) == 1
