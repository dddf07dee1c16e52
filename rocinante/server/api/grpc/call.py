"""The request context that gRPC handlers receive, and the resources that all calls share.

A service registers ordinary functions under the method names of its definition in proto/. Each handler takes a
`GrpcContext` and the parsed request, and returns the response or raises `RocinanteError`. A streaming handler writes
its responses to the context. Dispatch, authorization and error handling are in `router.py`.

Every response reports the leader in its trailing metadata as `rocinante-leader: IP:PORT`. `NodePort.status()` builds
the full cluster status, which is too expensive to do per call, so `LeaderCache` calls it at most once every
`LEADER_CACHE_AGE_S_MAX`. Clients treat the leader as a hint: a value that is 50 ms old costs at most one forwarded
request."""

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
_INTERNAL_TEXT: Final = "internal error; see the node's log for details"
"""The message that a client receives for an unexpected exception. It reveals no stack trace, path or value."""


class Method(NamedTuple):
    """The handler and options of a gRPC method, as registered by its service. The service descriptor determines whether
    the method is unary or streaming."""

    need: Need
    answer: Answering
    """The function that serves the method. It takes one request, or an iterator of requests for client streaming."""
    has_lead: bool = False
    """Whether the request starts with a bytes field that bypasses protobuf parsing and reaches the handler as
    `GrpcContext.leading_bytes` (`request.py`)."""
    check: Check = refuse_large
    """Validates a request that exceeds the size limit of the log before it is parsed. Raises an error to reject it."""
    is_quick: bool = False
    """Whether the handler runs without an asyncio task (`FutureBridge.run`), in which case it must not use
    `asyncio.timeout`. Meant for very frequent methods that normally wait only for the node."""
    first: Callable[[IncomingCall, bytes], bool] | None = None
    """Optional hook that sees each request before `handler` does. It returns True if it has taken over the call."""
    told: Callable[[Metadata, RocinanteError], RocinanteError] = lambda _metadata, error: error
    """Converts an error to the one that the client should receive, based on the call's metadata."""


class Service:
    """Base class of gRPC services. A subclass sets `descriptor` and implements `methods`."""
    contract: ServiceDescriptor

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._node = calls.node
        self._state = calls.node.state

    def methods(self) -> dict[str, Method]:
        """Returns the service's methods, keyed by their names in the protobuf service definition."""
        raise NotImplementedError


class Incoming(Protocol):
    """The transport-level interface of a gRPC call, implemented by `net/server_call.py`, `local_transport.py` and
    `grpcio_transport.py`."""

    path: str
    metadata: Metadata
    deadline_s: float | None
    """The client's deadline on the event loop's clock, or None if it set no deadline."""
    on_gone: Callable[[], object] | None
    """Callback that runs if the client cancels or disconnects before it has received the response."""

    @property
    def names(self) -> Sequence[str]:
        """The subject names in the client's TLS certificate."""

    @property
    def address(self) -> str:
        """The client's address and port, such as `10.1.0.7:40000`."""

    def begin(self) -> None:
        """Sends the initial metadata of the call."""

    async def write(self, message: bytes) -> None:
        """Sends one message of a response stream. Waits while the client's flow-control window is full."""

    def write_now(self, message: bytes) -> bool:
        """Sends one message of a response stream without waiting. Returns False and sends nothing if that is not
        possible."""

    takes_parts: bool
    """Whether the transport can send a response in chunks, with `announce` and `write_part`."""

    def announce(self, size: int) -> None:
        """Starts a unary response of `size` bytes, whose content is then sent with `write_part`."""

    async def write_part(self, part: bytes) -> None:
        """Sends the next chunk of a unary response. Waits while the client's flow-control window is full."""

    def answer(self, message: bytes, metadata: Sent = ()) -> None:
        """Sends a unary response and completes the call with status OK."""

    def finish(self, status: Status, text: str = "", metadata: Sent = ()) -> None: ...


