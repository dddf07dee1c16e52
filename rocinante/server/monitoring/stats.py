"""Collects a node's metrics. They are also sent to its peers, and every node keeps them for a day."""

import math
import os
import resource
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final, NamedTuple

from rocinante.formats.datacenter_links import LinkView
from rocinante.formats.health import NODE_METRIC_NAMES
from rocinante.server.interfaces import NodeStatus

_PAGE_BYTES: Final = resource.getpagesize()
_SYSTEM_METRICS_INTERVAL_S: Final = 4.5
"""Minimum interval between measurements of the metrics that require several system calls."""
_SAMPLES_MAX: Final = 1_000
"""Maximum number of write latency samples kept between two collections."""


class NodeCounters(NamedTuple):
    """Monotonically increasing counters from the node's components."""

    flows_written: int = 0
    syncs: int = 0
    sync_s: float = 0.0
    ticks_skipped: int = 0
    snapshots_unsent: int = 0


class WriteLatencySampler:
    """Samples the write latency of this node, from the request until the state machine applies it. Only one write is
    timed at once, so the others have no overhead. Thread-safe."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._samples: list[float] = []
        self.is_idle = True
        """Whether no write is currently being timed, so that the next one can be."""

    def time_write(self, outcome: Future[Any]) -> None:
        """Times a write that has just started, until its future `outcome` completes."""
        self.is_idle = False
        start_s = self._monotonic()

        def on_done(future: Future[Any]) -> None:
            latency_ms = 1000 * (self._monotonic() - start_s)
            if future.exception() is None and len(self._samples) < _SAMPLES_MAX:
                self._samples.append(latency_ms)
            self.is_idle = True

        outcome.add_done_callback(on_done)

    def drain_percentiles(self) -> dict[str, float]:
        """Returns the median and 99th percentile of the write latency since the last call, and resets the samples. The
        result is empty if no write was timed."""
        samples, self._samples = self._samples, []
        if not samples:
            return {}
        samples = sorted(samples)
        return {"commit_ms": samples[len(samples) // 2], "commit_p99_ms": samples[len(samples) * 99 // 100]}


class NodeMetricsCollector:
    """Collects this node's metrics, about once a second. Owned by one thread."""

    def __init__(self, monotonic: Callable[[], float], latencies: WriteLatencySampler) -> None:
        self._monotonic = monotonic
        self._latencies = latencies
        self.directory: Path | None = None
        """A directory on the disk whose free space is measured, or None if the node has none."""
        self.measures_process = True
        self._system_metrics_at = -math.inf
        self._last_collect_s = monotonic()
        self._previous: tuple[int, int, NodeCounters, float] | None = None
        self._system_metrics: dict[str, float] = {}

    def collect(self, status: NodeStatus, counts: NodeCounters, links: Iterable[LinkView]) -> dict[str, float]:
        """Returns the current metrics by name, omitting those that cannot be determined."""
        now = self._monotonic()
        elapsed_s, self._last_collect_s = now - self._last_collect_s, now
        cpu_s = sum(os.times()[:2]) if self.measures_process else 0.0
        previous, self._previous = self._previous, (status.applied, status.revision, counts, cpu_s)
        if now - self._system_metrics_at >= _SYSTEM_METRICS_INTERVAL_S:
            self._system_metrics_at, self._system_metrics = now, self._collect_system_metrics()
        highest_commit = max([status.commit, *(peer.commit for peer in status.peers if peer.connected)])
        metrics = {
            **self._system_metrics,
            **self._latencies.drain_percentiles(),
            "flows": status.flows,
            "keys": status.keys,
            "log_bytes": status.log_bytes,
            "lag_entries": max(0, highest_commit - status.applied),
            "uptime_ms": status.uptime_ms,
        }
        lags = [link.lag_ms for link in links]
        if lags:
            metrics["link_lag_ms"] = max(lags)
        if previous is None or elapsed_s <= 0:
            return metrics
        applied, revision, previous_counts, previous_cpu_s = previous
        metrics["entries_per_second"] = max(0, status.applied - applied) / elapsed_s
        metrics["keys_per_second"] = max(0, status.revision - revision) / elapsed_s
        metrics["flows_per_second"] = max(0, counts.flows_written - previous_counts.flows_written) / elapsed_s
        if self.measures_process:
            metrics["processor"] = (cpu_s - previous_cpu_s) / elapsed_s
        if counts.syncs > previous_counts.syncs:
            metrics["sync_ms"] = (
                1000 * (counts.sync_s - previous_counts.sync_s) / (counts.syncs - previous_counts.syncs)
            )
        return metrics

    def _collect_system_metrics(self) -> dict[str, float]:
        metrics: dict[str, float] = {}
        if self.measures_process:
            try:
                metrics["memory_bytes"] = int(Path("/proc/self/statm").read_text().split()[1]) * _PAGE_BYTES
            except OSError, ValueError, IndexError:
                pass  # not running on Linux
        if self.directory is not None:
            try:
                disk = os.statvfs(self.directory)
            except OSError:
                return metrics  # the disk alarm reports the details
            metrics["disk_free_bytes"] = disk.f_bavail * disk.f_frsize
            metrics["disk_bytes"] = disk.f_blocks * disk.f_frsize
        return metrics


def to_metric_tuple(metrics: Mapping[str, float]) -> tuple[float, ...]:
    """Returns the metric values in the order in which they are reported and stored, with NaN for missing ones."""
    return tuple(metrics.get(name, math.nan) for name in NODE_METRIC_NAMES)
