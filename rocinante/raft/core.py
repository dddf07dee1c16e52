"""The public interface of the Raft core: the `Raft` class, which represents one node.

The core is single-threaded and uses no clock, socket, file or global random generator. Its inputs are `step`
(messages), `tick` (time), `propose` and related methods (requests), and `persisted` and `applied_to` (completed work).
Its outputs are `status` and `Ready`, which documents the caller's obligations.

A call that raises a `RaftError` other than `FatalInconsistency` leaves the state unchanged. After a
`FatalInconsistency` the node must stop, because its stored data or a message from another node violates a Raft
invariant."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from random import Random

from .candidate import Candidate, PreCandidate
from .follower import Follower, check_term_start
from .leader import Leader
from .log import RaftLog, Read, nowhere
from .membership import check_config, config_after
from .node_state import NotReady, Server
from .options import RaftOptions
from .status import Status, status_of
from .types import (
    NONE,
    Config,
    ConfigChange,
    Entry,
    EntryKind,
    FatalInconsistency,
    HardState,
    Message,
    MessageType,
    ReadNotPossible,
    Ready,
    Role,
    SnapshotMeta,
)
from .voting import refuse_stale_pre_vote

_FROM_LEADER = frozenset({MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT})
_ANSWERS = frozenset(
    {
        MessageType.PRE_VOTE_RESPONSE,
        MessageType.VOTE_RESPONSE,
        MessageType.APPEND_RESPONSE,
        MessageType.HEARTBEAT_RESPONSE,
    }
)


class Raft(Server):
    """The Raft state machine of one node. It starts from the stored state, in the not-ready role."""

    __slots__ = (
        "_changes_due",
        "_commit_age",
        "_handed_commit",
        "_handed_vote",
        "_number",
        "_persisted_number",
        "_states",
    )

    def __init__(
        self,
        node_id: int,
        options: RaftOptions,
        *,
        hard_state: HardState,
        snapshot: SnapshotMeta,
        entries: Sequence[Entry],
        applied: int,
        random: Random,
        ready: bool = False,
        read: Read = nowhere,
    ) -> None:
        """Initializes the node from its stored state.

        `applied` is the last index that the state machine has applied, and is at least `snapshot.index`. `entries` may
        start before the snapshot. `read_entries` reloads entries whose data was evicted from memory. Raises
        `FatalInconsistency` if the stored state is inconsistent."""
        if node_id == NONE:
            raise ValueError("node_id: must not be 0")
        log = RaftLog(snapshot, entries, commit=hard_state.commit, applied=applied, read=read)
        if hard_state.term < log.last_term:
            raise FatalInconsistency(
                f"the stored term is {hard_state.term}, but the log has an entry of term {log.last_term}"
            )
        super().__init__(node_id, options, hard_state, log, check_config(snapshot.config), random)
        self._number = self._persisted_number = 0
        self._states: deque[tuple[int, HardState]] = deque()
        self._handed_vote = (hard_state.term, hard_state.vote)
        self._handed_commit = hard_state.commit
        self._commit_age = 0
        self._changes_due: deque[int] = deque()
        for index in log.config_indexes:
            if snapshot.index < index <= log.applied:
                self.config = config_after(self.config, log.entry(index))
        self.behaviour = NotReady(self)
        if ready:
            self.set_ready()

    # --- roles --------------------------------------------------------------------------------------------------

    @property
    def role(self) -> Role:
        return self.behaviour.role

    def set_ready(self) -> None:
        """Makes a not-ready node a follower with a new election timeout. Has no effect on a ready or halted node."""
        if self.role is Role.NOT_READY and not self.conflict:
            self.become_follower(self.term, NONE)

    def set_not_ready(self) -> None:
        """Stops participating in Raft immediately and drops unsent messages. A leader should call `transfer_leadership`
        first."""
        self.behaviour.leave()
        self.leader = NONE
        self.outbox.clear()
        self.outbox_after_persist.clear()
        self.behaviour = NotReady(self)

    def halt(self, conflict: str) -> None:
        """Stops participating in Raft permanently, because the committed log conflicts with the leader's log."""
        self.conflict = conflict
        self.set_not_ready()

    @property
    def term_start(self) -> int:
        """The index of the first entry in this leader's term, or 0 if this node is not the leader."""
        return self.behaviour.replication.term_start if isinstance(self.behaviour, Leader) else 0

    def check_leader(self, term: int, term_start: int) -> None:
        """Halts the node if a peer reports a first index for its term that conflicts with the committed log."""
        if term_start:
            check_term_start(self, term, term_start)

    def become_follower(self, term: int, leader: int) -> None:
        self.behaviour.leave()
        self._enter_term(term)
        self.leader = leader
        self.reset_election_timer()
        if leader != NONE:
            self.silence = 0
        self.behaviour = Follower(self)

    def become_candidate(self, *, force: bool) -> None:
        self._enter_term(self.term + 1)
        self.vote = self.id
        self.leader = NONE
        self.reset_election_timer()
        candidate = Candidate(self)
        self.behaviour = candidate
        candidate.start(force=force)

    def become_leader(self) -> None:
        if self.role is not Role.CANDIDATE:
            raise FatalInconsistency(f"a {self.role} cannot become leader")
        self.leader = self.id
        self.elapsed = self.silence = 0
        leader = Leader(self)
        self.behaviour = leader
        leader.start()

    def start_election(self, *, force: bool = False) -> None:
        """Starts an election, unless this node is not promotable or has a committed membership change that is not yet
        applied."""
        log = self.log
        if not self.promotable or log.has_config_between(log.applied, log.commit):
            return
        if self.options.pre_vote and not force:
            self.leader = NONE
            self.reset_election_timer()
            pre_candidate = PreCandidate(self)
            self.behaviour = pre_candidate
            pre_candidate.start()
        else:
            self.become_candidate(force=force)

    def campaign(self) -> None:
        """Starts an election without waiting for the election timeout. Has no effect on a leader or a not-ready
        node."""
        if self.role not in (Role.LEADER, Role.NOT_READY):
            self.start_election()

    def forget_leader(self) -> None:
        """Clears a follower's current leader, so that it can grant votes without waiting for the leader's lease to
        expire.

        Use it when the leader's process is known to have exited. If the leader is in fact alive, its next message
        restores it."""
        if self.role is Role.FOLLOWER:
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
        if self.behaviour.listening and self.log.commit > self._handed_commit:
            self._commit_age += 1
        self.behaviour.tick()

    def rest(self, ticks: int) -> None:
        """Advances the logical clock by several ticks in one call. `ticks` must not exceed `idle_ticks`."""
        if self.behaviour.listening and self.log.commit > self._handed_commit:
            self._commit_age += ticks
        self.behaviour.rest(ticks)

    def step(self, message: Message) -> None:
        """Processes a message from a peer. Misaddressed, stale and unexpected messages are counted in
        `ignored_messages`."""
        if not self.behaviour.listening or not self._addressed(message):
            self.ignored += 1
            return
        if message.term > self.term:
            if not self._enter_higher_term(message):
                self.ignored += 1
                return
        elif message.term < self.term:
            self._answer_lower_term(message)
            return
        self.behaviour.step(message)

    def _addressed(self, message: Message) -> bool:
        return (
            message.to == self.id
            and message.sender not in (NONE, self.id)
            and 0 < message.term <= self.term + self.options.max_term_leap
        )

    def _enter_higher_term(self, message: Message) -> bool:
        """Handles a message with a higher term, which normally makes this node a follower in that term (paper, section
        5.1). Returns False if the message must be ignored."""
        kind = message.type
        if kind in _ANSWERS and message.sender not in self.config.members:
            return False
        if kind is MessageType.VOTE or kind is MessageType.PRE_VOTE:
            if self.in_lease and not message.force:
                return False  # do not disrupt an active leader (dissertation, section 4.2.3)
            if kind is MessageType.PRE_VOTE:
                return True
        elif kind is MessageType.PRE_VOTE_RESPONSE and not message.reject:
            return True  # it carries the proposed term, which no node has entered yet
        self.become_follower(message.term, message.sender if kind in _FROM_LEADER else NONE)
        return True

    def _answer_lower_term(self, message: Message) -> None:
        """Drops a message with a lower term, or responds with the current term if the sender would otherwise be stuck.

        This applies to two kinds of senders. A stale leader would be ignored indefinitely, because with pre-vote or
        check-quorum this node does not force an election either. A pre-candidate would keep campaigning with its old
        term (etcd #8501)."""
        if message.type in _FROM_LEADER and (self.options.check_quorum or self.options.pre_vote):
            self.send(Message(MessageType.APPEND_RESPONSE, message.sender, self.id, self.term))
        elif message.type is MessageType.PRE_VOTE:
            refuse_stale_pre_vote(self, message)
        else:
            self.ignored += 1

    def _leading(self) -> Leader:
        leader = self.behaviour
        if isinstance(leader, Leader):
            return leader
        raise leader.refusal()

    def adopt_options(self, options: RaftOptions) -> None:
        """Replaces the node's timeouts and limits at run time.

        The randomized election timeout and the leader's rotation interval are chosen again if their settings changed.
        In-flight windows keep their sizes until the next time this node becomes leader.

        This is safe at any time, even if nodes have different options, because Raft's safety does not depend on
        timing."""
        another = options.election_ticks != self.options.election_ticks
        self.options = options
        if another:
            self.timeout = options.election_ticks + self.random.randrange(options.election_ticks)
        if isinstance(self.behaviour, Leader):
            self.behaviour.rotation.adopt(options)

    def propose(self, data: bytes, kind: EntryKind = EntryKind.NORMAL) -> tuple[int, int]:
        """Appends `data` to the leader's log as a `NORMAL` or `RULES` entry, and returns its index and term.

        The proposal is committed if an entry with that index and term is applied. Raises `NotLeader`, or
        `ProposalDropped` if proposals are temporarily rejected."""
        return self._leading().propose(data, kind)

    def propose_change(self, change: ConfigChange) -> tuple[int, int]:
        """Appends a membership change to the leader's log, and returns its index and term.

        Raises the same errors as `propose`, and `InvalidChange` if the change is not allowed."""
        return self._leading().propose_change(change)

    def read_index(self, context: int, follower: int = NONE, term: int = 0) -> None:
        """Requests a linearizable read. The result appears under `context` in `Ready.reads` or `Ready.failed_reads`.

        For a forwarded read, `follower` is the node that forwarded it, and `term` is the term in which that node
        followed the leader after it received the read. Raises `ReadNotPossible` if the read cannot start."""
        leader = self.behaviour
        if not isinstance(leader, Leader):
            raise ReadNotPossible(str(leader.refusal()))
        leader.read_index(context, follower if term == self.term else NONE)

    def hurry(self, peer: int) -> None:
        """Makes the leader notify `peer` as soon as the entries now in the log are committed.

        Call it when a client of that peer is waiting for those entries. It has an effect only with `lazy_commit`."""
        if isinstance(self.behaviour, Leader):
            self.behaviour.replication.hurry(peer)

    def hasten(self, *, for_a_while: bool) -> None:
        """Sends every peer the entries that it has not been sent yet.

        With `suspend_deferral`, all peers also receive new entries immediately for one election timeout."""
        if isinstance(self.behaviour, Leader):
            self.behaviour.replication.hasten(for_a_while=for_a_while)

    def attend(self, peer: int, attended: bool, counts: bool = False) -> None:
        """Sets whether the leader notifies `peer` of every commit immediately, because a client of that peer watches
        committed entries.

        A subscription acts like `request_commit_notice` for all future entries. `infers_commit` means that the peer
        derives the commit index from the leader's persisted index (see `FollowerState.on_persisted`)."""
        if isinstance(self.behaviour, Leader):
            self.behaviour.replication.attend(peer, attended, counts)

    def peer_lost_its_log(self, peer: int, last_index: int) -> None:
        """Resets the replication progress of a peer that has lost acknowledged entries, and whose log now ends at
        `last_index`.

        The leader then probes the peer again. Otherwise it would never go back below an acknowledged index."""
        if isinstance(self.behaviour, Leader):
            self.behaviour.replication.start_over(peer, last_index)

    def transfer(self, to: int) -> None:
        """Starts a leadership transfer to node `to`. The transfer is aborted after one election timeout.

        Raises `NotLeader` or `TransferRefused`."""
        self._leading().transfer(to)

    def report_unreachable(self, peer: int) -> None:
        """Reports that messages to `peer` were lost or could not be sent."""
        leader = self.behaviour
        if isinstance(leader, Leader):  # only a leader tracks replication progress
            leader.report_unreachable(peer)

    def report_snapshot(self, peer: int, ok: bool) -> None:
        """Reports whether the snapshot requested by a `SNAPSHOT` message was delivered to `peer`."""
        leader = self.behaviour
        if isinstance(leader, Leader):  # only a leader sends snapshots
            leader.report_snapshot(peer, ok)

    # --- output -------------------------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Returns whether there is pending work for `ready` to return."""
        log = self.log
        return bool(
            self.outbox
            or self.outbox_after_persist
            or log.has_work(self.options.max_applying_bytes)
            or self.behaviour.has_output
            or self.reads_done
            or self.reads_failed
            or self._must_write_state
        )

    @property
    def _must_write_state(self) -> bool:
        return self._handed_vote != (self.term, self.vote) or self._commit_age >= self.options.election_ticks

    def ready(self) -> Ready:
        """Returns all pending work as a `Ready`. Each item of work is returned only once."""
        self.behaviour.flush()
        self._number = number = self._number + 1
        snapshot, entries = self.log.take_unhanded(number)
        hard_state = None
        if entries or snapshot is not None or self._must_write_state:
            hard_state = HardState(self.term, self.vote, self.log.commit)
            self._handed_vote = (self.term, self.vote)
            self._handed_commit = self.log.commit
            self._commit_age = 0
            self._states.append((number, hard_state))
        committed = self.log.take_committed(self.options.max_committed_bytes, self.options.max_applying_bytes)
        if committed and self.log.has_config_between(committed[0].index - 1, committed[-1].index):
            self._changes_due.extend(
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
            tuple(self.reads_done),
            tuple(self.reads_failed),
        )
        self.outbox = []
        self.outbox_after_persist = []
        if self.reads_done:
            self.reads_done = []
        if self.reads_failed:
            self.reads_failed = []
        return ready

    @property
    def awaits_disk(self) -> bool:
        """Whether an entry needs only the local disk write to be committed."""
        return self.behaviour.awaits_disk

    @property
    def quiet_ticks(self) -> int:
        """The number of upcoming ticks that will have no effect, unless other input arrives first.

        The caller may sleep through these ticks. It must then count them before it steps the messages that arrived
        during the sleep."""
        quiet = self.behaviour.quiet_ticks
        if self.log.commit > self._handed_commit:
            quiet = min(quiet, self.options.election_ticks - self._commit_age - 1)
        return max(0, quiet)

    def persisted(self, number: int) -> None:
        """Reports that the writes of all Readys up to `number` are durable."""
        if number > self._number:
            raise FatalInconsistency(f"Ready {number} was reported as persisted, but only {self._number} Readys were created")
        if number <= self._persisted_number:
            return
        self._persisted_number = number
        self.disk_stalled = False
        while self._states and self._states[0][0] <= number:
            self.durable = self._states.popleft()[1]
        self.log.written(number)
        self.behaviour.on_persisted()

    def report_disk_progress(self) -> None:
        """Reports that the disk has not stalled, because it completed work other than a Ready, such as a compaction."""
        self.behaviour.on_disk_progress()

    def request_sync(self) -> None:
        """Forces the next Ready to write the hard state even if it is unchanged, as a health check of the disk."""
        self._commit_age = self.options.election_ticks

    def applied_to(self, index: int) -> None:
        """Reports that the state machine has applied all entries up to `index`."""
        if self._changes_due and self._changes_due[0] <= index:
            raise FatalInconsistency(f"index {index} was reported as applied, but the membership change at index {self._changes_due[0]} was not applied")
        self.log.applied_to(index)
        self.behaviour.on_applied()

    def apply_change(self, entry: Entry) -> Config:
        """Applies a `CONFIG` entry from `Ready.committed` and returns the new configuration.

        Call it once for each such entry, in log order, while handling the Ready and before the next `step`."""
        if not self._changes_due or self._changes_due[0] != entry.index:
            raise FatalInconsistency(f"entry {entry.index} is not the next membership change to apply")
        self._changes_due.popleft()
        self._use(config_after(self.config, entry))
        if self._handed_commit < entry.index:
            # Persist the commit index with the next Ready. If a restart lost this commit, the node would request votes
            # from nodes that may no longer exist.
            self._commit_age = self.options.election_ticks
        return self.config

    def apply_snapshot_config(self, config: Config) -> None:
        self._changes_due.clear()
        self._use(check_config(config))

    def adopt_vote(self) -> None:
        """Records a vote for the current leader, unless this node already has a vote in this term.

        This is for a node that lost its data. Its earlier vote no longer matters, because it now cannot vote for
        another candidate in this term."""
        if self.vote == NONE and self.leader != NONE:
            self.vote = self.leader

    def _use(self, config: Config) -> None:
        if config != self.config:
            self.config = config
            self.behaviour.on_config()

    def compact(self, index: int, snapshot: SnapshotMeta) -> bool:
        """Discards the log entries up to `index`. Peers that need those entries receive `snapshot` instead.

        Raises `ValueError` unless `index <= snapshot.index <= applied`. Entries between `index` and the snapshot are
        kept for slightly lagging peers. Returns False without compacting if a newer snapshot exists or is being
        restored."""
        return self.log.compact(index, snapshot)

    def status(self) -> Status:
        return status_of(self)
