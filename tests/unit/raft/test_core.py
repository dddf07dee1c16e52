"""Tests for the contract between `Raft` and its caller: startup, errors, limits and the persist-before-send rule."""

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from rocinante.raft.core import Raft
from rocinante.raft.leader import LeaderState
from rocinante.raft.options import LeaderRotationPolicy, RaftOptions
from rocinante.raft.types import (
    ConfigChange,
    ConfigChangeKind,
    ConfigTransition,
    EntryKind,
    FatalInconsistency,
    HardState,
    MembershipConfig,
    Message,
    MessageType,
    ProposalDropped,
    RaftEntry,
    RaftRole,
    ReadNotPossible,
    SingleConfigChange,
    SnapshotMeta,
)

from .harness import InMemoryCluster, InMemoryNode, check_persisted_before_send

THREE_VOTER_SNAPSHOT = SnapshotMeta(0, 0, MembershipConfig(frozenset({1, 2, 3})))


def make_raft(**overrides: Any) -> Raft:
    values: dict[str, Any] = {
        "hard_state": HardState(),
        "snapshot": THREE_VOTER_SNAPSHOT,
        "entries": (),
        "applied": 0,
        "random": Random(1),
        **overrides,
    }
    options = values.pop("options", RaftOptions())
    return Raft(values.pop("node_id", 1), options, **values)


# --- startup


@pytest.mark.parametrize(
    ("overrides", "pattern"),
    [
        ({"hard_state": HardState(1), "entries": (RaftEntry(1, 2, EntryKind.NORMAL, b""),)}, "stored term is 1"),
        ({"hard_state": HardState(1, 0, 4)}, "stored entries were lost"),
        ({"applied": 3}, "stored entries were lost"),
    ],
)
def test_inconsistent_stored_state_is_fatal(overrides: dict[str, Any], pattern: str) -> None:
    with pytest.raises(FatalInconsistency, match=pattern):
        make_raft(**overrides)


def test_zero_node_id_is_rejected() -> None:
    with pytest.raises(ValueError, match="node_id"):
        make_raft(node_id=0)


def test_restart_restores_already_applied_membership_changes() -> None:
    """`applied` may be ahead of the snapshot. Those entries are not returned again, so the core must read them
    itself."""
    cluster = InMemoryCluster([1])
    node = cluster.elect(1)
    node.raft.propose_config_change(ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 2),)))
    cluster.run_until_idle(node)
    restarted = make_raft(
        hard_state=node.disk.hard_state, snapshot=node.disk.snapshot, entries=tuple(node.disk.entries), applied=2
    )
    assert restarted.config.learners == {2}
    assert not restarted.has_ready()


def test_leader_reports_commit_blocked_on_disk_only_after_quorum_acks() -> None:
    """A completed write needs to wake the driver only if nothing else is outstanding. Otherwise the follower
    acknowledgments will wake it."""
    cluster = InMemoryCluster([1, 2, 3])
    leader = cluster.elect(1)
    leader.raft.propose(b"x")
    leader.process()
    observed = [leader.raft.commit_waits_for_disk]
    cluster.stabilize(only=[2])
    cluster.deliver([message.to for message in cluster.network.messages].index(1))
    observed.append(leader.raft.commit_waits_for_disk)
    leader.persist()
    observed.append(leader.raft.commit_waits_for_disk)
    assert observed == [False, True, False]
    assert leader.raft.log.commit == leader.raft.log.last_index
    assert InMemoryCluster([1]).elect(1).raft.commit_waits_for_disk, "a single node waits only for its own disk"


def test_compactable_index_tracks_active_followers() -> None:
    """A follower that is receiving a snapshot needs only the entries after it."""
    cluster = InMemoryCluster([1, 2, 3])
    leader = cluster.elect(1)
    assert leader.raft.role_state.compactable_index == 1
    cluster.network.isolate(3, [1, 2])
    for data in (b"a", b"b"):
        leader.raft.propose(data)
        cluster.stabilize([1, 2])
    assert leader.raft.role_state.compactable_index == 1, "node 3 was recently active"
    leader.compact()
    cluster.network.blocked_links.clear()
    cluster.tick(1, only=[1])
    cluster.network.isolate(3, [1, 2])
    assert isinstance(leader.raft.role_state, LeaderState)
    leader.raft.role_state.replication.peers[3].become_snapshot(3)
    leader.raft.propose(b"c")
    cluster.stabilize([1, 2])
    assert leader.raft.role_state.compactable_index == 3
    assert cluster.nodes[2].raft.role_state.compactable_index == 4, "a follower retains no entries for peers"


