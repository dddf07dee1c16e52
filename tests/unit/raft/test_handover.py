"""Tests that an impaired leader hands over, and that impairments never leave a cluster without a stable leader."""

from itertools import product
from typing import Final

import pytest

from rocinante.raft.handover import RETRY_ELECTION_TIMEOUTS
from rocinante.raft.options import LeaderRotationPolicy, RaftOptions
from rocinante.raft.types import Impairment, Message, MessageType
from tests.unit.raft.harness import InMemoryCluster

HEALTHY, NO_CLIENTS, NO_WRITES, NO_DELETES = Impairment
ELECTION_TICKS: Final = 10


def create_cluster(*levels: Impairment, seed: int = 0, options: RaftOptions | None = None) -> InMemoryCluster:
    """Returns a cluster that node 1 leads in term 1, with one node for each impairment."""
    cluster = InMemoryCluster(range(1, len(levels) + 1), seed=seed, options=options)
    cluster.elect(1)
    impair(cluster, *levels)
    return cluster


def impair(cluster: InMemoryCluster, *levels: Impairment) -> None:
    for node in cluster.nodes.values():
        node.raft.impairment = levels[node.id - 1]
        node.raft.peer_impairments = dict(enumerate(levels, 1))


def list_leaders(cluster: InMemoryCluster) -> list[int]:
    return list(cluster.oracle.leaders.values())


@pytest.mark.parametrize("levels", list(product(Impairment, repeat=3)))
def test_leadership_moves_at_most_once_to_least_impaired_node(levels: tuple[Impairment, ...]) -> None:
    cluster = create_cluster(*levels)
    cluster.tick(5 * ELECTION_TICKS)
    assert cluster.leader is not None
    is_disk_needed = NO_WRITES <= levels[0] <= max(levels[1:])
    expected = levels[0] if is_disk_needed else min(levels)
    assert cluster.leader.raft.impairment == expected
    assert cluster.leader.raft.term == (1 if levels[0] == expected else 2)


@pytest.mark.parametrize(
    ("levels", "down", "needed"),
    [
        ((HEALTHY, HEALTHY, HEALTHY), (2,), {}),
        ((HEALTHY, HEALTHY, NO_WRITES), (), {}),
        ((HEALTHY, HEALTHY, NO_WRITES), (2,), {3: NO_WRITES}),
        ((NO_WRITES, HEALTHY, HEALTHY), (3,), {1: NO_WRITES}),
        ((HEALTHY, NO_WRITES, NO_DELETES), (), {2: NO_WRITES}),
        ((HEALTHY, NO_WRITES, NO_DELETES), (2,), {3: NO_DELETES}),
        ((HEALTHY, HEALTHY, HEALTHY, HEALTHY, NO_WRITES), (2,), {}),
        ((HEALTHY, HEALTHY, HEALTHY, HEALTHY, NO_WRITES), (2, 3), {5: NO_WRITES}),
    ],
)
def test_leader_finds_the_impaired_voters_that_its_quorum_needs(levels, down, needed) -> None:
    cluster = create_cluster(*[HEALTHY] * len(levels))
    for number in down:
        cluster.network.isolate(number, tuple(cluster.nodes.keys() - {number}))
    cluster.tick(2 * ELECTION_TICKS)
    impair(cluster, *levels)
    cluster.tick(5 * ELECTION_TICKS)
    assert list_leaders(cluster) == [1]
    assert cluster.nodes[1].raft.role_state.find_quorum_impairments() == needed
    assert cluster.nodes[2].raft.role_state.find_quorum_impairments() == {}


def test_leader_that_is_losing_its_quorum_blames_no_impaired_voter() -> None:
    cluster = create_cluster(HEALTHY, HEALTHY, HEALTHY, HEALTHY, HEALTHY)
    cluster.tick(5 * ELECTION_TICKS)
    impair(cluster, HEALTHY, NO_WRITES, HEALTHY, HEALTHY, HEALTHY)
    leader = cluster.nodes[1].raft.role_state
    for number in (3, 4, 5):
        progress = leader.replication.peers[number]
        progress.recent_active = progress.previously_active = False
    assert leader.find_quorum_impairments() == {}


