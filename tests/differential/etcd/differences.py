"""The known differences between Rocinante's responses and etcd's, each with a name and a reason.

They are documented in docs/etcd.md, except for etcd bugs that a later etcd version has fixed."""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.steps import BlockingCall, RawPost, Step, UnaryCall, Watch
from tests.differential.etcd.target import CallResult

ALL_VERSIONS: Final = (99,)
"""A version above all etcd releases, for differences that apply to every version."""
StepResult = Any
"""The result of a step, and the results of the blocked calls that it unblocked."""


class KnownDifference(NamedTuple):
    name: str
    matches_etcd_since: tuple[int, ...]
    """The first etcd version that behaves like Rocinante."""
    explains: Callable[[Step, StepResult, StepResult], bool]
    """A predicate on (step, our result, etcd's result) that is true if this difference explains the mismatch."""
    diverges: bool = False
    """Whether the stored keys may diverge after this difference, so that the scenario has to stop."""


def _get_call_result(result: StepResult) -> CallResult:
    return result[0] if isinstance(result[0], CallResult) else CallResult("", result[0])


def _get_all_results(result: StepResult) -> list[CallResult]:
    own_result, unblocked = result
    return [item for item in (own_result, *(item for _, item in unblocked)) if isinstance(item, CallResult)]


