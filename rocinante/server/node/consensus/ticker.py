"""The tick source for the Raft core. It wakes the driver only for ticks that have an effect.

The core reports how many of its upcoming ticks are idle, and the driver sleeps through them. The next iteration counts
these ticks before it processes the messages that arrived during the sleep. Otherwise the ticks would be counted as time
since the latest leader contact."""

import asyncio
from collections.abc import Callable
from math import ceil
from typing import Final

from rocinante.config import ClusterConfig
from rocinante.raft.core import Raft
from rocinante.raft.options import LeaderRotationPolicy, RaftOptions
from rocinante.server.node import constants

_IDLE_SLEEP_S_MAX: Final = 0.5
"""The maximum time between driver iterations. Liveness checks rely on the driver running at least this often."""


class RaftTicker:
    """Converts elapsed time into Raft ticks and schedules the driver's wakeups. Used only on the driver's thread."""

    def __init__(self, core: Raft, tick_s: float, clock: Callable[[], float], is_idle: Callable[[], bool]) -> None:
        """Creates the ticker. `is_idle` returns whether the driver has no work other than ticks."""
        self._is_idle = is_idle
        self._core = core
        self._tick_s = tick_s
        self.clock = clock
        """Returns the current time in seconds."""
        self.next_tick_at = clock() + tick_s
        self.skipped_ticks = 0
        self._idle_ticks = 0
        """The number of idle ticks, starting at `next_tick_at`."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._run_iteration: Callable[[], None]
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = 0.0

    def start(self, loop: asyncio.AbstractEventLoop, run_iteration: Callable[[], None]) -> None:
        """Starts calling `run_iteration` whenever a tick is due."""
        self._loop, self._run_iteration = loop, run_iteration
        self.next_tick_at = self.clock() + self._tick_s
        self._set_timer()

    def stop(self) -> None:
        self._loop = None
        if self._timer is not None:
            self._timer.cancel()

    def apply_elapsed_idle_ticks(self, now: float) -> None:
        """Advances Raft's logical clock by the elapsed ticks in which no timer was due."""
        if not self._idle_ticks:
            return
        elapsed_ticks = min(self._idle_ticks, self._elapsed_ticks(now))
        self._idle_ticks = 0
        self.next_tick_at += elapsed_ticks * self._tick_s
        self._core.advance_idle_ticks(elapsed_ticks)

    def run_due_ticks(self, now: float) -> bool:
        """Runs all ticks that are due, and returns whether there were any.

        The number of ticks is capped after a pause of the process, such as SIGSTOP or a host suspend."""
        if now < self.next_tick_at:
            return False
        due_ticks = self._elapsed_ticks(now)
        if due_ticks > constants.DRIVER_TICKS_MAX:
            self.skipped_ticks += due_ticks - constants.DRIVER_TICKS_MAX
            due_ticks = constants.DRIVER_TICKS_MAX
            self.next_tick_at = now + self._tick_s
        else:
            self.next_tick_at += due_ticks * self._tick_s
        for _ in range(due_ticks):
            self._core.tick()
        return True

    def _elapsed_ticks(self, now: float) -> int:
        return int((now - self.next_tick_at) / self._tick_s) + 1 if now >= self.next_tick_at else 0

    def schedule_wakeup(self) -> None:
        """Schedules the driver's next wakeup at the end of an iteration. On a busy node the timer is already set for
        the next tick, and only then decides whether to sleep longer."""
        if self._timer is None or self._timer_deadline > self.next_tick_at:
            self._count_idle_ticks()
            self._set_timer()

    def _count_idle_ticks(self) -> None:
        self._idle_ticks = min(self._core.idle_ticks, int(_IDLE_SLEEP_S_MAX / self._tick_s)) if self._is_idle() else 0

    @property
    def _next_wakeup_time(self) -> float:
        return self.next_tick_at + self._idle_ticks * self._tick_s

    def _set_timer(self) -> None:
        deadline = self._next_wakeup_time
        if self._loop is None or (self._timer is not None and self._timer_deadline <= deadline):
            return  # the existing timer fires first and reschedules itself
        if self._timer is not None:
            self._timer.cancel()
        self._timer_deadline = deadline
        # The event loop has millisecond resolution, so add one millisecond to avoid waking the driver too early.
        delay_s = max(0, ceil((deadline - self.clock()) * 1000)) / 1000 + 0.001
        self._timer = self._loop.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._idle_ticks:
            self._count_idle_ticks()
        if self.clock() < self._next_wakeup_time:  # incoming messages have postponed the wakeup
            self._set_timer()
        else:
            self._run_iteration()


def build_raft_options(config: ClusterConfig) -> RaftOptions:
    """Builds the options of the Raft core from the cluster configuration."""
    timers, rotation = config.timers, config.rotation

    def to_ticks(milliseconds: int) -> int:
        return max(1, round(milliseconds / timers.tick_ms))

    return RaftOptions(
        election_ticks=to_ticks(timers.election_ms),
        heartbeat_ticks=to_ticks(timers.heartbeat_ms),
        lazy_commit=True,
        max_late_bytes=constants.DEFERRED_APPEND_BYTES_MAX,
        frugal_reads=True,
        spare_heartbeats=timers.election_ms >= constants.HEARTBEAT_SKIP_THRESHOLD * timers.heartbeat_ms,
        rotation=LeaderRotationPolicy(rotation.mode),
        rotation_min_ticks=to_ticks(rotation.min_seconds * 1000),
        rotation_max_ticks=to_ticks(rotation.max_seconds * 1000),
        rotation_margin_ticks=to_ticks(max(timers.election_ms // 4, timers.heartbeat_ms)),
    )
