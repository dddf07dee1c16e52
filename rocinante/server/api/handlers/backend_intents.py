"""Decides what an operator's request does to an intent. Performs no I/O, and reads no clock.

A request describes the whole intent: a drain without a deadline removes the stored one, and a request without an owner
removes the owner. There is one exception, so that a retry cannot extend a drain. A request for the duration that is
already stored keeps the deadline, and after it the state `disabled`. For example, `--deadline 30m` at 12:00 and again
at 12:20 ends at 12:30, whereas `--deadline 1h` at 12:20 ends at 13:20."""

from typing import Final

from rocinante.backends.records import CUT_COUNT_MAX, BackendIntent, encode_intent
from rocinante.errors import FailedPrecondition, Reason
from rocinante.formats.backends import BackendState
from rocinante.limits import FLOW_APPLICATION_DATA_BYTES_MAX

_CALLER_BYTES_MAX: Final = 64
_CALLER_OVERHEAD_BYTES: Final = 2


def decide_intent(stored: BackendIntent | None, requested: BackendIntent) -> BackendIntent:
    """Returns the intent that a request leaves. Raises FailedPrecondition if the request has an owner, and somebody
    else has set the stored state. None is an enabled backend, which belongs to nobody."""
    if stored is None:
        return _fit_caller(requested)
    if requested.owner and stored.owner != requested.owner:
        holder = f"the owner {stored.owner}" if stored.owner else "no owner"
        raise FailedPrecondition(
            f"{stored.address} is {stored.state} in {stored.service} with {holder}"
            f"{stored.reason and f' ({stored.reason})'}, so {requested.owner} may not change it: wait until it is "
            "enabled, or override the state with a change that has no owner",
            reason=Reason.BACKEND_HAS_OTHER_OWNER,
        )
    if requested.deadline_ms and _get_duration_ms(requested) == _get_duration_ms(stored):
        return _fit_caller(stored._replace(reason=requested.reason, owner=requested.owner))
    return _fit_caller(requested)


def is_change(stored: BackendIntent | None, decided: BackendIntent) -> bool:
    """Returns whether an intent differs from the stored one in more than its caller and its time."""
    if stored is None:
        return decided.state is not BackendState.ENABLED
    return any(getattr(stored, name) != getattr(decided, name) for name in ("state", "reason", "owner", "deadline_ms"))


def _get_duration_ms(intent: BackendIntent) -> int:
    return intent.deadline_ms - intent.changed_ms


def _fit_caller(intent: BackendIntent) -> BackendIntent:
    """Shortens the caller's name so that the intent fits into a record, also with the counts that a deadline adds."""
    count = CUT_COUNT_MAX if intent.deadline_ms else None
    others = encode_intent(intent._replace(changed_by="", cut_sessions=count, cut_connections=count))
    free_bytes = FLOW_APPLICATION_DATA_BYTES_MAX - len(others.application_data) - _CALLER_OVERHEAD_BYTES
    caller = intent.changed_by.encode(errors="replace")[: max(0, min(_CALLER_BYTES_MAX, free_bytes))]
    return intent._replace(changed_by=caller.decode(errors="ignore"))
