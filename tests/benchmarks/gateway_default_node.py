"""A gateway lab whose node has the defaults of an installation: a secret, and so TLS and tokens, and LevelDB."""

import json
import os
from unittest import mock

from rocinante.config.load import default_secret_file
from rocinante.net.secret import create_secret
from rocinante.tools.netns.network import run_command
from rocinante.tools.netns.node import LabNode, build_command
from rocinante.tools.netns.topology import GatewayLab


class DefaultNode(LabNode):
    def start(self) -> None:
        path = self._directory / f"{self.host.name}.yaml"
        config = json.loads(path.read_text())
        del config["artifact"]["cluster"]["auth"]
        path.write_text(json.dumps(config))
        secret = default_secret_file(path)
        secret.touch(mode=0o600)
        secret.write_text(create_secret())
        command = build_command(self.software, f"--config={path}", "secret")
        self.token = run_command(*command, "token").strip()
        self._authority = path.with_suffix(".crt")
        self._authority.write_text(run_command(*command, "ca"))
        super().start()

    def _build_request(self, path: str) -> list[str]:
        *command, url = super()._build_request(path)
        access = "--cacert", str(self._authority), "-H", f"Authorization: Bearer {self.token}"
        return [*command, *access, url.replace("http:", "https:", 1)]


class DefaultNodeLab(GatewayLab):
    """Has one datacenter."""

    def add_datacenters(self, *names: str) -> None:
        (name,), address = names, "10.9.0.1"
        host = self.network.add_host(name, eth0=("admin", f"{address}/24"))
        self.nodes[name] = node = DefaultNode(host, self.directory, {name: address})
        self.enter_context(mock.patch.dict(os.environ, ROCINANTE_TOKEN=node.token))  # the agents inherit it
