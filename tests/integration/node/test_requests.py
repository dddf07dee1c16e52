"""Tests pending requests: promises, waits for an applied index, and the bounded ingress queue in front of the
driver."""

import threading
from collections import Counter
from concurrent.futures import Future, InvalidStateError, wait
from pathlib import Path

import grpc
import pytest

from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.server.node import constants
from rocinante.server.node.requests.admission import LightweightFuture
from rocinante.server.node.requests.read_index import AppliedIndexTracker
from tests.integration.node.helpers import FAST_TIMERS, get_metrics, other_nodes, send_rest, wait_drained
from tests.support.cluster import Cluster

WAIT_S = 30.0


def test_promise_runs_callbacks_added_before_and_after_completion() -> None:
    promise: LightweightFuture[int] = LightweightFuture()
    notified: list[Future[int]] = []
    promise.add_done_callback(notified.append)
    assert not promise.done()
    promise.set_result(7)
    promise.add_done_callback(notified.append)
    assert notified == [promise, promise]
    assert (promise.done(), promise.result(), promise.exception(), promise.cancelled()) == (True, 7, None, False)
    with pytest.raises(InvalidStateError):
        promise.set_result(8)


def test_promise_result_raises_stored_exception() -> None:
    promise: LightweightFuture[int] = LightweightFuture()
    promise.set_exception(ValueError("no"))
    assert promise.done()
    with pytest.raises(ValueError, match="no"):
        promise.result()


def test_promise_result_honors_timeout() -> None:
    promise: LightweightFuture[int] = LightweightFuture()
    with pytest.raises(TimeoutError):
        promise.result(0)
    promise.set_result(7)
    assert promise.result(0) == 7


def test_promise_wakes_waiting_threads() -> None:
    promises: list[LightweightFuture[int]] = [LightweightFuture() for _ in range(500)]
    results: list[int] = []
    waiter = threading.Thread(target=lambda: results.extend(pending.result(WAIT_S) for pending in promises))
    waiter.start()
    for number, promise in enumerate(promises):
        promise.set_result(number)
    waiter.join()
    assert results == list(range(500))
    late: LightweightFuture[int] = LightweightFuture()
    threading.Timer(0.01, late.set_result, (1,)).start()
    assert wait([late], WAIT_S).done == {late}


NO_DEADLINE_S = 1e12


def test_applied_index_resolves_waiters_in_order() -> None:
    applied = AppliedIndexTracker()
    futures = [applied.wait(index, NO_DEADLINE_S) for index in (3, 1, 2)]
    done_states = []
    for index in range(4):
        applied.advance(index)
        done_states.append([future.done() for future in futures])
    assert done_states == [[False] * 3, [False, True, False], [False, True, True], [True] * 3]
    assert len(applied) == 0
    assert applied.wait(3, NO_DEADLINE_S).done()


def test_applied_index_fails_and_removes_expired_waiters() -> None:
    applied = AppliedIndexTracker()
    early, late = applied.wait(9, 10.0), applied.wait(9, 20.0)
    applied.fail_expired(15.0)
    assert isinstance(early.exception(0), Unavailable)
    assert not late.done()
    applied.fail_expired(20.0)
    assert isinstance(late.exception(0), Unavailable)
    assert len(applied) == 0


def test_applied_index_limits_number_of_waiters() -> None:
    applied = AppliedIndexTracker()
    for _ in range(constants.APPLIED_WAITS_MAX):
        applied.wait(1, NO_DEADLINE_S)
    with pytest.raises(ResourceExhausted, match="too many requests are waiting for a log index"):
        applied.wait(1, NO_DEADLINE_S)
    applied.advance(1)
    applied.wait(2, NO_DEADLINE_S)


INGRESS_CAPACITY = 16
FILL_TIMEOUT_S = 8.0
"""Timeout of the requests that fill the queue. It is long enough to observe the full queue on a busy host."""


def try_put(cluster: Cluster, number: int, key: str, timeout_s: float) -> str:
    try:
        cluster.put(number, key, "v", timeout_s)
    except grpc.RpcError as error:
        return str(error.code().name)
    return "OK"


