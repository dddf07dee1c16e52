"""Requests on their way to the driver: whether the node takes them, and what they are until they have an outcome.

`Ingress` has the messages of peers, and acts (calls to run on the driver's thread), each with a bound of its own. The
driver takes everything at once, and messages come first, so that a flood of proposals (`proposer.py`) cannot cost a
leader its term.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from random import Random
from threading import Condition, RLock
from typing import Any, Final, Protocol, TypeVar

from rocinante import limits, protocol_texts
from rocinante.config import ClusterConfig
from rocinante.errors import Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import NONE, Message, MessageType
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.interfaces import Outcome
from rocinante.server.node import bounds
from rocinante.server.peers.codec import Encoded
from rocinante.state.command import FRAME_BYTES, Kind, framed

T = TypeVar("T")

_PENDING: Final = "PENDING"
_FINISHED: Final = "FINISHED"
_OPEN: Final = (_PENDING, "RUNNING")
"""The names of these states in the parent class."""
_LOCK: Final = RLock()
"""One lock for all promises. Each holds it only briefly, and a lock for each would cost more."""


class Promise(Future[T]):
    """The outcome of a request: a `Future` at a sixth of the cost. Hardly any thread ever waits for one, so the
    condition that threads wait on is made only when the first thread waits."""

    def __init__(self) -> None:
        # The parent's constructor is not called, because it makes everything that its other methods need.
        self._state = _PENDING
        self._result = None
        self._exception = None
        self._waiters = []
        self._done_callbacks: list[Any] = []

    def __getattr__(self, name: str) -> Any:
        if name != "_condition":
            raise AttributeError(name)
        with _LOCK:
            return self.__dict__.setdefault(name, Condition(_LOCK))

    def cancel(self) -> bool:
        """Does nothing. A caller may stop waiting, but not cancel: the thread that completes the promise at that moment
        would fail, and with it the node."""
        return False

    def done(self) -> bool:
        return self._state not in _OPEN

    def set_result(self, result: T) -> None:
        with _LOCK:
            is_simple = self._state == _PENDING and "_condition" not in self.__dict__
            if is_simple:
                self._result = result
                self._state = _FINISHED
        if not is_simple:
            super().set_result(result)
        elif self._done_callbacks:
            self._invoke_callbacks()

    def add_done_callback(self, fn: Any) -> None:
        with _LOCK:
            if self._state == _PENDING:
                self._done_callbacks.append(fn)
                return
        super().add_done_callback(fn)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        return self._exception if self._state == _FINISHED else super().exception(timeout)

    def result(self, timeout: float | None = None) -> T:
        if self._state == _FINISHED and self._exception is None:
            return self._result  # type: ignore[return-value]  # a finished promise has a result
        return super().result(timeout)


def fail(future: Future[Any], error: BaseException) -> None:
    """Ends a future with an error, unless it has an outcome already."""
    if not future.done():
        future.set_exception(error)


class Admission:
    """Decides whether the node takes a client's request now, and how long the request may wait. For any thread."""

    def __init__(self, config: ClusterConfig, around: Surroundings = REAL) -> None:
        self.config = config
        """The configuration that holds now."""
        self._monotonic = around.monotonic
        self.replayed = threading.Event()
        """Set once everything is applied that was committed before the start."""
        self.stopping = threading.Event()
        self.enabled = True
        """Whether gRPC is switched on."""
        self.removed = False
        """The latest configuration that this node knows does not have it; a later one may."""
        self.log_conflict = ""
        """The alarm of a node whose committed log conflicts with the leader's (`server/node/consensus/log_conflict.py`), or ""."""
        self.leaves = ""
        """Why the node will soon take no more requests, although it still serves those that come; "": it is not so. Set
        it before the state that makes the node not ready."""
        self.leader = NONE
        """The leader, for clients that are refused."""

    @property
    def refusal(self) -> str:
        """Why the node takes no client request; "" when it does."""
        if self.stopping.is_set():
            return "the node is stopping"
        if self.log_conflict:
            return self.log_conflict
        if not self.replayed.is_set():
            # The log may contain this node's removal, and its return later.
            return f"{protocol_texts.STARTING}: replaying the log"
        if self.removed:
            return f"the node was {protocol_texts.REMOVED}"
        return "" if self.enabled else protocol_texts.GRPC_DISABLED

    def deadline(self, timeout_s: float | None = None) -> float:
        """When a request that begins now gives up, by the monotonic clock."""
        own_s = self.config.timers.request_timeout_ms / 1000
        return self._monotonic() + (own_s if timeout_s is None else min(timeout_s, limits.REQUEST_TIMEOUT_S_MAX))

    @property
    def forward_retry_s(self) -> float:
        """The time after which a follower forwards a command without an outcome again."""
        return max(bounds.FORWARD_RETRY_S, self.config.timers.election_ms / 1000)

    @property
    def read_retry_s(self) -> float:
        """The time after which a follower repeats a ReadIndex request without a response."""
        return max(bounds.READ_RETRY_S, self.config.timers.election_ms / 2000)

    def admit(self, timeout_s: float | None = None) -> float:
        """Returns the deadline of a client's request. Raises Unavailable when the node takes none. While clients leave
        the node, it still takes their requests."""
        if (self.log_conflict or not self.leaves) and (reason := self.refusal):
            raise Unavailable(f"{protocol_texts.NOT_READY}: {reason}", leader=self.leader)
        return self.deadline(timeout_s)


