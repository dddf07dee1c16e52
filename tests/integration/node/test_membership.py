"""Tests membership changes in a running cluster: adding, promoting and removing nodes, including the leader."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.errors import AlreadyExists, FailedPrecondition, NotFound
from rocinante.server.node.constants import FINAL_SNAPSHOT_ENTRIES_MIN
from tests.integration.node.helpers import (
    CAMPAIGN_LOG_TEXT,
    FAST_TIMERS,
    ConcurrentWriters,
    log_since,
    log_size,
    other_nodes,
    put_entries,
    send_rest,
    wait_log,
)
from tests.integration.node.membership import change_membership, get_members, get_node_id, wait_members
from tests.support.cluster import ADDRESS, Cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def changing_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yields a cluster that the tests of this module modify in sequence, so they must run in order."""
    storage = {"compactEntries": 200, "keepEntries": 20}
    with Cluster(tmp_path_factory.mktemp("growing"), storage=storage) as cluster:
        cluster.start()
        yield cluster


def test_node_joins_as_learner_and_catches_up(changing_cluster: Cluster) -> None:
    put_entries(changing_cluster, 500, prefix="members/before")
    node = changing_cluster.add()
    node.config = changing_cluster.directory / "with-node4.yaml"
    changing_cluster.write_config(node.config)
    node.arguments = ["--join"]
    changing_cluster.start(4)
    assert changing_cluster.status(4)["leader"] is None, "the node is not a member yet"
    expected = {"node1": "voter", "node2": "voter", "node3": "voter", "node4": "learner"}
    change_membership(
        changing_cluster,
        lambda client: client.cluster.add(ADDRESS, node.grpc, name="node4", rest=node.rest),
        expected,
        [1, 2, 3],
    )
    wait_members(changing_cluster, expected, [4])
    with Client(changing_cluster.endpoints()) as client, pytest.raises(AlreadyExists):
        client.cluster.add(ADDRESS, node.grpc, name="node4", rest=node.rest)
    changing_cluster.wait_equal_digests()
    leader = changing_cluster.wait_leader()
    assert changing_cluster.status(4)["leader"] == changing_cluster.status(leader)["id"]
    assert changing_cluster.get(4, "members/before/000007") == "v", "a learner should serve linearizable reads"
    changing_cluster.put(4, "members/through the learner", "v")


def test_learner_does_not_count_toward_quorum(changing_cluster: Cluster) -> None:
    leader = changing_cluster.wait_leader()
    first, second = (number for number in other_nodes(changing_cluster, leader, 4))
    changing_cluster.kill(first)
    changing_cluster.kill(second)
    changing_cluster.wait_until(
        lambda: changing_cluster.status(leader)["role"] != "leader",
        "the leader steps down, because a learner does not count toward the quorum",
    )
    changing_cluster.start(first, second)
    changing_cluster.wait_leader()


def test_promoted_learner_counts_toward_quorum(changing_cluster: Cluster) -> None:
    leader = changing_cluster.wait_leader()
    with Client(changing_cluster.endpoints()) as client:
        with pytest.raises(FailedPrecondition, match="voter already"):
            client.cluster.promote(get_node_id(changing_cluster, leader))
        with pytest.raises(NotFound):
            client.cluster.promote(12345)
    node4 = get_node_id(changing_cluster, 4)
    changing_cluster.list_all_nodes()
    expected = {f"node{number}": "voter" for number in (1, 2, 3, 4)}
    change_membership(
        changing_cluster,
        lambda client: client.cluster.promote(node4),
        expected,
        [1, 2, 3, 4],
    )
    # The quorum is three of four, so node4 is needed while one original node is down.
    missing = other_nodes(changing_cluster, leader, 4)[0]
    changing_cluster.kill(missing)
    changing_cluster.wait_leader()
    changing_cluster.put(4, "members/counts", "v")
    changing_cluster.start(missing)


def test_removed_follower_stays_not_ready(changing_cluster: Cluster) -> None:
    leader = changing_cluster.wait_leader()
    removed = other_nodes(changing_cluster, leader, 4)[0]
    remaining = other_nodes(changing_cluster, removed)
    with ConcurrentWriters(changing_cluster, 2, prefix="members/removal") as writers:
        writers.wait_more(20)
        removed_id = get_node_id(changing_cluster, removed)
        expected = {f"node{number}": "voter" for number in remaining}
        change_membership(changing_cluster, lambda client: client.cluster.remove(removed_id), expected, remaining)
        writers.wait_more(20)
    changing_cluster.wait_until(
        lambda: changing_cluster.status(removed)["role"] == "not_ready", "the removed node becomes not ready"
    )
    assert "removed from the cluster" in str(changing_cluster.status(removed)["not_ready_reason"])
    assert send_rest(changing_cluster, removed, "PUT", "/v1/kv/x", b"v").status == 503
    # After a restart, the node detects its removal again.
    offset = log_size(changing_cluster, removed)
    assert changing_cluster.stop(removed) == 0
    changing_cluster.start(removed, wait=False)
    wait_log(changing_cluster, removed, "was removed from the cluster", offset)
    changing_cluster.wait_until(
        lambda: changing_cluster.status(removed)["role"] == "not_ready", "the removed node becomes not ready again"
    )
    assert CAMPAIGN_LOG_TEXT not in log_since(changing_cluster, removed, offset), "the removed node should not campaign"
    changing_cluster.kill(removed)
    del changing_cluster.nodes[removed]
    writers.check()


