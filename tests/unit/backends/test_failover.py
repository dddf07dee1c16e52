"""Tests what a node concludes about the loss of each balancer and datacenter."""

import pytest

from rocinante.backends import failover
from rocinante.backends.evacuation.fleet import Fleet as MovingFleet
from rocinante.backends.readiness import (
    NOT_REPORTED,
    LeftOut,
    PathFault,
    Readiness,
    decode_readiness,
    describe_proxy,
    encode_readiness,
    hash_return_address,
)
from rocinante.backends.records import CONNTRACK_AGENT, HAPROXY_AGENT, IPVS_AGENT
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.errors import NotFound
from rocinante.formats.backends import BackendState
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.evacuation import MoveAction
from rocinante.formats.failover import FAULT_DETECTION_MS, BalancerState, FailoverOutcome, StopConfirmation
from tests.support.balancers import make_report
from tests.unit.server.monitoring.fleet import Fleet
from tests.unit.server.monitoring.status_records import DEAD, START_MS, UP, A, B

LINK = LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE)
RISK = ", so newer connections would not survive a move from or to this host"
READY = Readiness(
    BalancerState.ACTIVE, is_replicated=True, takeover_group=7, has_bgp_session=True, has_passed_forward_probe=True
)
GUEST = UP._replace(is_guest=True)
SAFE, UNPROTECTED, UNKNOWN, UNSAFE = FailoverOutcome


class Sites(Fleet):
    """lb1 and lb2 in dc1 carry 30 and 20 connections to A. lb3 in dc2 lists B, and has the copies."""

    def __init__(self):
        super().__init__()
        self.link_views = [LINK]
        self.report_all()

    def report_all(self):
        for number in 1, 2, 3:
            self.report_gateway(number)

    def report_gateway(self, number, entries=None, fields=(), **readiness):
        if number < 3:
            defaults, origin = {A: UP._replace(flows=50, carried_flows=40 - 10 * number)}, "dc1"
        else:
            defaults, origin = {A: GUEST._replace(flows=50), B: UP}, "dc2"
        fields = {"kind": CONNTRACK_AGENT, "readiness": READY._replace(**readiness)} | dict(fields)
        self.report(number, defaults | (entries or {}), origin, **fields)

    def check(self, *without):
        return self.directory.check_failover(None, without, counts_sessions=True)

    def find(self, place):
        """Returns the scenario of a place. That of a host must equal the result of naming it."""
        (scenario,) = (item for item in self.check().services[0].scenarios if item.place == place)
        (named,) = self.check(place).services[0].scenarios
        if not scenario.is_datacenter:
            assert (named.outcome, named.result, named.kept) == (scenario.outcome, scenario.result, scenario.kept)
        return scenario

    def list_states(self):
        return [item.state for item in self.check().services[0].balancers]


@pytest.fixture
def sites():
    return Sites()


def test_host_is_taken_over_within_its_datacenter(sites):
    scenario = sites.find("lb1")
    assert (scenario.outcome, scenario.taken_over_by, scenario.successors) == (SAFE, ("lb2",), 1)
    assert (scenario.kept, scenario.lost, scenario.result) == (30, 0, "all 30 connections are replicated")
    assert [item.connections for item in sites.check().services[0].balancers] == [30, 20, 0]
    assert sites.check().summary == "every balancer can be taken over"


def test_connections_that_end_with_their_backends_are_counted_apart(sites):
    scenario = sites.find("dc1")
    assert (scenario.outcome, scenario.taken_over_by) == (SAFE, ("lb3",))
    assert (scenario.kept, scenario.lost, scenario.lost_with_backends) == (0, 0, 50)
    (planned,) = sites.check("dc1").services[0].scenarios
    assert planned.result == "all 50 connections are replicated; its backends still have 50 connections"
    (hosts,) = sites.check("lb1", "LB2").services[0].scenarios
    assert (hosts.outcome, hosts.taken_over_by, hosts.kept, hosts.lost_with_backends) == (SAFE, ("lb3",), 50, 0)


def test_connection_with_two_gateways_counts_once(sites):
    sites.report_gateway(2, {A: UP._replace(flows=50, carried_flows=50)})
    assert sites.check("lb1", "lb2").services[0].scenarios[0].kept == 50


