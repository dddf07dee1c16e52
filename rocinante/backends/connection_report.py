"""Adds the proxy's connections to a service's report."""

import math
from collections.abc import Collection, Container, Iterable, Mapping
from itertools import islice
from typing import Final

from rocinante.backends import constants
from rocinante.backends.connection_counter import ConnectionCounter
from rocinante.backends.policy import find_out_of_service
from rocinante.backends.pool import BackendPool
from rocinante.backends.settings import RemoteProxy
from rocinante.backends.votes import BackendEntry
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState

FOREIGN_PROXY: Final = (
    "its proxy is in another network namespace: run the agent in the proxy's, or set `remoteProxy: warn`"
)


class CallerHistory:
    """Remembers the routing requests from other namespaces.

    Such a proxy's connections can stay open for days without a request, so silence does not end the condition. It ends
    when local requests, and no others, have arrived for one TTL. A single one, such as an operator's, is not enough."""

    def __init__(self, *, has_foreign_proxy: bool = False) -> None:
        self.has_foreign_proxy = has_foreign_proxy
        self._local_since_s = math.inf

    def record_requests(self, now_s: float, ttl_s: float, *, has_local: bool, has_foreign: bool) -> None:
        if has_foreign:
            self.has_foreign_proxy = True
            self._local_since_s = math.inf
        elif has_local:
            self._local_since_s = min(self._local_since_s, now_s)
            self.has_foreign_proxy &= now_s - self._local_since_s < ttl_s


class ConnectionReport:
    """Counts the connections to each backend that gets no new sessions here. `previous` has the backends that the
    previous process used.

    States outlive their backends, so a service can have thousands. A backend that has a state but is not in the pool
    is therefore counted only until it has no connection, and again if its state changes or a full scan finds one."""

    def __init__(self, pool: BackendPool, previous: Iterable[Backend], callers: CallerHistory) -> None:
        self._pool = pool
        self.counter = ConnectionCounter()
        self._connected = set(previous)
        """The backends that may have connections. They are counted even if the pool has forgotten them."""
        self._states: Mapping[Backend, BackendState] = {}
        self._unsettled: dict[Backend, float] = {}
        """The backends in `_states` that must be counted, each with the time since which it is outside the pool."""
        self.callers = callers
        self.idle_sessions: Mapping[Backend, int] = {}
        """As in `BackendEntry`."""

    @property
    def problem(self) -> str:
        return FOREIGN_PROXY if self.callers.has_foreign_proxy and self.is_required else self.counter.problem

    @property
    def is_required(self) -> bool:
        """Whether a drain needs a complete count. Otherwise it only warns."""
        return not self.callers.has_foreign_proxy or self._pool.config.remote_proxy is RemoteProxy.WAIT

    @property
    def counted(self) -> Collection[Backend]:
        return self.counter.backends

    def awaits_first_scan(self, now_s: float) -> bool:
        return self.counter.awaits_first_scan(now_s)

    @property
    def lacks_a_count(self) -> bool:
        """Whether the next scans will give a drained or disabled backend its first count."""
        return not self.counter.problem and any(self.counter.get_count(item) is None for item in self._list_unsettled())

    def adopt(self, destinations: Iterable[Backend]) -> None:
        """Counts the connections that a process without saved state finds on the service's ports. Their backend may
        have left the service while no agent ran."""
        ports = {item.address.port for item in self._pool.config.backends}
        self._connected.update(islice((item for item in destinations if item.port in ports), constants.BACKENDS_MAX))

    def list_backends(self) -> set[Backend]:
        """Returns all backends to which the proxy may have a connection for this service."""
        return {*self._pool.records, *self._pool.states, *self._connected}

    def list_active_backends(self) -> set[Backend]:
        """Returns `list_backends` without those that have only a state, and were found to have no connection."""
        return {*self._pool.records, *self._list_unsettled(), *self._connected}

    def _list_unsettled(self) -> Collection[Backend]:
        if (states := self._pool.states) is not self._states:
            kept = {backend: since_s for backend, since_s in self._unsettled.items() if backend in states}
            changed = (backend for backend, state in states.items() if self._states.get(backend) is not state)
            self._unsettled = kept | dict.fromkeys(changed, math.inf)
            self._states = states
        self._unsettled.update((backend, math.inf) for backend in self._pool.records if backend in states)
        return self._unsettled

    def _settle(self, started_s: float) -> None:
        """Stops counting the backends to which a scan has found no connection after they had left the pool. One
        with a connection that is too new to count stays in `_connected`."""
        self._unsettled = {
            backend: since_s
            for backend, since_s in self._unsettled.items()
            if started_s < since_s + constants.CONNECTION_SETTLE_S or self.counter.get_count(backend) != 0
        }

    def list_recently_used(self, now_s: float) -> set[Backend]:
        records = self._pool.records.values()
        return {item.backend for item in records if item.is_used or now_s - item.used_s < constants.RECENT_USE_S}

    def add_counts(self, entries: dict[str, BackendEntry], now_s: float, leased: Container[Backend] = ()) -> None:
        """Sets `connections` in the entries. A backend without an entry gets one unless it has no connection. The
        count of a `leased` backend is unknown, because the proxy can connect to it without a request to the agent."""
        unused = find_out_of_service(self._pool) | (self.list_active_backends() - self._pool.records.keys())
        self.counter.watch((backend for backend in unused if backend not in leased), now_s)
        for backend in sorted(unused, key=str):
            entry = entries.get(str(backend), BackendEntry(is_guest=True))
            entry = entry if self.problem else self.counter.add_count(entry, backend)
            if str(backend) in entries or entry.connections != 0:
                entries[str(backend)] = entry
            if backend in self._unsettled and backend not in self._pool:
                self._unsettled[backend] = min(now_s, self._unsettled[backend])
        for backend, count in self.idle_sessions.items():
            if str(backend) in entries:
                entries[str(backend)] = entries[str(backend)]._replace(idle_sessions=count)

    def record_scan(self, found: Mapping[Backend, Collection[int]], started_s: float) -> bool:
        """Records a scan, and returns whether the report has changed."""
        before = self._describe()
        self.counter.record_scan(found, started_s, self.list_recently_used(started_s))
        self._connected = (self._connected - found.keys()) | {backend for backend in found if found[backend]}
        self._settle(started_s)
        return self._describe() != before

    def record_counts(self, counts: Mapping[Backend, int], started_s: float) -> None:
        """Records the counts of a kernel balancer, which has every backend with a connection."""
        self.counter.record_counts(counts, started_s)
        self._connected = set(counts)
        self._settle(started_s)

    def record_failure(self, problem: str) -> bool:
        """Records a failed scan, and returns whether the report has changed."""
        before = self._describe()
        self.counter.record_failure(problem)
        return self._describe() != before

    def _describe(self) -> object:
        return self.problem, {backend: self.counter.get_count(backend) for backend in self.counter.backends}
