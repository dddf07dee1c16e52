"""Tests stopping a node by signal or through the REST API, and disabling its gRPC interface."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import grpc
import pytest

from tests.faults.chaos.round_robin_writers import LibraryWriters
from tests.integration.node.helpers import RAN, Writers, held, log_since, log_size, metrics, others, rest, wait_log
from tests.support.cluster import Cluster


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "Ctrl-C"])
def test_a_leader_that_is_told_to_stop_hands_over_first_and_no_write_fails(
    cluster: Cluster, number: signal.Signals
) -> None:
    leader = cluster.wait_leader()
    with Writers(cluster, 4, prefix=f"stop/{number.name}") as writers:
        writers.wait_more(50)
        process = cluster.pid(leader)
        offsets = {node: log_size(cluster, node) for node in cluster.nodes}
        cluster.nodes[leader].expected_to_run = False
        os.kill(process, number)
        asked_at = time.monotonic()
        new = cluster.wait_leader(other_than=leader)
        assert cluster.wait_exit(leader) == 0
        writers.wait_more(50)
    text = log_since(cluster, leader, offsets[leader])
    assert f"transferred leadership to node{new}" in text
    assert text.rstrip().endswith("stopped")
    assert "Traceback" not in text
    # The target of a leadership transfer campaigns immediately. After an election timeout, it would start with a
    # pre-vote.
    assert "pre_candidate" not in log_since(cluster, new, offsets[new])
    times = sorted(writers.acknowledged.values())
    gap_s = max(after - before for before, after in pairwise(times) if after > asked_at)
    assert gap_s < 20.0
    writers.check()


def test_a_second_sigterm_ends_the_process_at_once(cluster: Cluster) -> None:
    """The leader cannot transfer leadership to paused nodes and waits for them. A second signal interrupts the wait."""
    leader = cluster.wait_leader()
    offset = log_size(cluster, leader)
    for other in others(cluster, leader):
        cluster.pause(other)
    cluster.nodes[leader].expected_to_run = False
    process = cluster.nodes[leader].process
    assert process is not None
    process.terminate()
    wait_log(cluster, leader, "stopping", offset)
    process.terminate()
    # If the node had waited for the transfer to time out, its exit status would be 0.
    assert cluster.wait_exit(leader) == -signal.SIGTERM
    assert "stopped" not in log_since(cluster, leader, offset)


def test_a_stop_without_anybody_to_hand_over_to_is_bounded_and_clean(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    for other in others(cluster, leader):
        cluster.kill(other)
    assert cluster.stop(leader) == 0


def test_a_leader_that_stops_passes_over_a_node_that_stands_still(cluster: Cluster) -> None:
    """All followers are equally up to date, so the leader first tries the one with the highest ID, which is paused."""
    leader = cluster.wait_leader()
    deaf = max(others(cluster, leader), key=lambda node: int(str(cluster.status(node)["id"]), 16))
    heir = next(node for node in others(cluster, leader) if node != deaf)
    offset = log_size(cluster, leader)
    cluster.pause(deaf)
    assert cluster.stop(leader) == 0
    cluster.resume(deaf)
    assert f"transferred leadership to node{heir}" in log_since(cluster, leader, offset)


def test_rest_stops_a_node_as_sigterm_does(cluster: Cluster) -> None:
    follower = others(cluster, cluster.wait_leader())[0]
    assert rest(cluster, follower, "POST", "/v1/admin/stop", {}).status == 202
    assert cluster.wait_exit(follower) == 0


def test_a_node_is_stopped_and_started_under_writes_and_holds_all_of_them(cluster: Cluster) -> None:
    follower = others(cluster, cluster.wait_leader())[0]
    with Writers(cluster, 4, prefix="stop/restart") as writers:
        writers.wait_more(50)
        assert cluster.stop(follower) == 0
        writers.wait_more(50)
        cluster.start(follower)
        writers.wait_more(50)
    writers.check()


def puts(cluster: Cluster, number: int) -> float:
    """Returns the number of successful puts that the node has handled since it started."""
    return metrics(cluster, number)['grpc_requests_handled_total{code="OK",method="etcdserverpb.KV/Put"}']


def test_clients_that_use_all_nodes_see_no_error_when_a_node_leaves_or_returns(cluster: Cluster) -> None:
    """Like the Kubernetes API server, these clients do not retry a write that a node has rejected."""
    count = 4
    writers = LibraryWriters(cluster.endpoints(), "stop/spread", count)
    try:
        leader = cluster.wait_leader()
        for node in (leader, others(cluster, leader)[0]):
            cluster.wait_until(lambda node=node: puts(cluster, node) > 0, "the clients use the node")  # type: ignore[misc]
            cluster.restart(node)
            cluster.wait_until(lambda node=node: puts(cluster, node) > 0, "the clients use the restarted node")  # type: ignore[misc]
        leader = cluster.wait_leader()
        for enabled in (False, True):
            before = puts(cluster, leader)
            rest(cluster, leader, "POST", "/v1/admin/grpc", {"enabled": enabled})
            role = "follower" if enabled else "not_ready"
            cluster.wait_until(lambda role=role: cluster.status(leader)["role"] == role, role)  # type: ignore[misc]
        cluster.wait_until(lambda: puts(cluster, leader) > before, "the clients use the re-enabled node")
        assert not writers.outcomes.failed, writers.outcomes.failed
        cluster.kill(leader)
        cluster.start(leader)
        cluster.wait_until(lambda: puts(cluster, leader) > 0, "the clients use the node after the kill")
    finally:
        outcomes = writers.stop()
    assert len(outcomes.failed) <= count, "only the writes in flight on the killed node may fail"
    cluster.wait_until(
        lambda: outcomes.acknowledged.keys() <= held(cluster, leader, "stop/spread").keys(),
        "the killed node has all acknowledged writes",
    )


def refusal(cluster: Cluster, number: int, timeout_s: float = 10.0) -> tuple[str, str]:
    """Sends a gRPC read to the node and returns its status code and message."""
    try:
        cluster.get(number, "stop/any", timeout_s=timeout_s)
    except grpc.RpcError as error:
        return error.code().name, error.details()
    return "OK", ""


def test_a_leader_whose_grpc_is_switched_off_hands_over_and_is_not_ready_until_it_is_on_again(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    offset = log_size(cluster, leader)
    cluster.put(leader, "stop/switch", "before")
    answer = rest(cluster, leader, "POST", "/v1/admin/grpc", {"enabled": False})
    assert (answer.status, answer.json) == (202, {"enabled": False})
    new = cluster.wait_leader(other_than=leader)
    cluster.wait_until(lambda: cluster.status(leader)["role"] == "not_ready", "the node becomes not ready")
    status = cluster.status(leader)
    assert (status["grpc_enabled"], status["not_ready_reason"]) == (False, "gRPC is switched off")
    cluster.wait_until(lambda: refusal(cluster, leader)[0] == "UNAVAILABLE", "gRPC requests are rejected")
    assert "gRPC is switched off" in refusal(cluster, leader)[1]
    write = rest(cluster, leader, "PUT", "/v1/kv/x", b"v")
    assert (write.status, write.error[0]) == (503, "UNAVAILABLE")
    assert "gRPC is switched off" in write.error[1]
    assert rest(cluster, leader, "GET", "/readyz").status == 503
    assert rest(cluster, leader, "GET", "/livez").status == 200
    assert "transferred leadership to" in log_since(cluster, leader, offset)

    cluster.put(new, "stop/switch", "while it was off")
    commit = int(str(cluster.status(new)["commit"]))
    assert int(str(cluster.status(leader)["applied"])) < commit, "a node that is not ready should not apply entries"

    offset = log_size(cluster, leader)
    assert rest(cluster, leader, "POST", "/v1/admin/grpc", {"enabled": True}).status == 202
    cluster.wait_until(lambda: cluster.status(leader)["role"] == "follower", "the node is a follower again")
    cluster.wait_applied(commit)
    assert cluster.get(leader, "stop/switch") == "while it was off"
    assert RAN not in log_since(cluster, leader, offset), "the returning node should not campaign"
    cluster.wait_equal_digests()


def test_the_switch_thrown_to_and_fro_ends_as_it_was_last_set(cluster: Cluster) -> None:
    follower = others(cluster, cluster.wait_leader())[0]
    for enabled in (False, True, False, True, True, False, False, True):
        assert rest(cluster, follower, "POST", "/v1/admin/grpc", {"enabled": enabled}).status == 202
    cluster.wait_until(lambda: cluster.status(follower)["role"] == "follower", "the node is a follower")
    cluster.wait_until(lambda: refusal(cluster, follower)[0] == "OK", "the node serves reads")


@pytest.mark.parametrize("way", ["stop", "disable gRPC"])
def test_who_waits_for_a_read_hears_at_once_that_its_node_goes(cluster: Cluster, way: str) -> None:
    """The client receives an error before its timeout instead of a broken connection, so it can retry on another
    node."""
    follower = others(cluster, cluster.wait_leader())[0]
    for other in others(cluster, follower):
        cluster.pause(other)
    with ThreadPoolExecutor(1) as pool:
        read = pool.submit(refusal, cluster, follower, 50.0)
        cluster.wait_until(lambda: metrics(cluster, follower)["ingress_reads"] >= 1, "the read is pending")
        if way == "stop":
            assert cluster.stop(follower) == 0
        else:
            assert rest(cluster, follower, "POST", "/v1/admin/grpc", {"enabled": False}).status == 202
        code, text = read.result(25)
    assert code == "UNAVAILABLE"
    assert any(cause in text for cause in ("read index", "no leader", "leader is unreachable", "did not confirm")), text
