"""Recognizes the errors that only other credentials can end, so that no caller takes them for an outage."""

from collections.abc import Callable
from typing import Final

from rocinante.client.retry import Deadline
from rocinante.errors import PermissionDenied, Unauthenticated

_POLL_INTERVAL_S: Final = 0.1


def raise_denial(error: BaseException | None) -> None:
    if isinstance(error, PermissionDenied | Unauthenticated):
        raise error.with_traceback(None)


def wait_unless_denied(
    wait: Callable[[float], bool], get_problem: Callable[[], BaseException | None], deadline: Deadline
) -> bool:
    """Repeats `wait` until it succeeds or the deadline passes, and returns its result. Raises a background thread's
    problem if that is a rejection, because no wait can end it."""
    while True:
        has_succeeded = wait(min(deadline.remaining_s(), _POLL_INTERVAL_S))
        raise_denial(get_problem())
        if has_succeeded or deadline.has_expired():
            return has_succeeded


def describe_denial(error: BaseException | None) -> str:
    """Returns the message of a rejection for lack of a permission, and "" for any other error."""
    return error.message if isinstance(error, PermissionDenied | Unauthenticated) else ""


def describe_service_denial(service: str, error: BaseException | None) -> str:
    """Like `describe_denial`, for a balancer of a service. The node names only what one request lacks."""
    denial = describe_denial(error)
    return denial and f"a balancer needs the permission `sessions: write {service}` ({denial})"