# --- requests ---------------------------------------------------------------------------------------------------


def test_propose_returns_index_and_term() -> None:
    cluster = InMemoryCluster([1, 2, 3])
    leader = cluster.elect(1)
    positions = [leader.raft.propose(b"%d" % number) for number in range(5)]
    cluster.stabilize()
    assert positions == [(index, 1) for index in range(2, 7)]
    assert [(index, data) for (index, _), data in zip(positions, (b"0", b"1", b"2", b"3", b"4"), strict=True)] == (
        cluster.nodes[3].machine.data
    )


def test_proposal_data_is_not_copied() -> None:
    cluster = InMemoryCluster([1, 2])
    leader = cluster.elect(1)
    data = b"never copied"
    leader.raft.propose(data)
    cluster.stabilize()
    assert all(node.machine.data[0][1] is data for node in cluster.nodes.values())


def test_pending_reads_are_limited() -> None:
    cluster = InMemoryCluster([1, 2, 3], options=RaftOptions(max_pending_reads=2))
    leader = cluster.elect(1).raft
    leader.read_index(1)
    leader.read_index(2)
    with pytest.raises(ReadNotPossible, match="too many pending reads"):
        leader.read_index(3)
    cluster.stabilize()
    leader.read_index(3)
    assert sorted(read.context for read in cluster.nodes[1].reads) == [1, 2]


@pytest.mark.parametrize(
    ("voters", "term", "is_confirmed"), [(3, 1, True), (3, 0, False), (3, 2, False), (4, 1, False), (5, 1, False)]
)
def test_follower_read_request_confirms_leadership(voters: int, term: int, is_confirmed: bool) -> None:
    cluster = InMemoryCluster(range(1, voters + 1))
    leader = cluster.elect(1).raft
    cluster.stabilize()
    leader.read_index(7, follower=2, term=term)
    assert [read.context for read in leader.ready().reads] == [7] * is_confirmed


def test_idle_leader_halves_heartbeat_rate() -> None:
    cluster = InMemoryCluster(
        [1, 2, 3], options=RaftOptions(spare_heartbeats=True, heartbeat_ticks=2, election_ticks=20)
    )
    leader = cluster.elect(1)
    cluster.stabilize()
    heartbeats: list[int] = []
    cluster.on_deliver = lambda message: (
        heartbeats.append(message.to) if message.type is MessageType.HEARTBEAT else None
    )

    def count_heartbeats(ticks: int) -> int:
        heartbeats.clear()
        for _ in range(ticks):
            cluster.tick(only=[1])
            cluster.stabilize()
        return len(heartbeats)

    assert count_heartbeats(100) == 2 * 25
    cluster.network.isolate(3, [1, 2])
    leader.raft.propose(b"missing at 3")
    cluster.stabilize()
    assert count_heartbeats(100) == 50  # only those to node 2; the ones to node 3 are dropped
    assert leader.raft.role is RaftRole.LEADER


def test_responsive_peer_stays_active_across_quorum_checks() -> None:
    cluster = InMemoryCluster([1, 2, 3], options=RaftOptions(election_ticks=10))
    leader = cluster.elect(1).raft

    def active_peers() -> dict[int, bool]:
        return {peer: status.is_active for peer, status in leader.status().peers.items()}

    cluster.stabilize()
    for _ in range(30):
        cluster.tick(only=[1])  # every tenth tick runs the quorum check
        assert active_peers() == {2: True, 3: True}
        cluster.stabilize()


