"""Runs failure injection cases and checks the state of the cluster after each failed run."""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Final

from tests.e2e.hosts.failures.cluster import NODES, SPARE_HOST, InvariantViolation, LabCluster, eventually
from tests.e2e.hosts.failures.operations import BACKUP_KEYS, CURRENT_KEYS, PlaybookOperation, package_path
from tests.e2e.hosts.failures.runs import RUN_TIMEOUT_S, FailureCase, PlaybookRun
from tests.e2e.hosts.names import LabError

BLANK_CHECKPOINT: Final = "blank"
_FAILED_CHECKPOINT: Final = "failed"
"""Checkpoint names for hosts with nothing installed and for the state after the failed run."""
_DOWN_PATTERN: Final = re.compile(r"\b(\w+) is down")
_COMMAND_PATTERN: Final = re.compile(r"\b(?:ansible-playbook|dpkg|systemctl) .*?(?=[.,;] |\.?$)")


def parse_outages(message: str) -> dict[str, str]:
    """Returns the recovery command for each node or datacenter that `message` reports as down. Raises
    `InvariantViolation` if one has no command."""
    _, *parts = _DOWN_PATTERN.split(message)
    recovery_commands = {}
    for name, advice in zip(parts[::2], parts[1::2], strict=True):
        commands = _COMMAND_PATTERN.findall(advice.strip())
        if not commands:
            raise InvariantViolation(f"the last message gives no command for {name}: {message}")
        recovery_commands[name] = commands[-1]
    return recovery_commands


@contextmanager
def _stage(name: str) -> Iterator[None]:
    """Prefixes errors raised in the block with the name of the stage."""
    try:
        yield
    except (InvariantViolation, LabError) as error:
        raise InvariantViolation(f"{name}: {error}") from None


