"""Tests that the gateways' own probes find a broken path while no client uses it. The status must be unsafe, a drill
must be refused, no client may notice, and a repair must make the status safe again."""

import pytest

from rocinante.agents.conntrack.entry import PROBE_ZONE
from rocinante.formats.failover import FAULT_DETECTION_MS
from tests.e2e.layer4 import pair_lab, routed_lab
from tests.e2e.layer4.echo import describe_services
from tests.e2e.layer4.moves import BusyClients, run_move, wait_for_states, wait_until_tested
from tests.e2e.layer4.own_packets import list_disturbed, record_own_packets
from tests.e2e.layer4.pair_lab import PairLab
from tests.e2e.layer4.planted_faults import REFUSED, add_chain, drop_forwarded, masquerade_wan
from tests.e2e.layer4.routed_lab import RoutedLab, start_echo_servers, to_ipv6
from tests.e2e.layer4.sites import PORT, TIMEOUT_S
from tests.e2e.layer4.surroundings import REALISTIC
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.extended, pytest.mark.timeout(600)]

SOURCES = [*routed_lab.SOURCES[:6], *map(to_ipv6, routed_lab.SOURCES[:6])]
BOTH = ("datagram", "stream")


def list_risks(node, place):
    """Returns the outcome and the result of losing a place, for each service that is not safe."""
    services = node.get("failover/status").get("services") or [{"name": "", "scenarios": [{"place": place}]}]
    scenarios = ((service["name"], item) for service in services for item in service["scenarios"])
    return {
        name: f"{item.get('outcome')}: {item.get('result')}"
        for name, item in scenarios
        if item["place"] == place and item.get("outcome") != "safe"
    }


def wait_for_risks(node, place, services=(), cause=""):
    def has_risks():
        risks = list_risks(node, place)
        return risks.keys() == {*services} and all(
            item.startswith("unsafe") and cause in item for item in risks.values()
        )

    wait_until(has_risks, lambda: f"{cause!r} in {list_risks(node, place)}", timeout_s=TIMEOUT_S, poll_s=0.5)


def wait_for_new_reports(node):
    due_ms = node.get("failover/status")["now_ms"] + FAULT_DETECTION_MS
    wait_until(lambda: node.get("failover/status")["reported_ms"] >= due_ms, "all have reported", poll_s=0.5)


def assert_refused(node, action, place, cause):
    move = run_move(node, action, place)
    assert move["outcome"] == REFUSED, move["message"]
    assert cause in move["message"]


@requires("ip", "nft", "keepalived", "curl", "conntrack")
def test_standby_that_does_not_forward_is_unsafe(tmp_path_factory):
    with PairLab(tmp_path_factory.mktemp("lab")) as lab:
        first, second = lab.boot_both()
        record_own_packets(lab.gateways)
        clients = lab.enter_context(BusyClients(lab.clients, pair_lab.SOURCES[:6]))
        for policy, kind in ("", "requests"), ("ct state established accept;", "new connections"):
            cause = f"gateway2 in dc1 cannot serve: this host does not forward the IPv4 {kind} of its services: accept"
            with add_chain(second.host, f"type filter hook forward priority 0; {policy} policy drop"):
                wait_for_risks(lab.node, "gateway1", BOTH, cause)
                assert_refused(lab.node, "drill", "gateway1", cause)
                assert first.holds_address
            wait_for_risks(lab.node, "gateway1")
        wait_until_tested(lab.node)
        clients.assert_all_work()
        assert not list_disturbed(lab.gateways, clients.idle + clients.busy)
        assert lab.node.get(f"flows/count?zone={PROBE_ZONE}").get("flows", 0) == 0


@requires("ip", "nft", "bird", "curl", "conntrack")
class TestRoutedDatacenters:
    """The backends are behind a NAT or a firewall, and the gateways' input chains drop what they do not know."""

    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls, tmp_path_factory):
        def describe(site):
            hosts = [f"10.{site}.0.21", f"10.{site}.0.22"]
            return describe_services([*hosts, *map(to_ipv6, hosts)])

        with RoutedLab(tmp_path_factory.mktemp("lab"), REALISTIC._replace(delay_s=0.0)) as lab:
            start_echo_servers(lab)
            lab.start_gateways(describe)
            for gateway in lab.gateways:
                rules = "ct state established,related accept; iif lo accept; meta l4proto ipv6-icmp accept"
                chain = f"type filter hook input priority 0; policy drop; {rules}; th dport {{ 179, 3784 }} accept"
                lab.enter_context(add_chain(gateway.host, chain, "input_policy"))
            record_own_packets(lab.gateways)
            yield lab

    @pytest.fixture
    def clients(self, lab):
        with BusyClients(lab.clients, SOURCES) as clients:
            wait_for_risks(lab.nodes[1], "dc1")
            wait_until_tested(lab.nodes[1])
            yield clients
            wait_for_risks(lab.nodes[1], "dc1")
            clients.assert_all_work()
            assert not list_disturbed(lab.gateways, [flow for flow in clients.busy if ":" not in flow.source])

    @pytest.mark.usefixtures("clients")
    def test_other_datacenter_that_does_not_forward_is_unsafe(self, lab):
        cause = "does not forward the IPv6 requests"
        with drop_forwarded(lab.gateways[2].host, "meta nfproto ipv6"):
            wait_for_risks(lab.nodes[1], "dc1", BOTH, cause)
            assert_refused(lab.nodes[1], "drill", "dc1", cause)

    @pytest.mark.usefixtures("clients")
    @pytest.mark.parametrize(
        ("sources", "address"), [("ip saddr 10.255.1.0/24", "10.255.1."), ("ip6 saddr 2001:db8:255:1::/64", "2001:")]
    )
    def test_wan_that_filters_return_addresses_is_unsafe(self, lab, sources, address):
        with drop_forwarded(lab.routers[2], f"oifname wan0 {sources}"):
            cause = f"in dc1: its packets from {address}"
            wait_for_risks(lab.nodes[2], "dc1", BOTH, cause)
            assert_refused(lab.nodes[2], "drill", "dc1", "gateway21 in dc2 could not continue the connections")
            assert not list_risks(lab.nodes[1], "gateway11"), "its successor does not need the WAN"

    @pytest.mark.usefixtures("clients")
    @pytest.mark.parametrize(("protocol", "service"), [("tcp", "stream"), ("udp", "datagram")])
    def test_wan_that_masquerades_is_unsafe(self, lab, protocol, service):
        cause = "to 10.9.9.2: exempt the return addresses from NAT"
        with masquerade_wan(lab, protocol):
            wait_for_risks(lab.nodes[1], "dc1", [service], cause)
            assert_refused(lab.nodes[1], "drill", "dc1", cause)

    def test_return_through_a_filtering_wan_is_refused(self, lab):
        node = lab.nodes[1]
        assert run_move(node, "evacuate", "dc1", "--force")["has_succeeded"]
        wait_for_states(node, "evacuated", "evacuated", "active")
        lab.wait_for_route(lab.routers[2], "10.255.1.1", "10.2.1.11")
        with (
            BusyClients(lab.clients, SOURCES[:6]) as clients,
            drop_forwarded(lab.routers[1], f"oifname wan0 ip saddr 10.255.2.0/24 th dport {PORT}"),
        ):
            log = lab.gateways[2].directory / "agent.log"
            lab.wait_for("dc2 logs the fault", lambda: "its packets from 10.255.2.1 do not reach" in log.read_text())
            wait_for_new_reports(node)
            assert_refused(node, "return", "dc1", "could not continue the connections of gateway21 in dc2")
            clients.assert_all_work()
