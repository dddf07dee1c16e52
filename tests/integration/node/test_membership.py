"""Tests membership changes in a running cluster: adding, promoting and removing nodes, including the leader."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rocinante.client import Client
from rocinante.errors import AlreadyExists, FailedPrecondition, NotFound, RocinanteError, Unavailable
from rocinante.raft.types import Config, ConfigChange, ProposalDropped, Role
from rocinante.server.interfaces import Member
from rocinante.server.node.consensus.membership import Membership
from tests.integration.node.helpers import FAST, RAN, Writers, log_since, log_size, others, put_entries, rest, wait_log
from tests.integration.node.membership import change, identity, members, wait_members
from tests.support.cluster import ADDRESS, Cluster


@pytest.fixture(scope="module")
def growing(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yields a cluster that the tests of this module modify in sequence, so they must run in order."""
    storage = {"compactEntries": 200, "keepEntries": 20}
    with Cluster(tmp_path_factory.mktemp("growing"), storage=storage) as cluster:
        cluster.start()
        yield cluster


def test_a_node_joins_as_a_learner_and_catches_up(growing: Cluster) -> None:
    put_entries(growing, 500, prefix="members/before")
    node = growing.add()
    node.config = growing.directory / "with-node4.yaml"
    growing.write_config(node.config)
    node.arguments = ["--join"]
    growing.start(4)
    assert growing.status(4)["leader"] is None, "the node is not a member yet"
    expected = {"node1": "voter", "node2": "voter", "node3": "voter", "node4": "learner"}
    change(
        growing,
        lambda client: client.cluster.add(ADDRESS, node.grpc, name="node4", rest=node.rest),
        expected,
        [1, 2, 3],
    )
    wait_members(growing, expected, [4])
    with Client(growing.endpoints()) as client, pytest.raises(AlreadyExists):
        client.cluster.add(ADDRESS, node.grpc, name="node4", rest=node.rest)
    growing.wait_equal_digests()
    leader = growing.wait_leader()
    assert growing.status(4)["leader"] == growing.status(leader)["id"]
    assert growing.get(4, "members/before/000007") == "v", "a learner should serve linearizable reads"
    growing.put(4, "members/through the learner", "v")


def test_a_learner_has_no_vote(growing: Cluster) -> None:
    leader = growing.wait_leader()
    first, second = (number for number in others(growing, leader, 4))
    growing.kill(first)
    growing.kill(second)
    growing.wait_until(lambda: growing.status(leader)["role"] != "leader", "the leader steps down, because a learner does not count toward the quorum")
    growing.start(first, second)
    growing.wait_leader()


def test_it_is_promoted_and_then_counts(growing: Cluster) -> None:
    leader = growing.wait_leader()
    with Client(growing.endpoints()) as client:
        with pytest.raises(FailedPrecondition, match="voter already"):
            client.cluster.promote(identity(growing, leader))
        with pytest.raises(NotFound):
            client.cluster.promote(12345)
    node4 = identity(growing, 4)
    expected = {f"node{number}": "voter" for number in (1, 2, 3, 4)}
    change(
        growing,
        lambda client: client.cluster.promote(node4),
        expected,
        [1, 2, 3, 4],
    )
    # The quorum is three of four, so node4 is needed while one original node is down.
    missing = others(growing, leader, 4)[0]
    growing.kill(missing)
    growing.wait_leader()
    growing.put(4, "members/counts", "v")
    growing.start(missing)


def test_a_follower_is_removed_under_writes_and_is_not_ready_from_then_on(growing: Cluster) -> None:
    leader = growing.wait_leader()
    removed = others(growing, leader, 4)[0]
    left = others(growing, removed)
    with Writers(growing, 2, prefix="members/removal") as writers:
        writers.wait_more(20)
        gone = identity(growing, removed)
        expected = {f"node{number}": "voter" for number in left}
        change(growing, lambda client: client.cluster.remove(gone), expected, left)
        writers.wait_more(20)
    growing.wait_until(lambda: growing.status(removed)["role"] == "not_ready", "the removed node becomes not ready")
    assert "removed from the cluster" in str(growing.status(removed)["not_ready_reason"])
    assert rest(growing, removed, "PUT", "/v1/kv/x", b"v").status == 503
    # After a restart, the node detects its removal again.
    offset = log_size(growing, removed)
    assert growing.stop(removed) == 0
    growing.start(removed, wait=False)
    wait_log(growing, removed, "was removed from the cluster", offset)
    growing.wait_until(lambda: growing.status(removed)["role"] == "not_ready", "the removed node becomes not ready again")
    assert RAN not in log_since(growing, removed, offset), "the removed node should not campaign"
    growing.kill(removed)
    del growing.nodes[removed]
    writers.check()