class CaseRunner:
    """Runs the failure cases of one operation. Every case starts from the same checkpoint, regardless of the previous
    one."""

    def __init__(self, cluster: LabCluster, operation: PlaybookOperation, logs: Path) -> None:
        self._cluster = cluster
        self._operation = operation
        self._logs = logs
        self._acknowledged: dict[str, str] = {}

    def discover_cases(self) -> list[FailureCase]:
        """Runs the playbook without injecting a failure and returns its test cases. Raises `InvariantViolation`."""
        self._reset()
        with _stage("run without a failure"):
            return self._run_to_completion(self._logs / "discovery").cases()

    def run(self, case: FailureCase, name: str) -> str:
        """Runs a test case and returns a description of how the cluster recovered. Raises `InvariantViolation`."""
        cluster, logs = self._cluster, self._logs / name
        self._reset()
        with nullcontext() if self._operation.replaces_data else cluster.background_writes(self._acknowledged):
            failed_run = cluster.run_ansible(self._operation.command(cluster), logs / "failure", case)
        with _stage("after the failure"):
            outcome = self._recover(failed_run, logs)
            self._check_serving(NODES)
        # The second run and the reboot both start from this state, since either could repair it for the other.
        cluster.save(_FAILED_CHECKPOINT)
        acknowledged = dict(self._acknowledged)
        with _stage("second run"):
            if self._operation.replaces_data:
                self._acknowledged = {}
            self._run_to_completion(logs / "second")
        with _stage("reboot after the failure"):
            self._acknowledged = acknowledged
            cluster.restore_checkpoint(_FAILED_CHECKPOINT, self._operation.hosts)
            self._check_serving(NODES)
        return outcome

    def _recover(self, failed_run: PlaybookRun, logs: Path) -> str:
        """Checks the exit status of the failed run, and runs the recovery commands if its last message reports an
        outage."""
        if not failed_run.injected:
            raise InvariantViolation(
                f"the task was not reached (exit status {failed_run.status}) {failed_run.last_message}"
            )
        if failed_run.status == 0:
            if any(event.status == "failed" for event in failed_run.events):
                raise InvariantViolation("the run exited with status 0 although a task failed")
            eventually(lambda: self._operation.check_finished(self._cluster))
            return "the failure was tolerated and the run finished"
        # The node added by add_node.yml was not running before, so the other nodes must serve without a recovery
        # command.
        down = {name: command for name, command in parse_outages(failed_run.last_message).items() if name != SPARE_HOST}
        for name, command in down.items():
            if not command.startswith("ansible-playbook") and name in NODES:
                self._cluster.lab.machine(name).run("sh", "-c", command, timeout_s=RUN_TIMEOUT_S)
            else:
                self._run_checked(["sh", "-c", command], logs / f"recovery-{name}")
        return f"{', '.join(down)} down, serving after the recovery command" if down else "serving"

    def _run_to_completion(self, logs: Path) -> PlaybookRun:
        result = self._run_checked(self._operation.command(self._cluster), logs)
        self._check_serving(self._operation.hosts)
        eventually(lambda: self._operation.check_finished(self._cluster))
        return result

    def _run_checked(self, command: list[str], logs: Path) -> PlaybookRun:
        result = self._cluster.run_ansible(command, logs)
        if result.status:
            raise InvariantViolation(f"exit status {result.status}: {result.last_message or f'see {logs}'}")
        return result

    def _check_serving(self, hosts: tuple[str, ...]) -> None:
        """Checks that every node accepts a write and that all nodes have the same, complete data."""
        for host in hosts:
            key = f"probe/{time.time_ns()}"
            eventually(partial(self._cluster.put, host, key, host))
            self._acknowledged[key] = host
        eventually(lambda: self._check_data(hosts))

    def _check_data(self, hosts: tuple[str, ...]) -> None:
        node_data = []
        for host in hosts:
            keys = self._cluster.read_keys(host)
            if lost := sorted(key for key, value in self._acknowledged.items() if keys.get(key) != value):
                raise InvariantViolation(f"{host} is missing {len(lost)} acknowledged writes, starting with {lost[0]}")
            node_data.append({key: value for key, value in keys.items() if key in BACKUP_KEYS | CURRENT_KEYS})
        allowed = [CURRENT_KEYS, BACKUP_KEYS] if self._operation.replaces_data else [CURRENT_KEYS]
        if not any(node_data == [data] * len(hosts) for data in allowed):
            raise InvariantViolation(f"the nodes have {node_data}, expected all of them to have one of {allowed}")

    def _reset(self) -> None:
        cluster, operation = self._cluster, self._operation
        with _stage("preparation"):
            if not cluster.lab.machine(NODES[0]).has_checkpoint(operation.initial_package):
                self._deploy()
            cluster.restore_checkpoint(operation.initial_package, operation.hosts)
            cluster.write_inventory(operation.hosts, package_path("now"), operation.settings)
            self._acknowledged = {}
            self._check_serving(NODES)
            self._acknowledged = {}  # a restore discards the probe keys
            cluster.make_leader(NODES[-1])

    def _deploy(self) -> None:
        """Installs the datacenter on blank hosts, takes a backup, modifies the data and saves a checkpoint."""
        cluster, installed = self._cluster, self._operation.initial_package
        cluster.restore_checkpoint(BLANK_CHECKPOINT, tuple(cluster.lab.machines))
        cluster.write_inventory(NODES, package_path(installed), {})
        self._run_checked(["ansible-playbook", "site.yml"], self._logs / "deployment")
        for key, value in BACKUP_KEYS.items():
            cluster.put(NODES[0], key, value)
        if installed == "now":
            self._run_checked(["ansible-playbook", "playbooks/backup.yml"], self._logs / "backup")
        cluster.request(NODES[0], "/v1/kv/deleted", "-X", "DELETE")
        for key, value in CURRENT_KEYS.items():
            cluster.put(NODES[0], key, value)
        cluster.save(installed)
