"""Tests the nodes' rules for delayed writes, for the causes of deletions, and for the gate. Time is virtual."""

import pytest

from rocinante.client.flow_messages import FLOW_DELETE, FLOW_GET, FLOW_UPDATE, FLOW_WATCH
from rocinante.errors import InvalidArgument, Unavailable
from rocinante.flows import FlowRecord, encode_batch
from rocinante.formats.datacenter_links import LinkAction
from rocinante.formats.flow_messages import record_to_message
from rocinante.pb.v1 import flow_pb2 as pb
from tests.integration.links.simulated_sites import (
    FLOW,
    A,
    B,
    C,
    SiteClient,
    reconnect,
    running_sites,
    stored_backends,
    stored_records,
)
from tests.sim.failover.plan import Disk

pytestmark = pytest.mark.slow
(BATCH,) = encode_batch([FlowRecord(FLOW, backend=A)])
LINK_STATES = pytest.mark.parametrize("is_cut", [False, True], ids=["linked", "cut"])


@pytest.fixture
def fleet():
    with running_sites() as fleet:
        yield fleet


@pytest.fixture
def dc1(fleet):
    return SiteClient(fleet, 0)


@pytest.fixture
def dc2(fleet):
    return SiteClient(fleet, 1)


def decide(fleet) -> int:
    """Returns the time of a decision, and lets a second pass."""
    now_ms = fleet.scheduler.wall_ms()
    fleet.run(1)
    return now_ms


def restart_without_link(fleet, disk=Disk.UNCHANGED):
    fleet.set_partitioned(True)
    fleet.crash_site(fleet.sites[0])
    fleet.restart_site(fleet.sites[0], disk)
    fleet.run(3)


@LINK_STATES
@pytest.mark.parametrize("later", [C, None], ids=["move", "release"])
@pytest.mark.parametrize("is_write_back", [False, True])
def test_delayed_write_loses_to_later_decision(fleet, dc1, dc2, is_cut, later, is_write_back):
    dc1.write(A)
    known_ms = stored_records(fleet)[0].updated_ms
    decided_ms = 0 if is_write_back else decide(fleet)
    fleet.set_partitioned(is_cut)
    assert dc2.write(later) if later else dc2.release()
    assert dc1.write(B, decided_ms=decided_ms, known_ms=known_ms) == is_cut
    reconnect(fleet)
    assert stored_backends(fleet) == [later, later]


@LINK_STATES
def test_delayed_write_overrides_earlier_decision(fleet, dc1, dc2, is_cut):
    fleet.set_partitioned(is_cut)
    dc2.write(A)
    assert dc1.write(B, decided_ms=decide(fleet))
    reconnect(fleet)
    assert stored_backends(fleet) == [B, B]


def test_decision_with_slow_clock_overrides_record_that_it_knew(fleet, dc1, dc2):
    dc1.write(A)
    known_ms = stored_records(fleet)[0].updated_ms
    restart_without_link(fleet, Disk.EMPTY)
    assert dc1.write(B, decided_ms=1, known_ms=known_ms)
    reconnect(fleet)
    assert [(record.backend, record.updated_ms) for record in stored_records(fleet)] == [(B, known_ms + 1)] * 2
    assert dc2.release(decided_ms=1, known_ms=known_ms + 1)
    assert stored_backends(fleet) == [None, None]


def test_decision_with_fast_clock_is_dated_now(fleet, dc1):
    dc1.write(A, decided_ms=2**64 - 1)
    assert stored_records(fleet)[0].updated_ms < decide(fleet)


@pytest.mark.parametrize("disk", [Disk.UNCHANGED, Disk.EMPTY])
def test_guess_loses_to_earlier_assignment_that_has_not_arrived(fleet, dc1, dc2, disk):
    fleet.set_partitioned(True)
    dc2.write(A)
    restart_without_link(fleet, disk)
    assert dc1.write(B, decided_ms=decide(fleet), guessed=True)
    reconnect(fleet)
    assert stored_backends(fleet) == [A, A]


def test_guess_in_use_loses_to_write_back_of_later_assignment(fleet, dc1):
    guessed_ms, confirmed_ms, used_ms = (decide(fleet) for _ in range(3))
    assert dc1.write(A, updated_ms=guessed_ms, decided_ms=used_ms, guessed=True)
    assert dc1.write(B, known_ms=confirmed_ms)
    assert stored_backends(fleet) == [B, B]


def test_guess_is_not_backdated_for_paused_link(fleet, dc1):
    fleet.sites[0].control_link("dc2", LinkAction.PAUSE)
    fleet.run(5)
    dc1.write(A, decided_ms=(decided_ms := decide(fleet)), guessed=True)
    assert stored_records(fleet)[0].updated_ms >= decided_ms


