"""Tests the evidence that a drain needs: connections, absent balancers and datacenters, and exclusions."""

from dataclasses import replace

import pytest

from rocinante.backends import constants
from rocinante.backends.readiness import Readiness
from rocinante.backends.records import (
    ABSENCE_MS_MAX,
    HAPROXY_AGENT,
    OBSERVER_LIFETIME_MS,
    PYTHON_BALANCER,
    RESTART_MS,
    parse_backend_address,
)
from rocinante.backends.votes import BackendEntry, Loss, Vote
from rocinante.flows.session import listing_flow, session_flow
from rocinante.formats.backends import BackendHealth, BackendState, BackendUsage
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.failover import BalancerState
from rocinante.server.monitoring.backends import BackendDirectory
from rocinante.server.monitoring.constants import BALANCER_ROUND_S
from tests.support.balancers import make_report
from tests.unit.server.monitoring.fleet import IDLE, Fleet
from tests.unit.server.monitoring.status_records import DEAD, PASSING, START_MS, UP, WAIT_S, A, C, StatusNode

LEAVING = IDLE._replace(is_draining=True)
LB2 = "affinity agent on lb2 in dc1, pid 2"


@pytest.fixture
def fleet():
    fleet = Fleet()
    fleet.change(BackendState.DRAINING)
    fleet.confirm(1)
    fleet.confirm(2)
    assert fleet.is_safe()
    assert fleet.get_backend().connections == 0
    return fleet


# --- connections


@pytest.mark.parametrize("state", [BackendState.DRAINING, BackendState.DISABLED])
def test_open_connection_blocks_a_drain(fleet, state):
    fleet.change(state)
    fleet.confirm(1)
    fleet.confirm(2, IDLE._replace(connections=3))
    backend = fleet.get_backend()
    assert not backend.safe_to_stop
    assert backend.connections == 3
    assert backend.remaining == (BackendUsage(LB2, connections=3),)
    fleet.confirm(2)
    assert fleet.is_safe()


def test_balancer_that_has_not_counted_blocks_a_drain(fleet):
    fleet.confirm(2, UP)
    backend = fleet.get_backend()
    assert not backend.safe_to_stop
    assert backend.connections is None
    assert backend.waiting_for == (f"{LB2} has not counted its connections yet",)


def test_failed_count_blocks_a_drain(fleet):
    fleet.confirm(2, None, problem="its proxy is in another network namespace")
    backend = fleet.get_backend()
    assert not backend.safe_to_stop
    assert backend.connections is None
    assert backend.waiting_for == (f"{LB2} cannot count connections: its proxy is in another network namespace",)
    assert fleet.is_safe("lb2")


def test_balancer_without_counts_causes_a_warning_and_an_unknown_count(fleet):
    fleet.confirm(2, UP, counts_connections=False)
    assert fleet.is_safe()
    assert fleet.describe().warnings == (f"{LB2}: does not count open connections",)
    assert fleet.get_backend().connections is None
    fleet.confirm(1, IDLE._replace(connections=2))
    assert fleet.get_backend().waiting_for == ("at least 2 connections are open",)
    assert not fleet.is_safe()


def test_agents_of_one_host_count_a_connection_once(fleet):
    fleet.confirm(1, IDLE._replace(connections=4))
    fleet.confirm(2, IDLE._replace(connections=5), host="lb1")
    fleet.confirm(3, IDLE._replace(connections=1))
    fleet.confirm(4, IDLE._replace(connections=2), host="lb1", kind=PYTHON_BALANCER)
    assert fleet.get_backend().connections == 5 + 1 + 2


def test_status_says_where_sessions_remain_and_when_they_can_end(fleet):
    fleet.add_session("ann", 60)
    fleet.add_session("bob", 300, "dc2")
    fleet.add_session("eve", 120, "dc2")
    backend = fleet.get_backend()
    assert backend.remaining == (BackendUsage("dc2", 2), BackendUsage("dc1", 1))
    assert backend.earliest_end_ms == START_MS + 300_000


