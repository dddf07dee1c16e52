"""Gives the balancers without a mirror the number of each backend's sessions, at a cost that does not grow with them.

A node scans its flows only on request, and shares the result among all callers. Each response sets a polling interval,
which limits both the time spent on scans and the rate of requests."""

import threading
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from rocinante.flows import Backend
from rocinante.flows.key import unmap_address
from rocinante.formats.backends import SessionCounts
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.backend_sessions import select_sessions
from rocinante.tables.aggregation import FLOW_GROUPS_MAX
from rocinante.tables.flow_reads import FlowReadMixin

_UNKNOWN: Final = SessionCounts(None, constants.SESSION_COUNT_INTERVAL_S_MIN)
_SCAN_S: Final = 1e-3
_SCAN_S_PER_ROW: Final = 5e-8
_SCAN_S_PER_SESSION: Final = 2e-6
"""The cost of a scan is estimated, because one stall during a measurement would keep old counts for minutes."""


class _Entry(NamedTuple):
    counts: SessionCounts
    scan_s: float
    expires_s: float


class SessionCountCache:
    """Thread-safe. Services are given by their stored names. `count_balancers` returns the number for each service."""

    def __init__(
        self,
        flows: FlowReadMixin,
        count_balancers: Callable[[], Mapping[str, int]],
        now_ms: Callable[[], int],
        monotonic: Callable[[], float],
    ) -> None:
        self._flows = flows
        self._count_balancers = count_balancers
        self._now_ms = now_ms
        self._monotonic = monotonic
        self._scan_lock = threading.Lock()
        self._entries: dict[str, _Entry] = {}
        """Only services with status records are kept, so that requests cannot fill the memory."""

    def get_fresh(self, service: str) -> SessionCounts | None:
        """Returns the counts unless a scan is due. Never blocks."""
        entry = self._entries.get(service)
        return entry.counts if entry and self._monotonic() < entry.expires_s else None

    def count(self, service: str) -> SessionCounts:
        """Returns the counts, after a scan if that is due. During another scan, returns the previous ones if they are
        recent, so that requests do not occupy all worker threads."""
        if not self._scan_lock.acquire(blocking=False):
            entry = self._entries.get(service)
            is_recent = entry is not None and self._monotonic() < entry.expires_s + entry.counts.refresh_after_s
            return entry.counts if entry and is_recent else _UNKNOWN
        try:
            return self.get_fresh(service) or self._scan(service)
        finally:
            self._scan_lock.release()

    def _scan(self, service: str) -> SessionCounts:
        counts = Counter[Backend]()
        for group, count in self._flows.count_flows_by_group(select_sessions(service), self._now_ms()).items():
            if group.address:
                counts[Backend(unmap_address(group.address), group.port)] += count
        balancers = self._count_balancers()
        scan_s = _SCAN_S + _SCAN_S_PER_ROW * self._flows.count_flow_rows() + _SCAN_S_PER_SESSION * counts.total()
        all_scans_s = scan_s + sum(entry.scan_s for name, entry in self._entries.items() if name != service)
        pause_s = max(all_scans_s / constants.SESSION_COUNT_TIME_SHARE, constants.SESSION_COUNT_INTERVAL_S_MIN)
        pause_s = min(pause_s, constants.SESSION_COUNT_PAUSE_S_MAX)
        counts = Counter(dict(counts.most_common(FLOW_GROUPS_MAX)))
        result = SessionCounts(counts, max(pause_s, sum(balancers.values()) / constants.SESSION_COUNT_REQUESTS_PER_S))
        entries = self._entries | {service: _Entry(result, scan_s, self._monotonic() + pause_s)}
        self._entries = {name: entry for name, entry in entries.items() if name in balancers}
        return result
