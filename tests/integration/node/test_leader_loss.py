"""Tests that no acknowledged write is lost when a leader crashes, is paused, rejoins or transfers leadership."""

import threading
import time
from pathlib import Path

import grpc
import pytest

from rocinante.pb.v1 import cluster_pb2
from tests.integration.node.helpers import (
    FAST_TIMERS,
    ConcurrentWriters,
    get_metrics,
    log_since,
    log_size,
    make_leader,
    other_nodes,
    put_with_session,
    repair_cluster,
    send_rest,
    wait_log,
)
from tests.integration.node.membership import change_membership, get_node_id
from tests.support.cluster import ADDRESS, Cluster

DISCONNECT_TIMEOUT_S = 45.0
"""Time allowed to detect a dead connection. It is below gRPC's own timeout and well above the expected time: 10 s
between nodes, 15 s for a client."""


@pytest.mark.slow
def test_leader_kill_applies_writes_exactly_once(cluster: Cluster) -> None:
    with ConcurrentWriters(cluster, 4, prefix="loss/kill") as writers:
        for _ in range(2):
            writers.wait_more(50)
            leader = cluster.wait_leader()
            cluster.kill(leader)
            killed_at = time.monotonic()
            cluster.wait_leader(other_than=leader)
            writers.wait_more(50)
            gap_s = min(at for at in writers.acknowledged.values() if at > killed_at + 0.05) - killed_at
            assert gap_s < 30.0
            cluster.start(leader)
    writers.check()


