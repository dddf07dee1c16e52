"""The retry loop that the gRPC and REST clients share. It chooses the node and timeout of each attempt, and the action
after a failure.

A transport makes one attempt. On failure it raises `AttemptFailed`, which reports whether the request may have been
executed (`outcome_unknown`) and which action is appropriate. Together they determine what the caller gets:

| attempts so far            | terminating event | the caller gets                                       |
| -------------------------- | ----------------- | ----------------------------------------------------- |
| none was executed          | timeout           | the last error (Unavailable, ResourceExhausted, ...)  |
| one may have been executed | timeout           | OutcomeUnknown                                        |
| one may have been executed | session expired   | OutcomeUnknown                                        |
| none was executed          | session expired   | a retry in a new session                              |
| any                        | final response    | that response (with a session, the first execution's) |
| none was executed          | client rejected   | Unauthenticated or PermissionDenied                   |
| one may have been executed | client rejected   | OutcomeUnknown                                        |
| no attempt was made        | client closed     | Closed                                                |
| none was executed          | client closed     | Unavailable                                           |
| one may have been executed | client closed     | OutcomeUnknown                                        |

Reads have no session and are simply retried. A write keeps its request ID across all attempts, with one exception: if
the cluster rejected it for lack of capacity and no attempt is in doubt, it gets a new ID, because the cluster may have
stored the rejection under the old one."""

import random
from collections.abc import Callable, Collection
from enum import Enum
from typing import Final, NamedTuple

from rocinante.backoff import Backoff
from rocinante.client.blocking_primitives import TaskAwareEvent
from rocinante.client.constants import CLIENT_ATTEMPTS_MAX, CLIENT_BACKOFF_S, CLIENT_BACKOFF_S_MAX
from rocinante.client.endpoints import EndpointSelector
from rocinante.client.session import InFlightWrite, SessionTracker, WriteRequestId
from rocinante.errors import (
    Closed,
    Code,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    Reason,
    RocinanteError,
    Unauthenticated,
    Unavailable,
    error_of,
)
from rocinante.limits import CLIENT_TIMEOUT_S_MAX


def check_timeout(timeout_s: float) -> float:
    """Validates and returns a timeout in seconds. Raises InvalidArgument if it is not a number in the allowed range."""
    try:
        if 0 < timeout_s <= CLIENT_TIMEOUT_S_MAX:
            return timeout_s
    except TypeError:
        type_name = type(timeout_s).__name__
        raise InvalidArgument("timeout_s", f"is {timeout_s!r} ({type_name}), must be a number of seconds") from None
    raise InvalidArgument(
        "timeout_s", f"is {timeout_s}, must be greater than 0 and at most {CLIENT_TIMEOUT_S_MAX:.0f} seconds"
    )


class Deadline:
    """The point in time at which a call times out. `clock` returns monotonic seconds."""

    def __init__(self, timeout_s: float, clock: Callable[[], float]) -> None:
        self.timeout_s = check_timeout(timeout_s)
        self._clock = clock
        self._end_s = clock() + timeout_s

    def remaining_s(self) -> float:
        return max(0.0, self._end_s - self._clock())

    def has_expired(self) -> bool:
        return self.remaining_s() <= 0.0


Timeout = float | Deadline | None
"""The timeout of a call: seconds, the deadline of an enclosing operation, or None for the client's default."""


CLIENT_CLOSED_MESSAGE: Final = "this client is closed"
ATTEMPT_TIMEOUT_S_MIN: Final = 0.1
"""Minimum remaining time for another attempt. With less, the response would arrive too late and turn a definite
rejection into an unknown outcome."""


class RetryAction(Enum):
    """The action that the retry loop takes after a failed attempt."""

    STOP = "the error is final"
    TRY_OTHER_NODE = "retry on another node"
    TRY_EACH_NODE_ONCE = "another node may accept the client or be newer; the error is final once all have been tried"
    BACK_OFF = "the cluster is busy: back off before retrying"
    REOPEN_SESSION = "the session has expired: open a new one"


class AttemptFailed(Exception):
    """Raised by a transport when a single attempt fails.

    `outcome_unknown` means that the request may have been executed. `node_down` means that the node did not respond or
    rejected this client, so it is tried last for a while."""

    def __init__(
        self, error: RocinanteError, action: RetryAction, *, outcome_unknown: bool = False, node_down: bool = False
    ) -> None:
        super().__init__(error.message)
        self.error = error
        self.action = action
        self.outcome_unknown = outcome_unknown
        self.node_down = node_down