def _differs_in_lock_error_code(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    """Matches lock and election errors that differ only in their code. etcd implements these services as internal
    clients, which lose the status code."""

    def get_message(result: CallResult) -> Any:
        return result.value["message"] if isinstance(result.value, dict) and "code" in result.value else result.value

    pairs = list(zip(_get_all_results(ours), _get_all_results(theirs), strict=False))
    return (
        isinstance(step, BlockingCall)
        or (isinstance(step, UnaryCall) and step.method.startswith(("lock/", "election/")))
    ) and all(
        our_value == etcd_value
        or (etcd_value.code in ("UNKNOWN", "500") and get_message(our_value) == get_message(etcd_value))
        for our_value, etcd_value in pairs
    )


def _differs_in_precondition_status(_step: Step, ours: StepResult, theirs: StepResult) -> bool:
    our_value, etcd_value = _get_call_result(ours), _get_call_result(theirs)
    return (our_value.code, etcd_value.code, our_value.value) == ("400", "412", etcd_value.value)


def _differs_in_error_field(_step: Step, ours: StepResult, theirs: StepResult) -> bool:
    """Matches JSON errors that differ only in the `error` field. Debian 13 builds etcd 3.5 with grpc-gateway 2, which
    puts the error text only in `message`."""

    def without_error(response: CallResult) -> CallResult:
        if not isinstance(response.value, dict) or "message" not in response.value:
            return response
        return CallResult(response.code, {name: item for name, item in response.value.items() if name != "error"})

    our_value, etcd_value = _get_all_results(ours), _get_all_results(theirs)
    return our_value != etcd_value and list(map(without_error, our_value)) == etcd_value


def _differs_in_json_error_message(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    our_value, etcd_value = _get_call_result(ours), _get_call_result(theirs)
    return (
        isinstance(step, RawPost)
        and our_value.code == etcd_value.code == "400"
        and "is not a valid JSON" in str(our_value.value)
    )


def _differs_in_created_revision(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    """Matches `created` responses that differ only in their header. Some clients resume after the header's revision,
    and with etcd's value they would miss the history that they requested."""
    if not isinstance(step, Watch) or not isinstance(ours[0], tuple) or not isinstance(theirs[0], tuple):
        return False
    (our_value, *our_rest), (etcd_value, *etcd_rest) = ours[0], theirs[0]
    return (our_value | {"header": 0}, our_rest) == (etcd_value | {"header": 0}, etcd_rest)


def _is_negative_start_rejected(step: Step, ours: StepResult, _theirs: StepResult) -> bool:
    return isinstance(step, Watch) and step.request.start_revision < 0 and ours[0]["canceled"]


_AUTH_ERRORS: Final = (
    "etcdserver: user name is empty",
    "etcdserver: invalid auth token",
    "etcdserver: permission denied",
)


def _has_failed(result: StepResult) -> bool:
    return _get_call_result(result).code not in ("OK", "200")


def _get_error_message(result: StepResult) -> str:
    """Returns the error message of a failed step."""
    value = _get_call_result(result).value
    if isinstance(value, dict):
        error = value.get("error")
        value = error.get("message") if isinstance(error, dict) else value.get("message", value)
    return str(value)


def _is_auth_error_first(_step: Step, ours: StepResult, theirs: StepResult) -> bool:
    """Matches requests that both servers reject for different reasons. Rocinante checks the caller's permissions before
    it validates the request."""
    return _has_failed(theirs) and _get_error_message(ours) in _AUTH_ERRORS


_UNCHECKED_METHOD_PREFIXES: Final = ("lease/", "kv/compaction", "maintenance/", "cluster/")


def _is_unchecked_method_denied(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    """Matches methods that older etcd versions serve without a permission check (CVE-2026-33413)."""
    return (
        isinstance(step, UnaryCall)
        and step.method.startswith(_UNCHECKED_METHOD_PREFIXES)
        and _get_error_message(ours) in _AUTH_ERRORS
    )


def _is_watch_rejected_by_both(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    """Matches watches that both servers reject, but with a different watch ID or reason."""
    return isinstance(step, Watch) and all(
        isinstance(result[0], dict) and result[0].get("created") and result[0].get("canceled")
        for result in (ours, theirs)
    )


def _is_empty_range_denied_by_etcd(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    if isinstance(step, Watch):
        return _is_watch_rejected_by_both(step, ours, theirs) and _has_empty_range(step.request)
    return isinstance(step, UnaryCall) and _get_error_message(theirs) in _AUTH_ERRORS and _has_empty_range(step.request)


def _is_missing_role_reported_first(_step: Step, ours: StepResult, theirs: StepResult) -> bool:
    return (_get_error_message(ours), _get_error_message(theirs)) == (
        "etcdserver: role name not found",
        "etcdserver: invalid auth management",
    )


def _is_unknown_enum_rejected(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    """Matches unknown enum names in JSON, for which grpc-gateway 2 uses the default value."""
    return isinstance(step, RawPost) and "Invalid enum value" in _get_error_message(ours) and not _has_failed(theirs)


def _has_empty_range(request: Any) -> bool:
    """Returns whether a request, or a message nested in it, has a `range_end` that is not greater than its key."""
    if b"\0" < getattr(request, "range_end", b"") <= getattr(request, "key", b""):
        return True
    nested = [value for field, value in request.ListFields() if field.message_type is not None]
    return any(_has_empty_range(item) for value in nested for item in (value if hasattr(value, "append") else [value]))


def _differs_in_lease_order(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    """Matches lease lists that differ only in order. Rocinante sorts leases by ID, and etcd by expiry time."""
    values = [_get_call_result(result).value for result in (ours, theirs)]
    if not isinstance(step, UnaryCall) or step.method != "lease/leases" or not all("leases" in item for item in values):
        return False
    our_value, etcd_value = (sorted(str(lease) for lease in item["leases"]) for item in values)
    return our_value == etcd_value


def _differs_in_lease_ttl(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    """Matches TimeToLive responses that differ only in the remaining TTL or the order of keys. The TTL depends on
    timing, and Rocinante counts the seconds that the leader reports. etcd returns the keys in arbitrary order."""
    our_value, etcd_value = _get_call_result(ours).value, _get_call_result(theirs).value
    if (
        not isinstance(step, UnaryCall)
        or step.method != "lease/timetolive"
        or "TTL" not in our_value
        or "TTL" not in etcd_value
    ):
        return False
    is_alive = [int(item["TTL"]) > 0 for item in (our_value, etcd_value)]
    our_value, etcd_value = (
        item | {"TTL": 0, "keys": sorted(item.get("keys", ()))} for item in (our_value, etcd_value)
    )
    return our_value == etcd_value and is_alive[0] == is_alive[1]


def _exceeds_our_size_limit(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    return "bytes; at most" in _get_error_message(ours)


def _is_nested_txn_denied(step: Step, ours: StepResult, _theirs: StepResult) -> bool:
    """Matches nested transactions, for which older etcd versions skip the permission check (CVE-2026-33343)."""
    request = getattr(step, "request", None)
    return isinstance(request, pb.TxnRequest) and _is_nested(request) and _get_error_message(ours) in _AUTH_ERRORS


def _is_nested(request: pb.TxnRequest) -> bool:
    return any(operation.HasField("request_txn") for operation in (*request.success, *request.failure))


def _is_empty_txn_denied(step: Step, ours: StepResult, _theirs: StepResult) -> bool:
    request = getattr(step, "request", None)
    return isinstance(request, pb.TxnRequest) and not request.ListFields() and _get_error_message(ours) in _AUTH_ERRORS


def _differs_in_alarm_header(step: Step, ours: StepResult, theirs: StepResult) -> bool:
    return isinstance(step, RawPost) and step.path == "maintenance/alarm" and not _get_call_result(theirs).value


DIFFERENCES: Final[tuple[KnownDifference, ...]] = (
    KnownDifference("lock and election errors keep their status code", ALL_VERSIONS, _differs_in_lock_error_code),
    KnownDifference("JSON errors repeat the message in `error`", ALL_VERSIONS, _differs_in_error_field),
    KnownDifference("the error message for an invalid JSON body differs", ALL_VERSIONS, _differs_in_json_error_message),
    KnownDifference(
        "the `created` response of a watch from a past revision has a different revision",
        ALL_VERSIONS,
        _differs_in_created_revision,
    ),
    KnownDifference("permission errors take precedence over validation errors", ALL_VERSIONS, _is_auth_error_first),
    KnownDifference("an empty range requires no permission", ALL_VERSIONS, _is_empty_range_denied_by_etcd),
    KnownDifference(
        "a missing role is reported before an invalid range", ALL_VERSIONS, _is_missing_role_reported_first
    ),
    KnownDifference("an unknown enum name in JSON is rejected", ALL_VERSIONS, _is_unknown_enum_rejected, diverges=True),
    KnownDifference("leases are listed in order of ID", ALL_VERSIONS, _differs_in_lease_order),
    KnownDifference(
        "a lease's remaining TTL and the order of its keys may differ", ALL_VERSIONS, _differs_in_lease_ttl
    ),
    KnownDifference("the maximum value size is 2 KiB smaller", ALL_VERSIONS, _exceeds_our_size_limit, diverges=True),
    KnownDifference("permissions are checked in nested transactions", (3, 5, 28), _is_nested_txn_denied, diverges=True),
    KnownDifference("an empty transaction requires authentication", ALL_VERSIONS, _is_empty_txn_denied),
    KnownDifference(
        "lease, compaction, maintenance and cluster methods require permission",
        (3, 5, 28),
        _is_unchecked_method_denied,
        diverges=True,
    ),
    KnownDifference("a rejected watch has a different watch ID and reason", (3, 5, 8), _is_watch_rejected_by_both),
    KnownDifference(
        "a watch from a negative revision is rejected", (3, 5, 24), _is_negative_start_rejected, diverges=True
    ),
    KnownDifference("the alarm response has a header", (3, 5), _differs_in_alarm_header),
    KnownDifference("FAILED_PRECONDITION maps to HTTP 400", (3, 5), _differs_in_precondition_status),
)


def find_known_difference(
    version: tuple[int, ...], step: Step, ours: StepResult, theirs: StepResult
) -> KnownDifference | None:
    matching = (item for item in DIFFERENCES if version < item.matches_etcd_since and item.explains(step, ours, theirs))
    return next(matching, None)