@pytest.mark.parametrize("holds_sessions", [False, True])
def test_dead_backend_is_waited_for_only_while_it_holds_its_sessions(fleet, holds_sessions):
    fleet.add_session("ann")
    for instance in 1, 2:
        fleet.confirm(instance, DEAD._replace(connections=1, loss=Loss.CONNECTIONS, holds_sessions=holds_sessions))
    fleet.publish()
    assert fleet.get_backend().health is BackendHealth.DOWN
    assert fleet.is_safe() is not holds_sessions


def test_expiry_counts_only_once_every_balancer_has_reported_after_it(fleet):
    fleet.add_session("ann", 5)
    assert not fleet.is_safe()
    fleet.now_s += 6
    fleet.confirm(1)
    assert fleet.get_backend().waiting_for == ("not all balancers have reported since the last session expired",)
    assert not fleet.is_safe()
    fleet.confirm(2)
    assert fleet.is_safe()


def test_released_session_needs_no_further_report(fleet):
    fleet.add_session("ann", 5)
    assert not fleet.is_safe()
    fleet.now_s += 1
    fleet.delete(session_flow("web", "ann").key())
    assert fleet.is_safe()
    fleet.now_s += 5
    assert fleet.is_safe()


def test_suspect_backend_is_waited_for(fleet):
    fleet.add_session("ann")
    fleet.confirm(1, DEAD._replace(connections=0))
    fleet.confirm(2, PASSING._replace(connections=0))
    fleet.now_s += WAIT_S
    fleet.publish()
    assert not fleet.is_safe()


# --- absent balancers


def test_silent_agent_blocks_a_drain_after_it_has_ceased_to_be_an_observer(fleet):
    fleet.now_s += OBSERVER_LIFETIME_MS / 1000 - 1
    fleet.confirm(1)
    assert fleet.get_verdict().sole_observer == 0
    fleet.now_s += 1
    assert fleet.get_verdict().sole_observer == 1
    assert fleet.get_unconfirmed() == (f"{LB2}: silent for 15 min",)
    assert fleet.get_backend().connections is None
    fleet.confirm(2)
    assert fleet.get_verdict().sole_observer == 0
    assert fleet.is_safe()


def test_stopped_agent_blocks_a_drain_at_once(fleet):
    fleet.confirm(2, stopped_ms=fleet.now_ms())
    assert fleet.get_unconfirmed() == (f"{LB2}: stopped for 0 ms, but its proxy may still have users",)
    fleet.now_s += RESTART_MS / 1000
    assert fleet.get_verdict().sole_observer == 1
    assert not fleet.is_safe()


def test_sessions_of_an_absent_haproxy_agent_are_unknown(fleet):
    fleet.confirm(2, kind=HAPROXY_AGENT, check_timeout_ms=0, stopped_ms=fleet.now_ms())
    fleet.now_s += RESTART_MS / 1000
    assert fleet.get_backend().sessions is None


@pytest.mark.parametrize(
    ("fields", "is_replaced"),
    [({}, True), ({"started_ms": 4_999}, False), ({"host": "lb3"}, False), ({"kind": HAPROXY_AGENT}, False)],
)
def test_stopped_agent_is_replaced_only_by_a_later_one_on_its_host(fleet, fields, is_replaced):
    fleet.confirm(2, started_ms=1_000, stopped_ms=5_000)
    fleet.confirm(3, **{"host": "lb2", "started_ms": 5_000} | fields)
    fleet.publish()
    assert fleet.is_safe() is is_replaced


def test_excluded_host_is_named_and_not_waited_for(fleet):
    fleet.now_s += 60
    fleet.confirm(1)
    assert not fleet.is_safe("lb1", "lb", "dc2")
    assert fleet.is_safe("LB2")
    assert fleet.describe("LB2", "lb7").excluded == ("LB2",)


def test_exclusion_does_not_waive_the_sessions(fleet):
    fleet.add_session("ann", origin="dc2")
    assert not fleet.is_safe("dc2")


