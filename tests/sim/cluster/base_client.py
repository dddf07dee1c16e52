"""Base class for simulated clients, which make one call at a time through random nodes and retry where that is safe.

If the outcome of a write is unknown, a client with a session retries it with the same request ID, and a client without
one does not retry. A call whose attempts were all rejected (`Unavailable`, a full buffer) is treated as never
executed."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final

from rocinante.errors import ResourceExhausted, RocinanteError, SessionExpired, Unavailable
from rocinante.server.interfaces import ProposalOutcome, ReadPoint, SessionRequestId
from rocinante.state.command import CommandKind
from tests.sim.scheduler import Scheduler, SimulationFailure

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

ATTEMPTS_MAX: Final = 12
ATTEMPT_TIMEOUT_S: Final = 1.5
"""Timeout of one attempt, on both the client and the node."""


class CallStats:
    """Counts the outcomes of the calls of all clients."""

    def __init__(self) -> None:
        self.done = self.unknown = self.rejected = self.retries = 0


RequestSender = Callable[["Host", SessionRequestId | None], Future[Any]]


class BaseClient(ABC):
    """A simulated client that makes one call at a time, with a random delay between calls."""

    def __init__(self, scheduler: Scheduler, number: int, hosts: Callable[[], list[Host]], stats: CallStats) -> None:
        self.scheduler = scheduler
        self.stats = stats
        self.number = number
        self._hosts = hosts
        random = scheduler.random
        self._uses_session = random.random() < 0.6
        self._mean_delay_s = random.choice((0.02, 0.1, 0.5))
        self._session = 0
        self._seq = 0
        self.stopped = False
        self.idle = True
        self.pinned_host: Host | None = None
        """If set, all requests are sent to this host."""
        self._attempt_id = 0
        self._timer_id = 0
        self.schedule_next_call()

    @abstractmethod
    def start_call(self) -> None:
        """Starts a random call."""

    def stop(self) -> None:
        """Stops making random calls. Calls that are requested explicitly still run, with almost no delay between
        them."""
        self.stopped = True
        self._mean_delay_s = 0.001

    def schedule_next_call(self) -> None:
        """Schedules the next call after a random delay."""
        self._timer_id += 1
        timer_id = self._timer_id
        self.scheduler.schedule(
            self.scheduler.random.expovariate(1 / self._mean_delay_s),
            None,
            "client",
            lambda: self._start_next_call(timer_id),
        )

    def mark_busy(self) -> None:
        """Cancels the next scheduled call and marks the client as busy, so that an explicitly requested call can run
        instead."""
        self._timer_id += 1
        self.idle = False

    def _start_next_call(self, timer_id: int) -> None:
        if timer_id != self._timer_id:
            return
        self.idle = True
        if self.stopped:
            return
        if self._uses_session and not self._session:
            self._open_session()
        else:
            self.start_call()

    def _open_session(self) -> None:
        session = self.scheduler.random.getrandbits(63) | 1

        def on_opened(result: object) -> None:
            if isinstance(result, ProposalOutcome):
                self._session, self._seq = session, 0
            self.schedule_next_call()

        self.idle = False
        self.send_request(
            lambda host: host.node.propose(CommandKind.SESSION_OPEN, b"", session=SessionRequestId(session, 0)),
            on_opened,
        )

    def next_request_id(self) -> SessionRequestId | None:
        if not self._session:
            return None
        self._seq += 1
        return SessionRequestId(self._session, self._seq, self._seq)

    def lose_session(self) -> None:
        self._session = 0

    def write(
        self,
        kind: CommandKind,
        build_body: Callable[[Host], bytes],
        on_result: Callable[[Any], None],
        *,
        expected_errors: tuple[type[RocinanteError], ...] = (),
    ) -> None:
        """Starts a write whose command is built on the receiving node."""

        def request(host: Host, request_id: SessionRequestId | None) -> Future[Any]:
            return host.node.propose(kind, build_body(host), session=request_id, timeout_s=ATTEMPT_TIMEOUT_S)

        RetryingCall(self, request, on_result, expected_errors=expected_errors).start_attempt()

    def send_request(self, request: Callable[[Host], Future[Any]], on_response: Callable[[object], None]) -> None:
        """Sends a request to a node. Calls `on_response` exactly once, with the result, an error, or None on
        timeout."""
        scheduler = self.scheduler
        self._attempt_id += 1
        attempt_id = self._attempt_id
        host = self.pinned_host or scheduler.random.choice(self._hosts())

        def deliver(result: object) -> None:
            if self._attempt_id == attempt_id:
                self._attempt_id += 1
                on_response(result)

        def schedule_delivery(result: object) -> None:
            scheduler.schedule(0.0001 + scheduler.random_float() * 0.002, None, "answer", lambda: deliver(result))

        def on_done(future: Future[Any]) -> None:
            schedule_delivery(future.exception() or future.result())

        def on_arrival() -> None:
            try:
                request(host).add_done_callback(on_done)
            except RocinanteError as error:
                schedule_delivery(error)

        if not host.up:
            scheduler.schedule(0.05, None, "refused", lambda: deliver(Unavailable("connection refused")))
            return
        scheduler.schedule(0.0001 + scheduler.random_float() * 0.002, host, "request", on_arrival)
        scheduler.schedule(ATTEMPT_TIMEOUT_S * 1.2, None, "silence", lambda: deliver(None))


class RetryingCall:
    """One client call, including its retries. Each attempt invokes `request`.

    `on_result` receives the node's response, or an error of a type in `expected_errors`. `on_abandoned` is called if
    the call ends without a response, with a flag that is true if it may have been executed."""

    def __init__(
        self,
        client: BaseClient,
        request: RequestSender,
        on_result: Callable[[Any], None],
        *,
        is_read: bool = False,
        on_abandoned: Callable[[bool], None] = lambda _is_outcome_unknown: None,
        expected_errors: tuple[type[RocinanteError], ...] = (),
    ) -> None:
        self.client, self.scheduler = client, client.scheduler
        self._request, self._on_result, self._on_abandoned, self._expected_errors = (
            request,
            on_result,
            on_abandoned,
            expected_errors,
        )
        self._is_read = is_read
        self._attempts = 0
        self._is_outcome_unknown = False
        self._request_id = None if is_read else client.next_request_id()

    def start_attempt(self) -> None:
        self._attempts += 1
        if self._attempts > 1:
            self.client.stats.retries += 1
        self.client.send_request(lambda host: self._request(host, self._request_id), self._handle_response)

    def _handle_response(self, result: object) -> None:
        if isinstance(result, self._expected_errors) or (result is not None and not isinstance(result, BaseException)):
            self._on_result(result)
            self.client.schedule_next_call()
        elif isinstance(result, Unavailable | ResourceExhausted):
            self._retry()
        elif isinstance(result, SessionExpired):
            self.client.lose_session()
            self._is_outcome_unknown = True
            self._abandon()
        elif result is None or isinstance(result, RocinanteError):
            self._is_outcome_unknown = True
            self._retry()
        else:
            raise SimulationFailure(f"unexpected response: {result!r}")

    def _retry(self) -> None:
        repeatable = self._request_id is not None or self._is_read
        if self._attempts >= ATTEMPTS_MAX or not (repeatable or not self._is_outcome_unknown):
            self._abandon()
            return
        self.scheduler.schedule(self.scheduler.random.uniform(0.01, 0.2), None, "client", self.start_attempt)

    def _abandon(self) -> None:
        unknown = self._is_outcome_unknown and not self._is_read
        if unknown:
            self.client.stats.unknown += 1
        else:
            self.client.stats.rejected += 1
        self._on_abandoned(unknown)
        self.client.schedule_next_call()


def linearizable_read(host: Host, read_state: Callable[[], object]) -> Future[Any]:
    """Obtains a read point and then reads the state, as the API handlers do. The state may be newer than the read
    point."""
    result: Future[Any] = Future()

    def on_read_point(point: Future[ReadPoint]) -> None:
        if error := point.exception():
            result.set_exception(error)
        else:
            host.scheduler.schedule(host.apply_delay(), host, "read", lambda: result.set_result(read_state()))

    host.node.read(timeout_s=ATTEMPT_TIMEOUT_S).add_done_callback(on_read_point)
    return result
