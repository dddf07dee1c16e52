"""Tracks the cluster configuration, keeps the transport connected to its members, and proposes membership changes. The
driver owns this state."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from rocinante import limits, protocol_texts
from rocinante.errors import AlreadyExists, FailedPrecondition, NotFound, StorageError, Unavailable
from rocinante.identity import format_id, is_ip
from rocinante.raft.core import Raft
from rocinante.raft.membership import decode_change
from rocinante.raft.types import (
    Change,
    ChangeKind,
    Config,
    ConfigChange,
    Entry,
    InvalidChange,
    ProposalDropped,
    Role,
    SnapshotMeta,
)
from rocinante.server.interfaces import Member
from rocinante.server.node import bounds
from rocinante.server.node.persistence.apply import Restore
from rocinante.server.node.persistence.snapshot_stream import decode_members, encode_members, file_at, split_snapshot
from rocinante.server.peers import Transport
from rocinante.storage.engine import SnapshotStore

logger = logging.getLogger(__name__)

NAMES_RULES: Final = 3
"""The first cluster version at which all nodes support hostnames as member addresses. Older nodes reject log entries
that contain one."""


class Membership:
    """Tracks the members of the cluster and their addresses, and validates and proposes membership changes.

    Only the driver's thread may modify it. Any thread may read `published`."""

    def __init__(
        self,
        node_id: int,
        config: Config,
        members: dict[int, Member],
        *,
        transport: Transport,
        snapshots: SnapshotStore,
        rules: Callable[[], int] = lambda: NAMES_RULES,
    ) -> None:
        """Initializes the member list. `get_cluster_version` returns the current cluster version."""
        self._node_id = node_id
        self._transport = transport
        self._snapshots = snapshots
        self.on_removed: Callable[[], None] = lambda: None
        """A callback for when a configuration or a peer reports that this node is not a member. Runs during a driver
        iteration."""
        self.on_member: Callable[[], None] = lambda: None
        """A callback for when a new configuration includes this node. Runs during a driver iteration."""
        self._rules = rules
        self.described = dict(members)
        """The name and address of every node ever seen in the YAML file, a snapshot or a membership change."""
        self._config = config
        self.changed_at = 0
        """The index of the last membership change that this process has applied."""
        self._knowing: set[int] = set()
        """The peers that have reported that this node is no longer a member."""
        self._unknown: set[int] = set()
        """Peers outside the configuration to which this node still responds (see peer_service.py)."""
        self.published: tuple[tuple[Member, ...], bool] = ((), False)
        self._publish()

    def name_of(self, identifier: int) -> str:
        member = self.described.get(identifier)
        return member.name if member else format_id(identifier)

    def is_known(self, identifier: int) -> bool:
        """Returns whether a node is a member. While the configuration is empty, nodes from the YAML file also count."""
        if identifier in self._config.voters:  # fast path, because this runs for every message
            return True
        members = self._config.members
        return identifier in members or (not members and identifier in self.described)

    def connect(self) -> None:
        """Connects to every member. A node that is waiting to be added has no members and only listens."""
        for identifier in self._config.members or self.described:
            if identifier in self.described:
                self._transport.add(self.described[identifier])

    def _publish(self) -> None:
        learners = self._config.learners | self._config.learners_next
        rows = []
        for identifier in sorted(self._config.members):
            known = self.described.get(identifier)
            if known is not None:
                learner = identifier in learners and identifier not in self._config.voters
                rows.append(Member(known.id, known.name, known.address, known.port, known.rest, learner))
        rows.sort(key=lambda member: (member.name, member.id))
        self.published = (tuple(rows), self._config.joint)

    def _use(self, config: Config) -> None:
        self._config = config
        self._publish()
        self._unknown -= config.members
        for identifier in self._transport.peers():
            if identifier not in config.members and identifier not in self._unknown:
                self._transport.remove(identifier)
        self.connect()
        if self._node_id in config.members:
            self._knowing.clear()
            self.on_member()

    def meet(self, guest: Member) -> None:
        """Connects to a peer that is not in the local configuration, but is ahead of this node and may be its
        leader."""
        if guest.id not in self._unknown and guest.id not in self._transport.peers():
            self._unknown.add(guest.id)
            self._transport.add(guest)
            logger.info("%s (%s) is not in the local configuration, but its log is ahead; accepting its messages", guest.name, guest.endpoint)

    def part(self, identifier: int) -> None:
        """Disconnects from a provisional peer that turned out not to be a member."""
        if identifier in self._unknown:
            self._unknown.discard(identifier)
            self._transport.remove(identifier)

    def changed(self, entry: Entry, config: Config) -> dict[int, Member]:
        """Applies a committed `CONFIG` entry. Returns all known nodes, for inclusion in snapshots."""
        change = decode_change(entry.data)
        before = self._config
        self.changed_at = entry.index
        if change.context:
            self.described.update(decode_members(change.context))
        self._use(config)
        if config != before:
            logger.info("membership: %s", ", ".join(self._describe(config)))
        if self._node_id in before.members and self._node_id not in config.members:
            self.on_removed()
        return dict(self.described)

    def stranger_at(self, peer: int, index: int, commit: int) -> None:
        """Handles a peer's report that this node is not a member as of log index `index`. `commit` is the local commit
        index.

        The log orders all configurations. If the peer is at least as far along as this node, this node has been
        removed. A lagging peer may simply not know about this node yet. This check is needed because the leader does
        not notify a removed node."""
        if index < commit:
            return
        self._knowing.add(peer)
        if self._node_id in self._config.members:
            self.on_removed()

    def others_know(self) -> bool:
        """Returns whether a majority of the remaining voters have durably recorded this node's removal.

        Only then is its vote no longer needed. A voter that restarted before that point could count this node again,
        and never elect a leader without it."""
        voters = self._config.voters - {self._node_id}
        return 2 * len(self._knowing & voters) > len(voters) or not voters

    def _describe(self, config: Config) -> list[str]:
        rows = [self.name_of(identifier) for identifier in sorted(config.voters)]
        rows += [f"{self.name_of(identifier)} (learner)" for identifier in sorted(config.learners)]
        return rows + [f"{self.name_of(i)} (leaving)" for i in sorted(config.voters_outgoing - config.voters)]

    def restore(self, meta: SnapshotMeta) -> Restore:
        """Adopts the members from a snapshot that the leader sent, and returns the task that restores the state machine
        from it.

        The snapshot must already be installed in the log. Raises `StorageError` if it cannot be read."""
        file = file_at(self._snapshots, meta.index)
        if file is None:
            raise StorageError(f"the snapshot at index {meta.index} received from the leader is missing or corrupt")
        members, _ = split_snapshot(self._snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))
        self.described.update(members)
        self.changed_at = meta.index
        self._use(meta.config)
        content = self._snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES)
        return Restore(meta, content, dict(self.described))

    # --- membership changes requested by clients (driver's thread)

    def propose_add(self, core: Raft, member: Member, *, voter: bool) -> tuple[int, int]:
        """Proposes adding a member, and returns the index and term of the entry. Raises `RocinanteError` if the change
        is rejected."""
        if core.role is Role.LEADER:  # a follower may not know yet that a member was removed
            if member.id in self._config.members:
                raise AlreadyExists(f"{member.endpoint} is already a member")
            if any(known.name == member.name for known in self.published[0]):
                raise AlreadyExists(f"name: {member.name!r} is already used by another member")
        if not is_ip(member.address) and self._rules() < NAMES_RULES:
            raise FailedPrecondition(f"address: cannot use the hostname {member.address}, because {self._why_no_names()}")
        kind = ChangeKind.ADD_VOTER if voter else ChangeKind.ADD_LEARNER
        return self._propose(core, ConfigChange((Change(kind, member.id),), context=encode_members([member])))

    def _why_no_names(self) -> str:
        """Returns why the cluster cannot yet accept a member with a hostname, and what the operator should do."""
        for identifier in sorted(self._config.members - {self._node_id}):
            info, name = self._transport.info(identifier), self.name_of(identifier)
            if info is None or not self._transport.connected(identifier):
                return f"{name} is not connected and may not support hostnames: start it or remove it"
            if info.rules < NAMES_RULES:
                return f"{name} runs version {info.version}, which supports only IP addresses: upgrade all nodes first"
        return "the cluster upgrade has not finished yet: try again shortly"

    def propose_promote(self, core: Raft, identifier: int) -> tuple[int, int]:
        if identifier not in self._config.members:
            raise NotFound(f"id: {format_id(identifier)} is not a member")
        if identifier not in self._config.learners:
            raise FailedPrecondition(f"{self.name_of(identifier)} {protocol_texts.ALREADY_VOTER}")
        peer = core.status().peers.get(identifier)
        if core.role is Role.LEADER and (peer is None or not peer.is_here or self._behind(core, peer.match)):
            lag = core.log.last_index - (peer.match if peer else 0)
            raise FailedPrecondition(
                f"{self.name_of(identifier)} is {lag} entries behind; promote it once it has caught up"
            )
        info = self._transport.info(identifier)
        if info is None:
            # While the log is short, even a node that was never started passes the lag check. Only the missing report
            # reveals it.
            raise FailedPrecondition(
                f"{self.name_of(identifier)} has not reported its status yet; promote it once it is running and has caught up"
            )
        if info.recovering:
            # A new node does not vote until it has caught up (see recovery.py), so promoting it now would only increase
            # the quorum size.
            raise FailedPrecondition(f"{self.name_of(identifier)} is still catching up; try again shortly")
        return self._propose(core, ConfigChange((Change(ChangeKind.ADD_VOTER, identifier),)))

    @staticmethod
    def _behind(core: Raft, match: int) -> bool:
        return core.log.last_index - match > bounds.PROMOTE_LAG_ENTRIES_MAX

    def propose_remove(self, core: Raft, identifier: int) -> tuple[int, int]:
        if identifier not in self._config.members:
            raise NotFound(f"id: {format_id(identifier)} is not a member")
        return self._propose(core, ConfigChange((Change(ChangeKind.REMOVE, identifier),)))

    def _propose(self, core: Raft, change: ConfigChange) -> tuple[int, int]:
        try:
            return core.propose_change(change)
        except ProposalDropped as error:
            if core.role is Role.LEADER:
                raise Unavailable(f"cannot change the membership right now: {error.reason}", leader=core.leader) from error
            where = f"send the request to {self.name_of(core.leader)}" if core.leader else "no leader is known"
            raise Unavailable(f"only the leader can change the membership; {where}", leader=core.leader) from error
        except InvalidChange as error:
            # A new leader accepts changes only after it has applied an entry from its own term.
            if core.log.term(core.log.applied) != core.term:
                raise Unavailable(f"cannot change the membership right now: {error}", leader=core.leader) from error
            raise FailedPrecondition(str(error)) from error
