"""The per-request context of the REST API (`RestContext`) and the state that all requests of a server share
(`RestServerState`).

A request that waits for consensus blocks a thread. Only some threads may do so (`consensus_slots`), so that health and
status respond even while nothing commits. A request that does not get a slot within a short time is rejected and must
be retried; if no leader is known, it is rejected immediately. Urgent requests have dedicated threads (see
`workers.py`)."""

import threading
from collections.abc import Awaitable, Callable, Container, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import KW_ONLY, InitVar, dataclass, field
from pathlib import Path
from time import monotonic, sleep
from types import coroutine
from typing import TYPE_CHECKING, Any, Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics

from rocinante import limits
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, Unavailable
from rocinante.server.api.handlers.context import POLL_INTERVAL_S, SESSION_KEYS, parse_integer, parse_session_headers
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.http import JSON_TYPE, Json, QueryParams
from rocinante.server.auth.browser_sessions import BrowserSessionManager
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.auth.principal import Principal
from rocinante.server.interfaces import LocalRpcInterface, NodeInterface, ProposalOutcome, ReadPoint, SessionRequestId
from rocinante.state.auth_store import OLD_AUTH_REVISION_ERROR
from rocinante.state.command import CommandKind, wrap_with_auth_revision

if TYPE_CHECKING:
    from rocinante.server.api.rest.login import RequestCredentials
    from rocinante.server.api.rest.routing import RouteParameter

disable_created_metrics()  # type: ignore[no-untyped-call]  # omit the unused `_created` series of each counter

LATENCY_BUCKETS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


class RestMetrics:
    """The Prometheus metrics of one REST server. They have their own registry because tests run several nodes in one
    process."""

    def __init__(self) -> None:
        self.registry: Final = CollectorRegistry()
        self.requests: Final = Counter(
            "rocinante_rest_requests",
            "Completed REST requests, by route and HTTP status.",
            ("method", "route", "status"),
            registry=self.registry,
        )
        self.latency: Final = Histogram(
            "rocinante_rest_request_duration_seconds",
            "Time to process a REST request, excluding event streams.",
            ("route",),
            buckets=LATENCY_BUCKETS_S,
            registry=self.registry,
        )
        self.rejected: Final = Counter(
            "rocinante_rest_refused",
            "REST requests rejected before processing, by reason: busy, streams (too many), host (not allowed).",
            ("reason",),
            registry=self.registry,
        )
        for reason in ("busy", "streams", "host"):
            self.rejected.labels(reason)
        self.in_flight: Final = Gauge(
            "rocinante_rest_requests_in_flight", "REST requests currently being processed.", registry=self.registry
        )
        self.streams: Final = Gauge(
            "rocinante_rest_event_streams", "Event streams currently open.", registry=self.registry
        )


WAIT_MARGIN_S: Final = 1.0
"""Extra time to wait for a future after its timeout, in case the node does not enforce the timeout itself."""
LARGE_BODY_BYTES: Final = 64 * limits.KIB
"""Request bodies above this size are parsed by one thread at a time. Several parsing threads would starve the Raft
driver of the GIL until they finish."""
DISCONNECTED_KEY: Final = "rocinante.client_gone"
"""The WSGI environ key of an event that is set when the client disconnects."""
MetricsSource = Callable[[], Mapping[str, float]]


