"""Tests the one decision whether a host can serve, and what keepalived and the router see of it."""

import pytest

from rocinante.agents.balancer.fault_file import FaultFile
from rocinante.agents.balancer.reachability import DISPUTED, ISOLATED
from rocinante.agents.balancer.serving import PASSED, UNKNOWN, Serving, ServingState
from rocinante.agents.gateway.announcements import open_route_file
from rocinante.agents.gateway.announcer import RouteSelector
from tests.support.serving_hosts import Director, Gateway, RoutedGateway, RoutedPairMember

KINDS = [Gateway, RoutedGateway, Director]
SITUATIONS = {
    "healthy": ({}, ServingState.PREFERRED),
    "tests are pending": ({"backend_path": UNKNOWN}, ServingState.PREFERRED),
    "forwarding is disabled": ({"is_forwarding": False}, ServingState.FORWARDING_DISABLED),
    "no rules": ({"has_rules": False}, ServingState.NO_RULES),
    "only this host reaches no backend": ({"backend_path": DISPUTED}, ServingState.BACKENDS_UNREACHABLE),
    "isolated": ({"backend_path": ISOLATED}, ServingState.BACKENDS_UNREACHABLE),
    "isolated, without rules": ({"backend_path": ISOLATED, "has_rules": False}, ServingState.BACKENDS_UNREACHABLE),
}


def assert_state(host, state):
    """Asserts that the decision, keepalived's script and the routes agree."""
    can_serve = state is ServingState.PREFERRED
    assert host.serving.state is state
    assert host.serving.state.can_serve == host.passes_keepalived_script == can_serve
    assert host.fault == (
        None if state in (ServingState.PREFERRED, ServingState.NO_RULES) else f"{host.serving.reason}\n"
    )
    if isinstance(host, RoutedGateway):
        assert host.metrics == ([1, 1, 3] if can_serve else [None] * 3)
    elif isinstance(host, Gateway):
        assert host.metrics == [1 if can_serve else None, None, None]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("situation", SITUATIONS)
def test_every_kind_of_host_follows_a_situation_and_its_end(tmp_path, kind, situation):
    changes, state = SITUATIONS[situation]
    host = kind(tmp_path)
    host.run()
    healthy = {name: getattr(host, name) for name in changes}
    vars(host).update(changes)
    host.run()
    assert_state(host, state)
    vars(host).update(healthy)
    host.run()
    assert_state(host, ServingState.PREFERRED)


@pytest.mark.parametrize("kind", KINDS)
def test_fault_outlives_the_agent_until_it_is_known_to_have_ended(tmp_path, kind):
    host = kind(tmp_path)
    host.backend_path = ISOLATED
    host.run()
    host.backend_path = UNKNOWN
    host.start_agent()
    host.run()
    assert_state(host, ServingState.PREVIOUS_FAULT)
    assert host.serving.reason == ISOLATED.reason
    host.backend_path = PASSED
    host.run()
    assert_state(host, ServingState.PREFERRED)


@pytest.mark.parametrize("kind", KINDS)
def test_host_that_has_not_been_tested_since_its_boot_has_no_fault_and_no_route(tmp_path, kind):
    host = kind(tmp_path)
    host.backend_path = UNKNOWN
    host.run()
    assert host.serving.state is ServingState.STARTING
    assert host.passes_keepalived_script
    assert not host.serving.routes


@pytest.mark.parametrize(
    ("real_server", "can_serve"),
    [
        ("CB007115:0050 Masq", False),
        ("CB007115:0050 Route", True),
        ("CB007115:0050 Tunnel", True),
        ("7F000001:0050 Masq", True),
    ],
)
def test_director_needs_forwarding_only_for_nat_to_another_host(tmp_path, real_server, can_serve):
    host = Director(tmp_path)
    host.real_server = real_server
    host.is_forwarding = False
    host.run()
    assert host.passes_keepalived_script == can_serve


def test_gateway_without_forwarding_withdraws_its_routes(tmp_path):
    host = RoutedGateway(tmp_path)
    host.run()
    host.is_forwarding = False
    host.run(1)
    assert_state(host, ServingState.FORWARDING_DISABLED)
    assert "set net.ipv4.ip_forward=1" in host.fault


@pytest.mark.parametrize(
    ("kind", "is_standby", "metrics"),
    [
        (Gateway, False, [6, None, None]),
        (RoutedGateway, False, [6, 6, None]),
        (RoutedPairMember, False, [6, 6, None]),
        (RoutedPairMember, True, [None, None, None]),
    ],
)
def test_gateway_that_drops_packets_yields_to_any_other_until_it_is_repaired(tmp_path, kind, is_standby, metrics):
    host = kind(tmp_path)
    host.replication.is_standby = is_standby
    host.run()
    healthy = host.metrics
    host.drops_requests = True
    host.firewall_generation += 1
    host.run(3)
    host.gets_responses = False  # another gateway has taken its traffic
    host.run(60)
    assert (host.serving.state, host.metrics) == (ServingState.DROPPING, metrics)
    assert "does not forward the IPv4 requests" in host.fault
    assert not host.host.may_reset(PASSED)
    host.drops_requests = False
    host.firewall_generation += 1
    host.gets_responses = True
    host.run(2)
    assert (host.metrics, host.fault) == (healthy, None)


