"""Tests that a wiped or removed node participates in the cluster again only when that is safe."""

from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.server.node import constants
from tests.integration.node.helpers import (
    FAST_TIMERS,
    ConcurrentWriters,
    get_alarms,
    get_metrics,
    log_since,
    log_size,
    other_nodes,
    put_entries,
    send_rest,
    wait_log,
)
from tests.integration.node.membership import change_membership, get_node_id, wait_members
from tests.support.cluster import ADDRESS, Cluster

pytestmark = pytest.mark.slow

CATCHING_UP_ALARM = "started without data"


def test_wiped_follower_catches_up_and_votes(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    wiped = other_nodes(cluster, leader)[0]
    put_entries(cluster, 50, prefix="recovery/before")
    cluster.kill(wiped)
    cluster.wipe(wiped)
    offset = log_size(cluster, wiped)
    cluster.start(wiped)
    cluster.wait_until(lambda: not get_alarms(cluster, wiped), "the alarm is cleared")
    marker = cluster.nodes[wiped].data / "CATCHING-UP"
    cluster.wait_until(lambda: not marker.exists(), "the adopted vote is persisted")
    assert "can now vote: caught up to entry" in log_since(cluster, wiped, offset)
    cluster.wait_equal_digests()
    # With the leader down, an election needs the vote of the wiped node.
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    cluster.put(wiped, "recovery/after", "v")


def test_wiped_and_lagging_nodes_elect_no_leader(cluster: Cluster) -> None:
    """A and C acknowledged the writes, C was wiped, and B never received them. B and C form a majority, but must not
    elect a leader."""
    old_leader = cluster.wait_leader()
    wiped, lagging = other_nodes(cluster, old_leader)
    cluster.put(old_leader, "recovery/base", "v")
    cluster.wait_applied()
    cluster.pause(lagging)
    with ConcurrentWriters(cluster, 2, prefix="recovery/acknowledged") as writers:
        writers.wait_more(50)
    cluster.kill(old_leader)
    cluster.kill(wiped)
    cluster.wipe(wiped)
    cluster.resume(lagging)
    offset = log_size(cluster, lagging)
    cluster.start(wiped)
    # Wait for several election timeouts, each of which starts a new attempt.
    cluster.wait_until(
        lambda: get_metrics(cluster, wiped)["raft_votes_withheld_total"] >= 4, "the wiped node withholds several votes"
    )
    assert "leader in term" not in log_since(cluster, lagging, offset)
    assert cluster.leader() is None
    # The node must keep withholding its vote after a restart.
    cluster.restart(wiped, wait=False)
    cluster.wait_ready(wiped)
    cluster.wait_until(
        lambda: get_metrics(cluster, wiped)["raft_votes_withheld_total"] >= 4,
        "the restarted node withholds several votes",
    )
    assert CATCHING_UP_ALARM in get_alarms(cluster, wiped)
    assert (cluster.nodes[wiped].data / "CATCHING-UP").exists()
    assert cluster.leader() is None
    cluster.start(old_leader)
    cluster.wait_leader()
    cluster.wait_until(lambda: not get_alarms(cluster, wiped), "the wiped node catches up")
    writers.check()


def test_nodes_with_data_vote_at_once_after_a_power_failure(tmp_path: Path) -> None:
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.put(1, "early", "v")
        cluster.wait_voting()
        # Kill all nodes, as in a power outage. All of them have data, so none withholds its vote.
        for number in cluster.nodes:
            cluster.kill(number)
        cluster.start()
        cluster.wait_leader()
        assert cluster.get(1, "early") == "v"
        cluster.wait_until(
            lambda: not any(get_alarms(cluster, number) for number in cluster.nodes), "all alarms are cleared"
        )


ALL_VOTERS = {"node1": "voter", "node2": "voter", "node3": "voter"}
REMAINING_VOTERS = {"node1": "voter", "node2": "voter"}


@pytest.mark.parametrize("wiped", [True, False], ids=["wiped", "with old data"])
def test_removed_node_can_be_added_again(tmp_path: Path, wiped: bool) -> None:
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.put(1, "rejoin/before", "v")
        removed_id = get_node_id(cluster, 3)
        cluster.wait_applied()
        # The node is down while it is removed and added again, so it learns of both changes together from the log.
        cluster.kill(3)
        change_membership(cluster, lambda client: client.cluster.remove(removed_id), REMAINING_VOTERS, [1, 2])
        node = cluster.nodes[3]
        if wiped:
            cluster.wipe(3)
            node.arguments = ["--join"]
        with_learner = {**REMAINING_VOTERS, "node3": "learner"}
        address = (ADDRESS, node.grpc)
        change_membership(
            cluster, lambda c: c.cluster.add(*address, name="node3", rest=node.rest), with_learner, [1, 2]
        )
        offset = log_size(cluster, 3)
        cluster.start(3)
        change_membership(cluster, lambda client: client.cluster.promote(removed_id), ALL_VOTERS, [1, 2])
        wait_members(cluster, ALL_VOTERS, [3])
        wait_log(cluster, 3, "this node was added to the cluster again", offset)
        # If the node had treated the removal as final, it would leave within the linger period.
        rejoined_offset = log_size(cluster, 3)
        cluster.wait_until(lambda: _uptime_s(cluster) > constants.REMOVED_LINGER_S + 2, "the linger period passes")
        assert "removed" not in log_since(cluster, 3, rejoined_offset)
        assert cluster.status(3)["role"] != "not_ready"
        cluster.wait_equal_digests()
        # With another node down, the quorum depends on node3.
        with Client(cluster.endpoints()) as client:
            client.kv.put("rejoin/after", "v")
        cluster.kill(2)
        cluster.wait_leader()
        cluster.put(3, "rejoin/needed", "v")
        assert cluster.get(3, "rejoin/after") == "v"


def test_removed_node_runs_raft_after_restart_until_peers_reject_it(tmp_path: Path) -> None:
    """After a restart, the other nodes may not know of the removal yet and may need the removed node's vote, for
    example if there were only two voters."""
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        removed_id = get_node_id(cluster, 3)
        change_membership(cluster, lambda client: client.cluster.remove(removed_id), REMAINING_VOTERS, [1, 2])
        cluster.wait_until(lambda: cluster.status(3)["role"] == "not_ready", "the removed node becomes not ready")
        for number in (1, 2, 3):
            cluster.stop(number)
        cluster.start(3)  # returns once the node listens; no peer is running to reject it
        assert cluster.status(3)["role"] in {"follower", "candidate"}
        assert send_rest(cluster, 3, "PUT", "/v1/kv/x", b"v").status == 503
        cluster.start(1, 2)
        cluster.wait_until(lambda: cluster.status(3)["role"] == "not_ready", "the removed node becomes not ready again")
        cluster.put(1, "rejoin/without it", "v")


def _uptime_s(cluster: Cluster) -> float:
    return float(str(cluster.status(3)["uptime_ms"])) / 1000
