"""Tests pending requests: promises, waits for an applied index, and the bounded ingress queue in front of the
driver."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import Future, InvalidStateError, wait
from pathlib import Path

import grpc
import pytest

from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.server.node import bounds
from rocinante.server.node.requests.admission import Promise
from rocinante.server.node.requests.read_index import AppliedIndex
from tests.integration.node.helpers import FAST, metrics, others, rest, wait_drained
from tests.support.cluster import Cluster

WAIT_S = 30.0


def test_callbacks_hear_of_it_before_and_after() -> None:
    promise: Promise[int] = Promise()
    heard: list[Future[int]] = []
    promise.add_done_callback(heard.append)
    assert not promise.done()
    promise.set_result(7)
    promise.add_done_callback(heard.append)
    assert heard == [promise, promise]
    assert (promise.done(), promise.result(), promise.exception(), promise.cancelled()) == (True, 7, None, False)
    with pytest.raises(InvalidStateError):
        promise.set_result(8)


def test_an_error_is_raised_where_it_is_waited_for() -> None:
    promise: Promise[int] = Promise()
    promise.set_exception(ValueError("no"))
    assert promise.done()
    with pytest.raises(ValueError, match="no"):
        promise.result()


def test_it_is_waited_for_no_longer_than_asked() -> None:
    promise: Promise[int] = Promise()
    with pytest.raises(TimeoutError):
        promise.result(0)
    promise.set_result(7)
    assert promise.result(0) == 7


def test_threads_that_wait_are_woken_whenever_they_began() -> None:
    promises: list[Promise[int]] = [Promise() for _ in range(500)]
    results: list[int] = []
    waiting = threading.Thread(target=lambda: results.extend(each.result(WAIT_S) for each in promises))
    waiting.start()
    for number, promise in enumerate(promises):
        promise.set_result(number)
    waiting.join()
    assert results == list(range(500))
    late: Promise[int] = Promise()
    threading.Timer(0.01, late.set_result, (1,)).start()
    assert wait([late], WAIT_S).done == {late}


NEVER = 1e12


def test_each_waits_for_its_own_index() -> None:
    applied = AppliedIndex()
    futures = [applied.wait(index, NEVER) for index in (3, 1, 2)]
    seen = []
    for index in range(4):
        applied.advance(index)
        seen.append([future.done() for future in futures])
    assert seen == [[False] * 3, [False, True, False], [False, True, True], [True] * 3]
    assert len(applied) == 0
    assert applied.wait(3, NEVER).done()


def test_the_late_are_told_and_leave_no_trace() -> None:
    applied = AppliedIndex()
    early, late = applied.wait(9, 10.0), applied.wait(9, 20.0)
    applied.give_up_late(15.0)
    assert isinstance(early.exception(0), Unavailable)
    assert not late.done()
    applied.give_up_late(20.0)
    assert isinstance(late.exception(0), Unavailable)
    assert len(applied) == 0


def test_so_many_may_wait_and_no_more() -> None:
    applied = AppliedIndex()
    for _ in range(bounds.APPLIED_WAITS_MAX):
        applied.wait(1, NEVER)
    with pytest.raises(ResourceExhausted, match="too many requests are waiting for a log index"):
        applied.wait(1, NEVER)
    applied.advance(1)
    applied.wait(2, NEVER)


ROOM = 16
FILLED_S = 8.0
"""Timeout of the requests that fill the queue. It is long enough to observe the full queue on a busy host."""


def put(cluster: Cluster, number: int, key: str, timeout_s: float) -> str:
    try:
        cluster.put(number, key, "v", timeout_s)
    except grpc.RpcError as error:
        return str(error.code().name)
    return "OK"


@pytest.mark.parametrize("asked", ["leader", "follower"])
def test_a_full_buffer_refuses_and_forgets_those_whose_time_is_up(tmp_path: Path, asked: str) -> None:
    with Cluster(tmp_path, timers=FAST, limits={"ingressProposals": ROOM}) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        node = leader if asked == "leader" else others(cluster, leader)[0]
        cluster.put(node, "before", "v")  # makes the node open its session
        for other in others(cluster, node):
            cluster.pause(other)
        outcomes: list[str] = []
        threads = [
            threading.Thread(target=lambda n=n: outcomes.append(put(cluster, node, f"in/{n}", FILLED_S)))
            for n in range(ROOM)
        ]
        for thread in threads:
            thread.start()
        cluster.wait_until(lambda: metrics(cluster, node)["ingress_proposals"] == ROOM, "the ingress queue is full")
        assert put(cluster, node, "out", FILLED_S / 2) == "RESOURCE_EXHAUSTED"
        refused = rest(cluster, node, "PUT", "/v1/kv/out", b"v", timeout_ms=int(FILLED_S * 500))
        assert (refused.status, refused.error[0]) == (429, "RESOURCE_EXHAUSTED")
        assert "too many pending requests" in refused.error[1]
        assert metrics(cluster, node)["ingress_refused_total"] >= 2
        for thread in threads:
            thread.join()
        counted = Counter(outcomes)
        assert counted.pop("RESOURCE_EXHAUSTED", 0) <= 2, "only the leader's own clock and uptime proposals should take slots"
        assert set(counted) <= {"DEADLINE_EXCEEDED", "UNAVAILABLE"}, counted
        cluster.wait_until(lambda: metrics(cluster, node)["ingress_proposals"] == 0, "all pending requests time out")
        assert metrics(cluster, node)["ingress_bytes"] == 0
        for other in others(cluster, node):
            cluster.resume(other)
        cluster.wait_leader()
        for number in cluster.nodes:
            cluster.wait_until(lambda n=number: put(cluster, n, f"after/{n}", 30.0) == "OK", "writes succeed again")  # type: ignore[misc]
        cluster.wait_equal_digests()
        wait_drained(cluster, node)


def test_what_was_given_up_without_a_leader_leaves_no_trace(cluster: Cluster) -> None:
    """Retrying clients must not fill the node's memory, and a write that never reached a log must not be applied
    later."""
    leader = cluster.wait_leader()
    node, other = others(cluster, leader)
    cluster.kill(leader)
    cluster.kill(other)
    cluster.wait_until(
        lambda: metrics(cluster, node)["cluster_voters_connected"] == 1, "both peers are disconnected, so no late message can set a leader"
    )
    cluster.wait_until(lambda: cluster.status(node)["leader"] is None, "the node has no leader")
    for number in range(5):
        answer = rest(cluster, node, "PUT", f"/v1/kv/ingress%2F{number}", b"v", timeout_ms=100)
        assert (answer.status, answer.error[0]) == (503, "UNAVAILABLE"), "a write that was never proposed should fail definitively"
        assert "no leader" in answer.error[1]
    cluster.wait_until(lambda: metrics(cluster, node)["proposals_waiting"] == 0, "no proposals are waiting")
    # The node may have started to open its own session with the killed leader. That request also times out.
    cluster.wait_until(lambda: metrics(cluster, node)["ingress_proposals"] == 0, "all pending requests time out")
    cluster.start(leader)
    cluster.wait_leader()
    # A busy host may cause another election, during which the status is 503. A status of 200 means that a write was
    # applied.
    cluster.wait_until(lambda: rest(cluster, node, "GET", "/v1/kv/ingress%2F0").status == 404, "the key is reported as missing")
