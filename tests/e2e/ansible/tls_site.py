"""Test harness for the scripts that implement the TLS tasks of the configure role. Hosts are simulated by
directories."""

from __future__ import annotations

import grp
import importlib
import itertools
import json
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from rocinante.net.ca import create_ca
from rocinante.net.tls import TlsFiles, TlsManager, handshake_error
from tests.support.tools import ROOT

GROUP: Final = grp.getgrgid(os.getgid()).gr_name
TLS_FILE_NAMES: Final = ("authority.crt", "node.crt", "node.key")


def import_role_script(name: str) -> Any:
    """Imports a script of the configure role without writing bytecode into the collection."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(ROOT / "ansible" / "roles" / "configure" / "files")
        patch.setattr(sys, "dont_write_bytecode", True)
        return importlib.import_module(name)


tls_plan, node_files, certificates = (
    import_role_script("tls_plan"),
    import_role_script("node_files"),
    import_role_script("certificates"),
)


class TlsPlanError(Exception):
    """An error reported by the `tls_plan` script."""


class TlsSite:
    """A simulated inventory of two single-host datacenters that runs the TLS actions in the same order as the
    playbooks."""

    def __init__(self, directory: Path) -> None:
        self.hosts = {name: directory / name for name in ("a", "b")}
        self.directory = directory / "ca"
        self.settings: dict[str, Any] = {"names": [], "days": 397, "clients_know": False, "joining": ""}
        self.provided: dict[str, Path] = {}
        self.unreachable: set[str] = set()

    def run(self, action: str, host: str = "a") -> Any:
        hosts = {
            name: {"datacenter": name, "directory": "", "authority": "", "unreachable": name in self.unreachable}
            | {"files": "" if name in self.unreachable else json.dumps(node_files.read(path))}
            for name, path in self.hosts.items()
        }
        provided = {
            kind: {"path": str(path), "content": path.read_text() if path.exists() else None}
            for kind, path in self.provided.items()
        }
        request = {"host": host, "name": host, "address": "127.0.0.1", "directory": str(self.directory)}
        result = tls_plan.run(action, request | self.settings | {"hosts": hosts, "provided": provided})
        if "error" in result:
            raise TlsPlanError(result["error"])
        if result.get("files"):
            node_files.install(self.hosts[host], GROUP, result["files"])
        return result

    def deploy(self, *limit: str) -> set[str]:
        """Runs the TLS steps of site.yml and returns the names of the replaced files."""
        hosts = limit or tuple(self.hosts)
        if any([self.run("check", host)["create"] for host in hosts]):  # noqa: C419  (all hosts are checked first)
            self.run("create")
        return {name for host in hosts for name in self.run("configure", host)["files"]}

    def rotation_steps(self, clients_know: bool) -> Iterator[None]:
        """Runs the steps of rotate_authority.yml, yielding after each change."""
        self.settings["clients_know"] = clients_know
        for host in self.hosts:
            self.run("check_rotation", host)
        steps = [(action, host) for action in ("certify", "trust") for host in self.hosts]
        trust_steps = steps[len(self.hosts) :]
        for step in [*steps, ("finish_rotation", "a")] if clients_know else [("prepare_rotation", "a"), *trust_steps]:
            self.run(*step)
            yield

    def rotate(self, clients_know: bool) -> None:
        for _ in self.rotation_steps(clients_know):
            self.assert_connected()

    def files(self, host: str = "a") -> TlsFiles:
        return TlsFiles(*(self.hosts[host] / name for name in TLS_FILE_NAMES))

    def read_tls_files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for host in self.hosts.values() for path in host.glob("*")}

    def assert_connected(self) -> None:
        """Asserts that the hosts complete TLS handshakes with each other, using the node's TLS code."""
        for server, client in itertools.permutations([TlsManager(self.files(host)) for host in self.hosts], 2):
            assert handshake_error(server.server, client.client, "127.0.0.1") == ""


def replace_with_foreign_ca(directory: Path, *names: str) -> None:
    other = create_ca(directory.with_name("other"), "other").parent
    for name in names:
        shutil.copy(other / name, directory / name)


CA_CORRUPTIONS: Final[dict[str, Callable[[Path], object]]] = {
    "no directory": shutil.rmtree,
    "no key": lambda directory: (directory / "authority.key").unlink(),
    "no certificate": lambda directory: (directory / "authority.crt").unlink(),
    "empty certificate": lambda directory: (directory / "authority.crt").write_text(""),
    "other key": lambda directory: replace_with_foreign_ca(directory, "authority.key"),
    "other CA": lambda directory: replace_with_foreign_ca(directory, "authority.key", "authority.crt"),
}
