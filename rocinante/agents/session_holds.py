"""Decides which sessions the open connections keep alive. Performs no I/O, and takes the time as an argument.

**A session lives at least as long as its connection, and for one TTL after that.** The kernel does not know the session
of a connection, so they are matched by time. The sessions that had a request for one backend between two scans of the
socket table form a *cohort*. A connection *holds* these cohorts of its backend:

1. Those around the time at which it was opened. If there are none, it holds the latest earlier one.
2. Those around the time at which the proxy last sent data on it. A download or an event stream sends only its request,
   which can reuse a connection of any age.
3. All cohorts between its opening and its last data, while it may still be in a pool. A WebSocket or an upload that
   reuses a connection keeps sending, so rule 2 would lose it. This ends after about one TTL, or when the connection
   sends data without any request, which a pooled one never does.
4. If it is older than the agent's knowledge, as after a crash, all sessions that its backend had at that time. The same
   applies if it may have been opened under a lease of the crashed process. A backend's first scan cannot tell the age
   of its connections. They count as older unless a request explains them, and the agent has run for longer than the
   session of an older one can have lasted.

While the scans fail, any request may have opened a connection. The cohorts since the last successful scan are then
held, each for up to `UNSCANNED_HOLD_S_MAX`. Until the first scan succeeds, rule 4 applies to every backend, for
the same time.

For example, a WebSocket is opened at 12:00:05 and stays open for a week. It holds the sessions with a request at about
that time, and at most those of the next TTL. All later sessions of its backend expire as usual."""

import logging
import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, NamedTuple

from rocinante.agents import constants
from rocinante.agents.socket_table import Connections
from rocinante.backends.records import parse_backend_address
from rocinante.flows import Backend

log = logging.getLogger(__name__)
_KERNEL_TICK_S: Final = 0.01


class RequestLog(NamedTuple):
    """The backend of each session, by flow ID, that has had a request since the previous scan."""

    sessions: dict[bytes, Backend]
    first_visits: dict[bytes, Backend]
    """The sessions of issued cookies, which are not stored yet."""


class Scan(NamedTuple):
    connections: Mapping[Backend, Connections]
    """Omits the backends whose connections are unknown."""
    started_s: float
    finished_s: float
    has_failed: bool = False
    unscanned: Collection[Backend] = ()
    """The backends that a failed scan was for."""


class Renewals(NamedTuple):
    """The work that a scan results in. The collections are never changed afterward."""

    sessions: list[tuple[Backend, Collection[bytes]]]
    """To be marked as used."""
    first_visits: list[tuple[Backend, Collection[bytes]]]
    """To be stored."""
    unknown: list[Backend]
    """The backends whose stored sessions a later scan must be given, for rule 4."""


@dataclass(slots=True)
class _Cohort:
    start_s: float
    end_s: float
    sessions: dict[bytes, None]
    """An ordered set, with the most recent requests first."""
    first_visits: list[bytes] = field(default_factory=list)
    renewed_s: float = -math.inf
    was_held: bool = False


class _History(NamedTuple):
    """What is known of a connection. Connections with the same history are processed together."""

    first_s: float
    last_s: float
    """The period of rules 1, 3 and 4."""
    sent_first_s: float
    sent_last_s: float
    """The period of rule 2."""
    reusable_until_s: float
    is_new: bool = False
    is_missing: bool = False
    """Whether the last scan omitted it. The kernel can skip a socket while others close, so it takes two scans."""


class _Interval(NamedTuple):
    """The time between two scans."""

    start_s: float
    end_s: float
    earliest_request_s: float
    """The earliest time of a request that the proxy may have sent in this interval."""
    idle_ms_max: float
    """The idle time of a connection that sent data at its start."""
    ttl_s: float
    has_failed: bool


