"""Tests replication in a three-node cluster: a write through any node is immediately readable on all others."""

from __future__ import annotations

import time

import pytest

from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple, TcpState
from rocinante.pb.v1 import flow_pb2
from tests.integration.node.helpers import ConcurrentWriters, other_nodes, send_rest, wait_drained
from tests.support.cluster import Cluster


def make_flow(number: int, deadline_ms: int = 0) -> FlowRecord:
    original = FlowTuple.from_text("tcp", f"192.0.2.{number % 250}:{20000 + number}", "198.51.100.7:443")
    return FlowRecord(original, TcpState.ESTABLISHED, deadline_ms=deadline_ms, updated_ms=time.time_ns() // 1_000_000)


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


@pytest.mark.slow
def test_expired_flows_are_hidden_then_deleted(cluster: Cluster) -> None:
    with Client(cluster.endpoints()) as client:
        before = {number: int(str(cluster.status(number)["flows"])) for number in cluster.nodes}
        deadline_ms = time.time_ns() // 1_000_000 + 1_500
        client.flows.put([make_flow(number, deadline_ms) for number in range(500)])
        client.flows.put([make_flow(1_000)])
        while time.time_ns() // 1_000_000 < deadline_ms:
            time.sleep(0.01)  # waiting for a wall clock deadline, so there is no event to wait for
        for number in cluster.nodes:
            request = flow_pb2.GetFlowsRequest(
                keys=[make_flow(7).key, make_flow(1_000).key], consistency=flow_pb2.STALE
            )

            def is_hidden(number: int = number, request: flow_pb2.GetFlowsRequest = request) -> bool:
                """Returns whether the node hides the expired flow. A follower uses the cluster time, which arrives from
                the leader with a short delay."""
                response = cluster.call(number, "/rocinante.v1.Flow/Get", request, flow_pb2.GetFlowsResponse)
                return [result.found for result in response.results] == [False, True]

            cluster.wait_until(is_hidden, "reads hide the expired flows")

        def are_deleted() -> bool:
            return all(int(str(cluster.status(n)["flows"])) == before[n] + 1 for n in cluster.nodes)

        cluster.wait_until(are_deleted, "all nodes delete the expired flows")
        cluster.wait_equal_digests()
        client.flows.delete([make_flow(1_000)])


@pytest.mark.slow
def test_watch_resumes_without_gap_after_leader_kill(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    expected_keys = [f"agreement/watch/{number:03}" for number in range(60)]
    with Client([cluster.endpoint(leader), *cluster.endpoints()], timeout_s=60.0) as client:
        first = client.kv.put("agreement/watch", "begin").revision
        with client.kv.watch("agreement/watch/", prefix=True, from_revision=first) as watch:
            for key in expected_keys[:20]:
                client.kv.put(key, key)
            received_keys = [next(watch).item.key.decode() for _ in range(20)]
            cluster.kill(leader)
            for key in expected_keys[20:40]:
                client.kv.put(key, key)
            cluster.start(leader)
            for key in expected_keys[40:]:
                client.kv.put(key, key)
            received_keys += [next(watch).item.key.decode() for _ in range(40)]
    assert received_keys == expected_keys
