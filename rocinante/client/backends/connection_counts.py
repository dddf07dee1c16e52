"""Counts a Python balancer's open connections, and decides which counts to report. Performs no I/O, and reads no clock.

A thread may have chosen a backend just before its drain arrived, and connect just after. The count is therefore unknown
for `BACKEND_COUNT_SETTLE_S` after each change of a state. After that, a change between zero and not zero is reported at
once, and any other at most every `BACKEND_COUNT_REPORT_S`."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from rocinante.client import constants
from rocinante.formats.backends import BackendState


class _ReportedCount(NamedTuple):
    state: BackendState
    connections: int | None
    since_s: float


class ConnectionCounts:
    """The open connections of one process to each backend. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector can end a connection while the lock is held
        self._open = Counter[str]()
        self._reported: dict[str, _ReportedCount] = {}
        self.changed = threading.Event()
        """Set when a backend that is out of service gets its first connection, or loses its last."""

    @contextmanager
    def count(self, address: str) -> Iterator[None]:
        """Counts one connection for the duration of the context."""
        self._add(address, 1)
        try:
            yield
        finally:
            self._add(address, -1)

    def _add(self, address: str, change: int) -> None:
        with self._lock:
            self._open[address] += change
            if self._open[address] in (0, change) and address in self._reported:
                self.changed.set()
            if not self._open[address]:
                del self._open[address]

    def select(self, states: Mapping[str, BackendState], now_s: float) -> dict[str, int | None]:
        """Returns the count to report for each backend in `states`, which are those that are out of service."""
        with self._lock:
            self._reported = {address: self._update(address, state, now_s) for address, state in states.items()}
            return {address: reported.connections for address, reported in self._reported.items()}

    def _update(self, address: str, state: BackendState, now_s: float) -> _ReportedCount:
        last = self._reported.get(address)
        if last is None or last.state is not state:
            return _ReportedCount(state, None, now_s)
        connections = self._open[address]
        if last.connections is None:
            is_due = now_s - last.since_s >= constants.BACKEND_COUNT_SETTLE_S
        else:
            is_due = bool(connections) != bool(last.connections)
            is_due |= now_s - last.since_s >= constants.BACKEND_COUNT_REPORT_S
        return _ReportedCount(state, connections, now_s) if is_due else last
