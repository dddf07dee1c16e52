"""Decides what an operator's request and a drain's deadline do to an intent. Performs no I/O, and reads no clock.

A request describes the whole intent: a drain without a deadline removes the stored one, and a request without an owner
removes the owner. There is one exception, so that a retry cannot extend a drain. A request for the duration that is
already stored keeps the deadline, and after it the state `disabled`. For example, `--deadline 30m` at 12:00 and again
at 12:20 ends at 12:30, whereas `--deadline 1h` at 12:20 ends at 13:20."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final, NamedTuple

from rocinante.errors import FailedPrecondition, Reason
from rocinante.flows import FlowRecord
from rocinante.flows.value import times_ms
from rocinante.formats.backend_records import BackendIntent, decode_intent, encode_intent
from rocinante.formats.backends import BackendState, BackendStatus
from rocinante.limits import FLOW_APPLICATION_DATA_BYTES_MAX
from rocinante.server.monitoring.backend_index import StatusIndex
from rocinante.state.flow_preconditions import read_application_data
from rocinante.tables.flow_rows import StoredFlow

DEADLINE_RETRY_MS: Final = 2_000
"""The time after which the write for a deadline is repeated if it has had no effect."""
_CALLER_BYTES_MAX: Final = 64
_CALLER_OVERHEAD_BYTES: Final = 2
_CUT_COUNT_MAX: Final = 2**32 - 1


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
    count = _CUT_COUNT_MAX if intent.deadline_ms else None
    others = encode_intent(intent._replace(changed_by="", cut_sessions=count, cut_connections=count))
    free_bytes = FLOW_APPLICATION_DATA_BYTES_MAX - len(others.application_data) - _CALLER_OVERHEAD_BYTES
    caller = intent.changed_by.encode(errors="replace")[: max(0, min(_CALLER_BYTES_MAX, free_bytes))]
    return intent._replace(changed_by=caller.decode(errors="ignore"))


class DeadlineWrite(NamedTuple):
    record: FlowRecord
    expected_data: bytes
    """The drain. The record may be written only while this is still stored."""


class DeadlinePlanner:
    """Finds the drains whose deadline has passed, and the writes that disable them. The leader of every datacenter
    does that, so a deadline does not depend on the datacenter that set it."""

    def __init__(self) -> None:
        self._attempted_ms: dict[BackendIntent, int] = {}

    def take_overdue(self, index: StatusIndex, now_ms: int) -> dict[str, list[bytes]]:
        """Returns the keys of the overdue drains by service, except for those that it has just returned."""
        self._attempted_ms = {
            intent: at_ms for intent, at_ms in self._attempted_ms.items() if 0 <= now_ms - at_ms < DEADLINE_RETRY_MS
        }
        overdue: dict[str, list[bytes]] = {}
        for name, service in index.services.items():
            for key, intent in service.intents.items():
                if _is_overdue(intent, now_ms) and intent not in self._attempted_ms:
                    self._attempted_ms[intent] = now_ms
                    overdue.setdefault(name, []).append(key)
        return overdue

    def plan(self, flow: StoredFlow | None, statuses: Iterable[BackendStatus], now_ms: int) -> DeadlineWrite | None:
        """Returns the write for an intent's record, or None if that is not an overdue drain. `statuses` are those of
        its service's backends.

        The new record is only one millisecond younger than the drain. Any change that a partitioned datacenter has
        made since the drain therefore wins over it."""
        data = read_application_data(flow)
        intent = decode_intent(data)
        if flow is None or intent is None or not _is_overdue(intent, now_ms):
            return None
        disabled = intent._replace(state=BackendState.DISABLED)
        if status := next((status for status in statuses if status.address == intent.address), None):
            disabled = disabled._replace(
                cut_sessions=status.sessions and min(status.sessions, _CUT_COUNT_MAX),
                cut_connections=status.connections and min(status.connections, _CUT_COUNT_MAX),
            )
        return DeadlineWrite(replace(encode_intent(disabled), updated_ms=times_ms(flow.value)[1] + 1), data)


def _is_overdue(intent: BackendIntent, now_ms: int) -> bool:
    return intent.state is BackendState.DRAINING and 0 < intent.deadline_ms <= now_ms
