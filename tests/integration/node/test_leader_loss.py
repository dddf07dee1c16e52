"""Tests that no acknowledged write is lost when a leader crashes, is paused, rejoins or transfers leadership."""

from __future__ import annotations

import threading
import time
from pathlib import Path

import grpc
import pytest

from rocinante.pb.v1 import cluster_pb2
from tests.integration.node.helpers import (
    FAST,
    Writers,
    lead,
    log_since,
    log_size,
    metrics,
    others,
    rest,
    settle,
    wait_log,
    write_as,
)
from tests.integration.node.membership import change, identity
from tests.support.cluster import ADDRESS, Cluster

GIVEN_UP_S = 45.0
"""Time allowed to detect a dead connection. It is below gRPC's own timeout and well above the expected time: 10 s
between nodes, 15 s for a client."""


def test_kill_9_of_the_leader_under_writers_loses_nothing_and_applies_nothing_twice(cluster: Cluster) -> None:
    with Writers(cluster, 4, prefix="loss/kill") as writers:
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


def test_both_followers_die_and_the_leader_confirms_nothing_until_one_is_back(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    first, second = others(cluster, leader)
    cluster.put(leader, "loss/minority", "before")
    cluster.kill(first)
    cluster.kill(second)
    answer = rest(cluster, leader, "PUT", "/v1/kv/loss%2Fminority", b"during", timeout_ms=500)
    assert (answer.status, answer.error[0]) in [(503, "UNAVAILABLE"), (503, "DEADLINE_EXCEEDED")]
    read = rest(cluster, leader, "GET", "/v1/kv/loss%2Fminority", timeout_ms=500)
    assert (read.status, read.error[0]) == (503, "UNAVAILABLE")
    stale = rest(cluster, leader, "GET", "/v1/kv/loss%2Fminority?serializable&raw")
    assert (stale.status, stale.body) == (200, b"before")
    cluster.wait_until(lambda: cluster.status(leader)["role"] != "leader", "the leader steps down without a quorum")
    cluster.start(first)
    cluster.wait_leader()
    cluster.put(first, "loss/minority", "after")
    assert cluster.get(leader, "loss/minority") == "after"


class Reader:
    """A thread that sends linearizable reads to one node and records the start time and result of each."""

    def __init__(self, cluster: Cluster, number: int, key: str) -> None:
        self._arguments = (cluster, number, key)
        self._stop = threading.Event()
        self.seen: list[tuple[float, int]] = []
        self.refused = 0
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        while not self._stop.is_set():
            asked = time.monotonic()
            try:
                value = self._arguments[0].get(self._arguments[1], self._arguments[2], timeout_s=60.0)
            except grpc.RpcError:
                self.refused += 1
            else:
                self.seen.append((asked, int(value or 0)))

    def __enter__(self) -> Reader:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


def test_a_leader_that_was_frozen_serves_no_stale_read_when_it_wakes(cluster: Cluster) -> None:
    """Reads are queued on the old leader's socket when it resumes. It still considers itself the leader, but must not
    serve them from its stale state."""
    leader = cluster.wait_leader()
    cluster.put(leader, "loss/frozen", "1")
    readers = [Reader(cluster, leader, "loss/frozen") for _ in range(8)]
    acknowledged: list[tuple[float, int]] = []
    offset = log_size(cluster, leader)
    cluster.pause(leader)
    new = cluster.wait_leader(other_than=leader)
    end = time.monotonic() + 2.5
    value = 1
    while time.monotonic() < end:
        value += 1
        cluster.put(new, "loss/frozen", str(value))
        acknowledged.append((time.monotonic(), value))
    for reader in readers:
        reader.__enter__()
    time.sleep(0.2)  # let the requests reach the paused process's socket; there is no event to wait for
    cluster.resume(leader)
    cluster.wait_until(
        lambda: all(reader.seen and reader.seen[-1][1] >= value for reader in readers), "all readers see the latest value"
    )
    for reader in readers:
        reader.__exit__()
    for reader in readers:
        for asked, seen in reader.seen:
            known = max((value for at, value in acknowledged if at < asked), default=1)
            assert seen >= known, f"a read that started after {known} was acknowledged returned {seen}"
    wait_log(cluster, leader, "(was leader in term", offset)


def test_a_request_that_is_sent_again_to_another_node_over_a_change_of_leader_applies_once(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    session = cluster.call(
        leader, "/rocinante.v1.Cluster/OpenSession", cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse
    ).session
    first = write_as(cluster, leader, "loss/once", "once", session, 1)
    cluster.kill(leader)
    new = cluster.wait_leader(other_than=leader)
    follower = next(number for number in others(cluster, leader) if number != new)
    cluster.put(new, "loss/between", "v")
    for node in (new, follower):
        again = write_as(cluster, node, "loss/once", "once", session, 1)
        assert again == first, "a retry should get the same response from any node"
    assert write_as(cluster, follower, "loss/once", "once", session, 2).prev_kv.version == 1
    cluster.start(leader)
    assert write_as(cluster, leader, "loss/once", "once", session, 1) == first
    cluster.wait_equal_digests()


def test_two_nodes_that_get_the_same_request_at_once_carry_it_out_once(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    session = cluster.call(
        leader, "/rocinante.v1.Cluster/OpenSession", cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse
    ).session
    for seq in range(1, 11):
        answers: dict[int, object] = {}

        def ask(number: int, seq: int = seq, answers: dict[int, object] = answers) -> None:
            answers[number] = write_as(cluster, number, f"loss/same/{seq}", "v", session, seq)

        threads = [threading.Thread(target=ask, args=(number,)) for number in cluster.nodes]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(answers) == 3
        assert answers[1] == answers[2] == answers[3]


def test_a_paused_follower_catches_up_and_the_others_do_not_wait_for_it(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    follower = others(cluster, leader)[0]
    cluster.pause(follower)
    with Writers(cluster, 2, prefix="loss/paused") as writers:
        writers.wait_more(100)
    cluster.resume(follower)
    writers.check()
    assert cluster.leader() is not None


def test_connections_to_a_node_that_stands_still_are_given_up_in_seconds(cluster: Cluster) -> None:
    """A paused process is as unresponsive as a host that has lost power."""
    leader = cluster.wait_leader()
    still, other = others(cluster, leader)
    offsets = {number: log_size(cluster, number) for number in (leader, other)}
    cluster.pause(still)
    try:
        given_up = f"append channel to node{still} ({cluster.endpoint(still)}): UNAVAILABLE"
        for number, offset in offsets.items():
            wait_log(cluster, number, given_up, offset, GIVEN_UP_S)
    finally:
        cluster.resume(still)
    settle(cluster)  # waits until the nodes have reconnected


def test_rest_moves_leadership_to_the_node_it_names(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    target, asked = others(cluster, leader)
    answer = rest(cluster, asked, "POST", "/v1/admin/transfer", {"to": f"node{target}"})
    assert (answer.status, answer.json["leader_name"]) == (200, f"node{target}")
    lead(cluster, target)  # wait until all nodes agree on the leader
    wait_log(cluster, leader, f"transferring leadership to node{target}")


@pytest.mark.parametrize("mode", ["delay_heartbeats", "transfer"])
def test_leadership_moves_again_and_again_and_nothing_is_lost(tmp_path: Path, mode: str) -> None:
    rotation = {"mode": mode, "minSeconds": 1, "maxSeconds": 1}
    with Cluster(tmp_path, timers={**FAST, "electionMs": 300}, rotation=rotation) as cluster:
        cluster.start()
        cluster.wait_leader()
        with Writers(cluster, 3, prefix=f"rotation/{mode}") as writers:
            cluster.wait_until(
                lambda: metrics(cluster, 1)["raft_leader_changes_total"] >= 5, "the leader changes several times"
            )
            writers.wait_more(10)
        writers.check()
        led = [number for number in cluster.nodes if ": leader in term" in log_since(cluster, number)]
        assert len(led) >= 2, "at least two nodes should have been the leader"


def test_who_missed_the_addition_of_the_leader_is_led_by_it(tmp_path: Path) -> None:
    # The long timeout prevents a spurious election on a busy host, which would also give the node a leader.
    with Cluster(tmp_path, timers={"electionMs": 3000}) as cluster:
        cluster.start()
        away = others(cluster, cluster.wait_leader())[0]
        cluster.kill(away)
        node = cluster.add()
        node.config = tmp_path / "with-node4.yaml"
        cluster.write_config(node.config)
        node.arguments = ["--join"]
        cluster.start(4)
        here = others(cluster, away)
        expected = {f"node{number}": "voter" for number in (1, 2, 3)}
        change(
            cluster,
            lambda client: client.cluster.add(ADDRESS, node.grpc, name="node4", rest=node.rest),
            expected | {"node4": "learner"},
            here,
        )
        change(
            cluster, lambda client: client.cluster.promote(identity(cluster, 4)), expected | {"node4": "voter"}, here
        )
        lead(cluster, 4)
        cluster.put(4, "while/away", "v")
        cluster.start(away)
        cluster.wait_until(
            lambda: cluster.status(away)["leader"] == cluster.status(4)["id"], "the node follows the previously unknown leader"
        )
        cluster.wait_equal_digests()
        assert cluster.leader() == 4, "no leader change should be needed"
        assert cluster.get(away, "while/away") == "v"
