"""Admission control and queuing for requests on their way to the Raft driver thread, and the types that represent them
until they complete.

`IngressQueue` holds peer messages and callbacks to run on the driver thread, each with its own limit. The driver
handles messages first, so that a flood of proposals (`proposer.py`) cannot cost a leader its
term."""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import starmap
from random import Random
from threading import Condition, RLock
from typing import Any, Final, Protocol

from rocinante import error_fragments, limits
from rocinante.config import ClusterConfig
from rocinante.errors import Reason, Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import NONE, Message
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.interfaces import ProposalOutcome
from rocinante.server.node import constants
from rocinante.server.peers.codec import EncodedMessage
from rocinante.state.cluster_versions import OLDEST_SERVED_VERSION
from rocinante.state.command import (
    FRAME_OVERHEAD_BYTES,
    CommandKind,
    SessionCommand,
    encode_framed_command,
)

_PENDING: Final = "PENDING"
_FINISHED: Final = "FINISHED"
_UNFINISHED_STATES: Final = (_PENDING, "RUNNING")
"""State names as defined by `concurrent.futures.Future`."""
_LOCK: Final = RLock()
"""Lock shared by all promises. It is held only briefly, and one lock per promise would cost more."""


class LightweightFuture[T](Future[T]):
    """A lightweight `Future` for the outcome of a request, at a sixth of the cost. Threads rarely block on one, so its
    condition variable is created lazily by the first waiter."""

    def __init__(self) -> None:
        # Skip the base constructor, which eagerly creates everything that its other methods need.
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
        """Ignores the cancellation and returns False. A caller may stop waiting but cannot cancel, because a thread
        that completes the promise concurrently would crash and take the node down."""
        return False

    def done(self) -> bool:
        return self._state not in _UNFINISHED_STATES

    def set_result(self, result: T) -> None:
        with _LOCK:
            use_fast_path = self._state == _PENDING and "_condition" not in self.__dict__
            if use_fast_path:
                self._result = result
                self._state = _FINISHED
        if not use_fast_path:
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
            return self._result  # type: ignore[return-value]  # a finished promise always has a result
        return super().result(timeout)


def fail_future(future: Future[Any], error: BaseException) -> None:
    """Sets an exception on a future unless it is already done."""
    if not future.done():
        future.set_exception(error)


class AdmissionControl:
    """Decides whether the node accepts client requests, and assigns their deadlines. Thread-safe."""

    def __init__(self, config: ClusterConfig, env: RuntimeEnv = SYSTEM_ENV) -> None:
        self.config = config
        """The configuration currently in effect."""
        self._monotonic = env.monotonic
        self.replayed = threading.Event()
        """Set once all entries committed before startup have been applied."""
        self.stopping = threading.Event()
        self.enabled = True
        """Whether gRPC is enabled."""
        self.removed = False
        """Whether this node is absent from the latest Raft configuration that it knows. A later configuration may
        include it again."""
        self.log_conflict = ""
        """Alarm text if this node's committed log conflicts with the leader's, or "". See
        `server/node/consensus/log_conflict.py`."""
        self.drain_reason = ""
        """Reason why the node is draining, or "" if it is not. A draining node will soon reject requests but still
        serves those that arrive. Set this before the state that makes the node not ready."""
        self.leader = NONE
        """ID of the current leader, passed as a hint to rejected clients."""
        self.cluster_version = OLDEST_SERVED_VERSION.number
        """The cluster version that this node has applied."""

    @property
    def version_gate_reason(self) -> str:
        """Reason why requests and leader tasks must wait for a newer cluster version, or "" if they need not. See
        `server/node/consensus/cluster_version.py`."""
        if self.cluster_version >= OLDEST_SERVED_VERSION.number:
            return ""
        return (
            f"{error_fragments.NOT_READY}: it has applied cluster version {self.cluster_version}, and serves requests "
            f"from version {OLDEST_SERVED_VERSION.number} on; retry, or finalize the upgrade if it is held"
        )

    @property
    def rejection_reason(self) -> str:
        """Reason why the node rejects client requests, or "" if it accepts them."""
        if self.stopping.is_set():
            return error_fragments.NODE_STOPPING
        if self.log_conflict:
            return self.log_conflict
        if not self.replayed.is_set():
            # Check this before `removed`: the log may contain this node's removal, followed by its readmission.
            return error_fragments.NODE_STARTING
        if self.removed:
            return error_fragments.NODE_REMOVED
        return "" if self.enabled else error_fragments.NODE_DISABLED

    def deadline(self, timeout_s: float | None = None) -> float:
        """Returns the monotonic deadline for a request that starts now."""
        default_timeout_s = self.config.timers.request_timeout_ms / 1000
        return self._monotonic() + (
            default_timeout_s if timeout_s is None else min(timeout_s, limits.REQUEST_TIMEOUT_S_MAX)
        )

    @property
    def forward_retry_s(self) -> float:
        """Time after which a follower resends a forwarded command that has no outcome yet."""
        return max(constants.FORWARD_RETRY_S, self.config.timers.election_ms / 1000)

    @property
    def read_retry_s(self) -> float:
        """Time after which a follower resends an unanswered ReadIndex request."""
        return max(constants.READ_RETRY_S, self.config.timers.election_ms / 2000)

    def admit(self, timeout_s: float | None = None) -> float:
        """Admits a client request and returns its deadline. Raises `Unavailable` if the node is not accepting requests.
        A draining node still accepts them."""
        if (self.log_conflict or not self.drain_reason) and (reason := self.rejection_reason):
            raise Unavailable(f"{error_fragments.NOT_READY}: {reason}", leader=self.leader, reason=Reason.NOT_READY)
        return self.deadline(timeout_s)


