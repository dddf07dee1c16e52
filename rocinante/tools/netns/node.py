"""The single-node cluster of a datacenter in a network namespace, and an operator's access to it."""

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from rocinante.config import StorageEngine
from rocinante.identity import format_endpoint
from rocinante.net.tokens import ANONYMOUS
from rocinante.tools.netns.network import NamespaceHost

_GRPC_PORT: Final = 35_001
_REST_PORT: Final = 8_001


def build_command(software: Path, *arguments: str) -> list[str]:
    """Returns a command line that runs the `rocinante` package in the directory `software`."""
    return ["env", f"--chdir={software}", sys.executable, "-m", "rocinante", *arguments]


class LabNode:
    """Starts the node of the datacenter that has the host's name. `addresses` has the nodes of all linked datacenters,
    by name."""

    def __init__(
        self,
        host: NamespaceHost,
        directory: Path,
        addresses: Mapping[str, str],
        software: Path = Path(),
        engine: StorageEngine = StorageEngine.LEVELDB,
    ) -> None:
        self.host = host
        self.software = software
        self.address = addresses[host.name]
        self.endpoint = format_endpoint(self.address, _GRPC_PORT)
        self._directory = directory
        self.command_log = directory / "commands.log"
        tokens = directory / "anonymous.tokens"  # only the lab's own namespaces can reach the node
        tokens.touch(mode=0o600)
        tokens.write_text(f"{ANONYMOUS}\n")
        cluster = {
            "name": "lab",
            "datacenter": host.name,
            "controllers": [{"address": self.address, "port": _GRPC_PORT, "rest": _REST_PORT}],
            "auth": {"tokenFile": str(tokens)},
            "storage": {"engine": engine, "dataDir": str(directory / host.name)},
            "datacenters": [
                {"name": name, "controllers": [{"address": address, "port": _GRPC_PORT}]}
                for name, address in addresses.items()
                if name != host.name
            ],
        }
        (directory / f"{host.name}.yaml").write_text(json.dumps({"artifact": {"cluster": cluster}}))
        self.start()

    def start(self) -> None:
        base = self._directory / self.host.name
        command = build_command(self.software, "node", f"--config={base}.yaml")
        self.pid = self.host.start(*command, log=base.with_suffix(".log")).pid

    def start_command(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Starts `rocinante` on the node's host."""
        return self.host.start_python("-m", "rocinante", "-c", self.endpoint, *arguments, log=self.command_log)

    def get(self, path: str) -> Any:
        """Returns a response of the REST API, or an empty one after an error."""
        command = self.host.wrap_command(*self._build_request(path))
        return json.loads(subprocess.run(command, capture_output=True, check=False).stdout or "{}")

    def read_services(self) -> list[Any]:
        return list(self.get("backends/status").get("services", ()))

    def read_backend(self, host: str) -> list[Any]:
        """Returns the status of a backend host in each service whose balancers have all confirmed its states."""
        services = [item for item in self.read_services() if not item["unconfirmed"]]
        return [item for service in services for item in service["backends"] if item["address"].startswith(f"{host}:")]

    def set_backend_state(self, backend: str, state: str) -> None:
        """Changes a state through REST, which avoids the startup time of the command."""
        body = json.dumps({"backends": [backend], "state": state})
        self.host.run(*self._build_request("backends/status"), "-H", "Content-Type: application/json", "--data", body)

    def _build_request(self, path: str) -> list[str]:
        return ["curl", "-fsS", "--noproxy", "*", f"http://{self.address}:{_REST_PORT}/v1/{path}"]
