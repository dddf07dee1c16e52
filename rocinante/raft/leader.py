"""The leader role: handles proposals, replication, commits, linearizable reads, membership changes and leadership
transfer.

A new leader first appends an empty entry. It rejects reads and membership changes until that entry is committed (paper,
section 8; dissertation, sections 4.1 and 6.4). It sends entries in parallel with its own disk write, and counts itself
toward a quorum only for persisted entries (dissertation, section 10.2.1). It steps down when it sees a higher term,
loses its quorum, is removed or stops, or when its disk stalls.

The disk is considered stalled if it makes no progress for an election timeout on entries that the other nodes have
already committed. Such a leader cannot apply entries, while the other nodes are known to be healthy. A leader therefore
stays in place if its disk is only slow, if all disks stall together, or if there is no quorum without it."""

from __future__ import annotations

from collections.abc import Callable

from .membership import decode_config, encode_change, leave_joint, next_config
from .node_state import Behaviour, Server
from .progress import Progress, ProgressState
from .quorum import joint_commit
from .read_index import Reads
from .replication import Replication
from .rotation import Act, Rotation
from .types import (
    NONE,
    Config,
    ConfigChange,
    EntryKind,
    FatalInconsistency,
    InvalidChange,
    Message,
    MessageType,
    ProposalDropped,
    ReadNotPossible,
    ReadState,
    Role,
    TransferRefused,
    Transition,
)
from .voting import answer_vote


