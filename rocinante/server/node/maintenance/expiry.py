"""Ends what has a deadline: flows, entries of stick tables, leases and client sessions.

The leader looks for what has expired, and proposes its end like any other command, so that all replicas drop the same.
All of this belongs to the thread `housekeeping`.
"""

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
"""Leases that one command ends."""
Propose = Callable[[Kind, bytes], Future[Outcome]]
"""Raises RocinanteError when nothing can be proposed now."""


def flow_timeouts(options: FlowOptions) -> Timeouts:
    """The object that gives flows their times, by the cluster YAML."""
    if options.timeouts is None:
        return Timeouts(None)
    return Timeouts(asdict(options.timeouts), {zone: asdict(timeouts) for zone, timeouts in options.zones})


class _Expiry:
    """Proposes one command at a time."""

    def __init__(
        self,
        state: StateMachine,
        propose: Propose,
        monotonic: Callable[[], float],
        on_end: Callable[[float], None] = lambda _seconds: None,
    ) -> None:
        """`on_end` is called after a command behind which there may be more to end, with the time that it took."""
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
    """Ends flows. Each command that is done makes room for the next one. So a mass expiry does not flood the log, and
    goes on without a second's pause between commands."""

    waits = False
    """Whether a pass through the tables has not reached their end, so that more flows may have expired."""
    _cursor = b""

    def step(self, now_ms: int) -> None:
        """Looks at a bounded part of the tables."""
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
    """Counts for how long the cluster has had a leader. Leases and client sessions end by this uptime
    (`state/leases.py`).

    The leader counts by its monotonic clock, and begins with the uptime in the state when the first entry of its own
    term is applied. While there are leases it proposes the uptime every second, and with it the leases that have
    expired. The next leader continues from the last committed proposal. So a change of leader loses the time without a
    leader and at most one second more: leases live that much longer, and none ends early.

    Only a bounded part of the time between two looks counts (UPTIME_STEP_MAX_MS), because clients cannot renew leases
    while the process stands still.
    """

    _term = 0
    """Term of the last applied entry when this node last counted."""
    _uptime_ms = _looked_at = _said_ms = 0.0

    @property
    def is_urgent(self) -> bool:
        """Whether the next look is due after UPTIME_LOOK_MS already."""
        return self._state.leases_count() > 0

    def step(self) -> None:
        """Counts, and proposes the uptime if that is due. Called while this node leads."""
        position = self._state.position  # before the clock: a lease renewed by then was renewed before `now`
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
        """Adds the time since the last look. Returns whether this is the first count in this term."""
        now = self._monotonic()
        is_new = term != self._term
        if is_new:
            self._term, self._uptime_ms = term, float(self._state.uptime_ms)
        else:
            self._uptime_ms += min((now - self._looked_at) * 1000, bounds.UPTIME_STEP_MAX_MS)
        self._looked_at = now
        return is_new


class LeaseExpiry(_Expiry):
    """Ends leases by rules 2, until all nodes are upgraded. From rules 3 on `UptimeCounter` does so."""

    def follow(self, now_ms: int) -> None:
        """Called while this node does not lead."""
        self._state.leases_due(now_ms, 0)

    def step(self, now_ms: int) -> None:
        """Waits until the state has a time from this leader, because only then it is known for how long there was no
        leader."""
        if self._is_busy or now_ms - self._state.now_ms > LEASE_PAUSE_MS or not self._state.leases_count():
            return
        if due := self._state.leases_due(now_ms, _AT_ONCE_MAX):
            self._end(Kind.LEASE_EXPIRE, encode_leases(now_ms, due))


class StickExpiry(_Expiry):
    """Ends entries of stick tables."""

    _due: Sequence[StickDue] = ()

    def look(self, now_ms: int) -> None:
        """Finds the expired entries, once in a round."""
        if not self._due and self._state.sticks_known():
            self._due = self._state.sticks_due(now_ms, limits.EXPIRE_ROWS)

    def step(self, now_ms: int) -> None:
        if self._due and not self._is_busy:
            first, *self._due = self._due
            self._end(Kind.STICK_EXPIRE, encode_expire(StickExpire(now_ms, *first)))
