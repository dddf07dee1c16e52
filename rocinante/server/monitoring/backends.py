"""Reads the status of the application's backends from the index of their records, and counts their sessions."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

from rocinante.errors import InvalidArgument
from rocinante.flows import Backend, FlowFilter, service_address
from rocinante.flows.key import unmap_address
from rocinante.flows.session import SESSION_PROTOCOL, SESSION_ZONE, StatusKind, abbreviate_service
from rocinante.flows.value import times_ms
from rocinante.formats.agents import AgentView
from rocinante.formats.backend_records import PYTHON_BALANCER
from rocinante.formats.backends import BackendHealth, BackendState, BackendStatus, ServiceStatus, describe_failures
from rocinante.formats.health import BACKEND_DOWN, Alert
from rocinante.server.interfaces import NodeInterface
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.alert_catalog import create_alert
from rocinante.server.monitoring.backend_events import EntryTime, StateChangeTracker
from rocinante.server.monitoring.backend_feed import StatusFeed
from rocinante.server.monitoring.backend_index import ServiceIndex, try_abbreviate
from rocinante.server.monitoring.backend_status import (
    describe_backends,
    explain_stranding,
    find_balancer_awaiting_sessions,
    list_unconfirmed,
)
from rocinante.state.flow_preconditions import INCLUDE_EXPIRED
from rocinante.tables.events import FlowChangeEvent

_OTHER_FLOWS: Final = FlowFilter(protocols=frozenset(range(256)) - {SESSION_PROTOCOL})


class _SessionSources(NamedTuple):
    """Where the balancers keep a backend's sessions, apart from the service's flows."""

    has_other_flows: bool
    stick_servers: list[str]
    awaiting_balancer: str


class BackendDirectory:
    """Implements `BackendDirectoryInterface`. One thread calls `refresh`, and any thread may call the other methods."""

    def __init__(self, node: NodeInterface, monotonic: Callable[[], float]) -> None:
        self._node = node
        self._monotonic = monotonic
        self._counted_s = -math.inf
        self._refresh_due_s = -math.inf
        self._history: dict[tuple[str, str], tuple[int, ...]] = {}
        self.feed = StatusFeed(node.state, node.now_ms)
        self.state_changes = StateChangeTracker()
        self.latest: Sequence[ServiceStatus] = ()
        self.alerts: list[Alert] = []
        """One for each enabled backend that is down."""
        node.state.on_flow_changes = self._note_changes
        self._load_states()

    # --- changes

    def _note_changes(self, changes: Sequence[FlowChangeEvent] | None) -> None:
        """Runs after each log entry that changes flows, so it must be cheap if none of them is a record."""
        if changes is None:
            self.feed.reload()
            self._load_states()
        elif (keys := self.feed.note_changes(changes)) and (
            intent_keys := [key for key in dict.fromkeys(keys) if key[-1] == StatusKind.INTENT]
        ):
            self._note_intents(intent_keys)

    def _load_states(self) -> None:
        with self.feed.open_index() as index:
            self.state_changes.reset(dict(pair for item in index.services.values() for pair in item.intents.items()))

    def _note_intents(self, keys: Sequence[bytes]) -> None:
        state = self._node.state
        status = self._node.status()
        flows = state.get_flows(keys, INCLUDE_EXPIRED)
        logged_ms = max([state.now_ms, *(times_ms(flow.value)[1] for flow in flows if flow)])
        cluster_ms = self._node.now_ms() if status.leader == status.id else logged_ms
        time = EntryTime(state.position.index, cluster_ms, self._monotonic())
        self.state_changes.note_records(zip(keys, flows, strict=True), time)

    def note_restore(self, log_index: int) -> None:
        """Records that the cluster starts from a backup, at this log index."""
        if self.feed.record_count:
            self.state_changes.note_restore(EntryTime(log_index, self._node.now_ms(), self._monotonic()))

    # --- periodic checks

    def refresh(self) -> None:
        """Updates `latest` and `alerts`, and once a minute the history of the sessions."""
        if (now_s := self._monotonic()) >= self._refresh_due_s:
            self._refresh(now_s)
            pause_s = (self._monotonic() - now_s) / constants.BACKEND_REFRESH_TIME_SHARE
            self._refresh_due_s = now_s + min(pause_s, constants.BACKEND_REFRESH_PAUSE_S_MAX)

    def _refresh(self, now_s: float) -> None:
        is_due = now_s - self._counted_s >= constants.SESSION_HISTORY_INTERVAL_S
        is_affordable = self._node.state.count_flow_rows() <= constants.SESSION_HISTORY_ROWS_MAX
        services = self._describe_services("", "", None, counts_sessions=is_due and is_affordable)
        backends = {(service.name, backend.address): backend for service in services for backend in service.backends}
        if is_due and services:
            self._counted_s = now_s
            self._history = {
                key: (*backend.session_history, backend.sessions)[-constants.SESSION_HISTORY_POINTS :]
                for key, backend in backends.items()
                if backend.sessions is not None
            }
        self.latest = [
            replace(service, backends=tuple(self._with_last_count(service.name, item) for item in service.backends))
            for service in services
        ]
        self.alerts = [
            create_alert(
                BACKEND_DOWN, f"{address} of {name}", f"backend {address} of {name} is down: {describe_failures(item)}"
            )
            for (name, address), item in backends.items()
            if item.health is BackendHealth.DOWN and item.state is BackendState.ENABLED
        ]

    def _with_last_count(self, service: str, backend: BackendStatus) -> BackendStatus:
        history = self._history.get((service, backend.address))
        return replace(backend, sessions=history[-1]) if history else backend

    # --- queries

    def list_services(
        self, service: str = "", address: str = "", *, counts_sessions: bool = False
    ) -> list[ServiceStatus]:
        agents: dict[str, list[AgentView]] = {}
        abbreviate = cache(try_abbreviate)
        for view in self._node.balancers.list_reports():
            agents.setdefault(abbreviate(view.name), []).append(view)
        return self._describe_services(service, address, agents, counts_sessions=counts_sessions)

    def find_backend(self, service: str, address: str) -> dict[str, BackendStatus]:
        services = self._describe_services(service, address, None, counts_sessions=False)
        return {item.name: item.backends[0] for item in services}

    def explain_stranding(self, service: str, *addresses: str) -> str:
        with self.feed.open_index() as index:
            item = index.services.get(abbreviate_service(service))
            return (
                explain_stranding(item, self._node.status().datacenter, addresses, self._node.now_ms()) if item else ""
            )

    def _describe_services(
        self, service: str, address: str, agents: Mapping[str, Sequence[AgentView]] | None, *, counts_sessions: bool
    ) -> list[ServiceStatus]:
        """Without `agents`, does not find out who has confirmed the states, so that no backend is safe to stop."""
        wanted = service and abbreviate_service(service)
        datacenter = self._node.status().datacenter
        links = self._node.links.link_statuses()
        services = []
        sources: dict[tuple[str, str], _SessionSources] = {}
        with self.feed.open_index() as index:
            now_ms = self._node.now_ms()
            for stored_name, item in sorted(index.services.items()):
                if wanted not in ("", stored_name) or not (
                    found := describe_backends(item, datacenter, now_ms, address)
                ):
                    continue
                name = item.name
                causes = () if agents is None else list_unconfirmed(item, agents.get(stored_name, ()), links, now_ms)
                backends = tuple(self._with_history(name, backend) for backend in found)
                services.append(ServiceStatus(name, len(item.balancers), _abridge(causes), backends))
                sources |= _find_session_sources(item, backends) if counts_sessions else {}
        services.sort(key=lambda status: status.name)
        if not counts_sessions:
            return services
        # The records are read before the sessions, so a confirmed drain has all its sessions counted.
        count_flows = cache(self._count_flows)
        for position, status in enumerate(services):
            is_confirmed = agents is not None and not status.unconfirmed
            backends = tuple(
                self._add_sessions(
                    status.name, backend, sources[status.name, backend.address], count_flows, is_confirmed
                )
                for backend in status.backends
            )
            services[position] = replace(status, backends=backends)
        return services

    def _with_history(self, service: str, backend: BackendStatus) -> BackendStatus:
        history = self._history.get((service, backend.address))
        return replace(backend, session_history=history) if history else backend

    # --- sessions

    def _add_sessions(
        self,
        service: str,
        backend: BackendStatus,
        sources: _SessionSources,
        count_flows: Callable[[str], Counter[str]],
        is_confirmed: bool,
    ) -> BackendStatus:
        sessions = count_flows(service)[backend.address]
        if sources.has_other_flows:
            sessions += count_flows("")[backend.address]
        waiting_for = []
        for server in sources.stick_servers:
            if (count := self._count_stick_entries(server)) is not None:
                sessions += count
            elif server:
                waiting_for.append(f"HAProxy's sessions are unknown: no shared stick table identifies {server}")
            else:
                waiting_for.append("HAProxy's sessions are unknown: its agent-send names no TABLE/SERVER")
        is_known = not waiting_for
        if sources.awaiting_balancer:
            waiting_for.append(f"recent first visitors may still return ({sources.awaiting_balancer})")
        is_empty = backend.state is BackendState.DISABLED or not (sessions or waiting_for)
        return replace(
            backend,
            sessions=sessions if is_known else None,
            waiting_for=tuple(waiting_for) if backend.state is BackendState.DRAINING else (),
            safe_to_stop=backend.state is not BackendState.ENABLED and is_confirmed and is_empty,
        )

    def _count_flows(self, service: str) -> Counter[str]:
        """Counts by backend the sessions of a service, or for "" the flows that are not sessions."""
        selection = FlowFilter.parse(address=[service_address(service)], zone=SESSION_ZONE) if service else _OTHER_FLOWS
        counts = Counter[str]()
        for group, count in self._node.state.count_flows_by_group(selection, self._node.now_ms()).items():
            if group.address:
                counts[str(Backend(unmap_address(group.address), group.port))] += count
        return counts

    def _count_stick_entries(self, stick_server: str) -> int | None:
        table, _, server = stick_server.rpartition("/")
        with suppress(InvalidArgument):
            if table:
                return self._node.state.count_stick_entries_of_server(table, server, self._node.now_ms())
        return None


def _find_session_sources(
    service: ServiceIndex, backends: Iterable[BackendStatus]
) -> dict[tuple[str, str], _SessionSources]:
    has_other_flows = any(balancer.report.kind == PYTHON_BALANCER for balancer in service.balancers.values())
    sources = {}
    for backend in backends:
        statements = tally.statements if (tally := service.backends.get(backend.address)) else {}
        servers = sorted({server for statement in statements for server in statement.entry.stick_servers})
        awaiting = find_balancer_awaiting_sessions(service, backend.address)
        sources[service.name, backend.address] = _SessionSources(has_other_flows, servers, str(awaiting or ""))
    return sources


def _abridge(causes: Iterable[str]) -> tuple[str, ...]:
    remaining = iter(causes)
    listed = tuple(islice(remaining, constants.UNCONFIRMED_LISTED_MAX))
    return (*listed, f"and {others} more") if (others := sum(1 for _ in remaining)) else listed
