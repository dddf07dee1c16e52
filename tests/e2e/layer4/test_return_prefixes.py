"""Operates the routed datacenters with the manual's return prefixes."""

import socket
from ipaddress import ip_address, ip_network

import pytest

from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.e2e.layer4.echo import PORT, TCP, UDP, assert_all_work, describe_services, open_flows
from tests.e2e.layer4.routed_lab import SOURCES, RoutedLab, start_echo_servers, to_ipv6
from tests.e2e.layer4.sites import SERVICE, SERVICE_V6
from tests.support.namespaces import enter_namespace
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.timeout(900), requires("ip", "nft", "bird", "curl", "conntrack")]

FLOWS = 40
"""With 16 addresses, so many flows practically always get more than 8 of them."""
RANDOM_CHAIN = "list", "chain", "inet", "rocinante_services", "random4"


def describe(site, **settings):
    hosts = [f"10.{site}.0.21", f"10.{site}.0.22"]
    return describe_services([*hosts, *map(to_ipv6, hosts)], failover=True, **settings)


def wait_for_prefixes(lab):
    def uses_prefix(gateway):
        return "chain random4" in gateway.host.run("nft", "list", "chains")

    lab.wait_for("the gateways use their prefixes", lambda: all(map(uses_prefix, lab.gateways)))


def test_one_client_gets_all_addresses_and_its_flows_survive_their_gateway(tmp_path_factory):
    def describe_with_extra_ports(site):
        services = describe(site)
        services["datagram"]["extraPorts"] = [PORT + 1]
        return services

    with RoutedLab(tmp_path_factory.mktemp("lab"), has_prefixes=True) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_with_extra_ports)
        lab.wait_for_route(lab.routers[1], SERVICE_V6, to_ipv6("10.1.1.11"), to_ipv6("10.1.1.12"))
        lab.route_to(1)
        wait_for_prefixes(lab)
        flows = []
        for source in (SOURCES[0], to_ipv6(SOURCES[0])):
            spread, kept = (open_flows(lab, lab.clients, [source], [kind] * FLOWS) for kind in (TCP, UDP))
            addresses = {ip_address(flow.seen_as) for flow in spread}
            assert len(addresses) > 8
            assert len({ip_network(address).supernet(4) for address in addresses}) == 1
            assert len({flow.seen_as for flow in kept}) == 1
            flows += spread + kept
        assert len({flow.seen_as for flow in open_flows(lab, lab.clients, SOURCES, [UDP])}) > 4
        lab.wait_for_replication()

        first, router = lab.gateways[0], lab.routers[1]
        router.run_ip_batch("route add blackhole 10.255.1.29 metric 1")
        lab.wait_for("the alias is named", lambda: "its return address 10.255.1.29" in first.status["problem"])
        assert lab.list_next_hops(router, SERVICE) == {"10.1.1.11", "10.1.1.12"}
        lab.wait_for("it is avoided", lambda: "1.29" not in first.host.run("nft", *RANDOM_CHAIN))
        flows += open_flows(lab, lab.clients, SOURCES, [TCP])
        router.run_ip_batch("route delete blackhole 10.255.1.29 metric 1")
        lab.wait_until_healthy()

        for gateway in lab.gateways[:2]:  # at last, dc2's gateway holds all addresses
            lab.power_off(gateway)
            assert_all_work(flows)


@pytest.mark.extended
def test_prefix_is_used_only_once_no_gateway_of_the_previous_release_remains(tmp_path_factory):
    previous = extract_release(PREVIOUS_RELEASE)
    with RoutedLab(tmp_path_factory.mktemp("lab"), has_prefixes=True, software={2: previous}) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe)
        flows = open_flows(lab, lab.clients, SOURCES)
        assert {flow.seen_as for flow in flows} == {"10.255.1.16", "10.255.1.32"}
        lab.wait_for_replication()
        lab.power_off(lab.gateways[0])
        lab.route_to(2)
        assert_all_work(flows)

        lab.route_to(1)
        lab.upgrade(lab.gateways[-1])  # its node stays at the previous release
        lab.wait_for("dc2 knows the whole prefix", lambda: "10.255.1.47/32" in lab.list_announced(lab.gateways[-1]))
        lab.wait_for(
            "dc1 uses the prefix", lambda: open_flows(lab, lab.clients, SOURCES[:1], [TCP])[0].seen_as != "10.255.1.32"
        )
        flows += open_flows(lab, lab.clients, SOURCES)
        lab.wait_for_replication()
        lab.power_off(lab.gateways[0])
        assert_all_work(flows)


@pytest.mark.extended
def test_gateway_with_one_address_warns_of_its_ports_and_stays_active(tmp_path_factory):
    def read_reasons():
        (service,) = lab.nodes[1].get("failover/status?service=datagram")["services"]
        return [item["reason"] for item in service["balancers"] if item["state"] == "active"]

    with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
        start_echo_servers(lab)
        lab.start_gateways(lambda site: describe_services([f"10.{site}.0.21"]), timeouts_s=600)
        (flow,) = open_flows(lab, lab.clients, SOURCES[:1], [UDP])
        gateway = lab.gateways[int(flow.seen_as[-1]) - 1]
        with enter_namespace(lab.clients):
            for port in set(range(10_000, 52_000)) - {flow.port}:
                with socket.socket(type=UDP) as sock:
                    sock.bind((SOURCES[0], port))
                    sock.sendto(b".", (SERVICE, PORT))
        warning = f"nearly exhausted for the backend 10.1.0.21:{PORT}"
        lab.wait_for("the status warns", lambda: any(warning in reason for reason in read_reasons()))
        assert warning in gateway.status["warning"]
        assert 0.8 < gateway.status["return_port_usage"] < 0.9
        assert warning in (gateway.directory / "agent.log").read_text()
        lab.wait_for("the table's usage is known", lambda: gateway.status["table_usage"] > 0)
