"""The tick source for the Raft core. It wakes the driver only for ticks that have an effect.

The core reports how many of its upcoming ticks are idle, and the driver sleeps through them. The next iteration counts
these ticks before it processes the messages that arrived during the sleep. Otherwise the ticks would be counted as time
since the latest leader contact."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import ceil
from typing import Final

from rocinante.config import ClusterConfig
from rocinante.raft.core import Raft
from rocinante.raft.options import RaftOptions, RotationMode
from rocinante.server.node import bounds

_QUIET_S_MAX: Final = 0.5
"""The maximum time between driver iterations. Liveness checks rely on the driver running at least this often."""


class Ticker:
    """Converts elapsed time into Raft ticks and schedules the driver's wakeups. Used only on the driver's thread."""

    def __init__(self, core: Raft, tick_s: float, clock: Callable[[], float]) -> None:
        self._core = core
        self._tick_s = tick_s
        self.clock = clock
        """Returns the current time in seconds."""
        self.next_tick = clock() + tick_s
        self.skipped = 0
        self._quiet = 0
        """The number of idle ticks, starting at `next_tick_at`."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._turn: Callable[[], None]
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0

    def start(self, loop: asyncio.AbstractEventLoop, turn: Callable[[], None]) -> None:
        """Starts calling `run_iteration` whenever a tick is due."""
        self._loop, self._turn = loop, turn
        self.next_tick = self.clock() + self._tick_s
        self._set_timer()

    def stop(self) -> None:
        self._loop = None
        if self._timer is not None:
            self._timer.cancel()

    def count_quiet(self, now: float) -> None:
        """Advances the core by the idle ticks that have elapsed."""
        if not self._quiet:
            return
        passed = min(self._quiet, self._passed(now))
        self._quiet = 0
        self.next_tick += passed * self._tick_s
        self._core.rest(passed)

    def count(self, now: float) -> bool:
        """Runs all ticks that are due, and returns whether there were any.

        The number of ticks is capped after a pause of the process, such as SIGSTOP or a host suspend."""
        if now < self.next_tick:
            return False
        due = self._passed(now)
        if due > bounds.DRIVER_TICKS_MAX:
            self.skipped += due - bounds.DRIVER_TICKS_MAX
            due = bounds.DRIVER_TICKS_MAX
            self.next_tick = now + self._tick_s
        else:
            self.next_tick += due * self._tick_s
        for _ in range(due):
            self._core.tick()
        return True

    def _passed(self, now: float) -> int:
        return int((now - self.next_tick) / self._tick_s) + 1 if now >= self.next_tick else 0

    def sleep(self, *, is_idle: bool) -> None:
        """Schedules the driver's next wakeup at the end of an iteration. If `is_idle` is true, the driver has no other
        pending work and sleeps through idle ticks."""
        self._quiet = min(self._core.quiet_ticks, int(_QUIET_S_MAX / self._tick_s)) if is_idle else 0
        if self._timer is None or self._timer_due > self.next_tick:  # otherwise the existing timer fires early enough
            self._set_timer()

    @property
    def _due(self) -> float:
        return self.next_tick + self._quiet * self._tick_s

    def _set_timer(self) -> None:
        due = self._due
        if self._loop is None or (self._timer is not None and self._timer_due <= due):
            return  # the existing timer fires first and reschedules itself
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        # The event loop has millisecond resolution, so add one millisecond to avoid waking the driver too early.
        delay_s = max(0, ceil((due - self.clock()) * 1000)) / 1000 + 0.001
        self._timer = self._loop.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self.clock() < self._due:  # incoming messages have postponed the wakeup
            self._set_timer()
        else:
            self._turn()


def core_options(config: ClusterConfig) -> RaftOptions:
    """Builds the options of the Raft core from the cluster configuration."""
    timers, rotation = config.timers, config.rotation

    def ticks(milliseconds: int) -> int:
        return max(1, round(milliseconds / timers.tick_ms))

    return RaftOptions(
        election_ticks=ticks(timers.election_ms),
        heartbeat_ticks=ticks(timers.heartbeat_ms),
        lazy_commit=True,
        max_late_bytes=bounds.LATE_BYTES_MAX,
        frugal_reads=True,
        spare_heartbeats=timers.election_ms >= bounds.SPARING_HEARTBEATS * timers.heartbeat_ms,
        rotation=RotationMode(rotation.mode),
        rotation_min_ticks=ticks(rotation.min_seconds * 1000),
        rotation_max_ticks=ticks(rotation.max_seconds * 1000),
        rotation_margin_ticks=ticks(max(timers.election_ms // 4, timers.heartbeat_ms)),
    )