class _BackendHolds:
    def __init__(self) -> None:
        self.cohorts: list[_Cohort] = []
        """In order of time."""
        self.groups: dict[_History, set[int]] = {}
        self.is_scanned = False
        self.may_have_older = False
        """Whether failed scans may hide a connection to which rule 4 applies."""

    @property
    def lacks_older_sessions(self) -> bool:
        """Whether rule 4 applies to a connection, but the sessions have not been added."""
        has_them = bool(self.cohorts) and self.cohorts[0].start_s == -math.inf
        return not has_them and (
            self.may_have_older or any(item.first_s == -math.inf and not item.is_missing for item in self.groups)
        )

    def update_groups(self, connections: Connections, interval: _Interval, *, are_older: bool) -> None:
        """Applies a scan. `are_older` says that its new connections may be older than the cohorts."""
        active = {cookie for cookie, idle_ms in connections.items() if idle_ms <= interval.idle_ms_max}
        unseen = set(connections)
        groups: dict[_History, set[int]] = defaultdict(set)
        for previous, cookies in self.groups.items():
            present = cookies & unseen
            unseen -= present
            if len(present) < len(cookies) and not previous.is_missing:
                groups[previous._replace(is_missing=True)] |= cookies - present
            history = self._confirm(previous) if previous.is_new or previous.is_missing else previous
            if sending := present & active:
                groups[self._record_data(history, interval)] |= sending
            if len(sending) < len(present):
                groups[history] |= present - sending
        if unseen:
            period = -math.inf if are_older else interval.earliest_request_s, interval.end_s
            reuse_s = min(max(interval.ttl_s, constants.REUSE_S_MIN), constants.REUSE_S_MAX)
            groups[_History(*period, *period, interval.end_s + reuse_s, is_new=True)] = unseen
        self.groups = dict(groups)
        self.is_scanned = True

    def _confirm(self, history: _History) -> _History:
        """Completes rule 1 at a connection's second scan, so that a health check holds no older cohort."""
        first_s = history.first_s
        if history.is_new and (earlier := [item.end_s for item in self.cohorts if item.start_s <= history.last_s]):
            first_s = min(first_s, earlier[-1])
        return history._replace(first_s=first_s, is_new=False, is_missing=False)

    def _record_data(self, history: _History, interval: _Interval) -> _History:
        has_request = bool(self.cohorts) and self.cohorts[-1].end_s >= interval.earliest_request_s
        if has_request and interval.start_s <= history.reusable_until_s:
            last_s, reusable_until_s = interval.end_s, history.reusable_until_s
        else:
            last_s, reusable_until_s = history.last_s, -math.inf
        return _History(history.first_s, last_s, interval.earliest_request_s, interval.end_s, reusable_until_s)

    def find_held(self) -> set[int]:
        """Returns the positions of the cohorts that a connection holds."""
        starts = [cohort.start_s for cohort in self.cohorts]
        ends = [cohort.end_s for cohort in self.cohorts]
        periods = {(item.first_s, item.last_s) for item in self.groups}
        periods |= {(item.sent_first_s, item.sent_last_s) for item in self.groups}
        if self.may_have_older:
            periods.add((-math.inf, -math.inf))
        ranges = {range(bisect_left(ends, first_s), bisect_right(starts, last_s)) for first_s, last_s in periods}
        return set[int]().union(*ranges)

    def limit_cohorts(self, sessions_max: int) -> int:
        """Merges cohorts, which only keeps sessions for longer. If that is not enough, drops the sessions with the
        oldest requests, and returns their number."""
        cohorts = self.cohorts
        while len(cohorts) > (
            constants.COHORTS_MIN if self._count_sessions() > sessions_max else constants.COHORTS_MAX
        ):
            first = min(range(len(cohorts) - 1), key=lambda at: sum(len(c.sessions) for c in cohorts[at : at + 2]))
            cohorts[first : first + 2] = [_merge(cohorts[first], cohorts[first + 1])]
        dropped = excess = max(0, self._count_sessions() - sessions_max)
        for cohort in cohorts:
            if count := min(excess, len(cohort.sessions)):
                cohort.sessions = dict.fromkeys(islice(cohort.sessions, len(cohort.sessions) - count))
                excess -= count
        return dropped

    def _count_sessions(self) -> int:
        return sum(len(cohort.sessions) for cohort in self.cohorts)


def _merge(older: _Cohort, newer: _Cohort) -> _Cohort:
    return _Cohort(
        older.start_s,
        newer.end_s,
        newer.sessions | older.sessions,
        (newer.first_visits + older.first_visits)[: constants.HELD_FIRST_VISITS_MAX],
        min(older.renewed_s, newer.renewed_s),
        older.was_held or newer.was_held,
    )


