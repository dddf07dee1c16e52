"""Tests of the updates that the agent sends to HAProxy, including uncommitted entries. If a HAProxy's write is
concurrent with an update sent to it, it must receive the final entry."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.bounds import EARLY_ENTRIES_MAX, RESYNC_MS
from rocinante.agents.haproxy.cluster import Change
from rocinante.agents.haproxy.peer import Peer
from rocinante.agents.haproxy.protocol import FINISHED, Pushed, Receiver, Stick, ack, define, frame
from rocinante.agents.haproxy.tables import TableCopy
from rocinante.agents.haproxy.update_sender import Teacher
from rocinante.client import EventKind
from rocinante.sticks import table_bytes
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, Dialler, connected
from tests.integration.agents.haproxy.processes import Agent, wait_until

A, B, C = b"\0\0\0a", b"\0\0\0b", b"\0\0\0c"
ALL = {A: b"\2", B: b"\2", C: b"\2"}


def test_what_was_not_told_yet_crosses_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "TEACH_ENTRIES", 1)
    copy, peer = TableCopy(COUNTERS), Peer("lb1", "1")
    teacher = Teacher(peer, timed=True)
    copy.put([A, B], [b"\1", b"\1"], 0, None)
    copy.put([C], [b"\1"], 0, peer)
    assert teacher.crossed(copy, ALL) == {A, B}, "nothing has been sent yet"
    assert teacher.next([copy], 0)
    teacher.acknowledged(1, 1, 0.0)
    assert teacher.crossed(copy, ALL) == {B}, "the second entry has not been sent yet"
    while teacher.next([copy], 0):
        pass
    assert teacher.crossed(copy, ALL) == {B}, "the second entry is in flight"
    teacher.acknowledged(1, 2, 0.0)
    assert teacher.crossed(copy, ALL) == set()


def test_an_entry_that_lives_for_months_is_taught() -> None:
    copy = TableCopy(COUNTERS._replace(expire_ms=2**40))
    copy.put([A], [b"\1"], 0, None)
    assert bytes(4).replace(b"\0", b"\xff") + A in Teacher(Peer("lb1", "1"), timed=True).next([copy], 0)


def test_a_long_lesson_ends_in_time_and_the_rest_follows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise HAProxy would close the connection and request another full resync."""
    monkeypatch.setattr(bounds, "TEACH_ENTRIES", 1)
    copy, peer = TableCopy(COUNTERS), Peer("lb1", "1")
    copy.put([A, B, C], [b"\1", b"\1", b"\1"], 0, None)
    teacher = Teacher(peer, timed=True)
    teacher.teach_all(peer, is_asked=True)
    assert A in teacher.next([copy], 0)
    assert teacher.next([copy], RESYNC_MS + 1) == FINISHED
    assert not teacher.confirmed(0.0), "entries remain to be sent"
    assert not peer.seen[copy].change
    assert B in teacher.next([copy], RESYNC_MS + 1)
    assert C in teacher.next([copy], RESYNC_MS + 1)
    assert not teacher.next([copy], RESYNC_MS + 1)
    assert teacher.crossed(copy, ALL) == {B, C}
    teacher.acknowledged(1, 3, 0.0)
    assert peer.seen[copy].change == copy.change


def test_each_update_says_its_number_and_what_it_wrote_against_the_cluster_is_told_again() -> None:
    copy, peer = TableCopy(COUNTERS), Peer("lb1", "1")
    copy.put([A, B], [b"\1", b"\1"], 0, None)
    teacher = Teacher(peer, timed=True)
    said = teacher.next([copy], 0)
    for number, key in ((1, A), (2, B)):
        assert frame(Stick.TIMED_UPDATE, number.to_bytes(4) + COUNTERS.expire_ms.to_bytes(4) + key + b"\1") in said
    assert not teacher.next([copy], 0)
    teacher.tell_again(copy, [B])
    _, again = Receiver().feed(define(1, table_bytes(COUNTERS)) + teacher.next([copy], 0))
    assert isinstance(again, Pushed)
    assert again.entries == {B: b"\1"}


def test_an_entry_of_its_own_that_it_lost_is_taught_again() -> None:
    """A previous process of this HAProxy may have transferred an older state after the write."""
    copy, peer = TableCopy(COUNTERS), Peer("lb1", "1")
    teacher = Teacher(peer, timed=True)
    copy.put([A], [b"\1"], 0, peer)
    assert not teacher.next([copy], 0), "the peer already has its own entry"
    teacher.tell_again(copy, [A])
    assert A + b"\1" in teacher.next([copy], 0)
    copy.put([A], [b"\2"], 0, peer)
    assert not teacher.next([copy], 0)


SEEN = 7
"""The latest stamp that the writers have seen."""


def tell(cluster: MemoryCluster, *entries: tuple[int, int], seen: int = SEEN, **others: str) -> None:
    """Publishes (key, counter) pairs as uncommitted writes of another agent."""
    keys, data = [key.to_bytes(4) for key, _ in entries], [bytes((counter,)) for _, counter in entries]
    cluster.tell(Change(EventKind.PUT, COUNTERS, "", keys, data, stamp=seen, is_early=True, **others))


