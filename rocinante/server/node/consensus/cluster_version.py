"""Upgrades the cluster version (state/cluster_versions.py).

Versions below `OLDEST_SERVED_VERSION` are replayed, but never served. Every new cluster starts at one, and so do old
data directories and backups. At such a version a node votes, replicates and applies, but its requests wait, and it runs
no leader task or link (`AdmissionControl.version_gate_reason`). The leader proposes the newest version that the
connected members support, and waits neither for the others nor for a hold. A new cluster therefore has all features
before its first request completes.

A served version is upgraded as soon as every member reports that it supports a newer one, unless a member *holds*
upgrades. The cluster then keeps its version, and its nodes can be rolled back, until an operator *finalizes* the
upgrade.

The hold is a setting of each node and not replicated state, because the previous release must be able to read that
state. One holding member is enough, since an upgrade needs the report of every member.

After an upgrade, older releases are locked out in three ways: the handshake of every peer stream rejects them, they
cannot read the upgrade's log entry, and the data directory has a newer format."""

from __future__ import annotations

import logging
from collections.abc import Callable

from rocinante.errors import FailedPrecondition, Unavailable
from rocinante.raft.core import Raft
from rocinante.raft.types import EntryKind, ProposalDropped, RaftRole
from rocinante.server.peers import PeerTransport
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, OLDEST_SERVED_VERSION, encode_cluster_version
from rocinante.state.machine import StateMachine
from rocinante.version import PROTOCOL_VERSION

logger = logging.getLogger(__name__)


class ClusterVersionUpgrader:
    """Proposes cluster version upgrades. Only the driver's thread may call `maybe_upgrade` and `finalize`."""

    def __init__(
        self, state: StateMachine, transport: PeerTransport, get_name: Callable[[int], str], *, holds_upgrades: bool
    ) -> None:
        self.holds_upgrades = holds_upgrades
        self._state = state
        self._transport = transport
        self._get_name = get_name
        self._pending_proposal = (0, 0)
        """The index and term of the last proposed upgrade entry, which may not be applied yet."""

    @property
    def is_held(self) -> bool:
        """Whether the cluster keeps an older version until the upgrade is finalized."""
        return self.is_pending and (self.holds_upgrades or bool(self._list_holding_peers()))

    @property
    def is_pending(self) -> bool:
        """Whether this node serves the cluster version, and supports a newer one."""
        return OLDEST_SERVED_VERSION.number <= self._state.cluster_version.number < LATEST_CLUSTER_VERSION.number

    def list_holders(self, own_name: str) -> tuple[str, ...]:
        """Returns the names of the members that hold a pending upgrade, according to their last reports."""
        if not self.is_pending:
            return ()
        own = [own_name] if self.holds_upgrades else []
        return tuple(sorted([*own, *map(self._get_name, self._list_holding_peers())]))

    def _list_holding_peers(self) -> list[int]:
        reports = {peer: self._transport.get_node_info(peer) for peer in self._transport.list_peer_ids()}
        return [peer for peer, info in reports.items() if info is not None and info.holds_upgrades]

    def maybe_upgrade(self, core: Raft) -> None:
        """Updates the announced protocol version and, on the leader, proposes an upgrade if one is due.

        Runs about once per second, whenever a peer connects or disconnects, and at every tick while the version is not
        served."""
        # Read before the version, which the apply thread may raise in between.
        applied_index = self._state.position.index
        current_version = self._state.cluster_version.number
        # A node also understands the next protocol version, and each release adds at most one cluster version.
        self._transport.set_protocol_version(max(PROTOCOL_VERSION, current_version + 1))
        if core.role is not RaftRole.LEADER or current_version >= LATEST_CLUSTER_VERSION.number:
            return
        index, term = self._pending_proposal
        if term == core.term and index > applied_index:
            return
        # Until a new leader has applied the entries of earlier terms, an old cluster may look like a new one.
        if applied_index < core.term_start_index or self.is_held:
            return
        peer_versions = list(self._collect_peer_versions(core).values())
        if current_version < OLDEST_SERVED_VERSION.number:
            peer_versions = [version for version in peer_versions if version]
        common_version = min([LATEST_CLUSTER_VERSION.number, *peer_versions])
        if common_version <= current_version:
            return
        try:
            self._pending_proposal = core.propose(encode_cluster_version(common_version), EntryKind.RULES)
        except ProposalDropped as error:
            logger.debug("upgrade to cluster version %d postponed: %s", common_version, error)

    def finalize(self, core: Raft) -> tuple[int, int]:
        """Proposes the latest cluster version in spite of a hold, and returns the entry's index and term. Raises
        FailedPrecondition if a member is not ready for it, or Unavailable if this node is not the leader."""
        for member, version in self._collect_peer_versions(core).items():
            name = self._get_name(member)
            # Followers check this too, because a leader of the previous release knows of no newer version.
            if 0 < version < LATEST_CLUSTER_VERSION.number:
                raise FailedPrecondition(f"cannot finalize the upgrade: {name} runs an older release; upgrade it first")
            if not version and core.role is RaftRole.LEADER:
                raise FailedPrecondition(
                    f"cannot finalize the upgrade: {name} is not connected; start it, or remove it from the cluster"
                )
        if core.role is not RaftRole.LEADER:
            hint = f"send the request to {self._get_name(core.leader)}" if core.leader else "no leader is known"
            raise Unavailable(f"only the leader can finalize the upgrade; {hint}", leader=core.leader)
        try:
            return core.propose(encode_cluster_version(LATEST_CLUSTER_VERSION.number), EntryKind.RULES)
        except ProposalDropped as error:
            raise Unavailable(f"cannot finalize the upgrade right now: {error.reason}", leader=core.leader) from error

    def _collect_peer_versions(self, core: Raft) -> dict[int, int]:
        """Returns the newest cluster version that each other member supports, or 0 for one that is disconnected."""
        config = core.config
        members = config.voters | config.voters_outgoing | config.learners | config.learners_next
        versions = dict.fromkeys(sorted(members - {core.id}), 0)
        for member in versions:
            info = self._transport.get_node_info(member)
            if info is not None and self._transport.is_connected(member):
                versions[member] = info.rules
        return versions
