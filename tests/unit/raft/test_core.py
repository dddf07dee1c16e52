"""Tests for the contract between `Raft` and its caller: startup, errors, limits and the persist-before-send rule."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from rocinante.raft.core import Raft
from rocinante.raft.leader import Leader
from rocinante.raft.options import RaftOptions, RotationMode
from rocinante.raft.types import (
    Change,
    ChangeKind,
    Config,
    ConfigChange,
    Entry,
    EntryKind,
    FatalInconsistency,
    HardState,
    Message,
    MessageType,
    ProposalDropped,
    ReadNotPossible,
    Role,
    SnapshotMeta,
)

from .harness import Cluster, Node, check_persisted_before_send

THREE = SnapshotMeta(0, 0, Config(frozenset({1, 2, 3})))


def raft(**changes: Any) -> Raft:
    values: dict[str, Any] = {
        "hard_state": HardState(),
        "snapshot": THREE,
        "entries": (),
        "applied": 0,
        "random": Random(1),
        **changes,
    }
    options = values.pop("options", RaftOptions())
    return Raft(values.pop("node_id", 1), options, **values)


# --- startup


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"hard_state": HardState(1), "entries": (Entry(1, 2, EntryKind.NORMAL, b""),)}, "stored term is 1"),
        ({"hard_state": HardState(1, 0, 4)}, "stored entries were lost"),
        ({"applied": 3}, "stored entries were lost"),
    ],
)
def test_what_a_disk_cannot_hold(changes: dict[str, Any], why: str) -> None:
    with pytest.raises(FatalInconsistency, match=why):
        raft(**changes)


def test_an_id_of_nobody_is_refused() -> None:
    with pytest.raises(ValueError, match="node_id"):
        raft(node_id=0)


def test_changes_that_the_state_machine_holds_already_are_in_the_configuration() -> None:
    """`applied` may be ahead of the snapshot. Those entries are not returned again, so the core must read them
    itself."""
    cluster = Cluster([1])
    node = cluster.elect(1)
    node.raft.propose_change(ConfigChange((Change(ChangeKind.ADD_LEARNER, 2),)))
    cluster.turn(node)
    again = raft(
        hard_state=node.disk.hard_state, snapshot=node.disk.snapshot, entries=tuple(node.disk.entries), applied=2
    )
    assert again.config.learners == {2}
    assert not again.has_ready()


def test_a_leader_waits_for_its_own_disk_where_nothing_else_is_missing() -> None:
    """A completed write needs to wake the driver only if nothing else is outstanding. Otherwise the follower
    acknowledgments will wake it."""
    cluster = Cluster([1, 2, 3])
    leader = cluster.elect(1)
    leader.raft.propose(b"x")
    leader.process()
    seen = [leader.raft.awaits_disk]
    cluster.stabilize(only=[2])
    cluster.deliver([message.to for message in cluster.network.messages].index(1))
    seen.append(leader.raft.awaits_disk)
    leader.persist()
    seen.append(leader.raft.awaits_disk)
    assert seen == [False, True, False]
    assert leader.raft.log.commit == leader.raft.log.last_index
    assert Cluster([1]).elect(1).raft.awaits_disk, "a single node waits only for its own disk"


def test_a_leader_knows_who_still_needs_its_log() -> None:
    """A follower that is receiving a snapshot needs only the entries after it."""
    cluster = Cluster([1, 2, 3])
    leader = cluster.elect(1)
    assert leader.raft.behaviour.followed == 1
    cluster.network.isolate(3, [1, 2])
    for data in (b"a", b"b"):
        leader.raft.propose(data)
        cluster.stabilize([1, 2])
    assert leader.raft.behaviour.followed == 1, "node 3 was recently active"
    leader.compact()
    cluster.network.cut.clear()
    cluster.tick(1, only=[1])
    cluster.network.isolate(3, [1, 2])
    assert isinstance(leader.raft.behaviour, Leader)
    leader.raft.behaviour.replication.peers[3].become_snapshot(3)
    leader.raft.propose(b"c")
    cluster.stabilize([1, 2])
    assert leader.raft.behaviour.followed == 3
    assert cluster.nodes[2].raft.behaviour.followed == 4, "a follower retains no entries for peers"


# --- requests ---------------------------------------------------------------------------------------------------


def test_a_proposal_gets_the_place_where_it_is_applied() -> None:
    cluster = Cluster([1, 2, 3])
    leader = cluster.elect(1)
    places = [leader.raft.propose(b"%d" % number) for number in range(5)]
    cluster.stabilize()
    assert places == [(index, 1) for index in range(2, 7)]
    assert [(index, data) for (index, _), data in zip(places, (b"0", b"1", b"2", b"3", b"4"), strict=True)] == (
        cluster.nodes[3].machine.data
    )


def test_the_bytes_of_a_proposal_are_the_bytes_that_are_applied() -> None:
    cluster = Cluster([1, 2])
    leader = cluster.elect(1)
    data = b"never copied"
    leader.raft.propose(data)
    cluster.stabilize()
    assert all(node.machine.data[0][1] is data for node in cluster.nodes.values())


def test_pending_reads_are_bounded() -> None:
    cluster = Cluster([1, 2, 3], options=RaftOptions(max_pending_reads=2))
    leader = cluster.elect(1).raft
    leader.read_index(1)
    leader.read_index(2)
    with pytest.raises(ReadNotPossible, match="too many pending reads"):
        leader.read_index(3)
    cluster.stabilize()
    leader.read_index(3)
    assert sorted(read.context for read in cluster.nodes[1].reads) == [1, 2]


@pytest.mark.parametrize(
    ("voters", "term", "is_answered"), [(3, 1, True), (3, 0, False), (3, 2, False), (4, 1, False), (5, 1, False)]
)
def test_a_follower_that_asks_for_a_read_confirms_the_leader(voters: int, term: int, is_answered: bool) -> None:
    cluster = Cluster(range(1, voters + 1))
    leader = cluster.elect(1).raft
    cluster.stabilize()
    leader.read_index(7, follower=2, term=term)
    assert [read.context for read in leader.ready().reads] == [7] * is_answered


def test_an_idle_leader_sends_every_second_heartbeat() -> None:
    cluster = Cluster([1, 2, 3], options=RaftOptions(spare_heartbeats=True, heartbeat_ticks=2, election_ticks=20))
    leader = cluster.elect(1)
    cluster.stabilize()
    heartbeats: list[int] = []
    cluster.on_deliver = lambda message: (
        heartbeats.append(message.to) if message.type is MessageType.HEARTBEAT else None
    )

    def count(ticks: int) -> int:
        heartbeats.clear()
        for _ in range(ticks):
            cluster.tick(only=[1])
            cluster.stabilize()
        return len(heartbeats)

    assert count(100) == 2 * 25
    cluster.network.isolate(3, [1, 2])
    leader.raft.propose(b"missing at 3")
    cluster.stabilize()
    assert count(100) == 50  # only those to node 2; the ones to node 3 are dropped
    assert leader.raft.role is Role.LEADER


def test_a_peer_that_answers_is_here_at_every_moment() -> None:
    cluster = Cluster([1, 2, 3], options=RaftOptions(election_ticks=10))
    leader = cluster.elect(1).raft

    def here() -> dict[int, bool]:
        return {peer: status.is_here for peer, status in leader.status().peers.items()}

    cluster.stabilize()
    for _ in range(30):
        cluster.tick(only=[1])  # every tenth tick runs the quorum check
        assert here() == {2: True, 3: True}
        cluster.stabilize()


@pytest.mark.parametrize("seed", range(20))
def test_quiet_ticks_may_be_counted_together(seed: int) -> None:
    def state(node: Node) -> tuple[object, ...]:
        raft = node.raft
        return raft.status(), raft.elapsed, raft.silence, raft.quiet_ticks, raft.has_ready()

    one_by_one, together = (
        Cluster([1, 2, 3], options=RaftOptions(heartbeat_ticks=5, election_ticks=40), seed=seed) for _ in range(2)
    )
    for cluster in (one_by_one, together):
        cluster.elect(1)
        cluster.tick(seed)
    for _ in range(100):
        for node_id, node in one_by_one.nodes.items():
            other, quiet = together.nodes[node_id], node.raft.quiet_ticks
            for _ in range(quiet):
                node.raft.tick()
            other.raft.rest(quiet)
            assert state(node) == state(other)
            node.raft.tick()
            other.raft.tick()
            assert state(node) == state(other)
        for cluster in (one_by_one, together):
            cluster.stabilize()


def test_a_removed_leader_gives_its_reads_back() -> None:
    cluster = Cluster([1, 2, 3])
    leader = cluster.elect(1)
    leader.raft.propose_change(ConfigChange((Change(ChangeKind.REMOVE, 1),)))
    leader.raft.read_index(7)
    cluster.stabilize([1])
    cluster.network.messages = [m for m in cluster.network.messages if m.type is not MessageType.HEARTBEAT]
    cluster.stabilize()
    assert leader.raft.role is Role.FOLLOWER
    assert leader.failed_reads == [7]


# --- caller obligations


def test_what_was_not_made_cannot_be_persisted() -> None:
    node = raft(ready=True)
    with pytest.raises(FatalInconsistency, match="Ready 1"):
        node.persisted(1)
    number = node.ready().number
    node.persisted(number)
    node.persisted(number)  # idempotent


def test_one_acknowledgement_covers_all_writes_before_it() -> None:
    cluster = Cluster([1])
    node = cluster.elect(1).raft
    numbers = []
    for data in (b"a", b"b", b"c"):
        node.propose(data)
        numbers.append(node.ready().number)
    node.persisted(numbers[1])
    assert node.log.commit == 3
    node.persisted(numbers[2])
    assert node.log.commit == 4
    assert [entry.data for entry in node.ready().committed] == [b"a", b"b", b"c"]


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (MessageType.VOTE, {}),
        (MessageType.VOTE_RESPONSE, {}),
        (MessageType.APPEND_RESPONSE, {"log_index": 1}),
        (MessageType.APPEND, {}),
        (MessageType.HEARTBEAT, {}),
    ],
)
def test_the_harness_objects_to_what_is_sent_before_it_is_on_disk(kind: MessageType, fields: dict[str, Any]) -> None:
    node = Cluster([1, 2]).nodes[1]
    with pytest.raises(AssertionError, match=kind.name):
        check_persisted_before_send(node, Message(kind, 2, 1, 1, **fields))


# --- safety checks against invalid transitions


def test_only_a_candidate_becomes_leader() -> None:
    node = raft(ready=True)
    with pytest.raises(FatalInconsistency, match="a follower cannot become leader"):
        node.become_leader()
    assert node.role is Role.FOLLOWER


def test_a_term_never_falls() -> None:
    node = raft(ready=True, hard_state=HardState(term=7))
    with pytest.raises(FatalInconsistency, match="cannot decrease the term from 7 to 6"):
        node.become_follower(6, 0)
    assert node.term == 7


def test_a_node_that_is_not_ready_is_never_given_a_message() -> None:
    with pytest.raises(FatalInconsistency, match="while the node is not ready"):
        raft().behaviour.step(Message(MessageType.HEARTBEAT, 1, 2, 1))


def test_only_a_change_is_applied_as_one() -> None:
    cluster = Cluster([1])
    node = cluster.elect(1)
    node.raft.propose_change(ConfigChange((Change(ChangeKind.ADD_LEARNER, 2),)))
    node.process()
    node.persist()
    [entry] = node.raft.ready().committed
    with pytest.raises(FatalInconsistency, match="is not a membership change"):
        node.raft.apply_change(entry._replace(kind=EntryKind.NORMAL))


# --- timers and randomness


def test_election_timeouts_are_drawn_from_the_whole_range() -> None:
    node = raft(options=RaftOptions(election_ticks=10))
    seen = set()
    for _ in range(400):
        node.set_ready()
        seen.add(node.timeout)
        node.set_not_ready()
    assert seen == set(range(10, 20))


def turn_left(raft: Raft) -> int:
    assert isinstance(raft.behaviour, Leader)
    return raft.behaviour.rotation.turn_left


def test_turns_are_drawn_from_the_whole_range() -> None:
    options = RaftOptions(rotation=RotationMode.TRANSFER, rotation_min_ticks=5, rotation_max_ticks=9)
    seen = set()
    for seed in range(60):
        cluster = Cluster([1], options=options, seed=seed)
        seen.add(turn_left(cluster.elect(1).raft))
    assert seen == {5, 6, 7, 8, 9}


def test_other_options_are_adopted_at_run_time() -> None:
    cluster = Cluster([1, 2, 3], options=RaftOptions(election_ticks=10, heartbeat_ticks=2))
    leader, follower = cluster.elect(1).raft, cluster.nodes[2].raft
    assert turn_left(leader) == 0
    slower = RaftOptions(election_ticks=100, heartbeat_ticks=2)
    follower.adopt_options(slower)
    assert 100 <= follower.timeout < 200
    timeout = follower.timeout
    follower.adopt_options(slower)
    assert follower.timeout == timeout, "unchanged options must keep the randomized timeout"
    turns = RaftOptions(rotation=RotationMode.TRANSFER, rotation_min_ticks=5, rotation_max_ticks=9)
    leader.adopt_options(turns)
    left = turn_left(leader)
    assert 5 <= left <= 9
    leader.adopt_options(replace(turns, max_pending_reads=turns.max_pending_reads + 1))
    assert turn_left(leader) == left, "the current rotation interval must continue"
    leader.adopt_options(RaftOptions())
    assert turn_left(leader) == 0
    leader.tick()
    assert leader.role is Role.LEADER


@pytest.mark.parametrize("mode", [RotationMode.DELAY_HEARTBEATS, RotationMode.TRANSFER])
@pytest.mark.parametrize("size", [2, 3, 5])
def test_everybody_leads_in_the_course_of_time(mode: RotationMode, size: int) -> None:
    options = RaftOptions(rotation=mode, rotation_min_ticks=20, rotation_max_ticks=40, rotation_margin_ticks=3)
    cluster = Cluster(range(1, size + 1), options=options, seed=3)
    accepted = 0
    for _ in range(800):
        cluster.tick()
        leader = cluster.leader
        if leader is not None:
            try:
                leader.raft.propose(b"x")
            except ProposalDropped:
                continue
            accepted += 1
    assert set(cluster.oracle.leaders.values()) == set(cluster.nodes)
    assert accepted > 300
    assert len({node.machine.index for node in cluster.nodes.values()}) <= 2


def test_one_node_alone_does_not_rotate() -> None:
    options = RaftOptions(rotation=RotationMode.DELAY_HEARTBEATS, rotation_min_ticks=5, rotation_max_ticks=5)
    cluster = Cluster([1], options=options)
    leader = cluster.elect(1).raft
    for _ in range(100):
        cluster.tick()
        leader.propose(b"x")
    assert leader.term == 1


def test_answers_that_a_leader_need_not_look_at_now() -> None:
    """Once all entries are committed, further acknowledgments change nothing."""
    cluster = Cluster([1, 2, 3])
    follower, leader = cluster.nodes[2].raft, cluster.elect(1).raft
    assert leader.behaviour.settled == leader.log.last_index == leader.log.commit
    assert follower.behaviour.settled == 0
    leader.propose(b"x")
    assert leader.behaviour.settled == 0
    cluster.stabilize()
    assert leader.behaviour.settled == leader.log.last_index
    assert leader.behaviour.is_level
    assert not follower.behaviour.is_level
    leader.transfer(2)
    assert leader.behaviour.settled == 0