class Call:
    """The context of one gRPC call: its principal, its deadline and access to the node. Implements `RequestContext`."""

    __slots__ = ("_by", "_calls", "_session", "incoming", "is_patient", "lead", "metadata", "node", "raw")

    def __init__(self, calls: Calls, incoming: Incoming, raw: bytes = b"") -> None:
        self._calls = calls
        self.node = calls.node
        self.incoming = incoming
        self.metadata = incoming.metadata
        self.raw = raw
        self.lead: Buffer = b""
        """The unparsed bytes field at the start of the request, if the method sets `has_leading_bytes`."""
        self.is_patient = True
        """Whether the node waits until the client's deadline. If False, it waits no longer than its own request
        timeout, so that the client has time to try another node."""
        self._by: Holder | None = None
        self._session: SessionRef | bool | None = False
        """The cached client session, or False if the metadata has not been parsed yet."""

    @property
    def session(self) -> SessionRef | None:
        """The client session that the call's metadata specifies, if any. Raises InvalidArgument."""
        if isinstance(self._session, bool):
            self._session = session_of(self.metadata)
        return self._session

    @property
    def datacenter(self) -> str:
        return self._calls.leader.status().datacenter

    @property
    def by(self) -> Holder:
        """The authenticated caller, with its permissions as of the first access to this property. The call's proposals
        are executed under these permissions."""
        if self._by is None:
            self._by = self._calls.holder(self.incoming)
        return self._by

    def by_now(self) -> Holder:
        """Returns the authenticated caller with its current permissions, bypassing the cache."""
        return self._calls.holder(self.incoming)

    def again(self) -> Call:
        """Returns a new context for retrying the same call from the start, without the cached principal."""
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
        """Waits until the state machine may be read."""
        calls = self._calls
        return calls.bridge.wait(calls.node.read(linearizable=linearizable, timeout_s=self.timeout_s()))

    async def wait(self, future: Future[T], *, is_long: bool = False) -> T:
        """Waits for a node operation that has no timeout of its own.

        The wait ends at the client's deadline or at the limit for all calls, whichever comes first. With
        `is_long_running`, the operation may take minutes and only the client's deadline applies."""
        incoming = self.incoming
        patience_s = None if incoming.deadline_s is None else max(0.0, incoming.deadline_s - self._calls.now_s())
        try:
            async with asyncio.timeout(patience_s if is_long else self.timeout_s()):
                return await self._calls.bridge.wait(future)
        except TimeoutError:
            raise OutcomeUnknown("the request timed out; it may still take effect") from None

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
        """Serializes and sends one message of a response stream. Waits while the client's flow-control window is
        full."""
        await self.incoming.write(message.SerializeToString())

    def write_now(self, message: bytes) -> bool:
        """Sends one message of a response stream without waiting. Returns False and sends nothing if that is not
        possible."""
        return self.incoming.write_now(message)

    async def write_bytes(self, message: bytes) -> None:
        """Sends one already serialized message of a response stream."""
        await self.incoming.write(message)


def session_of(metadata: Iterable[tuple[str, Any]]) -> SessionRef | None:
    """Returns the client session specified in a call's metadata, or None if there is none. Raises InvalidArgument."""
    return read_session({key: value for key, value in metadata if key.startswith("rocinante-") and key in SESSION_KEYS})


class EagerExecutor(ThreadPoolExecutor):
    """A thread pool that starts all its threads up front, so that no call fails later because the process has reached
    its thread limit."""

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
        """Cancels queued work and waits briefly for the idle threads to exit."""
        threads = [each.result() for each in self._started]
        self.shutdown(wait=False, cancel_futures=True)
        deadline_s = time.monotonic() + bounds.GRPC_WORKERS_JOIN_S
        for thread in threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))


