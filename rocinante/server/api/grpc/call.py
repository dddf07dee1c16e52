"""The request context that gRPC handlers receive, and the resources that all calls share.

A service registers ordinary functions under the method names of its definition in proto/. Each handler takes a
`GrpcContext` and the parsed request, and returns the response or raises `RocinanteError`. A streaming handler writes
its responses to the context. Dispatch, authorization and error handling are in `router.py`.

Every response reports the leader in its trailing metadata as `rocinante-leader: IP:PORT`. `LeaderStatusCache`
reads it at most once every `LEADER_CACHE_AGE_S_MAX`. Clients treat the leader as a hint: a value that is 50 ms old
costs at most one forwarded request."""

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message import Message

from rocinante import limits
from rocinante.errors import OutcomeUnknown, RocinanteError
from rocinante.flows.batch import Buffer
from rocinante.net.client import CallFailed
from rocinante.net.codes import GrpcStatus
from rocinante.net.metadata import Metadata, reason_metadata
from rocinante.net.server_call import IncomingCall, OutgoingMetadata
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tokens import token_from_metadata
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.grpc.metrics import GrpcServerMetrics
from rocinante.server.api.grpc.request import SizeCheck, reject_oversized
from rocinante.server.api.grpc.streams import LeaderLossMonitor, StreamRegistry
from rocinante.server.api.handlers.context import POLL_INTERVAL_S, parse_session_headers
from rocinante.server.auth.permissions import RequiredPermission
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL, Principal
from rocinante.server.interfaces import NodeInterface, NodeSummary, ProposalOutcome, ReadPoint, SessionRequestId
from rocinante.state.command import CommandKind, wrap_with_auth_revision

Handler = Callable[["GrpcContext", Any], Awaitable[Message | bytes | None]]
type UnaryHandler[Request: Message] = Callable[[GrpcContext, Request], Awaitable[Message | bytes | None]]

logger = logging.getLogger(__name__)
_INTERNAL_ERROR_MESSAGE: Final = "internal error; see the node's log for details"
"""The message that a client receives for an unexpected exception. It reveals no stack trace, path or value."""


class RpcMethod(NamedTuple):
    """The handler and options of a gRPC method, as registered by its service. The service descriptor determines whether
    the method is unary or streaming."""

    permission: RequiredPermission
    handler: Handler
    """The function that serves the method. It takes one request, or an iterator of requests for client streaming."""
    has_leading_bytes: bool = False
    """Whether the request starts with a bytes field that bypasses protobuf parsing and reaches the handler as
    `GrpcContext.leading_bytes` (`request.py`)."""
    check_oversized: SizeCheck = reject_oversized
    """Validates a request that exceeds the size limit of the log before it is parsed. Raises an error to reject it."""
    runs_without_task: bool = False
    """Whether the handler runs without an asyncio task (`FutureBridge.run`), in which case it must not use
    `asyncio.timeout`. Meant for very frequent methods that normally wait only for the node."""
    fast_path: Callable[[IncomingCall, bytes], bool] | None = None
    """Optional hook that sees each request before `handler` does. It returns True if it has taken over the call."""
    takes_raw_stream: bool = False
    """Whether the handler takes the serialized messages of a request stream, and sends the initial metadata itself."""
    translate_error: Callable[[Metadata, RocinanteError], RocinanteError] = lambda _metadata, error: error
    """Converts an error to the one that the client should receive, based on the call's metadata."""


class GrpcService:
    """Base class of gRPC services. A subclass sets `descriptor` and implements `methods`."""

    descriptor: ServiceDescriptor

    def __init__(self, shared: GrpcSharedResources) -> None:
        self._shared = shared
        self._node = shared.node
        self._state = shared.node.state

    def methods(self) -> dict[str, RpcMethod]:
        """Returns the service's methods, keyed by their names in the protobuf service definition."""
        raise NotImplementedError