class SessionHolds:
    """The cohorts and connections of one service. Not thread-safe. Until `unseen_until_s`, the proxy can send requests
    that only the previous process knew of."""

    def __init__(self, name: str, now_s: float, unseen_until_s: float = -math.inf) -> None:
        self._name = name
        self._unseen_until_s = unseen_until_s
        self._backends: dict[Backend, _BackendHolds] = {}
        self._scanned_s = now_s
        self._failing_since_s = math.inf
        """The start of the last successful scan, if a later one has failed."""
        self._is_first_scan = True
        self._started_s = now_s
        self._has_warned = False

    def needs_scan(self, backends: Collection[Backend]) -> bool:
        """Returns whether a scan of these backends can have an effect although no request has arrived."""
        is_known = self._scanned_s >= self._unseen_until_s and all(backend in self._backends for backend in backends)
        return not is_known or any(holds.cohorts or holds.lacks_older_sessions for holds in self._backends.values())

    def skip_scan(self, now_s: float) -> None:
        """Records that no request has arrived until now."""
        self._scanned_s = now_s

    def add_older_sessions(self, backend: Backend, sessions: Collection[bytes]) -> None:
        """Adds the stored sessions of a backend that was in `Renewals.unknown`."""
        if (holds := self._backends.get(backend)) is not None and holds.lacks_older_sessions:
            holds.cohorts.insert(0, _Cohort(-math.inf, -math.inf, dict.fromkeys(sessions)))

    def record_scan(self, scan: Scan, requests: RequestLog, ttl_s: float, *, renews_all: bool = False) -> Renewals:
        """Applies a scan, and the requests until its start. `renews_all` also returns the renewals that are not due."""
        lead_s = min(constants.REQUEST_LEAD_TTLS * ttl_s, constants.REQUEST_LEAD_S_MAX)
        known_s = min(self._scanned_s, max(self._failing_since_s, scan.started_s - constants.UNSCANNED_HOLD_S_MAX))
        self._failing_since_s = known_s if scan.has_failed else math.inf
        idle_ms_max = 1000 * (scan.finished_s - known_s + _KERNEL_TICK_S)
        interval = _Interval(self._scanned_s, scan.started_s, known_s - lead_s, idle_ms_max, ttl_s, scan.has_failed)
        self._add_cohorts(requests, interval)
        was_scanned = defaultdict(bool, {backend: holds.is_scanned for backend, holds in self._backends.items()})
        is_young = self._is_first_scan or scan.started_s - self._started_s < constants.OLDER_SESSION_TTLS * ttl_s
        for backend, connections in scan.connections.items():
            holds = self._backends.setdefault(backend, _BackendHolds())
            are_older = not holds.is_scanned and (is_young or not holds.cohorts)
            holds.update_groups(connections, interval, are_older=are_older or known_s < self._unseen_until_s)
        is_starting = self._is_first_scan and scan.started_s - self._started_s < constants.UNSCANNED_HOLD_S_MAX
        unscanned = dict.fromkeys(scan.unscanned if is_starting else ())
        for backend in unscanned:
            self._backends.setdefault(backend, _BackendHolds())
        renewals = Renewals([], [], [])
        for backend, holds in list(self._backends.items()):
            holds.may_have_older = backend in unscanned
            holds.cohorts = list(_review_cohorts(backend, holds, interval, renewals, renews_all))
            # The second scan decides, so that a brief connection holds none.
            if (was_scanned[backend] or holds.may_have_older) and holds.lacks_older_sessions:
                renewals.unknown.append(backend)
            if not (backend in scan.connections or holds.cohorts or holds.groups or holds.may_have_older):
                del self._backends[backend]
        self._limit_cohorts()
        self._scanned_s = scan.started_s
        self._is_first_scan &= scan.has_failed
        return renewals

    @property
    def backends(self) -> list[Backend]:
        """The backends that the next scan must include, even if they have left the service."""
        return [backend for backend, holds in self._backends.items() if holds.groups]

    def list_held_since(self, backend: Backend, time_s: float) -> tuple[set[bytes], int]:
        """Returns the held sessions whose cohorts began before a time, and the number of connections of that age."""
        holds = self._backends[backend]
        sessions = set[bytes]().union(
            *(item.sessions for item in holds.cohorts if item.was_held and item.start_s < time_s)
        )
        return sessions, sum(len(cookies) for history, cookies in holds.groups.items() if history.first_s < time_s)

    def _add_cohorts(self, requests: RequestLog, interval: _Interval) -> None:
        start_s = interval.start_s
        cohorts: dict[Backend, _Cohort] = defaultdict(lambda: _Cohort(start_s, interval.end_s, {}, [], start_s))
        for flow_id, backend in requests.sessions.items():
            cohorts[backend].sessions[flow_id] = None
        for flow_id, backend in requests.first_visits.items():
            cohorts[backend].first_visits.append(flow_id)
        for backend, cohort in cohorts.items():
            self._backends.setdefault(backend, _BackendHolds()).cohorts.append(cohort)

    def _limit_cohorts(self) -> None:
        used = [holds for holds in self._backends.values() if holds.cohorts]
        dropped = sum(holds.limit_cohorts(constants.HELD_SESSIONS_MAX // len(used)) for holds in used)
        if dropped and not self._has_warned:
            self._has_warned = True
            log.warning("the connections of %s hold too many sessions, so the oldest ones can expire", self._name)

    def to_document(self) -> dict[str, Any]:
        """Returns the state for JSON. It is valid until the host reboots."""
        return {
            "started_s": self._started_s,
            "scanned_s": self._scanned_s,
            "is_first_scan": self._is_first_scan,
            "backends": {
                str(backend): {
                    "groups": [(history, list(cookies)) for history, cookies in holds.groups.items()],
                    "cohorts": [
                        (item.start_s, item.end_s, _to_hex(item.sessions), _to_hex(item.first_visits))
                        for item in holds.cohorts
                    ],
                }
                for backend, holds in self._backends.items()
                if holds.is_scanned
            },
        }

    def restore(self, document: Mapping[str, Any]) -> None:
        """Continues from the result of `to_document` in the previous process."""
        self._started_s = document["started_s"]
        self._scanned_s = document["scanned_s"]
        self._unseen_until_s = -math.inf
        self._is_first_scan = document["is_first_scan"]
        for address, saved in document["backends"].items():
            holds = self._backends[parse_backend_address(address)] = _BackendHolds()
            holds.is_scanned = True
            holds.groups = {_History(*history): set(cookies) for history, cookies in saved["groups"]}
            holds.cohorts = [
                _Cohort(start_s, end_s, dict.fromkeys(map(bytes.fromhex, ids)), list(map(bytes.fromhex, first_visits)))
                for start_s, end_s, ids, first_visits in saved["cohorts"]
            ]


def _to_hex(flow_ids: Collection[bytes]) -> list[str]:
    return list(map(bytes.hex, flow_ids))


def _review_cohorts(
    backend: Backend, holds: _BackendHolds, interval: _Interval, renewals: Renewals, renews_all: bool
) -> Iterator[_Cohort]:
    """Adds the work that is due to `renewals`, and yields the cohorts that a connection holds or may still hold."""
    held = holds.find_held()
    if interval.has_failed:
        held.update(at for at, cohort in enumerate(holds.cohorts) if cohort.end_s >= interval.earliest_request_s)
    now_s = interval.end_s
    for position, cohort in enumerate(holds.cohorts):
        is_held = position in held
        is_due = renews_all or now_s - cohort.renewed_s >= constants.HOLD_RENEWAL_TTLS * interval.ttl_s
        if is_held and cohort.first_visits and now_s - cohort.end_s >= interval.ttl_s / 2:
            renewals.first_visits.append((backend, cohort.first_visits))
            cohort.sessions = cohort.sessions | dict.fromkeys(cohort.first_visits)
            cohort.first_visits = []
        if is_due if is_held else cohort.was_held:  # the last renewal starts the TTL after the connection's end
            renewals.sessions.append((backend, cohort.sessions))
            cohort.renewed_s = now_s
        cohort.was_held = is_held
        is_latest = position == len(holds.cohorts) - 1 and now_s - cohort.end_s < interval.ttl_s
        if is_held or is_latest or cohort.end_s >= interval.earliest_request_s:
            yield cohort
