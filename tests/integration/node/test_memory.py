"""Tests `storage: memory`, which behaves like disk storage and appears in the status, but loses a node's data on
restart."""

from pathlib import Path

import pytest

from tests.integration.node.helpers import FAST_TIMERS, ConcurrentWriters, log_since, log_size, other_nodes, wait_log
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


def test_node_with_in_memory_storage_catches_up_before_voting_after_restart(tmp_path: Path) -> None:
    with Cluster(tmp_path, timers=FAST_TIMERS, storage="memory") as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        for number in cluster.nodes:
            assert "using in-memory storage: nothing is written to disk" in log_since(cluster, number)
            assert cluster.status(number)["storage"] == "memory"
            assert not cluster.nodes[number].data.exists()
        for killed in (other_nodes(cluster, leader)[0], leader):
            with ConcurrentWriters(cluster, 2, prefix=f"memory/{killed}") as writers:
                writers.wait_more(30)
                cluster.kill(killed)
                cluster.wait_leader()
                writers.wait_more(30)
                offset = log_size(cluster, killed)
                cluster.start(killed)
                wait_log(cluster, killed, "can now vote: caught up", offset)
                writers.wait_more(30)
            writers.check()
