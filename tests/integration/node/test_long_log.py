"""Tests a Raft log that is larger than the node's in-memory entry cache."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from rocinante import limits
from rocinante.server.node.restore import left_behind
from tests.integration.node.helpers import FAST, number, put_entries
from tests.support.cluster import Cluster

HELD_BYTES: Final = limits.MIB
"""Entry cache size in this test. The default of 64 MiB would take minutes to fill."""
LESS_MEMORY: Final = f"from rocinante.storage.wal import SegmentLog\nSegmentLog.held_bytes = {HELD_BYTES}\n"
VALUE: Final = b"x" * 16 * limits.KIB
PUTS: Final = 3 * HELD_BYTES // len(VALUE)


def test_a_follower_that_was_away_for_long_and_a_start_get_all_entries(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(LESS_MEMORY)
    storage = {"compactEntries": 1_000_000, "compactBytes": 16 * HELD_BYTES, "keepRevisions": 0}
    with Cluster(tmp_path, timers=FAST, storage=storage, environment={"PYTHONPATH": str(tmp_path)}) as cluster:
        cluster.start()
        cluster.wait_leader()
        first = number(cluster, 1, "first_index")
        cluster.kill(3)
        put_entries(cluster, PUTS, prefix="long", value=VALUE)
        cluster.start(3)
        cluster.wait_equal_digests()
        assert all(number(cluster, each, "first_index") == first for each in (1, 2, 3)), "no node should have needed a snapshot"
        revision = number(cluster, 3, "revision")
        cluster.kill(3)
        with left_behind(cluster.nodes[3].data, lambda _done, _total: None) as found:
            assert found.state.revision == revision, "an offline backup should include all entries"
        cluster.start(3)
        cluster.wait_equal_digests()
        assert cluster.get(3, "long/000000") == VALUE.decode()
