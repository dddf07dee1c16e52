"""Tests log compaction, and snapshot transfer to nodes that need entries that have been compacted."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante import limits
from rocinante.client import Client
from rocinante.errors import OutOfRange
from tests.integration.node.helpers import (
    FAST_TIMERS,
    ConcurrentWriters,
    get_local_versions,
    get_metrics,
    get_status_int,
    log_since,
    log_size,
    other_nodes,
    put_entries,
    put_many,
    put_until_compacted,
    repair_cluster,
    send_rest,
    wait_log,
)
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

COMPACT_ENTRIES = 100
KEEP_ENTRIES = 10


@pytest.fixture(scope="module")
def module_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    storage = {"compactEntries": COMPACT_ENTRIES, "keepEntries": KEEP_ENTRIES}
    # Avoids spurious elections on a busy host, which would look like a bug.
    timers = {**FAST_TIMERS, "electionMs": 1500}
    with Cluster(tmp_path_factory.mktemp("compacting"), timers=timers, storage=storage) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def compacting_cluster(module_cluster: Cluster) -> Cluster:
    repair_cluster(module_cluster)
    return module_cluster


def get_data_bytes(cluster: Cluster, node: int) -> int:
    return sum(path.stat().st_size for path in cluster.nodes[node].data.rglob("*") if path.is_file())


def test_log_is_compacted_on_all_nodes(compacting_cluster: Cluster) -> None:
    put_entries(compacting_cluster, 5 * COMPACT_ENTRIES, prefix="snapshots/compacted")
    compacting_cluster.wait_applied()

    def is_compacted() -> bool:
        return all(
            get_status_int(compacting_cluster, node, "last_index")
            - get_status_int(compacting_cluster, node, "first_index")
            < 2 * COMPACT_ENTRIES + KEEP_ENTRIES
            for node in compacting_cluster.nodes
        )

    compacting_cluster.wait_until(is_compacted, "all logs are compacted")
    for node in compacting_cluster.nodes:
        files = sorted(path.name for path in (compacting_cluster.nodes[node].data / "snapshots").iterdir())
        assert 1 <= len(files) <= 3, files
        assert get_status_int(compacting_cluster, node, "snapshot_index") > COMPACT_ENTRIES


def test_lagging_follower_catches_up_from_snapshot(compacting_cluster: Cluster) -> None:
    leader = compacting_cluster.wait_leader()
    follower = other_nodes(compacting_cluster, leader)[0]
    compacting_cluster.put(leader, "snapshots/first", "v")
    compacting_cluster.kill(follower)
    put_entries(compacting_cluster, 5 * COMPACT_ENTRIES, prefix="snapshots/missed")
    put_until_compacted(compacting_cluster, prefix="snapshots/beyond")
    offset = log_size(compacting_cluster, follower)
    compacting_cluster.start(follower)
    compacting_cluster.wait_equal_digests()
    assert "receiving snapshot" in log_since(compacting_cluster, follower, offset)
    assert "restoring state from the snapshot" in log_since(compacting_cluster, follower, offset)
    assert len(get_local_versions(compacting_cluster, follower, "snapshots/missed")) >= 5 * COMPACT_ENTRIES
    put_entries(compacting_cluster, COMPACT_ENTRIES // 2, prefix="snapshots/after")
    compacting_cluster.wait_equal_digests()
    # The follower does not have the entries that the snapshot covers, so it cannot replay their changes.
    with (
        Client(compacting_cluster.endpoint(follower), discover=False, timeout_s=60.0) as client,
        client.flows.watch(from_index=2) as watch,
        pytest.raises(OutOfRange, match="snapshot"),
    ):
        next(watch)
    # The follower can restart from the received snapshot.
    compacting_cluster.kill(follower)
    compacting_cluster.start(follower)
    compacting_cluster.wait_equal_digests()


def test_killed_cluster_recovers_from_snapshots_and_log(compacting_cluster: Cluster) -> None:
    put_entries(compacting_cluster, 2 * COMPACT_ENTRIES + COMPACT_ENTRIES // 2, prefix="snapshots/all")
    compacting_cluster.wait_applied()
    before = get_local_versions(compacting_cluster, 1, "snapshots/all")
    for node in compacting_cluster.nodes:
        compacting_cluster.kill(node)
    compacting_cluster.start()
    compacting_cluster.wait_leader()
    compacting_cluster.wait_equal_digests()
    for node in compacting_cluster.nodes:
        assert get_local_versions(compacting_cluster, node, "snapshots/all") == before


def test_follower_recovers_from_kill_during_snapshot_transfer(compacting_cluster: Cluster) -> None:
    leader = compacting_cluster.wait_leader()
    follower = other_nodes(compacting_cluster, leader)[0]
    compacting_cluster.kill(follower)
    put_many(compacting_cluster, 200, prefix="snapshots/cut", value=b"x" * 60_000)
    put_until_compacted(compacting_cluster, prefix="snapshots/cut2")
    offset = log_size(compacting_cluster, follower)
    compacting_cluster.start(follower, wait=False)
    wait_log(compacting_cluster, follower, "receiving snapshot", offset)
    compacting_cluster.kill(follower)
    compacting_cluster.start(follower)
    compacting_cluster.wait_equal_digests()
    assert not [
        path for path in (compacting_cluster.nodes[follower].data / "snapshots").iterdir() if path.name[0] == "."
    ]


def test_large_snapshot_transfer_does_not_block_writes(compacting_cluster: Cluster) -> None:
    leader = compacting_cluster.wait_leader()
    follower = other_nodes(compacting_cluster, leader)[0]
    compacting_cluster.kill(follower)
    put_many(compacting_cluster, 400, prefix="snapshots/large", value=b"x" * 51_200)
    put_until_compacted(compacting_cluster, prefix="snapshots/large2")
    with ConcurrentWriters(compacting_cluster, 2, prefix="snapshots/meanwhile") as writers:
        writers.wait_more(20)
        offset = log_size(compacting_cluster, follower)
        compacting_cluster.start(follower)
        wait_log(compacting_cluster, follower, "restoring state from the snapshot", offset)
        writers.wait_more(20)
    writers.check()
    assert compacting_cluster.wait_leader() == leader, "the transfer should not delay heartbeats"
    assert get_metrics(compacting_cluster, leader)["state_kv_bytes"] > 20_000_000


def test_repeated_manual_snapshots_succeed(compacting_cluster: Cluster) -> None:
    node = compacting_cluster.wait_leader()
    compacting_cluster.put(node, "snapshots/hand", "v")
    responses = [send_rest(compacting_cluster, node, "POST", "/v1/admin/snapshot", {}) for _ in range(2)]
    assert [response.status for response in responses] == [200, 200]
    assert responses[0].json["index"] <= responses[1].json["index"]
    compacting_cluster.wait_until(
        lambda: get_status_int(compacting_cluster, node, "snapshot_index") >= responses[0].json["index"],
        "the log is compacted up to the snapshot",
    )


def test_deleted_keys_free_disk_space(tmp_path: Path) -> None:
    storage = {"compactEntries": COMPACT_ENTRIES, "keepEntries": 0}
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS, storage=storage) as cluster:
        cluster.start()
        cluster.wait_leader()
        put_many(cluster, 1_400, prefix="big", value=os.urandom(51_200))
        put_entries(cluster, COMPACT_ENTRIES, prefix="small")
        cluster.wait_until(
            lambda: get_status_int(cluster, 1, "snapshot_index") >= COMPACT_ENTRIES, "a snapshot contains the values"
        )
        bytes_before = get_data_bytes(cluster, 1)
        with Client(cluster.endpoint(1)) as client:
            revision = client.kv.delete("big/", prefix=True).revision
            client.kv.compact(revision)
        put_entries(cluster, 3 * COMPACT_ENTRIES, prefix="small2")
        cluster.wait_until(
            lambda: get_data_bytes(cluster, 1) < bytes_before - 60_000_000, "the disk space is reclaimed"
        )
        digest = cluster.wait_equal_digests()
        cluster.kill(1)
        cluster.start()
        cluster.wait_leader()
        assert len(get_local_versions(cluster, 1, "small2")) >= 3 * COMPACT_ENTRIES
        assert digest


def test_log_retention_is_limited_by_bytes(tmp_path: Path) -> None:
    storage = {"compactEntries": 1000, "compactBytes": limits.MIB, "keepEntries": 10_000}
    value = b"x" * 400 * limits.KIB
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS, storage=storage) as cluster:
        cluster.start()
        cluster.wait_leader()
        first = get_status_int(cluster, 1, "first_index")
        put_many(cluster, 200, prefix="state", value=value)
        snapshot_index = send_rest(cluster, 1, "POST", "/v1/admin/snapshot", {}).json["index"]
        cluster.wait_until(
            lambda: get_status_int(cluster, 1, "snapshot_index") >= snapshot_index,
            "the log is compacted up to the snapshot",
        )
        assert get_status_int(cluster, 1, "first_index") > first, "the byte limit should override keepEntries"
