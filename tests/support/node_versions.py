"""Selects the software version that a node of a test cluster runs."""

from __future__ import annotations

from pathlib import Path

from tests.support.cluster import Cluster


def use(cluster: Cluster, number: int, place: Path | None) -> None:
    """Has a node run the software at `place`, or this one, from its next start on."""
    # PYTHONSAFEPATH: not what lies in the directory in which the tests run.
    cluster.nodes[number].environment = {"PYTHONPATH": str(place), "PYTHONSAFEPATH": "1"} if place else {}
