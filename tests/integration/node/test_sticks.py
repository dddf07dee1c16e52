"""Tests stick tables on a real cluster: acknowledged entries survive the crash of any node and expire on all nodes
together."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry
from tests.integration.node.helpers import FAST_TIMERS, wait_log
from tests.support.cluster import WAIT_TIMEOUT_S, Cluster

pytestmark = pytest.mark.slow

WEB_TABLE = StickTable("web", KeyType.IPV4, 4, 3_600_000, (Column(TYPES[4]), Column(TYPES[19])))
SHORT_LIVED_TABLE = WEB_TABLE._replace(name="short", expire_ms=1)


def make_entries(first: int, count: int, data: bytes = b"\x01\x02s1") -> list[StickEntry]:
    return [StickEntry(number.to_bytes(4), data) for number in range(first, first + count)]


def get_local_entries(cluster: Cluster, number: int, name: str) -> dict[bytes, bytes]:
    """Returns the table's entries in the node's local state."""
    with Client(cluster.endpoint(number), discover=False) as client:
        return {entry.key: entry.data for entry in client.sticks.list(name, stale=True)}


@pytest.fixture
def compacting_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Yields a cluster that retains so few log entries that a wiped node needs a snapshot."""
    with Cluster(tmp_path, timers=FAST_TIMERS, storage={"compactEntries": 100, "keepEntries": 1}) as cluster:
        cluster.start()
        yield cluster


def test_stick_table_entries_survive_leader_crash_and_disk_wipe(compacting_cluster: Cluster) -> None:
    cluster = compacting_cluster
    cluster.wait_cluster_version(2)
    leader = cluster.wait_leader()
    stop, written = threading.Event(), [0]

    def write() -> None:
        with Client(cluster.endpoints(), timeout_s=WAIT_TIMEOUT_S) as client:
            while not stop.is_set():
                assert client.sticks.put(WEB_TABLE, make_entries(written[0], 10)).entries == 10
                written[0] += 10

    writer = threading.Thread(target=write)
    writer.start()
    try:
        cluster.wait_until(lambda: written[0] >= 2_500, "entries are written")
        cluster.kill(leader)
        before = written[0]
        cluster.wait_until(lambda: written[0] >= before + 500, "writes resume after the failover")
    finally:
        stop.set()
        writer.join()
    cluster.wipe(leader)
    cluster.start(leader)
    cluster.wait_equal_digests()
    wait_log(cluster, leader, "restoring state from the snapshot")
    expected_keys = {entry.key for entry in make_entries(0, written[0])}
    assert all(get_local_entries(cluster, number, "web").keys() == expected_keys for number in cluster.nodes)


def test_entry_expiry_appears_in_raft_log(cluster: Cluster) -> None:
    cluster.wait_cluster_version(2)
    with Client(cluster.endpoints(), timeout_s=WAIT_TIMEOUT_S) as client:
        client.sticks.put(SHORT_LIVED_TABLE, make_entries(0, 20_000))
        cluster.wait_until(lambda: not client.sticks.tables("short")[0].entries, "all entries expire")
        lines = [line for entry in client.admin.log(100) for line in entry.commands]
    assert "stick put: 20000 entries of short" in lines
    assert "stick expire: rows 0 to 16383 of short" in lines
    cluster.wait_equal_digests()


def test_entries_survive_cluster_restart(cluster: Cluster) -> None:
    cluster.wait_cluster_version(2)
    with Client(cluster.endpoints(), timeout_s=WAIT_TIMEOUT_S) as client:
        client.sticks.put(WEB_TABLE._replace(name="kept"), make_entries(0, 10, b"\x01\x64" + b"s" * 100))
        client.admin.snapshot()
        client.sticks.put(WEB_TABLE._replace(name="kept"), make_entries(5, 10), source="lb1")
    for number in cluster.nodes:
        cluster.kill(number)
    cluster.start()
    cluster.wait_leader()
    with Client(cluster.endpoints(), timeout_s=WAIT_TIMEOUT_S) as client:
        assert [len(list(client.sticks.list("kept", source=source))) for source in ("", "lb1")] == [10, 10]
        assert client.sticks.get("kept", "0.0.0.1")[0].values()["server_key"] == "s" * 100
    cluster.wait_equal_digests()