@dataclass(slots=True, eq=False)
class Proposal:
    """A client command, or a batch of commands submitted together, tracked from arrival until its outcome is known."""

    kind: CommandKind
    bodies: Sequence[bytes | memoryview]
    """Bodies of the commands that have no request ID yet."""
    deadline: float
    """Deadline on the monotonic clock."""
    is_batch: bool = False
    """Whether the outcome is a list of results. An error in the list applies to one command only."""
    uses_node_session: bool = True
    """Whether the request ID comes from the node's own session, in which case the node may assign a new one."""
    future: Future[ProposalOutcome] = field(default_factory=LightweightFuture)
    size_bytes: int = 0
    """Total size of the frames."""
    frames: Sequence[bytes] = ()
    """The commands framed with their request IDs, as they will appear in a log entry."""
    request_id: tuple[int, int] = (0, 0)
    """Session ID and sequence number of the first command. Those of a batch have consecutive sequence numbers."""
    group_ids: tuple[tuple[int, ...], ...] = ()
    """For a *group*, whose commands belong to different sessions: their sessions, and their sequence numbers."""
    attempts: int = 0
    """Number of times the command was proposed or forwarded. If it is 0, the command was definitely not applied."""
    rejection_reason: str = ""
    """Reason why the last attempt was rejected."""
    is_resource_exhausted: bool = False
    command_count: int = field(init=False)

    def __post_init__(self) -> None:
        self.command_count = len(self.bodies)

    @classmethod
    def for_group(cls, commands: Sequence[SessionCommand], deadline: float) -> Proposal:
        """Creates the proposal for flow writes that have their request IDs."""
        group = cls(CommandKind.FLOW_UPDATE, (), deadline, uses_node_session=False)
        group.frames = list(starmap(encode_framed_command, commands))
        group.group_ids = tuple(zip(*commands, strict=True))[1:3]
        group.request_id = commands[0][1:3]
        group.command_count = len(commands)
        group.size_bytes = sum(map(len, group.frames))
        return group

    @property
    def command_bodies(self) -> Sequence[bytes | memoryview]:
        return self.bodies or [memoryview(frame)[FRAME_OVERHEAD_BYTES:] for frame in self.frames]

    def assign_request_ids(self, session: int, seq: int, ack: int) -> None:
        kind = self.kind
        self.frames = [
            encode_framed_command(kind, session, number, ack, body) for number, body in enumerate(self.bodies, seq)
        ]
        self.request_id, self.bodies = (session, seq), ()


class InternalClientSession:
    """A client session that the node opens for itself, to assign deduplication IDs to commands from clients without a
    session. It is not used until it is open."""

    def __init__(self, rng: Random) -> None:
        self.session = rng.getrandbits(64) or 1
        self.is_open = self.is_opening = False
        self._next_seq = 1
        self.outstanding: dict[int, None] = {}
        """First sequence number of each unresolved proposal, in ascending order."""

    def assign_request_ids(self, proposal: Proposal) -> None:
        first_seq = self._next_seq
        self._next_seq += proposal.command_count
        self.outstanding[first_seq] = None
        # `ack` is the lowest sequence number whose result is still needed (Raft dissertation, section 6.3).
        proposal.assign_request_ids(self.session, first_seq, ack=next(iter(self.outstanding)))


class PeerFrameSender(Protocol):
    def __call__(self, to: int, frame: pb.PeerMessage | EncodedMessage, *, urgent: bool = False) -> bool: ...


class IngressQueue:
    """Bounded queues of peer messages and callbacks for the driver. Any thread may add to them. Only the driver
    removes items."""

    def __init__(self) -> None:
        self.messages: deque[Message] = deque()
        self.frames: deque[tuple[int, pb.PeerMessage]] = deque()
        """(sender, frame) pairs for forwarded requests, ReadIndex messages and node information."""
        self.callbacks: deque[Callable[[], None]] = deque()
        self.is_scheduled = False
        """Whether a driver iteration is scheduled. The driver clears it before it reads the queues."""
        self.can_defer: Callable[[Message], bool] = lambda _message: False
        """Returns whether a message can wait until another event wakes the driver. Set by the driver."""
        self.on_work: Callable[[], None] = lambda: None
        """Callback that schedules a driver iteration. Runs on the thread that submitted the work."""
        self.messages_dropped = 0

    def wake(self) -> None:
        """Schedules a driver iteration unless one is already scheduled."""
        if not self.is_scheduled:
            self.is_scheduled = True
            self.on_work()

    def put_messages(self, messages: list[Message], frames: list[tuple[int, pb.PeerMessage]]) -> None:
        """Queues messages from a peer. Drops them if the queue is full, which is safe because Raft retransmits."""
        count = len(messages) + len(frames)
        if len(self.messages) + len(self.frames) + count > constants.INGRESS_MESSAGES_MAX:
            self.messages_dropped += count
            return
        self.messages.extend(messages)
        self.frames.extend(frames)
        if not self.is_scheduled and (frames or not all(map(self.can_defer, messages))):
            self.wake()

    def put_callback(self, callback: Callable[[], None]) -> None:
        """Queues `callback` to run on the driver thread. Raises `Unavailable` if too many callbacks are queued, which
        indicates that the driver has stalled."""
        if len(self.callbacks) >= constants.INGRESS_MESSAGES_MAX:
            raise Unavailable("the node is overloaded: its driver queue is full")
        self.callbacks.append(callback)
        self.wake()
