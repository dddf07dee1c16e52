"""Counts the sessions of backends for one request, and decides whether a backend is safe to stop."""

import threading
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Final, NamedTuple

from rocinante.backends.drains import SessionCount
from rocinante.backends.evidence import BackendUse
from rocinante.backends.records import OBSERVER_LIFETIME_MS
from rocinante.flows import Backend, FlowFilter, service_address
from rocinante.flows.filter import BackendMatch
from rocinante.flows.key import unmap_address
from rocinante.flows.session import SESSION_ZONE
from rocinante.formats.backends import BackendUsage
from rocinante.server.monitoring.backend_flow_counts import BackendFlows, FlowTally
from rocinante.server.monitoring.stick_sessions import UNKNOWN, StickSessions, count_stick_sessions
from rocinante.state.machine import StateMachine
from rocinante.tables.backend_flows import FlowRole

_STICK_TABLES: Final = "HAProxy's stick tables"


class SessionSources(NamedTuple):
    """Where the balancers keep a backend's sessions, apart from the service's flows."""

    flow_roles: frozenset[FlowRole]
    """The flows outside the service that are sessions of the backend."""
    stick_servers: list[str]
    knows_stick_servers: bool
    unable_to_report: Sequence[str] = ()
    """Agents that cannot say where their sessions are."""


class SessionCounter:
    """Scans the flows of each service, and each stick table, once. `server_names` is from `collect_server_names`.

    `other_flows` has each backend whose sources have `flow_roles`."""

    def __init__(
        self,
        state: StateMachine,
        now_ms: int,
        server_names: Mapping[str, Collection[str]],
        other_flows: Mapping[str, BackendFlows],
    ) -> None:
        self._other_flows = other_flows
        self._state = state
        self.now_ms = now_ms
        self._server_names = server_names
        self._read_table = cache(lambda name: state.count_stick_entries_by_server(name, now_ms))
        self._counts: dict[FlowFilter, dict[str, Counter[str]]] = {}

    def count(self, service: str, address: str, sources: SessionSources) -> SessionCount:
        by_place = Counter(self._count_flows(select_sessions(service))[address])
        for tally in self._list_other_flows(address, sources):
            by_place += tally.by_datacenter
        sticks = self._count_sticks(address, sources)
        unknown = [] if sources.knows_stick_servers else [f"{UNKNOWN}its agent does not report"]
        unknown += [f"the sessions of {agent} are unknown" for agent in sources.unable_to_report[:1]]
        return SessionCount(by_place + Counter({_STICK_TABLES: sticks.entries}), unknown + sticks.unknown)

    def find_last_expiry_ms(self, service: str, address: str, sources: SessionSources) -> int:
        """Returns when the last of a backend's sessions expires unless it is renewed, or 0. Scans the flows again."""
        selection = replace(select_sessions(service), backend=BackendMatch.parse(address))
        return max(
            self._count_sticks(address, sources).last_expiry_ms,
            self._state.find_latest_flow_deadline(selection, self.now_ms),
            *(tally.latest_deadline_ms for tally in self._list_other_flows(address, sources)),
        )

    def count_forwarded_connections(self, address: str) -> Counter[str]:
        """Returns the open flows of gateways and directors, by datacenter."""
        return self._other_flows[address][FlowRole.CONNECTION].by_datacenter

    def add_forwarded_connections(self, address: str, use: BackendUse) -> BackendUse:
        """Adds the connections of gateways and directors to those of the proxies.

        Their reports and their replicated flows describe the same connections, so the larger number counts. Only a
        report has the connections that are not replicated, and only the flows have those of an agent without one."""
        flows = self.count_forwarded_connections(address)
        if use.forwarded and use.forwarded.connections >= flows.total():
            forwarded = [use.forwarded]
        else:
            forwarded = [BackendUsage(f"flows of {name}", connections=count) for name, count in flows.items()]
            if flows:  # no report describes some of them
                use = use._replace(idle_s=None)
        return use._replace(connections=[*use.connections, *forwarded])

    def _list_other_flows(self, address: str, sources: SessionSources) -> list[FlowTally]:
        return [self._other_flows[address][role] for role in sorted(sources.flow_roles)]

    def _count_flows(self, selection: FlowFilter) -> dict[str, Counter[str]]:
        """Returns the number of flows by backend and datacenter."""
        if selection not in self._counts:
            counts = self._counts[selection] = defaultdict(Counter)
            for origin, groups in self._state.count_flow_groups_by_origin(selection, self.now_ms).items():
                for group, count in groups.items():
                    if group.address:
                        counts[str(Backend(unmap_address(group.address), group.port))][origin] += count
        return self._counts[selection]

    def _count_sticks(self, address: str, sources: SessionSources) -> StickSessions:
        return count_stick_sessions(address, sources.stick_servers, self._server_names, self._read_table)


def select_sessions(service: str) -> FlowFilter:
    return FlowFilter.parse(address=[service_address(service)], zone=SESSION_ZONE)


class ExpiryTracker:
    """Remembers when the last session of each draining backend expires. Thread-safe.

    A balancer that is cut off counts as live for a while, and its renewals do not arrive. An expiry is therefore
    evidence only once every balancer has reported after it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._expiries_ms: dict[tuple[str, str], int] = {}

    def record(self, service: str, address: str, expiry_ms: int) -> None:
        with self._lock:
            self._expiries_ms[service, address] = expiry_ms

    def get_past_expiry_ms(self, service: str, address: str, now_ms: int) -> int:
        """Returns when the last session of an empty backend expired, or 0 if it was released, or long ago."""
        with self._lock:
            if self._expiries_ms.get((service, address), 0) > now_ms:
                del self._expiries_ms[service, address]
            return self._expiries_ms.get((service, address), 0)

    def prune(self, now_ms: int) -> None:
        with self._lock:
            oldest_ms = now_ms - OBSERVER_LIFETIME_MS
            self._expiries_ms = {key: time_ms for key, time_ms in self._expiries_ms.items() if time_ms > oldest_ms}
