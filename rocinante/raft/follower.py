"""The follower: takes entries, heartbeats and snapshots from its leader, and runs for election when there is none.

Contract: nothing is answered before it is durable; a late or repeated append erases nothing (paper, figure 2:
AppendEntries, InstallSnapshot). The append answers say up to where the logs are known to agree.

The leader of the current term has every committed entry (leader completeness), unless a voter has lost data. If it
contradicts one, the follower halts instead of acknowledging or replacing anything (`Server.halt`).
"""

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
        """The last index that the leader says it has stored."""

    def step(self, message: Message) -> None:
        if message.type is MessageType.APPEND_RESPONSE and message.sender == self.server.leader:
            self._leader_has = max(self._leader_has, message.log_index)
            self.on_persisted()
            return
        handler = _HANDLERS.get(message.type)
        if handler is None:
            self.server.ignored += 1  # the answer to a request that this node made in another role
        else:
            handler(self.server, message)

    def on_persisted(self) -> None:
        """Commits what this node and the leader have stored, if the two are a quorum. The rule is that of a leader: the
        last entry must be of this term (paper, section 5.4.2), and then both have the same log up to it."""
        server = self.server
        log = server.log
        if self._leader_has <= log.commit:
            return
        index = joint_commit(server.config, {server.leader: self._leader_has, server.id: log.persisted})
        # The configuration must be the one of that entry.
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
        # An old append. Its entries are known or were compacted, so answer up to where this log certainly agrees.
        _acknowledge(server, message.sender, log.commit)
        return
    if not log.matches(message.log_index, message.log_term):
        _reject(server, message)
        return
    last = message.log_index
    if entries:
        log.accept(entries)
        last = entries[-1].index
    # Not `last_index`: entries after this append may still conflict (figure 2: "index of last new entry").
    has_moved = log.commit_to(min(message.commit, last))
    if entries or not (has_moved and server.options.lazy_commit):
        _acknowledge(server, message.sender, last)
    # Otherwise the message only brings the commit index. The leader knows what this node has, or finds out by its next
    # heartbeat.


def _halts(server: Server, index: int, term: int) -> bool:
    """Halts the node if this entry of the leader contradicts the committed log. Returns whether it does."""
    if not server.log.contradicts(index, term):
        return False
    server.halt(f"entry {index} is not of term {term} here")
    return True


def check_term_start(server: Server, term: int, start: int) -> None:
    """Halts the node unless the committed log is consistent with a leader whose term begins at index `start`.

    This finds conflicts that appends do not show: if the leader has compacted the entries and sends a snapshot, and if
    a voter that lost its vote has elected a second leader for the same term."""
    if term < server.term or server.conflict or _halts(server, start, term):
        return
    before = min(start - 1, server.log.commit)
    if server.log.term(before) >= term:
        server.halt(f"term {term} begins before entry {start} here")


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
    """Refuses, with the last position where the logs may agree: no term there is above the leader's (paper, end of
    5.3)."""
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
    """Restores a snapshot that is ahead, ignores an old one, and keeps the log where it agrees (paper, section 7).

    A node that is not in the snapshot's configuration accepts it all the same: it may have been added after the
    snapshot was made, and has no other way to the log after it. It does not campaign until it finds itself in a
    configuration.
    """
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
    """The leader hands over: campaign at once, without pre-vote, and regardless of leases (dissertation, section
    3.10)."""
    server.start_election(force=True)


_HANDLERS: dict[MessageType, Callable[[Server, Message], None]] = {
    MessageType.APPEND: on_append,
    MessageType.HEARTBEAT: on_heartbeat,
    MessageType.SNAPSHOT: on_snapshot,
    MessageType.TIMEOUT_NOW: on_timeout_now,
    MessageType.VOTE: answer_vote,
    MessageType.PRE_VOTE: answer_vote,
}
