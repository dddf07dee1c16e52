"""Tests which cluster version a leader proposes if its release has a newer one than the oldest that it serves."""

from __future__ import annotations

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


@pytest.fixture(autouse=True)
def next_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_version, "LATEST_CLUSTER_VERSION", OLDEST_SERVED_VERSION._replace(number=NEXT))


def list_proposals(current: int, peers: dict[int, int], *, holds: bool = False, applied: int = TERM_START) -> list[int]:
    """Lets node 1 of three decide twice. `peers` has the newest version of each connected peer."""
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
        list_peer_ids=lambda: [2, 3],
        is_connected=peers.__contains__,
        get_node_info={peer: pb.NodeInfo(rules=version) for peer, version in peers.items()}.get,
    )
    upgrader = cluster_version.ClusterVersionUpgrader(state, transport, str, holds_upgrades=holds)
    for _ in range(2):
        upgrader.maybe_upgrade(core)
    return proposals


@pytest.mark.parametrize("current", [1, SERVED - 1])
def test_unserved_version_waits_neither_for_absent_member_nor_for_hold(current: int) -> None:
    assert list_proposals(current, {2: NEXT}, holds=True) == [NEXT]


def test_unserved_version_rises_only_as_far_as_connected_members_support() -> None:
    assert list_proposals(1, {2: SERVED}) == [SERVED]


def test_leader_decides_only_after_applying_earlier_terms() -> None:
    """The rest of the log may lead to a served version, which is held."""
    assert list_proposals(1, {2: NEXT, 3: NEXT}, holds=True, applied=TERM_START - 1) == []


def test_served_version_waits_for_all_members_and_for_hold() -> None:
    assert list_proposals(SERVED, {2: NEXT}) == []
    assert list_proposals(SERVED, {2: NEXT, 3: SERVED}) == []
    assert list_proposals(SERVED, {2: NEXT, 3: NEXT}, holds=True) == []
    assert list_proposals(SERVED, {2: NEXT, 3: NEXT}) == [NEXT]