@pytest.mark.parametrize(
    ("state", "text"),
    [(BalancerState.FAILED, "lb3 in dc2 cannot serve: why"), (BalancerState.WITHDRAWN, "lb3 in dc2 is withdrawn: why")],
)
def test_gateway_without_traffic_matters_only_as_a_successor(sites, state, text):
    sites.report_gateway(3, state=state, reason="why")
    scenario = sites.find("dc1")
    assert (scenario.outcome, scenario.successors, scenario.result) == (UNSAFE, 0, text)
    assert [sites.find(place).outcome for place in ("lb1", "lb3", "dc2")] == [SAFE] * 3
    assert sites.check().summary == f"web is unsafe if dc1 fails: {text}"
    assert sites.check("lb1", "lb2").services[0].scenarios[0].lost == 50


def test_degraded_gateway_endangers_every_loss_but_its_own(sites):
    sites.report_gateway(3, state=BalancerState.DEGRADED, reason="it lags")
    assert [sites.find(place).outcome for place in ("lb1", "dc1", "lb3")] == [UNSAFE, UNSAFE, SAFE]


def test_gateway_with_unshared_connections_cannot_be_stopped(sites):
    sites.report_gateway(1, is_replicated=False)
    assert sites.find("lb1").result == "lb1 in dc1 has not shared its connections"
    assert sites.find("lb2").outcome is SAFE


@pytest.mark.parametrize(
    ("field", "cause"), [("masqueraded", "masquerade"), ("local", "backend is on that host"), ("filtered", "--exclude")]
)
def test_connections_that_their_gateway_leaves_out_are_lost(sites, field, cause):
    sites.report_gateway(1, left_out=LeftOut(**{field: 4}))
    scenario = sites.find("lb1")
    assert (scenario.outcome, scenario.kept, scenario.lost) == (UNSAFE, 26, 4)
    assert scenario.result.startswith("lb1 in dc1 does not share 4 of its connections")
    assert cause in scenario.result
    assert sites.find("lb2").outcome is SAFE
    sites.report_gateway(2, state=BalancerState.DEGRADED, reason="it lags")
    assert sites.find("lb1").lost == 30


def test_connections_that_a_successor_leaves_out_are_lost(sites):
    sites.report_gateway(3, left_out=LeftOut(uninstalled=7))
    (scenario,) = sites.check("dc1").services[0].scenarios
    assert (scenario.outcome, scenario.kept, scenario.lost) == (UNSAFE, 43, 7)
    assert scenario.result.startswith("lb3 in dc2 does not install 7 of the others' connections, because of its --exc")
    assert [sites.find(place).outcome for place in ("lb1", "lb3")] == [SAFE, SAFE]


def test_filters_of_a_successor_do_not_endanger_a_gateway_without_connections(sites):
    sites.report_gateway(1, left_out=LeftOut(uninstalled=70))
    assert sites.find("lb3").outcome is SAFE
    assert (sites.find("lb2").kept, sites.find("lb2").lost) == (0, 20)


def test_successor_must_reach_the_backends_in_use(sites):
    sites.report_gateway(3, {A: DEAD._replace(is_guest=True)})
    assert sites.check("lb1", "lb2").services[0].scenarios[0].result == f"lb3 in dc2 cannot use the backend {A}"
    assert sites.find("lb1").outcome is SAFE
    assert sites.find("dc1").outcome is UNSAFE, "the loss of an uplink leaves the backends running"
    assert sites.check().summary == f"web is unsafe if dc1 fails: lb3 in dc2 cannot use the backend {A}"
    assert sites.check("dc1").outcome is UNSAFE, "an evacuation leaves the backends running"
    assert sites.check("dc1").services[0].scenarios[0].lost == 50


@pytest.mark.parametrize("has_failover", [False, True])
def test_successor_needs_a_usable_backend_that_survives(sites, has_failover):
    sites.set_state(B, BackendState.DRAINING)
    sites.report_gateway(3, fields={"has_failover": has_failover})
    assert sites.find("dc1").result == "lb3 in dc2 has no usable backend"
    assert sites.check("lb1", "lb2").outcome is (SAFE if has_failover else UNSAFE)
    assert sites.find("lb1").outcome is SAFE


