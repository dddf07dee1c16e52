"""Tests that a renewal extends a flow's lifetime in all datacenters, and never outranks a decision."""

from dataclasses import replace

import pytest

from rocinante.flows import FlowFilter, unpack_record
from rocinante.flows.extensions import build_cut_batch, is_cut
from rocinante.flows.field_mask import FieldMask
from rocinante.flows.filter import BackendMatch
from rocinante.pb.v1 import flow_pb2
from rocinante.server.api.handlers.flow_updates import list_live_entries
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import LinkSourceState, encode_link_takeover
from rocinante.state.datacenter_links.recovery import FlowRecoveryStep, encode_link_recover
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions
from rocinante.tables.flow_commands import (
    encode_delete_where,
    encode_end_where,
    encode_expire,
    encode_flow_end,
    encode_put,
)
from tests.unit.state.harness import copy_machine, upgrade_driver
from tests.unit.state.link_helpers import (
    Cluster,
    FlowLink,
    all_rows,
    apply_update,
    delete,
    delete_changes,
    dump_flows,
    flow,
    import_changes,
    link_position,
    linked_cluster,
    put,
    put_changes,
)

OLD = "10.0.0.1:80"
NEW = "10.0.0.2:80"
CLAIMED_MS = 100
DEADLINE_MS = 1000
RENEWAL = FlowUpdateOptions(ExistenceCondition.PRESENT, fields=FieldMask.DEADLINE_MS)


class Sites:
    """Two datacenters, which exchange changes only in `heal`. `owner` has claimed the flows, and `other` knows them."""

    def __init__(self, owner, other, records):
        self.owner = owner
        self.other = other
        self.records = records
        self.keys = [record.key for record in records]
        self.clusters = {owner: linked_cluster(), other: linked_cluster()}
        self.links = [
            FlowLink(self.clusters[source], self.clusters[replica], source)
            for source, replica in ((owner, other), (other, owner))
        ]
        for number, (name, cluster) in enumerate(self.clusters.items(), 1):
            put(cluster, name, flow(number))  # keeps the stores in existence, as at a busy site
        put(self.clusters[owner], owner, *records)
        self.heal()

    def heal(self, transfer="live"):
        for link in self.links * 2:
            if transfer == "live":
                self._import_live_changes(link)
            else:
                list(link.full_sync() if transfer == "full" else link.incremental_sync())
                link.sweep()
        for link in self.links:
            assert dump_flows(link.source.machine, link.origin) == dump_flows(link.replica.machine, link.origin)

    def _import_live_changes(self, link):
        """Also sends the flows that the source has ended in the subscriber's table, as a node does."""
        (subscriber,) = self.clusters.keys() - {link.origin}
        position = link_position(link.replica, link.origin)
        head = link.source.machine.position.index
        encoded = link.source.encode_changes_between(position.index, head, link.origin)
        for change in link.source.changes_since(position.index, subscriber):
            if change.superseded_times:
                encoded += link.source.machine.encode_ended_flows(link.origin, change)[0]
        if head > position.index:
            import_changes(
                link.replica, encoded, position._replace(incarnation=link.incarnation, index=head), origin=link.origin
            )

    def renew(self, name, now_ms, deadline_ms, fields=FieldMask.DEADLINE_MS):
        """Renews the flows in their reverse direction, and returns the deadlines in the response."""
        records = [replace(flow(0, now_ms), original=record.original.turned()) for record in self.records]
        options = RENEWAL._replace(now_ms=now_ms, deadline_ms=deadline_ms, fields=fields)
        results = apply_update(self.clusters[name], options, records, name)
        assert all(applied for applied, _, _ in results)
        return {record.deadline_ms for _, _, record in results}

    def move(self, name):
        options = RENEWAL._replace(fields=FieldMask.BACKEND, now_ms=CLAIMED_MS)
        apply_update(self.clusters[name], options, [replace(record, backend=NEW) for record in self.records], name)

    def cut(self, name):
        entries = self.clusters[name].machine.get_flows(self.keys, CLAIMED_MS)
        batch, _ = build_cut_batch([(entry.key, entry.value) for entry in entries], CLAIMED_MS)
        self.clusters[name].do(CommandKind.FLOW_PUT, encode_put(name, batch))

    def release(self, name):
        self.clusters[name].do(CommandKind.FLOW_END, encode_flow_end(CLAIMED_MS, "", self.keys))

    def delete_by_filter(self, name, now_ms=CLAIMED_MS):
        body = encode_delete_where(all_rows(self.owner), FlowFilter(backend=BackendMatch(bytes([10, 0, 0, 1]))))
        assert self.clusters[name].do(CommandKind.FLOW_END_WHERE, encode_end_where(now_ms, body)) == len(self.keys)

    def expire(self, now_ms):
        for cluster in self.clusters.values():
            for origin in self.clusters:
                cluster.do(CommandKind.FLOW_EXPIRE, encode_expire(now_ms, all_rows(origin)))

    def read(self, now_ms, describe=lambda record: record.deadline_ms):
        """Returns the set of results at all sites, after checking that all kinds of reads agree."""
        results = set()
        assigned = FlowFilter.parse(backend="10.0.0.0/24")
        for name in self.clusters:
            machine = self.clusters[name].machine
            entries = machine.get_flows(self.keys, now_ms)
            assert entries == [machine.get_flows([key], now_ms)[0] for key in self.keys]
            packed = machine.lookup_packed_flows(b"".join(self.keys), now_ms)._asdict()
            assert list_live_entries(flow_pb2.UpdateFlowsResponse(packed=packed)) == entries
            live = set(entries) - {None}
            assert sorted(machine.list_flows(assigned, 100, b"", now_ms).flows) == sorted(live)
            assert machine.count_matching_flows(assigned, now_ms) == len(live)
            results |= {entry and describe(unpack_record(entry.key, entry.value)) for entry in entries}
        return results


