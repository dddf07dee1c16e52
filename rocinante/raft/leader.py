"""The leader role: handles proposals, replication, commits, linearizable reads, membership changes and leadership
transfer.

A new leader first appends an empty entry. It rejects reads and membership changes until that entry is committed (paper,
section 8; dissertation, sections 4.1 and 6.4). It sends entries in parallel with its own disk write, and counts itself
toward a quorum only for persisted entries (dissertation, section 10.2.1). It steps down when it sees a higher term,
loses its quorum, is removed or stops, or when it cannot serve (`handover.py`).

The disk is considered stalled if it makes no progress for an election timeout on entries that the other nodes have
already committed. Such a leader cannot apply entries, while the other nodes are known to be healthy. A leader therefore
stays in place if its disk is only slow, if all disks stall together, or if there is no quorum without it."""

from collections.abc import Callable

from .handover import SuccessorSelector
from .leader_rotation import LeaderRotation, RotationAction
from .membership import decode_config, encode_change, leave_joint, next_config
from .node_state import NodeState, RoleState
from .progress import PeerProgress, PeerProgressState
from .quorum import VoteResult, joint_commit_index, tally_joint_votes
from .read_index import ReadIndexQueue
from .replication import ReplicationTracker
from .types import (
    NONE,
    ConfigChange,
    ConfigTransition,
    EntryKind,
    FatalInconsistency,
    Impairment,
    InvalidChange,
    MembershipConfig,
    Message,
    MessageType,
    ProposalDropped,
    RaftRole,
    ReadNotPossible,
    ReadState,
    TransferRejected,
)
from .voting import handle_vote_request


