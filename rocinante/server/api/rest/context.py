"""The per-request context of the REST API (`RestContext`) and the state that all requests of a server share
(`RestServerState`).

A request that waits for consensus blocks a thread. Only some threads may do so (`consensus_slots`), so that health and
status respond even while nothing commits. A request that does not get a slot within a short time is rejected and must
be retried; if no leader is known, it is rejected immediately. Urgent requests have dedicated threads (see
`workers.py`)."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Container, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import KW_ONLY, InitVar, dataclass, field
from pathlib import Path
from time import monotonic, sleep
from types import coroutine
from typing import TYPE_CHECKING, Any, Final, TypeVar

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics

from rocinante import limits
from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, Unavailable
from rocinante.server.api.handlers.context import LOOK_S, SESSION_KEYS, parse_integer, read_session
from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.http import JSON_TYPE, Json, Query
from rocinante.server.auth.browser_sessions import Sessions
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.auth.principal import Holder
from rocinante.server.interfaces import MethodsPort, NodePort, Outcome, ReadPoint, SessionRef
from rocinante.state.auth_store import OLD_REVISION
from rocinante.state.command import Kind, as_of

if TYPE_CHECKING:
    from rocinante.server.api.rest.routing import Parameter

disable_created_metrics()  # type: ignore[no-untyped-call]  # omit the unused `_created` series of each counter

LATENCY_BUCKETS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


class RestStatistics:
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
        self.refused: Final = Counter(
            "rocinante_rest_refused",
            "REST requests rejected before processing, by reason: busy, streams (too many), host (not allowed).",
            ("reason",),
            registry=self.registry,
        )
        for reason in ("busy", "streams", "host"):
            self.refused.labels(reason)
        self.in_flight: Final = Gauge(
            "rocinante_rest_requests_in_flight", "REST requests currently being processed.", registry=self.registry
        )
        self.streams: Final = Gauge("rocinante_rest_event_streams", "Event streams currently open.", registry=self.registry)


T = TypeVar("T")
WAIT_MARGIN_S: Final = 1.0
"""Extra time to wait for a future after its timeout, in case the node does not enforce the timeout itself."""
LARGE_BODY_BYTES: Final = 64 * limits.KIB
"""Request bodies above this size are parsed by one thread at a time. Several parsing threads would starve the Raft
driver of the GIL until they finish."""
GONE: Final = "rocinante.client_gone"
"""The WSGI environ key of an event that is set when the client disconnects."""
MetricsSource = Callable[[], Mapping[str, float]]


@dataclass(eq=False)
class RestContext:
    """The state that all requests of one REST server share: the node, access control, metrics and concurrency
    limits."""
    node: NodePort
    _: KW_ONLY
    consensus_slots: InitVar[int]
    allowed_hosts: Container[str] = frozenset({"localhost"})
    wwwroot: Path | None = None
    loginroot: Path | None = None
    """The directory that contains the login page, or None if there is none."""
    metrics_sources: Sequence[MetricsSource] = ()
    keyring: AccessKeyring = field(default_factory=AccessKeyring)
    methods: MethodsPort | None = None
    """The gRPC methods for etcd's JSON gateway, or None until the gRPC server has started."""
    streams_ended: int = 0
    """Number of times that all event streams were closed because tokens were revoked."""
    queue_depth: Callable[[], int] = lambda: 0

    def __post_init__(self, consensus_slots: int) -> None:
        self.keyring.follow(self.node.state)
        self.sessions = Sessions()
        self.statistics = RestStatistics()
        self.closing = threading.Event()
        self._slots = threading.BoundedSemaphore(consensus_slots)
        self._large_bodies = threading.BoundedSemaphore(max(1, consensus_slots // 2))
        self._large_body = threading.Lock()
        self._wake_ups: dict[object, Callable[[], None]] = {}
        self._wake_ups_lock = threading.Lock()
        self.event_streams: set[object] = set()
        self.event_encoding = threading.Lock()
        """Held while a stream encodes events, so that only one stream competes with the driver for the GIL."""
        self._downloads = threading.BoundedSemaphore(bounds.REST_SNAPSHOT_DOWNLOADS_MAX)

    @contextmanager
    def consensus_slot(self) -> Iterator[None]:
        """Holds one of the slots for requests that wait for consensus. Raises ResourceExhausted if none is
        available."""
        if not self._slots.acquire(blocking=False) and not (
            self.node.status().leader and self._slots.acquire(timeout=bounds.REST_SLOT_WAIT_S)
        ):
            self.statistics.refused.labels("busy").inc()
            raise ResourceExhausted("too many requests are waiting for consensus on this node; try again later")
        try:
            yield
        finally:
            self._slots.release()

    def place_for(self, body: bytes) -> AbstractContextManager[None]:
        """Returns the context manager to hold while parsing `body`. It is a no-op unless the body is large."""
        return self.place_for_large() if len(body) > LARGE_BODY_BYTES else nullcontext()

    @contextmanager
    def place_for_large(self) -> Iterator[None]:
        """Holds the exclusive slot for converting a large body into a command. Raises ResourceExhausted if too many
        requests are waiting for it."""
        if not self._large_bodies.acquire(timeout=bounds.REST_SLOT_WAIT_S):
            self.statistics.refused.labels("busy").inc()
            raise ResourceExhausted("too many large requests are queued on this node; try again later")
        try:
            with self.consensus_slot(), self._large_body:
                yield
        finally:
            self._large_bodies.release()

    def close(self) -> None:
        """Closes all event streams for shutdown, including those that are blocked waiting."""
        self.closing.set()
        self.end_streams()

    def end_streams(self) -> None:
        """Closes the open event streams. Clients can reconnect immediately."""
        self.streams_ended += 1
        with self._wake_ups_lock:
            for wake_up in self._wake_ups.values():
                wake_up()

    def open_download(self) -> Callable[[], None]:
        """Registers a snapshot download and returns a function that releases it. Raises ResourceExhausted if too many
        are running."""
        if not self._downloads.acquire(blocking=False):
            self.statistics.refused.labels("streams").inc()
            raise ResourceExhausted(
                f"{bounds.REST_SNAPSHOT_DOWNLOADS_MAX} snapshot downloads are running on this node; use another node"
            )
        return self.open_stream(lambda: None, self._downloads)

    def open_stream(
        self, wake_up: Callable[[], None], place: threading.BoundedSemaphore | None = None
    ) -> Callable[[], None]:
        """Registers a stream that the listener has admitted (see `workers.py`), and returns an idempotent function that
        unregisters it. `wake_up` is called when the server stops."""
        key = object()
        self.statistics.streams.inc()
        with self._wake_ups_lock:
            self._wake_ups[key] = wake_up

        def end() -> None:
            with self._wake_ups_lock:
                if self._wake_ups.pop(key, None) is None:
                    return
            self.statistics.streams.dec()
            if place is not None:
                place.release()

        return end


def wait(future: Future[T], timeout_s: float, *, changes: bool = True) -> T:
    """Returns the result of a future. On timeout, raises OutcomeUnknown if `is_write` is set, and Unavailable
    otherwise."""
    try:
        return future.result(timeout_s + WAIT_MARGIN_S)
    except FutureTimeoutError:
        if not changes:
            raise Unavailable(f"timed out after {timeout_s:g} s") from None
        raise OutcomeUnknown(f"timed out after {timeout_s:g} s; the request may or may not take effect") from None


class Ask:
    """The context of one REST request, passed to its route handler and to the shared operations. `ctx[PARAMETER]`
    returns the value of a parameter.

    Operations run on the request's own thread, which may block. The methods that they await therefore block, and an
    operation's coroutine runs to completion without suspending. A request holds a consensus slot
    (`RestServerState.consensus_slot`) from its first command until its operation ends. A read holds a slot only while
    it waits."""

    def __init__(
        self, context: RestContext, environ: Mapping[str, Any], arguments: Mapping[str, str], by: Holder, caller: Any
    ) -> None:
        """Initializes the context from a WSGI `environ`. `path_args` holds the matched path parameters, and `principal`
        is the authenticated caller. `credentials` (a `login.RequestCredentials`) lets long-running requests look up the
        caller's current permissions."""
        self._environ, self.arguments = environ, arguments
        self.context, self.node = context, context.node
        self.by, self.caller = by, caller
        self.by_now: Callable[[], Holder] = caller.now
        self.method: str = environ["REQUEST_METHOD"]
        self.raw_path: bytes = environ["bottle.raw_path"].encode("latin-1")
        """The percent-decoded request path. It is bytes because keys need not be text."""
        self.query = Query(environ.get("QUERY_STRING", ""))
        self.is_secure: bool = environ.get("wsgi.url_scheme") == "https"
        """Whether the request arrived over TLS."""
        self.fields: dict[str, Json] = {}
        """The fields of the JSON request body."""
        self.about, self.number = "", 1
        """For the audit log: the object that was changed, if the path does not identify it, and the number of changed
        items."""
        self._places = ExitStack()
        self._has_place = False

    def __getitem__(self, parameter: Parameter[T]) -> T:
        return parameter.read(self)

    def is_connected(self) -> bool:
        gone = self._environ.get(GONE)
        return not (gone and gone.is_set())

    def header(self, name: str) -> str:
        text: str = self._environ.get(_key_of(name), "")
        return text

    def instruction(self, name: str) -> str:
        """Returns a header that affects the request's semantics, or "" if it is absent. An empty value is rejected: a
        client with an unset variable would otherwise write unconditionally or twice."""
        value = self.header(name)
        if not value and _key_of(name) in self._environ:
            raise InvalidArgument(name, "must not be empty")
        return value

    def content_type(self) -> str:
        return self.header("content-type").partition(";")[0].strip().lower()

    def body(self) -> bytes:
        """Returns the complete request body, which the server has already received and checked for size."""
        content: bytes = self._environ["wsgi.input"].read(bounds.REST_BODY_BYTES_MAX)
        return content

    def json_body(self) -> bytes:
        """Returns the request body after checking that its type is `application/json`. This prevents CSRF, because a
        cross-site page cannot send that type without a preflight request."""
        if self.content_type() != JSON_TYPE:
            given = f"{self.content_type() or 'absent'!r}"
            raise InvalidArgument("content-type", f"must be {JSON_TYPE}, not {given} (with curl, use --json)")
        return self.body()

    def timeout_s(self) -> float:
        """Returns how long the caller is willing to wait for consensus, in seconds."""
        text = self.instruction("rocinante-timeout-ms")
        if not text:
            return self.node.request_timeout_s
        most = int(limits.REQUEST_TIMEOUT_S_MAX * 1000)
        return parse_integer("Rocinante-Timeout-Ms", text, least=1, most=most) / 1000

    def session(self) -> SessionRef | None:
        """Returns the client session (`POST /v1/sessions`) of a retryable write from the three session headers, or
        None."""
        return read_session({key: value for key in SESSION_KEYS if (value := self.instruction(key))})

    # --- interface for the shared operations

    def run(self, operation: Awaitable[T]) -> T:
        self._has_place = False
        with self._places:
            try:
                _awaited(operation).send(None)
            except StopIteration as done:
                result: T = done.value
                return result
        raise RuntimeError("an operation suspended, but REST requests have no event loop")

    @property
    def datacenter(self) -> str:
        return self.node.status().datacenter

    def _take_place(self) -> None:
        if not self._has_place:
            self._places.enter_context(self.context.consensus_slot())
            self._has_place = True

    async def read(self, *, linearizable: bool) -> ReadPoint:
        """Waits until the local state can serve the read. A stale read does not wait."""
        timeout_s = self.timeout_s()
        with self.context.consensus_slot() if linearizable and not self._has_place else nullcontext():
            return wait(self.node.read(linearizable=linearizable, timeout_s=timeout_s), timeout_s, changes=False)

    def propose(
        self, kind: Kind, body: bytes, session: SessionRef | None = None, *, is_one_of_several: bool = False
    ) -> Awaitable[Outcome]:
        if session is None and not is_one_of_several:
            session = self.session()
        timeout_s = self.timeout_s()
        kind, body = as_of(self.by.revision, kind, body)
        self._take_place()
        return _outcome(self.node.propose(kind, body, session=session, timeout_s=timeout_s), timeout_s)

    async def act(self, begin: Callable[[], Future[T]]) -> T:
        timeout_s = self.timeout_s()  # reject an invalid timeout before starting the action
        self._take_place()
        return wait(begin(), timeout_s)

    async def wait_until(self, begin: Callable[[], Future[T]], timeout_s: float) -> T:
        self._take_place()
        return wait(begin(), timeout_s, changes=False)

    async def until(self, holds: Callable[[], bool], most_s: float) -> bool:
        self._take_place()
        until_s = monotonic() + most_s
        while not (held := holds()) and monotonic() < until_s:
            sleep(LOOK_S)
        return held

    async def offload(self, work: Callable[[], T]) -> T:
        return work()

    async def read_keys(self, work: Callable[[], T], *, is_short: bool = True) -> T:  # noqa: ARG002  # may block
        return work()

    async def prepare(self, work: Callable[[], T]) -> T:
        with self.context.place_for_large():
            return work()


def _key_of(header: str) -> str:
    """Returns the WSGI environ key of an HTTP header."""
    name = header.upper().replace("-", "_")
    return name if name == "CONTENT_TYPE" else f"HTTP_{name}"


async def _awaited(operation: Awaitable[T]) -> T:
    return await operation


@coroutine
def _outcome(future: Future[Outcome], timeout_s: float) -> Generator[None, None, Outcome]:
    """Waits for the outcome of a proposed command."""
    try:
        return wait(future, timeout_s)
    except InvalidArgument as error:
        if error.message != OLD_REVISION:
            raise
        raise Unavailable("users or roles changed while the request was in progress; try again") from None
    yield  # type: ignore[unreachable]  # makes this a coroutine that does not have to be awaited
