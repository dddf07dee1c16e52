"""Writes a balancer's report on one service when it changes, and repeats it as a heartbeat.

The thread `backend-report` serves all services of a client, and combines the records that are due into one write."""

import logging
import math
import os
import socket
import threading
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from rocinante.backends.readiness import NOT_REPORTED, Readiness
from rocinante.backends.records import (
    ABSENCE_MS_MAX,
    CONNTRACK_AGENT,
    IPVS_AGENT,
    PYTHON_BALANCER,
    RESTART_MS,
    BalancerIdentity,
    BalancerReport,
    encode_report,
    extract_votes,
)
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.client import constants
from rocinante.client.affinity.reporter import seconds_until_report
from rocinante.client.blocking_primitives import TaskAwareEvent
from rocinante.client.connection import Connection
from rocinante.client.denials import describe_service_denial
from rocinante.client.flows import FlowTableClient
from rocinante.client.shared_loop import SharedLoops
from rocinante.errors import OutcomeUnknown, RocinanteError, Unavailable
from rocinante.flows import FlowRecord
from rocinante.flows.session import StatusKind
from rocinante.formats.failover import BalancerState

logger = logging.getLogger(__name__)
HOST_CHARACTERS_MAX: Final = 64
_PROBLEM_CHARACTERS_MAX: Final = 120


class _Write(NamedTuple):
    records: list[FlowRecord]
    lifetime_s: float
    is_alone: bool
    """Whether it is likely to be refused, and must not take the records of other services with it."""


_Writes = Generator[_Write]
"""Continues after each write has been committed, or gets its error."""