def test_leader_removes_itself_under_writes(changing_cluster: Cluster) -> None:
    leader = changing_cluster.wait_leader()
    remaining = other_nodes(changing_cluster, leader)
    with ConcurrentWriters(changing_cluster, 2, prefix="members/leader") as writers:
        writers.wait_more(20)
        removed_id = get_node_id(changing_cluster, leader)
        expected = {f"node{number}": "voter" for number in remaining}
        change_membership(changing_cluster, lambda client: client.cluster.remove(removed_id), expected, remaining)
        changing_cluster.wait_until(
            lambda: changing_cluster.status(leader)["role"] == "not_ready", "the removed leader becomes not ready"
        )
        assert "removed from the cluster" in str(changing_cluster.status(leader)["not_ready_reason"])
        writers.wait_more(20)
    assert changing_cluster.stop(leader) == 0
    del changing_cluster.nodes[leader]
    writers.check()


def test_membership_survives_restart_with_original_config(changing_cluster: Cluster) -> None:
    remaining = list(changing_cluster.nodes)
    for number in remaining:
        changing_cluster.kill(number)
    if 4 in changing_cluster.nodes:  # node4 is absent if it was the leader that removed itself
        changing_cluster.nodes[4].arguments = []
    changing_cluster.start()
    changing_cluster.wait_leader()
    wait_members(changing_cluster, {f"node{number}": "voter" for number in remaining}, remaining)
    changing_cluster.put(4, "members/after", "v")
    changing_cluster.wait_equal_digests()
    for number in remaining:
        status = changing_cluster.status(number)
        assert [peer["name"] for peer in status["peers"]] == [f"node{o}" for o in remaining if o != number]  # type: ignore[attr-defined]


def test_last_voter_cannot_be_removed(changing_cluster: Cluster) -> None:
    first, last = changing_cluster.nodes
    removed_id = get_node_id(changing_cluster, first)
    change_membership(
        changing_cluster, lambda client: client.cluster.remove(removed_id), {f"node{last}": "voter"}, [last]
    )
    changing_cluster.wait_until(
        lambda: changing_cluster.status(last)["role"] == "leader", "the remaining node is the leader"
    )
    with Client(changing_cluster.endpoint(last), discover=False) as client, pytest.raises(FailedPrecondition):
        client.cluster.remove(get_node_id(changing_cluster, last))
    assert changing_cluster.get(last, "members/after") == "v"


def test_unstarted_learner_cannot_be_promoted(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster:
        cluster.start()
        node = cluster.add()
        expected = {"node1": "voter", "node2": "learner"}
        change_membership(
            cluster, lambda c: c.cluster.add(ADDRESS, node.grpc, name="node2", rest=node.rest), expected, [1]
        )
        with Client(cluster.endpoint(1)) as client:
            (learner,) = (member for member in client.cluster.members().members if member.learner)
            with pytest.raises(FailedPrecondition, match=r"promote it once it (is running and )?has caught up"):
                client.cluster.promote(learner.id)
        assert get_members(cluster, 1) == expected
        cluster.put(1, "promotion/goes on", "v")
        node.config = cluster.directory / "with-node2.yaml"
        cluster.write_config(node.config)
        node.arguments = ["--join"]
        cluster.start(2)
        cluster.list_all_nodes()
        node2 = get_node_id(cluster, 2)
        change_membership(cluster, lambda c: c.cluster.promote(node2), {"node1": "voter", "node2": "voter"}, [1, 2])
        cluster.put(2, "promotion/both", "v")
        assert cluster.get(1, "promotion/both") == "v"


def test_removed_node_detects_removal_after_restart_from_snapshot(tmp_path: Path) -> None:
    """The snapshot replaces the log entry that removed the node, so only its peers can tell it."""
    with Cluster(tmp_path) as cluster:
        cluster.start()
        put_entries(cluster, FINAL_SNAPSHOT_ENTRIES_MIN + 100, prefix="members/snapshot")
        removed = cluster.wait_leader()
        remaining = other_nodes(cluster, removed)
        removed_id = get_node_id(cluster, removed)
        expected = {f"node{number}": "voter" for number in remaining}
        change_membership(cluster, lambda client: client.cluster.remove(removed_id), expected, remaining)
        wait_log(cluster, removed, "was removed from the cluster", 0)
        assert cluster.stop(removed) == 0
        assert "saved snapshot" in log_since(cluster, removed, 0).partition("was removed from the cluster")[2]
        offset = log_size(cluster, removed)
        cluster.start(removed, wait=False)
        wait_log(cluster, removed, "was removed from the cluster", offset)
        cluster.wait_until(
            lambda: "removed from the cluster" in str(cluster.statuses().get(removed, {}).get("not_ready_reason")),
            "the restarted node reports its removal",
        )
