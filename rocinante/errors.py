"""The errors that cross a boundary: one class, and one code, for each way in which a request can fail.

`code` is the canonical gRPC name. `services/` answers with that status, `rest/` with the HTTP status of the table, the
command line with the exit status. `message` is for a person; if a field of the request is wrong, it begins with that
field's name.
"""

from __future__ import annotations

import copyreg
from enum import StrEnum
from typing import Any, Final


class Code(StrEnum):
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
"""413 is not in the table: it is only for the size of an HTTP body, and `rest/` sends it by itself."""


class _Portable(Exception):
    """An error that can be copied and pickled, whatever the arguments of its class are: programs send errors from
    worker processes to their parents."""

    def __reduce__(self) -> tuple[Any, ...]:
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]


class RocinanteError(_Portable):
    """A request failed. `leader` is the leader's server id, if it is known and useful; otherwise 0."""

    code: Code = Code.INTERNAL
    may_have_happened = False
    """Whether the request may have been carried out, or may still be."""

    def __init__(self, message: str, *, leader: int = 0) -> None:
        super().__init__(message)
        self.message = message
        self.leader = leader


class InvalidArgument(RocinanteError):
    """The request is malformed; the message begins with the name of the wrong field. Nothing was changed."""

    code = Code.INVALID_ARGUMENT

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}" if field else problem)
        self.field = field


class OutOfRange(RocinanteError):
    """A position that does not exist, or no longer exists: a compacted or a future revision or index."""

    code = Code.OUT_OF_RANGE


class Unauthenticated(RocinanteError):
    """The request has no token, or one that the node does not accept. Nothing was changed."""

    code = Code.UNAUTHENTICATED


class NotFound(RocinanteError):
    code = Code.NOT_FOUND


class AlreadyExists(RocinanteError):
    code = Code.ALREADY_EXISTS


class FailedPrecondition(RocinanteError):
    """The request is not possible in the system's present state. A retry without a change will not help."""

    code = Code.FAILED_PRECONDITION


class Closed(FailedPrecondition):
    """This client or mirror was closed before the call. Nothing was sent; make another one."""


class PermissionDenied(FailedPrecondition):
    """The caller is known, but lacks the right that the message names. Nothing was changed."""

    code = Code.PERMISSION_DENIED


class ResourceExhausted(RocinanteError):
    """A bounded queue, table or size is full. Nothing was changed; try again later."""

    code = Code.RESOURCE_EXHAUSTED


class Unavailable(RocinanteError):
    """Not available now (no leader, not ready, stopping). Certain: the request has not been and will not be carried
    out.
    """

    code = Code.UNAVAILABLE


class OutcomeUnknown(RocinanteError):
    """The wait ended before the answer came: the request may or may not be carried out. Retry with the same client
    session.
    """

    code = Code.DEADLINE_EXCEEDED
    may_have_happened = True


class NotApplied(RocinanteError):
    """A write is committed at `index`, but the members or the datacenter in `missing` (name → reason) are not known to
    have applied it."""

    code = Code.UNAVAILABLE

    def __init__(self, index: int, missing: dict[str, str]) -> None:
        who = ", ".join(f"{name} ({why})" for name, why in missing.items())
        super().__init__(f"committed at log index {index}, but not known to be applied by {who}")
        self.index = index
        self.missing = missing


class SessionExpired(RocinanteError):
    """The client session is unknown or has expired, so the cluster cannot tell a retry from a new request."""

    code = Code.ABORTED


class DataLoss(RocinanteError):
    """etcd's alarm CORRUPT is active, so keys cannot be written."""

    code = Code.DATA_LOSS


class Internal(RocinanteError):
    code = Code.INTERNAL


_KINDS: Final = {kind.code: kind for kind in (
    OutOfRange, Unauthenticated, PermissionDenied, NotFound, AlreadyExists, FailedPrecondition, ResourceExhausted,
    Unavailable, OutcomeUnknown, SessionExpired, DataLoss,
)} | {Code.UNIMPLEMENTED: FailedPrecondition}  # fmt: skip


def error_of(code: Code, message: str) -> RocinanteError:
    """The error that a node has reported by this code."""
    return InvalidArgument("", message) if code == Code.INVALID_ARGUMENT else _KINDS.get(code, Internal)(message)


class ConfigError(_Portable):
    """The configuration cannot be used. `problems` has one line for each mistake, with its line, key and the expected
    value."""

    def __init__(self, problems: list[str]) -> None:
        super().__init__("\n".join(problems))
        self.problems = problems


class StorageError(Exception):
    """A write or a sync of the data directory failed, or its data is damaged. This is fatal to the node (exit status
    `EXIT_STORAGE`)."""


class DataDirectoryError(Exception):
    """The data directory cannot be used as it is: it belongs to another node, has a newer format, or is damaged. The
    message says why, and what to do."""


class DirectoryUnavailableError(DataDirectoryError):
    """The directory may be sound, but cannot be used now: it is in use, not writable, or full. A later attempt may
    succeed (exit status `EXIT_TEMPORARY`)."""


EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNAVAILABLE: Final = 3
EXIT_CONDITION: Final = 4
"""The condition of a write did not hold."""
EXIT_STORAGE: Final = 74
"""The disk failed (sysexits' EX_IOERR). systemd must not restart the node: `RestartPreventExitStatus=74`."""
EXIT_DATA: Final = 65
"""The data must not be used (EX_DATAERR): it is damaged, another node's, or of a newer format. systemd must not restart
the node either."""
EXIT_TEMPORARY: Final = 75
"""The data directory cannot be used now (EX_TEMPFAIL): another process uses it, or the disk is full. A restart may
help."""
