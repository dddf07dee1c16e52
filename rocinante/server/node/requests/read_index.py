"""Linearizable reads (ReadIndex, Raft dissertation section 6.4), and requests that wait for this node to apply a log
index.

All reads that arrived since the last driver iteration share one ReadIndex round. A follower requests the read index
from the leader and serves the read locally once it has applied that index. Reads have no side effects, so a failed
round is retried until the deadline.

A read may use the response to any request that was first sent after the read arrived. A retry therefore keeps the
context of its round, so that a late response to the first attempt still counts, and a response also completes all
earlier rounds."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import takewhile

from rocinante.errors import ResourceExhausted, Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import NONE, ReadNotPossible, ReadState, Role
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.interfaces import ReadPoint
from rocinante.server.node import bounds
from rocinante.server.node.requests.admission import Admission, FrameSender, Promise, fail


@dataclass(slots=True, eq=False)
class Read:
    """A request that is waiting for a read index or for an index to be applied."""

    deadline: float
    """Deadline on the monotonic clock."""
    future: Future[ReadPoint] = field(default_factory=Promise)
    refused: str = ""
    """Reason why the last ReadIndex round failed."""


class AppliedIndex:
    """This node's applied log index, and the requests that are waiting for a later index. Thread-safe."""

    def __init__(self, value: int = 0) -> None:
        self.value = value
        self._lock = threading.Lock()
        self._waiting: list[tuple[int, list[Read]]] = []
        self.on_wait: Callable[[], None] = lambda: None
        """Callback invoked on the caller's thread when a request starts waiting."""

    def __len__(self) -> int:
        """Returns the number of waiting read rounds and individual requests."""
        return len(self._waiting)

    def wait(self, index: int, deadline: float) -> Future[ReadPoint]:
        """Returns a future that resolves when this node has applied `index`, or fails with `Unavailable` at `deadline`.
        Raises `ResourceExhausted` if `APPLIED_WAITS_MAX` requests are already waiting."""
        if len(self._waiting) >= bounds.APPLIED_WAITS_MAX:
            raise ResourceExhausted(f"too many requests are waiting for a log index (limit {bounds.APPLIED_WAITS_MAX}); retry later")
        read = Read(deadline)
        self.answer_at(index, [read])
        return read.future

    def answer_at(self, index: int, reads: list[Read]) -> None:
        """Resolves the reads as soon as this node has applied `index`."""
        with self._lock:
            waits = index > self.value
            if waits:
                self._waiting.append((index, reads))
        if waits:
            self.on_wait()
        else:
            self._answer(reads)

    def advance(self, index: int) -> None:
        """Sets the applied index and resolves the requests that were waiting for it."""
        with self._lock:
            self.value = index
            if not self._waiting:
                return
            due = [reads for at, reads in self._waiting if at <= index]
            self._waiting = [item for item in self._waiting if item[0] > index]
        for reads in due:
            self._answer(reads)

    def _answer(self, reads: Iterable[Read]) -> None:
        for read in reads:
            if not read.future.done():
                read.future.set_result(ReadPoint(self.value, 0))

    def give_up_late(self, now: float) -> None:
        """Fails requests whose deadline has passed, so that they do not accumulate if the state machine stalls."""
        if not self._waiting:
            return
        with self._lock:
            late = [read for _, reads in self._waiting for read in reads if read.deadline <= now]
            kept = [(at, [read for read in reads if read.deadline > now]) for at, reads in self._waiting]
            self._waiting = [item for item in kept if item[1]]
        for read in late:
            fail(read.future, Unavailable("timed out waiting for this node to apply the read index"))


