"""Collects a node's metrics. They are also sent to its peers, and every node keeps them for a day."""

from __future__ import annotations

import math
import os
import resource
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final, NamedTuple

from rocinante.formats.health import FIGURE_NAMES
from rocinante.formats.links import LinkView
from rocinante.server.interfaces import NodeStatus

_PAGE_BYTES: Final = resource.getpagesize()
_SLOW_S: Final = 4.5
"""Minimum interval between measurements of the metrics that require several system calls."""
_SAMPLES_MAX: Final = 1_000
"""Maximum number of write latency samples kept between two collections."""


class Counts(NamedTuple):
    """Monotonically increasing counters from the node's components."""

    flows_written: int = 0
    syncs: int = 0
    sync_s: float = 0.0
    ticks_skipped: int = 0
    snapshots_unsent: int = 0


class Latencies:
    """Samples the write latency of this node, from the request until the state machine applies it. Only one write is
    timed at once, so the others have no overhead. Thread-safe."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._samples: list[float] = []
        self.is_free = True
        """Whether no write is currently being timed, so that the next one can be."""

    def follow(self, outcome: Future[Any]) -> None:
        """Times a write that has just started, until its future `outcome` completes."""
        self.is_free = False
        began = self._monotonic()

        def done(ended: Future[Any]) -> None:
            took_ms = 1000 * (self._monotonic() - began)
            if ended.exception() is None and len(self._samples) < _SAMPLES_MAX:
                self._samples.append(took_ms)
            self.is_free = True

        outcome.add_done_callback(done)

    def take(self) -> dict[str, float]:
        """Returns the median and 99th percentile of the write latency since the last call, and resets the samples. The
        result is empty if no write was timed."""
        samples, self._samples = self._samples, []
        if not samples:
            return {}
        samples = sorted(samples)
        return {"commit_ms": samples[len(samples) // 2], "commit_p99_ms": samples[len(samples) * 99 // 100]}


class Meter:
    """Collects this node's metrics, about once a second. Owned by one thread."""

    def __init__(self, monotonic: Callable[[], float], latencies: Latencies) -> None:
        self._monotonic = monotonic
        self._latencies = latencies
        self.directory: Path | None = None
        """A directory on the disk whose free space is measured, or None if the node has none."""
        self.measures_process = True
        self._slow_at = -math.inf
        self._at = monotonic()
        self._before: tuple[int, int, Counts, float] | None = None
        self._slow: dict[str, float] = {}

    def look(self, status: NodeStatus, counts: Counts, links: Iterable[LinkView]) -> dict[str, float]:
        """Returns the current metrics by name, omitting those that cannot be determined."""
        now = self._monotonic()
        span, self._at = now - self._at, now
        processor_s = sum(os.times()[:2]) if self.measures_process else 0.0
        before, self._before = self._before, (status.applied, status.revision, counts, processor_s)
        if now - self._slow_at >= _SLOW_S:
            self._slow_at, self._slow = now, self._measure_slowly()
        most = max([status.commit, *(peer.commit for peer in status.peers if peer.connected)])
        found = {
            **self._slow,
            **self._latencies.take(),
            "flows": status.flows,
            "keys": status.keys,
            "log_bytes": status.log_bytes,
            "lag_entries": max(0, most - status.applied),
            "uptime_ms": status.uptime_ms,
        }
        lags = [link.lag_ms for link in links]
        if lags:
            found["link_lag_ms"] = max(lags)
        if before is None or span <= 0:
            return found
        applied, revision, old, processor_before_s = before
        found["entries_per_second"] = max(0, status.applied - applied) / span
        found["keys_per_second"] = max(0, status.revision - revision) / span
        found["flows_per_second"] = max(0, counts.flows_written - old.flows_written) / span
        if self.measures_process:
            found["processor"] = (processor_s - processor_before_s) / span
        if counts.syncs > old.syncs:
            found["sync_ms"] = 1000 * (counts.sync_s - old.sync_s) / (counts.syncs - old.syncs)
        return found

    def _measure_slowly(self) -> dict[str, float]:
        found: dict[str, float] = {}
        if self.measures_process:
            try:
                found["memory_bytes"] = int(Path("/proc/self/statm").read_text().split()[1]) * _PAGE_BYTES
            except (OSError, ValueError, IndexError):
                pass  # not running on Linux
        if self.directory is not None:
            try:
                disk = os.statvfs(self.directory)
            except OSError:
                return found  # the disk alarm reports the details
            found["disk_free_bytes"] = disk.f_bavail * disk.f_frsize
            found["disk_bytes"] = disk.f_blocks * disk.f_frsize
        return found


def in_order(found: Mapping[str, float]) -> tuple[float, ...]:
    """Returns the metric values in the order in which they are reported and stored, with NaN for missing ones."""
    return tuple(found.get(name, math.nan) for name in FIGURE_NAMES)
