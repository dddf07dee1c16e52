"""Linearizable reads (ReadIndex, Raft dissertation section 6.4), and requests that wait for this node to apply a log
index.

All reads that arrived since the last driver iteration share one ReadIndex round. A follower requests the read index
from the leader and serves the read locally once it has applied that index. Reads have no side effects, so a failed
round is retried until the deadline.

A read may use the response to any request that was first sent after the read arrived. A retry therefore keeps the
context of its round, so that a late response to the first attempt still counts, and a response also completes all
earlier rounds."""

import threading
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import takewhile

from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import NONE, RaftRole, ReadNotPossible, ReadState
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.interfaces import ReadPoint
from rocinante.server.node import constants
from rocinante.server.node.requests.admission import AdmissionControl, LightweightFuture, PeerFrameSender, fail_future


@dataclass(slots=True, eq=False)
class PendingRead:
    """A request that is waiting for a read index or for an index to be applied."""

    deadline: float
    """Deadline on the monotonic clock."""
    future: Future[ReadPoint] = field(default_factory=LightweightFuture)
    rejection_reason: str = ""
    """Reason why the last ReadIndex round failed."""


class AppliedIndexTracker:
    """This node's applied log index, and the requests that are waiting for a later index. Thread-safe."""

    def __init__(self, value: int = 0) -> None:
        self.value = value
        self._lock = threading.Lock()
        self._waiting: list[tuple[int, list[PendingRead]]] = []

    def __len__(self) -> int:
        """Returns the number of waiting read rounds and individual requests."""
        return len(self._waiting)

    def wait(self, index: int, deadline: float) -> Future[ReadPoint]:
        """Returns a future that resolves when this node has applied `index`, or fails with `Unavailable` at `deadline`.
        Raises `ResourceExhausted` if `APPLIED_WAITS_MAX` requests are already waiting."""
        if len(self._waiting) >= constants.APPLIED_WAITS_MAX:
            raise ResourceExhausted(
                f"too many requests are waiting for a log index (limit {constants.APPLIED_WAITS_MAX}); retry later"
            )
        read = PendingRead(deadline)
        self.resolve_at(index, [read])
        return read.future

    def resolve_at(self, index: int, reads: list[PendingRead]) -> None:
        """Resolves the reads as soon as this node has applied `index`."""
        with self._lock:
            must_wait = index > self.value
            if must_wait:
                self._waiting.append((index, reads))
        if not must_wait:
            self._resolve_reads(reads)

    def advance(self, index: int) -> None:
        """Sets the applied index and resolves the requests that were waiting for it."""
        with self._lock:
            self.value = index
            if not self._waiting:
                return
            due = [reads for wait_index, reads in self._waiting if wait_index <= index]
            self._waiting = [item for item in self._waiting if item[0] > index]
        for reads in due:
            self._resolve_reads(reads)

    def _resolve_reads(self, reads: Iterable[PendingRead]) -> None:
        for read in reads:
            if not read.future.done():
                read.future.set_result(ReadPoint(self.value, 0))

    def fail_expired(self, now: float) -> None:
        """Fails requests whose deadline has passed, so that they do not accumulate if the state machine stalls."""
        if not self._waiting:
            return
        with self._lock:
            expired = [read for _, reads in self._waiting for read in reads if read.deadline <= now]
            remaining = [
                (wait_index, [read for read in reads if read.deadline > now]) for wait_index, reads in self._waiting
            ]
            self._waiting = [item for item in remaining if item[1]]
        for read in expired:
            fail_future(read.future, Unavailable("timed out waiting for this node to apply the read index"))


