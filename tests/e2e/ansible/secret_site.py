"""An inventory whose hosts are directories. It runs the collection's plugins for secrets without Ansible's tasks."""

import grp
import itertools
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import yaml
from ansible.parsing.dataloader import DataLoader

from rocinante.config import load_config
from rocinante.net.tls_manager import TlsManager, handshake_error
from rocinante.net.tokens import read_client_token
from rocinante.server.auth.access_file import read_access_config
from rocinante.server.auth.policy import AccessPolicy
from tests.e2e.ansible.modules import import_plugin

GROUP: Final = grp.getgrgid(os.getgid()).gr_name
TOKEN_STEPS: Final = ("tokens_accept", "tokens_present", "tokens_revoke")
AUTHORITY_STEPS: Final = ("authority_accept", "authority_present", "authority_revoke")
TLS_FILES: Final = {"authority": "authority.crt", "certificate": "node.crt", "key": "node.key"}
node_secrets = import_plugin("module_utils.node_secrets")


class Site:
    """The nodes a, b and c in dc1, the node d in dc2, and the gateway lb."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.variables: dict[str, Any] = {"rocinante_cluster": "shop", "inventory_dir": str(root)}
        self.hosts: dict[str, dict[str, Any]] = {
            name: {"rocinante_datacenter": "dc2" if name == "d" else "dc1"} for name in "abcd"
        } | {"lb": {"playbook_dir": str(root)}}
        self.groups = {"rocinante": list("abcd"), "rocinante_gateways": ["lb"]}
        self.down = ""
        self.missing_steps: dict[str, str] = {}
        self.loader = DataLoader()
        root.mkdir(exist_ok=True)

    @contextmanager
    def _enter(self, host: str) -> Iterator[None]:
        with (
            patch.multiple(node_secrets, DIRECTORY=self.root / host, GROUP=GROUP, _UNIT_LINKS=(), _run=_no_program),
            patch.object(shutil, "chown", lambda *_, **__: None),
            patch.object(os, "fsync", lambda _: None),
        ):
            yield

    def _read(self, host: str) -> dict[str, Any]:
        with self._enter(host):
            report: dict[str, Any] = node_secrets.read()
        units = ["enabled"] if (self.root / host / "enabled").exists() else []
        return report | {"units": units, "missing_step": self.missing_steps.get(host, "")}

    def plan(self, step: str = "apply", configured: str = "", **options: object) -> Any:
        hostvars = {name: self.variables | own for name, own in self.hosts.items()}
        for name in configured:
            hostvars[name] |= {"configure_options": {"settings": {}}, "facts_node": {"address": "127.0.0.1"}}
        nodes = [
            import_plugin("plugin_utils.nodes").Node(
                name, hostvars[name], None if name in self.down else self._read(name), self.loader
            )
            for name in self.groups["rocinante"]
        ]
        inventory = import_plugin("plugin_utils.services").Inventory(self.groups, hostvars)
        callers = import_plugin("plugin_utils.generated_callers").GeneratedCallers(inventory, self.loader)
        play_hosts = [name for name in self.groups["rocinante"] if name not in self.down]
        plan = import_plugin("plugin_utils.secrets").SecretsPlan(nodes, callers, step, play_hosts=play_hosts, **options)
        return plan.run()

    def write(self, change: dict[str, Any]) -> None:
        with self._enter(change["host"]):
            node_secrets.write(change["files"], change["record"])

    def run(self, *steps: str, configured: str = "", **options: object) -> Any:
        for step in steps or ("apply",):
            result = self.plan(step, configured, **options)
            for change in result["writes"]:
                self.write(change)
        return result

    def deploy(self, limit: str = "abcd", step: str = "apply", **options: object) -> Any:
        """Also writes the configuration, as the configure role does."""
        result = self.run(step, configured=limit, **options)
        for host in limit:
            directory, node = self.root / host, result["nodes"][host]
            auth = {"tokenFile": str(directory / "tokens")}
            auth |= {"accessFile": str(directory / "access.yaml")} if node["has_access"] else {}
            auth |= {"secretFile": str(directory / "secret")} if node["uses_secret"] else {}
            tls = {} if node["uses_secret"] else self.locate_tls_files(host)
            self.write_config(
                host, auth=auth, **{"tls": tls | {"plain": node["plain"]}} if node["tls"] != "false" else {}
            )
        return result

    def locate_tls_files(self, host: str) -> dict[str, str]:
        return {kind: str(self.root / host / "tls" / name) for kind, name in TLS_FILES.items()}

    def write_config(self, host: str, **sections: object) -> None:
        node = {"name": host, "address": "127.0.0.1", "port": 7400, "rest": 7401}
        cluster = {"name": self.variables["rocinante_cluster"], "controllers": [node], **sections}
        (self.root / host).mkdir(exist_ok=True)
        (self.root / host / "rocinante.yaml").write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))
        (self.root / host / "enabled").touch()

    def read_token(self, host: str = "a") -> str:
        return read_client_token(self.root / host / "tokens")

    def read_files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}

    def list_permissions(self, token: str, host: str = "a") -> list[str]:
        """Returns what a node grants to a token."""
        config = load_config(self.root / host / "rocinante.yaml")[0]
        caller = AccessPolicy(*read_access_config(config.auth)).authenticate(token)
        return sorted(map(str, caller.permissions)) if caller else []

    def find_accepting(self, token: str) -> str:
        return "".join(host for host in self.groups["rocinante"] if self.list_permissions(token, host))

    def load_tls(self, host: str) -> TlsManager:
        files = load_config(self.root / host / "rocinante.yaml")[0].tls_files
        assert files
        return TlsManager(files)

    def assert_connected(self, hosts: str = "abcd") -> None:
        """Asserts that the nodes accept each other's certificates and tokens."""
        tls = {host: self.load_tls(host) for host in hosts}
        for server, client in itertools.permutations(hosts, 2):
            assert handshake_error(tls[server].server, tls[client].client, "127.0.0.1") == ""
            assert self.list_permissions(self.read_token(client), server) == ["admin"]


def _no_program(*command: str) -> None:
    raise FileNotFoundError(command[0])
