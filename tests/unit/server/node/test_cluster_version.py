"""Tests which cluster version a leader proposes if its release has a newer one than the oldest that it serves."""

from types import SimpleNamespace
from typing import Any, Final

import pytest

from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import MembershipConfig, RaftRole
from rocinante.server.node.consensus import cluster_version
from rocinante.state.cluster_versions import OLDEST_SERVED_VERSION, decode_cluster_version, get_cluster_version

SERVED: Final = OLDEST_SERVED_VERSION.number
NEXT: Final = SERVED + 1
TERM_START: Final = 5
PREVIOUS: Final = pb.NodeInfo(rules=SERVED)
SAME: Final = pb.NodeInfo(rules=NEXT, oldest_rules=SERVED)
FOLLOWING: Final = pb.NodeInfo(rules=NEXT + 1, oldest_rules=NEXT)
"""The reports of nodes that run the release before the leader's, the same one, and the one after it."""


@pytest.fixture(autouse=True)
def next_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_version, "LATEST_CLUSTER_VERSION", OLDEST_SERVED_VERSION._replace(number=NEXT))


def list_proposals(current: int, peers: dict[int, pb.NodeInfo], *, applied: int = TERM_START) -> list[int]:
    """Lets node 1 of three decide twice. `peers` has the report of each connected peer."""
    proposals: list[int] = []

    def propose(data: bytes, _kind: object) -> tuple[int, int]:
        proposals.append(decode_cluster_version(data))
        return TERM_START + 1, 2

    config = MembershipConfig(voters=frozenset({1, 2, 3}))
    core: Any = SimpleNamespace(
        id=1, role=RaftRole.LEADER, term=2, term_start_index=TERM_START, config=config, propose=propose
    )
    state: Any = SimpleNamespace(cluster_version=get_cluster_version(current), position=SimpleNamespace(index=applied))
    transport: Any = SimpleNamespace(
        set_protocol_version=lambda _version: None,
        is_connected=peers.__contains__,
        get_node_info=lambda peer: peers.get(peer, PREVIOUS),  # the last report outlives the connection
    )
    upgrader = cluster_version.ClusterVersionUpgrader(state, transport, str)
    for _ in range(2):
        upgrader.maybe_upgrade(core)
    return proposals


def test_new_cluster_gets_the_latest_version_that_connected_members_support() -> None:
    assert list_proposals(1, {2: SAME}) == [NEXT]
    assert list_proposals(1, {2: FOLLOWING, 3: FOLLOWING}) == [NEXT]
    assert list_proposals(1, {2: SAME, 3: PREVIOUS}) == [SERVED]


def test_leader_decides_only_after_applying_earlier_terms() -> None:
    """The rest of the log may lead to a served version, which is held."""
    assert list_proposals(1, {2: SAME, 3: SAME}, applied=TERM_START - 1) == []


def test_upgrade_is_held_when_all_members_are_upgraded() -> None:
    assert list_proposals(SERVED, {2: SAME, 3: SAME}) == []


def test_leader_finalizes_only_the_upgrade_before_its_own() -> None:
    assert list_proposals(SERVED - 1, {2: SAME, 3: SAME}) == [SERVED]


@pytest.mark.parametrize("following", [FOLLOWING, pb.NodeInfo(rules=NEXT, oldest_rules=NEXT)], ids=["new", "same"])
def test_following_release_finalizes_the_upgrade_whatever_its_latest_version(following: pb.NodeInfo) -> None:
    assert list_proposals(SERVED, {2: following}) == [NEXT]


def test_following_release_does_not_lock_out_a_connected_member() -> None:
    assert list_proposals(SERVED, {2: FOLLOWING, 3: PREVIOUS}) == []