def test_first_node_to_recover_takes_over_and_stays() -> None:
    cluster = create_cluster(NO_CLIENTS, NO_CLIENTS, NO_CLIENTS)
    for levels in ((NO_CLIENTS, NO_CLIENTS, HEALTHY), (HEALTHY, HEALTHY, HEALTHY)):
        impair(cluster, *levels)
        cluster.tick(3 * ELECTION_TICKS)
        assert list_leaders(cluster) == [1, 3]


@pytest.mark.parametrize("seed", range(10))
def test_impaired_follower_leaves_election_to_healthy_one(seed: int) -> None:
    cluster = create_cluster(HEALTHY, NO_WRITES, HEALTHY, seed=seed)
    cluster.network.isolate(1, (2, 3))
    cluster.tick(2 * ELECTION_TICKS)
    assert list_leaders(cluster) == [1, 3]


@pytest.mark.parametrize("seed", range(10))
def test_impaired_node_with_newest_log_is_elected_and_hands_over(seed: int) -> None:
    cluster = create_cluster(HEALTHY, NO_CLIENTS, HEALTHY, seed=seed)
    cluster.network.isolate(1, (3,))
    index, _ = cluster.nodes[1].raft.propose(b"committed")
    cluster.stabilize()
    cluster.network.isolate(1, (2,))
    cluster.tick(6 * ELECTION_TICKS)
    assert list_leaders(cluster) == [1, 2, 3]
    assert cluster.nodes[3].machine.data == [(index, b"committed")]


def test_impaired_nodes_elect_a_leader_when_the_healthy_one_is_down() -> None:
    cluster = create_cluster(HEALTHY, NO_WRITES, NO_WRITES)
    cluster.network.isolate(1, (2, 3))
    cluster.tick(20 * ELECTION_TICKS)
    assert list_leaders(cluster) in ([1, 2], [1, 3])


def test_unresponsive_healthy_voter_does_not_prevent_handover() -> None:
    cluster = create_cluster(NO_WRITES, HEALTHY, NO_CLIENTS, NO_CLIENTS, NO_CLIENTS)
    cluster.network.isolate(2, (1, 3, 4, 5))
    cluster.tick(4 * ELECTION_TICKS)
    assert list_leaders(cluster) == [1, 3]


def test_failed_handover_tries_each_voter_and_then_pauses() -> None:
    cluster = create_cluster(NO_CLIENTS, HEALTHY, HEALTHY)
    messages: list[Message] = []
    cluster.on_deliver = messages.append
    for number in (2, 3):
        cluster.nodes[number].raft.campaign_disabled = True
    cluster.tick(RETRY_ELECTION_TIMEOUTS * ELECTION_TICKS)
    assert [message.to for message in messages if message.type is MessageType.TIMEOUT_NOW] == [2, 3]
    cluster.nodes[1].raft.propose(b"accepted between attempts")
    cluster.nodes[3].raft.campaign_disabled = False
    cluster.tick(4 * ELECTION_TICKS)
    assert list_leaders(cluster) == [1, 3]


def test_impaired_node_passes_on_leadership_that_it_is_given() -> None:
    """A leader of an older release ignores impairments."""
    cluster = create_cluster(HEALTHY, NO_WRITES, NO_CLIENTS)
    cluster.nodes[1].raft.transfer_leadership(2)
    cluster.tick(5 * ELECTION_TICKS)
    assert list_leaders(cluster) == [1, 2, 1]


def test_rotation_skips_impaired_node() -> None:
    options = RaftOptions(
        election_ticks=ELECTION_TICKS,
        heartbeat_ticks=1,
        rotation=LeaderRotationPolicy.TRANSFER,
        rotation_min_ticks=4 * ELECTION_TICKS,
        rotation_max_ticks=4 * ELECTION_TICKS,
    )
    cluster = create_cluster(HEALTHY, NO_CLIENTS, HEALTHY, options=options)
    cluster.tick(25 * ELECTION_TICKS)
    assert list_leaders(cluster) == [1, 3, 1, 3, 1, 3, 1]