@pytest.mark.parametrize("has_failover", [False, True])
def test_backend_that_only_the_successor_drains_is_not_usable_for_it(sites, has_failover):
    sites.report_gateway(
        2, {A: UP._replace(is_draining=True), B: GUEST._replace(is_draining=True)}, {"has_failover": has_failover}
    )
    assert (sites.find("lb1").outcome, sites.find("lb1").result) == (UNSAFE, "lb2 in dc1 has no usable backend")
    assert sites.find("lb2").outcome is SAFE


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"stopped_ms": START_MS}, f"has been stopped for 0 ms{RISK}"),
        ({"readiness": READY._replace(state=BalancerState.STOPPED)}, f"has been stopped for 0 ms{RISK}"),
        ({"readiness": NOT_REPORTED}, "has not reported its readiness"),
    ],
)
def test_unknown_balancer_makes_every_loss_unknown(sites, fields, text):
    sites.report_gateway(3, fields=fields)
    scenarios = sites.check().services[0].scenarios
    assert {(item.outcome, item.result, item.kept) for item in scenarios} == {
        (UNKNOWN, f"lb3 in dc2: its agent {text}", None)
    }


def test_silent_balancer_stays_listed_until_it_is_forgotten(sites):
    sites.now_s = 30
    sites.report_gateway(1)
    sites.report_gateway(3)
    assert sites.list_states() == ["active", "silent", "active"]
    assert sites.find("lb1").result == "lb2 in dc1: its agent has been silent for 30 s" + RISK
    assert sites.check().summary == "unknown for web: lb2 in dc1: its agent has been silent for 30 s" + RISK
    sites.forget("lb2")
    assert sites.find("lb1").taken_over_by == ("lb3",)
    assert sites.check().outcome is SAFE


def test_balancer_without_a_report_is_unknown(sites):
    sites.balancers.record_report(make_report(9, name="web", host="lb9", pid=9, version="0.11.0"))
    assert sites.find("lb1").result == "lb9 in dc1: its agent (version 0.11.0) writes no report"


@pytest.mark.parametrize(
    "change", [{"state": LinkState.DOWN}, {"lag_ms": 6_000}, {"out_state": LinkState.PAUSED}, {"out_lag_ms": 6_000}]
)
def test_broken_link_makes_every_loss_unknown(sites, change):
    sites.link_views = [
        LinkView(**{"state": LinkState.LIVE, "out_state": LinkState.LIVE} | change, datacenter="dc2", via="dc2")
    ]
    for number in 1, 2:  # they outvote lb3, whose backend works
        sites.report_gateway(number, {B: DEAD._replace(is_guest=True)})
    sites.now_s = 20
    (service,) = sites.check().services
    assert {item.outcome for item in service.scenarios} == {UNKNOWN}
    assert service.link_problems[0].startswith("datacenter dc2: its link")


@pytest.mark.parametrize(("source", "outcome"), [("dc1", UNKNOWN), ("dc9", SAFE)])
def test_gateway_reports_the_links_of_its_own_datacenter(sites, source, outcome):
    sites.report_gateway(3, lagging_links=(source,))
    assert sites.check().outcome is outcome


@pytest.mark.parametrize(("master_has_session", "state"), [(True, "withdrawn"), (False, "standby")])
def test_standby_needs_bgp_unless_its_master_works_without(sites, master_has_session, state):
    shared = {"return_addresses": ("10.255.1.1",)}
    sites.report_gateway(1, fields=shared, has_bgp_session=master_has_session)
    sites.report_gateway(2, fields=shared, state=BalancerState.STANDBY, has_bgp_session=False)
    assert sites.list_states()[1] == state


