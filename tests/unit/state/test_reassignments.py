"""Tests that PUT events report exactly the live flows whose backend changed."""

from dataclasses import replace

import pytest

from rocinante.flows import FlowFilter, decode_batch, encode_batch, packed
from rocinante.flows.field_mask import FieldMask
from rocinante.state.command import CommandKind
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions
from rocinante.tables.events import FlowChangeKind
from rocinante.tables.flow_commands import encode_put
from tests.unit.state.harness import snapshot_chunks
from tests.unit.state.link_helpers import (
    apply_update,
    delete_changes,
    flow,
    import_changes,
    linked_cluster,
    put,
    put_changes,
)

A = "10.0.0.1:80"
B = "10.0.0.2:80"


@pytest.fixture
def cluster():
    cluster = linked_cluster()
    cluster.machine.track_reassignments(FlowFilter())
    return cluster


def take_moves(cluster):
    """Returns the new backend of each flow that was reassigned since the last call."""
    puts = [change for events in cluster.history for change in events.flows if change.kind is FlowChangeKind.PUT]
    cluster.history.clear()
    assert all(change.reassigned is not None for change in puts)
    records = [record for change in puts if change.reassigned for record in decode_batch(change.reassigned)]
    return {record.key: record.backend_name or str(record.backend) for record in records}


@pytest.mark.parametrize("encode", [bytes, packed])
def test_put_reports_only_changed_backends(cluster, encode):
    put(cluster, "dc2", *[flow(number, backend=A) for number in range(100)])
    records = [flow(number, 2, backend=A if number % 3 else B) for number in range(200)]
    for batch in encode_batch(records):
        cluster.do(CommandKind.FLOW_PUT, encode_put("dc2", encode(batch)))
    assert take_moves(cluster) == {flow(number).key: B for number in range(0, 100, 3)}


def test_ipv4_batches_are_tracked_only_once_a_watch_can_match_them():
    cluster = linked_cluster()
    cluster.machine.track_reassignments(FlowFilter.parse(address=["2001:db8::1"]))
    put(cluster, "dc2", flow(1, backend=A))
    assert [change.reassigned for change in cluster.history.pop().flows] == [None]
    cluster.machine.track_reassignments(FlowFilter.parse(address=["10.0.0.0/8"]))
    put(cluster, "dc2", flow(1, 2, backend=B))
    assert take_moves(cluster) == {flow(1).key: B}


def test_layout_is_not_a_move_but_name_is(cluster):
    record = flow(1, backend=A)
    for data in (b"", b"data", b""):
        put(cluster, "dc2", replace(record, application_data=data))
    assert take_moves(cluster) == {}
    put(cluster, "dc2", replace(record, backend_name="web"))
    assert take_moves(cluster) == {record.key: "web"}
    put(cluster, "dc2", record)
    assert take_moves(cluster) == {record.key: A}


@pytest.mark.parametrize("count", [1, 100])
def test_update_reports_moves_but_not_claims_or_renewals(cluster, count):
    def update(existence, fields, backend, now_ms):
        options = FlowUpdateOptions(existence, fields=fields, deadline_ms=now_ms + 1000, now_ms=now_ms)
        records = [flow(10 * number, now_ms, backend=backend) for number in range(count)]
        assert all(applied for applied, _, _ in apply_update(cluster, options, records))
        return list(take_moves(cluster).values())

    assert update(ExistenceCondition.ABSENT, FieldMask.BACKEND, A, 1000) == []
    assert update(ExistenceCondition.PRESENT, FieldMask.DEADLINE_MS, B, 1100) == []
    assert update(ExistenceCondition.PRESENT, FieldMask.BACKEND, B, 1200) == [B] * count
    assert update(ExistenceCondition.ABSENT, FieldMask.BACKEND, A, 9000) == [], "the flows had expired"


def test_import_reports_only_remote_records_that_win(cluster):
    put(cluster, "dc2", *[flow(number, 10, backend=A) for number in (1, 2, 3)])
    remote = [flow(1, 11, backend=B), flow(2, 9, backend=B), flow(3, 11, backend=A), flow(4, 11, backend=B)]
    import_changes(cluster, put_changes(*remote))
    assert take_moves(cluster) == {flow(1).key: B}


def test_import_of_ended_flow_is_not_a_move(cluster):
    import_changes(cluster, put_changes(flow(1, 10, backend=A)))
    import_changes(cluster, delete_changes(flow(1, 20), origin="dc3"), origin="dc3")
    import_changes(cluster, put_changes(flow(1, 15, backend=B)))
    assert take_moves(cluster) == {}


def test_tracking_survives_snapshot_installation(cluster):
    import_changes(cluster, put_changes(flow(1, 10, backend=A)))
    cluster.machine.restore(snapshot_chunks(cluster.machine))
    import_changes(cluster, put_changes(flow(1, 11, backend=B)))
    assert take_moves(cluster) == {flow(1).key: B}


@pytest.mark.parametrize("deadline_ms", [500, 5000], ids=["past", "future"])
@pytest.mark.parametrize(("count", "data"), [(1, b""), (1200, b""), (1, b"data")], ids=["run", "bulk", "variable"])
def test_shortened_lifetime_is_reported_if_flow_has_backend(cluster, count, data, deadline_ms):
    assigned = [flow(10 * number, 1, 9000, backend=A, application_data=data) for number in range(count)]
    records = [*assigned, flow(1, 1, 9000)]
    put(cluster, "dc2", *records)
    renewal = FlowUpdateOptions(ExistenceCondition.PRESENT, None, FieldMask.DEADLINE_MS, deadline_ms, now_ms=1000)
    apply_update(cluster, renewal, records)
    assert take_moves(cluster) == {record.key: A for record in assigned}
