"""Updates that a HAProxy pushes reach the cluster, and are acknowledged once it has them."""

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
    """In a container both have the same name and number. Otherwise the new one would take its own updates for safe."""
    with connected(agent) as last:
        cluster.holds.clear()
        last.push({1: 10}, first=34)
        wait_until(lambda: agent.figures.waiting == 1, "it is on its way to the cluster")
    wait_until(lambda: agent.figures.load_balancers == 0, "it has gone")
    with connected(agent) as new:
        new.send(RESYNC)
        new.push({2: 20})
        wait_until(lambda: agent.figures.waiting == 2, "both wait")
        cluster.holds.set()
        assert new.acknowledged() == 1
    assert {key[3]: data for key, (data, _) in cluster.tables[COUNTERS, ""].items()} == {1: b"\x0a", 2: b"\x14"}


@pytest.mark.parametrize("is_told_first", [True, False], ids=["told before the answer is lost", "told later"])
def test_a_batch_whose_answer_was_lost_overwrites_nothing(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, is_told_first: bool
) -> None:
    """The cluster has applied the batch and tells its changes; then another writer has changed the entry."""
    monkeypatch.setattr(bounds, "RETRY_S", 0.5)
    cluster.loses = OutcomeUnknown("a leader died")
    if not is_told_first:
        cluster.hides.set()
    with connected(agent) as one:
        one.push({1: 10})
        wait_until(lambda: cluster.batches == 1, "it is written")
        if not is_told_first:
            wait_until(lambda: agent.figures.failures == 1, "the answer is lost")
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
    cluster.refuses = PermissionDenied("not for you")
    with Agent(cluster) as agent, connected(agent) as one:

        def push(number: int) -> None:
            one.push({number: 1}, first=number)
            wait_until(lambda: agent.figures.waiting == number, "it is here")

        for number in range(1, 51):
            push(number)
        assert agent.figures.failures == 1


def test_an_entry_that_the_cluster_never_takes_holds_up_no_other(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, logged: list[str]
) -> None:
    put = cluster.put

    def picky(batch: Batch) -> Future[None]:
        cluster.refuses = InvalidArgument("key", "is not wanted") if b"\0\0\0\7" in batch.keys else None
        return put(batch)

    monkeypatch.setattr(cluster, "put", picky)
    with connected(agent) as one:
        one.push(dict.fromkeys(range(1, 11), 1))
        assert one.acknowledged() == 10
    assert len(cluster.tables[COUNTERS, ""]) == 9
    assert agent.figures.refused == 1
    assert any("is not wanted" in line for line in logged)


@pytest.mark.parametrize("rests_s", [600.0, 0.0])
def test_a_table_that_the_cluster_has_no_room_for_holds_up_no_other(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, logged: list[str], rests_s: float
) -> None:
    """It is left out, and offered again after a rest."""
    monkeypatch.setattr(bounds, "FULL_S", rests_s)
    surplus = COUNTERS._replace(name="surplus")
    put, refusals = cluster.put, list[Batch]()

    def full(batch: Batch) -> Future[None]:
        if batch.table != surplus:
            return put(batch)
        refusals.append(batch)
        refused: Future[None] = Future()
        refused.set_exception(ResourceExhausted("table: there are 1000 already"))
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
    assert len([line for line in logged if "no room for surplus" in line]) == 1


def test_what_waits_for_the_cluster_is_bounded(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "WAITING_ENTRIES_MAX", 1_000)
    cluster.refuses = Unavailable("nobody there")
    with connected(agent) as one:

        def push() -> None:
            for first in STARTS:
                one.push(dict.fromkeys(range(first, first + 500), 1), first)

        pushing = threading.Thread(target=push)
        pushing.start()
        wait_until(lambda: agent.figures.waiting > 1_000, "it reads no more")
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