@dataclass(slots=True, eq=False)
class Proposal:
    """A command of this node's client, from its arrival to its outcome; or several that came together."""

    kind: Kind
    bodies: Sequence[bytes | memoryview]
    """The content of commands that have no name yet."""
    deadline: float
    """By the monotonic clock."""
    is_several: bool = False
    """Whether the outcome has a list of results. An error in it is that of one command."""
    is_own: bool = True
    """Whether the name is from the node's own session, so that the node may give the command another one."""
    future: Future[Outcome] = field(default_factory=Promise)
    size_bytes: int = 0
    """The size of the frames."""
    frames: Sequence[bytes] = ()
    """The commands with their names, as they will stand in an entry."""
    key: tuple[int, int] = (0, 0)
    """The session, and the seq of the first command. The others have the next ones."""
    tries: int = 0
    """How often the command was proposed or forwarded. An untried command was certainly not carried out."""
    refused: str = ""
    """The reason for the refusal of the last try."""
    exhausted: bool = False

    @property
    def count(self) -> int:
        return len(self.frames) or len(self.bodies)

    @property
    def contents(self) -> Sequence[bytes | memoryview]:
        return self.bodies or [memoryview(frame)[FRAME_BYTES:] for frame in self.frames]

    def name(self, session: int, seq: int, ack: int) -> None:
        kind = self.kind
        self.frames = [framed(kind, session, number, ack, body) for number, body in enumerate(self.bodies, seq)]
        self.key, self.bodies = (session, seq), ()


class Gateway:
    """The node's own session, which names the commands of clients without one. None uses it before it is open."""

    def __init__(self, chance: Random) -> None:
        self.session = chance.getrandbits(64) or 1
        self.is_open = self.is_opening = False
        self._next_seq = 1
        self.outstanding: dict[int, None] = {}
        """The first seq of each proposal without an outcome, in ascending order."""

    def name(self, proposal: Proposal) -> None:
        first = self._next_seq
        self._next_seq += proposal.count
        self.outstanding[first] = None
        # `ack` is the lowest seq whose result is still needed (dissertation, section 6.3).
        proposal.name(self.session, first, ack=next(iter(self.outstanding)))


class FrameSender(Protocol):
    def __call__(self, to: int, frame: pb.PeerMessage | Encoded, *, urgent: bool = False) -> bool: ...


@dataclass(slots=True)
class Work:
    """Everything that the driver takes from the ingress at once."""

    messages: list[Message] = field(default_factory=list)
    frames: list[tuple[int, pb.PeerMessage]] = field(default_factory=list)
    """(sender, frame) for forwarded requests, read points and node information."""
    acts: list[Callable[[], None]] = field(default_factory=list)


class Ingress:
    """See the module. Thread-safe. Only the driver calls `take`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._work = Work()
        self._scheduled = False
        self.settled = 0
        """See `Behaviour.settled`."""
        self.is_level = False
        """See `Behaviour.is_level`."""
        self.on_work: Callable[[], None] = lambda: None
        """Called when the driver has to take a turn, on the thread that has work for it."""
        self.messages_dropped = 0

    def wake(self) -> None:
        """Has the driver take a turn soon, unless one is scheduled already."""
        if not self._scheduled:
            self._scheduled = True
            self.on_work()

    def put_messages(self, messages: list[Message], frames: list[tuple[int, pb.PeerMessage]]) -> None:
        """Adds messages from a peer. If they do not fit, they are dropped, because Raft sends them again."""
        with self._lock:
            room = bounds.INGRESS_MESSAGES_MAX - len(self._work.messages) - len(self._work.frames)
            if len(messages) + len(frames) > room:
                self.messages_dropped += len(messages) + len(frames)
                return
            self._work.messages.extend(messages)
            self._work.frames.extend(frames)
        if frames or not self.settled or not all(map(self._can_wait, messages)):
            self.wake()

    def _can_wait(self, message: Message) -> bool:
        """Whether the driver can take this message later, together with the next one that needs a turn."""
        if message.type is MessageType.HEARTBEAT_RESPONSE:
            return self.is_level and not message.context
        return message.type is MessageType.APPEND_RESPONSE and message.log_index == self.settled and not message.reject

    def put_act(self, act: Callable[[], None]) -> None:
        """Runs `act` on the driver's thread. Raises Unavailable if very many acts wait, because the driver must have
        stopped then."""
        with self._lock:
            if len(self._work.acts) >= bounds.INGRESS_MESSAGES_MAX:
                raise Unavailable("the node does not keep up")
            self._work.acts.append(act)
        self.wake()

    def take(self) -> Work:
        """Takes everything that waits."""
        self._scheduled = False  # first: what comes after this wakes the driver again
        with self._lock:
            work, self._work = self._work, Work()
        return work
