"""Selects the software version that a node of a test cluster runs."""

import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from rocinante.client import Client
from rocinante.errors import FailedPrecondition
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, OLDEST_SERVED_VERSION
from tests.support.cluster import Cluster
from tests.support.tools import ROOT

NEXT_CLUSTER_VERSION: Final = OLDEST_SERVED_VERSION.number + 1


def add_cluster_version(package: Path) -> None:
    """Turns a copy of the package into its next release, which has one more cluster version without new rules."""
    _replace_line(
        package / "state/cluster_versions.py",
        "LATEST_CLUSTER_VERSION: Final = ",
        r"_ALL_VERSIONS += (_ALL_VERSIONS[-1]._replace(number=len(_ALL_VERSIONS) + 1),)\n\g<0>",
    )
    _replace_line(package / "state/cluster_versions.py", "(OLDEST_SERVED_VERSION: Final =) .*", r"\1 _ALL_VERSIONS[-2]")
    for name in ("DATA_FORMAT", "PROTOCOL_VERSION_NEWEST"):
        _replace_line(package / "version.py", f"{name}: Final = .*", r"\g<0> + 1")


def raise_cluster_version(package: Path) -> None:
    """Gives a copy of the package a newer cluster version than the previous release, unless it has one."""
    if LATEST_CLUSTER_VERSION.number < NEXT_CLUSTER_VERSION:
        add_cluster_version(package)


def create_next_release(source_dir: Path) -> Path:
    """Copies the package into `source_dir`, which it returns, and raises its version. `POST /v1/admin/time` stands
    for that version's new feature."""
    package = shutil.copytree(ROOT / "rocinante", source_dir / "rocinante")  # includes the compiled bytecode
    raise_cluster_version(package)
    _replace_line(
        package / "state/cluster_versions.py", r"(    CommandKind.CLOCK_SET): \d+", rf"\1: {NEXT_CLUSTER_VERSION}"
    )
    _replace_line(
        package / "server/api/handlers/cluster.py",
        r"    correction = ctx.node.time_correction\(\)",
        r"    from rocinante.server.api.handlers.context import require_cluster_version\n"
        r"    await require_cluster_version(ctx, CommandKind.CLOCK_SET, 'time corrections')\n\g<0>",
    )
    return source_dir


def _replace_line(path: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(f"(?m)^{pattern}", replacement, path.read_text())
    assert count == 1, f"{path} has {count} lines that match {pattern}"
    path.write_text(text)


def select_version(cluster: Cluster, number: int, source_dir: Path | None) -> None:
    """Makes a node run the release at `source_dir` from its next start, or the current code if `source_dir` is
    `None`."""
    # PYTHONSAFEPATH prevents imports from the working directory. `ROOT` provides only the fork server's module.
    path = f"{source_dir}:{ROOT}"
    cluster.nodes[number].environment = {"PYTHONPATH": path, "PYTHONSAFEPATH": "1"} if source_dir else {}


def restart_with_version(cluster: Cluster, number: int, source_dir: Path | None) -> None:
    """Stops a node gracefully, and starts it with the software that `select_version` selects."""
    assert cluster.stop(number) == 0
    select_version(cluster, number, source_dir)
    cluster.start(number)


def finalize_upgrade(cluster: Cluster) -> None:
    """Raises the cluster version to the latest, as soon as the leader knows that all nodes support it."""

    def finalize() -> bool:
        with Client(cluster.endpoints()) as client, suppress(FailedPrecondition):
            client.cluster.finalize_upgrade()
            return True
        return False

    cluster.wait_until(finalize, "the upgrade is finalized")
    cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
