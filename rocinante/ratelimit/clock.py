"""Shared clock that aligns rate limit windows across processes, independently of their host clocks.

The clock estimates the cluster's time from node responses. A node reads its clock between the request and the response,
so the error is at most half the round-trip time (`error_ms`). Between responses, the estimate advances with the host's
monotonic clock.

Each datacenter has its own time. Writes carry their datacenter's time, and all datacenters follow the one that is
furthest ahead. The windows of linked datacenters therefore start within one replication delay of each other.

Performs no I/O: the clocks are injected."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from rocinante.ratelimit import bounds

_TICK_MS: Final = 1.0
"""Resolution of the timestamps that nodes send."""
_CLEAR_US: Final = 1 << 20
"""Alignment of the stamps that are not timestamps. A stamp is normally the write time in microseconds, but a recently
cleared entry gets a stamp slightly above a multiple of this value (`state/sticks/rows.py`)."""


class WindowClock:
    """Estimates the cluster time that all processes use for rate limit windows.

    `monotonic_ms` is a monotonic clock. `wall_ms` is the host's wall clock, which is used until the cluster first
    responds."""

    def __init__(self, passed_ms: Callable[[], float], wall_ms: Callable[[], float]) -> None:
        self.passed_ms = passed_ms
        self._cluster_ms = wall_ms() - passed_ms()
        """Estimated cluster time minus the monotonic clock."""
        self._error_ms = math.inf
        self._answered_ms = 0.0
        self._heard_ms = (-math.inf, -math.inf)
        """Largest offset of another datacenter's time from the monotonic clock, in the previous and in the current
        period."""
        self._period_ms = passed_ms()
        self._offset_ms = self._cluster_ms

    def now_ms(self) -> int:
        """Returns the shared time as Unix time in milliseconds."""
        return int(self.passed_ms() + self._offset_ms)

    @property
    def error_ms(self) -> float:
        """Upper bound on the error of the estimated cluster time. Infinite before the first response."""
        return self._error_now(self.passed_ms())

    def answered(self, cluster_ms: int, asked_ms: float, answered_ms: float) -> None:
        """Updates the estimate from a node's time `cluster_ms`, which it read between the monotonic times `sent_ms` and
        `received_ms`. A `cluster_ms` of 0 means that the node did not report its time."""
        if not cluster_ms:
            return
        self._begin_period(answered_ms)
        error_ms = (answered_ms - asked_ms) / 2 + _TICK_MS
        found_ms = cluster_ms + _TICK_MS / 2 - (asked_ms + answered_ms) / 2
        known_ms = self._error_now(answered_ms)
        has_moved = abs(found_ms - self._cluster_ms) > error_ms + known_ms  # the cluster's clock was stepped
        if error_ms <= known_ms or has_moved:
            self._cluster_ms, self._error_ms, self._answered_ms = found_ms, error_ms, answered_ms
        self._set()

    def heard(self, stamp: int) -> None:
        """Adopts another datacenter's time, taken from the stamp of one of its writes, if it is ahead."""
        if stamp % _CLEAR_US < _CLEAR_US // 8:
            return
        now_ms = self.passed_ms()
        heard_ms = stamp / 1000 - now_ms
        self._begin_period(now_ms)
        if heard_ms <= self._cluster_ms + bounds.AHEAD_MS_MAX:
            self._heard_ms = self._heard_ms[0], max(self._heard_ms[1], heard_ms)
        self._set()

    def _begin_period(self, now_ms: float) -> None:
        """Starts a new observation period for remote clocks if the current one has ended."""
        if now_ms - self._period_ms > bounds.AHEAD_PERIOD_MS:
            self._heard_ms, self._period_ms = (self._heard_ms[1], -math.inf), now_ms

    def _set(self) -> None:
        heard_ms = max(self._heard_ms)
        is_clock = heard_ms <= self._cluster_ms + bounds.AHEAD_MS_MAX
        self._offset_ms = max(self._cluster_ms, heard_ms) if is_clock else self._cluster_ms

    def _error_now(self, now_ms: float) -> float:
        return self._error_ms + (now_ms - self._answered_ms) * bounds.DRIFT_PER_MILLE / 1000
