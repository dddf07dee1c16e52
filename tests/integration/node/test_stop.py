"""Tests stopping a node by signal or through the REST API, and disabling its gRPC interface."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import grpc
import pytest

from tests.faults.chaos.round_robin_writers import RoundRobinWriters
from tests.integration.node.helpers import (
    CAMPAIGN_LOG_TEXT,
    ConcurrentWriters,
    get_local_versions,
    get_metrics,
    log_since,
    log_size,
    other_nodes,
    send_rest,
    wait_log,
)
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "Ctrl-C"])
def test_stopping_leader_transfers_leadership_without_failed_writes(cluster: Cluster, signum: signal.Signals) -> None:
    leader = cluster.wait_leader()
    with ConcurrentWriters(cluster, 4, prefix=f"stop/{signum.name}") as writers:
        writers.wait_more(50)
        pid = cluster.pid(leader)
        offsets = {node: log_size(cluster, node) for node in cluster.nodes}
        cluster.nodes[leader].expected_to_run = False
        os.kill(pid, signum)
        signaled_at = time.monotonic()
        new_leader = cluster.wait_leader(other_than=leader)
        assert cluster.wait_exit(leader) == 0
        writers.wait_more(50)
    text = log_since(cluster, leader, offsets[leader])
    assert f"transferred leadership to node{new_leader}" in text
    assert text.rstrip().endswith("stopped")
    assert "Traceback" not in text
    # The target of a leadership transfer campaigns immediately. After an election timeout, it would start with a
    # pre-vote.
    assert "pre_candidate" not in log_since(cluster, new_leader, offsets[new_leader])
    times = sorted(writers.acknowledged.values())
    gap_s = max(after - before for before, after in pairwise(times) if after > signaled_at)
    assert gap_s < 20.0
    writers.check()


def test_second_sigterm_exits_immediately(cluster: Cluster) -> None:
    """The leader cannot transfer leadership to paused nodes and waits for them. A second signal interrupts the wait."""
    leader = cluster.wait_leader()
    offset = log_size(cluster, leader)
    for other in other_nodes(cluster, leader):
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


def test_leader_stops_cleanly_without_transfer_target(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    for other in other_nodes(cluster, leader):
        cluster.kill(other)
    assert cluster.stop(leader) == 0


def test_stopping_leader_skips_unresponsive_follower(cluster: Cluster) -> None:
    """All followers are equally up to date, so the leader first tries the one with the highest ID, which is paused."""
    leader = cluster.wait_leader()
    paused = max(other_nodes(cluster, leader), key=lambda node: int(str(cluster.status(node)["id"]), 16))
    successor = next(node for node in other_nodes(cluster, leader) if node != paused)
    offset = log_size(cluster, leader)
    cluster.pause(paused)
    assert cluster.stop(leader) == 0
    cluster.resume(paused)
    assert f"transferred leadership to node{successor}" in log_since(cluster, leader, offset)


def count_puts(cluster: Cluster, number: int) -> float:
    """Returns the number of successful puts that the node has handled since it started."""
    return get_metrics(cluster, number)['grpc_requests_handled_total{code="OK",method="etcdserverpb.KV/Put"}']


def test_round_robin_clients_tolerate_node_restarts(cluster: Cluster) -> None:
    """Like the Kubernetes API server, these clients do not retry a write that a node has rejected."""
    count = 4
    writers = RoundRobinWriters(cluster.endpoints(), "stop/spread", count)
    try:
        leader = cluster.wait_leader()
        for node in (leader, other_nodes(cluster, leader)[0]):
            cluster.wait_until(lambda node=node: count_puts(cluster, node) > 0, "the clients use the node")  # type: ignore[misc]
            cluster.restart(node)
            cluster.wait_until(lambda node=node: count_puts(cluster, node) > 0, "the clients use the restarted node")  # type: ignore[misc]
        leader = cluster.wait_leader()
        for enabled in (False, True):
            before = count_puts(cluster, leader)
            send_rest(cluster, leader, "POST", "/v1/admin/grpc", {"enabled": enabled})
            role = "follower" if enabled else "not_ready"
            cluster.wait_until(lambda role=role: cluster.status(leader)["role"] == role, role)  # type: ignore[misc]
        cluster.wait_until(lambda: count_puts(cluster, leader) > before, "the clients use the re-enabled node")
        assert not writers.outcomes.failed, writers.outcomes.failed
        cluster.kill(leader)
        cluster.start(leader)
        cluster.wait_until(lambda: count_puts(cluster, leader) > 0, "the clients use the node after the kill")
    finally:
        outcomes = writers.stop()
    assert len(outcomes.failed) <= count, "only the writes in flight on the killed node may fail"
    cluster.wait_until(
        lambda: outcomes.acknowledged.keys() <= get_local_versions(cluster, leader, "stop/spread").keys(),
        "the killed node has all acknowledged writes",
    )


def try_read(cluster: Cluster, number: int, timeout_s: float = 10.0) -> tuple[str, str]:
    """Sends a gRPC read to the node and returns its status code and message."""
    try:
        cluster.get(number, "stop/any", timeout_s=timeout_s)
    except grpc.RpcError as error:
        return error.code().name, error.details()
    return "OK", ""


def test_disabling_grpc_transfers_leadership_and_fails_readiness(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    offset = log_size(cluster, leader)
    cluster.put(leader, "stop/switch", "before")
    response = send_rest(cluster, leader, "POST", "/v1/admin/grpc", {"enabled": False})
    assert (response.status, response.json) == (202, {"enabled": False})
    new_leader = cluster.wait_leader(other_than=leader)
    cluster.wait_until(lambda: cluster.status(leader)["role"] == "not_ready", "the node becomes not ready")
    status = cluster.status(leader)
    assert (status["grpc_enabled"], status["not_ready_reason"]) == (False, "gRPC is switched off")
    cluster.wait_until(lambda: try_read(cluster, leader)[0] == "UNAVAILABLE", "gRPC requests are rejected")
    assert "gRPC is switched off" in try_read(cluster, leader)[1]
    write = send_rest(cluster, leader, "PUT", "/v1/kv/x", b"v")
    assert (write.status, write.error[0]) == (503, "UNAVAILABLE")
    assert "gRPC is switched off" in write.error[1]
    assert send_rest(cluster, leader, "GET", "/readyz").status == 503
    assert send_rest(cluster, leader, "GET", "/livez").status == 200
    assert "transferred leadership to" in log_since(cluster, leader, offset)

    cluster.put(new_leader, "stop/switch", "while it was off")
    commit = int(str(cluster.status(new_leader)["commit"]))
    assert int(str(cluster.status(leader)["applied"])) < commit, "a node that is not ready should not apply entries"

    offset = log_size(cluster, leader)
    assert send_rest(cluster, leader, "POST", "/v1/admin/grpc", {"enabled": True}).status == 202
    cluster.wait_until(lambda: cluster.status(leader)["role"] == "follower", "the node is a follower again")
    cluster.wait_applied(commit)
    assert cluster.get(leader, "stop/switch") == "while it was off"
    assert CAMPAIGN_LOG_TEXT not in log_since(cluster, leader, offset), "the returning node should not campaign"
    cluster.wait_equal_digests()


def test_rapid_grpc_toggling_keeps_last_setting(cluster: Cluster) -> None:
    follower = other_nodes(cluster, cluster.wait_leader())[0]
    for enabled in (False, True, False, True, True, False, False, True):
        assert send_rest(cluster, follower, "POST", "/v1/admin/grpc", {"enabled": enabled}).status == 202
    cluster.wait_until(lambda: cluster.status(follower)["role"] == "follower", "the node is a follower")
    cluster.wait_until(lambda: try_read(cluster, follower)[0] == "OK", "the node serves reads")


@pytest.mark.parametrize("action", ["stop", "disable gRPC"])
def test_pending_read_fails_promptly_when_node_leaves(cluster: Cluster, action: str) -> None:
    """The client receives an error before its timeout instead of a broken connection, so it can retry on another
    node."""
    follower = other_nodes(cluster, cluster.wait_leader())[0]
    for other in other_nodes(cluster, follower):
        cluster.pause(other)
    with ThreadPoolExecutor(1) as pool:
        read = pool.submit(try_read, cluster, follower, 50.0)
        cluster.wait_until(lambda: get_metrics(cluster, follower)["ingress_reads"] >= 1, "the read is pending")
        if action == "stop":
            assert cluster.stop(follower) == 0
        else:
            assert send_rest(cluster, follower, "POST", "/v1/admin/grpc", {"enabled": False}).status == 202
        code, text = read.result(25)
    assert code == "UNAVAILABLE"
    assert any(cause in text for cause in ("read index", "no leader", "leader is unreachable", "did not confirm")), text
