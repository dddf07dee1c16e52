"""Tests that memory and disk usage stay bounded under steady writes."""

import threading
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.client.txn import put
from tests.integration.node.helpers import FAST_TIMERS, get_metrics, wait_drained
from tests.support.cluster import Cluster
from tests.support.resource_usage import MIB, measure_max_usage

pytestmark = pytest.mark.slow

PUTS_PER_ROUND = 6_000
"""Number of puts in each of the three rounds."""
PUTS_PER_TXN = 10
"""Number of puts per transaction. Each transaction adds at most one log entry."""
KEYS = 500
WRITERS = 8
COMPACT_ENTRIES = 100


def test_repeated_overwrites_keep_memory_and_disk_bounded(tmp_path: Path) -> None:
    storage = {"compactEntries": COMPACT_ENTRIES, "keepEntries": 50}
    with Cluster(tmp_path, timers=FAST_TIMERS, storage=storage) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        with Client(cluster.endpoint(leader), discover=False, timeout_s=60.0) as client:

            def write(number: int) -> None:
                for iteration in range(PUTS_PER_ROUND // WRITERS // PUTS_PER_TXN):
                    first = (number + iteration * WRITERS) * PUTS_PER_TXN
                    keys = [f"growth/{key % KEYS:04}" for key in range(first, first + PUTS_PER_TXN)]
                    client.kv.txn().then(*(put(key, b"x" * 100) for key in keys)).commit()

            def run_round() -> tuple[int, int]:
                threads = [threading.Thread(target=write, args=(number,)) for number in range(WRITERS)]
                for thread in threads:
                    thread.start()
                for thread in threads:
                    thread.join()
                # As in etcd, old revisions are kept until a client compacts them.
                client.kv.compact(client.kv.put("growth/end", "v").revision)
                cluster.wait_applied()
                return measure_max_usage(cluster)

            run_round()
            memory, disk = run_round()
            final_memory, final_disk = run_round()
        assert final_memory - memory < 24 * MIB, f"memory grew from {memory / MIB:.0f} to {final_memory / MIB:.0f} MiB"
        assert final_disk - disk < 24 * MIB, f"disk grew from {disk / MIB:.0f} to {final_disk / MIB:.0f} MiB"
        for number in cluster.nodes:
            assert get_metrics(cluster, number)["storage_snapshots_taken_total"] >= 3
            wait_drained(cluster, number, "ingress_reads")
        cluster.wait_equal_digests()
