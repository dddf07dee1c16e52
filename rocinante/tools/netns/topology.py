"""The gateway lab: a client, a server and Linux gateways between them, each with the conntrack agent, in network
namespaces.

Used by `rocinante bench conntrack`, by `make demo` (tests/e2e/demo) and by tests."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Self

import yaml

from rocinante.agents.control_client import ask
from rocinante.agents.errors import AgentError
from rocinante.tools.netns.gateway import Gateway, server, user
from rocinante.tools.netns.network import DemoError, Host, Network

_START_S: Final = 60.0
"""Time allowed for a node or agent to become ready, even on a busy machine."""
_ASK_S: Final = 2.0
POLL_S: Final = 0.02
_NODES: Final = "10.9.0.{}"
PORT: Final = 35_001


class Stage:
    """A context manager that builds a network of a client, a server, gateways and cluster nodes in network namespaces.
    Logs and configuration files are written to `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._network = Network()
        self.gateways: list[Gateway] = []
        self._nodes: dict[str, Host] = {}

    def __enter__(self) -> Self:
        self._network.__enter__()
        try:
            self._network.lan("lan", "wan", "admin")
            self._user, self._server = user(self._network), server(self._network)
        except BaseException:
            self._network.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._network.close()

    def add_datacenters(self, *names: str) -> None:
        """Starts a single-node cluster for each datacenter and links the clusters to each other."""
        places = {name: _NODES.format(number) for number, name in enumerate(names, 1)}
        for name, address in places.items():
            others = [
                {"name": other, "controllers": [{"address": there, "port": PORT}]}
                for other, there in places.items()
                if other != name
            ]
            cluster = {
                "name": "demo",
                "datacenter": name,
                "controllers": [{"address": address, "port": PORT, "rest": 8001}],
                "storage": {"engine": "memory", "dataDir": str(self.directory / name)},
                "datacenters": others,
            }
            config = self.directory / f"{name}.yaml"
            config.write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))
            host = self._nodes[name] = self._network.host(name, eth0=("admin", f"{address}/24"))
            host.python("-m", "rocinante.cli.main", "node", "--config", str(config), log=self.directory / f"{name}.log")

    def add_gateways(
        self,
        *datacenters: str,
        agents: bool = True,
        moves: bool = True,
        asks: bool = False,
        options: Sequence[str] = (),
    ) -> list[Gateway]:
        """Starts one gateway per datacenter argument and waits until they forward traffic. The first gateway gets the
        virtual addresses.

        If `keepalived` is false, keepalived is not started. With `track_agent`, keepalived checks whether the agent is
        ready."""
        numbers = range(len(self.gateways) + 1, len(self.gateways) + len(datacenters) + 1)
        made = [Gateway(self._network, number, self.directory) for number in numbers]
        self.gateways += made
        if agents:
            for gateway, datacenter in zip(made, datacenters, strict=True):
                gateway.start_agent(self.endpoint(datacenter), *options)
            self.wait("the agents are ready", lambda: all(map(is_ready, made)))
        if not moves:
            return made
        for gateway in made:
            gateway.start_keepalived(asks=asks)
        first, *others = made
        self.wait(f"only {first.name} has the virtual address", lambda: first.active and not any(one.active for one in others))
        return made

    def endpoint(self, datacenter: str) -> str:
        return f"{_NODES.format(1 + list(self._nodes).index(datacenter))}:{PORT}"

    def remove_gateways(self) -> None:
        while self.gateways:
            self.gateways.pop().die()

    def wait(self, what: str, holds: Callable[[], bool]) -> None:
        """Polls until `condition` is true. Raises `NetnsError` on timeout."""
        until = time.monotonic() + _START_S
        while not holds():
            if time.monotonic() > until:
                raise DemoError(f"timed out after {_START_S:.0f} s waiting until {what}; logs are in {self.directory}")
            time.sleep(POLL_S)


def is_ready(gateway: Gateway) -> bool:
    try:
        return ask(gateway.control, "GET", "/ready", _ASK_S)[0] == 200
    except AgentError:
        return False