@LINK_STATES
@pytest.mark.parametrize("is_later", [False, True])
def test_delayed_release_ends_only_earlier_session(fleet, dc1, dc2, is_cut, is_later):
    dc1.write(A)
    fleet.set_partitioned(is_cut)
    before_ms = decide(fleet)
    dc2.write(A)
    dc1.release(decided_ms=before_ms if is_later else decide(fleet))
    reconnect(fleet)
    assert stored_backends(fleet) == [A if is_later else None] * 2


def test_decisions_apply_without_links():
    with running_sites(1) as fleet:
        client = SiteClient(fleet, 0)
        before_ms = decide(fleet)
        client.write(A)
        assert not client.write(B, decided_ms=before_ms)
        assert not client.release(decided_ms=before_ms)
        assert client.release(decided_ms=decide(fleet))
        assert stored_backends(fleet) == [None]


def test_write_back_follows_expiry_of_later_record(fleet, dc1, dc2):
    dc1.write(A)
    known_ms = stored_records(fleet)[0].updated_ms
    dc2.write(A, ttl_s=3)
    fleet.run(15)
    assert stored_backends(fleet) == [None, None]
    assert dc1.write(A, known_ms=known_ms)
    assert stored_backends(fleet) == [A, A]


def test_invalid_decisions_are_rejected(fleet, dc1):
    dc1.write(B)
    valid = {"decided_ms": decide(fleet)}
    for method, request, problem in (
        (FLOW_UPDATE, pb.UpdateFlowsRequest(batch=BATCH, decisions=[valid, valid]), "one item per flow"),
        (FLOW_UPDATE, pb.UpdateFlowsRequest(batch=BATCH, decisions=[{}]), "must have decided_ms or known_ms"),
        (FLOW_DELETE, pb.DeleteFlowsRequest(keys=[FLOW.key()] * 2, decisions=[valid]), "one item per flow"),
        (FLOW_DELETE, pb.DeleteFlowsRequest(keys=[FLOW.key()], origin="*", decisions=[valid]), "with an origin"),
        (FLOW_DELETE, pb.DeleteFlowsRequest(all=True, decisions=[valid]), "with a filter"),
    ):
        with pytest.raises(InvalidArgument, match=problem):
            dc1.call(method, request)
    assert stored_backends(fleet) == [B, B]


@pytest.mark.parametrize("is_expiry", [False, True])
@pytest.mark.parametrize("catch_up", ["live", "incremental", "full"])
def test_deletion_reports_its_cause_in_both_datacenters(fleet, dc1, dc2, is_expiry, catch_up):
    dc1.write(A)
    indexes = [site.log_index for site in fleet.sites]
    if catch_up != "live":
        fleet.sites[0].control_link("dc2", LinkAction.PAUSE)
    dc2.write(B, ttl_s=3)
    assert is_expiry or dc2.release()
    fleet.run(15)
    local_events = dc2.read_events(indexes[1])
    fleet.sites[1].discard_event_history()
    if catch_up == "full":
        fleet.sites[0].control_link("dc2", LinkAction.RESYNC)
    fleet.sites[0].control_link("dc2", LinkAction.RESUME)
    reconnect(fleet)
    for events in (local_events, dc1.read_events(indexes[0], reassignments=True)):
        assert {event.expired for event in events if event.type == pb.FlowEvent.DELETE} == {is_expiry}


@pytest.mark.parametrize("ends_by", ["link", "timeout", "pause"])
def test_gate_rejects_only_requests_that_await_links(fleet, dc1, ends_by):
    def build_calls(**option):
        return [
            (FLOW_UPDATE, pb.UpdateFlowsRequest(batch=BATCH, **option)),
            (FLOW_UPDATE, pb.UpdateFlowsRequest(flows=[record_to_message(FlowRecord(FLOW), "")], **option)),
            (FLOW_DELETE, pb.DeleteFlowsRequest(keys=[FLOW.key()], **option)),
            (FLOW_GET, pb.GetFlowsRequest(packed_keys=FLOW.key(), **option)),
            (FLOW_WATCH, pb.WatchFlowsRequest(**option)),
        ]

    restart_without_link(fleet)
    assert all(dc1.call(*call).index for call in build_calls())
    dc1.write(B)
    for call in build_calls(await_links=True):
        with pytest.raises(Unavailable, match="catching up with dc2") as raised:
            dc1.call(*call)
        assert raised.value.reason == "DATACENTER_CATCHING_UP"
    assert stored_backends(fleet)[0] == B
    fleet.set_partitioned(ends_by != "link")
    if ends_by == "pause":
        fleet.sites[0].control_link("dc2", LinkAction.PAUSE)
    fleet.run(17 if ends_by == "timeout" else 10)
    assert all(dc1.call(*call).index for call in build_calls(await_links=True))