@pytest.mark.parametrize(
    ("master", "standby", "state"), [(True, False, "withdrawn"), (True, True, "standby"), (False, False, "standby")]
)
def test_standby_needs_keepalived_if_its_master_has_it(sites, master, standby, state):
    sites.report_gateway(1, has_vrrp_daemon=master)
    sites.report_gateway(2, state=BalancerState.STANDBY, has_vrrp_daemon=standby)
    assert sites.list_states()[1] == state


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"takeover_group": 8}, "every other gateway has other addresses, another session key or another --group"),
        ({"fields": {"kind": IPVS_AGENT}}, "no other gateway has the service"),
    ],
)
def test_other_kind_or_address_does_not_protect(sites, change, text):
    sites.report_gateway(3, **change)
    assert (sites.find("dc1").outcome, sites.find("dc1").result) == (UNPROTECTED, text)
    sites.directory.refresh()
    assert sites.directory.failovers_at_risk == {"web": False}


def test_gateway_that_keeps_the_clients_address_needs_one_in_its_datacenter(sites):
    for number in 1, 2, 3:
        sites.report_gateway(number, is_local=True)
    assert [sites.check(*places).outcome for places in (["lb1"], ["lb1", "lb2"])] == [SAFE, UNPROTECTED]


@pytest.mark.parametrize(("listen_hosts", "outcome"), [(5, UNSAFE), (6, SAFE)])
def test_gateway_that_attracts_the_address_needs_the_service(sites, listen_hosts, outcome):
    for number in 1, 2, 3:
        sites.report_gateway(number, listen_hosts=5)
    sites.report(4, {A: UP}, service="api", kind=CONNTRACK_AGENT, readiness=READY._replace(listen_hosts=listen_hosts))
    scenario = next(item for item in sites.check("lb1").services if item.name == "web").scenarios[0]
    assert sites.directory.check_failover({"web"}, ["lb1"]).services[0].scenarios == (scenario,)
    assert scenario.outcome is outcome
    assert ("lb4 in dc1 is degraded: it attracts" in scenario.result) == (outcome is UNSAFE)


@pytest.mark.parametrize(("listen_hosts", "outcome"), [(0, UNSAFE), (6, SAFE)])
def test_neighbor_with_other_settings_must_not_get_the_same_clients(sites, listen_hosts, outcome):
    sites.report_gateway(2, takeover_group=8, listen_hosts=listen_hosts)
    assert sites.find("lb1").outcome is outcome


def test_pair_without_a_master_cannot_take_over(sites):
    for number in 1, 2:
        sites.report_gateway(number, state=BalancerState.STANDBY, takeover_group=8)
    assert sites.list_states() == ["failed", "failed", "active"]
    assert sites.find("lb1").outcome is UNSAFE


def test_haproxy_needs_the_servers_of_the_one_that_it_replaces():
    fleet = Fleet()
    for number, entries in enumerate(({A: UP, B: UP}, {A: UP}), 1):
        fleet.report(number, entries, kind=HAPROXY_AGENT, readiness=describe_proxy())
    first, second = fleet.directory.check_failover(None).services[0].scenarios
    assert first.result == f"lb2 in dc1 cannot use the backend {B}: add it to that HAProxy's configuration"
    assert second.outcome == SAFE


@pytest.mark.parametrize(("vote", "outcome"), [(Vote.UNCHECKED, SAFE), (Vote.ABSTAINING, UNSAFE)])
def test_haproxy_follows_sessions_to_the_remote_servers_that_it_has(vote, outcome):
    fleet = Fleet()
    for number, entries in enumerate(({A: UP, B: UP}, {A: UP, B: BackendEntry(vote, is_guest=True)}), 1):
        fleet.report(number, entries, kind=HAPROXY_AGENT, readiness=describe_proxy())
    assert fleet.directory.check_failover(None).services[0].scenarios[0].outcome == outcome


def test_proxy_need_not_reach_the_backends_of_a_lost_datacenter():
    fleet = Fleet()
    fleet.link_views = [LINK]
    fleet.report(1, {A: UP}, "dc1", kind=HAPROXY_AGENT, readiness=describe_proxy())
    fleet.report(2, {B: UP}, "dc2", kind=HAPROXY_AGENT, readiness=describe_proxy())
    outcomes = {item.place: item.outcome for item in fleet.directory.check_failover(None).services[0].scenarios}
    assert (outcomes["lb1"], outcomes["dc1"]) == (UNSAFE, SAFE)


def test_metric_follows_the_result(sites):
    sites.report_gateway(3, state=BalancerState.FAILED)
    sites.directory.refresh()
    assert sites.directory.failovers_at_risk == {"web": True}