class TransportCall(Protocol):
    """The transport-level interface of a gRPC call, implemented by `net/server_call.py`, `local_transport.py` and
    `grpcio_transport.py`."""

    path: str
    metadata: Metadata
    deadline_s: float | None
    """The client's deadline on the event loop's clock, or None if it set no deadline."""
    on_disconnect: Callable[[], object] | None
    """Callback that runs if the client cancels or disconnects before it has received the response."""

    @property
    def certificate_names(self) -> Sequence[str]:
        """The subject names in the client's TLS certificate."""

    @property
    def address(self) -> str:
        """The client's address and port, such as `10.1.0.7:40000`."""

    def send_initial_metadata(self) -> None:
        """Sends the initial metadata of the call."""

    async def write(self, message: bytes) -> None:
        """Sends one message of a response stream. Waits while the client's flow-control window is full."""

    def try_write(self, *messages: bytes, is_urgent: bool = False) -> bool:
        """Sends messages of a response stream without waiting. Returns False and sends nothing if that is not
        possible. Urgent messages leave before the event loop runs anything else."""

    supports_chunks: bool
    """Whether the transport can send a response in chunks, with `start_message` and `write_part`."""

    def start_message(self, size: int) -> None:
        """Starts a unary response of `size` bytes, whose content is then sent with `write_part`."""

    async def write_part(self, part: bytes) -> None:
        """Sends the next chunk of a unary response. Waits while the client's flow-control window is full."""

    def respond(self, message: bytes, metadata: OutgoingMetadata = ()) -> None:
        """Sends a unary response and completes the call with status OK."""

    def finish(self, status: GrpcStatus, text: str = "", metadata: OutgoingMetadata = ()) -> None: ...


class GrpcContext:
    """The context of one gRPC call: its principal, its deadline and access to the node. Implements `RequestContext`."""

    __slots__ = (
        "_principal",
        "_session",
        "_shared",
        "incoming",
        "leading_bytes",
        "metadata",
        "node",
        "raw_request",
        "uses_client_deadline",
    )

    def __init__(self, shared: GrpcSharedResources, incoming: TransportCall, raw_request: bytes = b"") -> None:
        self._shared = shared
        self.node = shared.node
        self.incoming = incoming
        self.metadata = incoming.metadata
        self.raw_request = raw_request
        self.leading_bytes: Buffer = b""
        """The unparsed bytes field at the start of the request, if the method sets `has_leading_bytes`."""
        self.uses_client_deadline = True
        """Whether the node waits until the client's deadline. If False, it waits no longer than its own request
        timeout, so that the client has time to try another node."""
        self._principal: Principal | None = None
        self._session: SessionRequestId | bool | None = False
        """The cached client session, or False if the metadata has not been parsed yet."""

    @property
    def session(self) -> SessionRequestId | None:
        """The client session (for deduplicating retried writes) that the call's metadata specifies, if any. Raises
        InvalidArgument."""
        if isinstance(self._session, bool):
            self._session = session_from_metadata(self.metadata)
        return self._session

    @property
    def datacenter(self) -> str:
        return self._shared.leader.status().datacenter

    @property
    def principal(self) -> Principal:
        """The authenticated caller, with its permissions as of the first access to this property. The call's proposals
        are executed under these permissions."""
        if self._principal is None:
            self._principal = self._shared.authenticate(self.incoming)
        return self._principal

    def current_principal(self) -> Principal:
        """Returns the authenticated caller with its current permissions, bypassing the cache."""
        return self._shared.authenticate(self.incoming)

    def clone_for_retry(self) -> GrpcContext:
        """Returns a new context for retrying the same call from the start, without the cached principal."""
        clone = GrpcContext(self._shared, self.incoming, self.raw_request)
        clone.uses_client_deadline = self.uses_client_deadline
        return clone

    def timeout_s(self) -> float:
        return self._shared.timeout_s(self.incoming, uses_client_deadline=self.uses_client_deadline)

    def propose(
        self, kind: CommandKind, body: bytes, session: SessionRequestId | None = None, *, is_multi_command: bool = False
    ) -> Awaitable[ProposalOutcome]:
        shared, principal = self._shared, self.principal
        if session is None and not is_multi_command:
            session = self.session
        if principal.user is not None:
            kind, body = wrap_with_auth_revision(principal.revision, kind, body)
        timeout_s = shared.timeout_s(self.incoming, uses_client_deadline=self.uses_client_deadline)
        return shared.bridge.wait(shared.node.propose(kind, body, session=session, timeout_s=timeout_s))

    def read(self, *, linearizable: bool) -> Awaitable[ReadPoint]:
        """Waits until the state machine may be read."""
        shared = self._shared
        return shared.bridge.wait(shared.node.read(linearizable=linearizable, timeout_s=self.timeout_s()))

    async def wait[T](self, future: Future[T], *, is_long_running: bool = False) -> T:
        """Waits for the future of a node operation that has no timeout of its own.

        The wait ends at the client's deadline or at the limit for all calls, whichever comes first. With
        `is_long_running`, the operation may take minutes and only the client's deadline applies."""
        incoming = self.incoming
        remaining_s = None if incoming.deadline_s is None else max(0.0, incoming.deadline_s - self._shared.now_s())
        try:
            async with asyncio.timeout(remaining_s if is_long_running else self.timeout_s()):
                return await self._shared.bridge.wait(future)
        except TimeoutError:
            raise OutcomeUnknown("the request timed out; it may still take effect") from None

    def run_node_mutation[T](self, start: Callable[[], Future[T]]) -> Awaitable[T]:
        return self.wait(start())

    def wait_for_node_condition[T](self, start: Callable[[], Future[T]], _timeout_s: float) -> Awaitable[T]:
        return self._shared.bridge.wait(start())

    async def poll_until(self, predicate: Callable[[], bool], timeout_s: float) -> bool:
        clock = asyncio.get_running_loop().time
        deadline_s = clock() + timeout_s
        while not (is_satisfied := predicate()) and clock() < deadline_s:
            await asyncio.sleep(POLL_INTERVAL_S)
        return is_satisfied

    def offload[T](self, work: Callable[[], T]) -> Awaitable[T]:
        return self._shared.offload(work)

    prepare_command = offload

    def read_keys[T](self, work: Callable[[], T], *, is_cheap: bool = True) -> Awaitable[T]:
        return self._shared.read_keys(work, is_cheap=is_cheap)

    async def write(self, message: Message) -> None:
        """Serializes and sends one message of a response stream. Waits while the client's flow-control window is
        full."""
        await self.incoming.write(message.SerializeToString())

    async def write_bytes(self, message: bytes) -> None:
        """Sends one already serialized message of a response stream."""
        await self.incoming.write(message)


