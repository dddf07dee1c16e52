"""Tests that the manual's ECMP router sends all datagrams of a UDP flow to one gateway."""

from ipaddress import ip_address

import pytest

from tests.e2e.layer4.echo import UDP, assert_all_work, describe_services, open_flows
from tests.e2e.layer4.routed_lab import CLIENT_PREFIX, SOURCES, RoutedLab, start_echo_servers, to_ipv6
from tests.e2e.layer4.sites import SERVICE_V6
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.extended, requires("ip", "nft", "bird", "conntrack")]

FRAGMENTED_BYTES = 4_000
OTHER_SOURCES = [f"{CLIENT_PREFIX}{number}" for number in range(60, 84)]


def describe_dual_stack(site):
    return describe_services([f"10.{site}.0.21", to_ipv6(f"10.{site}.0.21")])


def list_split_versions(lab, sources):
    """Returns the IP versions of the flows that get an entry, and so a source address, at both gateways."""
    flows = open_flows(lab, lab.clients, [*sources, *map(to_ipv6, sources)], [UDP])
    assert_all_work(flows, FRAGMENTED_BYTES)
    clients = {ip_address(flow.source) for flow in flows}
    first, second = (
        clients & {ip_address(flow[0].removeprefix("src=")) for flow in gateway.list_flows()}
        for gateway in lab.gateways[:2]
    )
    assert first | second == clients
    assert {client.version for client in first} == {client.version for client in second} == {4, 6}
    return {client.version for client in first & second}


def test_fragments_reach_the_gateway_of_their_flow_before_any_copy_exists(tmp_path_factory):
    with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_dual_stack)
        lab.wait_for_route(lab.routers[1], SERVICE_V6, to_ipv6("10.1.1.11"), to_ipv6("10.1.1.12"))
        for gateway in lab.gateways[:2]:
            gateway.stop_agent()
        assert not list_split_versions(lab, SOURCES)

        # Without the manual's settings, the flows do split. Policy 1 would reuse the sending socket's hash in a lab.
        with_ports = "net.ipv4.fib_multipath_hash_policy=3", "net.ipv4.fib_multipath_hash_fields=0x0037"
        lab.routers[1].run("sysctl", "-qw", *with_ports, "net.ipv6.fib_multipath_hash_policy=0")
        assert list_split_versions(lab, OTHER_SOURCES) == {4, 6}
