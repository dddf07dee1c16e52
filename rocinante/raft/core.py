"""The core: one node's Raft, as the caller sees it.

Contract: one thread calls; there is no clock, thread, socket, file or global randomness in here. Input: `step`
(messages), `tick` (time), `propose` and its relatives (requests), `persisted` and `applied_to` (duties done). Output:
`Ready` (see `types.Ready` for the caller's duties) and `status`.

A call that raises a `RaftError` other than `FatalInconsistency` has changed nothing. After a `FatalInconsistency` the
node must stop: the content of its disk, or the claim of another node, contradicts what was promised.
"""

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
    """The Raft state of one node. It begins as not ready, with the stored state."""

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
        """`applied` is the index that the state machine has already, at least `snapshot.index`.

        `entries` may begin before the snapshot. `read` returns those again whose data was left on the disk. Raises
        `FatalInconsistency` where stored things contradict each other.
        """
        if node_id == NONE:
            raise ValueError("node_id: expected a number other than 0")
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
        """Begins, or begins again, as a follower with a new election timeout. Does nothing if the node is ready
        already, or has halted."""
        if self.role is Role.NOT_READY and not self.conflict:
            self.become_follower(self.term, NONE)

    def set_not_ready(self) -> None:
        """Leaves the protocol at once. Unsent messages are dropped. A leader should `transfer` first."""
        self.behaviour.leave()
        self.leader = NONE
        self.outbox.clear()
        self.outbox_after_persist.clear()
        self.behaviour = NotReady(self)

    def halt(self, conflict: str) -> None:
        """Leaves the protocol permanently, because the committed log conflicts with the leader's."""
        self.conflict = conflict
        self.set_not_ready()

    @property
    def term_start(self) -> int:
        """The index of the first entry of this leader's term; 0 on other nodes."""
        return self.behaviour.replication.term_start if isinstance(self.behaviour, Leader) else 0

    def check_leader(self, term: int, term_start: int) -> None:
        """Halts if the `term_start` that a peer reports for its term conflicts with the committed log."""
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
        """Campaigns, unless this node must not: it is no voter, or it has not yet applied a committed configuration."""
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
        """Starts an election now, as if the timeout had passed. Nothing happens on a leader or while not ready."""
        if self.role not in (Role.LEADER, Role.NOT_READY):
            self.start_election()

    def forget_leader(self) -> None:
        """A follower drops its leader: it no longer refuses votes for that leader's sake, and does not wait for it.

        For a caller that knows that the leader's process has ended. If that is wrong, the leader's next message repairs
        it.
        """
        if self.role is Role.FOLLOWER:
            self.leader = NONE

    def _enter_term(self, term: int) -> None:
        if term < self.term:
            raise FatalInconsistency(f"the term would fall from {self.term} to {term}")
        if term > self.term:
            self.term = term
            self.vote = NONE

    # --- input --------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Counts one tick. If only the commit index has moved, it is written after an election timeout."""
        if self.behaviour.listening and self.log.commit > self._handed_commit:
            self._commit_age += 1
        self.behaviour.tick()

    def rest(self, ticks: int) -> None:
        """Counts several ticks at once: no more than `quiet_ticks` said."""
        if self.behaviour.listening and self.log.commit > self._handed_commit:
            self._commit_age += ticks
        self.behaviour.rest(ticks)

    def step(self, message: Message) -> None:
        """Takes a message. One that is not for this node, stale or out of place is counted in `ignored`."""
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
        """Follows into the term of `message` (paper, 5.1), unless it must not. Returns False if the message must be
        ignored."""
        kind = message.type
        if kind in _ANSWERS and message.sender not in self.config.members:
            return False
        if kind is MessageType.VOTE or kind is MessageType.PRE_VOTE:
            if self.in_lease and not message.force:
                return False  # a leader was heard: no election may disturb it (dissertation, section 4.2.3)
            if kind is MessageType.PRE_VOTE:
                return True
        elif kind is MessageType.PRE_VOTE_RESPONSE and not message.reject:
            return True  # carries the requested term, in which no node is yet
        self.become_follower(message.term, message.sender if kind in _FROM_LEADER else NONE)
        return True

    def _answer_lower_term(self, message: Message) -> None:
        """Drops a message with a lower term, or answers it. Two kinds of senders must hear of the new term, because
        they would be stuck otherwise.

        A leader of an old term would be ignored for ever by this node, which, with pre-vote or check-quorum, does not
        force an election either. A pre-candidate would go on asking with its old term (etcd #8501).
        """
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
        """Uses other times and limits from now on. The present election timeout is drawn again, and so is a leader's
        turn if the rotation changes. The windows of unanswered appends keep their sizes until the next leadership.

        That is safe at any time, even if nodes have different options, because no promise of Raft depends on a time.
        """
        another = options.election_ticks != self.options.election_ticks
        self.options = options
        if another:
            self.timeout = options.election_ticks + self.random.randrange(options.election_ticks)
        if isinstance(self.behaviour, Leader):
            self.behaviour.rotation.adopt(options)

    def propose(self, data: bytes, kind: EntryKind = EntryKind.NORMAL) -> tuple[int, int]:
        """Appends `data` to the log of this leader, as NORMAL or RULES. Returns (index, term): it is committed if that
        entry is applied.

        Raises `NotLeader`, or `ProposalDropped` while that is not possible.
        """
        return self._leading().propose(data, kind)

    def propose_change(self, change: ConfigChange) -> tuple[int, int]:
        """Appends a membership change. Raises as `propose`, and `InvalidChange` where the rules refuse it."""
        return self._leading().propose_change(change)

    def read_index(self, context: int, follower: int = NONE, term: int = 0) -> None:
        """Asks for a linearizable read; `Ready.reads` or `Ready.failed_reads` answers with `context`. Raises
        `ReadNotPossible` where none can start.

        `follower`: the node that asks for it, after the read arrived there. It followed the leader of `term` then.
        """
        leader = self.behaviour
        if not isinstance(leader, Leader):
            raise ReadNotPossible(str(leader.refusal()))
        leader.read_index(context, follower if term == self.term else NONE)

    def hurry(self, peer: int) -> None:
        """Called when a client at `peer` waits for the entries that are in the log now. The leader then tells the peer
        at once when they are committed. It matters only with `lazy_commit`."""
        if isinstance(self.behaviour, Leader):
            self.behaviour.replication.hurry(peer)

    def hasten(self, *, for_a_while: bool) -> None:
        """Sends all peers the entries that they were not sent yet. `for_a_while`: for an election timeout, they get
        each new one at once, too."""
        if isinstance(self.behaviour, Leader):
            self.behaviour.replication.hasten(for_a_while=for_a_while)

    def attend(self, peer: int, attended: bool, counts: bool = False) -> None:
        """Sets whether a client at `peer` watches committed entries. If so, the leader does the same as after `hurry`
        for all future entries. `counts`: the peer finds out by itself what is committed, from what this node has
        stored (`Follower.on_persisted`)."""
        if isinstance(self.behaviour, Leader):
            self.behaviour.replication.attend(peer, attended, counts)

    def peer_lost_its_log(self, peer: int, last_index: int) -> None:
        """Called when `peer` reports that it lost entries that it had acknowledged, and that its log now ends at
        `last_index`.

        The leader forgets the peer's position and finds it out anew. Without this it would never look below an index
        that was once acknowledged.
        """
        if isinstance(self.behaviour, Leader):
            self.behaviour.replication.start_over(peer, last_index)

    def transfer(self, to: int) -> None:
        """Hands leadership to `to`. Raises `NotLeader`, or `TransferRefused`. Given up after an election timeout."""
        self._leading().transfer(to)

    def report_unreachable(self, peer: int) -> None:
        """Called when messages to `peer` were lost, or could not be sent."""
        leader = self.behaviour
        if isinstance(leader, Leader):  # only a leader sends
            leader.report_unreachable(peer)

    def report_snapshot(self, peer: int, ok: bool) -> None:
        """Called when the content of the snapshot that a SNAPSHOT message asked for has arrived at `peer`, or could not
        be sent."""
        leader = self.behaviour
        if isinstance(leader, Leader):  # only a leader sends
            leader.report_snapshot(peer, ok)

    # --- output -------------------------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Whether `ready` would return anything."""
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
        """Everything that the caller must do now. The next Ready continues after it."""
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
        """Whether an entry is committed as soon as this node's disk has written it."""
        return self.behaviour.awaits_disk

    @property
    def quiet_ticks(self) -> int:
        """The number of coming ticks that will change nothing, unless something else happens first. A caller may sleep
        through them, and count them afterwards, before the messages that arrived meanwhile."""
        quiet = self.behaviour.quiet_ticks
        if self.log.commit > self._handed_commit:
            quiet = min(quiet, self.options.election_ticks - self._commit_age - 1)
        return max(0, quiet)

    def persisted(self, number: int) -> None:
        """Called when everything that the Readys up to `number` asked to store is durable."""
        if number > self._number:
            raise FatalInconsistency(f"Ready {number} is said to be persisted, but only {self._number} were made")
        if number <= self._persisted_number:
            return
        self._persisted_number = number
        self.disk_stalled = False
        while self._states and self._states[0][0] <= number:
            self.durable = self._states.popleft()[1]
        self.log.written(number)
        self.behaviour.on_persisted()

    def report_disk_progress(self) -> None:
        """Called when the disk has completed other work than a Ready, such as a compaction: it has not stalled."""
        self.behaviour.on_disk_progress()

    def request_sync(self) -> None:
        """Makes the next Ready write the hard state, even if it has not changed. This tests the disk."""
        self._commit_age = self.options.election_ticks

    def applied_to(self, index: int) -> None:
        """Called when the state machine has applied everything up to `index`."""
        if self._changes_due and self._changes_due[0] <= index:
            raise FatalInconsistency(f"applied {index}, but the change at {self._changes_due[0]} was not applied")
        self.log.applied_to(index)
        self.behaviour.on_applied()

    def apply_change(self, entry: Entry) -> Config:
        """Makes the configuration of a CONFIG entry from `Ready.committed` effective. Call once for each, in order.

        Returns the configuration that holds now. Call it while the Ready is being handled, before the next `step`.
        """
        if not self._changes_due or self._changes_due[0] != entry.index:
            raise FatalInconsistency(f"entry {entry.index} is not the next change to apply")
        self._changes_due.popleft()
        self._use(config_after(self.config, entry))
        if self._handed_commit < entry.index:
            # The commit index is written soon. A node that forgets that this change is committed would ask for the
            # votes of nodes that may be gone.
            self._commit_age = self.options.election_ticks
        return self.config

    def apply_snapshot_config(self, config: Config) -> None:
        self._changes_due.clear()
        self._use(check_config(config))

    def adopt_vote(self) -> None:
        """Gives this node's vote in this term to the leader, unless the node remembers that it has voted.

        It is for a node that lost its data. Its earlier vote does not matter: it will not vote for another candidate in
        this term.
        """
        if self.vote == NONE and self.leader != NONE:
            self.vote = self.leader

    def _use(self, config: Config) -> None:
        if config != self.config:
            self.config = config
            self.behaviour.on_config()

    def compact(self, index: int, snapshot: SnapshotMeta) -> bool:
        """Drops the entries up to `index`. From now on, peers that are behind get `snapshot` (at or after `index`).

        Requires `index <= snapshot.index <= applied`, otherwise raises `ValueError`. Entries between the first two are
        kept for peers that are only a little behind. Returns False, and does nothing, if a newer snapshot is known or
        being restored.
        """
        return self.log.compact(index, snapshot)

    def status(self) -> Status:
        return status_of(self)
