"""Tests of the updates and resync requests that the agent sends on a peer connection, and that entries cleared in the
cluster are removed from HAProxy and do not reappear."""

from __future__ import annotations

import pytest

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.protocol import (
    CONFIRM,
    FINISHED,
    PARTIAL,
    RESYNC,
    Ack,
    Control,
    Pushed,
    Stick,
    ack,
    define,
    frame,
)
from rocinante.errors import Unavailable
from rocinante.sticks import TYPES, Column, table_bytes
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, Dialler, connected
from tests.integration.agents.haproxy.processes import Agent, wait_until


def test_others_are_taught_and_who_wrote_it_is_not(agent: Agent, cluster: MemoryCluster) -> None:
    with connected(agent) as one, connected(agent, "lb2") as two:
        one.push({1: 10})
        assert two.taught() == {1: 10}
        assert one.acknowledged() == 1
        assert one.says_nothing()
        cluster.write(COUNTERS, {b"\0\0\0\5": b"\x05"})  # written by another agent
        assert one.taught() == two.taught() == {5: 5}


def test_writes_that_cross_end_alike(agent: Agent) -> None:
    """lb1 pushes 20 before it has processed the update to 10. The cluster ends with 20, so the agent must send 20 to
    lb1."""
    with connected(agent) as one, connected(agent, "lb2") as two:
        two.push({1: 10})
        assert one.taught() == {1: 10}
        one.push({1: 20}, first=2)
        assert two.taught() == {1: 20}
        assert one.taught() == {1: 20}
        one.send(ack(1, 2))
        one.push({1: 30}, first=3)
        assert two.taught() == {1: 30}
        assert one.acknowledged() == 3
        assert one.says_nothing()


def test_who_comes_back_is_taught_what_it_missed(agent: Agent, cluster: MemoryCluster) -> None:
    with connected(agent) as one:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
        assert one.taught() == {1: 1}
        one.send(ack(1, 1))
        one.push({3: 3})
        assert one.acknowledged() == 1
    wait_until(lambda: agent.figures.load_balancers == 0, "the peer disconnected")
    cluster.write(COUNTERS, {b"\0\0\0\2": b"\x02"})
    with connected(agent) as again:
        assert again.taught() == {2: 2}
        assert again.says_nothing()
    with connected(agent, number=2) as new:  # a new process has also lost its own writes
        assert new.taught() == {1: 1, 2: 2, 3: 3}


def test_who_asks_for_everything_gets_it_and_hears_the_end(agent: Agent, cluster: MemoryCluster) -> None:
    with connected(agent) as one:
        one.push({1: 10})
        assert one.acknowledged() == 1
        wait_until(lambda: agent.figures.entries == 1, "the agent has the entry")
        one.send(RESYNC)
        assert one.taught() == {1: 10}
        assert one.next() == Control(FINISHED)
        one.send(CONFIRM)
        cluster.write(COUNTERS, {b"\0\0\0\2": b"\x02"})
        assert one.taught() == {2: 2}


def test_a_haproxy_waits_for_the_tables_and_is_taught_them(cluster: MemoryCluster) -> None:
    """The agent accepts the peer before the tables are loaded. Otherwise HAProxy would time out after a few seconds and
    continue with its own server choices."""
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
    cluster.hides.set()
    with Agent(cluster, waits=False) as agent, Dialler(agent.port) as one:
        assert one.welcomed()
        one.send(RESYNC)
        assert one.says_nothing()
        assert not agent.figures.ready
        cluster.hides.clear()
        assert one.taught() == {1: 1}
        assert one.next() == Control(FINISHED)


def test_what_a_new_process_has_is_asked_for_and_only_what_is_newer_counts(
    agent: Agent, cluster: MemoryCluster
) -> None:
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
    wait_until(lambda: agent.figures.entries == 1, "the agent has the entry")
    with Dialler(agent.port) as one:
        assert one.welcomed()
        wait_until(one.asked, "the agent requests a resync")
        old, new = (30_000).to_bytes(4), (60_000).to_bytes(4)
        lesson = define(7, table_bytes(COUNTERS))
        for number, (left, key) in enumerate(((old, 1), (old, 2), (new, 3))):
            lesson += frame(Stick.TIMED_UPDATE, number.to_bytes(4) + left + key.to_bytes(4) + b"\x09")
        one.send(lesson + FINISHED)
        assert one.next() == Control(CONFIRM)
        assert one.taught() == {1: 1}
    wait_until(lambda: len(cluster.tables[COUNTERS, ""]) == 3, "the entries are written")
    assert cluster.tables[COUNTERS, ""][b"\0\0\0\1"][0] == b"\x01"


