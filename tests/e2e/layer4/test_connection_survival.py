"""Tests that agents cost no connection that would survive without them, in the VRRP pair and in the routed sites.

The clients and backends are behind NAT and firewalls (surroundings.py). An idle connection sends nothing before the
last check, because a packet could repair what an agent has damaged."""

import signal
import time
from contextlib import closing, contextmanager

import pytest

from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.e2e.layer4 import pair_lab
from tests.e2e.layer4.echo import TCP, Caller, assert_all_work, describe_services, open_flows_at_all_ends
from tests.e2e.layer4.own_packets import list_disturbed, record_own_packets
from tests.e2e.layer4.pair_lab import BACKENDS, PairLab, read_log
from tests.e2e.layer4.routed_lab import CLIENT_PREFIX, RoutedLab, describe_echo, start_echo_servers
from tests.e2e.layer4.sites import SERVICE, TIMEOUT_S
from tests.e2e.layer4.surroundings import REALISTIC
from tests.support.keepalived import has_script_failed
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [
    pytest.mark.root,
    pytest.mark.extended,
    pytest.mark.timeout(900),
    requires("ip", "nft", "keepalived", "bird", "curl", "conntrack"),
]

ROUTED_SOURCES = [f"{CLIENT_PREFIX}{number}" for number in range(100, 160)]
OBSERVATION_S = 45
"""That nothing happens is no state to wait for. This time exceeds the 30 s for which a gateway waits before a reset,
and for which the copy of an ended flow lasts, by more than a scan of the table."""


@contextmanager
def keep_flows(lab, sources):
    """Opens idle and busy flows. After the block, all must work, and no running gateway must have sent a packet into
    one of them."""
    third = len(sources) // 3
    idle = open_flows_at_all_ends(lab, sources[third:], [TCP])
    busy = open_flows_at_all_ends(lab, sources[:third])
    assert {flow.end for flow in idle} == set(lab.client_ends)
    assert len({flow.backend for flow in idle}) == 2
    flows = idle + busy
    with closing(Caller(busy)):
        lab.wait_for_replication()
        record_own_packets(lab.gateways)
        yield flows
    assert_all_work(flows)
    assert list_disturbed(lab.gateways, flows) == []


def power_off(lab, gateway, flows):
    assert list_disturbed([gateway], flows) == []
    lab.power_off(gateway)


def has_demoted_backup_routes(gateway):
    return "unreachable 10.255." in gateway.host.run("ip", "route", "show", "table", "167")


def disturb_agents(lab, has_noticed_pause, wait_until_settled):
    """Restarts, kills and pauses each agent. A pause lasts until the host's keepalived or announcer has reacted."""
    for gateway in lab.gateways:
        for number in (signal.SIGTERM, signal.SIGKILL):
            gateway.agent.send_signal(number)
            gateway.agent.wait(TIMEOUT_S)
            gateway.start_agent()
            wait_until_settled()
        gateway.agent.send_signal(signal.SIGSTOP)
        try:
            wait_until(lambda gateway=gateway: has_noticed_pause(gateway), "the pause is noticed", poll_s=0.5)
        finally:
            gateway.agent.send_signal(signal.SIGCONT)
        wait_until_settled()


@pytest.fixture
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("lab")


def test_pair_keeps_all_flows_through_upgrades_restarts_pauses_and_a_takeover(directory):
    with PairLab(directory, REALISTIC) as lab:
        first, second = lab.boot_both(extract_release(PREVIOUS_RELEASE))
        with keep_flows(lab, pair_lab.SOURCES[:30]) as older:
            for gateway in lab.gateways:
                gateway.upgrade_agent()
                lab.wait_until_settled()
            with keep_flows(lab, pair_lab.SOURCES[30:]) as newer:
                disturb_agents(
                    lab, lambda gateway: has_script_failed(read_log(gateway), "has_the_flows"), lab.wait_until_settled
                )
                time.sleep(OBSERVATION_S)
                power_off(lab, first, older + newer)
                lab.wait_for_active(second)
                time.sleep(OBSERVATION_S)


def test_sites_keep_all_flows_through_upgrades_restarts_pauses_and_a_takeover(directory):
    previous = extract_release(PREVIOUS_RELEASE)
    with RoutedLab(directory, REALISTIC, software={1: previous, 2: previous}) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_for_both_releases)

        def wait_until_settled():
            lab.wait_until_healthy()
            lab.wait_for_route(lab.routers[1], SERVICE, "10.1.1.11", "10.1.1.12")

        with keep_flows(lab, ROUTED_SOURCES[:30]) as older:
            for gateway in lab.gateways:
                lab.upgrade(gateway)
                wait_until_settled()
            with keep_flows(lab, ROUTED_SOURCES[30:]) as newer:
                disturb_agents(lab, has_demoted_backup_routes, wait_until_settled)
                power_off(lab, lab.gateways[0], older + newer)
                lab.wait_for_route(lab.routers[1], SERVICE, "10.1.1.12")
                time.sleep(OBSERVATION_S)


