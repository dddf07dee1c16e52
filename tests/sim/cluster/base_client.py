"""Base class for simulated clients, which make one call at a time through random nodes and retry where that is safe.

If the outcome of a write is unknown, a client with a session retries it with the same request ID, and a client without
one does not retry. A call whose attempts were all rejected (`Unavailable`, a full buffer) is treated as never
executed."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final

from rocinante.errors import ResourceExhausted, RocinanteError, SessionExpired, Unavailable
from rocinante.server.interfaces import Outcome, ReadPoint, SessionRef
from rocinante.state.command import Kind
from tests.sim.scheduler import SimulationFailure, World

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

TRIES_MAX: Final = 12
TRY_TIMEOUT_S: Final = 1.5
"""Timeout of one attempt, on both the client and the node."""


class Tally:
    """Counts the outcomes of the calls of all clients."""

    def __init__(self) -> None:
        self.done = self.unknown = self.refused = self.retries = 0


Request = Callable[["Host", SessionRef | None], Future[Any]]


class Caller(ABC):
    """A simulated client that makes one call at a time, with a random delay between calls."""

    def __init__(self, world: World, number: int, hosts: Callable[[], list[Host]], tally: Tally) -> None:
        self.world = world
        self.tally = tally
        self.number = number
        self._hosts = hosts
        random = world.random
        self._with_session = random.random() < 0.6
        self._pause = random.choice((0.02, 0.1, 0.5))
        self._session = 0
        self._seq = 0
        self.stopped = False
        self.idle = True
        self.only: Host | None = None
        """If set, all requests are sent to this host."""
        self._try = 0
        self._rest = 0
        self.rest()

    @abstractmethod
    def call(self) -> None:
        """Starts a random call."""

    def stop(self) -> None:
        """Stops making random calls. Calls that are requested explicitly still run, with almost no delay between
        them."""
        self.stopped = True
        self._pause = 0.001

    def rest(self) -> None:
        """Schedules the next call after a random delay."""
        self._rest += 1
        this = self._rest
        self.world.at(self.world.random.expovariate(1 / self._pause), None, "client", lambda: self._next(this))

    def busy(self) -> None:
        """Cancels the next scheduled call and marks the client as busy, so that an explicitly requested call can run
        instead."""
        self._rest += 1
        self.idle = False

    def _next(self, rest: int) -> None:
        if rest != self._rest:
            return
        self.idle = True
        if self.stopped:
            return
        if self._with_session and not self._session:
            self._open()
        else:
            self.call()

    def _open(self) -> None:
        session = self.world.random.getrandbits(63) | 1

        def opened(result: object) -> None:
            if isinstance(result, Outcome):
                self._session, self._seq = session, 0
            self.rest()

        self.idle = False
        self.ask(lambda host: host.node.propose(Kind.SESSION_OPEN, b"", session=SessionRef(session, 0)), opened)

    def next_request_id(self) -> SessionRef | None:
        if not self._session:
            return None
        self._seq += 1
        return SessionRef(self._session, self._seq, self._seq)

    def lose_session(self) -> None:
        self._session = 0

    def write(
        self,
        kind: Kind,
        body: Callable[[Host], bytes],
        ended: Callable[[Any], None],
        *,
        rules: int = 0,
        fine: tuple[type[RocinanteError], ...] = (),
    ) -> None:
        """Starts a write whose command is built on the receiving node. The write is rejected until that node has
        reached `min_cluster_version`."""

        def request(host: Host, name: SessionRef | None) -> Future[Any]:
            if host.node.state.rules.number < rules:
                raise Unavailable("the required cluster version is not active yet")
            return host.node.propose(kind, body(host), session=name, timeout_s=TRY_TIMEOUT_S)

        Attempt(self, request, ended, fine=fine).begin()

    def ask(self, request: Callable[[Host], Future[Any]], then: Callable[[object], None]) -> None:
        """Sends a request to a node. Calls `on_response` exactly once, with the result, an error, or None on
        timeout."""
        world = self.world
        self._try += 1
        this = self._try
        host = self.only or world.random.choice(self._hosts())

        def answer(result: object) -> None:
            if self._try == this:
                self._try += 1
                then(result)

        def later(result: object) -> None:
            world.at(0.0001 + world.chance() * 0.002, None, "answer", lambda: answer(result))

        def done(future: Future[Any]) -> None:
            later(future.exception() or future.result())

        def arrive() -> None:
            try:
                request(host).add_done_callback(done)
            except RocinanteError as error:
                later(error)

        if not host.up:
            world.at(0.05, None, "refused", lambda: answer(Unavailable("connection refused")))
            return
        world.at(0.0001 + world.chance() * 0.002, host, "request", arrive)
        world.at(TRY_TIMEOUT_S * 1.2, None, "silence", lambda: answer(None))


class Attempt:
    """One client call, including its retries. Each attempt invokes `request`.

    `on_result` receives the node's response, or an error of a type in `expected_errors`. `on_abandoned` is called if
    the call ends without a response, with a flag that is true if it may have been executed."""

    def __init__(
        self,
        caller: Caller,
        request: Request,
        ended: Callable[[Any], None],
        *,
        reads: bool = False,
        given_up: Callable[[bool], None] = lambda _unknown: None,
        fine: tuple[type[RocinanteError], ...] = (),
    ) -> None:
        self.caller, self.world = caller, caller.world
        self._request, self._ended, self._given_up, self._fine = request, ended, given_up, fine
        self._reads = reads
        self._tries = 0
        self._unknown = False
        self._name = None if reads else caller.next_request_id()

    def begin(self) -> None:
        self._tries += 1
        if self._tries > 1:
            self.caller.tally.retries += 1
        self.caller.ask(lambda host: self._request(host, self._name), self._answered)

    def _answered(self, result: object) -> None:
        if isinstance(result, self._fine) or (result is not None and not isinstance(result, BaseException)):
            self._ended(result)
            self.caller.rest()
        elif isinstance(result, Unavailable | ResourceExhausted):
            self._again()
        elif isinstance(result, SessionExpired):
            self.caller.lose_session()
            self._unknown = True
            self._give_up()
        elif result is None or isinstance(result, RocinanteError):
            self._unknown = True
            self._again()
        else:
            raise SimulationFailure(f"unexpected response: {result!r}")

    def _again(self) -> None:
        repeatable = self._name is not None or self._reads
        if self._tries >= TRIES_MAX or not (repeatable or not self._unknown):
            self._give_up()
            return
        self.world.at(self.world.random.uniform(0.01, 0.2), None, "client", self.begin)

    def _give_up(self) -> None:
        unknown = self._unknown and not self._reads
        if unknown:
            self.caller.tally.unknown += 1
        else:
            self.caller.tally.refused += 1
        self._given_up(unknown)
        self.caller.rest()


def read_then(host: Host, look: Callable[[], object]) -> Future[Any]:
    """Obtains a read point and then reads the state, as the API handlers do. The state may be newer than the read
    point."""
    result: Future[Any] = Future()

    def reached(point: Future[ReadPoint]) -> None:
        if error := point.exception():
            result.set_exception(error)
        else:
            host.world.at(host.apply_delay(), host, "read", lambda: result.set_result(look()))

    host.node.read(timeout_s=TRY_TIMEOUT_S).add_done_callback(reached)
    return result