def test_restart_keeps_the_routes_of_a_gateway_that_drops_packets(tmp_path):
    host = RoutedGateway(tmp_path)
    host.drops_requests = True
    host.run()
    host.backend_path = UNKNOWN
    host.start_agent()
    host.decide()
    assert host.metrics == [6, 6, None]


@pytest.mark.parametrize(
    ("kind", "changes", "replication", "state", "metrics"),
    [
        (RoutedGateway, {}, {}, ServingState.PREFERRED, [1, 1, 3]),
        (RoutedPairMember, {}, {"is_standby": True}, ServingState.STANDBY, [2, 2, 3]),
        (RoutedGateway, {}, {"finished_takeovers": 0, "has_all_flows": False}, ServingState.LAST_RESORT, [4, 4, None]),
        (RoutedGateway, {"gets_responses": False}, {}, ServingState.NO_RETURN_PATH, [None, 1, None]),
        (RoutedPairMember, {"gets_responses": False}, {}, ServingState.PREFERRED, [1, 1, 3]),
    ],
)
def test_routes_follow_the_state_and_a_restart_keeps_them(tmp_path, kind, changes, replication, state, metrics):
    host = kind(tmp_path)
    vars(host).update(changes)
    vars(host.replication).update(replication)
    host.run()
    assert (host.serving.state, host.metrics) == (state, metrics)
    fault = host.fault
    host.backend_path = UNKNOWN
    host.replication.finished_takeovers = 0
    host.replication.has_all_flows = False
    host.start_agent()
    host.decide()
    assert (host.serving.state, host.metrics, host.fault) == (state, metrics, fault)


def test_gateway_that_boots_without_its_cluster_attracts_only_its_own_responses(tmp_path):
    RoutedGateway(tmp_path).run()
    (tmp_path / "control.routes").unlink()
    host = RoutedGateway(tmp_path)
    host.reaches_cluster = host.replication.has_all_flows = False
    host.replication.finished_takeovers = 0
    host.run()
    assert host.return_paths.others
    assert host.metrics == [4, 4, None]
    host.replication.finished_takeovers = 1
    host.run(1)
    assert host.metrics == [1, 1, 3]


@pytest.mark.parametrize("absence", ["stopped", "paused", "replication hangs"])
def test_long_absence_of_the_agent_demotes_only_the_backup_routes_until_it_has_caught_up(tmp_path, absence):
    host = RoutedGateway(tmp_path)
    host.run()
    for seconds, metrics in ((15, [1, 1, 3]), (10, [1, 1, 6])):
        host.now_s += seconds
        if absence == "replication hangs":
            host.decide()
        assert host.metrics == metrics
    host.replication.has_all_flows = False
    for _ in range(2):
        if absence == "stopped":
            host.replication.finished_takeovers = 0
            host.start_agent()
            host.decide()
            assert host.metrics == [1, 1, 6]
        host.run()
        assert (host.serving.state, host.metrics) == (ServingState.PREFERRED, [1, 1, 6])
    host.replication.has_all_flows = True
    host.run(1)
    assert host.metrics == [1, 1, 3]


@pytest.mark.parametrize("was_standby", [False, True])
def test_routes_of_a_pair_follow_its_virtual_address_while_the_agent_is_absent(tmp_path, was_standby):
    host = RoutedPairMember(tmp_path)
    host.replication.is_standby = was_standby
    host.run()
    host.now_s += 25
    for is_standby, metrics in ((False, [1, 1, 6]), (True, [2, 2, 6])):
        host.replication.is_standby = is_standby
        assert host.metrics == metrics


def test_gateway_that_is_cut_off_from_its_cluster_keeps_its_routes(tmp_path):
    host = RoutedGateway(tmp_path)
    host.run()
    host.reaches_cluster = host.replication.has_all_flows = False
    host.run(100)
    assert host.metrics == [1, 1, 3]


def test_untested_return_address_is_announced_before_the_service(tmp_path):
    host = RoutedGateway(tmp_path)
    host.gets_responses = False
    host.run(1)
    assert host.serving.state is ServingState.TESTING_RETURN_PATH
    assert host.metrics == [None, 1, None]
    assert host.fault is None


def test_routes_are_withdrawn_if_the_rules_vanish_while_the_agent_is_stopped(tmp_path):
    host = RoutedGateway(tmp_path)
    host.run()
    assert host.metrics == [1, 1, 3]
    host.has_rules = False
    host.now_s += 2
    assert host.metrics == [1, 1, 3]
    host.now_s += 1
    assert host.metrics == [None] * 3


@pytest.mark.parametrize("has_routes", [True, False])
def test_announcer_waits_for_missing_rules_only_if_it_starts_with_routes(tmp_path, has_routes):
    """Otherwise the routes of a gateway without rules would return for a moment whenever the announcer restarts."""
    host = RoutedGateway(tmp_path)
    host.run()
    selector = RouteSelector(open_route_file(host.control), host.now_s, has_routes=has_routes)
    assert bool(selector.select(host.now_s, has_rules=False)) == has_routes
    assert selector.select(host.now_s, has_rules=True)


def test_failed_write_is_reported_and_repeated(tmp_path):
    file = FaultFile(tmp_path / "run" / "control")
    serving = Serving(ServingState.BACKENDS_UNREACHABLE, ISOLATED.reason)
    file.update(serving)
    assert "cannot update" in file.problem
    (tmp_path / "run").mkdir()
    file.update(serving)
    assert not file.problem
    assert (tmp_path / "run" / "control.fault").exists()