def session_from_metadata(metadata: Iterable[tuple[str, Any]]) -> SessionRequestId | None:
    """Returns the client session specified in a call's metadata, or None if there is none. Raises InvalidArgument."""
    return parse_session_headers(dict(metadata))


class EagerExecutor(ThreadPoolExecutor):
    """A thread pool that starts all its threads up front, so that no call fails later because the process has reached
    its thread limit."""

    def __init__(self, max_workers: int, thread_name_prefix: str) -> None:
        super().__init__(max_workers, thread_name_prefix)
        started = threading.Event()

        def wait_for_all_threads() -> threading.Thread:
            started.wait()
            return threading.current_thread()

        try:
            self._started = [self.submit(wait_for_all_threads) for _ in range(max_workers)]
        finally:
            started.set()

    def close(self) -> None:
        """Cancels queued work and waits briefly for the idle threads to exit."""
        threads = [future.result() for future in self._started]
        self.shutdown(wait=False, cancel_futures=True)
        deadline_s = time.monotonic() + constants.GRPC_WORKER_JOIN_TIMEOUT_S
        for thread in threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))


class GrpcSharedResources:
    """The resources that all calls of a gRPC server share: the node, thread pools, metrics and open streams. Used on
    the server's event loop."""

    def __init__(
        self,
        node: NodeInterface,
        bridge: FutureBridge,
        leader: LeaderStatusCache,
        metrics: GrpcServerMetrics,
        policy_store: PolicyStore,
    ) -> None:
        self.policy_store = policy_store
        self.tls: TlsManager | None = None
        """The TLS configuration of the port, or None for plaintext."""
        self.node = node
        self.bridge = bridge
        self.leader = leader
        self.metrics = metrics
        self.now_s = asyncio.get_running_loop().time
        self._workers = EagerExecutor(max_workers=constants.GRPC_WORKERS_MAX, thread_name_prefix="grpc-worker")
        self.readers = EagerExecutor(max_workers=constants.GRPC_READERS_MAX, thread_name_prefix="grpc-reader")
        self._slow_worker = EagerExecutor(max_workers=1, thread_name_prefix="grpc-slow")
        self.dispatch_unary: Callable[[TransportCall, bytes], Awaitable[None]]
        """Runs the handler of a unary call that has been admitted. Set by the router."""
        self.close_callbacks: list[Callable[[], None]] = []
        """Functions that run when the server has stopped."""
        self.streams = StreamRegistry()
        self.leader_loss = LeaderLossMonitor(leader.has_leader, self.now_s)

    @property
    def scheme(self) -> str:
        """The URL scheme (`http` or `https`) with which every client can reach a node."""
        return "https" if self.tls is not None and not self.tls.allow_plaintext else "http"

    def close(self) -> None:
        """Runs the `close_callbacks`, and shuts down the thread pools without waiting for their work to finish."""
        for callback in self.close_callbacks:
            callback()
        for workers in (self._workers, self.readers, self._slow_worker):
            workers.close()

    async def offload[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Runs work that takes more than about a millisecond, such as a large response or batch, on a worker thread.

        This keeps the event loop free, which also carries the peers' heartbeats. The limit on concurrent calls bounds
        the queue."""
        return await asyncio.get_running_loop().run_in_executor(self._workers, partial(work, *arguments))

    async def read_keys[T](self, work: Callable[[], T], *, is_cheap: bool = True) -> T:
        """Runs a function that reads from the key-value store, on a reader thread if the disk is slow.

        Every key read of a call must use this method or check `key_reads_may_block` itself, so that the event loop
        never blocks on a slow disk. `is_cheap` means that the read takes less than about a millisecond if the keys are
        in memory."""
        if self.node.state.key_reads_may_block():
            return await self.bridge.wait(self.readers.submit(work))
        return work() if is_cheap else await self.offload(work)

    async def offload_slow[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Runs work that may take seconds on a dedicated thread, one job at a time, so that it delays nothing else."""
        return await asyncio.get_running_loop().run_in_executor(self._slow_worker, partial(work, *arguments))

    def authenticate(self, incoming: TransportCall) -> Principal:
        """Returns the principal identified by the token in the call's metadata or by the names in the client's
        certificate."""
        policy = self.policy_store.policy
        if policy.is_open:
            return UNRESTRICTED_PRINCIPAL
        return policy.authenticate(token_from_metadata(incoming.metadata), incoming.certificate_names)

    def fail_call(self, incoming: TransportCall, error: Exception) -> str:
        """Completes a call with the status that corresponds to `error`. Returns the name of the status."""
        metadata: Metadata
        if isinstance(error, RocinanteError):
            status = GrpcStatus[error.code.value]
            text = error.message
            metadata = self.leader.fresh_leader_metadata() + reason_metadata(error.reason)
        elif isinstance(error, CallFailed):
            status = error.status
            text = error.text
            metadata = error.metadata
        else:
            logger.error("unexpected error in gRPC method %s", incoming.path, exc_info=error)
            status = GrpcStatus.INTERNAL
            text = _INTERNAL_ERROR_MESSAGE
            metadata = ()
        incoming.finish(status, text, metadata)
        return status.name

    def timeout_s(self, incoming: TransportCall, *, uses_client_deadline: bool) -> float:
        """Returns the timeout of a call: the time until the client's deadline, capped at a maximum.

        The node's own request timeout applies if the client set no deadline. It is also the cap if
        `uses_client_deadline` is false, so that the client has time to try another node."""
        node_timeout_s = self.node.request_timeout_s
        if incoming.deadline_s is None:
            return node_timeout_s
        return min(
            max(0.0, incoming.deadline_s - self.now_s()),
            limits.REQUEST_TIMEOUT_S_MAX if uses_client_deadline else node_timeout_s,
        )


LEADER_METADATA_KEY = "rocinante-leader"


class LeaderStatusCache:
    """A cache of this node's status and its leader's address, at most `constants.LEADER_CACHE_AGE_S_MAX` old. Used on
    the event loop only."""

    def __init__(self, node: NodeInterface, now_s: Callable[[], float]) -> None:
        self._node = node
        self._now_s = now_s
        self._read_at_s = float("-inf")
        self._status: NodeSummary | None = None
        self._metadata: Metadata = ()

    def status(self) -> NodeSummary:
        now_s = self._now_s()
        if self._status is None or now_s - self._read_at_s > constants.LEADER_CACHE_AGE_S_MAX:
            return self._refresh(now_s)
        return self._status

    def has_leader(self) -> bool:
        """Returns whether this node knows of a leader. A negative result never comes from the cache."""
        return bool(self.status().leader or self._refresh(self._now_s()).leader)

    def leader_metadata(self) -> Metadata:
        """Returns trailing metadata with the leader's address, or empty metadata if the leader is unknown."""
        self.status()
        return self._metadata

    def fresh_leader_metadata(self) -> Metadata:
        """Refreshes the cache and returns trailing metadata with the leader's address. Used for failed calls, which a
        leader change may have caused."""
        self._refresh(self._now_s())
        return self._metadata

    def _refresh(self, now_s: float) -> NodeSummary:
        status = self._node.summary()
        self._status, self._read_at_s = status, now_s
        self._metadata = ((LEADER_METADATA_KEY, status.leader_endpoint),) if status.leader_endpoint else ()
        return status