class StatusPublisher:
    """A balancer's next process has the same `instance`, so the report bridges a restart. After a crash it stays for
    days, because the host may still have users."""

    def __init__(self, connection: Connection, service: str, kind: str, identity: BalancerIdentity) -> None:
        self._connection = connection
        self._flows = FlowTableClient(connection)
        host = socket.gethostname()[:HOST_CHARACTERS_MAX]
        self._header = BalancerReport(0, 0, {}, service, kind, host, os.getpid())._replace(**identity._asdict())
        self._is_persistent = kind != PYTHON_BALANCER
        self._due_s = math.inf
        self._report: BalancerReport | None = None
        self._sessions: int | None = None
        self._idle_times: Mapping[str, float] = {}
        self._disruptions = 0
        self._written_votes: tuple[BalancerReport, int] | None = None
        """The votes that the cluster has, and the number of disruptions before they were written."""
        self._votes_written_s = -math.inf
        self._records: dict[StatusKind, list[FlowRecord]] = {StatusKind.VOTES: [], StatusKind.REPORT: []}
        self._has_measured = False
        self._has_changed = False
        self._repeat_s = 0.0
        self._paused_until_s = 0.0
        self._skipped = 0
        self._is_stopped = False
        self._finished = threading.Event()
        self._withdraws = False
        self._is_serving = False
        self.problem = ""
        """Why the last write failed, or ""."""
        self.denial = ""
        """The permission for which it failed, or ""."""
        self.error: RocinanteError | None = None
        self.first_write = TaskAwareEvent()
        """Set when the first write has succeeded or failed."""
        self._loop = _LOOPS.get(connection.caller)
        self._loop.add(self)

    def publish(
        self,
        entries: Mapping[str, BackendEntry],
        intents_digest: int,
        *,
        disruptions: int,
        check_timeout_s: float = 0.0,
        check_group: int = 0,
        skipped_repetitions: int = 0,
        has_failover: bool = False,
        counts_connections: bool = False,
        problem: str = "",
        cookie_scopes: tuple[int, ...] = (),
        return_addresses: tuple[str, ...] = (),
        used_return_addresses: tuple[str, ...] = (),
        forget_after_s: float = 0.0,
        service_count: int = 0,
        due_s: float = math.inf,
        readiness: Readiness = NOT_REPORTED,
        idle_times: Mapping[str, float] | None = None,
        ttl_s: float = 0.0,
    ) -> None:
        """Replaces the report. Never blocks. A balancer with `check_timeout_s` is an observer. If `disruptions`
        (from the `ServiceView`) has changed, the records are written again, because the cluster may have lost them.
        The next report must arrive by the monotonic time `due_s`. A new number of sessions waits for that report, and
        so do the `idle_times`, which are the seconds for `BackendEntry.idle_s`."""
        self._idle_times = idle_times or {}
        self._sessions = readiness.sessions
        report = self._header._replace(
            entries=entries,
            intents_digest=intents_digest,
            check_timeout_ms=math.ceil(1000 * check_timeout_s),
            check_group=check_group,
            skipped_repetitions=skipped_repetitions,
            has_failover=has_failover,
            counts_connections=counts_connections,
            cookie_scopes=cookie_scopes,
            return_addresses=return_addresses,
            used_return_addresses=used_return_addresses,
            knows_return_prefixes=bool(return_addresses),
            forget_after_ms=round(1000 * forget_after_s),
            ttl_ms=math.ceil(1000 * ttl_s),
            service_count=service_count,
            problem=problem[:_PROBLEM_CHARACTERS_MAX],
            readiness=readiness._replace(sessions=None),
        )
        if (report, disruptions, due_s) != (self._report, self._disruptions, self._due_s):
            self._due_s = due_s
            self._report = report
            self._disruptions = disruptions
            self._has_changed = True
            self._loop.wake()

    def close(self, wait_s: float, *, withdraws: bool = True, is_serving: bool = False) -> None:
        """Ends the reports. With `withdraws`, waits up to `wait_s` until the cluster knows of the exit. `is_serving`
        says that the proxy may still have users, so that drains must wait for the next process."""
        self._withdraws = withdraws
        self._is_serving = is_serving
        self._is_stopped = True
        self._loop.wake()
        if withdraws and not self.problem:
            self._finished.wait(wait_s)

    @property
    def _next_turn_s(self) -> float:
        if self._finished.is_set():
            return math.inf
        if self._is_stopped or self._connection.caller.closed:
            return 0.0
        if self._report is None:
            return math.inf
        return max(self._paused_until_s, 0.0 if self._has_changed else self._repeat_s)

    def _take_turn(self) -> _Writes:
        self._has_changed = False
        if self._is_stopped or self._connection.caller.closed or (report := self._report) is None:
            self._loop.remove(self)
            if self._withdraws and self._report is not None:
                with suppress(RocinanteError):
                    yield from self._withdraw(self._report)
            self._finished.set()
            return
        is_repetition = time.monotonic() >= self._repeat_s
        try:
            yield from self._write(report, ABSENCE_MS_MAX / 1000, is_repetition=is_repetition)
        except RocinanteError as error:
            self._record_failure(error)
        else:
            self.problem = self.denial = ""
            self.error = None
            if is_repetition or self._skipped != report.skipped_repetitions:
                self._skipped = report.skipped_repetitions
                self._repeat_s = time.monotonic() + seconds_until_report(report.instance, self._skipped)
            self._paused_until_s = time.monotonic() + constants.BACKEND_REPORT_PAUSE_S
        self.first_write.set()

    def _record_failure(self, error: RocinanteError) -> None:
        if not (self.problem or self._is_stopped):
            logger.warning("cannot report the backends of %s: %s", self._header.service, error.message)
        self.problem, self.error = error.message, error
        self.denial = describe_service_denial(self._header.service, error)
        self._written_votes = None
        self._repeat_s = 0.0
        pause_s = constants.BACKEND_RETRY_S if _is_outage(error) else constants.AFFINITY_REPORT_INTERVAL_S
        self._paused_until_s = time.monotonic() + pause_s

    def _write(self, report: BalancerReport, lifetime_s: float, *, is_repetition: bool = False) -> _Writes:
        """Votes go to every balancer without a verdict, so empty ones are repeated only before they expire."""
        votes = extract_votes(report)
        version = votes, self._disruptions
        now_s = time.monotonic()
        votes_lifetime_s = min(lifetime_s, report.absent_after_ms / 1000)
        is_due = is_repetition and (bool(votes.entries) or now_s - self._votes_written_s > votes_lifetime_s / 3)
        if (due_ms := 1000 * (self._due_s - now_s)) < report.silent_after_ms:
            report = report._replace(next_report_ms=max(1, math.ceil(due_ms)))
        report = report._replace(readiness=report.readiness._replace(sessions=self._sessions))
        report = _add_idle_times(report, self._idle_times)
        yield self._encode(StatusKind.REPORT, report, lifetime_s)
        if (is_due or version != self._written_votes) and (report.check_timeout_ms or self._records[StatusKind.VOTES]):
            self._votes_written_s = now_s
            yield self._encode(StatusKind.VOTES, votes, votes_lifetime_s)
        self._written_votes = version
        self._delete_surplus_parts(report)

    def _delete_surplus_parts(self, report: BalancerReport) -> None:
        """The measurements of a move take many parts, which would otherwise be repeated empty from then on."""
        records = self._records[StatusKind.REPORT]
        if self._has_measured and not report.readiness.move_id:
            needed = len(encode_report(self._header.service, StatusKind.REPORT, report, 0))
            if surplus := [record.original for record in records[needed:]]:
                self._flows.delete(surplus, timeout_s=constants.AFFINITY_REQUEST_TIMEOUT_S)
                del records[needed:]
        self._has_measured = bool(report.readiness.move_id)

    def _encode(self, kind: StatusKind, report: BalancerReport, lifetime_s: float) -> _Write:
        self._records[kind] = encode_report(self._header.service, kind, report, len(self._records[kind]))
        return _Write(self._records[kind], lifetime_s, is_alone=bool(self.denial))

    def _withdraw(self, report: BalancerReport) -> _Writes:
        # A gateway or director stops serving only if the service has left its file, so no restart needs a bridge.
        is_removed = self._header.kind in (CONNTRACK_AGENT, IPVS_AGENT) and not self._is_serving
        if self._is_persistent and not is_removed:
            self._written_votes = None  # they get the shorter lifetime too
            self._due_s = math.inf
            stopped_ms = int(1000 * time.time()) if self._is_serving else 0
            lifetime_ms = ABSENCE_MS_MAX if self._is_serving else RESTART_MS
            yield from self._write(_describe_stopped(report)._replace(stopped_ms=stopped_ms), lifetime_ms / 1000)
        elif flows := [record.original for records in self._records.values() for record in records]:
            self._flows.delete(flows, timeout_s=constants.CLIENT_CLOSE_TIMEOUT_S)