@pytest.fixture(params=[("dc1", "dc2"), ("dc2", "dc1")], ids="-".join)
def names(request):
    return request.param


@pytest.fixture(params=[(1, ""), (30, ""), (2, "web")], ids=["single", "bulk", "named"])
def sites(request, names):
    count, name = request.param
    return Sites(*names, [flow(10 * n, CLAIMED_MS, DEADLINE_MS, backend=OLD, backend_name=name) for n in range(count)])


@pytest.mark.slow
@pytest.mark.parametrize("transfer", ["live", "incremental", "full"])
@pytest.mark.parametrize("owner_renews", [True, False])
@pytest.mark.parametrize(
    ("decide", "expected"),
    [(Sites.move, NEW), (Sites.cut, "cut"), (Sites.release, None), (Sites.delete_by_filter, None)],
)
def test_later_renewals_lose_to_decision_made_in_millisecond_of_claim(sites, decide, expected, owner_renews, transfer):
    decide(sites, sites.other if owner_renews else sites.owner)
    for now_ms in (500, 600, 700):
        sites.renew(sites.owner if owner_renews else sites.other, now_ms, now_ms + 1000)
    sites.heal(transfer)
    assert sites.read(800, lambda record: "cut" if is_cut(record) else str(record.backend)) == {expected}


@pytest.mark.parametrize("transfer", ["live", "incremental", "full"])
def test_renewal_of_remote_flow_extends_it_everywhere(sites, transfer):
    assert sites.renew(sites.other, 500, 2000) == {2000}
    sites.heal(transfer)
    assert sites.read(600) == sites.read(1500) == {2000}
    sites.expire(1500)
    sites.heal(transfer)
    assert sites.read(1500, repr) == {repr(replace(record, deadline_ms=2000)) for record in sites.records}
    assert sites.read(2000) == {None}


def test_renewals_keep_flow_of_lost_datacenter(sites):
    for now_ms in (500, 1200, 1900):
        sites.expire(now_ms)
        sites.renew(sites.other, now_ms, now_ms + 1000)
    sites.heal("incremental")
    assert sites.read(2000) == {2900}


@pytest.mark.parametrize("by_takeover", [False, True])
def test_expiry_of_copy_during_partition_does_not_end_renewed_flow(sites, by_takeover):
    sites.renew(sites.owner, 500, 5000)
    if by_takeover:
        sites.clusters[sites.other].do(CommandKind.LINK_TAKE, encode_link_takeover(all_rows(sites.owner), sites.other))
    else:
        sites.renew(sites.other, 600, 1100)
    sites.clusters[sites.other].do(CommandKind.FLOW_EXPIRE, encode_expire(1200, all_rows(sites.other)))
    sites.heal("incremental")
    assert sites.read(1200) == {5000}