class Calls:
    """The resources that all calls of a gRPC server share: the node, thread pools, metrics and open streams. Used on
    the server's event loop."""

    def __init__(
        self, node: NodePort, bridge: FutureBridge, leader: LeaderView, metrics: CallMetrics, keyring: AccessKeyring
    ) -> None:
        self.keyring = keyring
        self.tls: Tls | None = None
        """The TLS configuration of the port, or None for plaintext."""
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
        """The URL scheme (`http` or `https`) with which every client can reach a node."""
        return "https" if self.tls is not None and not self.tls.plain else "http"

    def close(self) -> None:
        """Shuts down the thread pools without waiting for their work to finish."""
        for workers in (self._workers, self.readers, self._slow_worker):
            workers.close()

    async def offload(self, work: Callable[..., T], *arguments: Any) -> T:
        """Runs work that takes more than about a millisecond, such as a large response or batch, on a worker thread.

        This keeps the event loop free, which also carries the peers' heartbeats. The limit on concurrent calls bounds
        the queue."""
        return await asyncio.get_running_loop().run_in_executor(self._workers, partial(work, *arguments))

    async def read_keys(self, work: Callable[[], T], *, is_short: bool = True) -> T:
        """Runs a function that reads keys, on a reader thread if the disk is slow.

        Every key read of a call must use this method or check `keys_may_wait` itself, so that the event loop never
        blocks on a slow disk. `is_cheap` means that the read takes less than about a millisecond if the keys are in
        memory."""
        if self.node.state.keys_may_wait():
            return await self.bridge.wait(self.readers.submit(work))
        return work() if is_short else await self.offload(work)

    async def offload_slow(self, work: Callable[..., T], *arguments: Any) -> T:
        """Runs work that may take seconds on a dedicated thread, one job at a time, so that it delays nothing else."""
        return await asyncio.get_running_loop().run_in_executor(self._slow_worker, partial(work, *arguments))

    def holder(self, incoming: Incoming) -> Holder:
        """Returns the principal identified by the token in the call's metadata or by the names in the client's
        certificate."""
        policy = self.keyring.policy
        if policy.is_open:
            return ANYBODY
        return policy.holder(offered_in_metadata(incoming.metadata), incoming.names)

    def fail(self, incoming: Incoming, error: Exception) -> str:
        """Completes a call with the status that corresponds to `error`. Returns the name of the status."""
        metadata: Metadata
        if isinstance(error, RocinanteError):
            status, text, metadata = Status[error.code.value], error.message, self.leader.fresh_metadata()
        elif isinstance(error, CallFailed):
            status, text, metadata = error.status, error.text, error.metadata
        else:
            logger.error("unexpected error in gRPC method %s", incoming.path, exc_info=error)
            status, text, metadata = Status.INTERNAL, _INTERNAL_TEXT, ()
        incoming.finish(status, text, metadata)
        return status.name

    def timeout_s(self, incoming: Incoming, *, is_patient: bool) -> float:
        """Returns the timeout of a call: the time until the client's deadline, capped at a maximum.

        The node's own request timeout applies if the client set no deadline. It is also the cap if
        `uses_client_deadline` is false, so that the client has time to try another node."""
        own_s = self.node.request_timeout_s
        if incoming.deadline_s is None:
            return own_s
        return min(max(0.0, incoming.deadline_s - self.now_s()), limits.REQUEST_TIMEOUT_S_MAX if is_patient else own_s)


LEADER_KEY = "rocinante-leader"


class LeaderView:
    """A cache of this node's status and its leader's address, at most `bounds.LEADER_CACHE_AGE_S_MAX` old. Used on the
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
        """Returns whether this node knows of a leader. A negative result never comes from the cache."""
        return bool(self.status().leader or self._refresh(self._now_s()).leader)

    def metadata(self) -> Metadata:
        """Returns trailing metadata with the leader's address, or empty metadata if the leader is unknown."""
        self.status()
        return self._metadata

    def fresh_metadata(self) -> Metadata:
        """Refreshes the cache and returns trailing metadata with the leader's address. Used for failed calls, which a
        leader change may have caused."""
        self._refresh(self._now_s())
        return self._metadata

    def _refresh(self, now_s: float) -> NodeStatus:
        status = self._node.status()
        leader = status.leader_member()
        self._status, self._read_at_s = status, now_s
        self._metadata = () if leader is None else ((LEADER_KEY, leader.endpoint),)
        return status
