"""The gateway lab: a client, a server and Linux gateways between them, each with the conntrack agent, in network
namespaces.

Used by `rocinante bench conntrack`, by `make demo` (tests/e2e/demo) and by tests."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Self

import yaml

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.tools.netns.gateway import LabGateway, add_client_host, add_server_host
from rocinante.tools.netns.network import NamespaceHost, NamespaceNetwork, NetnsError

_READY_TIMEOUT_S: Final = 60.0
"""Time allowed for a node or agent to become ready, even on a busy machine."""
_REQUEST_TIMEOUT_S: Final = 2.0
POLL_S: Final = 0.02
_NODE_ADDRESS_FORMAT: Final = "10.9.0.{}"
NODE_PORT: Final = 35_001


class GatewayLab:
    """A context manager that builds a network of a client, a server, gateways and cluster nodes in network namespaces.
    Logs and configuration files are written to `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._network = NamespaceNetwork()
        self.gateways: list[LabGateway] = []
        self._nodes: dict[str, NamespaceHost] = {}

    def __enter__(self) -> Self:
        self._network.__enter__()
        try:
            self._network.add_bridges("lan", "wan", "admin")
            self._user, self._server = add_client_host(self._network), add_server_host(self._network)
        except BaseException:
            self._network.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._network.close()

    def add_datacenters(self, *names: str) -> None:
        """Starts a single-node cluster for each datacenter and links the clusters to each other."""
        addresses = {name: _NODE_ADDRESS_FORMAT.format(number) for number, name in enumerate(names, 1)}
        for name, address in addresses.items():
            others = [
                {"name": other, "controllers": [{"address": other_address, "port": NODE_PORT}]}
                for other, other_address in addresses.items()
                if other != name
            ]
            cluster = {
                "name": "demo",
                "datacenter": name,
                "controllers": [{"address": address, "port": NODE_PORT, "rest": 8001}],
                "storage": {"engine": "memory", "dataDir": str(self.directory / name)},
                "datacenters": others,
            }
            config = self.directory / f"{name}.yaml"
            config.write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))
            host = self._nodes[name] = self._network.add_host(name, eth0=("admin", f"{address}/24"))
            host.start_python(
                "-m", "rocinante.cli.main", "node", "--config", str(config), log=self.directory / f"{name}.log"
            )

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
        new_gateways = [LabGateway(self._network, number, self.directory) for number in numbers]
        self.gateways += new_gateways
        if agents:
            for gateway, datacenter in zip(new_gateways, datacenters, strict=True):
                gateway.start_agent(self.endpoint(datacenter), *options)
            self.wait_until("the agents are ready", lambda: all(map(is_agent_ready, new_gateways)))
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

    def endpoint(self, datacenter: str) -> str:
        return f"{_NODE_ADDRESS_FORMAT.format(1 + list(self._nodes).index(datacenter))}:{NODE_PORT}"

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


def is_agent_ready(gateway: LabGateway) -> bool:
    try:
        return send_control_request(gateway.control_socket, "GET", "/ready", _REQUEST_TIMEOUT_S)[0] == 200
    except AgentError:
        return False
