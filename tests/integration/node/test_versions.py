"""Tests mixed-version clusters and data in a newer format. The next release is simulated by renumbering the current
one."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from rocinante.errors import EXIT_DATA
from rocinante.state.versions import NEWEST
from rocinante.version import DATA_FORMAT, PROTOCOL_VERSION, __version__
from tests.integration.node.helpers import FAST, Writers, wait_log
from tests.support.cluster import Cluster
from tests.support.node_versions import use
from tests.support.tools import ROOT

NEXT = "99.0.0"


@pytest.fixture(scope="module")
def next_version(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a copy of the package with a higher release number, protocol version and data format."""
    place = tmp_path_factory.mktemp("next")
    shutil.copytree(ROOT / "rocinante", place / "rocinante")  # includes the compiled bytecode
    path = place / "rocinante" / "version.py"
    text = path.read_text()
    for old, new in (
        (f'__version__: Final = "{__version__}"', f'__version__: Final = "{NEXT}"'),
        (f"PROTOCOL_VERSION: Final = {PROTOCOL_VERSION}\n", f"PROTOCOL_VERSION: Final = {PROTOCOL_VERSION + 1}\n"),
        (f"DATA_FORMAT: Final = {DATA_FORMAT}\n", f"DATA_FORMAT: Final = {DATA_FORMAT + 1}\n"),
    ):
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    path.write_text(text)
    return place


def test_a_cluster_rolls_to_the_next_version_and_back_under_writes(tmp_path: Path, next_version: Path) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST) as cluster:
        cluster.start()
        cluster.wait_rules(NEWEST.number)  # from here on, the data is in this release's format
        with Writers(cluster, 3, prefix="roll") as writers:
            for place, version, protocol in (
                (next_version, NEXT, PROTOCOL_VERSION + 1),
                (None, __version__, PROTOCOL_VERSION),
            ):
                for number in (1, 2, 3):
                    assert cluster.stop(number) == 0
                    use(cluster, number, place)
                    cluster.start(number)
                    writers.wait_more(10)
                    cluster.wait_applied()
                    status = cluster.status(number)
                    assert (status["version"], status["protocol_version"]) == (version, protocol)
        writers.check()
        assert not [node.name for node in cluster.nodes.values() if b"protocol_version" in node.log.read_bytes()]


def with_new_rules(place: Path) -> None:
    """Adds a cluster version to the package at `package_root`. The data format changes when a node applies the upgrade
    entry."""
    path = place / "rocinante" / "state" / "versions.py"
    text, last = path.read_text(), "\n)\nLATEST_CLUSTER_VERSION: Final"
    assert text.count(last) == 1
    path.write_text(text.replace(last, f"\n    ClusterVersion({NEWEST.number + 1}, *{tuple(NEWEST[1:])}),{last}"))


def test_data_of_the_next_version_is_refused_and_kept(tmp_path: Path, next_version: Path) -> None:
    shutil.copytree(next_version, tmp_path / "next")
    next_version = tmp_path / "next"
    with_new_rules(next_version)
    with Cluster(tmp_path / "cluster", nodes=1, timers=FAST) as cluster:
        use(cluster, 1, next_version)
        cluster.start()
        cluster.wait_leader()
        cluster.put(1, "key", "value")
        cluster.wait_rules(NEWEST.number + 1)
        assert cluster.stop(1) == 0

        use(cluster, 1, None)
        cluster.nodes[1].expected_to_run = False
        cluster.start(1, wait=False)
        assert cluster.wait_exit(1) == EXIT_DATA
        wait_log(cluster, 1, f"is of data format {DATA_FORMAT + 1}, but this version supports only formats up to {DATA_FORMAT}")

        use(cluster, 1, next_version)
        cluster.start()
        assert cluster.get(1, "key") == "value"
