"""Shared clock that aligns rate limit windows across processes, independently of their host clocks.

The clock estimates the cluster's time from node responses. A node reads its clock between the request and the response,
so the error is at most half the round-trip time (`error_ms`). Between responses, the estimate advances with the host's
monotonic clock.

Each datacenter has its own time. Writes carry their datacenter's time, and all datacenters follow the one that is
furthest ahead. The windows of linked datacenters therefore start within one replication delay of each other.

Performs no I/O: the clocks are injected."""

import math
from collections.abc import Callable
from typing import Final

from rocinante.ratelimit import constants

_RESOLUTION_MS: Final = 1.0
"""Resolution of the timestamps that nodes send."""
_CLEAR_STAMP_ALIGNMENT_US: Final = 1 << 20
"""Alignment of the stamps that are not timestamps. A stamp is normally the write time in microseconds, but a recently
cleared entry gets a stamp slightly above a multiple of this value (`state/stick_tables/rows.py`)."""


class WindowClock:
    """Estimates the cluster time that all processes use for rate limit windows.

    `monotonic_ms` is a monotonic clock. `wall_ms` is the host's wall clock, which is used until the cluster first
    responds."""

    def __init__(self, monotonic_ms: Callable[[], float], wall_ms: Callable[[], float]) -> None:
        self.monotonic_ms = monotonic_ms
        self._cluster_offset_ms = wall_ms() - monotonic_ms()
        """Estimated cluster time minus the monotonic clock."""
        self._error_ms = math.inf
        self._last_sample_ms = 0.0
        self._remote_offsets_ms = (-math.inf, -math.inf)
        """Largest offset of another datacenter's time from the monotonic clock, in the previous and in the current
        period."""
        self._period_start_ms = monotonic_ms()
        self._offset_ms = self._cluster_offset_ms

    def now_ms(self) -> int:
        """Returns the shared time as Unix time in milliseconds."""
        return int(self.monotonic_ms() + self._offset_ms)

    @property
    def error_ms(self) -> float:
        """Upper bound on the error of the estimated cluster time. Infinite before the first response."""
        return self._compute_error_ms(self.monotonic_ms())

    def observe_cluster_time(self, cluster_ms: int, sent_ms: float, received_ms: float) -> None:
        """Updates the estimate from a node's time `cluster_ms`, which it read between the monotonic times `sent_ms` and
        `received_ms`. A `cluster_ms` of 0 means that the node did not report its time."""
        if not cluster_ms:
            return
        self._rotate_observation_period(received_ms)
        error_ms = (received_ms - sent_ms) / 2 + _RESOLUTION_MS
        sample_offset_ms = cluster_ms + _RESOLUTION_MS / 2 - (sent_ms + received_ms) / 2
        current_error_ms = self._compute_error_ms(received_ms)
        # The cluster's clock was stepped.
        has_stepped = abs(sample_offset_ms - self._cluster_offset_ms) > error_ms + current_error_ms
        if error_ms <= current_error_ms or has_stepped:
            self._cluster_offset_ms = sample_offset_ms
            self._error_ms = error_ms
            self._last_sample_ms = received_ms
        self._update_clock_offset()

    def observe_remote_timestamp(self, stamp: int) -> None:
        """Adopts another datacenter's time, taken from the timestamp of one of its writes, if it is ahead."""
        if stamp % _CLEAR_STAMP_ALIGNMENT_US < _CLEAR_STAMP_ALIGNMENT_US // 8:
            return
        now_ms = self.monotonic_ms()
        remote_offset_ms = stamp / 1000 - now_ms
        self._rotate_observation_period(now_ms)
        if remote_offset_ms <= self._cluster_offset_ms + constants.REMOTE_CLOCK_AHEAD_MS_MAX:
            self._remote_offsets_ms = self._remote_offsets_ms[0], max(self._remote_offsets_ms[1], remote_offset_ms)
        self._update_clock_offset()

    def _rotate_observation_period(self, now_ms: float) -> None:
        """Starts a new observation period for remote clocks if the current one has ended."""
        if now_ms - self._period_start_ms > constants.REMOTE_CLOCK_PERIOD_MS:
            self._remote_offsets_ms, self._period_start_ms = (self._remote_offsets_ms[1], -math.inf), now_ms

    def _update_clock_offset(self) -> None:
        remote_offset_ms = max(self._remote_offsets_ms)
        is_plausible = remote_offset_ms <= self._cluster_offset_ms + constants.REMOTE_CLOCK_AHEAD_MS_MAX
        self._offset_ms = max(self._cluster_offset_ms, remote_offset_ms) if is_plausible else self._cluster_offset_ms

    def _compute_error_ms(self, now_ms: float) -> float:
        return self._error_ms + (now_ms - self._last_sample_ms) * constants.DRIFT_PER_MILLE / 1000
