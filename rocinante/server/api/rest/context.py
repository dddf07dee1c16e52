"""A REST request as the function of its route and the operations see it (`Ask`), and the parts that all requests of one
server share: the node, and the places for requests that wait for it.

A request that waits for consensus holds a thread. Only some of the threads may wait (`consensus_slots`), so that health
and status answer while nothing commits. A request that gets no place within a short time has to come again; if no
leader is known, it is refused at once. Urgent requests have threads of their own (`workers.py`).
"""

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

disable_created_metrics()  # type: ignore[no-untyped-call]  # nobody needs a `_created` beside each counter

LATENCY_BUCKETS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


class RestStatistics:
    """Counters of one server, in a registry of their own (several nodes may live in one process in tests)."""

    def __init__(self) -> None:
        self.registry: Final = CollectorRegistry()
        self.requests: Final = Counter(
            "rocinante_rest_requests",
            "REST requests answered, by route and HTTP status.",
            ("method", "route", "status"),
            registry=self.registry,
        )
        self.latency: Final = Histogram(
            "rocinante_rest_request_duration_seconds",
            "Time from the start of a REST request's work to its answer (event streams are left out).",
            ("route",),
            buckets=LATENCY_BUCKETS_S,
            registry=self.registry,
        )
        self.refused: Final = Counter(
            "rocinante_rest_refused",
            "REST requests refused before any work, by reason: busy, streams (too many), host (not allowed).",
            ("reason",),
            registry=self.registry,
        )
        for reason in ("busy", "streams", "host"):
            self.refused.labels(reason)
        self.in_flight: Final = Gauge(
            "rocinante_rest_requests_in_flight", "REST requests at work now.", registry=self.registry
        )
        self.streams: Final = Gauge("rocinante_rest_event_streams", "Event streams open now.", registry=self.registry)


T = TypeVar("T")
WAIT_MARGIN_S: Final = 1.0
"""The node itself ends a wait at its time limit. If it does not, the wait ends here, this much later."""
LARGE_BODY_BYTES: Final = 64 * limits.KIB
"""A larger body is read by one thread at a time. The Python code of several threads would keep the driver from the
interpreter for as long as they take."""
GONE: Final = "rocinante.client_gone"
"""The key of a request's environment with an event that is set when the client has disconnected."""
MetricsSource = Callable[[], Mapping[str, float]]


@dataclass(eq=False)
class RestContext:
    node: NodePort
    _: KW_ONLY
    consensus_slots: InitVar[int]
    allowed_hosts: Container[str] = frozenset({"localhost"})
    wwwroot: Path | None = None
    loginroot: Path | None = None
    """The directory with the login page; None: there is none."""
    metrics_sources: Sequence[MetricsSource] = ()
    keyring: AccessKeyring = field(default_factory=AccessKeyring)
    methods: MethodsPort | None = None
    """gRPC's methods; None: gRPC has not started."""
    streams_ended: int = 0
    """How often all event streams were ended because fewer tokens are accepted."""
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
        """Hold one of the places for requests that wait. Raises ResourceExhausted."""
        if not self._slots.acquire(blocking=False) and not (
            self.node.status().leader and self._slots.acquire(timeout=bounds.REST_SLOT_WAIT_S)
        ):
            self.statistics.refused.labels("busy").inc()
            raise ResourceExhausted("too many requests wait for consensus on this node; try again later")
        try:
            yield
        finally:
            self._slots.release()

    def place_for(self, body: bytes) -> AbstractContextManager[None]:
        """Hold this while a body is read."""
        return self.place_for_large() if len(body) > LARGE_BODY_BYTES else nullcontext()

    @contextmanager
    def place_for_large(self) -> Iterator[None]:
        """Hold this while a large body is made into a command. Raises ResourceExhausted where too many wait."""
        if not self._large_bodies.acquire(timeout=bounds.REST_SLOT_WAIT_S):
            self.statistics.refused.labels("busy").inc()
            raise ResourceExhausted("too many large requests wait on this node; try again later")
        try:
            with self.consensus_slot(), self._large_body:
                yield
        finally:
            self._large_bodies.release()

    def close(self) -> None:
        """End the event streams, also those that wait."""
        self.closing.set()
        self.end_streams()

    def end_streams(self) -> None:
        """End the event streams that are open; they may begin again at once."""
        self.streams_ended += 1
        with self._wake_ups_lock:
            for wake_up in self._wake_ups.values():
                wake_up()

    def open_download(self) -> Callable[[], None]:
        """Begin a snapshot download. Returns a function that ends it. Raises ResourceExhausted."""
        if not self._downloads.acquire(blocking=False):
            self.statistics.refused.labels("streams").inc()
            raise ResourceExhausted(
                f"{bounds.REST_SNAPSHOT_DOWNLOADS_MAX} snapshot downloads are running on this node; use another node"
            )
        return self.open_stream(lambda: None, self._downloads)

    def open_stream(
        self, wake_up: Callable[[], None], place: threading.BoundedSemaphore | None = None
    ) -> Callable[[], None]:
        """Begin a stream, which the front has admitted (`workers.py`). Returns a function that ends the stream, and may
        be called again. `wake_up` is called when the server stops."""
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
    """The result of a future. If it does not come in time, this raises OutcomeUnknown if the future `changes`
    something, and Unavailable otherwise."""
    try:
        return future.result(timeout_s + WAIT_MARGIN_S)
    except FutureTimeoutError:
        if not changes:
            raise Unavailable(f"no answer within {timeout_s:g} s") from None
        raise OutcomeUnknown(f"no answer within {timeout_s:g} s: it may or may not be carried out") from None