_ACTION_BY_CODE: Final = {
    Code.UNAVAILABLE: RetryAction.TRY_OTHER_NODE,
    Code.UNAUTHENTICATED: RetryAction.TRY_EACH_NODE_ONCE,
    Code.UNIMPLEMENTED: RetryAction.TRY_EACH_NODE_ONCE,  # during a rolling upgrade, other nodes may be newer
    Code.DEADLINE_EXCEEDED: RetryAction.TRY_OTHER_NODE,
    Code.RESOURCE_EXHAUSTED: RetryAction.BACK_OFF,
    Code.ABORTED: RetryAction.REOPEN_SESSION,
}


def classify_node_error(code: Code, text: str, reason: str = "") -> AttemptFailed:
    """Classifies an error that a node returned, for the retry loop."""
    error = error_of(code, text, reason)
    is_too_large = error.reason in (Reason.MESSAGE_TOO_LARGE, Reason.RESPONSE_TOO_LARGE)
    action = RetryAction.STOP if is_too_large else _ACTION_BY_CODE.get(code, RetryAction.STOP)
    outcome_unknown = code in (Code.DEADLINE_EXCEEDED, Code.INTERNAL)
    return AttemptFailed(error, action, outcome_unknown=outcome_unknown, node_down=code is Code.UNAUTHENTICATED)


def resolve_retry_action(failed: AttemptFailed, router: EndpointSelector, tried: Collection[str]) -> RetryAction:
    """Returns the `RetryAction` that decides whether and where a failed attempt is retried. `tried` holds all nodes
    tried so far, including the one that failed."""
    if failed.action is not RetryAction.TRY_EACH_NODE_ONCE:
        return failed.action
    return RetryAction.STOP if router.pick_endpoint(tried) is None else RetryAction.TRY_OTHER_NODE


def resolve_final_error(error: RocinanteError, *, outcome_unknown: bool) -> RocinanteError:
    """Returns the error to raise when a node has definitively rejected a write.

    If an earlier attempt may have been executed (`outcome_unknown`), a client that is now rejected or closed cannot
    learn its outcome, so the error becomes OutcomeUnknown."""
    if outcome_unknown and isinstance(error, Unauthenticated | PermissionDenied | Unavailable):
        return OutcomeUnknown(
            f"an earlier attempt may or may not have been applied, and the retry failed: {error.message}"
        )
    return error


class AttemptParams(NamedTuple):
    """The endpoint, timeout and request ID that a transport needs for one attempt of an RPC."""

    endpoint: str
    timeout_s: float
    ref: WriteRequestId | None