class Leader(Behaviour):
    __slots__ = (
        "disk_wait",
        "heartbeat_due",
        "heartbeat_elapsed",
        "pending_change",
        "reads",
        "removal",
        "replication",
        "rotation",
        "transferee",
    )

    role = Role.LEADER

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self.replication = Replication(server)
        self.reads = Reads(server.id)
        self.rotation = Rotation(server.options, server.random)
        self.transferee = NONE
        self.heartbeat_elapsed = 0
        self.heartbeat_due = False
        self.disk_wait = 0
        """Ticks for which committed entries have waited for the local disk while it made no progress."""
        self.pending_change = server.log.last_index
        """The index of the last entry that may be an unapplied membership change. Only one change may be pending at a
        time."""
        self.removal = self._inherited_removal()
        """The index of an unapplied membership change that removes or demotes a voter, or 0. It blocks proposals (see
        `_check_accepts_proposals`)."""

    def start(self) -> None:
        """Appends the empty entry that starts the leader's term. Size limits do not apply to it."""
        self.server.log.append(self.server.term, EntryKind.NORMAL, b"")
        self.replication.due = True

    # --- time ---------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        server = self.server
        server.elapsed += 1
        self.heartbeat_elapsed += 1
        if server.options.lazy_commit:
            self.replication.tell_all()
        self._turn()
        if not self._check_disk():
            return
        if server.elapsed >= server.options.election_ticks:
            server.elapsed = 0
            if not self._check_quorum():
                return
            self._abort_transfer()
        if self.heartbeat_elapsed >= self._heartbeat_ticks and not self.rotation.holding:
            self.heartbeat_elapsed = 0
            self.heartbeat_due = True

    @property
    def _heartbeat_ticks(self) -> int:
        """The current heartbeat interval in ticks. With `spare_heartbeats`, it doubles while the cluster is idle."""
        options = self.server.options
        rests = options.spare_heartbeats and self.is_level and self.settled and not self.replication.has_news
        return options.heartbeat_ticks * (2 if rests else 1)

    def rest(self, ticks: int) -> None:
        self.server.elapsed += ticks
        self.heartbeat_elapsed += ticks

    def _check_quorum(self) -> bool:
        """Steps down, keeping the term, if no quorum has responded within an election timeout. Returns whether this
        node is still the leader."""
        server = self.server
        if self.rotation.holding:
            return True
        if server.options.check_quorum and not self.replication.quorum_active():
            server.become_follower(server.term, NONE)
            return False
        self.replication.set_active(False)
        return True

    def _check_disk(self) -> bool:
        """Counts a tick spent waiting for the disk, and steps down if no voter has taken over one election timeout
        after the disk stalled. Returns whether this node is still the leader."""
        server = self.server
        if server.log.persisted >= server.log.commit:
            return True
        self.disk_wait += 1
        if self.disk_wait < 2 * server.options.election_ticks:
            return True
        server.disk_stalled = True
        server.become_follower(server.term, NONE)
        return False

    def _yield_to(self, peer: int) -> None:
        """Transfers leadership to a peer that has just responded, because the local disk has stalled.

        A response triggers the transfer, not a tick. After a pause of the whole process, ticks are counted before the
        disk can report progress."""
        if self.transferee == NONE and not self.rotation.closed and peer in self._up_to_date_voters():
            self.server.disk_stalled = True
            self.transfer(peer)

    def _turn(self) -> None:
        log = self.server.log
        act = self.rotation.tick(settled=log.commit == log.last_index)
        if act is Act.DRAIN:
            if self._may_rotate():
                self.rotation.drain()
        elif act is Act.HOLD:
            self.server.reads_failed.extend(self.reads.fail_unsent())
            self.heartbeat_due = False
        elif act is Act.RESUME:
            # The peers had nothing to respond to during the hold, so give them a full election timeout.
            self.replication.set_active(True)
            self.replication.due = self.heartbeat_due = True
            self.server.elapsed = self.heartbeat_elapsed = 0
            self._leave_joint_if_due()
        elif act is Act.TRANSFER and self._may_rotate():
            up_to_date = self._up_to_date_voters()
            if up_to_date:
                self.transfer(self.server.random.choice(up_to_date))

    def _may_rotate(self) -> bool:
        config = self.server.config
        return (
            self.transferee == NONE
            and self.replication.committed_in_term
            and len(config.voters | config.voters_outgoing) > 1
        )

    def _up_to_date_voters(self) -> list[int]:
        """Returns the responsive voters that have all committed entries. They need the least time to catch up in a
        leadership transfer."""
        config, commit = self.server.config, self.server.log.commit
        return [
            peer.id
            for peer in self.replication.peers.values()
            if peer.id in config.voters and peer.state is ProgressState.REPLICATE and peer.match >= commit
        ]

    # --- requests -----------------------------------------------------------------------------------------------

    def propose(self, data: bytes, kind: EntryKind) -> tuple[int, int]:
        server = self.server
        log = server.log
        self._check_open()
        if log.last_index > log.commit:
            uncommitted = log.uncommitted_bytes
            if uncommitted + len(data) > server.options.max_uncommitted_bytes:
                raise ProposalDropped(f"uncommitted entries exceed the size limit ({uncommitted} bytes pending)", server.id, over_limit=True)
        index = log.append(server.term, kind, data)
        self.replication.due = True
        return index, server.term

    def _check_open(self) -> None:
        """Raises `ProposalDropped` during a leadership transfer, a leader rotation or the removal of a voter."""
        if self.transferee != NONE:
            raise ProposalDropped("leadership transfer in progress", self.transferee)
        if self.rotation.closed:
            raise ProposalDropped("leader rotation in progress")
        if self.removal:
            # A voter that is being removed must not receive entries after its removal. With a longer log, it would
            # reject vote requests from nodes that do not yet know that the removal is committed. Those nodes need its
            # vote and could never be elected.
            raise ProposalDropped("a voter is being removed", self.server.id)

    def propose_change(self, change: ConfigChange) -> tuple[int, int]:
        server = self.server
        self._check_open()
        if not self.replication.committed_in_term:
            raise InvalidChange("the leader has not committed an entry in its term yet")
        if self.pending_change > server.log.applied:
            raise InvalidChange(
                f"an earlier membership change may still be pending at or before index {self.pending_change} (applied index: {server.log.applied})"
            )
        result = next_config(server.config, change)
        index, term = self.propose(encode_change(change, result), EntryKind.CONFIG)
        self.pending_change = index
        self.removal = index if _takes_vote(server.config, result) else 0
        return index, term

    def read_index(self, context: int, follower: int) -> None:
        """Starts a linearizable read, or completes it immediately if the leader and `follower` form a quorum.

        `follower` is a node that has acknowledged this leader since it received the read, or `NONE`. In a three-node
        cluster the two form a quorum, so no heartbeat round is needed."""
        if self.rotation.closed:
            raise ReadNotPossible("leader rotation in progress")
        if not self.replication.committed_in_term:
            raise ReadNotPossible("the leader has not committed an entry in its term yet")
        if self.reads.count >= self.server.options.max_pending_reads:
            raise ReadNotPossible(f"too many pending reads ({self.reads.count})")
        if joint_commit(self.server.config, {self.server.id: 1, follower: 1}):
            self.server.reads_done.append(ReadState(context, self._read_point))
        else:
            self.reads.add(context)

    @property
    def _read_point(self) -> int:
        """The index that a linearizable read must wait for: the highest index at which any node may have acknowledged a
        write."""
        return max(self.server.log.commit, self.replication.stored_told)

    def transfer(self, to: int) -> None:
        """Brings node `to` up to date and then tells it to campaign (dissertation, section 3.10). The transfer is
        aborted after one election timeout."""
        server = self.server
        config = server.config
        if to == server.id:
            raise TransferRefused("to: this node is already the leader")
        if to not in config.voters and to not in config.voters_outgoing:
            raise TransferRefused(f"to: {to:016x} is not a voter")
        if self.rotation.closed:
            raise TransferRefused("leader rotation in progress")
        if to == self.transferee:
            return
        self.transferee = to
        server.elapsed = 0
        peer = self.replication.peers[to]
        if peer.match == server.log.last_index:
            self._send_timeout_now()
        else:
            self.replication.want(peer)

    def _send_timeout_now(self) -> None:
        server = self.server
        server.send(Message(MessageType.TIMEOUT_NOW, self.transferee, server.id, server.term))

    def _abort_transfer(self) -> None:
        if self.transferee != NONE:
            self.transferee = NONE
            self._leave_joint_if_due()

    # --- messages -----------------------------------------------------------------------------------------------

    def step(self, message: Message) -> None:
        handler = _HANDLERS.get(message.type)
        if handler is None:
            self.server.ignored += 1
            return
        handler(self, message)

    def on_append_response(self, message: Message) -> None:
        peer = self.replication.peers.get(message.sender)
        log = self.server.log
        if peer is None or message.log_index > log.last_index:
            self.server.ignored += 1
            return
        peer.recent_active = True
        if message.reject:
            self.replication.on_rejected(peer, message)
            return
        self.replication.on_accepted(peer, message.log_index)
        if peer.id == self.transferee and peer.match == log.last_index:
            self._send_timeout_now()

    def on_heartbeat_response(self, message: Message) -> None:
        peer = self.replication.peers.get(message.sender)
        if peer is None:
            self.server.ignored += 1
            return
        self.replication.on_heartbeat_answer(peer)
        if message.context:
            self.reads.confirm(peer.id, message.context)
            self._answer_reads()
        if self.disk_wait >= self.server.options.election_ticks:
            self._yield_to(peer.id)

    def on_vote_request(self, message: Message) -> None:
        answer_vote(self.server, message)

    def on_rival(self, message: Message) -> None:
        raise FatalInconsistency(
            f"two leaders in term {self.server.term}: this node and {message.sender:016x}; a node voted twice"
        )

    def report_unreachable(self, peer: int) -> None:
        """Returns a peer to the probe state, because messages to it were probably lost."""
        progress = self._peer(peer)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe()

    def report_snapshot(self, peer: int, ok: bool) -> None:
        """Records the result of a snapshot transfer to a peer. Probing resumes when the peer next responds."""
        progress = self._peer(peer)
        if progress is None or progress.state is not ProgressState.SNAPSHOT:
            return
        if not ok:
            progress.pending_snapshot = 0
        progress.become_probe()
        progress.held = True

    def _peer(self, peer: int) -> Progress | None:
        return self.replication.peers.get(peer)

    # --- output -------------------------------------------------------------------------------------------------

    @property
    def claims_lease(self) -> bool:
        return not self.rotation.holding

    @property
    def followed(self) -> int:
        return self.replication.followed

    @property
    def quiet_ticks(self) -> int:
        """The number of upcoming ticks that will have no effect. They end at the next heartbeat at the latest."""
        server = self.server
        if self.rotation.turn_left or self.rotation.closed or self.replication.has_news:
            return 0
        if server.log.persisted < server.log.commit:
            return 0
        options = server.options
        return min(self._heartbeat_ticks - self.heartbeat_elapsed, options.election_ticks - server.elapsed) - 1

    @property
    def spares_peers(self) -> bool:
        return self.replication.late and self.server.log.commit < self.server.log.last_index

    @property
    def settled(self) -> int:
        log = self.server.log
        return log.commit if log.commit == log.last_index and self.transferee == NONE else 0

    @property
    def is_level(self) -> bool:
        last = self.server.log.last_index
        return all(
            peer.match == last and peer.state is ProgressState.REPLICATE for peer in self.replication.peers.values()
        )

    @property
    def has_output(self) -> bool:
        if self.rotation.holding:
            return False
        return self.replication.due or self.heartbeat_due or bool(self.reads.unsent)

    def flush(self) -> None:
        if self.rotation.holding:
            return
        reads = self.reads
        asked = bool(reads.unsent)
        if asked:
            reads.start_round(self._read_point)
        if asked or self.heartbeat_due:
            self.replication.broadcast_heartbeat(reads.current, timer=self.heartbeat_due)
            self.heartbeat_due = False
            if asked:
                self._answer_reads()  # a single-node cluster is its own quorum
        if self.replication.due:
            self.replication.flush()

    def _answer_reads(self) -> None:
        self.server.reads_done.extend(self.reads.take_confirmed(self.server.config))

    @property
    def awaits_disk(self) -> bool:
        """Whether a commit needs only the local disk write, because a peer has persisted more entries or this node is
        the only voter."""
        matches = self.replication.matches
        return max(matches.values()) > matches[self.server.id] or len(self.server.config.voters) == 1

    def on_disk_progress(self) -> None:
        self.disk_wait = 0

    def on_persisted(self) -> None:
        replication, log = self.replication, self.server.log
        self.disk_wait = 0
        if replication.matches[self.server.id] < log.persisted:
            replication.matches[self.server.id] = log.persisted
            replication.maybe_commit()

    # --- membership ---------------------------------------------------------------------------------------------

    def on_applied(self) -> None:
        if self.server.config.voters_outgoing:
            self._leave_joint_if_due()

    def _leave_joint_if_due(self) -> None:
        """Proposes to leave a joint configuration that has `auto_leave` set, unless a change is already pending
        (dissertation, section 4.3)."""
        server = self.server
        if not (server.config.joint and server.config.auto_leave) or self.pending_change > server.log.applied:
            return
        if self.transferee != NONE or self.rotation.closed:
            return  # the next leader will propose it, or this one if the transfer fails
        result = leave_joint(server.config)
        leave = encode_change(ConfigChange(transition=Transition.LEAVE), result)
        self.pending_change = server.log.append(server.term, EntryKind.CONFIG, leave)
        self.removal = self.pending_change if _takes_vote(server.config, result) else 0
        self.replication.due = True

    def _inherited_removal(self) -> int:
        """Returns the index of an unapplied entry from an earlier term that removes or demotes a voter, or 0. At most
        one such entry exists."""
        log, config = self.server.log, self.server.config
        for index in reversed(log.config_indexes):
            if index <= log.applied:
                break
            result = decode_config(log.entry(index).data)
            if result is not None and _takes_vote(config, result):
                return index
        return 0

    def on_config(self) -> None:
        server = self.server
        self.removal = 0
        config = server.config
        if server.id not in config.voters and server.id not in config.voters_outgoing:
            # A committed change has removed or demoted this node. The remaining voters continue without it
            # (dissertation, section 4.2.2).
            server.become_follower(server.term, NONE)
            return
        self.replication.reconfigure(config)
        self.replication.maybe_commit()
        if self.transferee not in config.voters and self.transferee not in config.voters_outgoing:
            self._abort_transfer()
        self._answer_reads()

    def leave(self) -> None:
        self.server.reads_failed.extend(self.reads.fail_all())


def _takes_vote(before: Config, after: Config) -> bool:
    return bool((before.voters | before.voters_outgoing) - (after.voters | after.voters_outgoing))


_HANDLERS: dict[MessageType, Callable[[Leader, Message], None]] = {
    MessageType.APPEND_RESPONSE: Leader.on_append_response,
    MessageType.HEARTBEAT_RESPONSE: Leader.on_heartbeat_response,
    MessageType.VOTE: Leader.on_vote_request,
    MessageType.PRE_VOTE: Leader.on_vote_request,
    MessageType.APPEND: Leader.on_rival,
    MessageType.HEARTBEAT: Leader.on_rival,
    MessageType.SNAPSHOT: Leader.on_rival,
}
