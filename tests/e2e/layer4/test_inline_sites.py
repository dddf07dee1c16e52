"""Tests two datacenters whose gateways are their backends' routers, and are joined by a WAN with a small MTU.

clients --- gateway1 --- backend 10.1.0.21
     |        | dci0
     |       wan --- nodes
     |        | dci0
     `----- gateway2 --- backend 10.2.0.21"""

import socket
from contextlib import closing

import pytest

from tests.e2e.layer4.echo import (
    PORT,
    TCP,
    UDP,
    EchoServer,
    assert_all_work,
    describe_services,
    open_flows,
    open_socket,
)
from tests.e2e.layer4.sites import TIMEOUT_S, Gateway, Node, SiteLab, enable_forwarding
from tests.support.doc_examples import read_example
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft", "curl", "conntrack")]

SOURCES = [f"203.0.113.{number}" for number in range(100, 106)]


class InlineLab(SiteLab):
    def build(self):
        self.network.add_bridges("users", "nodes", "dci1", "dci2", "back1", "back2")
        self.clients = self.network.add_host("clients", eth0=("users", "172.16.0.9/24"))
        links = {f"dci{site}": (f"dci{site}", f"172.17.{site}.1/24") for site in (1, 2)}
        self._wan = self.network.add_host("wan", eth0=("nodes", "172.17.9.9/24"), **links)
        enable_forwarding(self._wan)
        self._wan.run_ip_batch("route add default via 172.17.1.2")
        self.servers = []
        for site in (1, 2):
            self._add_site(site)
        self.route_to(1)

    def _add_site(self, site):
        node = self.network.add_host(f"dc{site}", eth0=("nodes", f"172.17.9.{site}/24"))
        node.run_ip_batch("route add default via 172.17.9.9")
        backend = self.network.add_host(f"backend{site}", eth0=(f"back{site}", f"10.{site}.0.21/24"))
        backend.run_ip_batch(f"route add default via 10.{site}.0.1")
        self.servers.append(self.enter_context(closing(EchoServer(backend, f"10.{site}.0.21"))))
        host = self.network.add_host(
            f"gateway{site}",
            lan0=("users", f"172.16.0.{site}/24"),
            wan0=(f"back{site}", f"10.{site}.0.1/24"),
            dci0=(f"dci{site}", f"172.17.{site}.2/24"),
        )
        remote = (f"10.{3 - site}.0.0/24", f"10.255.{3 - site}.1", "172.17.0.0/16")
        host.run_ip_batch("route add default via 172.16.0.9", *(f"route add {to} via 172.17.{site}.1" for to in remote))
        local = (f"10.{site}.0.0/24", f"10.255.{site}.1")
        self._wan.run_ip_batch(*(f"route add {to} via 172.17.{site}.2 mtu lock 1300" for to in local))
        addresses = {"dc1": "172.17.9.1", "dc2": "172.17.9.2"}
        self.gateways.append(Gateway(host, self.directory, Node(node, self.directory, addresses), []))

    def start_agents(self, *, has_return_addresses):
        for site, gateway in enumerate(self.gateways, 1):
            if has_return_addresses:
                gateway.options.append(f"--return-address=10.255.{site}.1")
                gateway.host.run("nft", "add rule inet gateway forward iifname dci0 ct state new accept")
                # The agent extends an entry that has less than 200 s left.
                gateway.set_sysctls("net.netfilter.nf_conntrack_tcp_timeout_unacknowledged = 100")
            else:
                rules = read_example("gateway/client-address.nft")
                gateway.host.run(
                    "nft", "-f", "-", text=rules.replace("10.1.", f"10.{site}.").replace("3478", str(PORT))
                )
                gateway.set_sysctls(read_example("gateway/client-address.conf"))
            gateway.shorten_timeouts(15)
            gateway.write_services(describe_services([f"10.{site}.0.21"], failover=True))
            gateway.start_agent()
        self.wait_until_healthy()

    def route_to(self, site):
        self.clients.run_ip_batch(f"route replace default via 172.16.0.{site}")