@pytest.mark.slow
@pytest.mark.parametrize("target_role", ["leader", "follower"])
def test_full_ingress_queue_rejects_and_expires_requests(tmp_path: Path, target_role: str) -> None:
    with Cluster(tmp_path, timers=FAST_TIMERS, limits={"ingressProposals": INGRESS_CAPACITY}) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        node = leader if target_role == "leader" else other_nodes(cluster, leader)[0]
        cluster.put(node, "before", "v")  # makes the node open its session
        for other in other_nodes(cluster, node):
            cluster.pause(other)
        outcomes: list[str] = []
        threads = [
            threading.Thread(target=lambda n=n: outcomes.append(try_put(cluster, node, f"in/{n}", FILL_TIMEOUT_S)))
            for n in range(INGRESS_CAPACITY)
        ]
        for thread in threads:
            thread.start()
        cluster.wait_until(
            lambda: get_metrics(cluster, node)["ingress_proposals"] == INGRESS_CAPACITY, "the ingress queue is full"
        )
        assert try_put(cluster, node, "out", FILL_TIMEOUT_S / 2) == "RESOURCE_EXHAUSTED"
        response = send_rest(cluster, node, "PUT", "/v1/kv/out", b"v", timeout_ms=int(FILL_TIMEOUT_S * 500))
        assert (response.status, response.error[0]) == (429, "RESOURCE_EXHAUSTED")
        assert "too many pending requests" in response.error[1]
        assert get_metrics(cluster, node)["ingress_refused_total"] >= 2
        for thread in threads:
            thread.join()
        counts = Counter(outcomes)
        assert counts.pop("RESOURCE_EXHAUSTED", 0) <= 2, (
            "only the leader's own clock and uptime proposals should take slots"
        )
        assert set(counts) <= {"DEADLINE_EXCEEDED", "UNAVAILABLE"}, counts
        cluster.wait_until(
            lambda: get_metrics(cluster, node)["ingress_proposals"] == 0, "all pending requests time out"
        )
        assert get_metrics(cluster, node)["ingress_bytes"] == 0
        for other in other_nodes(cluster, node):
            cluster.resume(other)
        cluster.wait_leader()
        for number in cluster.nodes:
            cluster.wait_until(lambda n=number: try_put(cluster, n, f"after/{n}", 30.0) == "OK", "writes succeed again")  # type: ignore[misc]
        cluster.wait_equal_digests()
        wait_drained(cluster, node)


@pytest.mark.slow
def test_writes_expired_without_leader_are_discarded(cluster: Cluster) -> None:
    """Retrying clients must not fill the node's memory, and a write that never reached a log must not be applied
    later."""
    leader = cluster.wait_leader()
    node, other = other_nodes(cluster, leader)
    cluster.kill(leader)
    cluster.kill(other)
    cluster.wait_until(
        lambda: get_metrics(cluster, node)["cluster_voters_connected"] == 1,
        "both peers are disconnected, so no late message can set a leader",
    )
    cluster.wait_until(lambda: cluster.status(node)["leader"] is None, "the node has no leader")
    for number in range(5):
        response = send_rest(cluster, node, "PUT", f"/v1/kv/ingress%2F{number}", b"v", timeout_ms=100)
        assert (response.status, response.error[0]) == (503, "UNAVAILABLE"), (
            "a write that was never proposed should fail definitively"
        )
        assert "no leader" in response.error[1]
    cluster.wait_until(lambda: get_metrics(cluster, node)["proposals_waiting"] == 0, "no proposals are waiting")
    # The node may have started to open its own session with the killed leader. That request also times out.
    cluster.wait_until(lambda: get_metrics(cluster, node)["ingress_proposals"] == 0, "all pending requests time out")
    cluster.start(leader)
    cluster.wait_leader()
    # A busy host may cause another election, during which the status is 503. A status of 200 means that a write was
    # applied.
    cluster.wait_until(
        lambda: send_rest(cluster, node, "GET", "/v1/kv/ingress%2F0").status == 404, "the key is reported as missing"
    )
