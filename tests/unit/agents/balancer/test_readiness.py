"""Tests what a gateway reports about its ability to take over."""

import socket
from dataclasses import replace

import pytest

from rocinante.agents.balancer.readiness import BgpState, Replication, TakeoverFacts, decide_readiness
from rocinante.agents.balancer.serving import (
    AFTER_BOOT,
    PASSED,
    UNKNOWN,
    UNTESTABLE,
    Finding,
    HostFacts,
    Serving,
    ServingState,
    decide_serving,
)
from rocinante.agents.gateway import routing_daemons
from rocinante.backends.readiness import LeftOut, PathResults
from tests.support.gateway_plans import plan_service
from tests.support.serving_hosts import RoutedGateway

CONFIG = plan_service("tcp", ["192.0.2.1:80"], {"10.0.0.1:80": 1}).config
FACTS = TakeoverFacts(Replication(), is_standby=False, bgp=BgpState.ESTABLISHED)


def decide(state=ServingState.PREFERRED, config=CONFIG, rules_problem="", **facts):
    return decide_readiness(Serving(state, "serving"), FACTS._replace(**facts), config, rules_problem)


@pytest.mark.parametrize(
    ("arguments", "state", "reason"),
    [
        ({}, "active", ""),
        ({"warning": "nearly full"}, "active", "nearly full"),
        ({"bgp": BgpState.STOPPED}, "active", ""),
        ({"state": ServingState.STANDBY, "is_standby": True}, "standby", ""),
        ({"bgp": BgpState.STOPPED, "had_bgp_session": True}, "withdrawn", "BGP is stopped or disabled"),
        ({"bgp": BgpState.STOPPED, "state": ServingState.NO_RETURN_PATH}, "withdrawn", "BGP is stopped or disabled"),
        ({"bgp": BgpState.CONNECTING, "had_bgp_session": True}, "failed", "no BGP session is established"),
        ({"state": ServingState.NO_RETURN_PATH}, "failed", "serving"),
        ({"state": ServingState.FORWARDING_DISABLED}, "failed", "serving"),
        ({"state": ServingState.LAST_RESORT}, "degraded", "serving"),
        ({"state": ServingState.STARTING}, "degraded", "serving"),
        ({"replication": Replication("behind")}, "degraded", "behind"),
        ({"down_interface": "lan0"}, "failed", "the interface lan0 of its virtual address is down"),
        ({"rules_problem": "no rules"}, "degraded", "no rules"),
        ({"path_problem": "no ports"}, "degraded", "no ports"),
    ],
)
def test_state_follows_from_the_facts(arguments, state, reason):
    assert decide(**arguments)[:2] == (state, reason)


@pytest.mark.parametrize(("ipv4", "has_passed"), [(PASSED, True), (UNTESTABLE, False), (UNKNOWN, False)])
def test_forward_probe_is_reported_for_the_families_of_the_service(ipv4, has_passed):
    assert decide(passage=Finding.combine({4: ipv4, 6: UNTESTABLE})).has_passed_forward_probe == has_passed


def test_untestable_gateway_serves_after_its_boot():
    facts = HostFacts(True, PASSED, PASSED, passage=UNTESTABLE)
    assert decide_serving(facts, AFTER_BOOT).state is ServingState.PREFERRED


def test_passed_successors_are_reported_for_their_service():
    assert decide(paths=PathResults(passed={CONFIG.name: (7,), "other": (8,)})).passed_successors == (7,)
    assert decide().passed_successors == ()


def test_takeover_needs_the_same_addresses():
    other = replace(CONFIG, listen=plan_service("tcp", ["192.0.2.1:81"], {"10.0.0.1:80": 1}).config.listen)
    groups = [decide(), decide(config=other), decide(shared_addresses=frozenset({b"1234"})), decide(zone=7)]
    assert len({item.takeover_group for item in groups}) == 4
    assert [item.is_local for item in (decide(), decide(shared_addresses=None))] == [False, True]


def test_withdrawn_gateway_is_not_told_to_add_a_route(tmp_path):
    gateway = RoutedGateway(tmp_path)
    gateway.bgp = BgpState.STOPPED
    gateway.gets_responses = False
    gateway.run(5)
    assert gateway.fault.startswith("withdrawn: BGP is stopped or disabled")


def test_bgp_state_follows_the_sockets(monkeypatch):
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        monkeypatch.setattr(routing_daemons, "_BGP_PORT", listener.getsockname()[1])
        assert routing_daemons.read_bgp_state() is BgpState.STOPPED
        listener.listen()
        assert routing_daemons.read_bgp_state() is BgpState.CONNECTING
        with socket.create_connection(listener.getsockname()):
            assert routing_daemons.read_bgp_state() is BgpState.ESTABLISHED


def test_gateway_is_withdrawn_as_soon_as_its_daemon_stops(tmp_path):
    """A static route may still lead to its return address."""
    gateway = RoutedGateway(tmp_path)
    states = []
    for gateway.bgp in BgpState.ESTABLISHED, BgpState.STOPPED:
        gateway.run(2)
        states.append(decide_readiness(gateway.serving, gateway.host.collect_takeover_facts(), CONFIG, "").state)
    assert states == ["active", "withdrawn"]


def test_gateway_without_an_announcer_can_take_over_while_its_routes_are_right(tmp_path):
    def read_readiness():
        gateway.run(2)
        return decide_readiness(gateway.serving, gateway.host.collect_takeover_facts(), CONFIG, "")

    gateway = RoutedGateway(tmp_path)
    gateway.is_announcer_running = False
    gateway.run()
    assert not gateway.upkeep.lacks_announcer, "a host without routes in the table announces them in another way"
    gateway.frozen_routes = set(gateway.serving.routes.items())
    assert read_readiness().state == "active"
    assert gateway.upkeep.lacks_announcer
    gateway.is_announcer_running = True
    gateway.run(1)
    assert not gateway.upkeep.lacks_announcer


def test_readiness_has_the_left_out_connections_of_its_own_service(tmp_path):
    gateway = RoutedGateway(tmp_path)
    gateway.left_out = {CONFIG.name: LeftOut(filtered=3), "other": LeftOut(local=1)}
    readiness = decide_readiness(gateway.serving, gateway.host.collect_takeover_facts(), CONFIG, "")
    assert readiness.left_out == LeftOut(filtered=3)


def test_gateway_whose_routes_stay_after_a_fault_still_attracts_traffic(tmp_path):
    def read_state():
        return decide_readiness(gateway.serving, gateway.host.collect_takeover_facts(), CONFIG, "").state

    gateway = RoutedGateway(tmp_path)
    gateway.run()
    gateway.frozen_routes = set(gateway.serving.routes.items())
    gateway.run()
    assert read_state() == "active"
    gateway.is_forwarding = False
    gateway.run(2)
    assert read_state() == "failed", "the announcer gets a round to follow"
    gateway.run(1)
    assert read_state() == "degraded"