def test_leader_without_peers_sleeps_through_its_heartbeats() -> None:
    cluster = InMemoryCluster([1], options=RaftOptions(heartbeat_ticks=5, election_ticks=40))
    cluster.elect(1)
    idle_ticks = []
    for _ in range(80):
        cluster.tick(1)
        idle_ticks.append(cluster.nodes[1].raft.idle_ticks)
    assert max(idle_ticks) == 39


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_batched_idle_ticks_match_single_ticks(seed: int) -> None:
    def state(node: InMemoryNode) -> tuple[object, ...]:
        raft = node.raft
        return raft.status(), raft.election_elapsed, raft.ticks_since_leader, raft.idle_ticks, raft.has_ready()

    stepped, batched = (
        InMemoryCluster([1, 2, 3], options=RaftOptions(heartbeat_ticks=5, election_ticks=40), seed=seed)
        for _ in range(2)
    )
    for cluster in (stepped, batched):
        cluster.elect(1)
        cluster.tick(seed)
    for _ in range(100):
        for node_id, node in stepped.nodes.items():
            other, idle_ticks = batched.nodes[node_id], node.raft.idle_ticks
            for _ in range(idle_ticks):
                node.raft.tick()
            other.raft.advance_idle_ticks(idle_ticks)
            assert state(node) == state(other)
            node.raft.tick()
            other.raft.tick()
            assert state(node) == state(other)
        for cluster in (stepped, batched):
            cluster.stabilize()


def test_removed_leader_fails_pending_reads() -> None:
    cluster = InMemoryCluster([1, 2, 3])
    leader = cluster.elect(1)
    leader.raft.propose_config_change(ConfigChange((SingleConfigChange(ConfigChangeKind.REMOVE, 1),)))
    leader.raft.read_index(7)
    cluster.stabilize([1])
    cluster.network.messages = [m for m in cluster.network.messages if m.type is not MessageType.HEARTBEAT]
    cluster.stabilize()
    assert leader.raft.role is RaftRole.FOLLOWER
    assert leader.failed_reads == [7]


# --- caller obligations


def test_persisting_unknown_ready_is_fatal() -> None:
    node = make_raft(ready=True)
    with pytest.raises(FatalInconsistency, match="Ready 1"):
        node.report_persisted(1)
    number = node.ready().number
    node.report_persisted(number)
    node.report_persisted(number)  # idempotent


def test_reporting_write_as_persisted_also_covers_earlier_writes() -> None:
    cluster = InMemoryCluster([1])
    node = cluster.elect(1).raft
    numbers = []
    for data in (b"a", b"b", b"c"):
        node.propose(data)
        numbers.append(node.ready().number)
    node.report_persisted(numbers[1])
    assert node.log.commit == 3
    node.report_persisted(numbers[2])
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
def test_harness_detects_send_before_persist(kind: MessageType, fields: dict[str, Any]) -> None:
    node = InMemoryCluster([1, 2]).nodes[1]
    with pytest.raises(AssertionError, match=kind.name):
        check_persisted_before_send(node, Message(kind, 2, 1, 1, **fields))


# --- safety checks against invalid transitions


def test_follower_cannot_become_leader_directly() -> None:
    node = make_raft(ready=True)
    with pytest.raises(FatalInconsistency, match="a follower cannot become leader"):
        node.become_leader()
    assert node.role is RaftRole.FOLLOWER


def test_term_never_decreases() -> None:
    node = make_raft(ready=True, hard_state=HardState(term=7))
    with pytest.raises(FatalInconsistency, match="cannot decrease the term from 7 to 6"):
        node.become_follower(6, 0)
    assert node.term == 7


def test_stepping_message_before_node_is_ready_is_fatal() -> None:
    with pytest.raises(FatalInconsistency, match="while the node is not ready"):
        make_raft().role_state.step(Message(MessageType.HEARTBEAT, 1, 2, 1))


def test_apply_change_rejects_normal_entry() -> None:
    cluster = InMemoryCluster([1])
    node = cluster.elect(1)
    node.raft.propose_config_change(ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 2),)))
    node.process()
    node.persist()
    [entry] = node.raft.ready().committed
    with pytest.raises(FatalInconsistency, match="is not a membership change"):
        node.raft.apply_config_change(entry._replace(kind=EntryKind.NORMAL))


