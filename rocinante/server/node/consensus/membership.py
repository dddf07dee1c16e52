"""Tracks the cluster configuration, keeps the transport connected to its members, and proposes membership changes. The
driver owns this state."""

import logging
from collections.abc import Callable

from rocinante import error_fragments, limits
from rocinante.errors import AlreadyExists, FailedPrecondition, NotFound, Reason, StorageError, Unavailable
from rocinante.identity import format_id
from rocinante.raft.core import Raft
from rocinante.raft.membership import decode_change
from rocinante.raft.types import (
    ConfigChange,
    ConfigChangeKind,
    InvalidChange,
    MembershipConfig,
    ProposalDropped,
    RaftEntry,
    RaftRole,
    SingleConfigChange,
    SnapshotMeta,
)
from rocinante.server.interfaces import ClusterMember
from rocinante.server.node import constants
from rocinante.server.node.config_reports import ConfigReports
from rocinante.server.node.persistence.apply import RestoreRequest
from rocinante.server.node.persistence.snapshot_stream import (
    decode_members,
    encode_members,
    find_snapshot_file,
    split_snapshot,
)
from rocinante.server.peers import PeerTransport
from rocinante.storage.engine import SnapshotStore

logger = logging.getLogger(__name__)


class MembershipManager:
    """Tracks the members of the cluster and their addresses, and validates and proposes membership changes.

    Only the driver's thread may modify it. Any thread may read `published`."""

    def __init__(
        self,
        node_id: int,
        config: MembershipConfig,
        members: dict[int, ClusterMember],
        *,
        transport: PeerTransport,
        snapshots: SnapshotStore,
        reports: ConfigReports,
    ) -> None:
        self._reports = reports
        self._node_id = node_id
        self._transport = transport
        self._snapshots = snapshots
        self.on_removed: Callable[[], None] = lambda: None
        """A callback for when a configuration or a peer reports that this node is not a member. Runs during a driver
        iteration."""
        self.on_confirmed_member: Callable[[], None] = lambda: None
        """A callback for when a new configuration includes this node. Runs during a driver iteration."""
        self.known_nodes = dict(members)
        """The name and address of every node ever seen in the YAML file, a snapshot or a membership change."""
        self._config = config
        self.last_change_index = 0
        """The index of the last membership change that this process has applied."""
        self._removal_confirmed_by: set[int] = set()
        """The peers that have reported that this node is no longer a member."""
        self._provisional_peers: set[int] = set()
        """Peers outside the configuration to which this node still responds (see peer_service.py)."""
        self.published: tuple[tuple[ClusterMember, ...], bool] = ((), False)
        self._publish_members()

    def get_member_name(self, node_id: int) -> str:
        member = self.known_nodes.get(node_id)
        return member.name if member else format_id(node_id)

    def is_known(self, node_id: int) -> bool:
        """Returns whether a node is a member. While the configuration is empty, nodes from the YAML file also count."""
        if node_id in self._config.voters:  # fast path, because this runs for every message
            return True
        members = self._config.members
        return node_id in members or (not members and node_id in self.known_nodes)

    def connect_members(self) -> None:
        """Connects to every member. A node that is waiting to be added has no members and only listens."""
        for node_id in self._config.members or self.known_nodes:
            if node_id in self.known_nodes:
                self._transport.add_peer(self.known_nodes[node_id])

    def _publish_members(self) -> None:
        learners = self._config.learners | self._config.learners_next
        members = []
        for node_id in sorted(self._config.members):
            node = self.known_nodes.get(node_id)
            if node is not None:
                learner = node_id in learners and node_id not in self._config.voters
                members.append(ClusterMember(node.id, node.name, node.address, node.port, node.rest, learner))
        members.sort(key=lambda member: (member.name, member.id))
        self.published = (tuple(members), self._config.joint)

    def _switch_config(self, config: MembershipConfig) -> None:
        self._config = config
        self._publish_members()
        self._provisional_peers -= config.members
        for node_id in self._transport.list_peer_ids():
            if node_id not in config.members and node_id not in self._provisional_peers:
                self._transport.remove_peer(node_id)
        self.connect_members()
        self._reports.on_change()  # the majority may be another one now
        if self._node_id in config.members:
            self._removal_confirmed_by.clear()
            self.on_confirmed_member()

    def add_provisional_peer(self, peer: ClusterMember) -> None:
        """Connects to a peer that is not in the local configuration, but is ahead of this node and may be its
        leader."""
        if peer.id not in self._provisional_peers and peer.id not in self._transport.list_peer_ids():
            self._provisional_peers.add(peer.id)
            self._transport.add_peer(peer)
            logger.info(
                "%s (%s) is not in the local configuration, but its log is ahead; accepting its messages",
                peer.name,
                peer.endpoint,
            )

    def remove_provisional_peer(self, node_id: int) -> None:
        """Disconnects from a provisional peer that turned out not to be a member."""
        if node_id in self._provisional_peers:
            self._provisional_peers.discard(node_id)
            self._transport.remove_peer(node_id)

    def apply_change(self, entry: RaftEntry, config: MembershipConfig) -> dict[int, ClusterMember]:
        """Applies a committed `CONFIG` entry. Returns all known nodes, for inclusion in snapshots."""
        change = decode_change(entry.data)
        old_config = self._config
        self.last_change_index = entry.index
        if change.context:
            self.known_nodes.update(decode_members(change.context))
        self._switch_config(config)
        if config != old_config:
            logger.info("membership: %s", ", ".join(self._format_members(config)))
        if self._node_id in old_config.members and self._node_id not in config.members:
            self.on_removed()
        return dict(self.known_nodes)

    def on_not_member(self, peer: int, index: int, commit: int) -> None:
        """Handles a peer's report that this node is not a member as of log index `index`. `commit` is the local commit
        index.

        The log orders all configurations. If the peer is at least as far along as this node, this node has been
        removed. A lagging peer may simply not know about this node yet. This check is needed because the leader does
        not notify a removed node."""
        if index < commit:
            return
        self._removal_confirmed_by.add(peer)
        # A node that starts from a snapshot taken after its removal never applies the entry that removed it.
        has_startup_config = bool(self._config.members) and not self.last_change_index
        if self._node_id in self._config.members or has_startup_config:
            self.on_removed()

    def is_removal_confirmed(self) -> bool:
        """Returns whether a majority of the remaining voters have durably recorded this node's removal.

        Only then is its vote no longer needed. A voter that restarted before that point could count this node again,
        and never elect a leader without it."""
        voters = self._config.voters - {self._node_id}
        return 2 * len(self._removal_confirmed_by & voters) > len(voters) or not voters

    def _format_members(self, config: MembershipConfig) -> list[str]:
        labels = [self.get_member_name(node_id) for node_id in sorted(config.voters)]
        labels += [f"{self.get_member_name(node_id)} (learner)" for node_id in sorted(config.learners)]
        return labels + [f"{self.get_member_name(i)} (leaving)" for i in sorted(config.voters_outgoing - config.voters)]

    def restore_snapshot(self, meta: SnapshotMeta) -> RestoreRequest:
        """Adopts the members from a snapshot that the leader sent, and returns the task that restores the state machine
        from it.

        The snapshot must already be installed in the log. Raises `StorageError` if it cannot be read."""
        file = find_snapshot_file(self._snapshots, meta.index)
        if file is None:
            raise StorageError(f"the snapshot at index {meta.index} received from the leader is missing or corrupt")
        members, _ = split_snapshot(self._snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))
        self.known_nodes.update(members)
        self.last_change_index = meta.index
        self._switch_config(meta.config)
        content = self._snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES)
        return RestoreRequest(meta, content, dict(self.known_nodes))

    # --- membership changes requested by clients (driver's thread)

    def propose_add(self, core: Raft, member: ClusterMember, *, voter: bool) -> tuple[int, int]:
        """Proposes adding a member, and returns the index and term of the entry. Raises `RocinanteError` if the change
        is rejected."""
        self._require_current_leader(core)
        if member.id in self._config.members:
            raise AlreadyExists(f"{member.endpoint} is already a member")
        if any(existing.name == member.name for existing in self.published[0]):
            raise AlreadyExists(f"name: {member.name!r} is already used by another member")
        if voter:
            self._require_listed(member.id, member.name)
        kind = ConfigChangeKind.ADD_VOTER if voter else ConfigChangeKind.ADD_LEARNER
        return self._propose_config_change(
            core, ConfigChange((SingleConfigChange(kind, member.id),), context=encode_members([member]))
        )

    def propose_promote_learner(self, core: Raft, node_id: int) -> tuple[int, int]:
        self._require_current_leader(core)
        if node_id not in self._config.members:
            raise NotFound(f"id: {format_id(node_id)} is not a member")
        if node_id not in self._config.learners:
            raise FailedPrecondition(
                f"{self.get_member_name(node_id)} {error_fragments.ALREADY_VOTER}", reason=Reason.ALREADY_VOTER
            )
        peer = core.status().peers.get(node_id)
        if peer is None or not peer.is_active or self._is_learner_lagging(core, peer.match):
            lag = core.log.last_index - (peer.match if peer else 0)
            raise FailedPrecondition(
                f"{self.get_member_name(node_id)} is {lag} entries behind; promote it once it has caught up"
            )
        info = self._transport.get_node_info(node_id)
        if info is None:
            # While the log is short, even a node that was never started passes the lag check. Only the missing report
            # reveals it.
            raise FailedPrecondition(
                f"{self.get_member_name(node_id)} has not reported its status yet; promote it once it is running "
                "and has caught up"
            )
        if info.recovering:
            # A new node does not vote until it has caught up (see recovery.py), so promoting it now would only increase
            # the quorum size.
            raise FailedPrecondition(f"{self.get_member_name(node_id)} is still catching up; try again shortly")
        self._require_listed(node_id, self.get_member_name(node_id))
        return self._propose_config_change(
            core, ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_VOTER, node_id),))
        )

    def _require_listed(self, node_id: int, name: str) -> None:
        """Raises FailedPrecondition unless the voters and a new one all list each other. After a loss of data, a node
        would otherwise take the nodes of its YAML for the whole cluster, and start a second one (recovery.py)."""
        if not self._reports.own.controllers:
            return  # a supervisor decides when a node may start a cluster
        reports = {**self._reports.peers, self._node_id: self._reports.own}
        voters = self._config.voters
        if silent := sorted(map(self.get_member_name, voters - reports.keys())):
            raise FailedPrecondition(
                f"{name} cannot vote yet, because it is unknown whether the `controllers` of {', '.join(silent)} list "
                "it; start or remove that member first"
            )
        outdated = [
            self.get_member_name(member)
            for member in voters | {node_id}
            if (report := reports.get(member)) and report.omits(voters | {node_id})
        ]
        if outdated:
            raise FailedPrecondition(
                f"{name} cannot vote yet: list it and all voters in the `controllers` of "
                f"{', '.join(sorted(outdated))}, and reload the configuration there"
            )

    @staticmethod
    def _is_learner_lagging(core: Raft, match: int) -> bool:
        return core.log.last_index - match > constants.PROMOTE_LAG_ENTRIES_MAX

    def propose_remove(self, core: Raft, node_id: int) -> tuple[int, int]:
        self._require_current_leader(core)
        if node_id not in self._config.members:
            raise NotFound(f"id: {format_id(node_id)} is not a member")
        return self._propose_config_change(core, ConfigChange((SingleConfigChange(ConfigChangeKind.REMOVE, node_id),)))

    def _require_current_leader(self, core: Raft) -> None:
        """Raises Unavailable on a node whose list of members may be outdated, so that it judges no request by it."""
        if core.role is not RaftRole.LEADER:
            hint = f"send the request to {self.get_member_name(core.leader)}" if core.leader else "no leader is known"
            raise Unavailable(f"only the leader can change the membership; {hint}", leader=core.leader)
        if core.log.term(core.log.applied) != core.term:
            reason = "the leader has not applied an entry of its term yet"
            raise Unavailable(f"cannot change the membership right now: {reason}", leader=core.leader)

    @staticmethod
    def _propose_config_change(core: Raft, change: ConfigChange) -> tuple[int, int]:
        try:
            return core.propose_config_change(change)
        except ProposalDropped as error:
            raise Unavailable(f"cannot change the membership right now: {error.reason}", leader=core.leader) from error
        except InvalidChange as error:
            raise FailedPrecondition(str(error)) from error
