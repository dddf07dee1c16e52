"""Describes the errors that only other credentials can end, so that an agent reports them instead of an outage."""

from rocinante.errors import PermissionDenied, Unauthenticated


def describe_denial(error: BaseException | None) -> str:
    """Returns the message of a rejection for lack of a permission, and "" for any other error."""
    return error.message if isinstance(error, PermissionDenied | Unauthenticated) else ""


def describe_service_denial(service: str, error: BaseException | None) -> str:
    """Like `describe_denial`, for a balancer of a service. The node names only what one request lacks."""
    denial = describe_denial(error)
    return denial and f"a balancer needs the permission `sessions: write {service}` ({denial})"
