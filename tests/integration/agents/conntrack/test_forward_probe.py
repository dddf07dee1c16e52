"""Tests with the real kernel and real firewalls which of them count as a fault of the gateway."""

import json
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rocinante.agents.balancer.serving import PASSED, UNTESTABLE, Finding
from rocinante.agents.conntrack.entry import PROBE_ZONE
from rocinante.agents.gateway.forward_probe import ForwardProbe
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.packet_injector import TABLE_NAME, PacketInjector
from rocinante.agents.gateway.ruleset import build_ruleset
from rocinante.tools.netns.topology import GatewayLab
from tests.integration.agents.conntrack.socket_traffic import CLIENTS_V4, CLIENTS_V6, SocketTraffic
from tests.support.gateway_plans import plan_service
from tests.support.namespaces import enter_namespace
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]

FRONTENDS = {4: "10.1.0.1:80", 6: "[fd00:1::1]:80"}
SOURCES = {4: CLIENTS_V4, 6: CLIENTS_V6}
BACKENDS = {"10.2.0.21:8000": 1, "[fd00:2::21]:8000": 1}
ESTABLISHED = "ct state established accept;"
WITNESS = """table inet witness {
  counter sent {}
  chain a { type filter hook postrouting priority 500; meta l4proto { tcp, udp, icmp } counter name sent; }
}"""


class Gateway:
    def __init__(self, lab: GatewayLab, protocol: str) -> None:
        self.lab = lab
        self.traffic = SocketTraffic(lab)
        self.host = lab.network.add_host(
            "gateway", lan0=("lan", "10.1.0.1/24", "fd00:1::1/64"), wan0=("wan", "10.2.0.1/24", "fd00:2::1/64")
        )
        self.host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        self.host.run("sysctl", "-qw", "net.ipv4.conf.all.rp_filter=1", "net.netfilter.nf_conntrack_tcp_loose=0")
        lab.enter_context(enter_namespace(self.host))
        self.table = lab.enter_context(closing(NftablesTable()))
        self.injector = lab.enter_context(closing(PacketInjector(self.table)))
        self.plan = {"echo": plan_service(protocol, list(FRONTENDS.values()), BACKENDS)}
        self.table.update(build_ruleset(self.plan))
        self._protocol = protocol

    def serve_clients(self, first: int = 0) -> None:
        """Opens flows of three clients in each family."""
        for version, frontend in FRONTENDS.items():
            for source in SOURCES[version][first : first + 3]:
                if self._protocol == "tcp":
                    self.traffic.connect(source, frontend).assert_works()
                else:
                    self.traffic.exchange(self.traffic.open_client(socket.SOCK_DGRAM, source, frontend))

    def add_firewall(self, rules: str) -> None:
        self.host.run("nft", f"table inet other {{ chain a {{ type filter hook forward priority 0; {rules} }}; }}")

    def judge(self, version: int = 4) -> Finding:
        """Runs as many rounds as any fault needs."""
        probe = ForwardProbe(version, self.injector)
        for now_s in range(10):
            finding = probe.run_round(self.plan, 0, now_s)
        return finding


@pytest.fixture
def gateway(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Gateway]:
    with GatewayLab(tmp_path) as lab:
        yield Gateway(lab, getattr(request, "param", "udp"))


@pytest.mark.parametrize("gateway", ["tcp", "udp"], indirect=True)
@pytest.mark.parametrize(
    ("rules", "kind"),
    [
        ("policy drop;", "requests"),
        ("reject with icmpx admin-prohibited;", "requests"),
        ("policy drop; iifname lan0 accept;", "responses"),
        (f"policy drop; {ESTABLISHED}", "new connections"),
    ],
)
def test_dropping_firewall_is_a_fault_of_its_family(gateway: Gateway, rules: str, kind: str) -> None:
    gateway.serve_clients()
    for broken, working in (4, 6), (6, 4):
        gateway.add_firewall(f"meta nfproto ipv{working} accept; {rules}")
        assert f"does not forward the IPv{broken} {kind} of its services: accept" in gateway.judge(broken).reason
        assert gateway.judge(working) == PASSED
        gateway.host.run("nft", "delete table inet other")


