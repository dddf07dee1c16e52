"""Tests replication in a three-node cluster: a write through any node is immediately readable on all others."""

import pytest

from tests.integration.node.helpers import ConcurrentWriters, other_nodes, send_rest, wait_drained
from tests.support.cluster import Cluster


def test_write_is_immediately_readable_on_all_nodes(cluster: Cluster) -> None:
    for iteration in range(5):
        for writer in cluster.nodes:
            value = f"{iteration} by {writer}"
            cluster.put(writer, f"agreement/{writer}", value)
            for reader in cluster.nodes:
                assert cluster.get(reader, f"agreement/{writer}") == value
    cluster.wait_equal_digests()


def test_status_reports_leader_and_connected_peers(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    cluster.put(leader, "agreement/status", "v")
    cluster.wait_applied()
    leader_status = cluster.status(leader)
    for number in cluster.nodes:
        status = cluster.status(number)
        assert status["role"] == ("leader" if number == leader else "follower")
        assert (status["leader"], status["leader_name"]) == (leader_status["id"], f"node{leader}")
        assert (status["term"], status["storage"], status["ready"]) == (leader_status["term"], "leveldb", True)
        assert (status["alarms"], status["not_ready_reason"]) == ([], "")
        peers = send_rest(cluster, number, "GET", "/v1/peers").json["peers"]
        assert {peer["name"]: peer["connected"] for peer in peers} == {
            f"node{other}": True for other in other_nodes(cluster, number)
        }
        members = send_rest(cluster, number, "GET", "/v1/members").json
        assert [(member["name"], member["leader"]) for member in members["members"]] == [
            (f"node{other}", other == leader) for other in cluster.nodes
        ]

    def are_roles_known() -> bool:
        roles = {peer["name"]: peer["role"] for peer in send_rest(cluster, leader, "GET", "/v1/peers").json["peers"]}
        return roles == {f"node{other}": "follower" for other in other_nodes(cluster, leader)}

    cluster.wait_until(are_roles_known, "the leader reports the roles of its peers")


@pytest.mark.slow
def test_concurrent_writes_apply_exactly_once(cluster: Cluster) -> None:
    with ConcurrentWriters(cluster, 8, prefix="agreement/many") as writers:
        writers.wait_more(400)
    writers.check()
    for number in cluster.nodes:
        wait_drained(cluster, number)
