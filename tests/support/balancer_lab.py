"""Adds backend hosts and an operator's access to the gateway lab. `make demo` uses it, so it does not import pytest."""

from __future__ import annotations

import json
import subprocess
from typing import Any, Final

from rocinante.tools.netns.network import NamespaceHost
from rocinante.tools.netns.topology import GatewayLab

_REST_PORT: Final = 8001


class BalancerLab(GatewayLab):
    def add_backend_host(self, address: str) -> NamespaceHost:
        """Adds a host on the server's network."""
        host = self._network.add_host(f"backend{address.rpartition('.')[2]}", eth0=("wan", f"{address}/24"))
        host.run("sysctl", "-qw", "net.ipv4.neigh.eth0.locktime=0")  # accepts the next gateway's announcement at once
        return host

    def start_command(self, datacenter: str, *arguments: str) -> subprocess.Popen[bytes]:
        """Starts `rocinante` on the host of a datacenter's node."""
        command = ["-m", "rocinante", "-c", self.endpoint(datacenter), *arguments]
        return self._nodes[datacenter].start_python(*command, log=self.directory / "commands.log")

    def read_services(self, datacenter: str) -> list[Any]:
        """Returns the status of each service, or nothing if the node does not respond."""
        command = self._nodes[datacenter].wrap_command(*self._build_status_request(datacenter))
        response = subprocess.run(command, capture_output=True, check=False).stdout
        return list(json.loads(response)["services"]) if response else []

    def read_confirmed_status(self, datacenter: str, address: str) -> list[Any]:
        """Returns the status of a backend host in each service whose balancers have all confirmed its states."""
        return [
            backend
            for service in self.read_services(datacenter)
            for backend in service["backends"]
            if backend["address"].partition(":")[0] == address and not service["unconfirmed"]
        ]

    def set_backend_state(self, datacenter: str, address: str, state: str) -> None:
        """Changes a state through REST, which avoids the startup time of the command."""
        body = json.dumps({"backends": [address], "state": state})
        request = self._build_status_request(datacenter)
        self._nodes[datacenter].run(*request, "--header", "Content-Type: application/json", "--data", body)

    def _build_status_request(self, datacenter: str) -> list[str]:
        node = self.endpoint(datacenter).partition(":")[0]
        return ["curl", "-fsS", "--noproxy", "*", f"http://{node}:{_REST_PORT}/v1/backends/status"]