@dataclass(eq=False)
class RestServerState:
    """The state that all requests of one REST server share: the node, access control, metrics and concurrency
    limits."""

    node: NodeInterface
    _: KW_ONLY
    consensus_slots: InitVar[int]
    allowed_hosts: Container[str] = frozenset({"localhost"})
    wwwroot: Path | None = None
    login_root: Path | None = None
    """The directory that contains the login page, or None if there is none."""
    metrics_sources: Sequence[MetricsSource] = ()
    policy_store: PolicyStore = field(default_factory=PolicyStore)
    grpc_methods: LocalRpcInterface | None = None
    """The gRPC methods for etcd's JSON gateway, or None until the gRPC server has started."""
    queue_depth: Callable[[], int] = lambda: 0

    def __post_init__(self, consensus_slots: int) -> None:
        self.policy_store.track_auth_store(self.node.state)
        self.browser_sessions = BrowserSessionManager(
            lambda flow: any(self.node.state.get_flows([flow.key()], self.node.now_ms()))
        )
        self.metrics = RestMetrics()
        self.closing = threading.Event()
        self._consensus_slots = threading.BoundedSemaphore(consensus_slots)
        self._large_body_slots = threading.BoundedSemaphore(max(1, consensus_slots // 2))
        self._large_body_lock = threading.Lock()
        self._wake_up_callbacks: dict[object, Callable[[], None]] = {}
        self._wake_ups_lock = threading.Lock()
        self.event_streams: set[object] = set()
        self.event_encoding_lock = threading.Lock()
        """Held while a stream encodes events, so that only one stream competes with the driver for the GIL."""
        self._download_slots = threading.BoundedSemaphore(constants.REST_SNAPSHOT_DOWNLOADS_MAX)

    @contextmanager
    def consensus_slot(self) -> Iterator[None]:
        """Reserves one of the limited slots for requests that wait for Raft consensus. Raises ResourceExhausted if none
        is available."""
        if not self._consensus_slots.acquire(blocking=False) and not (
            self.node.status().leader and self._consensus_slots.acquire(timeout=constants.REST_SLOT_WAIT_S)
        ):
            self.metrics.rejected.labels("busy").inc()
            raise ResourceExhausted("too many requests are waiting for consensus on this node; try again later")
        try:
            yield
        finally:
            self._consensus_slots.release()

    def body_slot(self, body: bytes) -> AbstractContextManager[None]:
        """Returns a context manager that lets only one large request body be parsed at a time. It is a no-op unless
        `body` is large."""
        return self.large_body_slot() if len(body) > LARGE_BODY_BYTES else nullcontext()

    @contextmanager
    def large_body_slot(self) -> Iterator[None]:
        """Acquires the exclusive right to convert a large request body into a Raft command. Raises ResourceExhausted if
        too many requests are waiting for it."""
        if not self._large_body_slots.acquire(timeout=constants.REST_SLOT_WAIT_S):
            self.metrics.rejected.labels("busy").inc()
            raise ResourceExhausted("too many large requests are queued on this node; try again later")
        try:
            with self.consensus_slot(), self._large_body_lock:
                yield
        finally:
            self._large_body_slots.release()

    def close(self) -> None:
        """Closes all event streams for shutdown, including those that are blocked waiting."""
        self.closing.set()
        with self._wake_ups_lock:
            for wake_up in self._wake_up_callbacks.values():
                wake_up()

    def open_download(self) -> Callable[[], None]:
        """Registers a snapshot download and returns a function that releases it. Raises ResourceExhausted if too many
        are running."""
        if not self._download_slots.acquire(blocking=False):
            self.metrics.rejected.labels("streams").inc()
            raise ResourceExhausted(
                f"{constants.REST_SNAPSHOT_DOWNLOADS_MAX} snapshot downloads are running on this node; use another node"
            )
        return self.open_stream(lambda: None, self._download_slots)

    def open_stream(
        self, wake_up: Callable[[], None], semaphore: threading.BoundedSemaphore | None = None
    ) -> Callable[[], None]:
        """Registers a streaming response that the listener has admitted (see `workers.py`), and returns an idempotent
        function that unregisters it. `wake_up` is called when the server stops."""
        key = object()
        self.metrics.streams.inc()
        with self._wake_ups_lock:
            self._wake_up_callbacks[key] = wake_up

        def unregister_stream() -> None:
            with self._wake_ups_lock:
                if self._wake_up_callbacks.pop(key, None) is None:
                    return
            self.metrics.streams.dec()
            if semaphore is not None:
                semaphore.release()

        return unregister_stream


def wait_for_result[T](future: Future[T], timeout_s: float, *, is_write: bool = True) -> T:
    """Returns the result of a future. On timeout, raises OutcomeUnknown if `is_write` is set, and Unavailable
    otherwise."""
    try:
        return future.result(timeout_s + WAIT_MARGIN_S)
    except FutureTimeoutError:
        if not is_write:
            raise Unavailable(f"timed out after {timeout_s:g} s") from None
        raise OutcomeUnknown(f"timed out after {timeout_s:g} s; the request may or may not take effect") from None


class RestContext:
    """The context of one REST request, passed to its route handler and to the shared operations. `ctx[PARAMETER]`
    returns the value of a parameter.

    Operations run on the request's own thread, which may block. The methods that they await therefore block, and an
    operation's coroutine runs to completion without suspending. A request holds a consensus slot
    (`RestServerState.consensus_slot`) from its first command until its operation ends. A read holds a slot only while
    it waits."""

    def __init__(
        self,
        server: RestServerState,
        environ: Mapping[str, Any],
        path_args: Mapping[str, str],
        by: Principal,
        credentials: RequestCredentials,
    ) -> None:
        """Initializes the context from a WSGI `environ`. `path_args` holds the matched path parameters, and `principal`
        is the authenticated caller. `credentials` lets long-running requests look up the
        caller's current permissions."""
        self._environ, self.path_args = environ, path_args
        self.server, self.node = server, server.node
        self.principal, self.credentials = by, credentials
        self.current_principal: Callable[[], Principal] = credentials.current_principal
        self.method: str = environ["REQUEST_METHOD"]
        self.raw_path: bytes = environ["bottle.raw_path"].encode("latin-1")
        """The percent-decoded request path. It is bytes because keys need not be text."""
        self.query = QueryParams(environ.get("QUERY_STRING", ""))
        self.is_secure: bool = environ.get("wsgi.url_scheme") == "https"
        """Whether the request arrived over TLS."""
        self.fields: dict[str, Json] = {}
        """The fields of the JSON request body."""
        self.audit_subject, self.audit_count = "", 1
        """For the audit log: the object that was changed, if the path does not identify it, and the number of changed
        items."""
        self._slot_stack = ExitStack()
        self._has_slot = False

    def __getitem__[T](self, parameter: RouteParameter[T]) -> T:
        return parameter.read(self)

    def is_connected(self) -> bool:
        disconnected = self._environ.get(DISCONNECTED_KEY)
        return not (disconnected and disconnected.is_set())

    def header(self, name: str) -> str:
        text: str = self._environ.get(_environ_key(name), "")
        return text

    def nonempty_header(self, name: str) -> str:
        """Returns a header that affects the request's semantics, or "" if it is absent. An empty value is rejected: a
        client with an unset variable would otherwise write unconditionally or twice."""
        value = self.header(name)
        if not value and _environ_key(name) in self._environ:
            raise InvalidArgument(name, "must not be empty")
        return value

    def content_type(self) -> str:
        return self.header("content-type").partition(";")[0].strip().lower()

    def body(self) -> bytes:
        """Returns the complete request body, which the server has already received and checked for size."""
        content: bytes = self._environ["wsgi.input"].read(constants.REST_BODY_BYTES_MAX)
        return content

    def json_body(self) -> bytes:
        """Returns the request body after checking that its type is `application/json`. This prevents CSRF, because a
        cross-site page cannot send that type without a preflight request."""
        if self.content_type() != JSON_TYPE:
            actual_type = f"{self.content_type() or 'absent'!r}"
            raise InvalidArgument("content-type", f"must be {JSON_TYPE}, not {actual_type} (with curl, use --json)")
        return self.body()

    def timeout_s(self) -> float:
        """Returns how long the caller is willing to wait for consensus, in seconds."""
        text = self.nonempty_header("rocinante-timeout-ms")
        if not text:
            return self.node.request_timeout_s
        max_ms = int(limits.REQUEST_TIMEOUT_S_MAX * 1000)
        return parse_integer("Rocinante-Timeout-Ms", text, minimum=1, maximum=max_ms) / 1000

    def session(self) -> SessionRequestId | None:
        """Returns the client session (`POST /v1/sessions`) of a retryable write from the three session headers, or
        None."""
        return parse_session_headers({key: value for key in SESSION_KEYS if (value := self.nonempty_header(key))})

    # --- interface for the shared operations

    def run_synchronously[T](self, operation: Awaitable[T]) -> T:
        self._has_slot = False
        with self._slot_stack:
            try:
                _as_coroutine(operation).send(None)
            except StopIteration as done:
                result: T = done.value
                return result
        raise RuntimeError("an operation suspended, but REST requests have no event loop")

    @property
    def datacenter(self) -> str:
        return self.node.status().datacenter

    def _acquire_consensus_slot(self) -> None:
        if not self._has_slot:
            self._slot_stack.enter_context(self.server.consensus_slot())
            self._has_slot = True

    async def read(self, *, linearizable: bool) -> ReadPoint:
        """Waits until the local state can serve the read. A stale read does not wait."""
        timeout_s = self.timeout_s()
        with self.server.consensus_slot() if linearizable and not self._has_slot else nullcontext():
            return wait_for_result(
                self.node.read(linearizable=linearizable, timeout_s=timeout_s), timeout_s, is_write=False
            )

    def propose(
        self, kind: CommandKind, body: bytes, session: SessionRequestId | None = None, *, is_multi_command: bool = False
    ) -> Awaitable[ProposalOutcome]:
        if session is None and not is_multi_command:
            session = self.session()
        timeout_s = self.timeout_s()
        kind, body = wrap_with_auth_revision(self.principal.revision, kind, body)
        self._acquire_consensus_slot()
        return _wait_for_outcome(self.node.propose(kind, body, session=session, timeout_s=timeout_s), timeout_s)

    async def run_node_mutation[T](self, start: Callable[[], Future[T]]) -> T:
        timeout_s = self.timeout_s()  # reject an invalid timeout before starting the action
        self._acquire_consensus_slot()
        return wait_for_result(start(), timeout_s)

    async def wait_for_node_condition[T](self, start: Callable[[], Future[T]], timeout_s: float) -> T:
        self._acquire_consensus_slot()
        return wait_for_result(start(), timeout_s, is_write=False)

    async def poll_until(self, predicate: Callable[[], bool], timeout_s: float) -> bool:
        self._acquire_consensus_slot()
        deadline_s = monotonic() + timeout_s
        while not (is_satisfied := predicate()) and monotonic() < deadline_s:
            sleep(POLL_INTERVAL_S)
        return is_satisfied

    async def offload[T](self, work: Callable[[], T]) -> T:
        return work()

    async def read_keys[T](self, work: Callable[[], T], *, is_cheap: bool = True) -> T:  # noqa: ARG002  # may block
        return work()

    async def prepare_command[T](self, work: Callable[[], T]) -> T:
        with self.server.large_body_slot():
            return work()


def _environ_key(header: str) -> str:
    """Returns the WSGI environ key of an HTTP header."""
    name = header.upper().replace("-", "_")
    return name if name == "CONTENT_TYPE" else f"HTTP_{name}"


async def _as_coroutine[T](operation: Awaitable[T]) -> T:
    return await operation


@coroutine
def _wait_for_outcome(future: Future[ProposalOutcome], timeout_s: float) -> Generator[None, None, ProposalOutcome]:
    """Waits for the outcome of a proposed command."""
    try:
        return wait_for_result(future, timeout_s)
    except InvalidArgument as error:
        if error.message != OLD_AUTH_REVISION_ERROR:
            raise
        raise Unavailable("users or roles changed while the request was in progress; try again") from None
    yield  # type: ignore[unreachable]  # makes this a coroutine that does not have to be awaited
