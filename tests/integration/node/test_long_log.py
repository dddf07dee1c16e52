"""Tests a Raft log that is larger than the node's in-memory entry cache."""

from pathlib import Path
from typing import Final

import pytest

from rocinante import limits
from rocinante.server.node.restore import open_stopped_node
from tests.integration.node.helpers import FAST_TIMERS, get_status_int, put_entries
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

ENTRY_CACHE_BYTES: Final = limits.MIB
"""Entry cache size in this test. The default of 64 MiB would take minutes to fill."""
SITECUSTOMIZE: Final = (
    f"from rocinante.storage.wal import SegmentLog\nSegmentLog.entry_cache_bytes = {ENTRY_CACHE_BYTES}\n"
)
VALUE: Final = b"x" * 16 * limits.KIB
PUTS: Final = 3 * ENTRY_CACHE_BYTES // len(VALUE)


def test_follower_catches_up_from_log_entries_evicted_from_cache(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    storage = {"compactEntries": 1_000_000, "compactBytes": 16 * ENTRY_CACHE_BYTES, "keepRevisions": 0}
    with Cluster(tmp_path, timers=FAST_TIMERS, storage=storage, environment={"PYTHONPATH": str(tmp_path)}) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.wait_equal_digests()  # a new node votes only after it has caught up
        first = get_status_int(cluster, 1, "first_index")
        cluster.kill(3)
        put_entries(cluster, PUTS, prefix="long", value=VALUE)
        cluster.start(3)
        cluster.wait_equal_digests()
        assert all(get_status_int(cluster, node, "first_index") == first for node in (1, 2, 3)), (
            "no node should have needed a snapshot"
        )
        revision = get_status_int(cluster, 3, "revision")
        cluster.kill(3)
        with open_stopped_node(cluster.nodes[3].data, lambda _done, _total: None) as stopped_node:
            assert stopped_node.state.revision == revision, "an offline backup should include all entries"
        cluster.start(3)
        cluster.wait_equal_digests()
        assert cluster.get(3, "long/000000") == VALUE.decode()
