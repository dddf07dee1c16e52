"""Runs failure injection cases and checks the state of the cluster after each failed run."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Final

from tests.e2e.hosts.failures.cluster import NODES, SPARE, Cluster, Violation, eventually
from tests.e2e.hosts.failures.operations import BACKED_UP, CURRENT, Operation, package
from tests.e2e.hosts.failures.runs import RUN_TIMEOUT_S, Case, Run
from tests.e2e.hosts.names import LabError

BLANK: Final = "blank"
_FAILED: Final = "failed"
"""Checkpoint names for hosts with nothing installed and for the state after the failed run."""
_DOWN: Final = re.compile(r"\b(\w+) is down")
_COMMAND: Final = re.compile(r"\b(?:ansible-playbook|dpkg|systemctl) .*?(?=[.,;] |\.?$)")


def outages(message: str) -> dict[str, str]:
    """Returns the recovery command for each node or datacenter that `message` reports as down. Raises
    `InvariantViolation` if one has no command."""
    _, *parts = _DOWN.split(message)
    found = {}
    for name, advice in zip(parts[::2], parts[1::2], strict=True):
        commands = _COMMAND.findall(advice.strip())
        if not commands:
            raise Violation(f"the last message gives no command for {name}: {message}")
        found[name] = commands[-1]
    return found


@contextmanager
def _stage(name: str) -> Iterator[None]:
    """Prefixes errors raised in the block with the name of the stage."""
    try:
        yield
    except (Violation, LabError) as error:
        raise Violation(f"{name}: {error}") from None


class Trial:
    """Runs the failure cases of one operation. Every case starts from the same checkpoint, regardless of the previous
    one."""

    def __init__(self, cluster: Cluster, operation: Operation, logs: Path) -> None:
        self._cluster = cluster
        self._operation = operation
        self._logs = logs
        self._acknowledged: dict[str, str] = {}

    def discover(self) -> list[Case]:
        """Runs the playbook without injecting a failure and returns its test cases. Raises `InvariantViolation`."""
        self._reset()
        with _stage("run without a failure"):
            return self._finish(self._logs / "discovery").cases()

    def run(self, case: Case, name: str) -> str:
        """Runs a test case and returns a description of how the cluster recovered. Raises `InvariantViolation`."""
        cluster, logs = self._cluster, self._logs / name
        self._reset()
        with nullcontext() if self._operation.replaces_data else cluster.writing(self._acknowledged):
            failed = cluster.operate(self._operation.command(cluster), logs / "failure", case)
        with _stage("after the failure"):
            outcome = self._recover(failed, logs)
            self._check_serving(NODES)
        # The second run and the reboot both start from this state, since either could repair it for the other.
        cluster.save(_FAILED)
        acknowledged = dict(self._acknowledged)
        with _stage("second run"):
            if self._operation.replaces_data:
                self._acknowledged = {}
            self._finish(logs / "second")
        with _stage("reboot after the failure"):
            self._acknowledged = acknowledged
            cluster.restore(_FAILED, self._operation.hosts)
            self._check_serving(NODES)
        return outcome

    def _recover(self, failed: Run, logs: Path) -> str:
        """Checks the exit status of the failed run, and runs the recovery commands if its last message reports an
        outage."""
        if not failed.injected:
            raise Violation(f"the task was not reached (exit status {failed.status}) {failed.last_message}")
        if failed.status == 0:
            if any(event.status == "failed" for event in failed.events):
                raise Violation("the run exited with status 0 although a task failed")
            eventually(lambda: self._operation.check_finished(self._cluster))
            return "the failure was tolerated and the run finished"
        # The node added by add_node.yml was not running before, so the other nodes must serve without a recovery
        # command.
        down = {name: command for name, command in outages(failed.last_message).items() if name != SPARE}
        for name, command in down.items():
            if not command.startswith("ansible-playbook") and name in NODES:
                self._cluster.lab.machine(name).run("sh", "-c", command, timeout_s=RUN_TIMEOUT_S)
            else:
                self._succeed(["sh", "-c", command], logs / f"recovery-{name}")
        return f"{', '.join(down)} down, serving after the recovery command" if down else "serving"

    def _finish(self, logs: Path) -> Run:
        done = self._succeed(self._operation.command(self._cluster), logs)
        self._check_serving(self._operation.hosts)
        eventually(lambda: self._operation.check_finished(self._cluster))
        return done

    def _succeed(self, command: list[str], logs: Path) -> Run:
        done = self._cluster.operate(command, logs)
        if done.status:
            raise Violation(f"exit status {done.status}: {done.last_message or f'see {logs}'}")
        return done

    def _check_serving(self, hosts: tuple[str, ...]) -> None:
        """Checks that every node accepts a write and that all nodes have the same, complete data."""
        for host in hosts:
            key = f"probe/{time.time_ns()}"
            eventually(partial(self._cluster.put, host, key, host))
            self._acknowledged[key] = host
        eventually(lambda: self._check_data(hosts))

    def _check_data(self, hosts: tuple[str, ...]) -> None:
        found = []
        for host in hosts:
            keys = self._cluster.keys(host)
            if lost := sorted(key for key, value in self._acknowledged.items() if keys.get(key) != value):
                raise Violation(f"{host} is missing {len(lost)} acknowledged writes, starting with {lost[0]}")
            found.append({key: value for key, value in keys.items() if key in BACKED_UP | CURRENT})
        allowed = [CURRENT, BACKED_UP] if self._operation.replaces_data else [CURRENT]
        if not any(found == [data] * len(hosts) for data in allowed):
            raise Violation(f"the nodes have {found}, expected all of them to have one of {allowed}")

    def _reset(self) -> None:
        cluster, operation = self._cluster, self._operation
        with _stage("preparation"):
            if not cluster.lab.machine(NODES[0]).has_checkpoint(operation.installed):
                self._deploy()
            cluster.restore(operation.installed, operation.hosts)
            cluster.write_inventory(operation.hosts, package("now"), operation.settings)
            self._acknowledged = {}
            self._check_serving(NODES)
            self._acknowledged = {}  # a restore discards the probe keys
            cluster.elect(NODES[-1])

    def _deploy(self) -> None:
        """Installs the datacenter on blank hosts, takes a backup, modifies the data and saves a checkpoint."""
        cluster, installed = self._cluster, self._operation.installed
        cluster.restore(BLANK, tuple(cluster.lab.machines))
        cluster.write_inventory(NODES, package(installed), {})
        self._succeed(["ansible-playbook", "site.yml"], self._logs / "deployment")
        for key, value in BACKED_UP.items():
            cluster.put(NODES[0], key, value)
        if installed == "now":
            self._succeed(["ansible-playbook", "playbooks/backup.yml"], self._logs / "backup")
        cluster.request(NODES[0], "/v1/kv/deleted", "-X", "DELETE")
        for key, value in CURRENT.items():
            cluster.put(NODES[0], key, value)
        cluster.save(installed)