class ReadCoordinator:
    """Batches linearizable reads into ReadIndex rounds. Any thread may call `read`; only the driver thread may call the
    other methods."""

    def __init__(
        self,
        core: Raft,
        admission: AdmissionControl,
        applied: AppliedIndexTracker,
        send_frame: PeerFrameSender,
        wake: Callable[[], None],
        env: RuntimeEnv = SYSTEM_ENV,
    ) -> None:
        """Creates the read coordinator. `wake` schedules a driver iteration."""
        self._core = core
        self._admission = admission
        self._applied = applied
        self._send_frame = send_frame
        self._wake = wake
        self._monotonic = env.monotonic
        self._next_context = env.rng.getrandbits(48) + 1
        """Context of the next round. Starts at a random value, so that a response meant for a previous run of this node
        is not mistaken for a current one."""
        self._incoming: deque[PendingRead] = deque()
        """Reads that arrived since the driver's last iteration."""
        self._queued: list[PendingRead] = []
        """Reads that are not assigned to a round yet."""
        self._sent_at: dict[int, tuple[list[PendingRead], float]] = {}
        """In-flight rounds, oldest first. Maps each context to its reads and the monotonic time at which it was last
        sent."""
        self._follower_round: dict[int, tuple[int, int]] = {}
        """Rounds run on behalf of followers. Maps each context to the follower's ID and the follower's own context."""
        self._backoff_until = 0.0
        self._term_and_leader = (0, NONE)
        self.round_count = self.rejected_count = 0

    @property
    def pending_count(self) -> int:
        """Number of pending reads. Iterates over a copy, because any thread may read this property."""
        return len(self._incoming) + len(self._queued) + sum(len(reads) for reads, _ in list(self._sent_at.values()))

    @property
    def is_idle(self) -> bool:
        """Whether no client is waiting for a read index or for entries to be applied."""
        return not (self._incoming or self._queued or self._sent_at or len(self._applied))

    def read(self, deadline: float) -> Future[ReadPoint]:
        """Starts a linearizable read and returns a future that resolves when the state may be read. Raises
        `ResourceExhausted` if too many reads are pending."""
        if len(self._incoming) >= constants.INGRESS_READS_MAX:
            self.rejected_count += 1
            raise ResourceExhausted("too many pending reads; retry shortly")
        read = PendingRead(deadline)
        self._incoming.append(read)
        self._wake()
        return read.future

    def process_queue(self) -> None:
        """Starts one ReadIndex round for all queued reads."""
        core = self._core
        term_and_leader = (core.term, core.leader)
        if term_and_leader != self._term_and_leader:
            self._term_and_leader = term_and_leader
            self._backoff_until = 0.0
            self._requeue_rounds(list(self._sent_at))
        self._drain_incoming_reads()
        if not self._queued or len(self._sent_at) >= constants.READ_ROUNDS_MAX:
            return
        now = self._monotonic()
        if now < self._backoff_until:
            return
        if reason := "there is currently no leader" if core.leader == NONE else self._admission.version_gate_reason:
            self._back_off(reason, now)
            return
        context = self._allocate_round_id()
        if core.role is RaftRole.LEADER:
            try:
                core.read_index(context)
            except ReadNotPossible as error:
                self._back_off(str(error), now)
                return
        elif not self._send_read_index_request(context):
            self._back_off("the leader is unreachable from this node", now)
            return
        self.round_count += 1
        self._sent_at[context] = (self._queued, now)
        self._queued = []

    def _send_read_index_request(self, context: int) -> bool:
        frame = pb.PeerMessage(read=pb.ReadRequest(context=context, term=self._core.term))
        return self._send_frame(self._core.leader, frame, urgent=True)

    def _retry_overdue_round(self, now: float) -> None:
        """Resends the newest overdue ReadIndex request. Its response also completes the earlier requests."""
        retry_s = self._admission.read_retry_s
        overdue = [context for context, (_, sent_at) in self._sent_at.items() if now - sent_at > retry_s]
        if not overdue:
            return
        if self._core.leader == NONE or not self._send_read_index_request(overdue[-1]):
            self._requeue_rounds(overdue)
            return
        for context in overdue:
            self._sent_at[context] = (self._sent_at[context][0], now)

    def _drain_incoming_reads(self) -> None:
        """Queues the newly arrived reads for the next round. Later arrivals must wait for another round, because this
        one may start before they do."""
        while self._incoming:
            self._queued.append(self._incoming.popleft())

    def _allocate_round_id(self) -> int:
        context = self._next_context
        self._next_context += 1
        return context

    def _back_off(self, reason: str, now: float) -> None:
        self._backoff_until = now + constants.REJECTION_BACKOFF_S
        for read in self._queued:
            read.rejection_reason = reason

    def _requeue_rounds(self, contexts: list[int]) -> None:
        for context in contexts:
            reads, _ = self._sent_at.pop(context, ([], 0.0))
            self._queued.extend(read for read in reads if not read.future.done())

    def handle_read_states(self, states: tuple[ReadState, ...], failed: tuple[int, ...]) -> None:
        """Handles the confirmed and the failed ReadIndex requests of a `Ready`."""
        for state in states:
            follower_round = self._follower_round.pop(state.context, None)
            if follower_round is None:
                self._complete_rounds(state.context, state.index)
            else:
                self._core.request_commit_notice(follower_round[0])
                response = pb.ReadResponse(context=follower_round[1], index=state.index)
                self._send_frame(follower_round[0], pb.PeerMessage(read_response=response), urgent=True)
        for context in failed:
            follower_round = self._follower_round.pop(context, None)
            if follower_round is None:
                self._requeue_rounds([context])
            else:
                self._send_rejection(*follower_round, "leadership was lost")

    def _complete_rounds(self, context: int, index: int) -> None:
        """Assigns the confirmed read index to the ReadIndex round with ID `context` and to all earlier rounds."""
        if context not in self._sent_at:
            return
        covered = list(takewhile(lambda earlier: earlier <= context, self._sent_at))
        self._applied.resolve_at(
            index, [read for round_context in covered for read in self._sent_at.pop(round_context)[0]]
        )

    def handle_request(self, sender: int, request: pb.ReadRequest) -> None:
        """Starts a ReadIndex round on behalf of a follower."""
        if len(self._follower_round) >= constants.READ_ROUNDS_MAX:
            self._send_rejection(sender, request.context, "too many pending reads on the leader")
            return
        context = self._allocate_round_id()
        try:
            self._core.read_index(context, sender, request.term)
        except ReadNotPossible as error:
            self._send_rejection(sender, request.context, str(error))
            return
        self._follower_round[context] = (sender, request.context)

    def _send_rejection(self, to: int, context: int, reason: str) -> None:
        response = pb.ReadResponse(context=context, refused=reason)
        self._send_frame(to, pb.PeerMessage(read_response=response), urgent=True)

    def handle_response(self, response: pb.ReadResponse) -> None:
        if not response.refused:
            self._complete_rounds(response.context, response.index)
            return
        reads, _ = self._sent_at.get(response.context, ([], 0.0))
        self._requeue_rounds([response.context])
        for read in reads:
            read.rejection_reason = f"the leader rejected the read: {response.refused}"
        self._backoff_until = self._monotonic() + constants.REJECTION_BACKOFF_S

    def expire_and_resend(self, now: float) -> None:
        """Fails timed-out reads and resends unanswered requests. The driver calls it periodically."""
        if self.is_idle:
            return
        self._drain_incoming_reads()
        self._queued = _fail_expired_reads(self._queued, now, "")
        self._applied.fail_expired(now)
        for context, (reads, sent_at) in list(self._sent_at.items()):
            if remaining := _fail_expired_reads(reads, now, "the leader did not confirm its leadership in time"):
                self._sent_at[context] = (remaining, sent_at)
            else:
                del self._sent_at[context]
        if self._core.role is not RaftRole.LEADER:
            self._retry_overdue_round(now)


def _fail_expired_reads(reads: list[PendingRead], now: float, reason: str) -> list[PendingRead]:
    """Fails the reads whose deadline has passed and returns those that are still pending. If `reason` is "", each read
    fails with the rejection reason of its last round."""
    for read in reads:
        if read.deadline <= now:
            fail_future(
                read.future, Unavailable(reason or read.rejection_reason or "timed out waiting for a read index")
            )
    return [read for read in reads if not read.future.done()]
