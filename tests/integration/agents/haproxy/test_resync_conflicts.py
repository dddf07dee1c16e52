"""Tests that an unsynchronized HAProxy does not overwrite the cluster's entries, and that the agent infers from a
HAProxy's entries whether it is synchronized."""

from __future__ import annotations

from typing import Final

import pytest

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.bounds import HANDS_OVER_S
from rocinante.agents.haproxy.entry_codec import layout_of
from rocinante.agents.haproxy.peer import Peer, Peers, Start
from rocinante.agents.haproxy.protocol import HeardTable, Pushed
from rocinante.agents.haproxy.resync_conflicts import (
    ANSWERS_S,
    CHOICES_CERTAIN,
    CHOICES_RELOADED,
    LATE_ANSWERS_S,
    Meeting,
    remembered,
)
from rocinante.agents.haproxy.tables import TableCopy
from rocinante.sticks import TYPES, Column, KeyType, StickTable, encode_data
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, Dialler
from tests.integration.agents.haproxy.processes import Agent, wait_until

STICKY: Final = StickTable("app", KeyType.INT, 4, 3_600_000, (Column(TYPES[2]), Column(TYPES[19])))
NOW_S: Final = 1_000.0
A, B = b"\0\0\0a", b"\0\0\0b"


def data(server: str, count: int = 0) -> bytes:
    return encode_data(STICKY, {"gpc0": count, "server_key": server})


@pytest.fixture
def copy() -> TableCopy:
    """Returns a replica in which both clients are assigned to s1."""
    made = TableCopy(STICKY)
    made.put([A, B], [data("s1", 7), data("s1", 7)], int(NOW_S * 1000), None)
    return made


def newcomer(copy: TableCopy, taught_s: float | None, start: Start = Start.EMPTY) -> Peer:
    """Creates a peer that was sent the table `synced_ago_s` seconds ago, or never if that is None."""
    peer = Peer("lb1", "1", start=start)
    if taught_s is not None:
        peer.seen[copy].since_s = NOW_S - taught_s
    return peer


def stays(peer: Peer, copy: TableCopy, entries: dict[bytes, bytes], *, is_told: bool = False) -> list[bytes]:
    return remembered(peer, copy, entries, () if is_told else entries, NOW_S)


def test_who_was_never_taught_changes_nothing_that_is_remembered(copy: TableCopy) -> None:
    new = b"\0\0\0n"
    guesses = {A: data("s2"), B: data("s1", 1), new: data("s3")}
    assert stays(newcomer(copy, None), copy, guesses) == [A, B]
    assert stays(Peer("lb1", "1"), copy, guesses) == [], "a synchronized peer may overwrite entries"


def test_what_has_ended_or_was_cleared_or_is_its_own_is_no_memory(copy: TableCopy) -> None:
    peer = newcomer(copy, None)
    copy.put([A], [data("s1")], 0, peer)
    copy.clear([B], 0)
    assert stays(peer, copy, {A: data("s2"), B: data("s2")}) == []
    old = TableCopy(STICKY)
    old.put([A], [data("s1")], int(NOW_S * 1000) - STICKY.expire_ms, None)
    assert stays(peer, old, {A: data("s2")}) == []


def test_an_entry_that_it_was_taught_and_pushed_back_stays_for_a_moment(copy: TableCopy) -> None:
    """The request started before the resync, so its response names the server that was chosen at that time."""
    for taught_s, kept in ((0.5, [A]), (ANSWERS_S + 1, [])):
        peer = newcomer(copy, taught_s)
        copy.put([A], [data("s1", 8)], int(NOW_S * 1000), peer)
        assert stays(peer, copy, {A: data("s2", 8)}, is_told=True) == kept


@pytest.mark.parametrize(
    ("start", "taught_s", "uses_it", "is_kept"),
    [
        (Start.EMPTY, 0.5, False, True),
        (Start.EMPTY, ANSWERS_S + 1, False, False),
        (Start.EMPTY, ANSWERS_S + 1, True, True),
        (Start.EMPTY, LATE_ANSWERS_S + 1, True, False),
        (Start.AFTER_ANOTHER, None, False, True),
        (Start.AFTER_ANOTHER, ANSWERS_S + 1, False, False),
        (Start.AFTER_ANOTHER, 0.5, True, True),
        (Start.UNKNOWN, 0.5, True, False),
    ],
)
def test_an_answer_from_before_the_lesson_changes_nothing(
    copy: TableCopy, start: Start, taught_s: float | None, *, uses_it: bool, is_kept: bool
) -> None:
    """A HAProxy that assigns the stored server to other clients shows that this server is up."""
    peer = newcomer(copy, taught_s, start)
    if uses_it:
        stays(peer, copy, {b"\0\0\0n": data("s1")})
    for _ in range(3):  # one push per concurrent request
        assert stays(peer, copy, {A: data("s2")}, is_told=True) == [A] * is_kept
    assert stays(peer, copy, {B: data("s1", 8)}, is_told=True) == [], "the peer continues from the counter that it was sent"