# --- timers and randomness


def test_election_timeouts_cover_full_range() -> None:
    node = make_raft(options=RaftOptions(election_ticks=10))
    seen = set()
    for _ in range(400):
        node.set_ready()
        seen.add(node.election_timeout_ticks)
        node.set_not_ready()
    assert seen == set(range(10, 20))


def get_rotation_ticks(raft: Raft) -> int:
    assert isinstance(raft.role_state, LeaderState)
    return raft.role_state.rotation.ticks_until_rotation


def test_random_leader_rotation_intervals_cover_configured_range() -> None:
    options = RaftOptions(rotation=LeaderRotationPolicy.TRANSFER, rotation_min_ticks=5, rotation_max_ticks=9)
    seen = set()
    for seed in range(60):
        cluster = InMemoryCluster([1], options=options, seed=seed)
        seen.add(get_rotation_ticks(cluster.elect(1).raft))
    assert seen == {5, 6, 7, 8, 9}


def test_options_are_updated_at_runtime() -> None:
    cluster = InMemoryCluster([1, 2, 3], options=RaftOptions(election_ticks=10, heartbeat_ticks=2))
    leader, follower = cluster.elect(1).raft, cluster.nodes[2].raft
    assert get_rotation_ticks(leader) == 0
    slower = RaftOptions(election_ticks=100, heartbeat_ticks=2)
    follower.update_options(slower)
    assert 100 <= follower.election_timeout_ticks < 200
    timeout = follower.election_timeout_ticks
    follower.update_options(slower)
    assert follower.election_timeout_ticks == timeout, "unchanged options must keep the randomized timeout"
    rotating = RaftOptions(rotation=LeaderRotationPolicy.TRANSFER, rotation_min_ticks=5, rotation_max_ticks=9)
    leader.update_options(rotating)
    remaining = get_rotation_ticks(leader)
    assert 5 <= remaining <= 9
    leader.update_options(replace(rotating, max_pending_reads=rotating.max_pending_reads + 1))
    assert get_rotation_ticks(leader) == remaining, "the current rotation interval must continue"
    leader.update_options(RaftOptions())
    assert get_rotation_ticks(leader) == 0
    leader.tick()
    assert leader.role is RaftRole.LEADER


@pytest.mark.slow
@pytest.mark.parametrize("mode", [LeaderRotationPolicy.DELAY_HEARTBEATS, LeaderRotationPolicy.TRANSFER])
@pytest.mark.parametrize("size", [2, 3, 5])
def test_rotation_makes_every_node_leader(mode: LeaderRotationPolicy, size: int) -> None:
    options = RaftOptions(rotation=mode, rotation_min_ticks=20, rotation_max_ticks=40, rotation_margin_ticks=3)
    cluster = InMemoryCluster(range(1, size + 1), options=options, seed=3)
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


def test_single_node_does_not_rotate_leadership() -> None:
    options = RaftOptions(rotation=LeaderRotationPolicy.DELAY_HEARTBEATS, rotation_min_ticks=5, rotation_max_ticks=5)
    cluster = InMemoryCluster([1], options=options)
    leader = cluster.elect(1).raft
    for _ in range(100):
        cluster.tick()
        leader.propose(b"x")
    assert leader.term == 1


def test_leader_may_defer_ack_processing_once_all_entries_are_committed() -> None:
    """Once all entries are committed, further acknowledgments change nothing."""
    cluster = InMemoryCluster([1, 2, 3])
    follower, leader = cluster.nodes[2].raft, cluster.elect(1).raft
    assert leader.role_state.deferrable_ack_index == leader.log.last_index == leader.log.commit
    assert follower.role_state.deferrable_ack_index == 0
    leader.propose(b"x")
    assert leader.role_state.deferrable_ack_index == 0
    cluster.stabilize()
    assert leader.role_state.deferrable_ack_index == leader.log.last_index
    assert leader.role_state.all_caught_up
    assert not follower.role_state.all_caught_up
    leader.transfer_leadership(2)
    assert leader.role_state.deferrable_ack_index == 0


