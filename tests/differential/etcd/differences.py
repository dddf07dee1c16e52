"""Where our answers differ from an etcd's, each with a name and a reason. docs/etcd.md says what is in here, unless it
is a fault of the etcd compared with that a later version has mended."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.steps import Ask, Post, Queue, Step, Watch
from tests.differential.etcd.target import Answer

EVERY: Final = (99,)
"""No version of etcd answers as we do."""
Told = Any
"""The answer to a step, and those to calls that waited."""


class Difference(NamedTuple):
    name: str
    before: tuple[int, ...]
    """The first version of etcd that answers as we do."""
    explains: Callable[[Step, Told, Told], bool]
    """Whether it is what two answers differ by: of a step, ours, theirs."""
    changes: bool = False
    """The keys may differ behind it: the life ends here."""


def _answer(told: Told) -> Answer:
    return told[0] if isinstance(told[0], Answer) else Answer("", told[0])


def _answers(told: Told) -> list[Answer]:
    answer, waited = told
    return [each for each in (answer, *(each for _, each in waited)) if isinstance(each, Answer)]


def _codes_of_queues(step: Step, ours: Told, theirs: Told) -> bool:
    """etcd's locks and elections are clients of its own, and the code of an error is lost on the way."""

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
    """Debian 13 builds etcd 3.5 with grpc-gateway 2, whose errors have their text only in `message`."""

    def without_error(response: Answer) -> Answer:
        if not isinstance(response.value, dict) or "message" not in response.value:
            return response
        return Answer(response.code, {name: each for name, each in response.value.items() if name != "error"})

    here, there = _answers(ours), _answers(theirs)
    return here != there and list(map(without_error, here)) == there


def _text_about_json(step: Step, ours: Told, theirs: Told) -> bool:
    here, there = _answer(ours), _answer(theirs)
    return isinstance(step, Post) and here.code == there.code == "400" and "in JSON" in str(here.value)


def _revision_of_created(step: Step, ours: Told, theirs: Told) -> bool:
    """Some clients continue after this revision, and with etcd's they would miss the history that they have asked
    for."""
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
    """The message of a failure."""
    value = _answer(told).value
    if isinstance(value, dict):
        error = value.get("error")
        value = error.get("message") if isinstance(error, dict) else value.get("message", value)
    return str(value)


def _refused_first(_step: Step, ours: Told, theirs: Told) -> bool:
    """Both refuse it. We check the rights of the caller before the request."""
    return _failed(theirs) and _text(ours) in _NO_RIGHT


_OPEN_TO_ALL: Final = ("lease/", "kv/compaction", "maintenance/", "cluster/")


def _open_to_all(step: Step, ours: Told, theirs: Told) -> bool:
    """CVE-2026-33413."""
    return isinstance(step, Ask) and step.method.startswith(_OPEN_TO_ALL) and _text(ours) in _NO_RIGHT


def _refused_watch(step: Step, ours: Told, theirs: Told) -> bool:
    """The number of a watch that there is not, and why."""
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
    """grpc-gateway 2 takes the default value instead."""
    return isinstance(step, Post) and "Invalid enum value" in _text(ours) and not _failed(theirs)


def _has_empty_range(request: Any) -> bool:
    """An end that is not behind its key."""
    if b"\0" < getattr(request, "range_end", b"") <= getattr(request, "key", b""):
        return True
    within = [value for field, value in request.ListFields() if field.message_type is not None]
    return any(_has_empty_range(each) for value in within for each in (value if hasattr(value, "append") else [value]))


def _order_of_leases(step: Step, ours: Told, theirs: Told) -> bool:
    """We list leases by their numbers, etcd by when they end."""
    found = [_answer(told).value for told in (ours, theirs)]
    if not isinstance(step, Ask) or step.method != "lease/leases" or not all("leases" in each for each in found):
        return False
    here, there = (sorted(str(lease) for lease in each["leases"]) for each in found)
    return here == there


def _left_of_a_lease(step: Step, ours: Told, theirs: Told) -> bool:
    """Time passes, and we count by the seconds that the leader says. etcd gives the keys in any order."""
    here, there = _answer(ours).value, _answer(theirs).value
    if not isinstance(step, Ask) or step.method != "lease/timetolive" or "TTL" not in here or "TTL" not in there:
        return False
    seconds = [int(each["TTL"]) > 0 for each in (here, there)]
    here, there = (each | {"TTL": 0, "keys": sorted(each.get("keys", ()))} for each in (here, there))
    return here == there and seconds[0] == seconds[1]


def _near_the_limit(step: Step, ours: Told, theirs: Told) -> bool:
    return "bytes; at most" in _text(ours)


def _within_transactions(step: Step, ours: Told, _theirs: Told) -> bool:
    """CVE-2026-33343."""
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
    Difference("a lock's or an election's error has its own code", EVERY, _codes_of_queues),
    Difference("an error in JSON repeats its message as `error`", EVERY, _error_member),
    Difference("the words about a body that is no JSON", EVERY, _text_about_json),
    Difference("the revision in the first answer of a watch that begins in the past", EVERY, _revision_of_created),
    Difference("a missing right is the first error", EVERY, _refused_first),
    Difference("a range without keys needs no right", EVERY, _no_keys),
    Difference("a missing role is reported before an invalid range", EVERY, _missing_role_first),
    Difference("an unknown name of an enum value in JSON is refused", EVERY, _unknown_enum_name, changes=True),
    Difference("leases come in the order of their numbers", EVERY, _order_of_leases),
    Difference("what is left of a lease, to the second, and the order of its keys", EVERY, _left_of_a_lease),
    Difference("a value has 2 KiB less room", EVERY, _near_the_limit, changes=True),
    Difference("rights hold within nested transactions", (3, 5, 28), _within_transactions, changes=True),
    Difference("a transaction that does nothing needs a name", EVERY, _asks_for_nothing),
    Difference("leases and the like are not open to everybody", (3, 5, 28), _open_to_all, changes=True),
    Difference("a refused watch has no number, and its reason", (3, 5, 8), _refused_watch),
    Difference("a watch from a revision below 0 is refused", (3, 5, 24), _start_before_all, changes=True),
    Difference("the answer about alarms has a header", (3, 5), _alarms),
    Difference("FAILED_PRECONDITION is 400 in HTTP", (3, 5), _precondition_in_http),
)


def named(version: tuple[int, ...], step: Step, ours: Told, theirs: Told) -> Difference | None:
    fitting = (each for each in DIFFERENCES if version < each.before and each.explains(step, ours, theirs))
    return next(fitting, None)