def test_while_another_process_still_hands_its_tables_over_nothing_that_is_remembered_changes(copy: TableCopy) -> None:
    """The protection applies even if this HAProxy wrote the current entry itself."""
    peer = newcomer(copy, ANSWERS_S + 1)
    copy.put([A], [data("s1", 8)], int(NOW_S * 1000), peer)
    assert stays(peer, copy, {A: data("s2"), B: data("s2")}, is_told=True) == []
    peer.is_learning = True
    assert stays(peer, copy, {A: data("s2"), B: data("s2")}, is_told=True) == [A, B]


def test_while_another_process_still_hands_its_tables_over_own_counters_do_not_fall() -> None:
    own, peer = TableCopy(STICKY, "lb1"), Peer("lb1", "1", start=Start.AFTER_ANOTHER)
    own.put([A, B], [data("s1", 7), data("s1", 7)], int(NOW_S * 1000), peer)
    peer.seen[own].since_s = NOW_S
    counts = {A: data("s1", 8), B: data("s1", 1)}
    assert stays(peer, own, counts) == []
    peer.is_learning = True
    assert stays(peer, own, counts) == [B]


@pytest.mark.parametrize(
    ("start", "certain"), [(Start.EMPTY, CHOICES_CERTAIN), (Start.AFTER_ANOTHER, CHOICES_RELOADED)]
)
def test_a_server_that_nobody_gets_any_more_is_gone(copy: TableCopy, start: Start, certain: int) -> None:
    peer = newcomer(copy, None, start)
    others = {number.to_bytes(4): data(f"s{2 + number % 3}") for number in range(certain)}
    assert stays(peer, copy, {A: data("s2")}) == [A]
    assert stays(peer, copy, others | {A: data("s2")}) == []


def test_each_connection_has_a_place_of_its_own() -> None:
    """A HAProxy with two `peers` sections opens two connections."""
    peers, one = Peers(), object()
    first, second = peers.get("lb1", "1"), peers.get("lb1", "1")
    assert first is second, "the first peer is not connected, so it is reused"
    first.connection = first  # type: ignore[assignment]
    second = peers.get("lb1", "1")
    second.connection = second  # type: ignore[assignment]
    assert first is not second
    assert peers.find(first.writer) is None, "the writer name is ambiguous"
    first.seen[one].change, second.seen[one].change = 5, 3
    first.connection = None
    assert peers.get("lb1", "1") is first
    first.connection = second.connection = None
    again = peers.get("lb1", "1")
    assert again not in (first, second)
    assert again.seen[one].change == 3, "the connection may belong to either peer"


def test_who_follows_another_process_is_known_by_it() -> None:
    peers = Peers()
    assert peers.get("lb1", "1").start is Start.UNKNOWN
    assert peers.get("lb1", "2").start is Start.AFTER_ANOTHER
    assert peers.get("lb1", "2", "elsewhere").start is Start.UNKNOWN, "another load balancer may have the same name"
    assert peers.get("lb10", "2").start is Start.UNKNOWN
    for each in ("1", "2"):
        peers.get("lb1", each).left_s = 10.0
    assert peers.get("lb1", "3", now_s=10.0 + HANDS_OVER_S + 1).start is Start.EMPTY, "HAProxy was restarted"
    assert peers.replace(peers.get("lb1", "2")).start is Start.EMPTY


@pytest.mark.parametrize(("gone_s", "start"), [(0.1, Start.AFTER_ANOTHER), (HANDS_OVER_S + 1, Start.EMPTY)])
def test_all_connections_of_a_process_follow_the_one_before_it(gone_s: float, start: Start) -> None:
    """A HAProxy with two `peers` sections opens two connections."""
    peers = Peers()
    peers.get("lb1", "1").left_s = 10.0
    first = peers.get("lb1", "2", now_s=10.0 + gone_s)
    peers.begin(first, first, 10.0 + gone_s)  # type: ignore[arg-type]
    second = peers.get("lb1", "2", now_s=10.0 + gone_s)
    assert second is not first
    assert first.start is second.start is start


def test_a_haproxy_may_have_restarted_until_the_agent_has_found_out_what_it_knows() -> None:
    """The first connection may close before the comparison because the agent stalled."""
    peers = Peers()
    for now_s in (0.0, 1.0):
        peer = peers.get("lb1", "1", now_s=now_s)
        peers.begin(peer, peer, now_s)  # type: ignore[arg-type]
        assert peer.may_have_restarted
        peer.connection, peer.left_s = None, now_s


