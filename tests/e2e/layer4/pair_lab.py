"""The VRRP pair of docs/tcp-udp.md, with the manual's keepalived configuration and two echo servers."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Final

from tests.e2e.layer4.echo import EchoServer, describe_services
from tests.e2e.layer4.sites import SERVICE, Gateway, Node, SiteLab
from tests.support.doc_examples import ROOT
from tests.support.keepalived import read_priority

SOURCES: Final = [f"192.0.2.{number}" for number in range(100, 160)]
BACKENDS: Final = ["198.51.100.21", "198.51.100.22"]


def read_log(gateway: Gateway) -> str:
    return (gateway.directory / "keepalived.log").read_text()


class PairLab(SiteLab):
    def build(self) -> None:
        self.network.add_bridges("lan", "wan", "admin")
        self.clients = self.network.add_host("clients", eth0=("lan", "192.0.2.2/24"))
        others = (
            self.network.add_host(name, eth0=("lan", f"192.0.2.{n}/24")) for n, name in enumerate(("home", "office"), 3)
        )
        self.surround_clients(self.clients, *others)
        self.node = Node(
            self.network.add_host("dc1", eth0=("admin", "10.9.0.1/24")), self.directory, {"dc1": "10.9.0.1"}
        )
        self.backends = [self.network.add_host(name, eth0=("wan", f"{name}/24")) for name in BACKENDS]
        for host in self.backends:
            host.run_ip_batch("route add default via 198.51.100.1")
        self.surround_backends(dict(zip(BACKENDS, self.backends, strict=True)))
        self.servers = [self.enter_context(closing(EchoServer(self.backend_ends[name], name))) for name in BACKENDS]

    def boot(self, number: int, *options: str, software: Path = ROOT, **settings: object) -> Gateway:
        networks = {"lan": "192.0.2", "wan": "198.51.100", "admin": "10.9.0"}
        interfaces = {f"{name}0": (name, f"{prefix}.1{number}/24") for name, prefix in networks.items()}
        options = (f"--virtual-address={SERVICE}", "--virtual-address=198.51.100.1", *options)
        host = self.network.add_host(f"gateway{number}", **interfaces)
        gateway = Gateway(host, self.directory, self.node, options, software)
        self.gateways.append(gateway)
        gateway.write_services(describe_services(BACKENDS, **settings))
        gateway.start_agent()
        gateway.start_keepalived(120 - 10 * number)
        return gateway

    def boot_both(self, software: Path = ROOT) -> tuple[Gateway, Gateway]:
        first, second = self.boot(1, software=software), self.boot(2, software=software)
        self.wait_until_settled()
        return first, second

    def wait_until_settled(self) -> None:
        self.wait_until_healthy()
        self.wait_for("both are ready", lambda: [read_priority(read_log(item)) for item in self.gateways] == [210, 200])
        self.wait_for_active(self.gateways[0])

    def wait_for_active(self, gateway: Gateway) -> None:
        self.wait_for(
            f"only {gateway.host.name} has the address",
            lambda: [other for other in self.gateways if other.holds_address] == [gateway],
        )

    def wait_for_health(self, backend: str, *health: str) -> None:
        """Waits for the agreed health of a backend in the UDP service and in the TCP service."""
        self.wait_for(f"{backend} is {health}", lambda: self.node.read_health(backend) == [*health])
