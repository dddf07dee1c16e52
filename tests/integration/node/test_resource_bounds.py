"""Tests that memory and disk usage stay bounded under steady writes."""

from __future__ import annotations

import threading
from pathlib import Path

from rocinante.client import Client
from rocinante.client.txn import put
from tests.integration.node.helpers import FAST, metrics, wait_drained
from tests.support.cluster import Cluster
from tests.support.resource_usage import MIB, sizes

PUTS = 6_000
"""Number of puts in each of the three rounds."""
PUTS_AT_ONCE = 10
"""Number of puts per transaction. Each transaction adds at most one log entry."""
KEYS = 500
WRITERS = 8
COMPACT_ENTRIES = 100


def test_many_puts_of_the_same_keys_leave_memory_and_disk_flat(tmp_path: Path) -> None:
    storage = {"compactEntries": COMPACT_ENTRIES, "keepEntries": 50}
    with Cluster(tmp_path, timers=FAST, storage=storage) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        with Client(cluster.endpoint(leader), discover=False, timeout_s=60.0) as client:

            def write(number: int) -> None:
                for turn in range(PUTS // WRITERS // PUTS_AT_ONCE):
                    first = (number + turn * WRITERS) * PUTS_AT_ONCE
                    keys = [f"growth/{key % KEYS:04}" for key in range(first, first + PUTS_AT_ONCE)]
                    client.kv.txn().then(*(put(key, b"x" * 100) for key in keys)).commit()

            def write_all() -> tuple[int, int]:
                threads = [threading.Thread(target=write, args=(number,)) for number in range(WRITERS)]
                for thread in threads:
                    thread.start()
                for thread in threads:
                    thread.join()
                # As in etcd, old revisions are kept until a client compacts them.
                client.kv.compact(client.kv.put("growth/end", "v").revision)
                cluster.wait_applied()
                return sizes(cluster)

            write_all()
            memory, disk = write_all()
            again_memory, again_disk = write_all()
        assert again_memory - memory < 24 * MIB, f"memory grew from {memory / MIB:.0f} to {again_memory / MIB:.0f} MiB"
        assert again_disk - disk < 24 * MIB, f"disk grew from {disk / MIB:.0f} to {again_disk / MIB:.0f} MiB"
        for number in cluster.nodes:
            assert metrics(cluster, number)["storage_snapshots_taken_total"] >= 3
            wait_drained(cluster, number, "ingress_reads")
        cluster.wait_equal_digests()