class Ask:
    """A request, as the function of its route and the operations get it: `ask[PARAMETER]` is the value of a parameter.

    Operations run on the request's own thread, which may wait. So the methods for them wait themselves, and the
    coroutine of an operation runs to its end in one go. From its first command on, a request holds one of the places
    for requests that wait (`RestContext.consensus_slot`) until its operation ends. A read holds one only while it
    waits.
    """

    def __init__(
        self, context: RestContext, environ: Mapping[str, Any], arguments: Mapping[str, str], by: Holder, caller: Any
    ) -> None:
        """`environ`: the request as WSGI has it. `arguments`: the parts of the path that its pattern has matched. `by`:
        the caller. `caller`: the caller's credentials, and the rights that hold now, for requests that last
        (`login.Caller`)."""
        self._environ, self.arguments = environ, arguments
        self.context, self.node = context, context.node
        self.by, self.caller = by, caller
        self.by_now: Callable[[], Holder] = caller.now
        self.method: str = environ["REQUEST_METHOD"]
        self.raw_path: bytes = environ["bottle.raw_path"].encode("latin-1")
        """The percent-decoded path as bytes: keys are bytes, not text."""
        self.query = Query(environ.get("QUERY_STRING", ""))
        self.is_secure: bool = environ.get("wsgi.url_scheme") == "https"
        """Whether the request came over TLS."""
        self.fields: dict[str, Json] = {}
        """The fields of the request's JSON object."""
        self.about, self.number = "", 1
        """For the audit log: the subject of a change, if the path does not name it, and how many things changed."""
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
        """A header that changes what the request does; "": it is absent. An empty header is refused, because a client
        whose variable had no value would write without its condition, or twice."""
        value = self.header(name)
        if not value and _key_of(name) in self._environ:
            raise InvalidArgument(name, "is given and empty")
        return value

    def content_type(self) -> str:
        return self.header("content-type").partition(";")[0].strip().lower()

    def body(self) -> bytes:
        """The whole body, which the server has read and bounded already."""
        content: bytes = self._environ["wsgi.input"].read(bounds.REST_BODY_BYTES_MAX)
        return content

    def json_body(self) -> bytes:
        """The body. Only `application/json` is taken: a foreign page can send any other type without asking (CSRF)."""
        if self.content_type() != JSON_TYPE:
            given = f"{self.content_type() or 'absent'!r}"
            raise InvalidArgument("content-type", f"must be {JSON_TYPE}, not {given} (curl sends it with --json)")
        return self.body()

    def timeout_s(self) -> float:
        """How long the caller wants to wait for consensus."""
        text = self.instruction("rocinante-timeout-ms")
        if not text:
            return self.node.request_timeout_s
        most = int(limits.REQUEST_TIMEOUT_S_MAX * 1000)
        return parse_integer("Rocinante-Timeout-Ms", text, least=1, most=most) / 1000

    def session(self) -> SessionRef | None:
        """The client session of a write that its caller may send again (`POST /v1/sessions`), from three headers."""
        return read_session({key: value for key in SESSION_KEYS if (value := self.instruction(key))})

    # --- for operations

    def run(self, operation: Awaitable[T]) -> T:
        self._has_place = False
        with self._places:
            try:
                _awaited(operation).send(None)
            except StopIteration as done:
                result: T = done.value
                return result
        raise RuntimeError("an operation waits for an event loop")

    @property
    def datacenter(self) -> str:
        return self.node.status().datacenter

    def _take_place(self) -> None:
        if not self._has_place:
            self._places.enter_context(self.context.consensus_slot())
            self._has_place = True

    async def read(self, *, linearizable: bool) -> ReadPoint:
        """Wait until the state may be read. A stale read does not wait."""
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
        timeout_s = self.timeout_s()  # an invalid one is refused before anything is done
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

    async def read_keys(self, work: Callable[[], T], *, is_short: bool = True) -> T:  # noqa: ARG002  (it may wait)
        return work()

    async def prepare(self, work: Callable[[], T]) -> T:
        with self.context.place_for_large():
            return work()


def _key_of(header: str) -> str:
    """The key of a header in WSGI's environment."""
    name = header.upper().replace("-", "_")
    return name if name == "CONTENT_TYPE" else f"HTTP_{name}"


async def _awaited(operation: Awaitable[T]) -> T:
    return await operation


@coroutine
def _outcome(future: Future[Outcome], timeout_s: float) -> Generator[None, None, Outcome]:
    """The outcome of a command that was proposed."""
    try:
        return wait(future, timeout_s)
    except InvalidArgument as error:
        if error.message != OLD_REVISION:
            raise
        raise Unavailable("users or roles have changed meanwhile: try again") from None
    yield  # type: ignore[unreachable]  # makes it a coroutine that may also be left alone
