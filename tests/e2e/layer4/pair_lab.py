"""The VRRP pair of docs/tcp-udp.md, with the manual's keepalived configuration and two echo servers."""

import shlex
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from rocinante.tools.netns.network import NamespaceHost
from tests.e2e.layer4.echo import EchoServer, describe_services
from tests.e2e.layer4.sites import Gateway, Node, SiteLab
from tests.e2e.layer4.surroundings import PLAIN, Surroundings
from tests.support.doc_examples import ROOT, read_commands
from tests.support.keepalived import read_priority

SOURCES: Final = [f"192.0.2.{number}" for number in range(100, 160)]
BACKENDS: Final = ["198.51.100.21", "198.51.100.22"]


def read_log(gateway: Gateway) -> str:
    return (gateway.directory / "keepalived.log").read_text()


class PairLab(SiteLab):
    """Starts the clients' hosts, the backends and the nodes. With two datacenters, each gateway has its own."""

    def __init__(self, directory: Path, surroundings: Surroundings = PLAIN, *, datacenters: int = 1) -> None:
        super().__init__(directory, surroundings)
        self._node_addresses = {f"dc{number}": f"10.9.0.{number}" for number in range(1, datacenters + 1)}

    def build(self) -> None:
        self.network.add_bridges("lan", "wan", "admin")
        self.clients = self.network.add_host("clients", eth0=("lan", "192.0.2.2/24"))
        others = (
            self.network.add_host(name, eth0=("lan", f"192.0.2.{n}/24")) for n, name in enumerate(("home", "office"), 3)
        )
        self.surround_clients(self.clients, *others)
        self.nodes = [
            Node(self.network.add_host(name, eth0=("admin", f"{address}/24")), self.directory, self._node_addresses)
            for name, address in self._node_addresses.items()
        ]
        self.node = self.nodes[0]
        self.backends = [self.add_backend_host(address) for address in BACKENDS]
        self.surround_backends(dict(zip(BACKENDS, self.backends, strict=True)))
        self.servers = [self.enter_context(closing(EchoServer(self.backend_ends[name], name))) for name in BACKENDS]

    def add_backend_host(self, address: str) -> NamespaceHost:
        host = self.network.add_host(address, eth0=("wan", f"{address}/24"))
        host.run("sh", "-c", read_commands("on a backend"))
        return host

    def add_balancer_host(self, number: int, role: str = "gateway") -> NamespaceHost:
        """Adds a host on all three networks, without any settings."""
        networks = {"lan": "192.0.2", "wan": "198.51.100", "admin": "10.9.0"}
        interfaces = {f"{name}0": (name, f"{prefix}.1{number}/24") for name, prefix in networks.items()}
        return self.network.add_host(f"{role}{number}", **interfaces)

    def add_gateway(self, number: int, options: Sequence[str] = (), software: Path = ROOT) -> Gateway:
        """Boots a gateway with the manual's options, but starts no process."""
        setting, _services_file, *addresses = shlex.split(read_commands("/etc/default/rocinante-conntrack"))
        assert setting == "CONNTRACK_OPTIONS=--services"
        node = self.nodes[(number - 1) % len(self.nodes)]
        gateway = Gateway(self.add_balancer_host(number), self.directory, node, [*addresses, *options], software)
        self.gateways.append(gateway)
        return gateway

    def boot(self, number: int, *options: str, software: Path = ROOT, **settings: object) -> Gateway:
        """Starts a gateway that balances the echo service."""
        gateway = self.add_gateway(number, options, software)
        gateway.write_services(describe_services(BACKENDS, **settings))
        gateway.start_agent()
        gateway.start_keepalived(120 - 10 * number)
        return gateway

    def boot_both(self, software: Path = ROOT) -> tuple[Gateway, Gateway]:
        first, second = self.boot(1, software=software), self.boot(2, software=software)
        self.wait_until_settled()
        return first, second

    def lose_dc1(self) -> None:
        """Stops its node and its gateways without a packet to anybody."""
        self.network.remove_host(self.node.host)
        for gateway in [gateway for gateway in self.gateways if gateway.node is self.node]:
            self.power_off(gateway)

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
