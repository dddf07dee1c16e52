"""Clocks for packet and record timestamps that tolerate steps of the host's wall clock while connections are open.

- A live capture uses the wall clock at startup plus the time elapsed since, including time in suspend
  (`HostClock.now_ms`).
- A capture file has only its packet timestamps (`PacketClock`). If they jump backward, the clock continues from the
  latest one.
- Record deadlines use the cluster time (`HostClock.cluster_ms`), which nodes include in every lookup response. If they
  do not, the host's clock is used, ignoring backward steps, which would make flows expire immediately.

Performs no I/O, except that the default time sources read the system clocks."""

import time
from collections.abc import Callable
from typing import Final

_REORDER_TOLERANCE_MS: Final = 1_000
"""Maximum reordering of packet timestamps in a capture file, caused by multiple interfaces or queues, that is not
treated as a clock step."""


def _read_boottime_ms() -> int:
    """Returns the milliseconds since boot, including time in suspend. This clock cannot be set."""
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)) // 1_000_000


def _read_wall_ms() -> int:
    return time.time_ns() // 1_000_000


class HostClock:
    """Provides a steady host time and an estimate of the cluster time.

    `boottime_ms` must never jump. `wall_ms` returns the host's wall clock in Unix milliseconds."""

    def __init__(
        self, boottime_ms: Callable[[], int] = _read_boottime_ms, wall_ms: Callable[[], int] = _read_wall_ms
    ) -> None:
        self._boottime_ms, self._wall_ms = boottime_ms, wall_ms
        self._boot_wall_ms = wall_ms() - boottime_ms()
        self._cluster_offset_ms: int | None = None
        """Offset of the cluster time from `now_ms`, or None if no node has reported it yet."""

    def now_ms(self) -> int:
        """Returns the wall clock time at startup plus the time elapsed since, in Unix milliseconds."""
        return self._boot_wall_ms + self._boottime_ms()

    def set_cluster_time(self, cluster_ms: int) -> None:
        """Synchronizes with the cluster time that a node reported. A value of 0 means that the node sent none, and is
        ignored."""
        if cluster_ms:
            self._cluster_offset_ms = cluster_ms - self.now_ms()

    def cluster_ms(self) -> int:
        """Returns the cluster's time, or the best estimate of it."""
        now_ms = self.now_ms()
        return max(now_ms, self._wall_ms()) if self._cluster_offset_ms is None else now_ms + self._cluster_offset_ms


class PacketClock:
    """Converts the packet timestamps of a capture file, in file order, to a time that never decreases."""

    def __init__(self) -> None:
        self._last_ms = 0
        self._correction_ms = 0
        """Total amount by which the timestamps in the file have stepped backward."""

    def advance(self, packet_ms: int | None) -> int:
        """Advances the clock to a packet's timestamp and returns the corrected time.

        If `packet_ms` is None, returns the previous packet's time, or the current time for the first packet."""
        if packet_ms is None:
            self._last_ms = self._last_ms or _read_wall_ms()
            return self._last_ms
        now_ms = packet_ms + self._correction_ms
        if now_ms < self._last_ms - _REORDER_TOLERANCE_MS:
            self._correction_ms += self._last_ms - now_ms
        elif now_ms > self._last_ms + _REORDER_TOLERANCE_MS and self._correction_ms:
            # The timestamps jumped forward again: either the clock was corrected, or some packets were stamped by a
            # different clock.
            recovered_ms = min(self._correction_ms, now_ms - self._last_ms)
            self._correction_ms -= recovered_ms
            now_ms -= recovered_ms
        self._last_ms = max(self._last_ms, now_ms)
        return self._last_ms