class Reader:
    """Batches linearizable reads into ReadIndex rounds. Any thread may call `read`; only the driver thread may call the
    other methods."""

    def __init__(
        self,
        core: Raft,
        admission: Admission,
        applied: AppliedIndex,
        send_frame: FrameSender,
        wake: Callable[[], None],
        around: Surroundings = REAL,
    ) -> None:
        """Creates the read coordinator. `wake` schedules a driver iteration."""
        self._core = core
        self._admission = admission
        self._applied = applied
        self._send_frame = send_frame
        self._wake = wake
        self._monotonic = around.monotonic
        self._next_context = around.chance.getrandbits(48) + 1
        """Context of the next round. Starts at a random value, so that a response meant for a previous run of this node
        is not mistaken for a current one."""
        self._new: deque[Read] = deque()
        """Reads that arrived since the driver's last iteration."""
        self._idle: list[Read] = []
        """Reads that are not assigned to a round yet."""
        self._asked: dict[int, tuple[list[Read], float]] = {}
        """In-flight rounds, oldest first. Maps each context to its reads and the monotonic time at which it was last
        sent."""
        self._remote: dict[int, tuple[int, int]] = {}
        """Rounds run on behalf of followers. Maps each context to the follower's ID and the follower's own context."""
        self._pause_until = 0.0
        self._place = (0, NONE)
        self.rounds = self.refused = 0

    @property
    def waiting(self) -> int:
        """Number of pending reads. Iterates over a copy, because any thread may read this property."""
        return len(self._new) + len(self._idle) + sum(len(reads) for reads, _ in list(self._asked.values()))

    @property
    def is_idle(self) -> bool:
        """Whether no client is waiting for a read index or for entries to be applied."""
        return not (self._new or self._idle or self._asked or len(self._applied))

    def read(self, deadline: float) -> Future[ReadPoint]:
        """Starts a linearizable read and returns a future that resolves when the state may be read. Raises
        `ResourceExhausted` if too many reads are pending."""
        if len(self._new) >= bounds.INGRESS_READS_MAX:
            self.refused += 1
            raise ResourceExhausted("too many pending reads; retry shortly")
        read = Read(deadline)
        self._new.append(read)
        self._wake()
        return read.future

    def run(self) -> None:
        """Starts one ReadIndex round for all queued reads."""
        core = self._core
        place = (core.term, core.leader)
        if place != self._place:
            self._place = place
            self._pause_until = 0.0
            self._ask_again(list(self._asked))
        self._take_new()
        if not self._idle or len(self._asked) >= bounds.READ_ROUNDS_MAX:
            return
        now = self._monotonic()
        if now < self._pause_until:
            return
        context = self._new_context()
        if core.role is Role.LEADER:
            try:
                core.read_index(context)
            except ReadNotPossible as error:
                self._refuse(str(error), now)
                return
        elif core.leader == NONE:
            self._refuse("there is currently no leader", now)
            return
        elif not self._send_request(context):
            self._refuse("the leader is unreachable from this node", now)
            return
        self.rounds += 1
        self._asked[context] = (self._idle, now)
        self._idle = []

    def _send_request(self, context: int) -> bool:
        frame = pb.PeerMessage(read=pb.ReadRequest(context=context, term=self._core.term))
        return self._send_frame(self._core.leader, frame, urgent=True)

    def _retry_overdue(self, now: float) -> None:
        """Resends the request of the newest overdue round. Its response also completes the earlier rounds."""
        retry_s = self._admission.read_retry_s
        overdue = [context for context, (_, sent) in self._asked.items() if now - sent > retry_s]
        if not overdue:
            return
        if self._core.leader == NONE or not self._send_request(overdue[-1]):
            self._ask_again(overdue)
            return
        for context in overdue:
            self._asked[context] = (self._asked[context][0], now)

    def _take_new(self) -> None:
        """Queues the newly arrived reads for the next round. Later arrivals must wait for another round, because this
        one may start before they do."""
        while self._new:
            self._idle.append(self._new.popleft())

    def _new_context(self) -> int:
        context = self._next_context
        self._next_context += 1
        return context

    def _refuse(self, reason: str, now: float) -> None:
        self._pause_until = now + bounds.REFUSED_PAUSE_S
        for read in self._idle:
            read.refused = reason

    def _ask_again(self, contexts: list[int]) -> None:
        for context in contexts:
            reads, _ = self._asked.pop(context, ([], 0.0))
            self._idle.extend(read for read in reads if not read.future.done())

    def answered(self, states: tuple[ReadState, ...], failed: tuple[int, ...]) -> None:
        """Handles the confirmed and the failed ReadIndex requests of a `Ready`."""
        for state in states:
            remote = self._remote.pop(state.context, None)
            if remote is None:
                self._point(state.context, state.index)
            else:
                self._core.hurry(remote[0])
                answer = pb.ReadResponse(context=remote[1], index=state.index)
                self._send_frame(remote[0], pb.PeerMessage(read_response=answer), urgent=True)
        for context in failed:
            remote = self._remote.pop(context, None)
            if remote is None:
                self._ask_again([context])
            else:
                self._answer_refused(*remote, "leadership was lost")

    def _point(self, context: int, index: int) -> None:
        """Assigns the read index to the round `context` and to all earlier rounds."""
        if context not in self._asked:
            return
        covered = list(takewhile(lambda earlier: earlier <= context, self._asked))
        self._applied.answer_at(index, [read for each in covered for read in self._asked.pop(each)[0]])

    def take_request(self, sender: int, request: pb.ReadRequest) -> None:
        """Starts a ReadIndex round on behalf of a follower."""
        if len(self._remote) >= bounds.READ_ROUNDS_MAX:
            self._answer_refused(sender, request.context, "too many pending reads on the leader")
            return
        context = self._new_context()
        try:
            self._core.read_index(context, sender, request.term)
        except ReadNotPossible as error:
            self._answer_refused(sender, request.context, str(error))
            return
        self._remote[context] = (sender, request.context)

    def _answer_refused(self, to: int, context: int, reason: str) -> None:
        answer = pb.ReadResponse(context=context, refused=reason)
        self._send_frame(to, pb.PeerMessage(read_response=answer), urgent=True)

    def take_response(self, response: pb.ReadResponse) -> None:
        if not response.refused:
            self._point(response.context, response.index)
            return
        reads, _ = self._asked.get(response.context, ([], 0.0))
        self._ask_again([response.context])
        for read in reads:
            read.refused = f"the leader rejected the read: {response.refused}"
        self._pause_until = self._monotonic() + bounds.REFUSED_PAUSE_S

    def sweep(self, now: float) -> None:
        """Fails timed-out reads and resends unanswered requests. The driver calls it periodically."""
        if self.is_idle:
            return
        self._take_new()
        self._idle = _in_time(self._idle, now, "")
        self._applied.give_up_late(now)
        for context, (reads, asked) in list(self._asked.items()):
            if left := _in_time(reads, now, "the leader did not confirm its leadership in time"):
                self._asked[context] = (left, asked)
            else:
                del self._asked[context]
        if self._core.role is not Role.LEADER:
            self._retry_overdue(now)


def _in_time(reads: list[Read], now: float, why: str) -> list[Read]:
    """Fails the reads whose deadline has passed and returns those that are still pending. If `reason` is "", each read
    fails with the rejection reason of its last round."""
    for read in reads:
        if read.deadline <= now:
            fail(read.future, Unavailable(why or read.refused or "timed out waiting for a read index"))
    return [read for read in reads if not read.future.done()]
