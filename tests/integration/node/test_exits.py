"""Tests the error messages and exit statuses of a node that fails to start or has to exit. systemd acts on the
status."""

import json
import resource
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.errors import EXIT_DATA, EXIT_FAILED, EXIT_STORAGE, EXIT_TEMPORARY, EXIT_USAGE
from rocinante.storage.wal_format import HEADER_BYTES
from tests.integration.node.helpers import (
    FAST_TIMERS,
    ConcurrentWriters,
    get_event_texts,
    get_json,
    log_since,
    log_size,
    put_entries,
)
from tests.support.cluster import ADDRESS, Cluster

FILE_BYTES_MAX = 512 * 1024


@pytest.fixture(scope="module")
def stopped_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yields a stopped three-node cluster in which two nodes have data and node3 has none."""
    with Cluster(tmp_path_factory.mktemp("exits"), timers=FAST_TIMERS) as cluster:
        cluster.start()
        put_entries(cluster, 20, prefix="exits")
        cluster.wait_applied()
        cluster.kill(3)
        cluster.wipe(3)
        cluster.stop(1)
        cluster.kill(2)
        yield cluster


def run_failing_node(cluster: Cluster, number: int, data: Path | None = None) -> tuple[int, list[str]]:
    """Starts a node that is expected to fail, and returns its exit status and its output without timestamped log lines.

    `data` overrides the data directory for this run."""
    node = cluster.nodes[number]
    offset, before = log_size(cluster, number) if node.log.exists() else 0, node.data
    node.data = data or before
    try:
        cluster.start(number, wait=False)
        status = cluster.wait_exit(number)
    finally:
        node.data = before
    text = log_since(cluster, number, offset)
    assert "Traceback" not in text
    return status, [line for line in text.splitlines() if not line.startswith("20")]


@pytest.mark.slow
@pytest.mark.parametrize("which", ["gRPC", "REST"])
def test_port_in_use_exits_1(stopped_cluster: Cluster, which: str) -> None:
    node = stopped_cluster.nodes[3]
    with socket.socket() as blocker:
        blocker.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        blocker.bind((ADDRESS, node.grpc if which == "gRPC" else node.rest))
        blocker.listen()
        status, lines = run_failing_node(stopped_cluster, 3)
    assert status == EXIT_FAILED
    assert len(lines) == 1
    assert "is in use" in lines[0]
    assert not node.data.exists(), "no data directory should be created"


@pytest.mark.slow
def test_uncreatable_data_directory_exits_75(stopped_cluster: Cluster) -> None:
    status, lines = run_failing_node(stopped_cluster, 3, stopped_cluster.config / "below-a-file")
    assert (status, len(lines)) == (EXIT_TEMPORARY, 1)
    assert "cannot use" in lines[0]
    assert "Not a directory" in lines[0]


@pytest.mark.slow
def test_locked_data_directory_exits_75(stopped_cluster: Cluster) -> None:
    stopped_cluster.start(1, wait=False)
    stopped_cluster.wait_ready(1)
    try:
        status, lines = run_failing_node(stopped_cluster, 3, stopped_cluster.nodes[1].data)
    finally:
        stopped_cluster.stop(1)
    assert (status, len(lines)) == (EXIT_TEMPORARY, 1)
    assert "is in use by another process" in lines[0]


def test_data_directory_of_another_node_exits_65(stopped_cluster: Cluster) -> None:
    status, lines = run_failing_node(stopped_cluster, 3, stopped_cluster.nodes[1].data)
    assert (status, len(lines)) == (EXIT_DATA, 1)
    assert "belongs to node" in lines[0]
    assert "check dataDir" in lines[0]


def test_newer_data_format_exits_65(stopped_cluster: Cluster) -> None:
    identity = stopped_cluster.nodes[1].data / "identity.json"
    before = identity.read_text()
    identity.write_text(json.dumps({**json.loads(before), "format": 99}))
    try:
        status, lines = run_failing_node(stopped_cluster, 1)
    finally:
        identity.write_text(before)
    assert (status, len(lines)) == (EXIT_DATA, 1)
    assert "data format 99" in lines[0]
    assert "start the newer version again" in lines[0]


@pytest.mark.slow
def test_corrupt_log_exits_65_without_repair(stopped_cluster: Cluster) -> None:
    (file,) = (stopped_cluster.nodes[2].data / "log").glob("*.seg")
    content = file.read_bytes()
    offset = HEADER_BYTES + 500  # within one of the first writes
    file.write_bytes(
        content[:offset] + bytes(byte ^ 0xFF for byte in content[offset : offset + 64]) + content[offset + 64 :]
    )
    status, lines = run_failing_node(stopped_cluster, 2)
    assert (status, len(lines)) == (EXIT_DATA, 1)
    assert "damaged" in lines[0]
    assert "must not vote" in lines[0]
    assert "join again" in lines[0]
    assert run_failing_node(stopped_cluster, 2)[0] == EXIT_DATA, "a restart should not silently repair the log"


def test_invalid_config_exits_2_listing_each_error(stopped_cluster: Cluster) -> None:
    invalid_config = stopped_cluster.directory / "wrong.yaml"
    invalid_config.write_text(
        stopped_cluster.config.read_text().replace("tickMs: 10", "tickMs: ten") + "\n    colour: red\n"
    )
    stopped_cluster.nodes[3].config = invalid_config
    try:
        status, lines = run_failing_node(stopped_cluster, 3)
    finally:
        stopped_cluster.nodes[3].config = None
    assert status == EXIT_USAGE
    assert len(lines) == 2
    assert any("tickMs" in line for line in lines)
    assert any("colour" in line for line in lines)


def test_unknown_node_name_exits_1(stopped_cluster: Cluster) -> None:
    stopped_cluster.nodes[3].name, before = "node9", stopped_cluster.nodes[3].name
    try:
        status, lines = run_failing_node(stopped_cluster, 3)
    finally:
        stopped_cluster.nodes[3].name = before
    assert (status, len(lines)) == (EXIT_FAILED, 1)
    assert "no node is named 'node9'" in lines[0]


@pytest.mark.slow
def test_disk_failure_exits_74_and_cluster_continues(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    offset = log_size(cluster, leader)
    cluster.nodes[leader].expected_to_run = False
    with ConcurrentWriters(cluster, 2, prefix="exits/disk") as writers:
        writers.wait_more(20)
        # With this file size limit, WAL writes fail as they would on a full disk.
        resource.prlimit(cluster.pid(leader), resource.RLIMIT_FSIZE, (FILE_BYTES_MAX, FILE_BYTES_MAX))
        with ConcurrentWriters(cluster, 2, prefix="exits/filling") as filling:
            filling.value = "x" * 50_000
            assert cluster.wait_exit(leader, 120.0) == EXIT_STORAGE
        other = cluster.wait_leader(other_than=leader)
        writers.wait_more(20)
    event_text = f"node{leader} has exited because its disk failed"
    cluster.wait_until(
        lambda: event_text in str(get_event_texts(cluster, other)), "the peers receive the node's last event"
    )
    assert event_text in str(get_json(cluster, other, "/v1/status")["headline"]["concerns"]), (
        "the peers should report why the node exited"
    )
    text = log_since(cluster, leader, offset)
    assert "FATAL: the data directory can no longer be written or trusted" in text
    writers.check()
    cluster.start(leader)
    cluster.wait_equal_digests()


@pytest.mark.slow
def test_deleted_data_directory_exits_74(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        cluster.start()
        cluster.wait_leader()
        node = cluster.nodes[1]
        shutil.rmtree(node.data)
        assert cluster.wait_exit(1) == EXIT_STORAGE
        assert "FATAL: the data directory can no longer be written or trusted" in node.tail()
        assert not node.data.exists()