@pytest.mark.slow
def test_leader_without_quorum_acknowledges_nothing(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    first, second = other_nodes(cluster, leader)
    cluster.put(leader, "loss/minority", "before")
    cluster.kill(first)
    cluster.kill(second)
    response = send_rest(cluster, leader, "PUT", "/v1/kv/loss%2Fminority", b"during", timeout_ms=500)
    assert (response.status, response.error[0]) in [(503, "UNAVAILABLE"), (503, "DEADLINE_EXCEEDED")]
    read = send_rest(cluster, leader, "GET", "/v1/kv/loss%2Fminority", timeout_ms=500)
    assert (read.status, read.error[0]) == (503, "UNAVAILABLE")
    stale = send_rest(cluster, leader, "GET", "/v1/kv/loss%2Fminority?serializable&raw")
    assert (stale.status, stale.body) == (200, b"before")
    cluster.wait_until(lambda: cluster.status(leader)["role"] != "leader", "the leader steps down without a quorum")
    cluster.start(first)
    cluster.wait_leader()
    cluster.put(first, "loss/minority", "after")
    assert cluster.get(leader, "loss/minority") == "after"


class BackgroundReader:
    """A thread that sends linearizable reads to one node and records the start time and result of each."""

    def __init__(self, cluster: Cluster, number: int, key: str) -> None:
        self._arguments = (cluster, number, key)
        self._stop = threading.Event()
        self.seen: list[tuple[float, int]] = []
        self.failures = 0
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._stop.is_set():
            started_at = time.monotonic()
            try:
                value = self._arguments[0].get(self._arguments[1], self._arguments[2], timeout_s=60.0)
            except grpc.RpcError:
                self.failures += 1
            else:
                self.seen.append((started_at, int(value or 0)))

    def __enter__(self) -> BackgroundReader:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


@pytest.mark.slow
def test_resumed_leader_serves_no_stale_reads(cluster: Cluster) -> None:
    """Reads are queued on the old leader's socket when it resumes. It still considers itself the leader, but must not
    serve them from its stale state."""
    leader = cluster.wait_leader()
    cluster.put(leader, "loss/frozen", "1")
    readers = [BackgroundReader(cluster, leader, "loss/frozen") for _ in range(8)]
    acknowledged: list[tuple[float, int]] = []
    offset = log_size(cluster, leader)
    cluster.pause(leader)
    new_leader = cluster.wait_leader(other_than=leader)
    end = time.monotonic() + 2.5
    value = 1
    while time.monotonic() < end:
        value += 1
        cluster.put(new_leader, "loss/frozen", str(value))
        acknowledged.append((time.monotonic(), value))
    for reader in readers:
        reader.__enter__()
    time.sleep(0.2)  # let the requests reach the paused process's socket; there is no event to wait for
    cluster.resume(leader)
    cluster.wait_until(
        lambda: all(reader.seen and reader.seen[-1][1] >= value for reader in readers),
        "all readers see the latest value",
    )
    for reader in readers:
        reader.__exit__()
    for reader in readers:
        for started_at, seen in reader.seen:
            latest_acknowledged = max((value for at, value in acknowledged if at < started_at), default=1)
            assert seen >= latest_acknowledged, (
                f"a read that started after {latest_acknowledged} was acknowledged returned {seen}"
            )
    wait_log(cluster, leader, "(was leader in term", offset)


@pytest.mark.slow
def test_retry_across_leader_change_applies_once(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    session = cluster.call(
        leader, "/rocinante.v1.Cluster/OpenSession", cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse
    ).session
    first = put_with_session(cluster, leader, "loss/once", "once", session, 1)
    cluster.kill(leader)
    new_leader = cluster.wait_leader(other_than=leader)
    follower = next(number for number in other_nodes(cluster, leader) if number != new_leader)
    cluster.put(new_leader, "loss/between", "v")
    for node in (new_leader, follower):
        retry_response = put_with_session(cluster, node, "loss/once", "once", session, 1)
        assert retry_response == first, "a retry should get the same response from any node"
    assert put_with_session(cluster, follower, "loss/once", "once", session, 2).prev_kv.version == 1
    cluster.start(leader)
    assert put_with_session(cluster, leader, "loss/once", "once", session, 1) == first
    cluster.wait_equal_digests()


@pytest.mark.slow
def test_concurrent_duplicate_requests_apply_once(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    session = cluster.call(
        leader, "/rocinante.v1.Cluster/OpenSession", cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse
    ).session
    for seq in range(1, 11):
        responses: dict[int, object] = {}

        def send_put(number: int, seq: int = seq, responses: dict[int, object] = responses) -> None:
            responses[number] = put_with_session(cluster, number, f"loss/same/{seq}", "v", session, seq)

        threads = [threading.Thread(target=send_put, args=(number,)) for number in cluster.nodes]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(responses) == 3
        assert responses[1] == responses[2] == responses[3]


@pytest.mark.slow
def test_connections_to_paused_node_time_out(cluster: Cluster) -> None:
    """A paused process is as unresponsive as a host that has lost power."""
    leader = cluster.wait_leader()
    paused, other = other_nodes(cluster, leader)
    offsets = {number: log_size(cluster, number) for number in (leader, other)}
    cluster.pause(paused)
    try:
        disconnect_line = f"append channel to node{paused} ({cluster.endpoint(paused)}): UNAVAILABLE"
        for number, offset in offsets.items():
            wait_log(cluster, number, disconnect_line, offset, DISCONNECT_TIMEOUT_S)
    finally:
        cluster.resume(paused)
    repair_cluster(cluster)  # waits until the nodes have reconnected


def test_rest_transfers_leadership_to_named_node(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    target, entry_node = other_nodes(cluster, leader)
    response = send_rest(cluster, entry_node, "POST", "/v1/admin/transfer", {"to": f"node{target}"})
    assert (response.status, response.json["leader_name"]) == (200, f"node{target}")
    make_leader(cluster, target)  # wait until all nodes agree on the leader
    wait_log(cluster, leader, f"transferring leadership to node{target}")


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["delay_heartbeats", "transfer"])
def test_leader_rotation_loses_no_writes(tmp_path: Path, mode: str) -> None:
    rotation = {"mode": mode, "minSeconds": 1, "maxSeconds": 1}
    with Cluster(tmp_path, timers={**FAST_TIMERS, "electionMs": 300}, rotation=rotation) as cluster:
        cluster.start()
        cluster.wait_leader()
        with ConcurrentWriters(cluster, 3, prefix=f"rotation/{mode}") as writers:
            cluster.wait_until(
                lambda: get_metrics(cluster, 1)["raft_leader_changes_total"] >= 5, "the leader changes several times"
            )
            writers.wait_more(10)
        writers.check()
        former_leaders = [number for number in cluster.nodes if ": leader in term" in log_since(cluster, number)]
        assert len(former_leaders) >= 2, "at least two nodes should have been the leader"


@pytest.mark.slow
def test_follower_accepts_leader_added_while_offline(tmp_path: Path) -> None:
    # The long timeout prevents a spurious election on a busy host, which would also give the node a leader.
    with Cluster(tmp_path, timers={"electionMs": 3000}) as cluster:
        cluster.start()
        absent = other_nodes(cluster, cluster.wait_leader())[0]
        node = cluster.add()
        cluster.list_all_nodes()
        wait_log(cluster, absent, "configuration reloaded")
        cluster.stop(absent)
        node.arguments = ["--join"]
        cluster.start(4)
        running = other_nodes(cluster, absent)
        expected = {f"node{number}": "voter" for number in (1, 2, 3)}
        change_membership(
            cluster,
            lambda client: client.cluster.add(ADDRESS, node.grpc, name="node4", rest=node.rest),
            expected | {"node4": "learner"},
            running,
        )
        change_membership(
            cluster,
            lambda client: client.cluster.promote(get_node_id(cluster, 4)),
            expected | {"node4": "voter"},
            running,
        )
        make_leader(cluster, 4)
        cluster.put(4, "while/away", "v")
        cluster.start(absent)
        cluster.wait_until(
            lambda: cluster.status(absent)["leader"] == cluster.status(4)["id"],
            "the node follows the previously unknown leader",
        )
        cluster.wait_equal_digests()
        assert cluster.leader() == 4, "no leader change should be needed"
        assert cluster.get(absent, "while/away") == "v"
