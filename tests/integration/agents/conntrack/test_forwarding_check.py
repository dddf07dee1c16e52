"""Tests with real packets and firewalls which drops count as a fault of the gateway."""

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rocinante.agents.balancer.serving import PASSED, Finding
from rocinante.agents.gateway.forwarding_check import ForwardingCheck
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.ruleset import build_ruleset
from rocinante.agents.gateway.upkeep_thread import SystemQueries
from rocinante.tools.netns.topology import GatewayLab
from tests.integration.agents.conntrack.socket_traffic import CLIENTS_V4, CLIENTS_V6, SocketTraffic
from tests.support.gateway_plans import plan_service
from tests.support.namespaces import enter_namespace
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]

FRONTENDS = {4: "10.1.0.1:80", 6: "[fd00:1::1]:80"}
SOURCES = {4: CLIENTS_V4, 6: CLIENTS_V6}
PLAN = {"dns": plan_service("udp", list(FRONTENDS.values()), {"10.2.0.21:8000": 1, "[fd00:2::21]:8000": 1})}
ESTABLISHED = "ct state established accept;"


class Gateway:
    """Has three clients of each family."""

    def __init__(self, lab: GatewayLab) -> None:
        self.lab = lab
        self.traffic = SocketTraffic(lab)
        self.host = lab.network.add_host(
            "gateway", lan0=("lan", "10.1.0.1/24", "fd00:1::1/64"), wan0=("wan", "10.2.0.1/24", "fd00:2::1/64")
        )
        self.host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        lab.enter_context(enter_namespace(self.host))
        self.table = lab.enter_context(closing(NftablesTable()))
        self.queries = lab.enter_context(closing(SystemQueries(object, self.table)))
        self.table.update(build_ruleset(PLAN))
        self.clients = {version: self.open_clients(version, 0) for version in FRONTENDS}
        for client in (*self.clients[4], *self.clients[6]):
            self.traffic.exchange(client)

    def open_clients(self, version: int, first: int) -> list[socket.socket]:
        sources = SOURCES[version][first : first + 3]
        return [self.traffic.open_client(socket.SOCK_DGRAM, source, FRONTENDS[version]) for source in sources]

    def add_firewall(self, rules: str) -> None:
        self.host.run("nft", f"table inet other {{ chain a {{ type filter hook forward priority 0; {rules} }}; }}")

    def wait_until_quiet(self) -> None:
        wait_until(lambda: not self.queries.list_set("passed4") + self.queries.list_set("passed6"), "the sets expire")

    def judge(self, version: int, clients: list[socket.socket]) -> Finding:
        """Lets the clients send in each of as many rounds as any fault needs, and one more."""
        check, settings = ForwardingCheck(version, self.queries), self.queries.read_forwarding_settings()
        for _ in range(11):
            send(clients)
            finding = check.run_round(PLAN, settings, 0.0)
        return finding


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[Gateway]:
    with GatewayLab(tmp_path) as lab:
        yield Gateway(lab)


def send(clients: list[socket.socket]) -> None:
    for client in clients:
        client.send(b"request")


@pytest.mark.parametrize(("broken", "working"), [(4, 6), (6, 4)])
def test_second_firewall_is_a_fault_of_its_family(gateway: Gateway, broken: int, working: int) -> None:
    gateway.add_firewall(f"policy drop; meta nfproto ipv{working} accept;")
    gateway.wait_until_quiet()
    assert gateway.judge(working, gateway.clients[working]) == PASSED
    assert f"does not forward the IPv{broken} requests" in gateway.judge(broken, gateway.clients[broken]).reason


def test_interface_without_forwarding_is_named(gateway: Gateway) -> None:
    gateway.host.run("sysctl", "-qw", "net.ipv4.conf.lan0.forwarding=0")
    gateway.wait_until_quiet()
    assert "set net.ipv4.conf.lan0.forwarding=1" in gateway.judge(4, gateway.clients[4]).reason


def test_refused_connections_are_a_fault_only_if_their_clients_have_been_served(gateway: Gateway) -> None:
    gateway.add_firewall(f"policy drop; {ESTABLISHED}")
    gateway.wait_until_quiet()
    assert gateway.judge(4, gateway.open_clients(4, 10)) == PASSED
    assert "new connections" in gateway.judge(4, gateway.open_clients(4, 0)).reason


def test_firewall_by_interface_and_rate_is_no_fault(gateway: Gateway) -> None:
    gateway.add_firewall(f"policy drop; {ESTABLISHED} iifname lan0 limit rate 1/hour burst 1 packets accept;")
    gateway.wait_until_quiet()
    assert gateway.judge(4, gateway.open_clients(4, 0)) == PASSED


def test_backend_on_the_gateway_is_no_fault(gateway: Gateway) -> None:
    gateway.host.run_ip_batch("address add 10.2.0.21/32 dev lo")
    gateway.lab.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("10.2.0.21", 8000))
    gateway.wait_until_quiet()
    assert gateway.judge(4, gateway.clients[4]) == PASSED


def test_only_other_programs_change_the_settings(gateway: Gateway) -> None:
    settings = gateway.queries.read_forwarding_settings()
    gateway.table.update(build_ruleset({}))
    assert gateway.queries.read_forwarding_settings() == settings
    gateway.add_firewall("policy drop;")
    assert gateway.queries.read_forwarding_settings() != settings