def test_the_leader_removes_itself_and_another_takes_over(growing: Cluster) -> None:
    leader = growing.wait_leader()
    left = others(growing, leader)
    with Writers(growing, 2, prefix="members/leader") as writers:
        writers.wait_more(20)
        gone = identity(growing, leader)
        expected = {f"node{number}": "voter" for number in left}
        change(growing, lambda client: client.cluster.remove(gone), expected, left)
        growing.wait_until(lambda: growing.status(leader)["role"] == "not_ready", "the removed leader becomes not ready")
        assert "removed from the cluster" in str(growing.status(leader)["not_ready_reason"])
        writers.wait_more(20)
    assert growing.stop(leader) == 0
    del growing.nodes[leader]
    writers.check()


def test_all_start_again_with_the_original_yaml_and_know_who_belongs_to_them(growing: Cluster) -> None:
    left = list(growing.nodes)
    for number in left:
        growing.kill(number)
    if 4 in growing.nodes:  # node4 is absent if it was the leader that removed itself
        growing.nodes[4].arguments = []
    growing.start()
    growing.wait_leader()
    wait_members(growing, {f"node{number}": "voter" for number in left}, left)
    growing.put(4, "members/after", "v")
    growing.wait_equal_digests()
    for number in left:
        status = growing.status(number)
        assert [peer["name"] for peer in status["peers"]] == [f"node{o}" for o in left if o != number]  # type: ignore[attr-defined]


def test_the_last_voter_cannot_be_removed(growing: Cluster) -> None:
    first, last = growing.nodes
    gone = identity(growing, first)
    change(growing, lambda client: client.cluster.remove(gone), {f"node{last}": "voter"}, [last])
    growing.wait_until(lambda: growing.status(last)["role"] == "leader", "the remaining node is the leader")
    with Client(growing.endpoint(last), discover=False) as client, pytest.raises(FailedPrecondition):
        client.cluster.remove(identity(growing, last))
    assert growing.get(last, "members/after") == "v"


def test_a_learner_that_never_ran_is_not_made_a_voter(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, timers=FAST) as cluster:
        cluster.start()
        node = cluster.add()
        expected = {"node1": "voter", "node2": "learner"}
        change(cluster, lambda c: c.cluster.add(ADDRESS, node.grpc, name="node2", rest=node.rest), expected, [1])
        with Client(cluster.endpoint(1)) as client:
            (learner,) = (member for member in client.cluster.members().members if member.learner)
            with pytest.raises(FailedPrecondition, match="node2 has not reported its status yet"):
                client.cluster.promote(learner.id)
        assert members(cluster, 1) == expected
        cluster.put(1, "promotion/goes on", "v")
        node.config = cluster.directory / "with-node2.yaml"
        cluster.write_config(node.config)
        node.arguments = ["--join"]
        cluster.start(2)
        node2 = identity(cluster, 2)
        change(cluster, lambda c: c.cluster.promote(node2), {"node1": "voter", "node2": "voter"}, [1, 2])
        cluster.put(2, "promotion/both", "v")
        assert cluster.get(1, "promotion/both") == "v"


class Core:
    """A stub of the Raft core that drops every membership change."""

    leader = 1

    def __init__(self, role: Role) -> None:
        self.role = role

    def propose_change(self, _change: ConfigChange) -> tuple[int, int]:
        raise ProposalDropped("not the leader", self.leader)


@pytest.mark.parametrize(("role", "refusal"), [(Role.LEADER, AlreadyExists), (Role.FOLLOWER, Unavailable)])
@pytest.mark.parametrize("identifier", [2, 3])
def test_only_the_leader_says_that_a_member_is_there(
    role: Role, refusal: type[RocinanteError], identifier: int
) -> None:
    """A follower may not know yet that the member was removed, so it returns Unavailable and the client retries on the
    leader."""
    known = {number: Member(number, f"node{number}", "127.0.0.1", 35000 + number, 8000 + number) for number in (1, 2)}
    nothing: Any = None
    membership = Membership(1, Config(voters=frozenset(known)), known, transport=nothing, snapshots=nothing)
    core: Any = Core(role)
    with pytest.raises(refusal):
        membership.propose_add(core, Member(identifier, "node2", "127.0.0.1", 36000, 9000), voter=False)