def test_excluded_host_may_have_a_balancer_without_reports(fleet):
    fleet.balancers.record_report(make_report(9, name="web", host="lb9", pid=9))
    assert not fleet.is_safe()
    assert fleet.is_safe("lb9")
    assert fleet.describe("lb9").excluded == ("lb9",)


def test_only_balancers_that_do_not_report_are_forgotten(fleet):
    assert fleet.forget("lb2") == []
    fleet.now_s += 60
    fleet.confirm(1)
    assert fleet.forget("dc1") == [f"web: {LB2}"]
    assert fleet.is_safe()


def test_host_is_forgotten_in_all_services_when_the_first_falls_silent(fleet):
    fleet.now_s += 8
    fleet.confirm(2, service="db")
    fleet.now_s += 18
    assert fleet.forget("lb2") == []
    fleet.now_s += 5
    assert fleet.forget("lb2") == [f"db: {LB2}", f"web: {LB2}"]


def test_current_report_of_a_partly_silent_host_is_not_forgotten(fleet):
    fleet.now_s += 31
    fleet.confirm(2, service="db")
    assert fleet.forget("lb2") == [f"web: {LB2}"]


def test_node_that_missed_reports_confirms_nothing_for_one_round(fleet):
    fleet.balancers.record_gap()
    assert fleet.get_unconfirmed() == ("datacenter dc1: this node has not heard from all balancers yet",)
    fleet.now_s += BALANCER_ROUND_S
    assert fleet.is_safe()


# --- datacenters


@pytest.fixture
def linked(fleet, monkeypatch):
    """Gives the fleet a link to dc2 that has worked, and is now down."""
    fleet.link_views = [LinkView("dc2", "dc2", LinkState.DOWN)]
    gather = BackendDirectory._gather_knowledge
    monkeypatch.setattr(
        BackendDirectory, "_gather_knowledge", lambda self: gather(self)._replace(known_datacenters={"dc2"})
    )
    return fleet


def test_datacenter_that_never_had_the_service_does_not_count(linked):
    linked.publish()
    assert linked.is_safe()


def test_datacenter_that_was_never_reached_counts(fleet):
    fleet.link_views = [LinkView("dc2", "dc2", LinkState.DOWN)]
    assert not fleet.is_safe()
    assert fleet.is_safe("dc2")
    assert fleet.describe("dc2").excluded == ("dc2",)


def make_partly_live_link(*skipped_services):
    capacity = {"out_of_capacity": True, "partly_live": True, "skipped_services": skipped_services}
    return LinkView("dc2", "dc2", LinkState.DOWN, lag_ms=60_000, **capacity)


def test_link_out_of_capacity_blocks_only_drains_of_skipped_services(fleet):
    fleet.link_views = [make_partly_live_link("crawled")]
    assert fleet.is_safe()
    assert "its link is out of capacity" in fleet.describe().warnings[0]
    fleet.link_views = [make_partly_live_link("crawled", "web")]
    assert fleet.get_unconfirmed() == ("datacenter dc2: its link is down",)


def test_link_out_of_capacity_blocks_drains_of_other_balancers_than_affinity_agents(fleet):
    fleet.link_views = [make_partly_live_link()]
    fleet.confirm(3, kind=PYTHON_BALANCER)
    assert fleet.get_unconfirmed() == ("datacenter dc2: its link is down",)


def test_datacenter_counts_after_its_listings_have_expired(linked):
    linked.list_backend(C, "dc2")
    (record,) = [item for item in linked.publish().puts if item.application_data == b"dc2"]
    assert record.deadline_ms == START_MS + ABSENCE_MS_MAX
    assert linked.publish().puts == []
    linked.delete(listing_flow("web", parse_backend_address(C)).key(), origin="dc2")
    assert linked.get_unconfirmed() == ("datacenter dc2: its link is down",)
    assert linked.forget("dc2") == ["web: datacenter dc2"]
    assert linked.is_safe()