def test_who_was_cut_off_or_learned_meanwhile_is_asked_again(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "ASK_S", 0.1)
    with Agent(cluster, sums={"web": "everywhere"}) as agent:
        with Dialler(agent.port) as one:
            assert one.welcomed()
            wait_until(one.asked, "the agent requests a resync")
        with Dialler(agent.port) as one:
            assert one.welcomed()
            wait_until(one.asked, "the agent requests a resync again")
            one.send(RESYNC)
            assert one.next() == Control(FINISHED)
            one.send(CONFIRM + FINISHED)
            assert one.next() == Control(CONFIRM)
            one.forget_question()
            wait_until(one.asked, "the agent requests the entries that the peer has learned")
            one.send(FINISHED)
            assert one.next() == Control(CONFIRM)
            one.forget_question()
            assert one.says_nothing(0.6)
            assert not one.asked()


def test_one_that_says_it_has_not_everything_yet_is_asked_again(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "ASK_AGAIN_S", 0.1)
    with Dialler(agent.port) as one:
        assert one.welcomed()
        wait_until(one.asked, "the agent requests a resync")
        one.send(PARTIAL)
        assert one.next() == Control(CONFIRM)
        one.forget_question()
        wait_until(one.asked, "the agent requests a resync again")


def test_a_haproxy_that_pushes_and_never_answers_is_not_waited_for(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "ANSWER_S", 0.3)
    with Dialler(agent.port) as one:
        assert one.welcomed()
        one.push({1: 10})
        numbers = iter(range(2, 100))

        def has_come() -> bool:
            one.push({2: 20}, first=next(numbers))
            return cluster.tables.get((COUNTERS, ""), {}).keys() == {b"\0\0\0\1", b"\0\0\0\2"}

        wait_until(has_come, "the earlier push is also written")
        assert one.acknowledged()


def test_what_the_cluster_remembers_stays_where_a_haproxy_began_without_it(
    agent: Agent, cluster: MemoryCluster
) -> None:
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
    wait_until(lambda: agent.figures.entries == 1, "the agent has the entry")
    with connected(agent) as one:
        one.push({1: 5, 2: 6})  # starts at the first update ID, so no agent has ever acknowledged this peer
        told, safe = b"", 0
        while told != b"\1" or safe != 2:  # the update and the ack may arrive in either order
            event = one.next()
            assert event is not None
            if isinstance(event, Ack):
                safe = event.update
            elif isinstance(event, Pushed):
                told = event.entries[b"\0\0\0\1"]
        assert {key[3]: data for key, (data, _) in cluster.tables[COUNTERS, ""].items()} == {1: b"\x01", 2: b"\x06"}
        one.send(ack(1, 2))
        one.push({1: 2}, first=4)  # continues from the cluster's counter
        while one.acknowledged() != 4:
            pass
        assert cluster.tables[COUNTERS, ""][b"\0\0\0\1"][0] == b"\x02"


