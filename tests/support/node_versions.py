"""Selects the software version that a node of a test cluster runs."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.support.cluster import Cluster

HOLD_UPGRADES: Final = {"ROCINANTE_HOLD_UPGRADES": "yes"}
"""The environment of a node that holds the cluster version."""


def select_version(cluster: Cluster, number: int, source_dir: Path | None) -> None:
    """Makes a node run the release at `source_dir` from its next start, or the current code if `source_dir` is
    `None`."""
    # PYTHONSAFEPATH prevents imports from the working directory of the tests.
    cluster.nodes[number].environment = {"PYTHONPATH": str(source_dir), "PYTHONSAFEPATH": "1"} if source_dir else {}


def restart_with_version(cluster: Cluster, number: int, source_dir: Path | None) -> None:
    """Stops a node gracefully, and starts it with the software that `select_version` selects."""
    assert cluster.stop(number) == 0
    select_version(cluster, number, source_dir)
    cluster.start(number)
