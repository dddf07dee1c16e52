"""Tests that updates pushed by HAProxy are written to the cluster and acknowledged only after they are committed."""

from __future__ import annotations

import threading
from concurrent.futures import Future

import pytest

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.cluster import Batch
from rocinante.agents.haproxy.protocol import RESYNC, Stick, define, frame
from rocinante.errors import InvalidArgument, OutcomeUnknown, PermissionDenied, ResourceExhausted, Unavailable
from rocinante.sticks import table_bytes
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, connected
from tests.integration.agents.haproxy.processes import WAIT_S, Agent, wait_until


def test_a_new_process_is_not_acknowledged_the_updates_of_the_last_one(agent: Agent, cluster: MemoryCluster) -> None:
    """In a container, both processes have the same name and PID. A stale ack would make the new process treat its own
    updates as committed."""
    with connected(agent) as last:
        cluster.holds.clear()
        last.push({1: 10}, first=34)
        wait_until(lambda: agent.figures.waiting == 1, "the write is in flight")
    wait_until(lambda: agent.figures.load_balancers == 0, "the peer disconnected")
    with connected(agent) as new:
        new.send(RESYNC)
        new.push({2: 20})
        wait_until(lambda: agent.figures.waiting == 2, "both updates are pending")
        cluster.holds.set()
        assert new.acknowledged() == 1
    assert {key[3]: data for key, (data, _) in cluster.tables[COUNTERS, ""].items()} == {1: b"\x0a", 2: b"\x14"}


@pytest.mark.parametrize("is_told_first", [True, False], ids=["change arrives before the error", "change arrives after the error"])
def test_a_batch_whose_answer_was_lost_overwrites_nothing(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, is_told_first: bool
) -> None:
    """The cluster applied the batch and publishes its changes, and then another writer modifies the entry."""
    monkeypatch.setattr(bounds, "RETRY_S", 0.5)
    cluster.loses = OutcomeUnknown("the leader failed")
    if not is_told_first:
        cluster.hides.set()
    with connected(agent) as one:
        one.push({1: 10})
        wait_until(lambda: cluster.batches == 1, "the batch is applied")
        if not is_told_first:
            wait_until(lambda: agent.figures.failures == 1, "the write fails")
            cluster.hides.clear()
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x14"})
        cluster.loses = None
        while one.acknowledged() != 1:
            pass
        assert cluster.batches == 1
        assert cluster.tables[COUNTERS, ""][b"\0\0\0\1"][0] == b"\x14"


def test_a_cluster_that_refuses_at_once_is_asked_again_only_after_a_while(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "RETRY_S", WAIT_S)
    monkeypatch.setattr("rocinante.agents.haproxy.bounds.FINAL_FLUSH_S", 0.0)
    cluster.refuses = PermissionDenied("access denied")
    with Agent(cluster) as agent, connected(agent) as one:

        def push(number: int) -> None:
            one.push({number: 1}, first=number)
            wait_until(lambda: agent.figures.waiting == number, "the update is pending")

        for number in range(1, 51):
            push(number)
        assert agent.figures.failures == 1


def test_an_entry_that_the_cluster_never_takes_holds_up_no_other(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, logged: list[str]
) -> None:
    put = cluster.put

    def picky(batch: Batch) -> Future[None]:
        cluster.refuses = InvalidArgument("key", "is not allowed") if b"\0\0\0\7" in batch.keys else None
        return put(batch)

    monkeypatch.setattr(cluster, "put", picky)
    with connected(agent) as one:
        one.push(dict.fromkeys(range(1, 11), 1))
        assert one.acknowledged() == 10
    assert len(cluster.tables[COUNTERS, ""]) == 9
    assert agent.figures.refused == 1
    assert any("is not allowed" in line for line in logged)


@pytest.mark.parametrize("rests_s", [600.0, 0.0])
def test_a_table_that_the_cluster_has_no_room_for_holds_up_no_other(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, logged: list[str], rests_s: float
) -> None:
    """The agent skips the table and retries it after a delay."""
    monkeypatch.setattr(bounds, "FULL_S", rests_s)
    surplus = COUNTERS._replace(name="surplus")
    put, refusals = cluster.put, list[Batch]()

    def full(batch: Batch) -> Future[None]:
        if batch.table != surplus:
            return put(batch)
        refusals.append(batch)
        refused: Future[None] = Future()
        refused.set_exception(ResourceExhausted("table: the limit of 1000 is reached"))
        return refused

    monkeypatch.setattr(cluster, "put", full)
    with connected(agent) as one, connected(agent, "lb2") as two:
        one.push({1: 1})
        assert one.acknowledged() == 1
        for update in range(2, 7):
            two.push({1: update}, first=update, table=surplus)
            one.push({1: update}, first=update)
            assert two.acknowledged() == one.acknowledged() == update
    assert len(refusals) == (1 if rests_s else 5)
    assert len([line for line in logged if "table surplus is not shared: the cluster's stick table quota" in line]) == 1


def test_what_waits_for_the_cluster_is_bounded(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "WAITING_ENTRIES_MAX", 1_000)
    cluster.refuses = Unavailable("no node is reachable")
    with connected(agent) as one:

        def push() -> None:
            for first in STARTS:
                one.push(dict.fromkeys(range(first, first + 500), 1), first)

        pushing = threading.Thread(target=push)
        pushing.start()
        wait_until(lambda: agent.figures.waiting > 1_000, "the agent stops reading")
        most = 1_000 + READ_BYTES // 15
        assert one.says_nothing(0.5)
        assert agent.figures.waiting <= most
        cluster.refuses = None
        while one.acknowledged() != STARTS[-1] + 499:
            pass
        pushing.join()
    assert len(cluster.tables[COUNTERS, ""]) == len(STARTS) * 500


STARTS = range(1, 80_000, 500)
READ_BYTES = 256 * 1024


def test_entries_without_an_end_live_for_a_week(agent: Agent, cluster: MemoryCluster) -> None:
    endless = COUNTERS._replace(expire_ms=0)
    with connected(agent) as one, connected(agent, "lb2") as two:
        update = frame(Stick.TIMED_UPDATE, bytes((0, 0, 0, 1)) + bytes(4) + bytes((0, 0, 0, 5, 9)))
        one.send(define(7, table_bytes(endless)) + update)
        assert one.acknowledged() == 1
        assert two.taught() == {5: 9}
    assert cluster.left_ms == [bounds.ENDLESS_MS]
