"""gRPC status codes, and their mapping from HTTP status codes and HTTP/2 error codes.

See doc/http-grpc-status-mapping.md and doc/PROTOCOL-HTTP2.md in the gRPC repository."""

from enum import IntEnum
from typing import Final


class GrpcStatus(IntEnum):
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


class Http2ErrorCode(IntEnum):
    """HTTP/2 error codes, which give the reason for closing a stream or connection."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    REFUSED_STREAM = 7
    CANCEL = 8
    ENHANCE_YOUR_CALM = 11
    INADEQUATE_SECURITY = 12
    HTTP_1_1_REQUIRED = 13


_STATUS_BY_HTTP2_ERROR: Final = {
    Http2ErrorCode.REFUSED_STREAM: GrpcStatus.UNAVAILABLE,
    Http2ErrorCode.CANCEL: GrpcStatus.CANCELLED,
    Http2ErrorCode.ENHANCE_YOUR_CALM: GrpcStatus.RESOURCE_EXHAUSTED,
    Http2ErrorCode.INADEQUATE_SECURITY: GrpcStatus.PERMISSION_DENIED,
}
_STATUS_BY_HTTP_CODE: Final = {
    400: GrpcStatus.INTERNAL,
    401: GrpcStatus.UNAUTHENTICATED,
    403: GrpcStatus.PERMISSION_DENIED,
    404: GrpcStatus.UNIMPLEMENTED,
    429: GrpcStatus.UNAVAILABLE,
    502: GrpcStatus.UNAVAILABLE,
    503: GrpcStatus.UNAVAILABLE,
    504: GrpcStatus.UNAVAILABLE,
}


def status_from_http2_error(code: int) -> GrpcStatus:
    """Returns the gRPC status for a stream that was reset before a status arrived."""
    return _STATUS_BY_HTTP2_ERROR.get(code, GrpcStatus.INTERNAL)  # type: ignore[call-overload, no-any-return]  # the keys are IntEnums


def status_from_http_code(code: int) -> GrpcStatus:
    """Returns the gRPC status for an HTTP response without `grpc-status`, which did not come from a gRPC server."""
    return _STATUS_BY_HTTP_CODE.get(code, GrpcStatus.UNKNOWN)


def parse_grpc_status(text: str) -> GrpcStatus:
    """Parses a `grpc-status` header. Returns UNKNOWN for anything other than a defined status code."""
    try:
        return GrpcStatus(int(text))
    except ValueError:
        return GrpcStatus.UNKNOWN
