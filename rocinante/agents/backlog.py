"""Measures how far an agent is behind its input. Performs no I/O, and takes the time as an argument."""

import math
from collections import deque
from typing import Final, NamedTuple

from rocinante.agents.constants import BACKLOG_S_MAX, PROBE_INTERVAL_S
from rocinante.client import EventKind, FlowChange
from rocinante.flows.batch import peek_header

OVERLOADED: Final = f"the agent is more than {BACKLOG_S_MAX:g} s behind: give it more CPU time, or fewer new flows"
_SAMPLES_MAX: Final = 600
_MEASUREMENT_LIFETIME_S: Final = 2 * PROBE_INTERVAL_S


class Backlog(NamedTuple):
    age_s: float = 0.0
    changes: int = 0
    """An estimate of their number."""


class EventBacklog:
    """The kernel's events carry no time, so their age is bounded by the last time at which the queue was empty. Lost
    events count until a scan that began afterward has replaced them."""

    def __init__(self) -> None:
        self._queued_s = self._lost_s = math.inf
        self._is_rescanning = False

    def note_read(self, started_s: float, *, has_more: bool, has_lost: bool) -> None:
        self._queued_s = min(self._queued_s, started_s) if has_more else math.inf
        if has_lost:
            self._lost_s = min(self._lost_s, self._queued_s, started_s)
            self._is_rescanning = False

    def note_scan_start(self) -> None:
        self._is_rescanning = True

    def note_complete_scan(self) -> None:
        if self._is_rescanning:
            self._lost_s = math.inf

    def get_age_s(self, now_s: float) -> float:
        return max(now_s - min(self._queued_s, self._lost_s), 0.0)


class WatchBacklog:
    """Compares the log index of each applied change with those that the cluster has reported. That covers the queues
    of the node, the network and the agent, and needs no other host's clock."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, float]] = deque()
        """Log indexes that the watch has not passed, each with a time by which the cluster had applied it."""
        self._age_s = 0.0
        self._applied_s = self._late_since_s = -math.inf
        self._late_records = 0

    def note_index(self, index: int, now_s: float) -> None:
        if not self._samples or index > self._samples[-1][0]:
            if len(self._samples) >= _SAMPLES_MAX:
                self._samples.popleft()
            self._samples.append((index, now_s))

    def note_change(self, change: FlowChange, now_s: float) -> None:
        if change.is_uncommitted:
            return
        samples = self._samples
        if change.kind in (EventKind.RESET, EventKind.SYNCED):  # a restored cluster has other indexes
            samples.clear()
        while samples and samples[0][0] < change.index:
            samples.popleft()
        if not self.measure(now_s).age_s:
            self._late_since_s, self._late_records = now_s, 0
        self._age_s = now_s - samples[0][1] if samples else 0.0
        self._applied_s = now_s
        self._late_records += peek_header(change.batch).count if change.batch else len(change.keys)

    def measure(self, now_s: float) -> Backlog:
        """A watch that delivers nothing has caught up, or is reported as stale by other means."""
        if now_s - self._applied_s > _MEASUREMENT_LIFETIME_S:
            return Backlog()
        records_per_s = self._late_records / max(self._applied_s - self._late_since_s, PROBE_INTERVAL_S)
        return Backlog(self._age_s, int(self._age_s * records_per_s))
