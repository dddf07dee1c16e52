"""The errors that cross API boundaries: one class and one code for each way in which a request can fail.

`code` is the canonical gRPC status name. The gRPC API responds with that status, the REST API with the matching
`HTTP_STATUS`, and the CLI with an exit status. `message` is human-readable. If a request field is invalid, the message
starts with the field's name."""

from __future__ import annotations

import copyreg
from enum import StrEnum
from typing import Any, Final


class Code(StrEnum):
    """The canonical gRPC status names that identify a Rocinante error."""

    INVALID_ARGUMENT = "INVALID_ARGUMENT"
    OUT_OF_RANGE = "OUT_OF_RANGE"
    UNAUTHENTICATED = "UNAUTHENTICATED"
    PERMISSION_DENIED = "PERMISSION_DENIED"
    NOT_FOUND = "NOT_FOUND"
    ALREADY_EXISTS = "ALREADY_EXISTS"
    FAILED_PRECONDITION = "FAILED_PRECONDITION"
    ABORTED = "ABORTED"
    RESOURCE_EXHAUSTED = "RESOURCE_EXHAUSTED"
    UNAVAILABLE = "UNAVAILABLE"
    DEADLINE_EXCEEDED = "DEADLINE_EXCEEDED"
    UNIMPLEMENTED = "UNIMPLEMENTED"
    DATA_LOSS = "DATA_LOSS"
    INTERNAL = "INTERNAL"


HTTP_STATUS: Final[dict[Code, int]] = {
    Code.INVALID_ARGUMENT: 400,
    Code.OUT_OF_RANGE: 400,
    Code.UNAUTHENTICATED: 401,
    Code.PERMISSION_DENIED: 403,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.FAILED_PRECONDITION: 409,
    Code.ABORTED: 409,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.UNAVAILABLE: 503,
    Code.DEADLINE_EXCEEDED: 503,
    Code.UNIMPLEMENTED: 501,
    Code.DATA_LOSS: 503,
    Code.INTERNAL: 500,
}
"""Maps error codes to HTTP statuses. 413 is absent: the REST server sends it directly, only for an oversized body."""


class _PicklableError(Exception):
    """An exception that can be copied and pickled regardless of its constructor's signature.

    Applications need this to send errors from worker processes to the parent process."""

    def __reduce__(self) -> tuple[Any, ...]:
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]


class RocinanteError(_PicklableError):
    """Base class for request failures. `leader` is the leader's server ID if it is known and relevant, otherwise 0."""

    code: Code = Code.INTERNAL
    may_have_happened = False
    """Whether the request may have been executed, or may still be executed."""

    def __init__(self, message: str, *, leader: int = 0) -> None:
        super().__init__(message)
        self.message = message
        self.leader = leader


class InvalidArgument(RocinanteError):
    """The request is malformed. The message starts with the name of the invalid field. Nothing was changed."""

    code = Code.INVALID_ARGUMENT

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}" if field else problem)
        self.field = field


class OutOfRange(RocinanteError):
    """The requested revision or log index has been compacted or does not exist yet."""

    code = Code.OUT_OF_RANGE


class Unauthenticated(RocinanteError):
    """The request has no access token, or the node does not accept its token. Nothing was changed."""

    code = Code.UNAUTHENTICATED


class NotFound(RocinanteError):
    """The object that the request names does not exist. Nothing was changed."""

    code = Code.NOT_FOUND


class AlreadyExists(RocinanteError):
    """The object that the request would create already exists. Nothing was changed."""

    code = Code.ALREADY_EXISTS


class FailedPrecondition(RocinanteError):
    """The request is not allowed in the system's current state. Retrying does not help until that state changes."""

    code = Code.FAILED_PRECONDITION


class Closed(FailedPrecondition):
    """The client or mirror was closed before the call, so nothing was sent. Create a new one."""


class PermissionDenied(FailedPrecondition):
    """The caller is authenticated but lacks the permission named in the message. Nothing was changed."""

    code = Code.PERMISSION_DENIED


class ResourceExhausted(RocinanteError):
    """A queue, table or size limit was reached. Nothing was changed. Retry later."""

    code = Code.RESOURCE_EXHAUSTED


class Unavailable(RocinanteError):
    """The service is temporarily unavailable: there is no leader, or the node is not ready or is shutting down.

    The request is guaranteed not to have been executed, and will not be executed later."""

    code = Code.UNAVAILABLE


class OutcomeUnknown(RocinanteError):
    """The request timed out, and it may or may not be executed. Retry it with the same client session."""

    code = Code.DEADLINE_EXCEEDED
    may_have_happened = True


class NotApplied(RocinanteError):
    """A write is committed at `index`, but some members or a datacenter have not confirmed applying it.

    `missing` maps their names to the reasons."""

    code = Code.UNAVAILABLE

    def __init__(self, index: int, missing: dict[str, str]) -> None:
        details = ", ".join(f"{name} ({reason})" for name, reason in missing.items())
        super().__init__(f"committed at log index {index}, but not known to be applied by {details}")
        self.index = index
        self.missing = missing


class SessionExpired(RocinanteError):
    """The client session is unknown or has expired, so the cluster cannot distinguish a retry from a new request."""

    code = Code.ABORTED


class DataLoss(RocinanteError):
    """The etcd CORRUPT alarm is active, so keys cannot be written."""

    code = Code.DATA_LOSS


class Internal(RocinanteError):
    code = Code.INTERNAL


_ERROR_CLASS_BY_CODE: Final = {error_class.code: error_class for error_class in (
    OutOfRange, Unauthenticated, PermissionDenied, NotFound, AlreadyExists, FailedPrecondition, ResourceExhausted,
    Unavailable, OutcomeUnknown, SessionExpired, DataLoss,
)} | {Code.UNIMPLEMENTED: FailedPrecondition}  # fmt: skip


def error_of(code: Code, message: str) -> RocinanteError:
    """Returns the exception for an error code and message received from a node."""
    return (
        InvalidArgument("", message)
        if code == Code.INVALID_ARGUMENT
        else _ERROR_CLASS_BY_CODE.get(code, Internal)(message)
    )


class ConfigError(_PicklableError):
    """The configuration is invalid. `problems` has one entry per error, with its line, key and expected value."""

    def __init__(self, problems: list[str]) -> None:
        super().__init__("\n".join(problems))
        self.problems = problems


class StorageError(Exception):
    """A write or fsync in the data directory failed, or the data is corrupt. The node exits with `EXIT_STORAGE`."""


class DataDirectoryError(Exception):
    """The data directory is unusable: it belongs to another node, has a newer format, or is corrupt.

    The message gives the cause and the remedy."""


class DirectoryUnavailableError(DataDirectoryError):
    """The data directory may be intact, but is in use, not writable or full.

    A later attempt may succeed (exit status `EXIT_TEMPORARY`)."""


EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNAVAILABLE: Final = 3
EXIT_CONDITION: Final = 4
"""Exit status for a conditional write whose condition was not met."""
EXIT_STORAGE: Final = 74
"""Exit status after a disk failure (EX_IOERR). systemd must not restart the node: `RestartPreventExitStatus=74`."""
EXIT_DATA: Final = 65
"""Exit status if the data is corrupt, belongs to another node, or has a newer format (EX_DATAERR). systemd must not
restart the node."""
EXIT_TEMPORARY: Final = 75
"""Exit status if the data directory is in use by another process or the disk is full (EX_TEMPFAIL). A restart may
help."""
