"""The public interface of the Raft core: the `Raft` class, which represents one node.

The core is single-threaded and uses no clock, socket, file or global random generator. Its inputs are `step`
(messages), `tick` (time), `propose` and related methods (requests), and `report_persisted` and `applied_to` (completed
work). Its outputs are `status` and `Ready`, which documents the caller's obligations.

A call that raises a `RaftError` other than `FatalInconsistency` leaves the state unchanged. After a
`FatalInconsistency` the node must stop, because its stored data or a message from another node violates a Raft
invariant."""

from collections import deque
from collections.abc import Sequence
from random import Random

from .candidate import CandidateState, PreCandidateState
from .follower import FollowerState, check_term_start
from .leader import LeaderState
from .log import EntryReader, RaftLog, fail_evicted_entry_read
from .membership import apply_config_entry, check_config
from .node_state import NodeState, NotReadyState
from .options import RaftOptions
from .status import RaftStatus, build_status
from .types import (
    NONE,
    ConfigChange,
    EntryKind,
    FatalInconsistency,
    HardState,
    MembershipConfig,
    Message,
    MessageType,
    RaftEntry,
    RaftRole,
    ReadNotPossible,
    Ready,
    SnapshotMeta,
)
from .voting import reject_stale_pre_vote

_LEADER_MESSAGE_TYPES = frozenset({MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT})
_RESPONSE_TYPES = frozenset(
    {
        MessageType.PRE_VOTE_RESPONSE,
        MessageType.VOTE_RESPONSE,
        MessageType.APPEND_RESPONSE,
        MessageType.HEARTBEAT_RESPONSE,
    }
)


