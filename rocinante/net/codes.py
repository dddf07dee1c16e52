"""gRPC status codes, and their mapping from HTTP status codes and HTTP/2 error codes.

See doc/http-grpc-status-mapping.md and doc/PROTOCOL-HTTP2.md in the gRPC repository."""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class Status(IntEnum):
    """The values of the `grpc-status` header. The names match `grpc.StatusCode` and `rocinante.errors.Code`."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class Reset(IntEnum):
    """HTTP/2 error codes, which give the reason for closing a stream or connection."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    REFUSED_STREAM = 7
    CANCEL = 8
    ENHANCE_YOUR_CALM = 11
    INADEQUATE_SECURITY = 12
    HTTP_1_1_REQUIRED = 13


_OF_RESET: Final = {
    Reset.REFUSED_STREAM: Status.UNAVAILABLE,
    Reset.CANCEL: Status.CANCELLED,
    Reset.ENHANCE_YOUR_CALM: Status.RESOURCE_EXHAUSTED,
    Reset.INADEQUATE_SECURITY: Status.PERMISSION_DENIED,
}
_OF_HTTP: Final = {
    400: Status.INTERNAL,
    401: Status.UNAUTHENTICATED,
    403: Status.PERMISSION_DENIED,
    404: Status.UNIMPLEMENTED,
    429: Status.UNAVAILABLE,
    502: Status.UNAVAILABLE,
    503: Status.UNAVAILABLE,
    504: Status.UNAVAILABLE,
}


def status_of_reset(code: int) -> Status:
    """Returns the gRPC status for a stream that was reset before a status arrived."""
    return _OF_RESET.get(code, Status.INTERNAL)  # type: ignore[call-overload, no-any-return]  # the keys are IntEnums


def status_of_http(code: int) -> Status:
    """Returns the gRPC status for an HTTP response without `grpc-status`, which did not come from a gRPC server."""
    return _OF_HTTP.get(code, Status.UNKNOWN)


def status_of_number(text: str) -> Status:
    """Parses a `grpc-status` header. Returns UNKNOWN for anything other than a defined status code."""
    try:
        return Status(int(text))
    except ValueError:
        return Status.UNKNOWN