# --- queries and hints for the caller


def create_deferring_cluster() -> InMemoryCluster:
    """Returns a cluster whose leader, node 1, sends new entries only to a quorum at first."""
    options = RaftOptions(
        election_ticks=10, heartbeat_ticks=1, lazy_commit=True, max_late_bytes=1000, frugal_reads=True
    )
    cluster = InMemoryCluster((1, 2, 3), options=options)
    cluster.elect(1)
    cluster.tick(2)
    return cluster


def test_only_leader_reports_start_of_its_term() -> None:
    assert [node.raft.term_start_index for node in create_deferring_cluster().nodes.values()] == [1, 0, 0]


def test_pre_candidate_is_publicly_a_candidate_and_persists_nothing() -> None:
    raft = make_raft(ready=True)
    raft.campaign()
    assert (raft.role, raft.role.public_name) == (RaftRole.PRE_CANDIDATE, "candidate")
    assert not raft.ready().must_persist
    assert not raft.commit_waits_for_disk


def test_replication_hints_are_ignored_on_follower_and_for_unknown_peer() -> None:
    cluster = create_deferring_cluster()
    follower = cluster.nodes[2].raft
    follower.replicate_to_all(suspend_deferral=True)
    follower.set_commit_subscription(3, True)
    follower.report_disk_progress()
    cluster.nodes[1].raft.set_commit_subscription(9, True)
    assert not follower.role_state.has_deferred_peers
    assert not any(node.raft.has_ready() for node in cluster.nodes.values())


def test_follower_commit_waits_for_disk_once_leader_has_persisted() -> None:
    follower = create_deferring_cluster().nodes[2].raft
    entry = RaftEntry(2, 1, EntryKind.NORMAL, b"x")
    follower.step(Message(MessageType.APPEND, 2, 1, 1, log_index=1, log_term=1, entries=(entry,)))
    assert not follower.commit_waits_for_disk
    follower.step(Message(MessageType.APPEND_RESPONSE, 2, 1, 1, log_index=2))
    assert follower.commit_waits_for_disk


@pytest.mark.parametrize("suspend", [False, True])
def test_replicate_to_all_affects_later_entries_only_on_request(suspend: bool) -> None:
    leader = create_deferring_cluster().nodes[1].raft
    leader.propose(b"first")
    leader.replicate_to_all(suspend_deferral=suspend)
    assert len(leader.ready().messages) == 2
    leader.propose(b"second")
    assert len(leader.ready().messages) == (2 if suspend else 1)


def test_joint_configuration_defers_no_peer() -> None:
    cluster = create_deferring_cluster()
    leader = cluster.nodes[1].raft
    removal = SingleConfigChange(ConfigChangeKind.REMOVE, 3)
    leader.propose_config_change(ConfigChange((removal,), ConfigTransition.JOINT_EXPLICIT))
    cluster.tick(2)
    leader.propose(b"x")
    assert {message.to for message in leader.ready().messages if message.entries} == {2, 3}


def test_read_quorum_includes_lagging_peer_if_too_few_are_current() -> None:
    cluster = InMemoryCluster(range(1, 6), options=RaftOptions(frugal_reads=True))
    leader = cluster.elect(1).raft
    leader.propose(b"x")
    leader.ready()
    for peer in (3, 4, 5):
        leader.report_unreachable(peer)
    leader.read_index(7)
    assert len([message for message in leader.ready().messages if message.type is MessageType.HEARTBEAT]) == 2


def test_applying_an_unreleased_entry_is_fatal() -> None:
    with pytest.raises(FatalInconsistency, match="only released up to index 0"):
        make_raft().applied_to(1)


def test_reading_evicted_entries_without_a_reader_is_fatal() -> None:
    cluster = create_deferring_cluster()
    leader = cluster.nodes[1].raft
    for _ in range(3):
        leader.propose(bytes(100))
    cluster.stabilize()
    leader.log.evict_data(0)
    with pytest.raises(FatalInconsistency, match="no disk reader is configured"):
        leader.log.slice(2, 4, 1000)