class LeaderState(RoleState):
    __slots__ = (
        "disk_wait_ticks",
        "heartbeat_due",
        "heartbeat_elapsed",
        "pending_change_index",
        "pending_removal_index",
        "reads",
        "replication",
        "rotation",
        "successors",
        "transferee",
    )

    role = RaftRole.LEADER

    def __init__(self, node: NodeState) -> None:
        super().__init__(node)
        self.replication = ReplicationTracker(node)
        self.reads = ReadIndexQueue(node.id)
        self.rotation = LeaderRotation(node.options, node.random)
        self.successors = SuccessorSelector(node)
        self.transferee = NONE
        self.heartbeat_elapsed = 0
        self.heartbeat_due = False
        self.disk_wait_ticks = 0
        """Ticks for which committed entries have waited for the local disk while it made no progress."""
        self.pending_change_index = node.log.last_index
        """The index of the last entry that may be an unapplied membership change. Only one change may be pending at a
        time."""
        self.pending_removal_index = self._find_pending_voter_removal()
        """The index of an unapplied membership change that removes or demotes a voter, or 0. It blocks proposals (see
        `_check_accepts_proposals`)."""

    def start(self) -> None:
        """Appends the empty entry that starts the leader's term. Size limits do not apply to it."""
        self.node.log.append(self.node.term, EntryKind.NORMAL, b"")
        self.replication.flush_due = True

    # --- time ---------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        node = self.node
        node.election_elapsed += 1
        self.heartbeat_elapsed += 1
        if node.options.lazy_commit:
            self.replication.schedule_broadcast()
        self._tick_leader_rotation()
        if not self._check_disk_stall():
            return
        if node.election_elapsed >= node.options.election_ticks:
            node.election_elapsed = 0
            if not self._check_quorum():
                return
            self._abort_transfer()
            self.successors.on_election_timeout()
        if self._ticks_until_heartbeat <= 0 and not self.rotation.holding:
            self.heartbeat_elapsed = 0
            self.heartbeat_due = True

    @property
    def _ticks_until_heartbeat(self) -> int:
        """A leader without peers never sends one, so that it can sleep."""
        if not self.replication.peers:
            return self.node.options.election_ticks
        return self._heartbeat_interval_ticks - self.heartbeat_elapsed

    @property
    def _heartbeat_interval_ticks(self) -> int:
        """The current heartbeat interval in ticks. If the `spare_heartbeats` option is set, it doubles while the
        cluster is idle."""
        options = self.node.options
        is_idle = (
            options.spare_heartbeats
            and self.all_caught_up
            and self.deferrable_ack_index
            and not self.replication.has_unsent_updates
        )
        return options.heartbeat_ticks * (2 if is_idle else 1)

    def advance_idle_ticks(self, ticks: int) -> None:
        self.node.election_elapsed += ticks
        self.heartbeat_elapsed += ticks

    def _check_quorum(self) -> bool:
        """Steps down, keeping the term, if no quorum has responded within an election timeout. Returns whether this
        node is still the leader."""
        node = self.node
        if self.rotation.holding:
            return True
        if node.options.check_quorum and not self.replication.quorum_active():
            node.become_follower(node.term, NONE)
            return False
        self.replication.set_all_peers_active(False)
        return True

    def _check_disk_stall(self) -> bool:
        """Counts a tick spent waiting for the disk, and steps down if no voter has taken over one election timeout
        after the disk stalled. Returns whether this node is still the leader."""
        node = self.node
        if node.log.persisted >= node.log.commit:
            return True
        self.disk_wait_ticks += 1
        if self.disk_wait_ticks < 2 * node.options.election_ticks:
            return True
        node.disk_stalled = True
        node.become_follower(node.term, NONE)
        return False

    def _hand_over(self, peer: int, *, is_disk_stalled: bool) -> None:
        """Transfers leadership to a peer that has just responded, if it is a suitable successor.

        A response triggers the transfer, not a tick. After a pause of the whole process, ticks are counted before the
        disk can report progress."""
        if self.transferee != NONE or self.rotation.in_progress:
            return
        is_low_on_space = self.node.impairment >= Impairment.NO_WRITES
        if is_low_on_space and not is_disk_stalled and self.node.id in self.find_quorum_impairments():
            return
        peers = self.replication.peers
        # A healthy voter that is down must not rule out one that responds.
        voters = [
            voter
            for voter in self._find_up_to_date_voters()
            if peers[voter].recent_active or peers[voter].previously_active
        ]
        if peer in self.successors.select(voters, is_disk_stalled=is_disk_stalled):
            self.node.disk_stalled |= is_disk_stalled
            self.successors.record_attempt(peer)
            self.transfer_leadership(peer)

    def find_quorum_impairments(self) -> dict[int, Impairment]:
        node = self.node
        if not (node.impairment or any(node.peer_impairments.values())):
            return {}
        # A new leader cannot tell yet which voters are down.
        levels = {
            voter: node.get_impairment(voter)
            for voter in node.config.voters | node.config.voters_outgoing
            if voter == node.id or self.successors.is_new_leadership or self.replication.peers[voter].is_active
        }
        for limit in Impairment:
            votes = {voter: level <= limit for voter, level in levels.items()}
            if tally_joint_votes(node.config, votes) is VoteResult.WON:
                return {voter: level for voter, level in levels.items() if Impairment.HEALTHY < level <= limit}
        return {}

    def _tick_leader_rotation(self) -> None:
        log = self.node.log
        action = self.rotation.tick(all_committed=log.commit == log.last_index)
        if action is RotationAction.DRAIN:
            if self._may_rotate_leadership():
                self.rotation.start_drain()
        elif action is RotationAction.HOLD:
            self.node.failed_reads.extend(self.reads.fail_unsent_reads())
            self.heartbeat_due = False
        elif action is RotationAction.RESUME:
            # The peers had nothing to respond to during the hold, so give them a full election timeout.
            self.replication.set_all_peers_active(True)
            self.replication.flush_due = self.heartbeat_due = True
            self.node.election_elapsed = self.heartbeat_elapsed = 0
            self._leave_joint_if_due()
        elif action is RotationAction.TRANSFER and self._may_rotate_leadership():
            node = self.node
            up_to_date = [
                peer for peer in self._find_up_to_date_voters() if node.get_impairment(peer) <= node.impairment
            ]
            if up_to_date:
                self.transfer_leadership(self.node.random.choice(up_to_date))

    def _may_rotate_leadership(self) -> bool:
        config = self.node.config
        return (
            self.transferee == NONE
            and self.replication.committed_in_term
            and len(config.voters | config.voters_outgoing) > 1
        )

    def _find_up_to_date_voters(self) -> list[int]:
        """Returns the responsive voters that have all committed entries. They need the least time to catch up in a
        leadership transfer."""
        config, commit = self.node.config, self.node.log.commit
        return [
            peer.id
            for peer in self.replication.peers.values()
            if peer.id in config.voters and peer.state is PeerProgressState.REPLICATE and peer.match >= commit
        ]

    # --- requests -----------------------------------------------------------------------------------------------

    def propose(self, data: bytes, kind: EntryKind) -> tuple[int, int]:
        node = self.node
        log = node.log
        self._check_accepts_proposals()
        if log.last_index > log.commit:
            uncommitted = log.uncommitted_bytes
            if uncommitted + len(data) > node.options.max_uncommitted_bytes:
                raise ProposalDropped(
                    f"uncommitted entries exceed the size limit ({uncommitted} bytes pending)", node.id, over_limit=True
                )
        index = log.append(node.term, kind, data)
        self.replication.flush_due = True
        return index, node.term

    def _check_accepts_proposals(self) -> None:
        """Raises `ProposalDropped` during a leadership transfer, a leader rotation or the removal of a voter."""
        if self.transferee != NONE:
            raise ProposalDropped("leadership transfer in progress", self.transferee)
        if self.rotation.in_progress:
            raise ProposalDropped("leader rotation in progress")
        if self.pending_removal_index:
            # A voter that is being removed must not receive entries after its removal. With a longer log, it would
            # reject vote requests from nodes that do not yet know that the removal is committed. Those nodes need its
            # vote and could never be elected.
            raise ProposalDropped("a voter is being removed", self.node.id)

    def propose_config_change(self, change: ConfigChange) -> tuple[int, int]:
        node = self.node
        self._check_accepts_proposals()
        if not self.replication.committed_in_term:
            raise InvalidChange("the leader has not committed an entry in its term yet")
        if self.pending_change_index > node.log.applied:
            raise InvalidChange(
                f"an earlier membership change may still be pending at or before index {self.pending_change_index} "
                f"(applied index: {node.log.applied})"
            )
        new_config = next_config(node.config, change)
        index, term = self.propose(encode_change(change, new_config), EntryKind.CONFIG)
        self.pending_change_index = index
        self.pending_removal_index = index if _removes_voter(node.config, new_config) else 0
        return index, term

    def read_index(self, context: int, follower: int) -> None:
        """Starts a linearizable read, or completes it immediately if the leader and `follower` form a quorum.

        `follower` is a node that has acknowledged this leader since it received the read, or `NONE`. In a three-node
        cluster the two form a quorum, so no heartbeat round is needed."""
        if self.rotation.in_progress:
            raise ReadNotPossible("leader rotation in progress")
        if not self.replication.committed_in_term:
            raise ReadNotPossible("the leader has not committed an entry in its term yet")
        if self.reads.count >= self.node.options.max_pending_reads:
            raise ReadNotPossible(f"too many pending reads ({self.reads.count})")
        if joint_commit_index(self.node.config, {self.node.id: 1, follower: 1}):
            self.node.confirmed_reads.append(ReadState(context, self._safe_read_index))
        else:
            self.reads.add(context)

    @property
    def _safe_read_index(self) -> int:
        """The index that a linearizable read must wait for: the highest index at which any node may have acknowledged a
        write."""
        return max(self.node.log.commit, self.replication.announced_persisted)

    def transfer_leadership(self, to: int) -> None:
        """Brings node `to` up to date and then tells it to campaign (dissertation, section 3.10). The transfer is
        aborted after one election timeout."""
        node = self.node
        config = node.config
        if to == node.id:
            raise TransferRejected("to: this node is already the leader")
        if to not in config.voters and to not in config.voters_outgoing:
            raise TransferRejected(f"to: {to:016x} is not a voter")
        if self.rotation.in_progress:
            raise TransferRejected("leader rotation in progress")
        if to == self.transferee:
            return
        self.transferee = to
        node.election_elapsed = 0
        peer = self.replication.peers[to]
        if peer.match == node.log.last_index:
            self._send_timeout_now()
        else:
            self.replication.schedule_append(peer)

    def _send_timeout_now(self) -> None:
        node = self.node
        node.send(Message(MessageType.TIMEOUT_NOW, self.transferee, node.id, node.term))

    def _abort_transfer(self) -> None:
        if self.transferee != NONE:
            self.transferee = NONE
            self._leave_joint_if_due()

    # --- messages -----------------------------------------------------------------------------------------------

    def step(self, message: Message) -> None:
        handler = _HANDLERS.get(message.type)
        if handler is None:
            self.node.ignored_messages += 1
            return
        handler(self, message)

    def on_append_response(self, message: Message) -> None:
        peer = self.replication.peers.get(message.sender)
        log = self.node.log
        if peer is None or message.log_index > log.last_index:
            self.node.ignored_messages += 1
            return
        peer.recent_active = True
        if message.reject:
            self.replication.on_append_rejected(peer, message)
            return
        self.replication.on_append_accepted(peer, message.log_index)
        if peer.id == self.transferee and peer.match == log.last_index:
            self._send_timeout_now()

    def on_heartbeat_response(self, message: Message) -> None:
        peer = self.replication.peers.get(message.sender)
        if peer is None:
            self.node.ignored_messages += 1
            return
        self.replication.on_heartbeat_response(peer)
        if message.context:
            self.reads.record_ack(peer.id, message.context)
            self._release_confirmed_reads()
        is_disk_stalled = self.disk_wait_ticks >= self.node.options.election_ticks
        if is_disk_stalled or self.node.impairment:
            self._hand_over(peer.id, is_disk_stalled=is_disk_stalled)

    def on_vote_request(self, message: Message) -> None:
        handle_vote_request(self.node, message)

    def on_conflicting_leader(self, message: Message) -> None:
        raise FatalInconsistency(
            f"two leaders in term {self.node.term}: this node and {message.sender:016x}; a node voted twice"
        )

    def report_unreachable(self, peer: int) -> None:
        """Returns a peer to the probe state, because messages to it were probably lost."""
        progress = self._get_peer_progress(peer)
        if progress is not None and progress.state is PeerProgressState.REPLICATE:
            progress.become_probe()

    def report_snapshot(self, peer: int, ok: bool) -> None:
        """Records the result of a snapshot transfer to a peer. Probing resumes when the peer next responds."""
        progress = self._get_peer_progress(peer)
        if progress is None or progress.state is not PeerProgressState.SNAPSHOT:
            return
        if not ok:
            progress.pending_snapshot = 0
        progress.become_probe()
        progress.awaiting_response = True

    def _get_peer_progress(self, peer: int) -> PeerProgress | None:
        return self.replication.peers.get(peer)

    # --- output -------------------------------------------------------------------------------------------------

    @property
    def enforces_leader_lease(self) -> bool:
        return not self.rotation.holding

    @property
    def compactable_index(self) -> int:
        return self.replication.compactable_index

    @property
    def idle_ticks(self) -> int:
        """The number of upcoming clock ticks in which the leader has nothing to do, at most until the next
        heartbeat."""
        node = self.node
        if self.rotation.ticks_until_rotation or self.rotation.in_progress or self.replication.has_unsent_updates:
            return 0
        if node.log.persisted < node.log.commit:
            return 0
        return min(self._ticks_until_heartbeat, node.options.election_ticks - node.election_elapsed) - 1

    @property
    def has_deferred_peers(self) -> bool:
        return self.replication.has_deferred_peers and self.node.log.commit < self.node.log.last_index

    @property
    def deferrable_ack_index(self) -> int:
        log = self.node.log
        return log.commit if log.commit == log.last_index and self.transferee == NONE else 0

    @property
    def all_caught_up(self) -> bool:
        last_index = self.node.log.last_index
        return all(
            peer.match == last_index and peer.state is PeerProgressState.REPLICATE
            for peer in self.replication.peers.values()
        )

    @property
    def has_pending_messages(self) -> bool:
        if self.rotation.holding:
            return False
        return self.replication.flush_due or self.heartbeat_due or bool(self.reads.unsent)

    def flush(self) -> None:
        if self.rotation.holding:
            return
        reads = self.reads
        has_new_reads = bool(reads.unsent)
        if has_new_reads:
            reads.start_round(self._safe_read_index)
        if has_new_reads or self.heartbeat_due:
            self.replication.broadcast_heartbeat(reads.current_round, is_periodic=self.heartbeat_due)
            self.heartbeat_due = False
            if has_new_reads:
                self._release_confirmed_reads()  # a single-node cluster is its own quorum
        if self.replication.flush_due:
            self.replication.flush()

    def _release_confirmed_reads(self) -> None:
        self.node.confirmed_reads.extend(self.reads.take_confirmed(self.node.config))

    @property
    def commit_waits_for_disk(self) -> bool:
        """Whether a commit needs only the local disk write, because a peer has persisted more entries or this node is
        the only voter."""
        matches = self.replication.matches
        return max(matches.values()) > matches[self.node.id] or len(self.node.config.voters) == 1

    def on_disk_progress(self) -> None:
        self.disk_wait_ticks = 0

    def on_persisted(self) -> None:
        replication, log = self.replication, self.node.log
        self.disk_wait_ticks = 0
        if replication.matches[self.node.id] < log.persisted:
            replication.matches[self.node.id] = log.persisted
            replication.maybe_commit()

    # --- membership ---------------------------------------------------------------------------------------------

    def on_applied(self) -> None:
        if self.node.config.voters_outgoing:
            self._leave_joint_if_due()

    def _leave_joint_if_due(self) -> None:
        """Proposes to leave a joint configuration that has `auto_leave` set, unless a change is already pending
        (dissertation, section 4.3)."""
        node = self.node
        if not (node.config.joint and node.config.auto_leave) or self.pending_change_index > node.log.applied:
            return
        if self.transferee != NONE or self.rotation.in_progress:
            return  # the next leader will propose it, or this one if the transfer fails
        new_config = leave_joint(node.config)
        change_data = encode_change(ConfigChange(transition=ConfigTransition.LEAVE), new_config)
        self.pending_change_index = node.log.append(node.term, EntryKind.CONFIG, change_data)
        self.pending_removal_index = self.pending_change_index if _removes_voter(node.config, new_config) else 0
        self.replication.flush_due = True

    def _find_pending_voter_removal(self) -> int:
        """Returns the index of an unapplied entry from an earlier term that removes or demotes a voter, or 0. At most
        one such entry exists."""
        log, config = self.node.log, self.node.config
        for index in reversed(log.config_indexes):
            if index <= log.applied:
                break
            new_config = decode_config(log.entry(index).data)
            if new_config is not None and _removes_voter(config, new_config):
                return index
        return 0

    def on_config_change(self) -> None:
        node = self.node
        self.pending_removal_index = 0
        config = node.config
        if node.id not in config.voters and node.id not in config.voters_outgoing:
            # A committed change has removed or demoted this node. The remaining voters continue without it
            # (dissertation, section 4.2.2).
            node.become_follower(node.term, NONE)
            return
        self.replication.reconfigure(config)
        self.replication.maybe_commit()
        if self.transferee not in config.voters and self.transferee not in config.voters_outgoing:
            self._abort_transfer()
        self._release_confirmed_reads()

    def on_exit(self) -> None:
        self.node.failed_reads.extend(self.reads.fail_all())


def _removes_voter(old_config: MembershipConfig, new_config: MembershipConfig) -> bool:
    return bool((old_config.voters | old_config.voters_outgoing) - (new_config.voters | new_config.voters_outgoing))


_HANDLERS: dict[MessageType, Callable[[LeaderState, Message], None]] = {
    MessageType.APPEND_RESPONSE: LeaderState.on_append_response,
    MessageType.HEARTBEAT_RESPONSE: LeaderState.on_heartbeat_response,
    MessageType.VOTE: LeaderState.on_vote_request,
    MessageType.PRE_VOTE: LeaderState.on_vote_request,
    MessageType.APPEND: LeaderState.on_conflicting_leader,
    MessageType.HEARTBEAT: LeaderState.on_conflicting_leader,
    MessageType.SNAPSHOT: LeaderState.on_conflicting_leader,
}
