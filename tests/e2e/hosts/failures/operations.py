"""The playbooks under test, each with its initial state, its arguments and a check of its result."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from tests.e2e.hosts import packages
from tests.e2e.hosts.failures.cluster import DATACENTER, NODES, SPARE_HOST, InvariantViolation, LabCluster
from tests.e2e.hosts.names import run_command

BACKUP_KEYS: Final = {"kept": "in the backup", "deleted": "after the backup"}
CURRENT_KEYS: Final = {"kept": "after the backup", "added": "after the backup"}
"""`BACKUP_KEYS` are the keys in the backup file, and `CURRENT_KEYS` are the keys at the start of each case."""
ALLOWED_HOST: Final = "balancer.example.net"


@dataclass(frozen=True, slots=True)
class PlaybookOperation:
    """A playbook under test, with its initial state and its completion check."""

    playbook: str
    check_finished: Callable[[LabCluster], None]
    """Raises `InvariantViolation` unless the playbook has reached its goal."""
    initial_package: str = "now"
    """The package that the nodes run at the start (see packages.py)."""
    hosts: tuple[str, ...] = NODES
    settings: dict[str, Any] = field(default_factory=dict)
    variables: Callable[[LabCluster], dict[str, str]] = lambda _: {}
    replaces_data: bool = False

    def command(self, cluster: LabCluster) -> list[str]:
        return ["ansible-playbook", self.playbook, "--extra-vars", json.dumps(self.variables(cluster))]


def package_path(name: str) -> Path:
    return packages.PACKAGE_DIR / f"rocinante_{name}.deb"


def _check_setting(cluster: LabCluster) -> None:
    for host in NODES:
        cluster.request(host, "/v1/kv/kept", "--header", f"Host: {ALLOWED_HOST}")


def _check_version(cluster: LabCluster) -> None:
    expected = run_command("dpkg-deb", "--field", package_path("now"), "Version").strip()
    for host in NODES:
        state = cluster.lab.machine(host).run("dpkg-query", "-Wf", "${db:Status-Status} ${Version}", "rocinante")
        running_version = cluster.status(host)["version"]
        if state != f"installed {expected}" or not expected.replace("~", ".").startswith(running_version):
            raise InvariantViolation(f"{host} runs {running_version} and its package is {state}, expected {expected}")


def _check_restored(cluster: LabCluster) -> None:
    for host in NODES:
        if not BACKUP_KEYS.items() <= cluster.read_keys(host).items():
            raise InvariantViolation(f"{host} is missing data from the backup")


def _check_voter(cluster: LabCluster) -> None:
    members = json.loads(cluster.run_cli(NODES[0], "members", "list", "--output", "json"))["members"]
    voters = sorted(member["name"] for member in members if not member["learner"])
    if voters != [*NODES, SPARE_HOST]:
        raise InvariantViolation(f"unexpected voters: {', '.join(voters)}")


def _restore_variables(cluster: LabCluster) -> dict[str, str]:
    return {"backup_confirm": DATACENTER, "backup_file": str(max(cluster.backups.glob("*.snap")))}


OPERATIONS: Final = {
    "site": PlaybookOperation("site.yml", _check_setting, settings={"rest": {"allowedHosts": [ALLOWED_HOST]}}),
    "upgrade": PlaybookOperation("playbooks/upgrade.yml", _check_version, initial_package="previous"),
    "restore": PlaybookOperation(
        "playbooks/restore.yml", _check_restored, variables=_restore_variables, replaces_data=True
    ),
    "add_node": PlaybookOperation(
        "playbooks/add_node.yml",
        _check_voter,
        hosts=(*NODES, SPARE_HOST),
        variables=lambda _: {"membership_host": SPARE_HOST},
    ),
}
