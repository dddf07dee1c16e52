"""gRPC's status codes, and which of them stand for the codes of HTTP and HTTP/2 (gRPC's doc/http-grpc-status-mapping.md
and doc/PROTOCOL-HTTP2.md)."""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class Status(IntEnum):
    """The numbers of `grpc-status`. The names are those of `grpc.StatusCode` and `rocinante.errors.Code`."""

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
    """HTTP/2's codes for the reason why a stream or a connection ends."""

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
    """The status of a stream that was reset before it had one."""
    return _OF_RESET.get(code, Status.INTERNAL)  # type: ignore[call-overload, no-any-return]  # an IntEnum's key


def status_of_http(code: int) -> Status:
    """The status of an answer without `grpc-status`. Such an answer does not come from a gRPC server."""
    return _OF_HTTP.get(code, Status.UNKNOWN)


def status_of_number(text: str) -> Status:
    """The status in a `grpc-status` header. Anything but a number that gRPC knows is UNKNOWN."""
    try:
        return Status(int(text))
    except ValueError:
        return Status.UNKNOWN
