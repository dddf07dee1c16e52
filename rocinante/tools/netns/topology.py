"""The gateway lab: a client, a server and Linux gateways between them, each with the conntrack agent, in network
namespaces.

Used by `rocinante bench conntrack`, by `make demo` (tests/e2e/demo) and by tests."""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, Self

from rocinante.config import StorageEngine
from rocinante.tools.netns.gateway import LabGateway, add_backend_host, add_client_host, add_server_host
from rocinante.tools.netns.network import NamespaceHost, NamespaceNetwork, NetnsError
from rocinante.tools.netns.node import LabNode

_READY_TIMEOUT_S: Final = 60.0
"""Time allowed for a node or agent to become ready, even on a busy machine."""
POLL_S: Final = 0.02


class GatewayLab(ExitStack):
    """A context manager that builds a network of a client, a server, gateways and cluster nodes in network namespaces.
    Logs and configuration files are written to `directory`."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.gateways: list[LabGateway] = []
        self.nodes: dict[str, LabNode] = {}
        """The node of each datacenter."""
        self.backends: dict[str, NamespaceHost] = {}
        """The backend hosts by address."""

    def __enter__(self) -> Self:
        self.network = self.enter_context(NamespaceNetwork())
        try:
            self.network.add_bridges("lan", "wan", "admin")
            self.client = add_client_host(self.network)
            self.server = add_server_host(self.network)
        except BaseException:
            self.close()
            raise
        return self

    def add_datacenters(self, *names: str) -> None:
        """Starts a single-node cluster for each datacenter and links the clusters to each other."""
        addresses = {name: f"10.9.0.{number}" for number, name in enumerate(names, 1)}
        for name, address in addresses.items():
            host = self.network.add_host(name, eth0=("admin", f"{address}/24"))
            self.nodes[name] = LabNode(host, self.directory, addresses, engine=StorageEngine.MEMORY)

    def add_backend(self, address: str) -> NamespaceHost:
        self.backends[address] = add_backend_host(self.network, address)
        return self.backends[address]

    def add_gateways(
        self,
        *datacenters: str,
        agents: bool = True,
        keepalived: bool = True,
        track_agent: bool = False,
        options: Sequence[str] = (),
    ) -> list[LabGateway]:
        """Starts one gateway in each of the given datacenters and waits until they forward traffic. The first gateway
        holds the virtual IP addresses.

        If `keepalived` is false, keepalived is not started. With `track_agent`, keepalived checks whether the agent is
        ready."""
        numbers = range(len(self.gateways) + 1, len(self.gateways) + len(datacenters) + 1)
        new_gateways = [LabGateway(self.network, number, self.directory) for number in numbers]
        self.gateways += new_gateways
        if agents:
            for gateway, datacenter in zip(new_gateways, datacenters, strict=True):
                gateway.start_agent(self.nodes[datacenter].endpoint, *options)
            self.wait_until("the agents are ready", lambda: all(item.is_agent_ready for item in new_gateways))
        if not keepalived:
            return new_gateways
        for gateway in new_gateways:
            gateway.start_keepalived(track_agent=track_agent)
        first, *others = new_gateways
        self.wait_until(
            f"only {first.name} has the virtual address",
            lambda: first.active and not any(other.active for other in others),
        )
        return new_gateways

    def move_addresses(self, target: LabGateway) -> None:
        """Moves the virtual addresses to `target` without keepalived."""
        for gateway in self.gateways:
            if gateway.alive:
                gateway.hold_addresses(is_holding=gateway is target)
        self.flush_neighbors()

    def flush_neighbors(self) -> None:
        """Makes the hosts find the new holder of their gateway's address."""
        for host in (self.client, self.server, *self.backends.values()):
            host.run_ip_batch("neighbor flush dev eth0")

    def remove_gateways(self) -> None:
        while self.gateways:
            self.gateways.pop().power_off()

    def wait_until(self, description: str, condition: Callable[[], bool]) -> None:
        """Polls until `condition` is true. Raises `NetnsError` on timeout."""
        deadline_s = time.monotonic() + _READY_TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline_s:
                raise NetnsError(
                    f"timed out after {_READY_TIMEOUT_S:.0f} s waiting until {description}; "
                    f"logs are in {self.directory}"
                )
            time.sleep(POLL_S)
