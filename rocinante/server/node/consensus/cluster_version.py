"""Upgrades the cluster version (state/cluster_versions.py) as soon as every member reports that it supports a newer
one.

After an upgrade, older releases are locked out in three ways: the handshake of every peer stream rejects them, they
cannot read the upgrade's log entry, and the data directory has a newer format."""

from __future__ import annotations

import logging

from rocinante.raft.core import Raft
from rocinante.raft.types import EntryKind, ProposalDropped, RaftRole
from rocinante.server.peers import PeerTransport
from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION, LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.machine import StateMachine
from rocinante.version import PROTOCOL_VERSION

logger = logging.getLogger(__name__)


class ClusterVersionUpgrader:
    """Proposes a cluster version upgrade once all members support the new version. Used only on the driver's thread."""

    def __init__(self, state: StateMachine, transport: PeerTransport) -> None:
        self._state = state
        self._transport = transport
        self._pending_proposal = (0, 0)
        """The index and term of the last proposed upgrade entry, which may not be applied yet."""

    def maybe_upgrade(self, core: Raft) -> None:
        """Updates the announced protocol version and, on the leader, proposes an upgrade if all members support one.

        Runs about once per second, and whenever a peer connects or disconnects."""
        current_version = self._state.cluster_version.number
        # A node also understands the next protocol version, and each release adds at most one cluster version.
        self._transport.set_protocol_version(max(PROTOCOL_VERSION, current_version + 1))
        if core.role is not RaftRole.LEADER or current_version >= LATEST_CLUSTER_VERSION.number:
            return
        index, term = self._pending_proposal
        if term == core.term and index > self._state.position.index:
            return
        common_version = self._find_common_version(core)
        if common_version <= current_version:
            return
        try:
            self._pending_proposal = core.propose(encode_cluster_version(common_version), EntryKind.RULES)
        except ProposalDropped as error:
            logger.debug("upgrade to cluster version %d postponed: %s", common_version, error)

    def _find_common_version(self, core: Raft) -> int:
        """Returns the newest cluster version that all members support, or 0 if any member is disconnected."""
        common_version = LATEST_CLUSTER_VERSION.number
        config = core.config
        members = config.voters | config.voters_outgoing | config.learners | config.learners_next
        for member in members - {core.id}:
            info = self._transport.get_node_info(member)
            if info is None or not self._transport.is_connected(member):
                return 0
            common_version = min(common_version, info.rules or FIRST_CLUSTER_VERSION.number)
        return common_version