def test_flows_that_begin_without_an_agent_survive_its_absence_and_its_return(directory):
    with RoutedLab(directory, REALISTIC) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        first = lab.gateways[0]
        first.stop_agent()
        flows = open_flows_at_all_ends(lab, ROUTED_SOURCES[:20])
        assert "10.255.1.1" in {flow.seen_as for flow in flows}
        with closing(Caller(flows)):
            lab.wait_for("the absence is noticed", lambda: has_demoted_backup_routes(first))
        assert_all_work(flows)  # the caller would take its responses
        with closing(Caller(flows)):
            (service,) = lab.nodes[1].get("failover/status?service=stream")["services"]
            assert "newer connections would not survive" in service["balancers"][0]["reason"]
            first.start_agent()
            lab.wait_for("the agent has caught up", lambda: not has_demoted_backup_routes(first))
            lab.wait_for_replication()
        assert_all_work(flows)
        assert f"{SERVICE} (metric 4)" not in (first.directory / "announce.log").read_text().partition("(metric 6)")[2]


def describe_for_both_releases(site):
    return describe_services([f"10.{site}.0.21", f"10.{site}.0.22"], failover=True)


def test_full_backend_of_a_pair_keeps_its_connections(directory):
    with PairLab(directory, REALISTIC) as lab:
        first, second = lab.boot_both()
        with keep_flows(lab, pair_lab.SOURCES[:30]) as flows:
            lab.servers[0].set_full(is_full=True)
            lab.wait_for_health(BACKENDS[0], "up", "down")
            assert {flow.backend for flow in open_flows_at_all_ends(lab, pair_lab.SOURCES[30:42], [TCP])} == {
                BACKENDS[1]
            }
            time.sleep(OBSERVATION_S)
            power_off(lab, first, flows)
            lab.wait_for_active(second)
            time.sleep(OBSERVATION_S)


def test_full_backend_keeps_its_connections_while_each_gateway_sees_one_direction(directory):
    with RoutedLab(directory, REALISTIC) as lab:
        servers = start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        with keep_flows(lab, ROUTED_SOURCES[:30]):
            servers["10.1.0.21"].set_full(is_full=True)
            lab.wait_for("the checks fail", lambda: lab.nodes[1].read_health("10.1.0.21") == ["up", "down"])
            time.sleep(OBSERVATION_S)
            lab.route_to(2)
            time.sleep(OBSERVATION_S)


@pytest.mark.parametrize("old_site", [None, 1, 2], ids=["current", "dc1_previous", "dc2_previous"])
def test_sites_keep_40_flows_through_moves_deaths_and_a_healed_wan(directory, old_site):
    software = {old_site: extract_release(PREVIOUS_RELEASE)} if old_site else {}
    with RoutedLab(directory, REALISTIC, wan_delay_s=0.02, software=software) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_for_both_releases)
        first, second, _ = lab.gateways
        idle = open_flows_at_all_ends(lab, ROUTED_SOURCES[:20], [TCP])
        busy = open_flows_at_all_ends(lab, ROUTED_SOURCES[20:30])
        flows = idle + busy
        assert len(flows) == 40
        record_own_packets(lab.gateways)

        def assert_undisturbed():
            assert list_disturbed(lab.gateways, flows) == []

        def move_to(site):
            lab.wait_for_replication()
            lab.route_to(site)
            assert_all_work(busy)

        move_to(2)
        move_to(1)
        with closing(Caller(busy)), lab.interrupt_wan():
            time.sleep(OBSERVATION_S)
            assert_undisturbed()
            lab.power_off(first)
            lab.wait_for_route(lab.routers[1], SERVICE, "10.1.1.12")
        move_to(2)
        move_to(1)

        assert_undisturbed()
        lab.power_off(second)
        lab.wait_for_route(lab.routers[1], SERVICE, "10.9.9.2")
        assert_all_work(busy)
        successor = lab.add_gateway(1, 1)
        record_own_packets([successor])
        lab.start_rocinante(successor)
        with closing(Caller(busy)):
            lab.wait_for_route(lab.routers[1], SERVICE, "10.1.1.11")
            time.sleep(OBSERVATION_S)
        assert_all_work(flows)
        move_to(2)
        assert_all_work(flows)
        assert_undisturbed()


def test_idle_connections_that_cross_the_wan_survive_its_outage(directory):
    with RoutedLab(directory, REALISTIC) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        flows = open_flows_at_all_ends(lab, ROUTED_SOURCES[:20], [TCP])
        record_own_packets(lab.gateways)
        lab.wait_for_replication()
        lab.route_to(2)
        assert_all_work(flows)
        with lab.interrupt_wan():
            time.sleep(OBSERVATION_S)
        assert_all_work(flows)
        assert list_disturbed(lab.gateways, flows) == []
