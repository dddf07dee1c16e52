"""Follows the cluster's configuration and tells the transport which nodes to connect to. The driver owns it."""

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
"""The first rules whose versions all understand host names as addresses. An older node takes no log entry that has
one."""


class Membership:
    """See the module. Only the driver's thread may change it; any thread may read `published`."""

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
        """`rules`: the number of the rules by which the cluster applies."""
        self._node_id = node_id
        self._transport = transport
        self._snapshots = snapshots
        self.on_removed: Callable[[], None] = lambda: None
        """Called when a configuration or a peer says that this node is no member, …"""
        self.on_member: Callable[[], None] = lambda: None
        """… and when a configuration has it. Both on the driver's thread, in the middle of its turn."""
        self._rules = rules
        self.described = dict(members)
        """All nodes that were ever described: by the YAML, a snapshot or a change."""
        self._config = config
        self.changed_at = 0
        """Index of the last change that this process has applied."""
        self._knowing: set[int] = set()
        """Peers that have told this node that it is no longer a member."""
        self._unknown: set[int] = set()
        """Peers outside the configuration that this node answers all the same (peer_service.py)."""
        self.published: tuple[tuple[Member, ...], bool] = ((), False)
        self._publish()

    def name_of(self, identifier: int) -> str:
        member = self.described.get(identifier)
        return member.name if member else format_id(identifier)

    def is_known(self, identifier: int) -> bool:
        """Whether it is a member, or a node of the YAML, which may become one."""
        if identifier in self._config.voters:  # the usual case, tested first because every message asks
            return True
        members = self._config.members
        return identifier in members or (not members and identifier in self.described)

    def connect(self) -> None:
        """Connects to every member. A node that waits to be added has none, and only listens."""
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
        """Connects to a peer that is ahead of this node and may lead it, though no configuration known here has it."""
        if guest.id not in self._unknown and guest.id not in self._transport.peers():
            self._unknown.add(guest.id)
            self._transport.add(guest)
            logger.info("%s (%s) is not known as a member here, but is ahead: answering it", guest.name, guest.endpoint)

    def part(self, identifier: int) -> None:
        """The peer turned out to be no member: disconnects."""
        if identifier in self._unknown:
            self._unknown.discard(identifier)
            self._transport.remove(identifier)

    def changed(self, entry: Entry, config: Config) -> dict[int, Member]:
        """Applies a committed CONFIG entry. Returns the members for snapshots."""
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
        """A peer that has applied everything up to `index` says that this node is no member. This node knows the log up
        to `commit`.

        The log gives configurations one order. So if the peer is at least as far, this node was a member and is no
        longer one; a peer that is behind may not know of this node yet. The leader does not tell a node that it was
        removed.
        """
        if index < commit:
            return
        self._knowing.add(peer)
        if self._node_id in self._config.members:
            self.on_removed()

    def others_know(self) -> bool:
        """Whether a majority of the remaining voters refuse this node, and would do so after a restart. Only then they
        no longer need its vote. If they restarted before, they could count it in again, and never elect a leader
        without it."""
        voters = self._config.voters - {self._node_id}
        return 2 * len(self._knowing & voters) > len(voters) or not voters

    def _describe(self, config: Config) -> list[str]:
        rows = [self.name_of(identifier) for identifier in sorted(config.voters)]
        rows += [f"{self.name_of(identifier)} (learner)" for identifier in sorted(config.learners)]
        return rows + [f"{self.name_of(i)} (leaving)" for i in sorted(config.voters_outgoing - config.voters)]

    def restore(self, meta: SnapshotMeta) -> Restore:
        """The leader's snapshot is part of the log now: uses its members, and returns what replaces the state. Raises
        StorageError."""
        file = file_at(self._snapshots, meta.index)
        if file is None:
            raise StorageError(f"the snapshot of index {meta.index}, which the leader sent, is missing or damaged")
        members, _ = split_snapshot(self._snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES))
        self.described.update(members)
        self.changed_at = meta.index
        self._use(meta.config)
        content = self._snapshots.read(file, limits.SNAPSHOT_CHUNK_BYTES)
        return Restore(meta, content, dict(self.described))

    # --- changes that clients ask for, on the driver's thread

    def propose_add(self, core: Raft, member: Member, *, voter: bool) -> tuple[int, int]:
        """(index, term) of the entry. Raises RocinanteError."""
        if core.role is Role.LEADER:  # another node may not have heard yet that a member was removed
            if member.id in self._config.members:
                raise AlreadyExists(f"{member.endpoint} is a member already")
            if any(known.name == member.name for known in self.published[0]):
                raise AlreadyExists(f"name: {member.name!r} is taken by another member")
        if not is_ip(member.address) and self._rules() < NAMES_RULES:
            raise FailedPrecondition(f"address: {member.address} is a host name, and {self._why_no_names()}")
        kind = ChangeKind.ADD_VOTER if voter else ChangeKind.ADD_LEARNER
        return self._propose(core, ConfigChange((Change(kind, member.id),), context=encode_members([member])))

    def _why_no_names(self) -> str:
        """Why the cluster cannot take a member with a host name yet, and what to do."""
        for identifier in sorted(self._config.members - {self._node_id}):
            info, name = self._transport.info(identifier), self.name_of(identifier)
            if info is None or not self._transport.connected(identifier):
                return f"{name} is not connected, so it may be too old for that: start it, or remove it"
            if info.rules < NAMES_RULES:
                return f"{name} runs {info.version}, which takes only IP addresses: upgrade all nodes first"
        return "the upgrade of the cluster is just ending: try again in a moment"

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
            # While the log is short, a node is never far behind. This is the only sign of one that was never started.
            raise FailedPrecondition(
                f"{self.name_of(identifier)} has not been heard from; promote it once it runs and has caught up"
            )
        if info.recovering:
            # A new node gives no vote before it has caught up (recovery.py): as a voter it would only make the quorum
            # larger.
            raise FailedPrecondition(f"{self.name_of(identifier)} is still catching up; promote it in a moment")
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
                raise Unavailable(f"not now: {error.reason}", leader=core.leader) from error
            where = f"ask {self.name_of(core.leader)}" if core.leader else "no leader is known"
            raise Unavailable(f"only the leader changes the membership; {where}", leader=core.leader) from error
        except InvalidChange as error:
            # A new leader takes changes once it has applied an entry of its own term.
            if core.log.term(core.log.applied) != core.term:
                raise Unavailable(f"not now: {error}", leader=core.leader) from error
            raise FailedPrecondition(str(error)) from error