def test_unknown_place_is_an_error(sites):
    with pytest.raises(NotFound, match="lb4"):
        sites.check("lb1", "lb4")
    with pytest.raises(NotFound):
        sites.directory.check_failover({"api"}, ["lb1"])


def test_sessions_of_proxies_keep_their_backends():
    fleet = Fleet()
    fleet.link_views = [LINK]
    fleet.report(1, {A: UP}, readiness=describe_proxy()._replace(sessions=5))
    fleet.report(2, {B: UP}, "dc2", readiness=describe_proxy())
    for name in "ann", "bob":
        fleet.add_session(name)
    scenarios = fleet.directory.check_failover(None, counts_sessions=True).services[0].scenarios
    assert [item.result for item in scenarios] == [
        "all 5 sessions keep their backends",
        "its sessions keep their backends",
        "3 sessions keep their backends; 2 sessions would end with its backends",
        "its sessions keep their backends",
    ]


def test_single_datacenter_has_no_scenario_of_its_own():
    fleet = Fleet()
    fleet.report(1, {A: UP}, readiness=describe_proxy())
    assert [item.place for item in fleet.directory.check_failover(None).services[0].scenarios] == ["lb1"]


def test_stop_is_confirmed_only_by_reports_that_follow_the_first_safe_result(sites):
    confirmation = StopConfirmation()
    assert not confirmation.update(sites.check("lb1"))
    sites.now_s = FAULT_DETECTION_MS / 1000 - 1
    sites.report_all()
    assert not confirmation.update(sites.check("lb1"))
    sites.now_s += 1
    sites.report_gateway(1)
    sites.report_gateway(2)
    assert not confirmation.update(sites.check("lb1"))
    sites.report_gateway(3)
    assert confirmation.update(sites.check("lb1"))
    sites.report_gateway(2, state=BalancerState.DEGRADED)
    assert not confirmation.update(sites.check("lb1"))
    sites.report_all()
    assert not confirmation.update(sites.check("lb1"))


def test_report_from_a_clock_that_is_ahead_does_not_count_as_newer(sites):
    sites.link_views = [LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE, clock_skew_ms=8_000)]
    assert sites.check("lb1").reported_ms == START_MS - 8_000


@pytest.mark.parametrize("readiness", [READY, READY._replace(state=BalancerState.DEGRADED), NOT_REPORTED])
def test_work_grows_linearly_with_the_balancers(monkeypatch, readiness):
    def count_steps(balancers):
        fleet = Fleet()
        for number in range(1, balancers + 1):
            fleet.report(number, {A: UP, B: DEAD}, f"dc{number % 2 + 1}", readiness=readiness)
        steps = []
        monkeypatch.setattr(failover.Member, "__hash__", lambda member: steps.append(1) or id(member))
        assert len(fleet.directory.check_failover(None).services[0].scenarios) == balancers + 2
        return len(steps)

    assert count_steps(200) <= 4.2 * count_steps(50)


def test_polling_callers_share_a_result_but_see_only_their_services(sites):
    directory = sites.directory
    assert directory.get_recent_failover(None).outcome is SAFE
    sites.report_gateway(3, state=BalancerState.FAILED)
    assert directory.get_recent_failover({"web"}).outcome is SAFE
    sites.now_s = 0.1
    assert directory.get_recent_failover({"web"}).outcome is UNSAFE
    hidden = directory.get_recent_failover({"api"})
    assert (hidden.outcome, hidden.services, "web" in hidden.summary) == (SAFE, (), False)


def test_uncounted_sessions_of_lost_backends_are_named():
    node = Fleet()
    node.link_views = [LINK]
    node.report(1, {A: UP}, readiness=describe_proxy())
    node.report(2, {B: UP}, "dc2", readiness=describe_proxy())
    node.directory.refresh()
    node.add_session("ann")
    for counts_sessions, count, text in (False, None, "those of its own backends would"), (True, 1, "1 session would"):
        scenarios = node.directory.check_failover(None, counts_sessions=counts_sessions).services[0].scenarios
        (scenario,) = (item for item in scenarios if item.place == "dc1")
        assert (scenario.outcome, scenario.lost_with_backends) == (SAFE, count)
        assert text in scenario.result


