"""The known differences between Rocinante's responses and etcd's, each with a name and a reason.

They are documented in docs/etcd.md, except for etcd bugs that a later etcd version has fixed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.steps import Ask, Post, Queue, Step, Watch
from tests.differential.etcd.target import Answer

EVERY: Final = (99,)
"""A version above all etcd releases, for differences that apply to every version."""
Told = Any
"""The result of a step, and the results of the blocked calls that it unblocked."""


class Difference(NamedTuple):
    name: str
    before: tuple[int, ...]
    """The first etcd version that behaves like Rocinante."""
    explains: Callable[[Step, Told, Told], bool]
    """A predicate on (step, our result, etcd's result) that is true if this difference explains the mismatch."""
    changes: bool = False
    """Whether the stored keys may diverge after this difference, so that the scenario has to stop."""


def _answer(told: Told) -> Answer:
    return told[0] if isinstance(told[0], Answer) else Answer("", told[0])


def _answers(told: Told) -> list[Answer]:
    answer, waited = told
    return [each for each in (answer, *(each for _, each in waited)) if isinstance(each, Answer)]


def _codes_of_queues(step: Step, ours: Told, theirs: Told) -> bool:
    """Matches lock and election errors that differ only in their code. etcd implements these services as internal
    clients, which lose the status code."""

    def text(answer: Answer) -> Any:
        return answer.value["message"] if isinstance(answer.value, dict) and "code" in answer.value else answer.value

    pairs = list(zip(_answers(ours), _answers(theirs), strict=False))
    return (
        isinstance(step, Queue) or (isinstance(step, Ask) and step.method.startswith(("lock/", "election/")))
    ) and all(
        here == there or (there.code in ("UNKNOWN", "500") and text(here) == text(there)) for here, there in pairs
    )


def _precondition_in_http(_step: Step, ours: Told, theirs: Told) -> bool:
    here, there = _answer(ours), _answer(theirs)
    return (here.code, there.code, here.value) == ("400", "412", there.value)


def _error_member(_step: Step, ours: Told, theirs: Told) -> bool:
    """Matches JSON errors that differ only in the `error` field. Debian 13 builds etcd 3.5 with grpc-gateway 2, which
    puts the error text only in `message`."""

    def without_error(response: Answer) -> Answer:
        if not isinstance(response.value, dict) or "message" not in response.value:
            return response
        return Answer(response.code, {name: each for name, each in response.value.items() if name != "error"})

    here, there = _answers(ours), _answers(theirs)
    return here != there and list(map(without_error, here)) == there


def _text_about_json(step: Step, ours: Told, theirs: Told) -> bool:
    here, there = _answer(ours), _answer(theirs)
    return isinstance(step, Post) and here.code == there.code == "400" and "is not a valid JSON" in str(here.value)


def _revision_of_created(step: Step, ours: Told, theirs: Told) -> bool:
    """Matches `created` responses that differ only in their header. Some clients resume after the header's revision,
    and with etcd's value they would miss the history that they requested."""
    if not isinstance(step, Watch) or not isinstance(ours[0], tuple) or not isinstance(theirs[0], tuple):
        return False
    (here, *more), (there, *their_more) = ours[0], theirs[0]
    return (here | {"header": 0}, more) == (there | {"header": 0}, their_more)


def _start_before_all(step: Step, ours: Told, _theirs: Told) -> bool:
    return isinstance(step, Watch) and step.request.start_revision < 0 and ours[0]["canceled"]


_NO_RIGHT: Final = (
    "etcdserver: user name is empty",
    "etcdserver: invalid auth token",
    "etcdserver: permission denied",
)


def _failed(told: Told) -> bool:
    return _answer(told).code not in ("OK", "200")


def _text(told: Told) -> str:
    """Returns the error message of a failed step."""
    value = _answer(told).value
    if isinstance(value, dict):
        error = value.get("error")
        value = error.get("message") if isinstance(error, dict) else value.get("message", value)
    return str(value)


def _refused_first(_step: Step, ours: Told, theirs: Told) -> bool:
    """Matches requests that both servers reject for different reasons. Rocinante checks the caller's permissions before
    it validates the request."""
    return _failed(theirs) and _text(ours) in _NO_RIGHT


_OPEN_TO_ALL: Final = ("lease/", "kv/compaction", "maintenance/", "cluster/")


def _open_to_all(step: Step, ours: Told, theirs: Told) -> bool:
    """Matches methods that older etcd versions serve without a permission check (CVE-2026-33413)."""
    return isinstance(step, Ask) and step.method.startswith(_OPEN_TO_ALL) and _text(ours) in _NO_RIGHT


def _refused_watch(step: Step, ours: Told, theirs: Told) -> bool:
    """Matches watches that both servers reject, but with a different watch ID or reason."""
    return isinstance(step, Watch) and all(
        isinstance(told[0], dict) and told[0].get("created") and told[0].get("canceled") for told in (ours, theirs)
    )


def _no_keys(step: Step, ours: Told, theirs: Told) -> bool:
    if isinstance(step, Watch):
        return _refused_watch(step, ours, theirs) and _has_empty_range(step.request)
    return isinstance(step, Ask) and _text(theirs) in _NO_RIGHT and _has_empty_range(step.request)


def _missing_role_first(_step: Step, ours: Told, theirs: Told) -> bool:
    return (_text(ours), _text(theirs)) == ("etcdserver: role name not found", "etcdserver: invalid auth management")


def _unknown_enum_name(step: Step, ours: Told, theirs: Told) -> bool:
    """Matches unknown enum names in JSON, for which grpc-gateway 2 uses the default value."""
    return isinstance(step, Post) and "Invalid enum value" in _text(ours) and not _failed(theirs)


def _has_empty_range(request: Any) -> bool:
    """Returns whether a request, or a message nested in it, has a `range_end` that is not greater than its key."""
    if b"\0" < getattr(request, "range_end", b"") <= getattr(request, "key", b""):
        return True
    within = [value for field, value in request.ListFields() if field.message_type is not None]
    return any(_has_empty_range(each) for value in within for each in (value if hasattr(value, "append") else [value]))


def _order_of_leases(step: Step, ours: Told, theirs: Told) -> bool:
    """Matches lease lists that differ only in order. Rocinante sorts leases by ID, and etcd by expiry time."""
    found = [_answer(told).value for told in (ours, theirs)]
    if not isinstance(step, Ask) or step.method != "lease/leases" or not all("leases" in each for each in found):
        return False
    here, there = (sorted(str(lease) for lease in each["leases"]) for each in found)
    return here == there


def _left_of_a_lease(step: Step, ours: Told, theirs: Told) -> bool:
    """Matches TimeToLive responses that differ only in the remaining TTL or the order of keys. The TTL depends on
    timing, and Rocinante counts the seconds that the leader reports. etcd returns the keys in arbitrary order."""
    here, there = _answer(ours).value, _answer(theirs).value
    if not isinstance(step, Ask) or step.method != "lease/timetolive" or "TTL" not in here or "TTL" not in there:
        return False
    seconds = [int(each["TTL"]) > 0 for each in (here, there)]
    here, there = (each | {"TTL": 0, "keys": sorted(each.get("keys", ()))} for each in (here, there))
    return here == there and seconds[0] == seconds[1]


def _near_the_limit(step: Step, ours: Told, theirs: Told) -> bool:
    return "bytes; at most" in _text(ours)


def _within_transactions(step: Step, ours: Told, _theirs: Told) -> bool:
    """Matches nested transactions, for which older etcd versions skip the permission check (CVE-2026-33343)."""
    request = getattr(step, "request", None)
    return isinstance(request, pb.TxnRequest) and _is_nested(request) and _text(ours) in _NO_RIGHT


def _is_nested(request: pb.TxnRequest) -> bool:
    return any(operation.HasField("request_txn") for operation in (*request.success, *request.failure))


def _asks_for_nothing(step: Step, ours: Told, _theirs: Told) -> bool:
    request = getattr(step, "request", None)
    return isinstance(request, pb.TxnRequest) and not request.ListFields() and _text(ours) in _NO_RIGHT


def _alarms(step: Step, ours: Told, theirs: Told) -> bool:
    return isinstance(step, Post) and step.path == "maintenance/alarm" and not _answer(theirs).value


DIFFERENCES: Final[tuple[Difference, ...]] = (
    Difference("lock and election errors keep their status code", EVERY, _codes_of_queues),
    Difference("JSON errors repeat the message in `error`", EVERY, _error_member),
    Difference("the error message for an invalid JSON body differs", EVERY, _text_about_json),
    Difference("the `created` response of a watch from a past revision has a different revision", EVERY, _revision_of_created),
    Difference("permission errors take precedence over validation errors", EVERY, _refused_first),
    Difference("an empty range requires no permission", EVERY, _no_keys),
    Difference("a missing role is reported before an invalid range", EVERY, _missing_role_first),
    Difference("an unknown enum name in JSON is rejected", EVERY, _unknown_enum_name, changes=True),
    Difference("leases are listed in order of ID", EVERY, _order_of_leases),
    Difference("a lease's remaining TTL and the order of its keys may differ", EVERY, _left_of_a_lease),
    Difference("the maximum value size is 2 KiB smaller", EVERY, _near_the_limit, changes=True),
    Difference("permissions are checked in nested transactions", (3, 5, 28), _within_transactions, changes=True),
    Difference("an empty transaction requires authentication", EVERY, _asks_for_nothing),
    Difference("lease, compaction, maintenance and cluster methods require permission", (3, 5, 28), _open_to_all, changes=True),
    Difference("a rejected watch has a different watch ID and reason", (3, 5, 8), _refused_watch),
    Difference("a watch from a negative revision is rejected", (3, 5, 24), _start_before_all, changes=True),
    Difference("the alarm response has a header", (3, 5), _alarms),
    Difference("FAILED_PRECONDITION maps to HTTP 400", (3, 5), _precondition_in_http),
)


def named(version: tuple[int, ...], step: Step, ours: Told, theirs: Told) -> Difference | None:
    fitting = (each for each in DIFFERENCES if version < each.before and each.explains(step, ours, theirs))
    return next(fitting, None)
