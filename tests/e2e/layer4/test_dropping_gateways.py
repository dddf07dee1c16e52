"""Tests that traffic leaves a gateway that does not forward it, for each address family, and returns after a repair."""

import pytest

from tests.e2e.layer4 import pair_lab
from tests.e2e.layer4.echo import UDP, Caller, assert_all_work, describe_services, open_flows
from tests.e2e.layer4.pair_lab import PairLab
from tests.e2e.layer4.routed_lab import SOURCES, RoutedLab, start_echo_servers, to_ipv6
from tests.e2e.layer4.sites import SERVICE, SERVICE_V6
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.extended]

DOCKER = "table ip other { chain filter { type filter hook forward priority 0; policy drop; }; }"
REPAIR = "delete table ip other"


def keep_sending(lab, flows):
    lab.callback(Caller([flow for flow in flows if flow.kind == UDP]).close)


def list_reasons(node):
    services = node.get("failover/status?service=stream").get("services", ())
    return {item["host"]: item.get("reason", "") for service in services for item in service["balancers"]}


@requires("ip", "nft", "keepalived", "curl", "conntrack")
def test_pair_moves_its_addresses_away_from_a_master_that_does_not_forward(tmp_path_factory):
    with PairLab(tmp_path_factory.mktemp("lab")) as lab:
        first, second = lab.boot_both()
        flows = open_flows(lab, lab.clients, pair_lab.SOURCES[:12])
        calls = open_flows(lab, lab.clients, pair_lab.SOURCES[:12], [UDP])
        keep_sending(lab, calls)
        lab.wait_for_replication()
        switch = "net.ipv4.conf.wan0.forwarding"
        for fault, repair, reason in (
            (("nft", DOCKER), ("nft", REPAIR), "does not forward the IPv4 requests"),
            (("sysctl", f"{switch}=0"), ("sysctl", f"{switch}=1"), f"responses of its services: set {switch}=1"),
        ):
            first.host.run(*fault)
            lab.wait_for_active(second)
            assert_all_work(flows)
            lab.wait_for("the status names it", lambda text=reason: text in list_reasons(lab.node).get("gateway1", ""))
            first.host.run(*repair)
            lab.wait_until_settled()
            assert_all_work(flows)


@requires("ip", "nft", "bird", "curl", "conntrack")
def test_routes_move_for_one_family_and_stay_if_no_gateway_forwards(tmp_path_factory):
    def describe(site):
        hosts = [f"10.{site}.0.21", f"10.{site}.0.22"]
        return describe_services([*hosts, *map(to_ipv6, hosts)])

    with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe)
        first, second, remote = lab.gateways
        local = ["10.1.1.11", "10.1.1.12"]
        lab.wait_for_route(lab.routers[1], SERVICE_V6, *map(to_ipv6, local))
        flows = open_flows(lab, lab.clients, SOURCES)
        flows_v6 = open_flows(lab, lab.clients, list(map(to_ipv6, SOURCES)))
        keep_sending(lab, open_flows(lab, lab.clients, SOURCES, [UDP]))
        lab.wait_for_replication()

        second.host.run("nft", DOCKER)
        lab.wait_for_route(lab.routers[1], SERVICE, local[0])
        assert_all_work(flows + flows_v6)
        assert lab.list_next_hops(lab.routers[1], SERVICE_V6) == set(map(to_ipv6, local))
        lab.wait_for("the status names it", lambda: "IPv4 is not" in list_reasons(lab.nodes[1]).get("gateway12", ""))

        first.host.run("nft", DOCKER)
        lab.wait_for_route(lab.routers[1], SERVICE, "10.9.9.2")
        assert_all_work(flows + flows_v6)

        remote.host.run("nft", DOCKER)
        lab.wait_for_route(lab.routers[1], SERVICE, *local)

        for gateway in lab.gateways:
            gateway.host.run("nft", REPAIR)
        lab.wait_until_healthy()
        assert_all_work(flows + flows_v6)

        for gateway in lab.gateways:
            gateway.host.run("sysctl", "net.ipv6.conf.all.forwarding=0")
        lab.wait_for_route(lab.internet, SERVICE_V6)
        assert_all_work(flows + open_flows(lab, lab.clients, SOURCES))