def test_what_an_old_process_hands_over_after_a_lesson_is_taught_again(
    agent: Agent, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The entries were cleared or overwritten after the old process used them. HAProxy reports a partial resync, so the
    agent requests another one."""
    monkeypatch.setattr(bounds, "ASK_AGAIN_S", 0.1)
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01", b"\0\0\0\2": b"\x02", b"\0\0\0\3": b"\x03"})
    cluster.write(COUNTERS, {b"\0\0\0\1": None})
    with Dialler(agent.port) as one:
        assert one.welcomed()
        wait_until(one.asked, "the agent requests a resync")
        one.send(PARTIAL)
        assert one.next() == Control(CONFIRM)
        told: dict[int, int] = {}
        while told != {1: 0, 2: 2, 3: 3}:
            told |= one.taught()
        one.send(ack(1, 3))
        one.forget_question()
        wait_until(one.asked, "the agent requests a resync again")
        lesson, left = define(7, table_bytes(COUNTERS)), (COUNTERS.expire_ms - 30_000).to_bytes(4)
        for number, (key, count) in enumerate({1: 1, 2: 7, 3: 3}.items(), 1):
            lesson += frame(Stick.TIMED_UPDATE, number.to_bytes(4) + left + key.to_bytes(4) + bytes((count,)))
        one.send(lesson + FINISHED)
        assert one.next() == Control(CONFIRM)
        assert one.taught() == {1: 0, 2: 2}


def test_what_was_cleared_is_taught_to_have_no_time_left(agent: Agent, cluster: MemoryCluster) -> None:
    with connected(agent) as one:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
        assert one.taught() == {1: 1}
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
        assert one.taught() == {1: 0}


def test_a_clear_before_a_write_that_is_under_way_leaves_nobody_without_the_entry(
    agent: Agent, cluster: MemoryCluster
) -> None:
    with connected(agent) as one:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
        assert one.taught() == {1: 1}
        one.send(ack(1, 1))
        cluster.holds.clear()
        one.push({1: 20})
        wait_until(lambda: agent.figures.waiting == 1, "the write is pending")
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
        assert one.taught() == {1: 0}
        cluster.holds.set()
        assert one.taught() == {1: 20}


@pytest.mark.parametrize("is_refused", [False, True], ids=["pending", "is retried"])
def test_a_write_that_waits_does_not_undo_a_clear(agent: Agent, cluster: MemoryCluster, *, is_refused: bool) -> None:
    with connected(agent) as one:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
        assert one.taught() == {1: 1}
        one.send(ack(1, 1))
        if is_refused:
            cluster.refuses = Unavailable("no quorum")
        else:
            cluster.holds.clear()
            one.push({3: 30})
            wait_until(lambda: agent.figures.waiting == 1, "a write is in flight")
        one.push({1: 20, 2: 20}, first=2)
        wait_until(lambda: agent.figures.waiting == 3 - is_refused, "the updates are pending")
        if is_refused:
            wait_until(lambda: agent.figures.failures > 0, "the write is rejected")
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
        assert one.taught() == {1: 0}
        cluster.refuses = None
        cluster.holds.set()
        while one.acknowledged() != 3:
            pass
        assert {key[3] for key in cluster.tables[COUNTERS, ""]} == ({2} if is_refused else {2, 3})


def test_a_write_counts_where_its_haproxy_knew_of_the_clear_and_not_of_a_write_since(
    agent: Agent, cluster: MemoryCluster
) -> None:
    with connected(agent) as one:
        for update, counter in enumerate((b"\x01", None, b"\x0a"), 1):
            cluster.write(COUNTERS, {b"\0\0\0\1": counter})
            assert one.taught() == {1: counter[0] if counter else 0}
            if update < 3:
                one.send(ack(1, update))
        one.push({1: 20})
        assert one.taught() == {1: 20}
        assert cluster.tables[COUNTERS, ""][b"\0\0\0\1"][0] == b"\x14"


@pytest.mark.parametrize("all_of_it", [False, True], ids=["key", "table"])
def test_what_was_cleared_while_the_agent_was_away_does_not_come_back(
    cluster: MemoryCluster, *, all_of_it: bool
) -> None:
    """HAProxy still has the entry, and pushes it both in a full resync and when a client uses it."""
    with Agent(cluster) as agent, connected(agent) as one:
        one.push({1: 1, 2: 2})
        assert one.acknowledged() == 2
    if all_of_it:
        cluster.clear_table(COUNTERS)
    else:
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
    with Agent(cluster) as agent, Dialler(agent.port) as one:
        assert one.welcomed()
        wait_until(one.asked, "the agent requests a resync")
        lesson = define(7, table_bytes(COUNTERS))
        for number, key in enumerate((1, 2), 4):
            lesson += frame(Stick.TIMED_UPDATE, number.to_bytes(4) + (30_000).to_bytes(4) + key.to_bytes(4) + b"\1")
        one.send(lesson + FINISHED)
        assert one.next() == Control(CONFIRM)
        if not all_of_it:
            one.push({1: 1}, first=3)  # a client used the entry after it was cleared
        told: dict[int, int] = {}
        while told != {1: 0, 2: 0 if all_of_it else 2}:
            told |= one.taught()
        one.push({3: 3}, first=6)
        while one.acknowledged() != 6:
            pass
        assert {key[3] for key in cluster.tables[COUNTERS, ""]} == ({3} if all_of_it else {2, 3})


def test_an_entry_whose_server_has_not_answered_yet_is_not_written(agent: Agent, cluster: MemoryCluster) -> None:
    """HAProxy pushes such an entry when a client returns after its entry was cleared. Other load balancers may know the
    client's server."""
    servers = COUNTERS._replace(name="app", columns=(Column(TYPES[0]),))
    with connected(agent) as one:
        cluster.write(servers, {b"\0\0\0\1": b"\x02"})
        one.push({1: 0, 2: 0, 3: 1}, table=servers)
        while one.acknowledged() != 3:
            pass
        assert {key[3]: data for key, (data, _) in cluster.tables[servers, ""].items()} == {1: b"\x02", 3: b"\x01"}
        one.push({1: 0}, first=4, table=servers)
        assert one.acknowledged() == 4, "the update is acknowledged even if nothing is written"