def test_record_of_a_datacenter_is_renewed_while_it_has_the_service(linked):
    linked.confirm(3, origin="dc2")
    linked.publish()
    linked.now_s += constants.DATACENTER_RECORD_RENEWAL_MS / 1000 + 1
    assert [item.deadline_ms for item in linked.publish().puts if item.application_data == b"dc2"] == [
        linked.now_ms() + ABSENCE_MS_MAX
    ]


def test_datacenter_without_balancers_does_not_count_while_its_link_is_live(linked):
    linked.confirm(3, origin="dc2")
    linked.publish()
    linked.now_s += 60
    linked.link_views = [replace(linked.link_views[0], state=LinkState.LIVE)]
    assert len(linked.forget("dc2")) == 1
    linked.confirm(1)
    linked.confirm(2)
    assert linked.is_safe()


# --- drains without a stored state


@pytest.fixture
def leaving(fleet):
    fleet.change(BackendState.ENABLED)
    fleet.confirm(1, LEAVING)
    fleet.confirm(2, LEAVING)
    assert fleet.is_safe()
    return fleet


@pytest.mark.parametrize(
    ("entry", "fields"),
    [
        (IDLE, {}),
        (LEAVING._replace(connections=1), {}),
        (LEAVING._replace(awaits_sessions=True), {}),
        (BackendEntry(is_guest=True, connections=1), {}),
        (BackendEntry(is_guest=True), {}),
        (UP._replace(is_draining=True), {"counts_connections": False}),
    ],
    ids=["lister", "connection", "first visitor", "guest", "standby", "no counts"],
)
def test_backend_that_left_needs_the_evidence_of_every_balancer(leaving, entry, fields):
    leaving.confirm(2, entry, **fields)
    assert not leaving.is_safe()
    assert leaving.is_safe("lb2")


def test_backend_that_nobody_lists_is_safe_to_stop_without_sessions_and_connections(leaving):
    def is_safe():
        return leaving.directory.describe_drain("web", A).backends[0].safe_to_stop

    leaving.confirm(1, None)
    leaving.confirm(2, BackendEntry(is_guest=True, connections=1))
    assert not is_safe()
    leaving.confirm(2, None)
    assert is_safe()
    leaving.add_session("ann")
    assert not is_safe()


def test_service_without_reports_has_no_backend_that_is_safe_to_stop():
    node = StatusNode()
    node.list_backend(A)
    assert not node.directory.describe_drain("web", A).backends[0].safe_to_stop
    assert node.directory.describe_drain("api", A) is None


# --- enabling


@pytest.mark.parametrize(
    ("entry", "fields", "expected"),
    [
        (UP, {}, True),
        (UP, {"intents_digest": 1}, False),
        (BackendEntry(Vote.UNCHECKED), {}, False),
        (BackendEntry(Vote.UNCHECKED), {"check_group": 0}, True),
        (PASSING, {}, False),
        (DEAD, {}, False),
        (UP._replace(is_flapping=True), {}, False),
        (LEAVING, {}, False),
        (None, {}, True),
    ],
    ids=["up", "unconfirmed", "rising", "no check", "may be rising", "dead", "flapping", "draining", "not listed"],
)
def test_backend_gets_new_sessions_once_every_live_lister_can_send_them(fleet, entry, fields, expected):
    assert not fleet.get_backend().gets_new_sessions
    fleet.change(BackendState.ENABLED)
    fleet.confirm(1, UP)
    fleet.confirm(2, entry, **fields)
    assert fleet.get_backend().gets_new_sessions is expected
    assert fleet.describe("lb2").backends[0].gets_new_sessions


def test_agent_that_has_stopped_vouches_for_no_backend(fleet):
    stopped = {"check_group": 0, "readiness": Readiness(state=BalancerState.STOPPED)}
    fleet.change(BackendState.ENABLED)
    fleet.confirm(1, UP)
    fleet.confirm(2, BackendEntry(Vote.UNCHECKED), **stopped)
    assert fleet.get_backend().gets_new_sessions
    fleet.confirm(1, BackendEntry(Vote.UNCHECKED), **stopped)
    assert not fleet.get_backend().gets_new_sessions
