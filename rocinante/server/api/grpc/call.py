"""A call of gRPC as a service sees it, and what all calls share.

A service registers plain functions by the names of its contract (proto/). Each takes a `Call` and the parsed request,
returns the answer, and raises `RocinanteError`. A stream of answers is written into the call. All that surrounds a call
stands in `router.py`.

Every answer names the leader in its trailing metadata, `rocinante-leader: IP:PORT`. `NodePort.status()` builds a whole
picture of the cluster, which is too much for each call, so `LeaderView` calls it at most every `LEADER_VIEW_AGE_S_MAX`.
A client takes the leader as a hint; one that is 50 ms old costs it a forwarded request at worst.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message import Message

from rocinante import limits
from rocinante.errors import OutcomeUnknown, RocinanteError
from rocinante.flows.batch import Buffer
from rocinante.net.client import CallFailed
from rocinante.net.codes import Status
from rocinante.net.metadata import Metadata
from rocinante.net.server_call import IncomingCall, Sent
from rocinante.net.tls import Tls
from rocinante.net.tokens import offered_in_metadata
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.grpc.metrics import CallMetrics
from rocinante.server.api.grpc.request import Check, refuse_large
from rocinante.server.api.grpc.streams import LeaderLoss, Streams
from rocinante.server.api.handlers.context import LOOK_S, SESSION_KEYS, read_session
from rocinante.server.auth.permissions import Need
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.auth.principal import ANYBODY, Holder
from rocinante.server.interfaces import NodePort, NodeStatus, Outcome, ReadPoint, SessionRef
from rocinante.state.command import Kind, as_of

T = TypeVar("T")
Request = TypeVar("Request", bound=Message)
Answering = Callable[["Call", Any], Awaitable[Message | bytes | None]]
Unary = Callable[["Call", Request], Awaitable[Message | bytes | None]]

logger = logging.getLogger(__name__)
_INTERNAL_TEXT: Final = "internal error; the node's log says more"
"""The text that a client gets for an unforeseen exception: no stack, no path, no value."""


class Method(NamedTuple):
    """A method as its service registers it. The contract says whether it takes and gives one message or many."""

    need: Need
    answer: Answering
    """Takes a request, or an iterator of requests."""
    has_lead: bool = False
    """The request begins with a field of bytes that is not parsed, but given to the method as `Call.lead`
    (`request.py`)."""
    check: Check = refuse_large
    """Gets a request that is larger than the log takes, before it is parsed, and may refuse it."""
    is_quick: bool = False
    """The method is called very often, and as a rule waits for the node alone: it runs without a task
    (`FutureBridge.run`), so it must not use `asyncio.timeout`."""
    first: Callable[[IncomingCall, bytes], bool] | None = None
    """Gets each request before `answer` does. True: it takes care of the call."""
    told: Callable[[Metadata, RocinanteError], RocinanteError] = lambda _metadata, error: error
    """Turns an error into the one for a client that sent this metadata."""


class Service:
    contract: ServiceDescriptor

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._node = calls.node
        self._state = calls.node.state

    def methods(self) -> dict[str, Method]:
        """The methods by their names in the contract."""
        raise NotImplementedError


class Incoming(Protocol):
    """Carries a call: a connection of `wire/`, or those of `local_transport.py` and `grpcio_transport.py`."""

    path: str
    metadata: Metadata
    deadline_s: float | None
    """The end of the client's time limit, by the event loop's clock; None: there is none."""
    on_gone: Callable[[], object] | None
    """Called when the client leaves before it has its answer."""

    @property
    def names(self) -> Sequence[str]:
        """The names in the client's certificate."""

    @property
    def address(self) -> str:
        """The client's address and port, such as `10.1.0.7:40000`."""

    def begin(self) -> None:
        """Send the initial metadata."""

    async def write(self, message: bytes) -> None:
        """Send one of many answers; waits while the client's flow-control window is full."""

    def write_now(self, message: bytes) -> bool:
        """Send one of many answers at once. Returns False, and sends nothing, if that is not possible."""

    takes_parts: bool
    """Whether `announce` and `write_part` may be used."""

    def announce(self, size: int) -> None:
        """Begin the only answer, of `size` bytes, which `write_part` sends."""

    async def write_part(self, part: bytes) -> None:
        """Send the next bytes of the answer; waits while the client's flow-control window is full."""

    def answer(self, message: bytes, metadata: Sent = ()) -> None:
        """Send the only answer, and the status OK."""

    def finish(self, status: Status, text: str = "", metadata: Sent = ()) -> None: ...