@pytest.mark.parametrize("gateway", ["tcp", "udp"], indirect=True)
@pytest.mark.parametrize(
    "rules",
    [
        "ct status dnat accept;",
        f"{ESTABLISHED} ct state invalid drop; iifname lan0 oifname wan0 th dport 8000 accept;",
        f"{ESTABLISHED} meta l4proto {{ tcp, udp }} ct original proto-dst 80 accept;",
        f"{ESTABLISHED} iifname lan0 limit rate 1/hour burst 1 packets accept;",
        f"ip saddr {{ {', '.join(CLIENTS_V4[:3])}, 10.2.0.21 }} accept;",
        f"ip saddr {{ {', '.join(CLIENTS_V4[:2])} }} drop; ct status dnat accept;",
    ],
    ids=["manual", "backend-port", "listen-port", "rate-limit", "allowlist", "ban"],
)
def test_restrictive_firewall_is_no_fault(gateway: Gateway, rules: str) -> None:
    gateway.serve_clients()
    gateway.add_firewall(f"policy drop; {rules}")
    assert gateway.judge() == PASSED


def test_gateway_without_clients_has_a_fault_only_if_it_drops_responses(gateway: Gateway) -> None:
    gateway.add_firewall("policy drop;")
    assert "IPv4 responses" in gateway.judge().reason
    gateway.add_firewall("policy drop; ip saddr { 10.1.0.99, 10.2.0.21 } accept;")
    assert gateway.judge() == UNTESTABLE


def test_refused_probes_are_no_fault_while_clients_are_admitted(gateway: Gateway) -> None:
    gateway.serve_clients()
    gateway.add_firewall(f"policy drop; {ESTABLISHED} ct zone 0 accept;")
    assert "new connections" in gateway.judge().reason
    gateway.serve_clients(3)
    assert gateway.judge() == PASSED
    wait_until(lambda: "new connections" in gateway.judge().reason, "the clients have been forgotten")


@pytest.mark.parametrize(("interface", "kind"), [("lan0", "requests"), ("wan0", "responses")])
def test_interface_without_forwarding_is_named(gateway: Gateway, interface: str, kind: str) -> None:
    gateway.serve_clients()
    gateway.host.run("sysctl", "-qw", f"net.ipv4.conf.{interface}.forwarding=0")
    assert f"{kind} of its services: set net.ipv4.conf.{interface}.forwarding=1" in gateway.judge().reason


def test_backend_on_the_gateway_is_no_fault(gateway: Gateway) -> None:
    gateway.serve_clients()
    gateway.host.run_ip_batch("address add 10.2.0.21/32 dev lo")
    gateway.add_firewall("policy drop;")
    assert gateway.judge() == UNTESTABLE


@pytest.mark.parametrize("gateway", ["tcp"], indirect=True)
@pytest.mark.parametrize("rules", ["accept;", "reject;", "meta l4proto tcp reject with tcp reset;"])
def test_probes_leave_neither_the_host_nor_an_entry(gateway: Gateway, rules: str) -> None:
    gateway.serve_clients()
    gateway.add_firewall(rules)
    gateway.host.run("nft", "-f", "-", text=WITNESS)
    assert (gateway.judge() == PASSED) == (rules == "accept;")
    listing = json.loads(gateway.host.run("nft", "--json", "list counter inet witness sent"))
    assert listing["nftables"][-1]["counter"]["packets"] == 0
    assert f"zone={PROBE_ZONE}" not in gateway.host.run("cat", "/proc/net/nf_conntrack")


def test_probe_survives_the_loss_of_its_table_and_filters(gateway: Gateway) -> None:
    gateway.add_firewall("policy drop;")
    assert gateway.judge() != PASSED
    saved = gateway.host.run("nft", f"list table inet {TABLE_NAME}")
    gateway.host.run("nft", "--check", "-f", "-", text=f"delete table inet {TABLE_NAME}\n{saved}")
    gateway.host.run("nft", f"delete table inet {TABLE_NAME}")
    gateway.host.run("tc", "qdisc", "delete", "dev", "lo", "clsact")
    assert gateway.judge() != PASSED


def test_host_without_tc_is_not_tested(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    gateway.add_firewall("policy drop;")
    with monkeypatch.context() as patch:
        patch.setattr("shutil.which", lambda *_, **__: None)
        assert gateway.judge() == UNTESTABLE
    assert caplog.text.count("install the package iproute2") == 1


def test_closed_injector_leaves_no_table_or_filter(gateway: Gateway) -> None:
    assert gateway.judge() == PASSED
    assert "mirred" in gateway.host.run("tc", "filter", "show", "dev", "lo", "egress")
    gateway.injector.close()
    assert not gateway.host.run("tc", "filter", "show", "dev", "lo", "egress")
    assert TABLE_NAME not in gateway.host.run("nft", "list tables")
