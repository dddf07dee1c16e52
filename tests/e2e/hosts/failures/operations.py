"""The playbooks under test, each with its initial state, its arguments and a check of its result."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from tests.e2e.hosts import packages
from tests.e2e.hosts.failures.cluster import DATACENTER, NODES, SPARE, Cluster, Violation
from tests.e2e.hosts.names import run

BACKED_UP: Final = {"kept": "in the backup", "deleted": "after the backup"}
CURRENT: Final = {"kept": "after the backup", "added": "after the backup"}
"""`BACKUP_KEYS` are the keys in the backup file, and `CURRENT_KEYS` are the keys at the start of each case."""
ALLOWED_HOST: Final = "balancer.example.net"


@dataclass(frozen=True, slots=True)
class Operation:
    """A playbook under test, with its initial state and its completion check."""

    playbook: str
    check_finished: Callable[[Cluster], None]
    """Raises `InvariantViolation` unless the playbook has reached its goal."""
    installed: str = "now"
    """The package that the nodes run at the start (see packages.py)."""
    hosts: tuple[str, ...] = NODES
    settings: dict[str, Any] = field(default_factory=dict)
    variables: Callable[[Cluster], dict[str, str]] = lambda _: {}
    replaces_data: bool = False

    def command(self, cluster: Cluster) -> list[str]:
        return ["ansible-playbook", self.playbook, "--extra-vars", json.dumps(self.variables(cluster))]


def package(name: str) -> Path:
    return packages.PLACE / f"rocinante_{name}.deb"


def _check_setting(cluster: Cluster) -> None:
    for host in NODES:
        cluster.request(host, "/v1/kv/kept", "--header", f"Host: {ALLOWED_HOST}")


def _check_version(cluster: Cluster) -> None:
    expected = run("dpkg-deb", "--field", package("now"), "Version").strip()
    for host in NODES:
        state = cluster.lab.machine(host).run("dpkg-query", "-Wf", "${db:Status-Status} ${Version}", "rocinante")
        running = cluster.status(host)["version"]
        if state != f"installed {expected}" or not expected.replace("~", ".").startswith(running):
            raise Violation(f"{host} runs {running} and its package is {state}, expected {expected}")


def _check_restored(cluster: Cluster) -> None:
    for host in NODES:
        if not BACKED_UP.items() <= cluster.keys(host).items():
            raise Violation(f"{host} is missing data from the backup")


def _check_voter(cluster: Cluster) -> None:
    members = json.loads(cluster.command(NODES[0], "members", "list", "--output", "json"))["members"]
    voters = sorted(member["name"] for member in members if not member["learner"])
    if voters != [*NODES, SPARE]:
        raise Violation(f"unexpected voters: {', '.join(voters)}")


def _restore_variables(cluster: Cluster) -> dict[str, str]:
    return {"backup_confirm": DATACENTER, "backup_file": str(max(cluster.backups.glob("*.snap")))}


OPERATIONS: Final = {
    "site": Operation("site.yml", _check_setting, settings={"rest": {"allowedHosts": [ALLOWED_HOST]}}),
    "upgrade": Operation("playbooks/upgrade.yml", _check_version, installed="previous"),
    "restore": Operation("playbooks/restore.yml", _check_restored, variables=_restore_variables, replaces_data=True),
    "add_node": Operation(
        "playbooks/add_node.yml", _check_voter, hosts=(*NODES, SPARE), variables=lambda _: {"membership_host": SPARE}
    ),
}
