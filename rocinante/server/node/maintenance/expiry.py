"""Expires flows, stick table entries, leases and client sessions.

The leader finds expired items and proposes their removal like any other command, so that all replicas remove the same
items. Everything in this module runs on the `housekeeping` thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import asdict
from typing import Final

from rocinante import limits
from rocinante.config import FlowOptions
from rocinante.flows.timeouts import Timeouts
from rocinante.server.interfaces import Outcome
from rocinante.server.node import bounds
from rocinante.state.bounds import LEASE_PAUSE_MS
from rocinante.state.command import Kind
from rocinante.state.leases import Uptime, encode_leases, encode_uptime
from rocinante.state.machine import StateMachine
from rocinante.state.sticks.commands import StickExpire, encode_expire
from rocinante.state.sticks.tables import StickDue
from rocinante.tables.flow_commands import encode_expire as encode_expire_flows

_AT_ONCE_MAX: Final = 2_000
"""Maximum number of leases that one command expires."""
Propose = Callable[[Kind, bytes], Future[Outcome]]
"""Callback that proposes a command. Raises `RocinanteError` if nothing can be proposed at the moment."""


def flow_timeouts(options: FlowOptions) -> Timeouts:
    """Builds the `Timeouts` that assign timestamps and deadlines to flows, from the cluster configuration."""
    if options.timeouts is None:
        return Timeouts(None)
    return Timeouts(asdict(options.timeouts), {zone: asdict(timeouts) for zone, timeouts in options.zones})


class _Expiry:
    """Base class for expiry tasks. Keeps at most one proposed command in flight."""

    def __init__(
        self,
        state: StateMachine,
        propose: Propose,
        monotonic: Callable[[], float],
        on_end: Callable[[float], None] = lambda _seconds: None,
    ) -> None:
        """Creates the expiry task. `on_command_done` is called with the command's duration after each command that may
        leave more items to expire."""
        self._state = state
        self._propose = propose
        self._monotonic = monotonic
        self._on_end = on_end
        self._under_way: Future[Outcome] | None = None
        self.commands = 0

    @property
    def _is_busy(self) -> bool:
        return self._under_way is not None and not self._under_way.done()

    def _end(self, kind: Kind, body: bytes) -> None:
        began = self._monotonic()
        self._under_way = self._propose(kind, body)
        self.commands += 1
        self._under_way.add_done_callback(lambda _: self._on_end(self._monotonic() - began))


class FlowExpiry(_Expiry):
    """Expires flows. Each command is proposed when the previous one completes, so a mass expiry neither floods the log
    nor waits a second between commands."""

    waits = False
    """Whether a scan of the flow tables is incomplete, so that more expired flows may remain."""
    _cursor = b""

    def step(self, now_ms: int) -> None:
        """Scans a bounded part of the flow tables and proposes the removal of expired flows."""
        looked_at, self.waits = 0, True
        while looked_at < bounds.EXPIRE_SCAN_ROWS:
            if self._is_busy:
                return
            page = self._state.flows_due(now_ms, self._cursor, rows_max=limits.EXPIRE_ROWS)
            self._cursor = page.cursor
            if page.rows is None:
                break
            looked_at += page.rows.stop - page.rows.first
            if page.due:
                ends_ms = self._state.origin_now_ms(page.rows.origin, now_ms)
                self._end(Kind.FLOW_EXPIRE, encode_expire_flows(ends_ms, page.rows))
            if not page.cursor:
                break
        self.waits = False


class UptimeCounter(_Expiry):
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
    _uptime_ms = _looked_at = _said_ms = 0.0

    @property
    def is_urgent(self) -> bool:
        """Whether leases exist, in which case the next check is due after only `UPTIME_POLL_MS`."""
        return self._state.leases_count() > 0

    def step(self) -> None:
        """Advances the uptime and proposes it if a proposal is due. Call it only on the leader."""
        position = self._state.position  # read before the clock, so that every renewal up to this position precedes `now`
        is_new = self._count(position.term)
        if self._is_busy:
            return
        leases = self._state.leases_count()
        due = self._state.leases_due(int(self._uptime_ms), _AT_ONCE_MAX) if leases else []
        interval_ms = bounds.UPTIME_INTERVAL_MS if leases else bounds.CLOCK_INTERVAL_MS
        is_time = is_new or self._uptime_ms - self._said_ms >= interval_ms
        if not (due or self._state.leases_renewed() or (is_time and (leases or self._state.sessions_count()))):
            return
        said = Uptime(position.term, position.index, int(self._uptime_ms))
        if due:
            self._end(Kind.UPTIME, encode_uptime(said, due))
        else:
            self._under_way = self._propose(Kind.UPTIME, encode_uptime(said, ()))
        self._said_ms = self._uptime_ms

    def _count(self, term: int) -> bool:
        """Adds the time since the previous check to the uptime. Returns whether this is the first update in `term`."""
        now = self._monotonic()
        is_new = term != self._term
        if is_new:
            self._term, self._uptime_ms = term, float(self._state.uptime_ms)
        else:
            self._uptime_ms += min((now - self._looked_at) * 1000, bounds.UPTIME_STEP_MAX_MS)
        self._looked_at = now
        return is_new


class LeaseExpiry(_Expiry):
    """Expires leases at cluster version 2, until all nodes are upgraded. From version 3 on, `UptimeCounter` does
    this."""

    def follow(self, now_ms: int) -> None:
        """Updates the state's lease deadline tracking without expiring any lease. Call it while this node is not the
        leader."""
        self._state.leases_due(now_ms, 0)

    def step(self, now_ms: int) -> None:
        """Proposes the removal of expired leases. Does nothing until the state contains a time from this leader,
        because only then is the length of the leaderless period known."""
        if self._is_busy or now_ms - self._state.now_ms > LEASE_PAUSE_MS or not self._state.leases_count():
            return
        if due := self._state.leases_due(now_ms, _AT_ONCE_MAX):
            self._end(Kind.LEASE_EXPIRE, encode_leases(now_ms, due))


class StickExpiry(_Expiry):
    """Expires stick table entries."""

    _due: Sequence[StickDue] = ()

    def look(self, now_ms: int) -> None:
        """Finds the expired stick table entries. Call it once per housekeeping round."""
        if not self._due and self._state.sticks_known():
            self._due = self._state.sticks_due(now_ms, limits.EXPIRE_ROWS)

    def step(self, now_ms: int) -> None:
        if self._due and not self._is_busy:
            first, *self._due = self._due
            self._end(Kind.STICK_EXPIRE, encode_expire(StickExpire(now_ms, *first)))
