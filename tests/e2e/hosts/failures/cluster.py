"""Operator and client access to a single TLS-enabled datacenter in a lab."""

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.e2e.hosts.failures import runs
from tests.e2e.hosts.lab import Lab
from tests.e2e.hosts.machine import save_checkpoint
from tests.e2e.hosts.names import USER, LabError

COLLECTION: Final = Path(__file__).resolve().parents[4] / "ansible"
DATACENTER: Final = "dc1"
NODES: Final = ("dc1a", "dc1b", "dc1c")
SPARE_HOST: Final = "dc1d"
REST_PORT: Final = 7401
SETTLE_TIMEOUT_S: Final = 60.0
WRITE_PAUSE_S: Final = 0.5


class InvariantViolation(Exception):
    """The cluster is not in the state that an operator can expect."""


def eventually(check: Callable[[], object]) -> None:
    """Retries `check` until it passes. After the timeout, raises its last `InvariantViolation`."""
    deadline = time.monotonic() + SETTLE_TIMEOUT_S
    while True:
        try:
            check()
        except InvariantViolation:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.3)
        else:
            return


class LabCluster:
    """A TLS-enabled datacenter in a lab. The operator's inventory and backups are stored in the lab's directory."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.inventory = lab.directory / "inventory.json"
        self.backups = lab.directory / "backups"

    def write_inventory(self, hosts: tuple[str, ...], package: Path, settings: dict[str, Any]) -> None:
        variables = {
            "rocinante_cluster": "lab",
            "rocinante_package": str(package),
            "rocinante_settings": settings,
            "rocinante_tls": True,
            "rocinante_tokens": ["anonymous"],
            "rocinante_backups": str(self.backups),
            "ansible_user": USER,
            "ansible_ssh_args": "-o ControlMaster=auto -o ControlPersist=300s",  # without compression
            "ansible_ssh_transfer_method": "piped",
            "ansible_control_path_dir": str(self.lab.directory / "control"),
            "ansible_python_interpreter": "/usr/bin/python3",
        }
        group = {
            "vars": {"rocinante_datacenter": DATACENTER},
            "hosts": {host: {"ansible_host": self.lab.machine(host).address} for host in hosts},
        }
        self.inventory.write_text(json.dumps({"rocinante": {"vars": variables, "children": {DATACENTER: group}}}))

    def run_ansible(
        self, command: list[str], directory: Path, case: runs.FailureCase | None = None
    ) -> runs.PlaybookRun:
        """Runs a command in the collection directory, with the lab's inventory as the default."""
        environment = {
            **os.environ,
            **self.lab.ansible_environment,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "ANSIBLE_INVENTORY": str(self.inventory),
            "ANSIBLE_CALLBACK_PLUGINS": str(Path(__file__).parents[1] / "plugins"),
            "ANSIBLE_FORCE_COLOR": "0",
            "PYTHONUNBUFFERED": "",
            "LC_ALL": "C.UTF-8",
        }
        return runs.run_with_injection([*self.lab.prefix, *command], COLLECTION, environment, directory, case)

    def restore_checkpoint(self, checkpoint: str, hosts: tuple[str, ...]) -> None:
        """Boots `hosts` from a checkpoint and leaves the other hosts powered off."""
        for machine in self.lab.machines.values():
            machine.stop()
        self.lab.disconnect()
        for host in hosts:
            self.lab.machine(host).restore_checkpoint(checkpoint)
            self.lab.machine(host).start()
        for host in hosts:
            self.lab.machine(host).wait_for_boot()

    def save(self, checkpoint: str) -> None:
        save_checkpoint(self.lab.machines.values(), checkpoint)

    def request(self, host: str, path: str, *options: str) -> str:
        """Sends a REST request from the operator's network and returns the response body. Raises
        `InvariantViolation`."""
        url = f"https://{self.lab.machine(host).address}:{REST_PORT}{path}"
        curl = ["curl", "-sS", "--fail-with-body", "--noproxy", "*", "--max-time", "10"]
        command = [*self.lab.prefix, *curl, "--insecure", *options, url]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise InvariantViolation(f"{host}: {path}: {' '.join((result.stderr + result.stdout).split())[:200]}")
        return result.stdout

    def status(self, host: str) -> dict[str, Any]:
        return dict(json.loads(self.request(host, "/v1/status")))

    def put(self, host: str, key: str, value: str) -> None:
        self.request(host, f"/v1/kv/{key}", "-X", "PUT", "--data-binary", value)

    def read_keys(self, host: str) -> dict[str, str]:
        """Returns all keys from the local state of the node on `host`."""
        page = json.loads(self.request(host, "/v1/kv?serializable&limit=1000"))
        entries = {kv["key"]: kv["value"] for kv in page["keys"]}
        while page["cursor"]:
            page = json.loads(self.request(host, f"/v1/kv?serializable&limit=1000&cursor={page['cursor']}"))
            entries |= {kv["key"]: kv["value"] for kv in page["keys"]}
        return entries

    def run_cli(self, host: str, *arguments: str) -> str:
        """Runs `rocinante` on a host and returns its output. Raises `InvariantViolation`."""
        endpoints = ",".join(f"{self.lab.machine(node).address}:7400" for node in NODES)
        try:
            return self.lab.machine(host).run("rocinante", *arguments, "--cluster", endpoints)
        except LabError as error:
            raise InvariantViolation(str(error)) from None

    def make_leader(self, host: str) -> None:
        """Transfers leadership to `host`, so that every run follows the same path."""

        def transfer() -> None:
            if self.status(host)["role"] != "leader":
                self.run_cli(host, "leader", "transfer", host)

        eventually(transfer)

    @contextmanager
    def background_writes(self, acknowledged: dict[str, str]) -> Iterator[None]:
        """Writes keys in the background to the nodes in round-robin order, and records the acknowledged ones."""
        stop = threading.Event()

        def write() -> None:
            number = 0
            while not stop.wait(WRITE_PAUSE_S):
                number += 1
                try:
                    self.put(NODES[number % len(NODES)], f"during/{number}", str(number))
                except InvariantViolation:
                    continue
                acknowledged[f"during/{number}"] = str(number)

        writer = threading.Thread(target=write)
        writer.start()
        try:
            yield
        finally:
            stop.set()
            writer.join()