def test_who_comes_long_after_a_process_that_fell_silent_was_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host crashed or the network failed, so the connection of the previous process was never closed."""
    monkeypatch.setattr(bounds, "LEFT_S", 0.0)
    monkeypatch.setattr(bounds, "HANDS_OVER_S", float("-inf"))
    cluster = MemoryCluster()
    with Agent(cluster, sums={COUNTERS.name: "everywhere"}) as agent, Dialler(agent.port) as before:
        assert before.welcomed()
        before.meet()
        before.push({1: 10})
        assert before.acknowledged() == 1
        assert before.taught() == {1: 10}, "the agent sends the sum"
        exchange = agent.agent._exchange
        assert exchange is not None
        silent_s = exchange.now_s()
        wait_until(lambda: exchange._ticked_s > silent_s, "the agent has noticed that the peer is idle")
        with Dialler(agent.port, number=2) as now:
            assert now.welcomed()
            now.meet()
            now.push({1: 3}, first=5)
            while now.acknowledged() != 5:
                pass
            assert cluster.tables[COUNTERS, "lb1"][b"\0\0\0\1"][0] == b"\x0a", "the count of the previous process is kept"


SERVED: Final = StickTable("app", KeyType.INT, 4, 60_000, (Column(TYPES[19]),))
NOW_MS: Final = 1_000_000


def met(
    answer: dict[int, tuple[str, int]], pushed_from: int | None = None, number: int = 1, safe: int | None = None
) -> Meeting:
    """Compares a HAProxy's full resync with a replica in which clients 0 to 9 are assigned to s1 and client n was last
    seen n seconds ago.

    `response` maps each client to its server and its age in milliseconds. `pushed_from` is the ID of the update that
    preceded the resync, and `number` is the ID of the last update in the resync."""
    copy = TableCopy(SERVED)
    keys = [number.to_bytes(4) for number in range(10)]
    copy.put(keys, [server("s1")] * 10, [NOW_MS - 1_000 * number for number in range(10)], None)
    entries = {number.to_bytes(4): server(name) for number, (name, _) in answer.items()}
    left_ms = {number.to_bytes(4): SERVED.expire_ms - age_ms for number, (_, age_ms) in answer.items()}
    meeting, table = Meeting(), HeardTable(1, SERVED, layout_of(SERVED), first=pushed_from)
    if pushed_from is not None:
        meeting.wait(Pushed(table, pushed_from), safe)
    table.first = min(number, 1)
    meeting.answers(table, 0.0)
    meeting.hear(copy, Pushed(table, number, entries, left_ms), NOW_MS)
    meeting.is_answered()
    return meeting


def server(name: str) -> bytes:
    return encode_data(SERVED, {"server_key": name})


def test_a_haproxy_that_was_connected_before_is_known_by_entries_that_both_have() -> None:
    moved = {1: ("s2", 100)}
    assert met({number: ("s1", 1_000 * number) for number in range(2, 10)} | moved).is_known
    assert met({2: ("s1", 2_000)} | moved).is_known, "a server may fail while no agent is running"
    assert met({2: ("s1", 2_700)} | moved).is_known, "a cluster with slow disks stores the entry slightly later"
    assert met({2: ("s1", 1_300)} | moved).is_known, "an entry appears younger after a reload has transferred it"


def test_a_haproxy_that_has_served_as_many_clients_as_the_cluster_knows_is_not_known() -> None:
    """HAProxy was restarted while no agent was running and chose servers on its own, sometimes the same ones by
    chance."""
    assert not met({number: (f"s{number % 3 + 1}", 100 * number + 300) for number in range(10)}).is_known
    assert not met({}).is_known


def test_only_what_the_cluster_does_not_have_is_held_and_what_others_wrote_since_does_not_count() -> None:
    meeting = met({1: ("s1", 1_000), 2: ("s2", 9_000), 3: ("s2", 100), 11: ("s3", 100)})
    assert [set(each.entries) for each in meeting.held] == [{b"\0\0\0\3", b"\0\0\0\x0b"}]
    assert [set(each) for each in meeting.behind.values()] == [{b"\0\0\0\2"}]


def test_what_haproxy_pushes_again_after_its_answer_is_not_written_twice() -> None:
    answer = {11: ("s3", 100)}
    assert not met(answer, pushed_from=1).held
    assert not met(answer, pushed_from=0xFFFF_FFFF).held, "update IDs wrap around"
    assert met(answer, pushed_from=2).held, "the previous agent had acknowledged the update"
    assert not met(answer, pushed_from=1).early


def test_what_the_process_before_a_reload_handed_over_counts() -> None:
    """HAProxy does not push these entries again, and offsets their update IDs by half the ID range."""
    assert met({11: ("s3", 100)}, pushed_from=4, number=0x8000_0003).held


def test_what_no_agent_has_acknowledged_does_not_show_that_a_haproxy_is_known() -> None:
    """The cluster's entry may have the same timestamp because the client used two load balancers concurrently."""
    answer = {2: ("s1", 2_000), 1: ("s2", 100)}
    assert not met(answer, pushed_from=1).is_known
    assert met(answer, pushed_from=2).is_known, "an agent had acknowledged the first update"


def test_what_haproxy_does_not_push_again_counts() -> None:
    """Later HAProxy versions number the entries of a full resync from 0."""
    meeting = met({11: ("s3", 100)}, pushed_from=1, number=0)
    assert meeting.held
    assert meeting.early


def test_a_haproxy_whose_updates_go_on_behind_those_that_are_safe_is_known() -> None:
    moved = {1: ("s2", 100), 2: ("s2", 200)}
    assert met(moved, pushed_from=8, safe=7).is_known
    assert met(moved, pushed_from=6, safe=7).is_known, "the last acknowledgements were lost"
    assert not met(moved, pushed_from=1, safe=7).is_known, "a new process starts at update ID 1"
