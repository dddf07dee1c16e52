"""An immutable copy of a node's Raft status, for the REST API, metrics and tests."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from .leader import Leader
from .node_state import Server
from .progress import ProgressState
from .types import Config, Role


class PeerStatus(NamedTuple):
    """The leader's view of one peer's replication status."""

    match: int
    state: ProgressState
    learner: bool
    is_here: bool
    """Whether the peer has responded during the current or the previous quorum check interval."""


@dataclass(frozen=True, slots=True)
class Status:
    """The Raft status of one node at one point in time."""

    id: int
    role: Role
    term: int
    leader: int
    commit: int
    persisted: int
    """The last index that is durable on the local disk."""
    first_index: int
    last_index: int
    snapshot_index: int
    config: Config
    peers: dict[int, PeerStatus]
    """The replication status of each peer. Empty unless this node is the leader."""
    uncommitted_bytes: int
    leader_silent_ticks: int
    """Ticks since the last message from a leader, or 0 on the leader."""
    ignored: int
    """The number of messages dropped since startup."""


def status_of(server: Server) -> Status:
    """Returns the current Raft status of a node."""
    log, leader, learners = server.log, server.behaviour, server.config.learners
    known = leader.replication.peers.values() if isinstance(leader, Leader) else ()
    return Status(
        id=server.id,
        role=leader.role,
        term=server.term,
        leader=server.leader,
        commit=log.commit,
        persisted=log.persisted,
        first_index=log.first_index,
        last_index=log.last_index,
        snapshot_index=log.snapshot.index,
        config=server.config,
        peers={peer.id: PeerStatus(peer.match, peer.state, peer.id in learners, peer.is_here) for peer in known},
        uncommitted_bytes=log.uncommitted_bytes,
        leader_silent_ticks=server.silence,
        ignored=server.ignored,
    )