def test_takeover_replaces_shorter_local_copy_once(sites):
    sites.renew(sites.other, 400, 2000)
    sites.renew(sites.owner, 500, 5000)
    sites.heal()
    other = sites.clusters[sites.other]
    takeover = encode_link_takeover(all_rows(sites.owner), sites.other)
    other.do(CommandKind.LINK_TAKE, takeover)
    assert {entry.origin for entry in other.machine.get_flows(sites.keys, 3000)} == {sites.other}
    assert other.do(CommandKind.LINK_TAKE, takeover) == 0


def test_only_decision_shortens_lifetime_granted_elsewhere(sites):
    assert sites.renew(sites.other, 200, 300) == {DEADLINE_MS}
    assert sites.renew(sites.other, 200, 300, FieldMask.DEADLINE_MS | FieldMask.UPDATED_MS) == {300}


def test_deletion_from_one_origin_ends_copies(sites):
    sites.renew(sites.other, 500, 2000)
    sites.heal()
    delete(sites.clusters[sites.owner], sites.owner, *sites.records)
    sites.heal()
    assert sites.read(600) == {None}


@pytest.mark.parametrize(("written_ms", "expected"), [(400, None), (600, DEADLINE_MS)])
def test_filtered_deletion_ends_only_earlier_concurrent_write(sites, written_ms, expected):
    put(sites.clusters[sites.other], sites.other, *[replace(record, updated_ms=written_ms) for record in sites.records])
    sites.delete_by_filter(sites.owner, 500)
    sites.heal()
    assert sites.read(700) == {expected}


def test_filtered_deletion_of_replaced_record_keeps_moved_flow(sites):
    sites.move(sites.other)
    sites.heal()
    sites.delete_by_filter(sites.owner, 500)
    sites.heal()
    assert sites.read(700, lambda record: str(record.backend)) == {NEW}


def test_later_deadline_does_not_decide_between_simultaneous_claims():
    cluster = linked_cluster()
    put(cluster, "dc2", flow(1, 10, 9000, backend=NEW))
    import_changes(cluster, put_changes(flow(1, 10, 1000, backend=OLD)))
    assert cluster.machine.get_flows([flow(1).key], 20)[0].origin == "dc1"


def test_renewal_that_creates_flow_wins_over_its_deletion(sites):
    sites.release(sites.other)
    options = RENEWAL._replace(existence=ExistenceCondition.ABSENT | ExistenceCondition.PRESENT, now_ms=200)
    apply_update(sites.clusters[sites.other], options, sites.records, sites.other)
    sites.heal()
    assert sites.read(300) == {DEADLINE_MS}


@pytest.mark.parametrize(("local_ms", "replica_ms"), [(1000, 2000), (2000, 1000)])
def test_recovery_keeps_later_deadline(local_ms, replica_ms):
    cluster = linked_cluster()
    put(cluster, "dc2", flow(1, 10, local_ms))
    import_changes(cluster, put_changes(flow(1, 10, replica_ms)), origin="dc2@dc1", source="dc1")
    merge = encode_link_recover(FlowRecoveryStep.MERGE, "dc2", "dc2@dc1", rows=all_rows("dc2@dc1"))
    cluster.do(CommandKind.LINK_RECOVER, merge)
    assert [unpack_record(*pair) for pair in dump_flows(cluster.machine, "dc2").items()] == [flow(1, 10, 2000)]


@pytest.mark.parametrize(("updated_ms", "count"), [(10, 0), (30, 1)], ids=["renewal", "new-claim"])
def test_source_that_lost_deletion_cannot_revive_flow_by_renewal(updated_ms, count):
    cluster = linked_cluster()
    import_changes(cluster, put_changes(flow(1, 10, 1000)) + delete_changes(flow(1, 20)))
    import_changes(cluster, put_changes(flow(1, updated_ms, 2000)), source_state=LinkSourceState(is_recovering=True))
    assert cluster.machine.count_flow_records() == count


def test_renewal_advances_timestamp_until_cluster_version_6():
    cluster = Cluster()
    upgrade_driver(cluster, 5)
    put(cluster, "dc2", flow(1, 10))
    cluster.machine = copy_machine(cluster.machine)
    assert apply_update(cluster, RENEWAL, [flow(1, 20, 500)]) == [(True, "dc2", flow(1, 20, 500))]
    upgrade_driver(cluster, 6)
    assert apply_update(cluster, RENEWAL, [flow(1, 30, 600)]) == [(True, "dc2", flow(1, 20, 600))]