def _add_idle_times(report: BalancerReport, idle_times: Mapping[str, float]) -> BalancerReport:
    """Omits those of the backends in service, whose entries then stay equal from one repetition to the next."""
    idle = {
        address: entry._replace(idle_s=max(0, int(idle_s)))
        for address, idle_s in idle_times.items()
        if (entry := report.entries.get(address)) and entry.connections
    }
    return report._replace(entries={**report.entries, **idle}) if idle else report


def _describe_stopped(report: BalancerReport) -> BalancerReport:
    """Returns the report that bridges a restart. The balancer leaves its check group and takes back its failures, but
    its objections stay. A host that alone cannot reach a backend would otherwise become the majority."""
    entries = {
        address: entry._replace(vote=Vote.PASSING if entry.vote == Vote.PASSING else Vote.UNCHECKED, is_occasional=True)
        for address, entry in report.entries.items()
    }
    readiness = report.readiness._replace(state=BalancerState.STOPPED, reason="")
    return report._replace(entries=entries, check_group=0, readiness=readiness)


def _is_outage(error: RocinanteError) -> bool:
    return isinstance(error, Unavailable | OutcomeUnknown)


def _publish_all(publishers: Sequence[StatusPublisher]) -> float:
    turns = [publisher._take_turn() for publisher in publishers if publisher._next_turn_s <= time.monotonic()]
    while writes := [(turn, write) for turn in turns if (write := next(turn, None))]:
        groups: dict[object, list[tuple[_Writes, _Write]]] = {}
        for turn, write in writes:
            groups.setdefault(turn if write.is_alone else write.lifetime_s, []).append((turn, write))
        for group in groups.values():
            _put_together(publishers[0]._flows, group)
    return min(publisher._next_turn_s for publisher in publishers) - time.monotonic()


def _put_together(flows: FlowTableClient, group: Sequence[tuple[_Writes, _Write]]) -> None:
    """Repeats the writes separately after a refusal, which may affect only one of them."""
    records = [record for _, write in group for record in write.records]
    try:
        flows.put(records, ttl=group[0][1].lifetime_s, timeout_s=constants.AFFINITY_REQUEST_TIMEOUT_S)
    except RocinanteError as error:
        for turn, write in group:
            if len(group) == 1 or _is_outage(error):
                with suppress(StopIteration):
                    turn.throw(error)
            else:
                _put_together(flows, [(turn, write)])


_LOOPS: Final = SharedLoops(_publish_all, thread_name="backend-report")