class Raft(NodeState):
    """The Raft state machine of one node. It starts from the stored state, in the not-ready role."""

    __slots__ = (
        "_inflight_hard_states",
        "_persisted_number",
        "_ready_number",
        "_submitted_commit",
        "_submitted_vote",
        "_unapplied_changes",
        "_unsaved_commit_ticks",
    )

    def __init__(
        self,
        node_id: int,
        options: RaftOptions,
        *,
        hard_state: HardState,
        snapshot: SnapshotMeta,
        entries: Sequence[RaftEntry],
        applied: int,
        random: Random,
        ready: bool = False,
        read_entries: EntryReader = fail_evicted_entry_read,
    ) -> None:
        """Initializes the node from its stored state.

        `applied` is the last index that the state machine has applied, and is at least `snapshot.index`. `entries` may
        start before the snapshot. `read_entries` reloads entries whose data was evicted from memory. Raises
        `FatalInconsistency` if the stored state is inconsistent."""
        if node_id == NONE:
            raise ValueError("node_id: must not be 0")
        log = RaftLog(snapshot, entries, commit=hard_state.commit, applied=applied, read_entries=read_entries)
        if hard_state.term < log.last_term:
            raise FatalInconsistency(
                f"the stored term is {hard_state.term}, but the log has an entry of term {log.last_term}"
            )
        super().__init__(node_id, options, hard_state, log, check_config(snapshot.config), random)
        self._ready_number = self._persisted_number = 0
        self._inflight_hard_states: deque[tuple[int, HardState]] = deque()
        self._submitted_vote = (hard_state.term, hard_state.vote)
        self._submitted_commit = hard_state.commit
        self._unsaved_commit_ticks = 0
        self._unapplied_changes: deque[int] = deque()
        for index in log.config_indexes:
            if snapshot.index < index <= log.applied:
                self.config = apply_config_entry(self.config, log.entry(index))
        self.role_state = NotReadyState(self)
        if ready:
            self.set_ready()

    # --- roles --------------------------------------------------------------------------------------------------

    @property
    def role(self) -> RaftRole:
        return self.role_state.role

    def set_ready(self) -> None:
        """Makes a not-ready node a follower with a new election timeout. Has no effect on a ready or halted node."""
        if self.role is RaftRole.NOT_READY and not self.log_conflict:
            self.become_follower(self.term, NONE)

    def set_not_ready(self) -> None:
        """Stops participating in Raft immediately and drops unsent messages. A leader should call `transfer_leadership`
        first."""
        self.role_state.on_exit()
        self.leader = NONE
        self.outbox.clear()
        self.outbox_after_persist.clear()
        self.role_state = NotReadyState(self)

    def halt(self, log_conflict: str) -> None:
        """Stops participating in Raft permanently, because the committed log conflicts with the leader's log."""
        self.log_conflict = log_conflict
        self.set_not_ready()

    @property
    def term_start_index(self) -> int:
        """The index of the first entry in this leader's term, or 0 if this node is not the leader."""
        return self.role_state.replication.term_start if isinstance(self.role_state, LeaderState) else 0

    def check_leader_term_start(self, term: int, term_start: int) -> None:
        """Halts the node if a peer reports a first index for its term that conflicts with the committed log."""
        if term_start:
            check_term_start(self, term, term_start)

    def become_follower(self, term: int, leader: int) -> None:
        self.role_state.on_exit()
        self._enter_term(term)
        self.leader = leader
        self.reset_election_timer()
        if leader != NONE:
            self.ticks_since_leader = 0
        self.role_state = FollowerState(self)

    def become_candidate(self, *, force: bool) -> None:
        self._enter_term(self.term + 1)
        self.vote = self.id
        self.leader = NONE
        self.reset_election_timer()
        candidate = CandidateState(self)
        self.role_state = candidate
        candidate.start(force=force)

    def become_leader(self) -> None:
        if self.role is not RaftRole.CANDIDATE:
            raise FatalInconsistency(f"a {self.role} cannot become leader")
        self.leader = self.id
        self.election_elapsed = self.ticks_since_leader = 0
        leader = LeaderState(self)
        self.role_state = leader
        leader.start()

    def start_election(self, *, force: bool = False) -> None:
        """Starts an election, unless this node is not promotable, defers to a less impaired one, or has a committed
        membership change that is not yet applied."""
        log = self.log
        if not self.promotable or log.has_config_entry_between(log.applied, log.commit):
            return
        if self.defers_campaign and not force:
            return
        if self.options.pre_vote and not force:
            self.leader = NONE
            self.reset_election_timer()
            pre_candidate = PreCandidateState(self)
            self.role_state = pre_candidate
            pre_candidate.start()
        else:
            self.become_candidate(force=force)

    def campaign(self) -> None:
        """Starts an election without waiting for the election timeout. Has no effect on a leader or a not-ready
        node."""
        if self.role not in (RaftRole.LEADER, RaftRole.NOT_READY):
            self.start_election()

    def forget_leader(self) -> None:
        """Clears a follower's current leader, so that it can grant votes without waiting for the leader's lease to
        expire.

        Use it when the leader's process is known to have exited. If the leader is in fact alive, its next message
        restores it."""
        if self.role is RaftRole.FOLLOWER:
            self.leader = NONE

    def _enter_term(self, term: int) -> None:
        if term < self.term:
            raise FatalInconsistency(f"cannot decrease the term from {self.term} to {term}")
        if term > self.term:
            self.term = term
            self.vote = NONE

    # --- input --------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advances the logical clock by one tick.

        If the commit index is the only part of the hard state that changed, it is persisted after one election
        timeout."""
        if self.role_state.accepts_messages and self.log.commit > self._submitted_commit:
            self._unsaved_commit_ticks += 1
        self.role_state.tick()

    def advance_idle_ticks(self, ticks: int) -> None:
        """Advances the logical clock by several ticks in one call. `ticks` must not exceed `idle_ticks`."""
        if self.role_state.accepts_messages and self.log.commit > self._submitted_commit:
            self._unsaved_commit_ticks += ticks
        self.role_state.advance_idle_ticks(ticks)

    def step(self, message: Message) -> None:
        """Processes a message from a peer. Misaddressed, stale and unexpected messages are counted in
        `ignored_messages`."""
        if not self.role_state.accepts_messages or not self._has_valid_header(message):
            self.ignored_messages += 1
            return
        if message.term > self.term:
            if not self._enter_higher_term(message):
                self.ignored_messages += 1
                return
        elif message.term < self.term:
            self._handle_lower_term(message)
            return
        self.role_state.step(message)

    def _has_valid_header(self, message: Message) -> bool:
        return (
            message.to == self.id
            and message.sender not in (NONE, self.id)
            and 0 < message.term <= self.term + self.options.max_term_leap
        )

    def _enter_higher_term(self, message: Message) -> bool:
        """Handles a message with a higher term, which normally makes this node a follower in that term (paper, section
        5.1). Returns False if the message must be ignored."""
        message_type = message.type
        if message_type in _RESPONSE_TYPES and message.sender not in self.config.members:
            return False
        if message_type is MessageType.VOTE or message_type is MessageType.PRE_VOTE:
            if self.in_lease and not message.force:
                return False  # do not disrupt an active leader (dissertation, section 4.2.3)
            if message_type is MessageType.PRE_VOTE:
                return True
        elif message_type is MessageType.PRE_VOTE_RESPONSE and not message.reject:
            return True  # it carries the proposed term, which no node has entered yet
        self.become_follower(message.term, message.sender if message_type in _LEADER_MESSAGE_TYPES else NONE)
        return True

    def _handle_lower_term(self, message: Message) -> None:
        """Drops a message with a lower term, or responds with the current term if the sender would otherwise be stuck.

        This applies to two kinds of senders. A stale leader would be ignored indefinitely, because with pre-vote or
        check-quorum this node does not force an election either. A pre-candidate would keep campaigning with its old
        term (etcd #8501)."""
        if message.type in _LEADER_MESSAGE_TYPES and (self.options.check_quorum or self.options.pre_vote):
            self.send(Message(MessageType.APPEND_RESPONSE, message.sender, self.id, self.term))
        elif message.type is MessageType.PRE_VOTE:
            reject_stale_pre_vote(self, message)
        else:
            self.ignored_messages += 1

    def _require_leader(self) -> LeaderState:
        leader = self.role_state
        if isinstance(leader, LeaderState):
            return leader
        raise leader.build_rejection_error()

    def update_options(self, options: RaftOptions) -> None:
        """Replaces the node's timeouts and limits at run time.

        The randomized election timeout and the leader's rotation interval are chosen again if their settings changed.
        In-flight windows keep their sizes until the next time this node becomes leader.

        This is safe at any time, even if nodes have different options, because Raft's safety does not depend on
        timing."""
        timeout_changed = options.election_ticks != self.options.election_ticks
        self.options = options
        if timeout_changed:
            self.election_timeout_ticks = options.election_ticks + self.random.randrange(options.election_ticks)
        if isinstance(self.role_state, LeaderState):
            self.role_state.rotation.update_options(options)

    def propose(self, data: bytes, kind: EntryKind = EntryKind.NORMAL) -> tuple[int, int]:
        """Appends `data` to the leader's log as a normal or cluster version upgrade (`RULES`) entry, and returns its
        index and term.

        The proposal is committed if an entry with that index and term is applied. Raises `NotLeader`, or
        `ProposalDropped` if proposals are temporarily rejected."""
        return self._require_leader().propose(data, kind)

    def propose_config_change(self, change: ConfigChange) -> tuple[int, int]:
        """Appends a membership change to the leader's log, and returns its index and term.

        Raises the same errors as `propose`, and `InvalidChange` if the change is not allowed."""
        return self._require_leader().propose_config_change(change)

    def read_index(self, context: int, follower: int = NONE, term: int = 0) -> None:
        """Requests a linearizable read. The result appears under `context` in `Ready.reads` or `Ready.failed_reads`.

        For a forwarded read, `follower` is the node that forwarded it, and `term` is the term in which that node
        followed the leader after it received the read. Raises `ReadNotPossible` if the read cannot start."""
        leader = self.role_state
        if not isinstance(leader, LeaderState):
            raise ReadNotPossible(str(leader.build_rejection_error()))
        leader.read_index(context, follower if term == self.term else NONE)

    def request_commit_notice(self, peer: int) -> None:
        """Makes the leader notify `peer` as soon as the entries now in the log are committed.

        Call it when a client of that peer is waiting for those entries. It has an effect only with `lazy_commit`."""
        if isinstance(self.role_state, LeaderState):
            self.role_state.replication.request_commit_notice(peer)

    def replicate_to_all(self, *, suspend_deferral: bool) -> None:
        """Sends every peer the entries that it has not been sent yet.

        With `suspend_deferral`, all peers also receive new entries immediately for one election timeout."""
        if isinstance(self.role_state, LeaderState):
            self.role_state.replication.replicate_to_all(suspend_deferral=suspend_deferral)

    def set_commit_subscription(self, peer: int, subscribed: bool, infers_commit: bool = False) -> None:
        """Sets whether the leader notifies `peer` of every commit immediately, because a client of that peer watches
        committed entries.

        A subscription acts like `request_commit_notice` for all future entries. `infers_commit` means that the peer
        derives the commit index from the leader's persisted index (see `FollowerState.on_persisted`)."""
        if isinstance(self.role_state, LeaderState):
            self.role_state.replication.set_commit_subscription(peer, subscribed, infers_commit)

    def report_peer_log_loss(self, peer: int, last_index: int) -> None:
        """Resets the replication progress of a peer that has lost acknowledged entries, and whose log now ends at
        `last_index`.

        The leader then probes the peer again. Otherwise it would never go back below an acknowledged index."""
        if isinstance(self.role_state, LeaderState):
            self.role_state.replication.reset_after_log_loss(peer, last_index)

    def transfer_leadership(self, to: int) -> None:
        """Starts a leadership transfer to node `to`. The transfer is aborted after one election timeout.

        Raises `NotLeader` or `TransferRejected`."""
        self._require_leader().transfer_leadership(to)

    def report_unreachable(self, peer: int) -> None:
        """Reports that messages to `peer` were lost or could not be sent."""
        leader = self.role_state
        if isinstance(leader, LeaderState):  # only a leader tracks replication progress
            leader.report_unreachable(peer)

    def report_snapshot(self, peer: int, ok: bool) -> None:
        """Reports whether the snapshot requested by a `SNAPSHOT` message was delivered to `peer`."""
        leader = self.role_state
        if isinstance(leader, LeaderState):  # only a leader sends snapshots
            leader.report_snapshot(peer, ok)

    # --- output -------------------------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Returns whether there are messages to send, state to persist or entries to apply, which `ready` would
        return."""
        log = self.log
        return bool(
            self.outbox
            or self.outbox_after_persist
            or log.has_work(self.options.max_applying_bytes)
            or self.role_state.has_pending_messages
            or self.confirmed_reads
            or self.failed_reads
            or self._must_write_hard_state
        )

    @property
    def _must_write_hard_state(self) -> bool:
        return (
            self._submitted_vote != (self.term, self.vote) or self._unsaved_commit_ticks >= self.options.election_ticks
        )

    def ready(self) -> Ready:
        """Returns all pending work as a `Ready`. Each item of work is returned only once."""
        self.role_state.flush()
        self._ready_number = number = self._ready_number + 1
        snapshot, entries = self.log.take_pending_writes(number)
        hard_state = None
        if entries or snapshot is not None or self._must_write_hard_state:
            hard_state = HardState(self.term, self.vote, self.log.commit)
            self._submitted_vote = (self.term, self.vote)
            self._submitted_commit = self.log.commit
            self._unsaved_commit_ticks = 0
            self._inflight_hard_states.append((number, hard_state))
        committed = self.log.take_committed(self.options.max_committed_bytes, self.options.max_applying_bytes)
        if committed and self.log.has_config_entry_between(committed[0].index - 1, committed[-1].index):
            self._unapplied_changes.extend(
                index for index in self.log.config_indexes if committed[0].index <= index <= committed[-1].index
            )
        ready = Ready(
            number,
            hard_state,
            entries,
            snapshot,
            self.outbox,
            self.outbox_after_persist,
            committed,
            tuple(self.confirmed_reads),
            tuple(self.failed_reads),
        )
        self.outbox = []
        self.outbox_after_persist = []
        if self.confirmed_reads:
            self.confirmed_reads = []
        if self.failed_reads:
            self.failed_reads = []
        return ready

    @property
    def commit_waits_for_disk(self) -> bool:
        """Whether the next commit is waiting only for this node's own log write to become durable."""
        return self.role_state.commit_waits_for_disk

    @property
    def idle_ticks(self) -> int:
        """The number of upcoming ticks that will have no effect, unless other input arrives first.

        The caller may sleep through these ticks. It must then count them before it steps the messages that arrived
        during the sleep."""
        idle_count = self.role_state.idle_ticks
        if self.log.commit > self._submitted_commit:
            idle_count = min(idle_count, self.options.election_ticks - self._unsaved_commit_ticks - 1)
        return max(0, idle_count)

    def report_persisted(self, number: int) -> None:
        """Reports that the disk writes of all `Ready` batches up to sequence number `number` are durable."""
        if number > self._ready_number:
            raise FatalInconsistency(
                f"Ready {number} was reported as persisted, but only {self._ready_number} Readys were created"
            )
        if number <= self._persisted_number:
            return
        self._persisted_number = number
        self.disk_stalled = False
        while self._inflight_hard_states and self._inflight_hard_states[0][0] <= number:
            self.durable_state = self._inflight_hard_states.popleft()[1]
        self.log.mark_persisted(number)
        self.role_state.on_persisted()

    def report_disk_progress(self) -> None:
        """Reports that the disk has not stalled, because it completed work other than a log write, such as a
        compaction."""
        self.role_state.on_disk_progress()

    def request_sync(self) -> None:
        """Forces the next `Ready` batch to write the hard state even if it is unchanged, as a health check of the
        disk."""
        self._unsaved_commit_ticks = self.options.election_ticks

    def applied_to(self, index: int) -> None:
        """Reports that the state machine has applied all entries up to `index`."""
        if self._unapplied_changes and self._unapplied_changes[0] <= index:
            raise FatalInconsistency(
                f"index {index} was reported as applied, but the membership change at index "
                f"{self._unapplied_changes[0]} was not applied"
            )
        self.log.applied_to(index)
        self.role_state.on_applied()

    def apply_config_change(self, entry: RaftEntry) -> MembershipConfig:
        """Applies a `CONFIG` entry from `Ready.committed` and returns the new configuration.

        Call it once for each such entry, in log order, while handling the Ready and before the next `step`."""
        if not self._unapplied_changes or self._unapplied_changes[0] != entry.index:
            raise FatalInconsistency(f"entry {entry.index} is not the next membership change to apply")
        self._unapplied_changes.popleft()
        self._switch_config(apply_config_entry(self.config, entry))
        if self._submitted_commit < entry.index:
            # Persist the commit index with the next Ready. If a restart lost this commit, the node would request votes
            # from nodes that may no longer exist.
            self._unsaved_commit_ticks = self.options.election_ticks
        return self.config

    def apply_snapshot_config(self, config: MembershipConfig) -> None:
        self._unapplied_changes.clear()
        self._switch_config(check_config(config))

    def vote_for_leader(self) -> None:
        """Records a vote for the current leader, unless this node already has a vote in this term.

        This is for a node that lost its data. Its earlier vote no longer matters, because it now cannot vote for
        another candidate in this term."""
        if self.vote == NONE and self.leader != NONE:
            self.vote = self.leader

    def _switch_config(self, config: MembershipConfig) -> None:
        if config != self.config:
            self.config = config
            self.role_state.on_config_change()

    def compact(self, index: int, snapshot: SnapshotMeta) -> bool:
        """Discards the log entries up to `index`. Peers that need those entries receive `snapshot` instead.

        Raises `ValueError` unless `index <= snapshot.index <= applied`. Entries between `index` and the snapshot are
        kept for slightly lagging peers. Returns False without compacting if a newer snapshot exists or is being
        restored."""
        return self.log.compact(index, snapshot)

    def status(self) -> RaftStatus:
        return build_status(self)