def test_blocked_path_is_unsafe_only_for_the_loss_that_needs_it(sites):
    fault = PathFault((hash_return_address("10.255.2.1"),), "the WAN drops them")
    sites.report_gateway(1, path_fault=fault)
    sites.report_gateway(2, fields={"return_addresses": ("10.255.1.2",)})
    sites.report_gateway(3, fields={"return_addresses": ("10.255.2.1",)})
    scenario = sites.find("dc1")
    assert scenario.outcome is UNSAFE
    assert scenario.result == "lb3 in dc2 could not continue the connections of lb1 in dc1: the WAN drops them"
    assert [sites.find(place).outcome for place in ("lb1", "lb2", "lb3", "dc2")] == [SAFE] * 4


@pytest.mark.parametrize(
    ("action", "place", "is_refused"),
    [("return", "dc1", True), ("drill", "dc1", True), ("evacuate", "dc1", False), ("drill", "lb1", False)],
)
def test_blocked_path_refuses_the_way_back(sites, action, place, is_refused):
    sites.report_gateway(1, fields={"return_addresses": ("10.255.1.1",)})
    sites.report_gateway(3, path_fault=PathFault((hash_return_address("10.255.1.1"),), "the WAN drops them"))
    risk = MovingFleet(sites.directory.read_movable_services(), place, sites.now_ms()).explain_risk(MoveAction(action))
    assert risk == "lb1 in dc1 could not continue the connections of lb3 in dc2: the WAN drops them" * is_refused


def test_untested_forwarding_is_named_for_the_losses_that_need_it(sites):
    sites.report_gateway(2, has_passed_forward_probe=False)
    scenario = sites.find("lb1")
    assert (scenario.outcome, scenario.untested) == (SAFE, ("the forwarding of lb2 in dc1",))
    assert scenario.result == "all 30 connections are replicated; not tested: the forwarding of lb2 in dc1"
    assert sites.check("lb1").summary == "lb1 can be taken over; not tested: the forwarding of lb2 in dc1"
    assert sites.check("dc1").summary == "dc1 can be taken over"
    assert sites.find("lb2").untested == ()


def test_wan_path_is_untested_until_every_return_address_has_passed(sites):
    addresses = "10.255.2.1", "fd00::2"
    hashes = tuple(map(hash_return_address, addresses))
    own = {"return_addresses": ("10.255.1.1",)}
    sites.report_gateway(2, fields=own, state=BalancerState.STANDBY)
    sites.report_gateway(3, fields={"return_addresses": addresses})
    sites.report_gateway(1, fields=own, passed_successors=hashes[:1])
    scenario = sites.find("dc1")
    assert scenario.outcome is SAFE
    assert scenario.result.endswith("; not tested: the path from lb3 in dc2 to the backends of lb1 in dc1")
    assert sites.find("lb1").untested == ()  # its standby has the same return address
    sites.report_gateway(1, fields=own, passed_successors=hashes)
    assert sites.find("dc1").untested == ()


def test_blocked_path_is_not_also_untested(sites):
    fault = PathFault((hash_return_address("10.255.2.1"),), "the WAN drops them")
    sites.report_gateway(1, fields={"return_addresses": ("10.255.1.1",)}, path_fault=fault)
    sites.report_gateway(3, fields={"return_addresses": ("10.255.2.1",)})
    assert sites.find("dc1").untested == ()


def test_directors_have_no_untested_paths(sites):
    for number in 1, 2, 3:
        sites.report_gateway(number, fields={"kind": IPVS_AGENT}, has_passed_forward_probe=False)
    assert sites.check().summary == "every balancer can be taken over"


@pytest.mark.parametrize(("reason", "fault", "count"), [("", "", 50), ("x" * 100, "y" * 60, 10), ("x" * 300, "y", 0)])
def test_passed_successors_share_the_size_limit_of_the_reasons(reason, fault, count):
    readiness = READY._replace(reason=reason, path_fault=PathFault((1,), fault), passed_successors=tuple(range(99)))
    assert decode_readiness(encode_readiness(readiness)).passed_successors == tuple(range(count))
