"""Upgrades the cluster version (state/cluster_versions.py).

Upgrades are *held*: the cluster keeps the version of the previous release, so that its nodes can be rolled back, until
an operator *finalizes* the upgrade. By itself, the leader raises the version in only two cases. In both, it goes no
further than the connected members support, and does not wait for the others.

- A new cluster, which starts at the first version, gets the latest one.
- Any other cluster gets the oldest version that all connected members serve. A release serves the versions from the
  previous release's latest one on (`OLDEST_SERVED_VERSION`). Its first node thus finalizes the previous upgrade, and
  can still be rolled back.

At a version that it does not serve, a node votes, replicates and applies, but its requests wait, and it runs no leader
task or link (`AdmissionControl.version_gate_reason`). A new cluster therefore has all features before its first
request completes.

After an upgrade, older releases are locked out in three ways: the handshake of every peer stream rejects them, they
cannot read the upgrade's log entry, and the data directory has a newer format."""

import logging
from collections.abc import Callable

from rocinante.errors import FailedPrecondition, Unavailable
from rocinante.pb.v1.peer_pb2 import NodeInfo
from rocinante.raft.core import Raft
from rocinante.raft.types import EntryKind, ProposalDropped, RaftRole
from rocinante.server.peers import PeerTransport
from rocinante.state.cluster_versions import (
    FIRST_CLUSTER_VERSION,
    LATEST_CLUSTER_VERSION,
    OLDEST_SERVED_VERSION,
    encode_cluster_version,
)
from rocinante.state.machine import StateMachine
from rocinante.version import PROTOCOL_VERSION

logger = logging.getLogger(__name__)


class ClusterVersionUpgrader:
    """Proposes cluster version upgrades. Only the driver's thread may call `maybe_upgrade` and `finalize`."""

    def __init__(self, state: StateMachine, transport: PeerTransport, get_name: Callable[[int], str]) -> None:
        self._state = state
        self._transport = transport
        self._get_name = get_name
        self._pending_proposal = (0, 0)
        """The index and term of the last proposed upgrade entry, which may not be applied yet."""

    @property
    def is_held(self) -> bool:
        """Whether this node serves the cluster version, and supports a newer one."""
        return OLDEST_SERVED_VERSION.number <= self._state.cluster_version.number < LATEST_CLUSTER_VERSION.number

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
        if applied_index < core.term_start_index:
            return
        peers = [info for info in self._collect_peer_reports(core).values() if info is not None]
        if current_version == FIRST_CLUSTER_VERSION.number:
            wanted_version = LATEST_CLUSTER_VERSION.number
        else:
            wanted_version = max([OLDEST_SERVED_VERSION.number, *(info.oldest_rules for info in peers)])
        version = min([wanted_version, LATEST_CLUSTER_VERSION.number, *(info.rules for info in peers)])
        if version <= current_version:
            return
        try:
            self._pending_proposal = core.propose(encode_cluster_version(version), EntryKind.RULES)
        except ProposalDropped as error:
            logger.debug("upgrade to cluster version %d postponed: %s", version, error)

    def finalize(self, core: Raft) -> tuple[int, int]:
        """Proposes the latest cluster version, and returns the entry's index and term. Raises
        FailedPrecondition if a member is not ready for it, or Unavailable if this node is not the leader."""
        for member, info in self._collect_peer_reports(core).items():
            name = self._get_name(member)
            # Followers check this too, because a leader of the previous release knows of no newer version.
            if info is not None and info.rules < LATEST_CLUSTER_VERSION.number:
                raise FailedPrecondition(f"cannot finalize the upgrade: {name} runs an older release; upgrade it first")
            if info is None and core.role is RaftRole.LEADER:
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

    def _collect_peer_reports(self, core: Raft) -> dict[int, NodeInfo | None]:
        """Returns the last report of each other member, or None for one that is disconnected."""
        return {
            member: self._transport.get_node_info(member) if self._transport.is_connected(member) else None
            for member in sorted(core.config.members - {core.id})
        }
