"""Adds the proxy's connections to a service's report. Performs no I/O, and takes the time as an argument."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.backends import BackendPool
from rocinante.agents.affinity.callers import CallerHistory
from rocinante.agents.affinity.selection import find_out_of_service
from rocinante.agents.connection_counter import ConnectionCounter
from rocinante.flows import Backend
from rocinante.formats.backend_votes import BackendEntry

FOREIGN_PROXY: Final = "its proxy is in another network namespace: run the agent in the proxy's"


class ConnectionReport:
    """Counts the connections to each backend that gets no new sessions here. `previous` has the backends that the
    previous process used."""

    def __init__(self, pool: BackendPool, previous: Iterable[Backend], callers: CallerHistory) -> None:
        self._pool = pool
        self._counter = ConnectionCounter()
        self._connected = set(previous)
        """The backends that may have connections. They are counted even if the pool has forgotten them."""
        self.callers = callers

    @property
    def problem(self) -> str:
        return FOREIGN_PROXY if self.callers.has_foreign_proxy else self._counter.problem

    @property
    def counted(self) -> Collection[Backend]:
        return self._counter.backends

    def awaits_first_scan(self, now_s: float) -> bool:
        return self._counter.awaits_first_scan(now_s)

    @property
    def lacks_a_count(self) -> bool:
        """Whether the next scans will give a drained or disabled backend its first count."""
        return not self._counter.problem and any(self._counter.get_count(item) is None for item in self._pool.states)

    def list_backends(self) -> set[Backend]:
        """Returns all backends to which the proxy may have a connection for this service."""
        return {*self._pool.records, *self._pool.states, *self._connected}

    def list_recently_used(self, now_s: float) -> set[Backend]:
        records = self._pool.records.values()
        return {item.backend for item in records if item.is_used or now_s - item.used_s < constants.RECENT_USE_S}

    def add_counts(self, entries: dict[str, BackendEntry], now_s: float, leased: Container[Backend] = ()) -> None:
        """Sets `connections` in the entries. A backend without an entry gets one unless it has no connection. The
        count of a `leased` backend is unknown, because the proxy can connect to it without a request to the agent."""
        unused = find_out_of_service(self._pool) | (self.list_backends() - self._pool.records.keys())
        self._counter.watch((backend for backend in unused if backend not in leased), now_s)
        for backend in sorted(unused, key=str):
            count = None if self.problem else self._counter.get_count(backend)
            if (entry := entries.get(str(backend))) is not None or count != 0:
                entries[str(backend)] = (entry or BackendEntry(is_guest=True))._replace(connections=count)

    def record_scan(self, found: Mapping[Backend, Collection[int]], started_s: float) -> bool:
        """Records a scan, and returns whether the report has changed."""
        before = self._describe()
        self._counter.record_scan(found, started_s, self.list_recently_used(started_s))
        self._connected = (self._connected - found.keys()) | {backend for backend in found if found[backend]}
        return self._describe() != before

    def record_counts(self, counts: Mapping[Backend, int], started_s: float) -> None:
        """Records the counts of a kernel balancer, which has every backend with a connection."""
        self._counter.record_counts(counts, started_s)
        self._connected = set(counts)

    def record_failure(self, problem: str) -> bool:
        """Records a failed scan, and returns whether the report has changed."""
        before = self._describe()
        self._counter.record_failure(problem)
        return self._describe() != before

    def _describe(self) -> object:
        return self.problem, {backend: self._counter.get_count(backend) for backend in self._counter.backends}