class Call:
    """One call in progress: its caller, its time limit, and the way to the node. An `operations.Asking`."""

    __slots__ = ("_by", "_calls", "_session", "incoming", "is_patient", "lead", "metadata", "node", "raw")

    def __init__(self, calls: Calls, incoming: Incoming, raw: bytes = b"") -> None:
        self._calls = calls
        self.node = calls.node
        self.incoming = incoming
        self.metadata = incoming.metadata
        self.raw = raw
        self.lead: Buffer = b""
        """The field of bytes that the request begins with, where its method has one."""
        self.is_patient = True
        """True: the node waits as long as the client does. False: the node waits no longer than its own time limit, so
        that the client may try another node."""
        self._by: Holder | None = None
        self._session: SessionRef | bool | None = False
        """False: not looked for yet."""

    @property
    def session(self) -> SessionRef | None:
        """The client session that the call names. Raises InvalidArgument."""
        if isinstance(self._session, bool):
            self._session = session_of(self.metadata)
        return self._session

    @property
    def datacenter(self) -> str:
        return self._calls.leader.status().datacenter

    @property
    def by(self) -> Holder:
        """The caller, with the rights that it had when this was first asked for. Its proposals are carried out by these
        rights."""
        if self._by is None:
            self._by = self._calls.holder(self.incoming)
        return self._by

    def by_now(self) -> Holder:
        """The caller with the rights that hold now."""
        return self._calls.holder(self.incoming)

    def again(self) -> Call:
        """A new look at the same call, from its beginning."""
        made = Call(self._calls, self.incoming, self.raw)
        made.is_patient = self.is_patient
        return made

    def timeout_s(self) -> float:
        return self._calls.timeout_s(self.incoming, is_patient=self.is_patient)

    def propose(
        self, kind: Kind, body: bytes, session: SessionRef | None = None, *, is_one_of_several: bool = False
    ) -> Awaitable[Outcome]:
        calls, by = self._calls, self.by
        if session is None and not is_one_of_several:
            session = self.session
        if by.user is not None:
            kind, body = as_of(by.revision, kind, body)
        timeout_s = calls.timeout_s(self.incoming, is_patient=self.is_patient)
        return calls.bridge.wait(calls.node.propose(kind, body, session=session, timeout_s=timeout_s))

    def read(self, *, linearizable: bool) -> Awaitable[ReadPoint]:
        """Wait until the state may be read."""
        calls = self._calls
        return calls.bridge.wait(calls.node.read(linearizable=linearizable, timeout_s=self.timeout_s()))

    async def wait(self, future: Future[T], *, is_long: bool = False) -> T:
        """Wait for work of the node that has no time limit of its own. It gives up at the client's deadline, or at the
        limit for all calls if that is earlier. Work that `is_long` may take minutes: only the client's deadline
        counts."""
        incoming = self.incoming
        patience_s = None if incoming.deadline_s is None else max(0.0, incoming.deadline_s - self._calls.now_s())
        try:
            async with asyncio.timeout(patience_s if is_long else self.timeout_s()):
                return await self._calls.bridge.wait(future)
        except TimeoutError:
            raise OutcomeUnknown("the time is up; it may still happen") from None

    def act(self, begin: Callable[[], Future[T]]) -> Awaitable[T]:
        return self.wait(begin())

    def wait_until(self, begin: Callable[[], Future[T]], _timeout_s: float) -> Awaitable[T]:
        return self._calls.bridge.wait(begin())

    async def until(self, holds: Callable[[], bool], most_s: float) -> bool:
        clock = asyncio.get_running_loop().time
        until_s = clock() + most_s
        while not (held := holds()) and clock() < until_s:
            await asyncio.sleep(LOOK_S)
        return held

    def offload(self, work: Callable[[], T]) -> Awaitable[T]:
        return self._calls.offload(work)

    prepare = offload

    def read_keys(self, work: Callable[[], T], *, is_short: bool = True) -> Awaitable[T]:
        return self._calls.read_keys(work, is_short=is_short)

    async def write(self, message: Message) -> None:
        """Send one of many answers; waits while the client's flow-control window is full."""
        await self.incoming.write(message.SerializeToString())

    def write_now(self, message: bytes) -> bool:
        """Send one of many answers at once. Returns False, and sends nothing, if that is not possible."""
        return self.incoming.write_now(message)

    async def write_bytes(self, message: bytes) -> None:
        """Send one of many answers that is encoded already."""
        await self.incoming.write(message)


def session_of(metadata: Iterable[tuple[str, Any]]) -> SessionRef | None:
    """The client session named in a call's metadata, None where there is none. Raises InvalidArgument."""
    return read_session({key: value for key, value in metadata if key.startswith("rocinante-") and key in SESSION_KEYS})


class EagerExecutor(ThreadPoolExecutor):
    """Starts all its threads at once, so that no call fails later because the process is at its thread limit."""

    def __init__(self, max_workers: int, thread_name_prefix: str) -> None:
        super().__init__(max_workers, thread_name_prefix)
        started = threading.Event()

        def hold() -> threading.Thread:
            started.wait()
            return threading.current_thread()

        try:
            self._started = [self.submit(hold) for _ in range(max_workers)]
        finally:
            started.set()

    def close(self) -> None:
        """Cancels queued work, and waits briefly so that the idle threads have ended."""
        threads = [each.result() for each in self._started]
        self.shutdown(wait=False, cancel_futures=True)
        deadline_s = time.monotonic() + bounds.GRPC_WORKERS_JOIN_S
        for thread in threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))


