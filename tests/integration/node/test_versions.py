"""Tests mixed-version clusters and data in a newer format. The next release is simulated by renumbering the current
one."""

import shutil
from pathlib import Path

import pytest

from rocinante.errors import EXIT_DATA
from rocinante.version import DATA_FORMAT, PROTOCOL_VERSION, __version__
from tests.integration.node.helpers import FAST_TIMERS, ConcurrentWriters, wait_log
from tests.support.cluster import Cluster
from tests.support.node_versions import create_next_release, select_version
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

NEXT_RELEASE = "99.0.0"


@pytest.fixture(scope="module")
def next_version(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a copy of the package with a higher release number, protocol version and data format."""
    package_root = tmp_path_factory.mktemp("next")
    shutil.copytree(ROOT / "rocinante", package_root / "rocinante")  # includes the compiled bytecode
    path = package_root / "rocinante" / "version.py"
    text = path.read_text()
    for old, new in (
        (f'__version__: Final = "{__version__}"', f'__version__: Final = "{NEXT_RELEASE}"'),
        (f"PROTOCOL_VERSION: Final = {PROTOCOL_VERSION}\n", f"PROTOCOL_VERSION: Final = {PROTOCOL_VERSION + 1}\n"),
        (f"DATA_FORMAT: Final = {DATA_FORMAT}\n", f"DATA_FORMAT: Final = {DATA_FORMAT + 1}\n"),
    ):
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    path.write_text(text)
    return package_root


def test_rolling_upgrade_and_downgrade_under_writes(tmp_path: Path, next_version: Path) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        with ConcurrentWriters(cluster, 3, prefix="roll") as writers:
            for package_root, version, protocol in (
                (next_version, NEXT_RELEASE, PROTOCOL_VERSION + 1),
                (None, __version__, PROTOCOL_VERSION),
            ):
                for number in (1, 2, 3):
                    assert cluster.stop(number) == 0
                    select_version(cluster, number, package_root)
                    cluster.start(number)
                    writers.wait_more(10)
                    cluster.wait_applied()
                    status = cluster.status(number)
                    assert (status["version"], status["protocol_version"]) == (version, protocol)
        writers.check()
        assert not [node.name for node in cluster.nodes.values() if b"protocol_version" in node.log.read_bytes()]


def test_newer_data_format_is_rejected_and_preserved(tmp_path: Path) -> None:
    next_version = create_next_release(tmp_path / "next")
    with Cluster(tmp_path / "cluster", nodes=1, timers=FAST_TIMERS) as cluster:
        select_version(cluster, 1, next_version)
        cluster.start()
        cluster.wait_leader()
        cluster.put(1, "key", "value")
        assert cluster.stop(1) == 0

        select_version(cluster, 1, None)
        cluster.nodes[1].expected_to_run = False
        cluster.start(1, wait=False)
        assert cluster.wait_exit(1) == EXIT_DATA
        wait_log(
            cluster,
            1,
            f"is of data format {DATA_FORMAT + 1}, but this version supports only formats up to {DATA_FORMAT}",
        )

        select_version(cluster, 1, next_version)
        cluster.start()
        assert cluster.get(1, "key") == "value"
