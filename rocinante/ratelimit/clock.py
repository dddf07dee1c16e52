"""The time by which windows begin and end. All processes share it, independently of their hosts' clocks. It is the
cluster's time, estimated from answers of its nodes. A node reads its clock between the request and the answer, so the
estimate is wrong by at most half of that time (`error_ms`). Between two answers, the host's monotonic clock is added.

Each datacenter has its own time. All datacenters follow the one that is ahead, because its writes carry its time. So
windows of linked datacenters begin within the time that a write needs from one to the other.

PURE: clocks are injected.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from rocinante.ratelimit import bounds

_TICK_MS: Final = 1.0
"""The resolution of the time that nodes send."""
_CLEAR_US: Final = 1 << 20
"""A stamp is the time of a write in microseconds, except for an entry that was cleared shortly before. Such a stamp is
a little more than a multiple of this number, and is no time (`state/sticks/rows.py`)."""


class WindowClock:
    """The shared time of all processes (see the module). `passed_ms` is a monotonic clock. `wall_ms` is the host's wall
    clock, which is used until the cluster has answered."""

    def __init__(self, passed_ms: Callable[[], float], wall_ms: Callable[[], float]) -> None:
        self.passed_ms = passed_ms
        self._cluster_ms = wall_ms() - passed_ms()
        """The cluster's time minus that of `passed_ms`."""
        self._error_ms = math.inf
        self._answered_ms = 0.0
        self._heard_ms = (-math.inf, -math.inf)
        """The greatest time of another datacenter minus that of `passed_ms`: in the previous period, and in the present
        one."""
        self._period_ms = passed_ms()
        self._offset_ms = self._cluster_ms

    def now_ms(self) -> int:
        """Returns the shared time as unix time in ms."""
        return int(self.passed_ms() + self._offset_ms)

    @property
    def error_ms(self) -> float:
        """Returns the greatest possible error of the estimated cluster time. It is infinite before the first answer."""
        return self._error_now(self.passed_ms())

    def answered(self, cluster_ms: int, asked_ms: float, answered_ms: float) -> None:
        """Adopts the time `cluster_ms` of a node, which it read between the times `asked_ms` and `answered_ms` of
        `passed_ms`. 0: the node did not send its time."""
        if not cluster_ms:
            return
        self._begin_period(answered_ms)
        error_ms = (answered_ms - asked_ms) / 2 + _TICK_MS
        found_ms = cluster_ms + _TICK_MS / 2 - (asked_ms + answered_ms) / 2
        known_ms = self._error_now(answered_ms)
        has_moved = abs(found_ms - self._cluster_ms) > error_ms + known_ms  # the cluster's time has changed
        if error_ms <= known_ms or has_moved:
            self._cluster_ms, self._error_ms, self._answered_ms = found_ms, error_ms, answered_ms
        self._set()

    def heard(self, stamp: int) -> None:
        """Adopts the time of another datacenter from the stamp of one of its writes, if it is ahead."""
        if stamp % _CLEAR_US < _CLEAR_US // 8:
            return
        now_ms = self.passed_ms()
        heard_ms = stamp / 1000 - now_ms
        self._begin_period(now_ms)
        if heard_ms <= self._cluster_ms + bounds.AHEAD_MS_MAX:
            self._heard_ms = self._heard_ms[0], max(self._heard_ms[1], heard_ms)
        self._set()

    def _begin_period(self, now_ms: float) -> None:
        """Begins a new period when the present one has ended."""
        if now_ms - self._period_ms > bounds.AHEAD_PERIOD_MS:
            self._heard_ms, self._period_ms = (self._heard_ms[1], -math.inf), now_ms

    def _set(self) -> None:
        heard_ms = max(self._heard_ms)
        is_clock = heard_ms <= self._cluster_ms + bounds.AHEAD_MS_MAX
        self._offset_ms = max(self._cluster_ms, heard_ms) if is_clock else self._cluster_ms

    def _error_now(self, now_ms: float) -> float:
        return self._error_ms + (now_ms - self._answered_ms) * bounds.DRIFT_PER_MILLE / 1000
