"""Raft's clock. It counts the core's ticks, and wakes the driver only for ticks that matter.

The core says how many of its next ticks are *quiet*, which means that they change nothing. The driver sleeps through
them. Its next turn counts them *before* it takes the messages that arrived meanwhile, because a leader that is heard
now was not heard some ticks ago.
"""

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
"""The driver takes a turn at least this often, because others check whether it still does."""


class Ticker:
    """The ticks of one driver. Only the driver uses it, on its thread."""

    def __init__(self, core: Raft, tick_s: float, clock: Callable[[], float]) -> None:
        self._core = core
        self._tick_s = tick_s
        self.clock = clock
        """Returns seconds."""
        self.next_tick = clock() + tick_s
        self.skipped = 0
        self._quiet = 0
        """The number of quiet ticks from `next_tick` on."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._turn: Callable[[], None]
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0

    def start(self, loop: asyncio.AbstractEventLoop, turn: Callable[[], None]) -> None:
        """Begins to call `turn` whenever a tick is due."""
        self._loop, self._turn = loop, turn
        self.next_tick = self.clock() + self._tick_s
        self._set_timer()

    def stop(self) -> None:
        self._loop = None
        if self._timer is not None:
            self._timer.cancel()

    def count_quiet(self, now: float) -> None:
        """Counts the quiet ticks that have passed."""
        if not self._quiet:
            return
        passed = min(self._quiet, self._passed(now))
        self._quiet = 0
        self.next_tick += passed * self._tick_s
        self._core.rest(passed)

    def count(self, now: float) -> bool:
        """Counts all ticks that are due, but only a limited number after the process stood still (SIGSTOP, a suspended
        host). Returns whether there were any."""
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
        """Called at the end of a turn. `is_idle` says whether only the core waits for a tick."""
        self._quiet = min(self._core.quiet_ticks, int(_QUIET_S_MAX / self._tick_s)) if is_idle else 0
        if self._timer is None or self._timer_due > self.next_tick:  # otherwise the timer comes early enough
            self._set_timer()

    @property
    def _due(self) -> float:
        return self.next_tick + self._quiet * self._tick_s

    def _set_timer(self) -> None:
        due = self._due
        if self._loop is None or (self._timer is not None and self._timer_due <= due):
            return  # the timer will check again
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        # The loop counts whole milliseconds, and would wake the driver too early without one more.
        delay_s = max(0, ceil((due - self.clock()) * 1000)) / 1000 + 0.001
        self._timer = self._loop.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self.clock() < self._due:  # messages have postponed the tick
            self._set_timer()
        else:
            self._turn()


def core_options(config: ClusterConfig) -> RaftOptions:
    """The core's options."""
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
