"""The follower role: accepts entries, heartbeats and snapshots from the leader, and campaigns if there is no leader.

Entries are acknowledged only after they are durable, and a delayed or duplicate append never truncates the log (paper,
figure 2: AppendEntries, InstallSnapshot). An append response reports the last index at which the logs are known to
match.

The current leader has every committed entry (Leader Completeness) unless a voter has lost data. If the leader
contradicts a committed entry, the follower halts without acknowledging or replacing anything (see `NodeState.halt`)."""

from __future__ import annotations

from collections.abc import Callable

from .node_state import Behaviour, Server
from .quorum import joint_commit
from .types import NONE, Entry, FatalInconsistency, Message, MessageType, Role
from .voting import answer_vote


class Follower(Behaviour):
    __slots__ = ("_leader_has",)

    role = Role.FOLLOWER

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._leader_has = 0
        """The last index that the leader has reported as persisted."""

    def step(self, message: Message) -> None:
        if message.type is MessageType.APPEND_RESPONSE and message.sender == self.server.leader:
            self._leader_has = max(self._leader_has, message.log_index)
            self.on_persisted()
            return
        handler = _HANDLERS.get(message.type)
        if handler is None:
            self.server.ignored += 1  # a response to a request that this node sent in a previous role
        else:
            handler(self.server, message)

    def on_persisted(self) -> None:
        """Commits the entries that both this node and the leader have persisted, if the two form a quorum.

        The leader's commit rule applies: the last entry must be from the current term (paper, section 5.4.2). Both logs
        are then identical up to that entry."""
        server = self.server
        log = server.log
        if self._leader_has <= log.commit:
            return
        index = joint_commit(server.config, {server.leader: self._leader_has, server.id: log.persisted})
        # The current configuration must be the one in effect at that entry.
        if log.commit < index and log.term(index) == server.term and not log.has_config_between(log.applied, index):
            log.commit_to(index)

    @property
    def awaits_disk(self) -> bool:
        return self._leader_has > self.server.log.commit


def _follow(server: Server, message: Message) -> None:
    if server.leader not in (NONE, message.sender):
        raise FatalInconsistency(
            f"two leaders in term {server.term}: {server.leader:016x} and {message.sender:016x}; a node voted twice"
        )
    server.heard_leader(message.sender)


def on_append(server: Server, message: Message) -> None:
    _follow(server, message)
    log, entries = server.log, message.entries
    if entries and not _well_formed(message, entries):
        server.ignored += 1
        return
    if message.log_index <= log.commit and _halts(server, message.log_index, message.log_term):
        return
    if message.log_index < log.commit:
        if any(_halts(server, entry.index, entry.term) for entry in entries[: log.commit - message.log_index]):
            return
        # Stale append: its entries are already in the log or compacted. The logs are known to match up to the commit
        # index.
        _acknowledge(server, message.sender, log.commit)
        return
    if not log.matches(message.log_index, message.log_term):
        _reject(server, message)
        return
    last = message.log_index
    if entries:
        log.accept(entries)
        last = entries[-1].index
    # Do not use `last_index`, because entries after this append may still conflict (figure 2: "index of last new
    # entry").
    has_moved = log.commit_to(min(message.commit, last))
    if entries or not (has_moved and server.options.lazy_commit):
        _acknowledge(server, message.sender, last)
    # An append that only advances the commit index needs no response. The leader already knows this node's match index,
    # or learns it after the next heartbeat.


def _halts(server: Server, index: int, term: int) -> bool:
    """Halts the node if the leader's entry at `index` with `term` contradicts the committed log. Returns whether it
    halted."""
    if not server.log.contradicts(index, term):
        return False
    server.halt(f"local entry {index} does not have term {term}")
    return True


def check_term_start(server: Server, term: int, start: int) -> None:
    """Halts the node if its committed log conflicts with a leader whose term starts at index `start`.

    This detects two conflicts that appends do not reveal: the leader has compacted the conflicting entries and sends a
    snapshot, or a voter that lost its vote has elected a second leader in the same term."""
    if term < server.term or server.conflict or _halts(server, start, term):
        return
    before = min(start - 1, server.log.commit)
    if server.log.term(before) >= term:
        server.halt(f"term {term} starts before entry {start} in the local log")


def _well_formed(message: Message, entries: tuple[Entry, ...]) -> bool:
    return (
        entries[0].index == message.log_index + 1
        and entries[-1].index == message.log_index + len(entries)
        and message.log_term <= entries[0].term <= entries[-1].term <= message.term
    )


def _acknowledge(server: Server, leader: int, index: int) -> None:
    server.outbox_after_persist.append(
        Message(MessageType.APPEND_RESPONSE, leader, server.id, server.term, log_index=index)
    )


def _reject(server: Server, message: Message) -> None:
    """Rejects an append, with a hint of the last index at which the logs may match.

    The hinted entry's term is not higher than the term of the leader's entry (paper, end of section 5.3)."""
    hint_index, hint_term = server.log.find_conflict_by_term(message.log_index, message.log_term)
    server.outbox_after_persist.append(
        Message(
            MessageType.APPEND_RESPONSE,
            message.sender,
            server.id,
            server.term,
            log_index=message.log_index,
            reject=True,
            hint_index=hint_index,
            hint_term=hint_term,
        )
    )


def on_heartbeat(server: Server, message: Message) -> None:
    _follow(server, message)
    server.log.commit_to(message.commit)
    server.outbox.append(
        Message(MessageType.HEARTBEAT_RESPONSE, message.sender, server.id, server.term, context=message.context)
    )


def on_snapshot(server: Server, message: Message) -> None:
    """Handles a snapshot from the leader. Restores it if it is ahead of the log, keeps the log if it matches, and
    ignores a stale snapshot (paper, section 7).

    A node accepts the snapshot even if it is not in the snapshot's configuration. It may have been added after the
    snapshot was taken, and has no other way to reach the later entries. It does not campaign until it appears in a
    configuration."""
    _follow(server, message)
    log, snapshot = server.log, message.snapshot
    if snapshot is None or snapshot.index < 1 or not 1 <= snapshot.term <= message.term:
        server.ignored += 1
        return
    if _halts(server, snapshot.index, snapshot.term):
        return
    if snapshot.index > log.commit:
        if log.matches(snapshot.index, snapshot.term):
            log.commit_to(snapshot.index)
        else:
            log.restore(snapshot)
            server.apply_snapshot_config(snapshot.config)
    _acknowledge(server, message.sender, log.commit)


def on_timeout_now(server: Server, _message: Message) -> None:
    """Handles a leadership transfer by campaigning immediately, without pre-vote and regardless of leases
    (dissertation, section 3.10)."""
    server.start_election(force=True)


_HANDLERS: dict[MessageType, Callable[[Server, Message], None]] = {
    MessageType.APPEND: on_append,
    MessageType.HEARTBEAT: on_heartbeat,
    MessageType.SNAPSHOT: on_snapshot,
    MessageType.TIMEOUT_NOW: on_timeout_now,
    MessageType.VOTE: answer_vote,
    MessageType.PRE_VOTE: answer_vote,
}
