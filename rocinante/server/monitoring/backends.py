"""Reads the status of the application's backends from this node's flows, and counts their sessions."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import islice
from typing import Final

from rocinante.errors import InvalidArgument
from rocinante.flows import Backend, FlowError, FlowFilter, service_address, unpack_key
from rocinante.flows.filter import unpack_backend
from rocinante.flows.key import unmap_address
from rocinante.flows.session import (
    LISTING_PORT,
    SESSION_PROTOCOL,
    SESSION_ZONE,
    StatusKind,
    abbreviate_service,
    label_session,
)
from rocinante.flows.value import times_ms, unpack_variable_fields
from rocinante.formats.backend_records import (
    PYTHON_BALANCER,
    BalancerReport,
    decode_intent,
    decode_report,
    merge_report_parts,
)
from rocinante.formats.backend_votes import NO_RESPONSE
from rocinante.formats.backends import BackendHealth, BackendState, BackendStatus, ServiceStatus, describe_failures
from rocinante.formats.health import BACKEND_DOWN, Alert
from rocinante.limits import FLOW_LIST_RECORDS_MAX
from rocinante.server.interfaces import NodeInterface
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.alert_catalog import create_alert
from rocinante.server.monitoring.backend_status import (
    Balancer,
    ServiceRecords,
    describe_backends,
    explain_stranding,
    list_unconfirmed,
)
from rocinante.tables.flow_rows import StoredFlow

_RECORDS: Final = FlowFilter(
    zone=SESSION_ZONE,
    protocols=frozenset({SESSION_PROTOCOL}),
    ports=frozenset({LISTING_PORT, *StatusKind}),
)
_OTHER_FLOWS: Final = FlowFilter(protocols=frozenset(range(256)) - {SESSION_PROTOCOL})


class BackendDirectory:
    """Implements `BackendDirectoryInterface`. One thread calls `refresh`, and any thread may call the other methods."""

    def __init__(self, node: NodeInterface, monotonic: Callable[[], float]) -> None:
        self._node = node
        self._monotonic = monotonic
        self._counted_s = -math.inf
        self._refresh_due_s = -math.inf
        self._history: dict[tuple[str, str], tuple[int, ...]] = {}
        self.latest: Sequence[ServiceStatus] = ()
        self.record_count = 0
        """The number of listings and status records at the last scan."""
        self.alerts: list[Alert] = []
        """One for each enabled backend that is down."""

    def refresh(self) -> None:
        """Updates `latest` and `alerts`, and once a minute the history of the sessions."""
        if (now_s := self._monotonic()) >= self._refresh_due_s:
            self._refresh(now_s)
            pause_s = (self._monotonic() - now_s) / constants.BACKEND_REFRESH_TIME_SHARE
            self._refresh_due_s = now_s + min(pause_s, constants.BACKEND_REFRESH_PAUSE_S_MAX)

    def _refresh(self, now_s: float) -> None:
        is_due = now_s - self._counted_s >= constants.SESSION_HISTORY_INTERVAL_S
        is_affordable = self._node.state.count_flow_rows() <= constants.SESSION_HISTORY_ROWS_MAX
        services = self.list_services(counts_sessions=is_due and is_affordable)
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

    def list_services(
        self, service: str = "", address: str = "", *, counts_sessions: bool = False
    ) -> list[ServiceStatus]:
        count_flows = cache(self._count_flows)
        services = []
        # The records are read before the sessions, so a confirmed drain has all its sessions counted.
        for records in self._read_records(service):
            backends = [
                replace(backend, session_history=self._history.get((records.name, backend.address), ()))
                for backend in describe_backends(records, self._node.now_ms())
                if address in ("", backend.address)
            ]
            unconfirmed = self._list_unconfirmed(records)
            if counts_sessions:
                backends = [self._add_sessions(records, item, count_flows, not unconfirmed) for item in backends]
            if backends:
                services.append(ServiceStatus(records.name, len(records.balancers), unconfirmed, tuple(backends)))
        return services

    def explain_stranding(self, service: str, address: str) -> str:
        return "".join(explain_stranding(item, address, self._node.now_ms()) for item in self._read_records(service))

    def _list_unconfirmed(self, records: ServiceRecords) -> tuple[str, ...]:
        stored_name = abbreviate_service(records.name)
        agents = [view for view in self._node.balancers.list_reports() if _abbreviate(view.name) == stored_name]
        causes = list_unconfirmed(records, agents, self._node.links.link_statuses())
        listed = tuple(islice(causes, constants.UNCONFIRMED_LISTED_MAX))
        return (*listed, f"and {others} more") if (others := sum(1 for _ in causes)) else listed

    # --- records

    def _scan(self) -> Iterator[StoredFlow]:
        cursor = b""
        keys: set[bytes] = set()
        while True:
            page = self._node.state.list_flows(_RECORDS, FLOW_LIST_RECORDS_MAX, cursor, self._node.now_ms())
            keys.update(flow.key for flow in page.flows)
            yield from page.flows
            if not (cursor := page.cursor):
                self.record_count = len(keys)
                return

    def _read_records(self, service: str) -> list[ServiceRecords]:
        wanted = service and abbreviate_service(service)
        services: dict[str, ServiceRecords] = {}
        parts: dict[tuple[str, str], list[tuple[int, BalancerReport]]] = defaultdict(list)
        for origin, key, value in self._scan():
            flow = unpack_key(key, reverse=True)
            if (labels := label_session(flow)) is None or wanted not in ("", name := labels.destination):
                continue
            records = services.get(name) or services.setdefault(name, ServiceRecords(name))
            data = unpack_variable_fields(value)[1]
            full_name = ""
            if flow.source_port == LISTING_PORT and (backend := unpack_backend(value)):
                records.listings[str(Backend(unmap_address(backend[0]), backend[1]))] = origin
            elif flow.source_port == StatusKind.INTENT and (intent := decode_intent(data)):
                records.intents[intent.address] = intent
                full_name = intent.service
            elif flow.source_port == StatusKind.REPORT and (part := decode_report(data)):
                parts[name, origin].append((times_ms(value)[1], part))
                full_name = part.service
            if len(full_name) > len(records.name) and _abbreviate(full_name) == name:
                records.name = full_name
        now_ms = self._node.now_ms()
        for (name, origin), pairs in parts.items():
            for updated_ms, report in merge_report_parts(pairs).values():
                services[name].balancers.append(Balancer(report, origin, now_ms - updated_ms))
        return sorted(services.values(), key=lambda records: records.name)

    # --- sessions

    def _add_sessions(
        self,
        records: ServiceRecords,
        backend: BackendStatus,
        count_flows: Callable[[str], Counter[str]],
        is_confirmed: bool,
    ) -> BackendStatus:
        entries = [(item, item.report.entries.get(backend.address, NO_RESPONSE)) for item in records.balancers]
        sessions = count_flows(records.name)[backend.address]
        if any(balancer.report.kind == PYTHON_BALANCER for balancer in records.balancers):
            sessions += count_flows("")[backend.address]
        waiting_for = []
        for server in sorted({server for _, entry in entries for server in entry.stick_servers}):
            if (count := self._count_stick_entries(server)) is not None:
                sessions += count
            elif server:
                waiting_for.append(f"HAProxy's sessions are unknown: no shared stick table identifies {server}")
            else:
                waiting_for.append("HAProxy's sessions are unknown: its agent-send names no TABLE/SERVER")
        is_known = not waiting_for
        if holders := [balancer for balancer, entry in entries if entry.awaits_sessions]:
            waiting_for.append(f"recent first visitors may still return ({holders[0]})")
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


def _abbreviate(name: str) -> str:
    """Returns the stored form of a name, or "" if it cannot be a service."""
    try:
        return abbreviate_service(name)
    except FlowError:
        return ""
