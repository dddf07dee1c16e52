"""Tests that a wiped or removed node participates in the cluster again only when that is safe."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.server.node import bounds
from tests.integration.node.helpers import (
    FAST,
    Writers,
    log_since,
    log_size,
    metrics,
    others,
    put_entries,
    rest,
    wait_log,
)
from tests.integration.node.membership import change, identity, wait_members
from tests.support.cluster import ADDRESS, Cluster

ALARM = "started without data"


def alarms(cluster: Cluster, number: int) -> str:
    return " ".join(str(alarm) for alarm in cluster.status(number)["alarms"])  # type: ignore[attr-defined]


def test_a_wiped_follower_catches_up_and_votes_again(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    wiped = others(cluster, leader)[0]
    put_entries(cluster, 50, prefix="recovery/before")
    cluster.kill(wiped)
    cluster.wipe(wiped)
    offset = log_size(cluster, wiped)
    cluster.start(wiped)
    cluster.wait_until(lambda: not alarms(cluster, wiped), "the alarm is cleared")
    marker = cluster.nodes[wiped].data / "CATCHING-UP"
    cluster.wait_until(lambda: not marker.exists(), "the adopted vote is persisted")
    assert "can now vote: caught up to entry" in log_since(cluster, wiped, offset)
    cluster.wait_equal_digests()
    # With the leader down, an election needs the vote of the wiped node.
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    cluster.put(wiped, "recovery/after", "v")


def test_a_node_that_was_wiped_and_one_that_missed_the_writes_elect_nobody(cluster: Cluster) -> None:
    """A and C acknowledged the writes, C was wiped, and B never received them. B and C form a majority, but must not
    elect a leader."""
    holder = cluster.wait_leader()
    wiped, behind = others(cluster, holder)
    cluster.put(holder, "recovery/base", "v")
    cluster.wait_applied()
    cluster.pause(behind)
    with Writers(cluster, 2, prefix="recovery/acknowledged") as writers:
        writers.wait_more(50)
    cluster.kill(holder)
    cluster.kill(wiped)
    cluster.wipe(wiped)
    cluster.resume(behind)
    offset = log_size(cluster, behind)
    cluster.start(wiped)
    # Wait for several election timeouts, each of which starts a new attempt.
    cluster.wait_until(
        lambda: metrics(cluster, wiped)["raft_votes_withheld_total"] >= 4, "the wiped node withholds several votes"
    )
    assert "leader in term" not in log_since(cluster, behind, offset)
    assert cluster.leader() is None
    # The node must keep withholding its vote after a restart.
    cluster.restart(wiped, wait=False)
    cluster.wait_ready(wiped)
    cluster.wait_until(lambda: metrics(cluster, wiped)["raft_votes_withheld_total"] >= 4, "the restarted node withholds several votes")
    assert ALARM in alarms(cluster, wiped)
    assert (cluster.nodes[wiped].data / "CATCHING-UP").exists()
    assert cluster.leader() is None
    cluster.start(holder)
    cluster.wait_leader()
    cluster.wait_until(lambda: not alarms(cluster, wiped), "the wiped node catches up")
    writers.check()


def test_a_new_cluster_starts_with_a_majority_and_the_last_node_joins_later(tmp_path: Path) -> None:
    with Cluster(tmp_path, timers=FAST) as cluster:
        cluster.start(1, 2)
        cluster.wait_leader()
        cluster.put(1, "early", "v")
        cluster.start(3)
        wait_log(cluster, 3, "started without data and can now vote")
        assert cluster.get(3, "early") == "v"
        cluster.wait_equal_digests()
        cluster.wait_until(lambda: not alarms(cluster, 3), "the alarm is cleared")
        # Kill all nodes, as in a power outage. All of them have data, so none withholds its vote.
        for number in cluster.nodes:
            cluster.kill(number)
        cluster.start()
        cluster.wait_leader()
        assert cluster.get(1, "early") == "v"
        cluster.wait_until(lambda: not any(alarms(cluster, number) for number in cluster.nodes), "all alarms are cleared")


ALL = {"node1": "voter", "node2": "voter", "node3": "voter"}
LEFT = {"node1": "voter", "node2": "voter"}


@pytest.mark.parametrize("wiped", [True, False], ids=["wiped", "with old data"])
def test_a_removed_node_that_is_added_again_takes_part_again(tmp_path: Path, wiped: bool) -> None:
    with Cluster(tmp_path, timers=FAST) as cluster:
        cluster.start()
        cluster.put(1, "rejoin/before", "v")
        gone = identity(cluster, 3)
        cluster.wait_applied()
        # The node is down while it is removed and added again, so it learns of both changes together from the log.
        cluster.kill(3)
        change(cluster, lambda client: client.cluster.remove(gone), LEFT, [1, 2])
        node = cluster.nodes[3]
        if wiped:
            cluster.wipe(3)
            node.arguments = ["--join"]
        again = {**LEFT, "node3": "learner"}
        add = (ADDRESS, node.grpc)
        change(cluster, lambda c: c.cluster.add(*add, name="node3", rest=node.rest), again, [1, 2])
        offset = log_size(cluster, 3)
        cluster.start(3)
        change(cluster, lambda client: client.cluster.promote(gone), ALL, [1, 2])
        wait_members(cluster, ALL, [3])
        wait_log(cluster, 3, "this node was added to the cluster again", offset)
        # If the node had treated the removal as final, it would leave within the linger period.
        quiet = log_size(cluster, 3)
        cluster.wait_until(lambda: _uptime_s(cluster) > bounds.REMOVED_LINGER_S + 2, "the linger period passes")
        assert "removed" not in log_since(cluster, 3, quiet)
        assert cluster.status(3)["role"] != "not_ready"
        cluster.wait_equal_digests()
        # With another node down, the quorum depends on node3.
        with Client(cluster.endpoints()) as client:
            client.kv.put("rejoin/after", "v")
        cluster.kill(2)
        cluster.wait_leader()
        cluster.put(3, "rejoin/needed", "v")
        assert cluster.get(3, "rejoin/after") == "v"


def test_a_removed_node_takes_part_after_a_restart_until_the_others_refuse_it(tmp_path: Path) -> None:
    """After a restart, the other nodes may not know of the removal yet and may need the removed node's vote, for
    example if there were only two voters."""
    with Cluster(tmp_path, timers=FAST) as cluster:
        cluster.start()
        gone = identity(cluster, 3)
        change(cluster, lambda client: client.cluster.remove(gone), LEFT, [1, 2])
        cluster.wait_until(lambda: cluster.status(3)["role"] == "not_ready", "the removed node becomes not ready")
        for number in (1, 2, 3):
            cluster.stop(number)
        cluster.start(3)  # returns once the node listens; no peer is running to reject it
        assert cluster.status(3)["role"] in {"follower", "candidate"}
        assert rest(cluster, 3, "PUT", "/v1/kv/x", b"v").status == 503
        cluster.start(1, 2)
        cluster.wait_until(lambda: cluster.status(3)["role"] == "not_ready", "the removed node becomes not ready again")
        cluster.put(1, "rejoin/without it", "v")


def _uptime_s(cluster: Cluster) -> float:
    return float(str(cluster.status(3)["uptime_ms"])) / 1000
