"""A node's status as plain data, for REST, metrics and tests. It does not change after it was made."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from .leader import Leader
from .node_state import Server
from .progress import ProgressState
from .types import Config, Role


class PeerStatus(NamedTuple):
    """One peer as its leader sees it."""

    match: int
    state: ProgressState
    learner: bool
    is_here: bool
    """Whether the peer was heard since the last check of the quorum but one."""


@dataclass(frozen=True, slots=True)
class Status:
    """The status of one node."""

    id: int
    role: Role
    term: int
    leader: int
    commit: int
    persisted: int
    """The last index on this node's disk."""
    first_index: int
    last_index: int
    snapshot_index: int
    config: Config
    peers: dict[int, PeerStatus]
    """Empty on a node that does not lead."""
    uncommitted_bytes: int
    leader_silent_ticks: int
    """Ticks since a leader was heard; 0 on the leader."""
    ignored: int
    """Messages dropped since the start."""


def status_of(server: Server) -> Status:
    """The status of a node now."""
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
