"""The errors that cross API boundaries: one class and one code for each way in which a request can fail.

`code` is the canonical gRPC status name. The gRPC API responds with that status, the REST API with the matching
`HTTP_STATUS`, and the CLI with an exit status. `message` is human-readable. If a request field is invalid, the message
starts with the field's name. `reason` distinguishes errors that share a code but call for different reactions."""

import copyreg
from enum import StrEnum
from typing import Any, Final

from rocinante.error_fragments import infer_reason as _infer_reason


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


class Reason(StrEnum):
    """The stable identifiers of errors that share a `Code` with others. Later releases may add more."""

    NOT_READY = "NOT_READY"
    """The node is starting, stopping, disabled or removed. Try another node."""
    NO_LEADER = "NO_LEADER"
    """The node knows no leader. Try another node, or retry after the election."""
    DATACENTER_CATCHING_UP = "DATACENTER_CATCHING_UP"
    """The request has `await_links`, and the datacenter is still receiving the flows that it missed. Retry shortly."""
    WRITE_TIMED_OUT = "WRITE_TIMED_OUT"
    """A write of the etcd API without a client session may still be applied. Read the key before you retry."""
    FLOW_QUOTA = "FLOW_QUOTA"
    """The write would exceed `flows.max` or `flows.maxBytes`. Flows can still be renewed and deleted."""
    KEY_QUOTA = "KEY_QUOTA"
    """The keys have reached `limits.keyBytes`, or etcd's NOSPACE alarm is active."""
    STICK_QUOTA = "STICK_QUOTA"
    """The write would exceed the limit on stick tables, on their entries or on their data."""
    DISK_FULL = "DISK_FULL"
    """The leader, or a node that it needs for a majority, is low on disk space."""
    MESSAGE_TOO_LARGE = "MESSAGE_TOO_LARGE"
    """A gRPC message exceeds the size limit. Split the request."""
    RESPONSE_TOO_LARGE = "RESPONSE_TOO_LARGE"
    """The response would be too large. Request fewer keys or flows at a time."""
    TLS_REQUIRED = "TLS_REQUIRED"
    """The request used plaintext on a port that requires TLS."""
    ACCESS_EXPIRED = "ACCESS_EXPIRED"
    """The caller's entry in the access file has expired."""
    UNKNOWN_ROUTE = "UNKNOWN_ROUTE"
    """The REST API has no such path. A missing key or flow does not have this reason."""
    BACKEND_IN_USE = "BACKEND_IN_USE"
    """The backend is not safe to stop yet. Retry shortly."""
    BACKEND_HAS_OTHER_SERVICE = "BACKEND_HAS_OTHER_SERVICE"
    """A drain names no service, and the caller may not drain all services of the backend."""
    ALREADY_VOTER = "ALREADY_VOTER"
    """The member to promote is a voter already, perhaps because an earlier attempt succeeded."""
    UNKNOWN_METHOD = "UNKNOWN_METHOD"
    """No node implements the gRPC method, because they run an older release. The client sets this reason."""
    UPGRADE_INCOMPLETE = "UPGRADE_INCOMPLETE"
    """The request needs a later cluster version. Upgrade all nodes, and finalize the upgrade."""
    UNKNOWN_BACKEND = "UNKNOWN_BACKEND"
    """No balancer lists the backend, and it has no state."""
    UNRESOLVED_HOST = "UNRESOLVED_HOST"
    """The node cannot resolve the host name of a backend."""
    LAST_USABLE_BACKEND = "LAST_USABLE_BACKEND"
    """The change would leave a service or a balancer without a usable backend. Retry when another one is up."""
    BACKEND_HAS_OTHER_OWNER = "BACKEND_HAS_OTHER_OWNER"
    """The request has an owner, and the backend's state was set with another one, or with none."""
    BACKEND_STATE_CHANGED = "BACKEND_STATE_CHANGED"
    """Another caller changed a backend's state during the request, or during `--wait`."""
    WAIT_TIMED_OUT = "WAIT_TIMED_OUT"
    """The duration of a command's `--wait` has passed. The change itself remains in effect."""
    FAILOVER_NOT_SAFE = "FAILOVER_NOT_SAFE"
    """The balancers in `failover status --without` cannot be stopped now."""
    MOVE_IN_PROGRESS = "MOVE_IN_PROGRESS"
    """Another evacuation, return or drill of the same services is running."""
    MOVE_FAILED = "MOVE_FAILED"
    """An evacuation, return or drill was refused, undone, or not verified."""
    EVACUATION_HAS_OTHER_OWNER = "EVACUATION_HAS_OTHER_OWNER"
    """The request has an owner, and the place was evacuated with another one, or with none."""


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
    _reason = ""

    def __init__(self, message: str, *, leader: int = 0, reason: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.leader = leader
        self._reason = reason

    @property
    def reason(self) -> str:
        """The value of a `Reason`, or "" if the error has none. Compare it with `==`."""
        return str(self._reason) or _infer_reason(self.code, self.message)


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


def error_of(code: Code, message: str, reason: str = "") -> RocinanteError:
    """Returns the exception for an error code, message and reason received from a node."""
    error = (
        InvalidArgument("", message)
        if code == Code.INVALID_ARGUMENT
        else _ERROR_CLASS_BY_CODE.get(code, Internal)(message)
    )
    error._reason = reason
    return error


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
