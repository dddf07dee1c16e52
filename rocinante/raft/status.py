"""An immutable copy of a node's Raft status, for the REST API, metrics and tests."""

from dataclasses import dataclass
from typing import NamedTuple

from .leader import LeaderState
from .node_state import NodeState
from .progress import PeerProgressState
from .types import MembershipConfig, RaftRole


class RaftPeerStatus(NamedTuple):
    """The leader's view of one peer's replication status."""

    match: int
    state: PeerProgressState
    learner: bool
    is_active: bool
    """Whether the peer has responded during the current or the previous quorum check interval."""


@dataclass(frozen=True, slots=True)
class RaftStatus:
    """The Raft status of one node at one point in time."""

    id: int
    role: RaftRole
    term: int
    leader: int
    commit: int
    persisted: int
    """The last index that is durable on the local disk."""
    first_index: int
    last_index: int
    snapshot_index: int
    config: MembershipConfig
    peers: dict[int, RaftPeerStatus]
    """The replication status of each peer. Empty unless this node is the leader."""
    uncommitted_bytes: int
    leader_silent_ticks: int
    """Ticks since the last message from a leader, or 0 on the leader."""
    ignored_messages: int
    """The number of messages dropped since startup."""


def build_status(node: NodeState) -> RaftStatus:
    """Returns the current Raft status of a node."""
    log = node.log
    leader = node.role_state
    learners = node.config.learners
    peer_progress = leader.replication.peers.values() if isinstance(leader, LeaderState) else ()
    return RaftStatus(
        id=node.id,
        role=leader.role,
        term=node.term,
        leader=node.leader,
        commit=log.commit,
        persisted=log.persisted,
        first_index=log.first_index,
        last_index=log.last_index,
        snapshot_index=log.snapshot.index,
        config=node.config,
        peers={
            peer.id: RaftPeerStatus(peer.match, peer.state, peer.id in learners, peer.is_active)
            for peer in peer_progress
        },
        uncommitted_bytes=log.uncommitted_bytes,
        leader_silent_ticks=node.ticks_since_leader,
        ignored_messages=node.ignored_messages,
    )
