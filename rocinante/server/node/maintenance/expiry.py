"""Expires flows, stick table entries, leases and client sessions.

The leader finds expired items and proposes their removal like any other command, so that all replicas remove the same
items. Everything in this module runs on the `housekeeping` thread."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import asdict
from typing import Final

from rocinante import limits
from rocinante.config import FlowOptions
from rocinante.flows.timeouts import TimeoutTable
from rocinante.server.interfaces import ProposalOutcome
from rocinante.server.node import constants
from rocinante.state.command import CommandKind
from rocinante.state.leases import UptimeProposal, encode_uptime
from rocinante.state.machine import StateMachine
from rocinante.state.stick_tables.commands import StickTableExpire, encode_stick_expire
from rocinante.state.stick_tables.store import ExpiredRowRange
from rocinante.tables.flow_commands import encode_expire as encode_expire_flows

_LEASES_PER_COMMAND_MAX: Final = 2_000
"""Maximum number of leases that one command expires."""
ProposeCallback = Callable[[CommandKind, bytes], Future[ProposalOutcome]]
"""Callback that proposes a command. Raises `RocinanteError` if nothing can be proposed at the moment."""


def build_flow_timeouts(options: FlowOptions) -> TimeoutTable:
    """Builds the rules that assign timestamps and deadlines to flows, from the cluster configuration."""
    if options.timeouts is None:
        return TimeoutTable(None)
    return TimeoutTable(asdict(options.timeouts), {zone: asdict(timeouts) for zone, timeouts in options.zones})


class _ExpiryTask:
    """Base class for expiry tasks. Keeps at most one proposed command in flight."""

    def __init__(
        self,
        state: StateMachine,
        propose: ProposeCallback,
        monotonic: Callable[[], float],
        on_command_done: Callable[[float], None] = lambda _seconds: None,
    ) -> None:
        """Creates the expiry task. `on_command_done` is called with the command's duration after each command that may
        leave more items to expire."""
        self._state = state
        self._propose = propose
        self._monotonic = monotonic
        self._on_command_done = on_command_done
        self._in_flight: Future[ProposalOutcome] | None = None
        self.command_count = 0

    @property
    def _has_command_in_flight(self) -> bool:
        return self._in_flight is not None and not self._in_flight.done()

    def _propose_expiry(self, kind: CommandKind, body: bytes) -> None:
        started_at = self._monotonic()
        self._in_flight = self._propose(kind, body)
        self.command_count += 1
        self._in_flight.add_done_callback(lambda _: self._on_command_done(self._monotonic() - started_at))


class FlowExpiry(_ExpiryTask):
    """Expires flows. Each command is proposed when the previous one completes, so a mass expiry neither floods the log
    nor waits a second between commands."""

    is_scan_incomplete = False
    """Whether a scan of the flow tables is incomplete, so that more expired flows may remain."""
    _cursor = b""

    def expire_next_flows(self, now_ms: int) -> None:
        """Scans a bounded part of the flow tables and proposes the removal of expired flows."""
        rows_scanned, self.is_scan_incomplete = 0, True
        while rows_scanned < constants.EXPIRE_SCAN_ROWS:
            if self._has_command_in_flight:
                return
            page = self._state.scan_expired_flows(now_ms, self._cursor, rows_max=limits.EXPIRE_ROWS)
            self._cursor = page.cursor
            if page.rows is None:
                break
            rows_scanned += page.rows.stop - page.rows.first
            if page.flow_count:
                origin_now_ms = self._state.origin_now_ms(page.rows.origin, now_ms)
                has_pending_links = self._state.links.has_pending_links
                body = encode_expire_flows(origin_now_ms, page.rows, has_pending_links=has_pending_links)
                self._propose_expiry(CommandKind.FLOW_EXPIRE, body)
            if not page.cursor:
                break
        self.is_scan_incomplete = False


class ClusterUptimeCounter(_ExpiryTask):
    """Counts how long the cluster has had a leader. Leases and client sessions expire by this uptime (see
    `state/leases.py`).

    The leader counts with its monotonic clock, starting from the uptime in the state when the first entry of its own
    term is applied. While leases exist, it proposes the uptime every second, together with the expired leases. The next
    leader continues from the last committed proposal. A leader change therefore loses the time without a leader plus at
    most one second: leases live that much longer, and none expires early.

    At most `UPTIME_STEP_MAX_MS` of the time between two checks is counted, because clients cannot renew leases while
    the process is paused."""

    _term = 0
    """Term of the last applied entry at the previous uptime update."""
    _uptime_ms = _last_check_at = _proposed_uptime_ms = 0.0

    @property
    def needs_frequent_checks(self) -> bool:
        """Whether leases exist, in which case the next check is due after only `UPTIME_POLL_MS`."""
        return self._state.leases_count() > 0

    def advance_and_propose(self) -> None:
        """Advances the uptime and proposes it if a proposal is due. Call it only on the leader."""
        # Read before the clock, so that every renewal up to this position precedes `now`.
        position = self._state.position
        is_new_term = self._advance_uptime(position.term)
        if self._has_command_in_flight:
            return
        lease_count = self._state.leases_count()
        expired = self._state.find_expired_leases(int(self._uptime_ms), _LEASES_PER_COMMAND_MAX) if lease_count else []
        interval_ms = constants.UPTIME_INTERVAL_MS if lease_count else constants.CLOCK_INTERVAL_MS
        is_proposal_due = is_new_term or self._uptime_ms - self._proposed_uptime_ms >= interval_ms
        if not (
            expired
            or self._state.count_pending_renewals()
            or (is_proposal_due and (lease_count or self._state.sessions_count()))
        ):
            return
        uptime = UptimeProposal(position.term, position.index, int(self._uptime_ms))
        if expired:
            self._propose_expiry(CommandKind.UPTIME, encode_uptime(uptime, expired))
        else:
            self._in_flight = self._propose(CommandKind.UPTIME, encode_uptime(uptime, ()))
        self._proposed_uptime_ms = self._uptime_ms

    def _advance_uptime(self, term: int) -> bool:
        """Adds the time since the previous check to the uptime. Returns whether this is the first update in `term`."""
        now = self._monotonic()
        is_new_term = term != self._term
        if is_new_term:
            self._term, self._uptime_ms = term, float(self._state.uptime_ms)
        else:
            self._uptime_ms += min((now - self._last_check_at) * 1000, constants.UPTIME_STEP_MAX_MS)
        self._last_check_at = now
        return is_new_term


class StickTableExpiry(_ExpiryTask):
    """Expires stick table entries."""

    _expired: Sequence[ExpiredRowRange] = ()

    def find_expired(self, now_ms: int) -> None:
        """Finds the expired stick table entries. Call it once per housekeeping round."""
        if not self._expired and self._state.has_stick_tables():
            self._expired = self._state.find_expired_stick_ranges(now_ms, limits.EXPIRE_ROWS)

    def expire_next_entries(self, now_ms: int) -> None:
        if self._expired and not self._has_command_in_flight:
            rows, *self._expired = self._expired
            command = StickTableExpire(now_ms, rows.definition, rows.source, rows.first, rows.stop)
            self._propose_expiry(CommandKind.STICK_EXPIRE, encode_stick_expire(command))
