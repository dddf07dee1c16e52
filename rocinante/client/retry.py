"""The loop around every call: it chooses the node, the timeout, and the step after a failure. gRPC and REST share it.

A transport makes one attempt and raises `Failed` with two facts: whether the request may have been carried out
(`unknown`), and the next step that makes sense. They determine the caller's result:

| the attempts so far                    | the end         | the caller gets                                    |
| -------------------------------------- | --------------- | -------------------------------------------------- |
| all certainly not carried out          | time is up      | the last error (Unavailable, ResourceExhausted, …) |
| one may have been carried out          | time is up      | OutcomeUnknown                                     |
| one may have been carried out          | session unknown | OutcomeUnknown                                     |
| all certainly not carried out          | session unknown | a further attempt, in a new session                |
| any                                    | a final answer  | that answer: with a session it is the first one's  |
| all certainly not carried out          | client refused  | Unauthenticated, PermissionDenied                  |
| one may have been carried out          | client refused  | OutcomeUnknown                                     |
| there was none                         | client closed   | Closed                                             |
| all certainly not carried out          | client closed   | Unavailable                                        |
| one may have been carried out          | client closed   | OutcomeUnknown                                     |

Reads have no session and are simply repeated. A write keeps its name over all attempts. There is one exception: if the
cluster had no room for it, and no attempt is in doubt, it gets a new name, because the cluster may remember the refusal
under the old one.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum
from typing import Final, NamedTuple, TypeVar

from rocinante import protocol_texts
from rocinante.client.bounds import CLIENT_BACKOFF_S, CLIENT_BACKOFF_S_MAX, CLIENT_TRIES_MAX
from rocinante.client.endpoints import Router
from rocinante.client.session import SessionRef, Sessions, Ticket
from rocinante.client.sync import Flag
from rocinante.errors import (
    Closed,
    Code,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    RocinanteError,
    Unauthenticated,
    Unavailable,
    error_of,
)
from rocinante.limits import CLIENT_TIMEOUT_S_MAX, CLIENT_TRY_TIMEOUT_S


def check_timeout(timeout_s: float) -> float:
    """Returns the timeout. Raises InvalidArgument where it is none."""
    try:
        if 0 < timeout_s <= CLIENT_TIMEOUT_S_MAX:
            return timeout_s
    except TypeError:
        kind = type(timeout_s).__name__
        raise InvalidArgument("timeout_s", f"is {timeout_s!r} ({kind}), must be a number of seconds") from None
    raise InvalidArgument("timeout_s", f"{timeout_s} is not above 0 and at most {CLIENT_TIMEOUT_S_MAX:.0f} seconds")


class Deadline:
    """A point in time by `clock` (monotonic seconds)."""

    def __init__(self, timeout_s: float, clock: Callable[[], float]) -> None:
        self.timeout_s = check_timeout(timeout_s)
        self._clock = clock
        self._end_s = clock() + timeout_s

    def remaining_s(self) -> float:
        return max(0.0, self._end_s - self._clock())

    def passed(self) -> bool:
        return self.remaining_s() <= 0.0


Timeout = float | Deadline | None
"""How long a call may take: seconds, the rest of the time of a larger one, or the client's default."""


