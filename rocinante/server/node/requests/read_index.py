"""Linearizable reads (ReadIndex, dissertation section 6.4), and requests that wait until this node has applied a log
index.

All reads that arrived since the last turn share one round. A follower asks the leader for the read point, and serves
the read itself once it has applied that index. A read changes nothing, so a failed round is simply repeated until the
deadline.

A read may use the response to any request that was first sent after the read arrived. So a retry keeps the context of
its round, which lets a late response to the first attempt count, and a response also completes all earlier rounds.
"""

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
    """A request that waits for a read point, or for an applied index."""

    deadline: float
    """By the monotonic clock."""
    future: Future[ReadPoint] = field(default_factory=Promise)
    refused: str = ""
    """Why the last round failed."""


class AppliedIndex:
    """The log index up to which this node has applied the log, and the requests that wait for a later one. For any
    thread."""

    def __init__(self, value: int = 0) -> None:
        self.value = value
        self._lock = threading.Lock()
        self._waiting: list[tuple[int, list[Read]]] = []
        self.on_wait: Callable[[], None] = lambda: None
        """Called when a request begins to wait, on the thread of the caller."""

    def __len__(self) -> int:
        """The number of rounds of reads and of single requests that wait."""
        return len(self._waiting)

    def wait(self, index: int, deadline: float) -> Future[ReadPoint]:
        """Done as soon as this node has applied `index`. Fails with Unavailable at `deadline`. Raises ResourceExhausted
        when APPLIED_WAITS_MAX requests wait already."""
        if len(self._waiting) >= bounds.APPLIED_WAITS_MAX:
            raise ResourceExhausted(f"{bounds.APPLIED_WAITS_MAX} requests wait for an index already; try again later")
        read = Read(deadline)
        self.answer_at(index, [read])
        return read.future

    def answer_at(self, index: int, reads: list[Read]) -> None:
        """Answers these requests as soon as this node has applied `index`."""
        with self._lock:
            waits = index > self.value
            if waits:
                self._waiting.append((index, reads))
        if waits:
            self.on_wait()
        else:
            self._answer(reads)

    def advance(self, index: int) -> None:
        """This node has applied everything up to `index`."""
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
        """Fails late requests, so that they do not pile up if the state machine stands still."""
        if not self._waiting:
            return
        with self._lock:
            late = [read for _, reads in self._waiting for read in reads if read.deadline <= now]
            kept = [(at, [read for read in reads if read.deadline > now]) for at, reads in self._waiting]
            self._waiting = [item for item in kept if item[1]]
        for read in late:
            fail(read.future, Unavailable("this node did not come as far as the read point in time"))


class Reader:
    """See the module. Any thread may call `read`, and only the driver's thread the other methods."""

    def __init__(
        self,
        core: Raft,
        admission: Admission,
        applied: AppliedIndex,
        send_frame: FrameSender,
        wake: Callable[[], None],
        around: Surroundings = REAL,
    ) -> None:
        """`wake` has the driver take a turn soon."""
        self._core = core
        self._admission = admission
        self._applied = applied
        self._send_frame = send_frame
        self._wake = wake
        self._monotonic = around.monotonic
        self._next_context = around.chance.getrandbits(48) + 1
        """Begins at a random number, so that an answer to an earlier run of this node is not taken for one to a read of
        this run."""
        self._new: deque[Read] = deque()
        """Reads that came since the last turn."""
        self._idle: list[Read] = []
        """Reads without a round."""
        self._asked: dict[int, tuple[list[Read], float]] = {}
        """The rounds in flight, oldest first: for each context, its reads and when it was last sent (monotonic)."""
        self._remote: dict[int, tuple[int, int]] = {}
        """The rounds for followers: for each context, the follower and the follower's own context."""
        self._pause_until = 0.0
        self._place = (0, NONE)
        self.rounds = self.refused = 0

    @property
    def waiting(self) -> int:
        """The number of waiting reads. It may be called by any thread, so it counts a copy."""
        return len(self._new) + len(self._idle) + sum(len(reads) for reads, _ in list(self._asked.values()))

    @property
    def is_idle(self) -> bool:
        """Whether no client waits for a read point or for applied entries."""
        return not (self._new or self._idle or self._asked or len(self._applied))

    def read(self, deadline: float) -> Future[ReadPoint]:
        """Done when the state may be read. Raises ResourceExhausted if very many reads wait."""
        if len(self._new) >= bounds.INGRESS_READS_MAX:
            self.refused += 1
            raise ResourceExhausted("too many reads wait; try again after a short while")
        read = Read(deadline)
        self._new.append(read)
        self._wake()
        return read.future

    def run(self) -> None:
        """Requests one read point for all waiting reads."""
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
            self._refuse("there is no leader at the moment", now)
            return
        elif not self._send_request(context):
            self._refuse("the leader cannot be reached from this node", now)
            return
        self.rounds += 1
        self._asked[context] = (self._idle, now)
        self._idle = []

    def _send_request(self, context: int) -> bool:
        frame = pb.PeerMessage(read=pb.ReadRequest(context=context, term=self._core.term))
        return self._send_frame(self._core.leader, frame, urgent=True)

    def _retry_overdue(self, now: float) -> None:
        """Repeats the request of the newest overdue round. Its response also completes the earlier ones."""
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
        """Reads that come after this wait for the next round. The present one may begin before they do."""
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
        """Takes the answered and the failed reads of a Ready."""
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
        """Gives a read point to the round `context` and to all earlier rounds."""
        if context not in self._asked:
            return
        covered = list(takewhile(lambda earlier: earlier <= context, self._asked))
        self._applied.answer_at(index, [read for each in covered for read in self._asked.pop(each)[0]])

    def take_request(self, sender: int, request: pb.ReadRequest) -> None:
        """Requests a read point for a follower."""
        if len(self._remote) >= bounds.READ_ROUNDS_MAX:
            self._answer_refused(sender, request.context, "too many reads wait at the leader")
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
            read.refused = f"the leader refused it: {response.refused}"
        self._pause_until = self._monotonic() + bounds.REFUSED_PAUSE_S

    def sweep(self, now: float) -> None:
        """Called now and then. Gives up late reads, and repeats requests without an answer."""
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
    """Fails the late reads, and returns the others that have no answer. `why` "": as their last round was refused."""
    for read in reads:
        if read.deadline <= now:
            fail(read.future, Unavailable(why or read.refused or "no read point came in time"))
    return [read for read in reads if not read.future.done()]