@pytest.mark.parametrize("has_return_addresses", [True, False], ids=["return_address", "client_address"])
def test_flows_work_and_end_while_each_gateway_sees_one_direction(tmp_path_factory, has_return_addresses):
    with InlineLab(tmp_path_factory.mktemp("lab")) as lab:
        lab.start_agents(has_return_addresses=has_return_addresses)
        node = lab.gateways[1].node
        lab.wait_for("the link is live", lambda: node.has_live_links)
        flows = open_flows(lab, lab.clients, SOURCES)
        assert {flow.seen_as for flow in flows} == ({"10.255.1.1"} if has_return_addresses else set(SOURCES))
        lab.wait_for_replication()
        for site in (2, 1, 2):
            lab.route_to(site)
            assert_all_work(flows)
        streams = [flow for flow in flows if flow.kind == TCP]
        assert_all_work(streams, 30_000)

        assert node.start_command("backend", "drain", "10.2.0.21").wait(TIMEOUT_S) == 0
        standbys = [f"{name}/10.1.0.21:{PORT}" for name in ("datagram", "stream")]
        lab.wait_for("dc2 uses the backend of dc1", lambda: lab.gateways[1].status["balancer"]["targets"] == standbys)
        stream, datagrams = open_flows(lab, lab.clients, SOURCES[:1])
        assert stream.backend == datagrams.backend == "10.1.0.21"
        stream.assert_works(30_000)

        def list_timeouts_s():
            return [int(line.split()[2]) for gateway in lab.gateways for line in gateway.list_entries("-p", "tcp")]

        lab.wait_for("idle connections last for days", lambda: min(list_timeouts_s()) > 86_400)
        drain = node.start_command("backend", "drain", "10.1.0.21", "--force", "--wait=5m")
        lab.wait_for("the drain begins", lambda: any(item["remaining"] for item in node.read_backend("10.1.0.21")))
        assert_all_work(streams)
        assert drain.poll() is None
        for flow in streams[:2]:
            flow.close()
        for flow in streams[2:4]:
            flow.abort()
        lab.wait_for("the backend has seen that", lambda: len(lab.servers[0].connections) == 3)
        for connection in list(lab.servers[0].connections):
            connection.shutdown(socket.SHUT_WR)
        for flow in (*streams[4:], stream):
            assert flow.socket.recv(1) == b""
            flow.close()
        assert drain.wait(TIMEOUT_S) == 0


def test_return_address_opens_nothing_to_clients_and_its_faults_are_named(tmp_path_factory):
    with InlineLab(tmp_path_factory.mktemp("lab")) as lab:
        lab.start_agents(has_return_addresses=True)
        first, second = lab.gateways
        (flow,) = open_flows(lab, lab.clients, SOURCES[:1], [TCP])
        lab.wait_for_replication()
        lab.route_to(2)
        flow.assert_works()
        lab.route_to(1)
        saved = first.host.run("nft", "list table inet rocinante_services")
        first.host.run("nft", "--check", "-f", "-", text=f"flush ruleset\n{saved}")  # a saved firewall must still load

        def assert_forged_packets_are_dropped():
            for address in ("10.255.1.1", "10.255.2.1"):
                lab.clients.run_ip_batch(f"address replace {address} dev eth0")
                with open_socket(lab.clients, UDP, address) as forged:
                    forged.sendto(b"forged", ("10.1.0.21", PORT))
            open_flows(lab, lab.clients, SOURCES[:1], [UDP])  # it follows them on the same path
            assert b"forged" not in lab.servers[0].datagrams

        assert_forged_packets_are_dropped()
        first.host.run_ip_batch("route delete 10.255.2.1")  # now the default route covers it
        expected = "10.1.0.21 responds to this host, but not to its return address 10.255.2.1"
        lab.wait_for("dc2 names the route", lambda: expected in second.status["problem"])
        assert not second.status["healthy"]
        assert second.status["balancer"]["can_serve"], "its own backend still works"
        assert_forged_packets_are_dropped()

        first.set_sysctls("net.ipv4.conf.all.rp_filter = 0\nnet.ipv4.conf.dci0.rp_filter = 1")
        lab.wait_for("dc1 names the filter", lambda: "rp_filter is strict on dci0" in first.status["problem"])
        assert not first.status["healthy"]