class Calls:
    """The parts that all calls of a server share. Used on its event loop."""

    def __init__(
        self, node: NodePort, bridge: FutureBridge, leader: LeaderView, metrics: CallMetrics, keyring: AccessKeyring
    ) -> None:
        self.keyring = keyring
        self.tls: Tls | None = None
        """The TLS of the port; None: plain text."""
        self.node = node
        self.bridge = bridge
        self.leader = leader
        self.metrics = metrics
        self.now_s = asyncio.get_running_loop().time
        self._workers = EagerExecutor(max_workers=bounds.GRPC_WORKERS_MAX, thread_name_prefix="grpc-worker")
        self.readers = EagerExecutor(max_workers=bounds.GRPC_READERS_MAX, thread_name_prefix="grpc-reader")
        self._slow_worker = EagerExecutor(max_workers=1, thread_name_prefix="grpc-slow")
        self.streams = Streams()
        self.loss = LeaderLoss(leader.is_known, self.now_s)

    @property
    def scheme(self) -> str:
        """The scheme of the URL at which every client can reach a node."""
        return "https" if self.tls is not None and not self.tls.plain else "http"

    def close(self) -> None:
        """End the worker threads, without waiting for their work."""
        for workers in (self._workers, self.readers, self._slow_worker):
            workers.close()

    async def offload(self, work: Callable[..., T], *arguments: Any) -> T:
        """Do work that takes more than about a millisecond (a large answer, a large batch) on a worker thread.

        The loop also carries the peers' heartbeats. The number of calls that may be under way bounds what waits here.
        """
        return await asyncio.get_running_loop().run_in_executor(self._workers, partial(work, *arguments))

    async def read_keys(self, work: Callable[[], T], *, is_short: bool = True) -> T:
        """Read keys. All reads of calls come by here or ask `keys_may_wait` themselves, so that the event loop does not
        wait for a slow disk. `is_short`: if the keys are in memory, it takes less than about a millisecond."""
        if self.node.state.keys_may_wait():
            return await self.bridge.wait(self.readers.submit(work))
        return work() if is_short else await self.offload(work)

    async def offload_slow(self, work: Callable[..., T], *arguments: Any) -> T:
        """Do work that may take seconds, on a thread of its own. It does one piece at a time, and holds up nothing
        else."""
        return await asyncio.get_running_loop().run_in_executor(self._slow_worker, partial(work, *arguments))

    def holder(self, incoming: Incoming) -> Holder:
        """The caller, by the token in the call's metadata or the names in the client's certificate."""
        policy = self.keyring.policy
        if policy.is_open:
            return ANYBODY
        return policy.holder(offered_in_metadata(incoming.metadata), incoming.names)

    def fail(self, incoming: Incoming, error: Exception) -> str:
        """Tell the client why there is no answer. Returns the name of the status."""
        metadata: Metadata
        if isinstance(error, RocinanteError):
            status, text, metadata = Status[error.code.value], error.message, self.leader.fresh_metadata()
        elif isinstance(error, CallFailed):
            status, text, metadata = error.status, error.text, error.metadata
        else:
            logger.error("a call of %s failed unexpectedly", incoming.path, exc_info=error)
            status, text, metadata = Status.INTERNAL, _INTERNAL_TEXT, ()
        incoming.finish(status, text, metadata)
        return status.name

    def timeout_s(self, incoming: Incoming, *, is_patient: bool) -> float:
        """How long a call may wait: until the client's deadline, but not beyond a limit. The node's own time limit
        counts if the client set none, or if it should have time to try another node (not `is_patient`)."""
        own_s = self.node.request_timeout_s
        if incoming.deadline_s is None:
            return own_s
        return min(max(0.0, incoming.deadline_s - self.now_s()), limits.REQUEST_TIMEOUT_S_MAX if is_patient else own_s)


LEADER_KEY = "rocinante-leader"


class LeaderView:
    """This node's picture of itself and its leader, at most `bounds.LEADER_VIEW_AGE_S_MAX` old. Used on the
    event loop only."""

    def __init__(self, node: NodePort, now_s: Callable[[], float]) -> None:
        self._node = node
        self._now_s = now_s
        self._read_at_s = float("-inf")
        self._status: NodeStatus | None = None
        self._metadata: Metadata = ()

    def status(self) -> NodeStatus:
        now_s = self._now_s()
        if self._status is None or now_s - self._read_at_s > bounds.LEADER_VIEW_AGE_S_MAX:
            return self._refresh(now_s)
        return self._status

    def is_known(self) -> bool:
        """Whether this node knows of a leader. A "no" is never an old answer."""
        return bool(self.status().leader or self._refresh(self._now_s()).leader)

    def metadata(self) -> Metadata:
        """The leader as trailing metadata; empty if it is not known."""
        self.status()
        return self._metadata

    def fresh_metadata(self) -> Metadata:
        """The leader, looked up again, for the answer to a call that failed: perhaps because the leader has just
        changed."""
        self._refresh(self._now_s())
        return self._metadata

    def _refresh(self, now_s: float) -> NodeStatus:
        status = self._node.status()
        leader = status.leader_member()
        self._status, self._read_at_s = status, now_s
        self._metadata = () if leader is None else ((LEADER_KEY, leader.endpoint),)
        return status
