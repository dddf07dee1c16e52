"""Decides whether a backend is safe to stop."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

from rocinante.backends import constants
from rocinante.backends.evidence import BackendUse, ServiceEvidence
from rocinante.backends.votes import Loss
from rocinante.coded_text import CodedText
from rocinante.formats.backends import (
    BackendHealth,
    BackendState,
    BackendStatus,
    BackendUsage,
    ServiceStatus,
)
from rocinante.formats.duration import format_duration


class SessionCount(NamedTuple):
    by_place: Counter[str]
    unknown: list[str]
    """Why there may be more."""

    @property
    def total(self) -> int | None:
        return None if self.unknown else self.by_place.total()


def find_remaining_use(backend: BackendStatus, evidence: ServiceEvidence, *, with_unlisted: bool) -> BackendUse | None:
    """Returns None for a backend that is in service. That nobody lists it means something only if somebody reports."""
    has_state = backend.state is not BackendState.ENABLED
    is_known = evidence.is_listed(backend.address) or (with_unlisted and evidence.has_live_balancer)
    if has_state or (is_known and evidence.is_drained_by_listers(backend.address)):
        return evidence.find_use(backend.address, has_state=has_state)
    return None


def judge_drain(
    backend: BackendStatus, sessions: SessionCount, use: BackendUse, *, is_confirmed: bool, expired_ms: int
) -> BackendStatus:
    """Adds what remains to the status of a backend that is out of service. `expired_ms` is from `ExpiryTracker`.

    The sessions of a disabled backend move, so only its connections count. One that is agreed down is
    waited for like any other, except for what its failure proves to be lost.

    A gateway keeps the entry of a vanished client, or of a close that it has missed, for days. Like sessions,
    connections therefore stop counting once they have been idle for the service's TTL."""
    is_held = backend.holds_sessions and backend.state is not BackendState.DISABLED
    loss = use.loss if backend.health is BackendHealth.DOWN and not is_held else Loss.NONE
    keeps_sessions = backend.state is not BackendState.DISABLED and loss is Loss.NONE
    connections = sum(item.connections for item in use.connections)
    is_count_known = use.is_complete and is_confirmed
    waiting_for = [CodedText("connections-unknown", text) for text in abridge(use.unknown, constants.USAGE_LISTED_MAX)]
    if connections and not is_count_known:
        subject = "connection is" if connections == 1 else "connections are"
        waiting_for.append(CodedText("connections-open", f"at least {connections:,} {subject} open"))
    if keeps_sessions:
        waiting_for += [CodedText("sessions-unknown", text) for text in sessions.unknown]
        if use.awaiting:
            waiting_for.append(CodedText("first-visitors", f"recent first visitors may still return ({use.awaiting})"))
        if use.reported_ms < expired_ms:
            text = "not all balancers have reported since the last session expired"
            waiting_for.append(CodedText("reports-pending", text))
    is_idle = is_count_known and use.idle_s is not None and use.idle_s >= use.ttl_s
    idle_connections = connections if is_idle else 0
    is_unused = not (waiting_for or connections > idle_connections or (keeps_sessions and sessions.total))
    has_packets = use.idle_s is not None and 1000 * use.idle_s < constants.IDLE_NOTE_MS_MIN  # a full one ignores checks
    is_dead = loss is Loss.CONNECTIONS and not has_packets
    remaining = [*(BackendUsage(place, count) for place, count in sessions.by_place.items()), *use.connections]
    remaining.sort(key=lambda item: (-item.sessions - item.connections, item.place))
    result = replace(
        backend,
        connections=connections if is_count_known else None,
        remaining=tuple(remaining[: constants.USAGE_LISTED_MAX]),
        safe_to_stop=is_confirmed and (is_unused or is_dead),
        idle_ms=1000 * use.idle_s if is_count_known and use.idle_s is not None else None,
        idle_connections=idle_connections,
    )
    if is_dead:
        waiting_for = []
    if note := _describe_idle_wait(result, use.ttl_s):
        waiting_for.append(CodedText("connections-idle", note))
    return _add_waits(result, waiting_for)


def _add_waits(backend: BackendStatus, causes: Sequence[CodedText]) -> BackendStatus:
    codes = (*backend.waiting_codes, *(cause.code for cause in causes))
    return replace(backend, waiting_for=(*backend.waiting_for, *causes), waiting_codes=codes)


def _describe_idle_wait(backend: BackendStatus, ttl_s: float) -> str:
    """Returns the note for a drain that waits only for idle connections, whose clients may have vanished, or ""."""
    if not _waits_for_idle_connections(backend):
        return ""
    subject = "connection has" if backend.connections == 1 else f"{backend.connections:,} connections have"
    note = f"the remaining {subject} had no packet for at least {format_duration(backend.idle_ms or 0)}"
    if backend.state is BackendState.DISABLED:
        return note
    end = "it closes or expires"
    if ttl_s < math.inf:
        end = f"it has been idle for {format_duration(round(1000 * ttl_s))} (`ttl`)"
    cut = "the deadline" if backend.deadline_ms else "`rocinante backend disable` or a drain's --deadline"
    return f"{note}: an idle connection counts until {end}, or until {cut} cuts it"


def _waits_for_idle_connections(backend: BackendStatus) -> bool:
    is_waiting = bool(backend.connections) and not (backend.safe_to_stop or backend.idle_connections)
    return is_waiting and (backend.idle_ms or 0) >= constants.IDLE_NOTE_MS_MIN


def has_doubts(backend: BackendStatus) -> bool:
    """Returns whether a result of `judge_drain` waits for something that its counts do not show."""
    if len(backend.waiting_for) == 1:  # that may be only the note about idle connections
        return not _waits_for_idle_connections(backend)
    return bool(backend.waiting_for)


def add_deadline_result(backend: BackendStatus, service: ServiceStatus, now_ms: int) -> BackendStatus:
    """Ends the wait after a deadline. It needs the confirmations of the live balancers, but only for a short time."""
    if not backend.has_passed_deadline:
        return backend
    is_late = now_ms >= backend.deadline_ms + constants.DEADLINE_CONFIRMATION_MS
    return replace(backend, deadline_ends_wait=is_late or set(service.unconfirmed) <= set(service.absent))


def judge_unknown_port(backend: BackendStatus, others: Iterable[BackendStatus]) -> BackendStatus:
    """Judges an address that the service is not known to have had. Its port may be mistyped, so it is safe to stop
    only if `others`, the service's backends on the same host, are."""
    if busy := next((other for other in others if not other.safe_to_stop), None):
        cause = f"the service does not have this port, and {busy.address} may have users: check the port"
        return _add_waits(replace(backend, safe_to_stop=False), [CodedText("port-unknown", cause)])
    return backend


def abridge(causes: Iterable[str], count_max: int = constants.UNCONFIRMED_LISTED_MAX) -> tuple[str, ...]:
    remaining = iter(causes)
    listed = tuple(islice(remaining, count_max))
    return (*listed, f"and {others} more") if (others := sum(1 for _ in remaining)) else listed
