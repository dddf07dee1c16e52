"""The follower role: accepts entries, heartbeats and snapshots from the leader, and campaigns if there is no leader.

Entries are acknowledged only after they are durable, and a delayed or duplicate append never truncates the log (paper,
figure 2: AppendEntries, InstallSnapshot). An append response reports the last index at which the logs are known to
match.

The current leader has every committed entry (Leader Completeness) unless a voter has lost data. If the leader
contradicts a committed entry, the follower halts without acknowledging or replacing anything (see `NodeState.halt`)."""

from collections.abc import Callable

from .node_state import NodeState, RoleState
from .quorum import joint_commit_index
from .types import NONE, FatalInconsistency, Message, MessageType, RaftEntry, RaftRole
from .voting import handle_vote_request


class FollowerState(RoleState):
    __slots__ = ("_leader_persisted",)

    role = RaftRole.FOLLOWER

    def __init__(self, node: NodeState) -> None:
        super().__init__(node)
        self._leader_persisted = 0
        """The last index that the leader has reported as persisted."""

    def step(self, message: Message) -> None:
        if message.type is MessageType.APPEND_RESPONSE and message.sender == self.node.leader:
            self._leader_persisted = max(self._leader_persisted, message.log_index)
            self.on_persisted()
            return
        handler = _HANDLERS.get(message.type)
        if handler is None:
            self.node.ignored_messages += 1  # a response to a request that this node sent in a previous role
        else:
            handler(self.node, message)

    def on_persisted(self) -> None:
        """Commits the entries that both this node and the leader have persisted, if the two form a quorum.

        The leader's commit rule applies: the last entry must be from the current term (paper, section 5.4.2). Both logs
        are then identical up to that entry."""
        node = self.node
        log = node.log
        if self._leader_persisted <= log.commit:
            return
        index = joint_commit_index(node.config, {node.leader: self._leader_persisted, node.id: log.persisted})
        # The current configuration must be the one in effect at that entry.
        if log.commit < index and log.term(index) == node.term and not log.has_config_entry_between(log.applied, index):
            log.commit_to(index)

    @property
    def commit_waits_for_disk(self) -> bool:
        return self._leader_persisted > self.node.log.commit


def _accept_leader(node: NodeState, message: Message) -> None:
    if node.leader not in (NONE, message.sender):
        raise FatalInconsistency(
            f"two leaders in term {node.term}: {node.leader:016x} and {message.sender:016x}; a node voted twice"
        )
    node.record_leader_contact(message.sender)


def on_append(node: NodeState, message: Message) -> None:
    _accept_leader(node, message)
    log, entries = node.log, message.entries
    if entries and not _is_append_well_formed(message, entries):
        node.ignored_messages += 1
        return
    if message.log_index <= log.commit and _halt_on_conflict(node, message.log_index, message.log_term):
        return
    if message.log_index < log.commit:
        if any(_halt_on_conflict(node, entry.index, entry.term) for entry in entries[: log.commit - message.log_index]):
            return
        # Stale append: its entries are already in the log or compacted. The logs are known to match up to the commit
        # index.
        _send_append_ack(node, message.sender, log.commit)
        return
    if not log.matches(message.log_index, message.log_term):
        _reject_append(node, message)
        return
    last_new_index = message.log_index
    if entries:
        log.append_from_leader(entries)
        last_new_index = entries[-1].index
    # Do not use `last_index`, because entries after this append may still conflict (figure 2: "index of last new
    # entry").
    commit_advanced = log.commit_to(min(message.commit, last_new_index))
    if entries or not (commit_advanced and node.options.lazy_commit):
        _send_append_ack(node, message.sender, last_new_index)
    # An append that only advances the commit index needs no response. The leader already knows this node's match index,
    # or learns it after the next heartbeat.


def _halt_on_conflict(node: NodeState, index: int, term: int) -> bool:
    """Halts the node if the leader's entry at `index` with `term` contradicts the committed log. Returns whether it
    halted."""
    if not node.log.contradicts(index, term):
        return False
    node.halt(f"local entry {index} does not have term {term}")
    return True


def check_term_start(node: NodeState, term: int, start: int) -> None:
    """Halts the node if its committed log conflicts with a leader whose term starts at index `start`.

    This detects two conflicts that appends do not reveal: the leader has compacted the conflicting entries and sends a
    snapshot, or a voter that lost its vote has elected a second leader in the same term."""
    if term < node.term or node.log_conflict or _halt_on_conflict(node, start, term):
        return
    previous_index = min(start - 1, node.log.commit)
    if node.log.term(previous_index) >= term:
        node.halt(f"term {term} starts before entry {start} in the local log")


def _is_append_well_formed(message: Message, entries: tuple[RaftEntry, ...]) -> bool:
    return (
        entries[0].index == message.log_index + 1
        and entries[-1].index == message.log_index + len(entries)
        and message.log_term <= entries[0].term <= entries[-1].term <= message.term
    )


def _send_append_ack(node: NodeState, leader: int, index: int) -> None:
    node.outbox_after_persist.append(Message(MessageType.APPEND_RESPONSE, leader, node.id, node.term, log_index=index))


def _reject_append(node: NodeState, message: Message) -> None:
    """Rejects an append, with a hint of the last index at which the logs may match.

    The hinted entry's term is not higher than the term of the leader's entry (paper, end of section 5.3)."""
    hint_index, hint_term = node.log.find_conflict_by_term(message.log_index, message.log_term)
    node.outbox_after_persist.append(
        Message(
            MessageType.APPEND_RESPONSE,
            message.sender,
            node.id,
            node.term,
            log_index=message.log_index,
            reject=True,
            hint_index=hint_index,
            hint_term=hint_term,
        )
    )


def on_heartbeat(node: NodeState, message: Message) -> None:
    _accept_leader(node, message)
    node.log.commit_to(message.commit)
    node.outbox.append(
        Message(MessageType.HEARTBEAT_RESPONSE, message.sender, node.id, node.term, context=message.context)
    )


def on_snapshot(node: NodeState, message: Message) -> None:
    """Handles a snapshot from the leader. Restores it if it is ahead of the log, keeps the log if it matches, and
    ignores a stale snapshot (paper, section 7).

    A node accepts the snapshot even if it is not in the snapshot's configuration. It may have been added after the
    snapshot was taken, and has no other way to reach the later entries. It does not campaign until it appears in a
    configuration."""
    _accept_leader(node, message)
    log, snapshot = node.log, message.snapshot
    if snapshot is None or snapshot.index < 1 or not 1 <= snapshot.term <= message.term:
        node.ignored_messages += 1
        return
    if _halt_on_conflict(node, snapshot.index, snapshot.term):
        return
    if snapshot.index > log.commit:
        if log.matches(snapshot.index, snapshot.term):
            log.commit_to(snapshot.index)
        else:
            log.restore(snapshot)
            node.apply_snapshot_config(snapshot.config)
    _send_append_ack(node, message.sender, log.commit)


def on_timeout_now(node: NodeState, _message: Message) -> None:
    """Handles a leadership transfer by campaigning immediately, without pre-vote and regardless of leases
    (dissertation, section 3.10)."""
    node.start_election(force=True)


_HANDLERS: dict[MessageType, Callable[[NodeState, Message], None]] = {
    MessageType.APPEND: on_append,
    MessageType.HEARTBEAT: on_heartbeat,
    MessageType.SNAPSHOT: on_snapshot,
    MessageType.TIMEOUT_NOW: on_timeout_now,
    MessageType.VOTE: handle_vote_request,
    MessageType.PRE_VOTE: handle_vote_request,
}