class Backoff:
    """Pauses that double up to a limit. Each is drawn at random from its upper half, so that clients that failed
    together do not return together."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._next_s = CLIENT_BACKOFF_S

    def pause_s(self) -> float:
        pause_s = self._next_s * self._rng.uniform(0.5, 1.0)
        self._next_s = min(CLIENT_BACKOFF_S_MAX, self._next_s * 2)
        return pause_s


T = TypeVar("T")
CLOSED: Final = "this client is closed"
TRY_MIN_S: Final = 0.1
"""With less time left, no further attempt is made: its answer would come too late, and a certain refusal would become
an unknown outcome."""


class Next(Enum):
    """The next step after a failed attempt."""

    STOP = "the answer is final"
    ELSEWHERE = "another node may do it"
    ELSEWHERE_OR_STOP = "another node may let us in, or be newer; when none is left the answer is final"
    LATER = "the cluster is busy: pause first"
    REOPEN = "the cluster does not know the session"


class Failed(Exception):
    """A failed attempt. `unknown`: it may have been carried out. `node_down`: the node did not answer, or refuses this
    client; it is asked last for a while."""

    def __init__(self, error: RocinanteError, then: Next, *, unknown: bool = False, node_down: bool = False) -> None:
        super().__init__(error.message)
        self.error = error
        self.then = then
        self.unknown = unknown
        self.node_down = node_down


_THEN: Final = {
    Code.UNAVAILABLE: Next.ELSEWHERE,
    Code.UNAUTHENTICATED: Next.ELSEWHERE_OR_STOP,
    Code.UNIMPLEMENTED: Next.ELSEWHERE_OR_STOP,  # half-way through an upgrade, the other nodes may be newer
    Code.DEADLINE_EXCEEDED: Next.ELSEWHERE,
    Code.RESOURCE_EXHAUSTED: Next.LATER,
    Code.ABORTED: Next.REOPEN,
}
_TOO_LARGE: Final = (protocol_texts.MESSAGE_TOO_LARGE, protocol_texts.ASKS_FOR_PAGES)
"""Parts of messages that refuse a request or an answer for its size, from gRPC core (message_size) and from the state
machine. A retry would fail, too."""


def answered(code: Code, text: str) -> Failed:
    """The meaning of an error that a node has answered."""
    is_too_large = code is Code.RESOURCE_EXHAUSTED and any(part in text for part in _TOO_LARGE)
    then = Next.STOP if is_too_large else _THEN.get(code, Next.STOP)
    unknown = code in (Code.DEADLINE_EXCEEDED, Code.INTERNAL)
    return Failed(error_of(code, text), then, unknown=unknown, node_down=code is Code.UNAUTHENTICATED)


def next_step(failed: Failed, router: Router, tried: Collection[str]) -> Next:
    """The next step after all nodes of `tried` were asked, including the one that failed."""
    if failed.then is not Next.ELSEWHERE_OR_STOP:
        return failed.then
    return Next.STOP if router.pick(tried) is None else Next.ELSEWHERE


def final(answer: RocinanteError, *, unknown: bool) -> RocinanteError:
    """The error for the caller of a write, from a node's final answer. `unknown`: an earlier attempt may have been
    carried out. A refused or closed client learns nothing about that one."""
    if unknown and isinstance(answer, Unauthenticated | PermissionDenied | Unavailable):
        return OutcomeUnknown(f"an earlier try may or may not have been carried out; then: {answer.message}")
    return answer


class Try(NamedTuple):
    """The data that a transport needs for one attempt."""

    endpoint: str
    timeout_s: float
    ref: SessionRef | None


@dataclass(slots=True, eq=False)
class Caller:
    """The nodes, the timeouts and the end of a client, for all its calls."""

    router: Router
    _: KW_ONLY
    timeout_s: float
    try_timeout_s: float = CLIENT_TRY_TIMEOUT_S
    """After this time without an answer another node is asked."""
    clock: Callable[[], float]
    rng: random.Random
    _closed: Flag = field(default_factory=Flag, init=False)

    def close(self) -> None:
        """Ends pausing calls at once with Unavailable, and refuses new ones."""
        self._closed.set()

    @property
    def closed(self) -> bool:
        return self._closed.is_set()

    def deadline(self, timeout_s: Timeout = None) -> Deadline:
        if isinstance(timeout_s, Deadline):
            return timeout_s
        return Deadline(self.timeout_s if timeout_s is None else timeout_s, self.clock)

    def pause(self, seconds: float) -> None:
        """Waits. Raises Unavailable when the client is closed meanwhile."""
        if self._closed.wait(seconds):
            raise Unavailable(CLOSED)

    def backoff(self) -> Backoff:
        return Backoff(self.rng)


@dataclass(slots=True, eq=False)
class Attempts:
    """One call: how it may be repeated, and the state of its attempts."""

    caller: Caller
    deadline: Deadline
    _: KW_ONLY
    sessions: Sessions | None = None
    """Set for a write that has a name, and may be repeated after any failure."""
    repeat_unknown: bool = True
    """Without a session: whether the call does no harm when it is carried out twice. A read does none; adding a member
    does."""
    patience: float = 1.0
    """An attempt may take this many times the client's `try_timeout_s`. Doubles when an answer is lost."""
    endpoint: str | None = None
    """Ask only this node."""
    is_once: bool = False
    """Ask each node once at most: no answer is a result, too."""
    keeps_name: bool = False
    """The write keeps its name when `run` fails, so that it can `resume`. The owner ends the `ticket`."""
    unknown: bool = field(default=False, init=False)
    """An attempt may have been carried out."""
    ticket: Ticket | None = field(default=None, init=False)
    last: RocinanteError | None = field(default=None, init=False)
    _tried: set[str] = field(default_factory=set, init=False)
    _reasons: dict[str, str] = field(default_factory=dict, init=False)
    """The last error of each node."""
    _backoff: Backoff | None = field(default=None, init=False)

    def run(self, send: Callable[[Try], T]) -> T:
        """Sends the call until an attempt succeeds, the answer is final, or the time is up. Raises a RocinanteError
        according to the table above."""
        caller = self.caller
        try:
            for _ in range(CLIENT_TRIES_MAX):
                if caller.closed:
                    raise self._ended_by_close()
                endpoint = self.endpoint or caller.router.pick(self._tried)
                if endpoint is None or endpoint in self._tried:
                    self._pause()
                    continue
                if self.sessions is not None and self.ticket is None:
                    self.ticket = self.sessions.begin(self.deadline)
                timeout_s = min(max(0.001, self.deadline.remaining_s()), self.patience * caller.try_timeout_s)
                try:
                    answer = send(Try(endpoint, timeout_s, None if self.ticket is None else self.ticket.ref()))
                except Failed as failed:
                    self._after(endpoint, failed)
                else:
                    caller.router.worked(endpoint)
                    self.unknown = False
                    return answer
                if self.deadline.remaining_s() < TRY_MIN_S:
                    break
            raise self._gave_up()
        finally:
            if self.sessions is not None and self.ticket is not None and not self.keeps_name:
                self.sessions.end(self.ticket)

    def resume(self, deadline: Deadline) -> None:
        """Prepares a call that timed out for another `run`."""
        self.deadline, self.patience, self._backoff = deadline, 1.0, None
        self._tried.clear()

    def _pause(self) -> None:
        """Waits before all nodes are asked again."""
        self._backoff = self._backoff or self.caller.backoff()
        pause_s = self._backoff.pause_s()
        if pause_s >= self.deadline.remaining_s():
            raise self._gave_up()
        if self.caller._closed.wait(pause_s):
            raise self._ended_by_close()
        self._tried.clear()

    def _after(self, endpoint: str, failed: Failed) -> None:
        """Records a failed attempt, and pauses if that is due. Raises the error for the caller when there is no further
        attempt."""
        router, is_only = self.caller.router, self.endpoint is not None
        self.last = failed.error
        self._reasons[endpoint] = failed.error.message
        self.unknown |= failed.unknown
        self._tried.add(endpoint)
        then = next_step(failed, router, router.endpoints if is_only else self._tried)
        router.failed(endpoint, failed.__cause__) if failed.node_down else router.worked(endpoint)
        if then is Next.STOP:
            raise final(failed.error, unknown=self.unknown and self.ticket is not None)
        if failed.unknown:
            self.patience *= 2
            if self.sessions is None and not self.repeat_unknown:
                text = "it may or may not have been done: look before you repeat it"
                raise OutcomeUnknown(f"{failed.error.message}; {text}")
        pauses = then in (Next.REOPEN, Next.LATER)
        if self.is_once and (is_only or pauses or router.pick(self._tried) is None):
            text = self._why if is_only else f"no node answers ({self._why}){router.why_these}"
            raise Unavailable(text) if failed.node_down else failed.error
        if pauses:
            self._rename(failed)
            self._pause()

    def _rename(self, failed: Failed) -> None:
        """Takes the name from a write that the cluster has refused, if no attempt is in doubt. Raises the error for the
        caller if its session has ended otherwise."""
        if self.sessions is None or self.ticket is None:
            if failed.then is Next.REOPEN:
                raise failed.error
        elif failed.then is Next.REOPEN:
            self.sessions.expired(self.ticket)
            if self.unknown:
                raise OutcomeUnknown(
                    "the client session ended while the outcome of an earlier try was not known: the write may or may"
                    " not have been carried out; read the value before you repeat it"
                )
            self.ticket = None
        elif not self.unknown:
            self.sessions.end(self.ticket)
            self.ticket = None

    @property
    def _why(self) -> str:
        return "; ".join(f"{endpoint}: {reason}" for endpoint, reason in self._reasons.items())

    def _gave_up(self) -> RocinanteError:
        """The error for the caller when the time is up."""
        within = f"within {round(self.deadline.timeout_s, 2):g} s"
        if self.unknown and self.ticket is not None:
            return OutcomeUnknown(f"no answer {within}: the write may or may not have been carried out ({self._why})")
        if self.last is None:
            return Unavailable(f"no node was asked {within}: set a longer timeout")
        if isinstance(self.last, Unavailable | OutcomeUnknown):
            return Unavailable(f"no node could answer {within} ({self._why}){self.caller.router.why_these}")
        return self.last

    def _ended_by_close(self) -> RocinanteError:
        if self.last is None:
            return Closed(f"{CLOSED}: make another one")
        unknown = self.unknown and self.ticket is not None
        return OutcomeUnknown("this client was closed during a write") if unknown else Unavailable(CLOSED)