@pytest.fixture
def one(agent: Agent, cluster: MemoryCluster) -> Iterator[Dialler]:
    """Returns a fake HAProxy that has received and acknowledged one entry."""
    with connected(agent) as one:
        cluster.write(COUNTERS, {b"\0\0\0\1": b"\x01"})
        assert one.taught() == {1: 1}
        one.send(ack(1, 1))
        yield one


def test_an_entry_is_taught_before_it_is_committed_and_not_once_more(one: Dialler, cluster: MemoryCluster) -> None:
    tell(cluster, (1, 2), (2, 2))
    assert one.taught() == {1: 2, 2: 2}
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x02", b"\0\0\0\2": b"\x02", b"\0\0\0\3": b"\x03"})
    assert one.taught() == {3: 3}


def test_the_commit_has_the_last_word(one: Dialler, cluster: MemoryCluster) -> None:
    tell(cluster, (1, 2))
    assert one.taught() == {1: 2}
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x05"})
    assert one.taught() == {1: 5}
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x02"})
    assert one.taught() == {1: 2}


def test_a_haproxy_whose_own_write_crossed_an_early_one_is_taught_the_result(
    one: Dialler, cluster: MemoryCluster
) -> None:
    tell(cluster, (1, 2))
    assert one.taught() == {1: 2}
    one.push({1: 9})
    assert one.taught() == {1: 9}, "HAProxy had overwritten its own state with the uncommitted entry"
    cluster.write(COUNTERS, {b"\0\0\0\1": b"\x02"})
    assert one.taught() == {1: 2}


def test_an_entry_that_a_haproxy_is_writing_itself_is_left_to_the_cluster(
    agent: Agent, one: Dialler, cluster: MemoryCluster
) -> None:
    cluster.holds.clear()
    one.push({1: 9})
    wait_until(lambda: agent.figures.waiting == 1, "the write is in flight")
    tell(cluster, (1, 2), (2, 2))
    assert one.taught() == {2: 2}
    cluster.holds.set()
    assert one.acknowledged() == 1


@pytest.mark.parametrize("all_of_it", [False, True], ids=["key", "table"])
def test_a_writer_that_did_not_know_of_a_clear_brings_nothing_back(
    one: Dialler, cluster: MemoryCluster, *, all_of_it: bool
) -> None:
    cluster.tell(Change(EventKind.DELETE, COUNTERS, keys=[] if all_of_it else [b"\0\0\0\1"], stamp=SEEN + 1))
    assert one.taught() == {1: 0}
    tell(cluster, (1, 2))
    tell(cluster, (1, 3), seen=SEEN + 1)
    assert one.taught() == {1: 3}


def test_a_clear_of_the_table_removes_what_was_taught_early(one: Dialler, cluster: MemoryCluster) -> None:
    tell(cluster, (2, 2))
    assert one.taught() == {2: 2}
    cluster.tell(Change(EventKind.DELETE, COUNTERS, stamp=SEEN + 1))
    assert one.taught() == {1: 0, 2: 0}


def test_an_entry_that_is_never_committed_is_forgotten(
    one: Dialler, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rocinante.agents.haproxy.bounds.EARLY_MS", 10)
    tell(cluster, (1, 2), (2, 2))
    assert one.taught() == {1: 2, 2: 2}
    assert one.taught() == {1: 1, 2: 0}


def test_haproxys_of_one_agent_learn_from_each_other_at_once(agent: Agent, cluster: MemoryCluster) -> None:
    with connected(agent) as one, connected(agent, "lb2") as two:
        one.push({1: 1})
        assert one.acknowledged() == 1
        assert two.taught() == {1: 1}
        cluster.holds.clear()
        one.push({1: 2}, first=2)
        assert two.taught() == {1: 2}
        assert one.says_nothing(), "the update is not committed yet"
        cluster.holds.set()
        assert one.acknowledged() == 2
        assert two.says_nothing(), "the peer already has the entry"


def test_many_entries_are_taught_once_they_are_committed(agent: Agent, cluster: MemoryCluster) -> None:
    with connected(agent) as one, connected(agent, "lb2") as two:
        one.push({1: 1})
        assert two.taught() == {1: 1}
        assert one.acknowledged() == 1
        cluster.holds.clear()
        one.push(dict.fromkeys(range(1, EARLY_ENTRIES_MAX + 2), 2), first=2)
        assert two.says_nothing()
        cluster.holds.set()
        assert len(two.taught()) == EARLY_ENTRIES_MAX + 1


def test_an_entry_that_is_cleared_once_more_while_it_is_written_is_known_to_all(
    agent: Agent, cluster: MemoryCluster
) -> None:
    """The cluster orders the clear first, so the write takes effect."""
    with connected(agent) as one, connected(agent, "lb2") as two:
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
        for each in (one, two):
            assert each.taught() == {1: 0}
            each.send(ack(1, 1))
        cluster.holds.clear()
        one.push({1: 20})
        assert two.taught() == {1: 20}
        cluster.write(COUNTERS, {b"\0\0\0\1": None})
        assert one.taught() == two.taught() == {1: 0}
        cluster.holds.set()
        assert one.taught() == two.taught() == {1: 20}