class ClientCallContext:
    """The state that all calls of a client share: the endpoint selector, the default timeouts and the closed flag."""

    def __init__(
        self,
        router: EndpointSelector,
        *,
        timeout_s: float,
        try_timeout_s: float,
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self.router = router
        self.timeout_s = timeout_s
        self.try_timeout_s = try_timeout_s
        """Timeout of one attempt, after which another node is tried."""
        self.clock = clock
        self.rng = rng
        self._closed = TaskAwareEvent()

    def close(self) -> None:
        """Rejects new calls, and immediately fails calls that are backing off with Unavailable."""
        self._closed.set()

    @property
    def closed(self) -> bool:
        return self._closed.is_set()

    def deadline(self, timeout_s: Timeout = None) -> Deadline:
        if isinstance(timeout_s, Deadline):
            return timeout_s
        return Deadline(self.timeout_s if timeout_s is None else timeout_s, self.clock)

    def sleep(self, seconds: float) -> None:
        """Sleeps for `seconds`. Raises Unavailable if the client is closed during the sleep."""
        if self._closed.wait(seconds):
            raise Unavailable(CLIENT_CLOSED_MESSAGE)

    def create_backoff(self) -> Backoff:
        return Backoff(CLIENT_BACKOFF_S, CLIENT_BACKOFF_S_MAX, self.rng)


class RetryingCall:
    """The retry policy and retry state of one call."""

    def __init__(
        self,
        caller: ClientCallContext,
        deadline: Deadline,
        *,
        sessions: SessionTracker | None = None,
        is_idempotent: bool = True,
        timeout_factor: float = 1.0,
        endpoint: str | None = None,
        is_once: bool = False,
        keeps_request_id: bool = False,
        final_reason: Reason | None = None,
    ) -> None:
        self.caller = caller
        self.deadline = deadline
        self.sessions = sessions
        """Set for a write with a request ID, which is safe to retry after any failure."""
        self.is_idempotent = is_idempotent
        """Whether a call without a session is safe to execute twice. A read is, but adding a member is not."""
        self.timeout_factor = timeout_factor
        """Multiplier for the client's `try_timeout_s` that gives the timeout of one attempt. It doubles whenever a
        response is lost."""
        self.endpoint = endpoint
        """If set, only this node is tried."""
        self.is_once = is_once
        """Whether each node is tried at most once, for callers to whom an unresponsive node is a meaningful result."""
        self.keeps_request_id = keeps_request_id
        """Whether the write keeps its request ID when `run` fails, so that it can `resume`. The owner must then end the
        `ticket`."""
        self.final_reason = final_reason
        """An error with this reason is not retried."""
        self.outcome_unknown = False
        """Whether any attempt may have been executed."""
        self.ticket: InFlightWrite | None = None
        self.last_error: RocinanteError | None = None
        self._tried: set[str] = set()
        self._accepting: set[str] = set()
        """The nodes that have accepted the credentials, but could not serve the call yet, as during an election."""
        self._errors_by_node: dict[str, str] = {}
        """The last error message from each node."""
        self._replaced_error = ""
        """The node of the last attempt with its previous error message, if that was a different one."""
        self._unavailable_reason = ""
        """The last `Reason` with which a node was unavailable."""
        self._backoff: Backoff | None = None

    def run[T](self, send: Callable[[AttemptParams], T], *, after: tuple[str, AttemptFailed] | None = None) -> T:
        """Calls `send` until an attempt succeeds, an error is final or the deadline expires. Raises a RocinanteError
        according to the table in the module docstring.

        `after` is the endpoint and the failure of an attempt that the owner has already made with `ticket`."""
        caller = self.caller
        try:
            if after is not None:
                self._handle_failure(*after)
            for _ in range(CLIENT_ATTEMPTS_MAX):
                if caller.closed:
                    raise self._build_closed_error()
                endpoint = self.endpoint or caller.router.pick_endpoint(self._tried)
                if endpoint is None or endpoint in self._tried:
                    self._back_off()
                    continue
                if self.sessions is not None and self.ticket is None:
                    self.ticket = self.sessions.begin_write(self.deadline)
                timeout_s = min(max(0.001, self.deadline.remaining_s()), self.timeout_factor * caller.try_timeout_s)
                try:
                    response = send(
                        AttemptParams(endpoint, timeout_s, None if self.ticket is None else self.ticket.ref())
                    )
                except AttemptFailed as failed:
                    self._handle_failure(endpoint, failed)
                else:
                    caller.router.record_success(endpoint)
                    self.outcome_unknown = False
                    return response
                if self.deadline.remaining_s() < ATTEMPT_TIMEOUT_S_MIN:
                    break
            raise self._build_timeout_error()
        finally:
            if self.sessions is not None and self.ticket is not None and not self.keeps_request_id:
                self.sessions.end(self.ticket)

    def resume(self, deadline: Deadline) -> None:
        """Prepares a timed-out call for another `run` with a new deadline."""
        self.deadline = deadline
        self.timeout_factor = 1.0
        self._backoff = None
        self._tried.clear()

    def _back_off(self) -> None:
        """Waits for the backoff delay before the next round of attempts on all nodes."""
        self._backoff = self._backoff or self.caller.create_backoff()
        pause_s = self._backoff.next_delay_s()
        if self.deadline.remaining_s() - pause_s < ATTEMPT_TIMEOUT_S_MIN:
            raise self._build_timeout_error()
        if self.caller._closed.wait(pause_s):
            raise self._build_closed_error()
        self._tried.clear()

    def _handle_failure(self, endpoint: str, failed: AttemptFailed) -> None:
        """Records a failed attempt and backs off if necessary. Raises the final error if the call must not be
        retried."""
        router, is_pinned = self.caller.router, self.endpoint is not None
        self.last_error = failed.error
        previous = self._errors_by_node.get(endpoint, failed.error.message)
        self._replaced_error = "" if previous == failed.error.message else f"{endpoint}: {previous}"
        self._errors_by_node[endpoint] = failed.error.message
        if isinstance(failed.error, Unavailable):
            self._unavailable_reason = failed.error.reason or self._unavailable_reason
        self.outcome_unknown |= failed.outcome_unknown
        self._tried.add(endpoint)
        # A starting node responds without checking the token.
        if (
            failed.node_down
            or failed.action is RetryAction.TRY_EACH_NODE_ONCE
            or failed.error.reason == Reason.NOT_READY
        ):
            self._accepting.discard(endpoint)
        else:
            self._accepting.add(endpoint)
        tried = self._tried - self._accepting if isinstance(failed.error, Unauthenticated) else self._tried
        action = resolve_retry_action(failed, router, router.endpoints if is_pinned else tried)
        router.record_failure(endpoint, failed.__cause__) if failed.node_down else router.record_success(endpoint)
        if action is RetryAction.STOP or failed.error.reason == self.final_reason:
            raise resolve_final_error(failed.error, outcome_unknown=self.outcome_unknown and self.ticket is not None)
        if failed.outcome_unknown:
            self.timeout_factor *= 2
            if self.sessions is None and not self.is_idempotent:
                text = "the request may or may not have been applied: check the result before you retry"
                raise OutcomeUnknown(f"{failed.error.message}; {text}")
        needs_backoff = action in (RetryAction.REOPEN_SESSION, RetryAction.BACK_OFF)
        if self.is_once and (is_pinned or needs_backoff or router.pick_endpoint(self._tried) is None):
            text = (
                self._error_summary
                if is_pinned
                else f"no node responded ({self._error_summary}){router.default_endpoints_hint}"
            )
            raise Unavailable(text, reason=self._unavailable_reason) if failed.node_down else failed.error
        if needs_backoff:
            self._discard_request_id(failed)
            self._back_off()

    def _discard_request_id(self, failed: AttemptFailed) -> None:
        """Discards the request ID of a write that the cluster rejected, provided that no attempt has an unknown
        outcome. Raises OutcomeUnknown if the session expired while the outcome of an attempt was unknown."""
        if self.sessions is None or self.ticket is None:
            if failed.action is RetryAction.REOPEN_SESSION:
                raise failed.error
        elif failed.action is RetryAction.REOPEN_SESSION:
            self.sessions.mark_expired(self.ticket)
            if self.outcome_unknown:
                raise OutcomeUnknown(
                    "the client session expired while the outcome of an earlier attempt was unknown: "
                    "the write may or may not have been applied; read the value before you retry"
                )
            self.ticket = None
        elif not self.outcome_unknown:
            self.sessions.end(self.ticket)
            self.ticket = None

    @property
    def _error_summary(self) -> str:
        errors = [f"{endpoint}: {reason}" for endpoint, reason in self._errors_by_node.items()]
        # The timeout of an attempt that the deadline has cut short must not hide the cause.
        if self._replaced_error and self.deadline.remaining_s() < ATTEMPT_TIMEOUT_S_MIN:
            errors.append(f"before that, {self._replaced_error}")
        return "; ".join(errors)

    def _build_timeout_error(self) -> RocinanteError:
        """Returns the error to raise when the deadline has expired."""
        within = f"within {round(self.deadline.timeout_s, 2):g} s"
        if self.outcome_unknown and self.ticket is not None:
            return OutcomeUnknown(
                f"no response {within}: the write may or may not have been applied ({self._error_summary})"
            )
        if self.last_error is None:
            return Unavailable(f"no attempt could be made {within}: increase the timeout")
        if isinstance(self.last_error, Unavailable | OutcomeUnknown):
            return Unavailable(
                f"no node could serve the request {within} "
                f"({self._error_summary}){self.caller.router.default_endpoints_hint}",
                reason=self._unavailable_reason,
            )
        return self.last_error

    def _build_closed_error(self) -> RocinanteError:
        if self.last_error is None:
            return Closed(f"{CLIENT_CLOSED_MESSAGE}: create a new client")
        outcome_unknown = self.outcome_unknown and self.ticket is not None
        return (
            OutcomeUnknown("this client was closed during a write")
            if outcome_unknown
            else Unavailable(CLIENT_CLOSED_MESSAGE)
        )
