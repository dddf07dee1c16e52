"""Reads the status of the application's backends from the index of their records and from the flows."""

import math
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Final, NamedTuple

from rocinante.backends.drains import abridge, add_deadline_result, find_remaining_use, judge_drain, judge_unknown_port
from rocinante.backends.evidence import BackendUse, NodeKnowledge, ServiceEvidence, list_absent
from rocinante.backends.failover import ServiceFacts
from rocinante.backends.failover_status import check_failover, read_service_facts
from rocinante.backends.index import Balancer, ServiceIndex
from rocinante.backends.records import CONNTRACK_AGENT, IPVS_AGENT, PYTHON_BALANCER
from rocinante.backends.return_addresses import (
    allows_return_prefixes,
    list_retired_return_addresses,
    list_return_addresses,
    list_shared_return_addresses,
)
from rocinante.backends.status import add_deadline_warning, describe_backends, explain_stranding
from rocinante.backends.upkeep import list_forgettable
from rocinante.flows.session import StatusKind, abbreviate_service, try_abbreviate
from rocinante.flows.value import times_ms
from rocinante.formats.agents import AgentView
from rocinante.formats.backends import BackendHealth, BackendState, BackendStatus, ServiceStatus, describe_failures
from rocinante.formats.datacenter_links import LinkState
from rocinante.formats.failover import BalancerState, FailoverOutcome, FailoverStatus
from rocinante.formats.health import BACKEND_DOWN, DRAINS_BLOCKED, FAILOVER_UNSAFE, LAST_BACKEND_DEADLINE, Alert
from rocinante.server.interfaces import NodeInterface
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.alert_catalog import create_alert
from rocinante.server.monitoring.backend_events import EntryTime, StateChangeTracker
from rocinante.server.monitoring.backend_feed import StatusFeed
from rocinante.server.monitoring.backend_flow_counts import BackendFlowCounter
from rocinante.server.monitoring.backend_sessions import ExpiryTracker, SessionCounter, SessionSources
from rocinante.server.monitoring.failover_cache import FailoverCache
from rocinante.server.monitoring.session_count_cache import SessionCountCache
from rocinante.server.monitoring.silent_services import SilentServiceDetector
from rocinante.server.monitoring.stick_sessions import collect_server_names
from rocinante.state.flow_preconditions import INCLUDE_EXPIRED
from rocinante.tables.backend_flows import FlowRole
from rocinante.tables.events import FlowChangeEvent

_SESSION_FLOWS: Final = {PYTHON_BALANCER: FlowRole.ASSIGNMENT, IPVS_AGENT: FlowRole.TEMPLATE}
"""The flows in which a kind of balancer keeps its sessions, although they do not have the service's address."""


class _Query(NamedTuple):
    service: str = ""
    address: str = ""
    counts_sessions: bool = False
    agents: Mapping[str, Sequence[AgentView]] | None = None
    """By stored name. Without them, nothing is concluded from the balancers' reports, so no backend is safe to stop."""
    exclude: Collection[str] = ()
    with_unlisted: bool = False


class _Findings(NamedTuple):
    """What the records say about a backend, before its sessions are counted."""

    sources: SessionSources
    use: BackendUse | None
    """None if it is in service."""
    is_forwarded: bool = False
    """Whether all its balancers can replicate their connections as flows, which a proxy's agent cannot."""


class BackendDirectory:
    """Implements `BackendDirectoryInterface`. One thread calls `refresh`, and any thread may call the other methods."""

    def __init__(self, node: NodeInterface, monotonic: Callable[[], float]) -> None:
        self._node = node
        self._monotonic = monotonic
        self._counted_s = -math.inf
        self._refresh_due_s = -math.inf
        self._history: dict[tuple[str, str], tuple[int, ...]] = {}
        self._listed_s: dict[tuple[str, str], float] = {}
        """When each recent backend of a service was last listed."""
        self._expiries = ExpiryTracker()
        self._flow_counter = BackendFlowCounter(node.state, monotonic)
        self.feed = StatusFeed(node.state, node.now_ms)
        self.session_counts = SessionCountCache(node.state, self._count_balancers, node.now_ms, monotonic)
        self._recent_failover = FailoverCache(lambda: self.check_failover(None), monotonic)
        self.state_changes = StateChangeTracker()
        self.latest: Sequence[ServiceStatus] = ()
        self.failover_outcome = FailoverOutcome.SAFE
        """The worst outcome of all services, as of the last periodic check."""
        self.failovers_at_risk: Mapping[str, bool] = {}
        self.gateways_near_limit: Mapping[str, int] = {}
        self.evacuated_hosts: Collection[tuple[str, str]] = ()
        """Each with its datacenter, as of the last periodic check."""
        self.alerts: list[Alert] = []
        self.silent_services = SilentServiceDetector()
        node.state.on_flow_changes = self._note_changes
        node.state.on_time_correction = self.feed.note_time_correction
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
        self.state_changes.reset(self.feed.read_intents())

    def _note_intents(self, keys: Sequence[bytes]) -> None:
        state = self._node.state
        status = self._node.summary()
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
        """Updates `latest`, `failovers_at_risk` and the alerts, and once a minute the history of the sessions."""
        if not (has_leader := self._node.summary().leader):
            self.silent_services.note_outage()
        if (now_s := self._monotonic()) >= self._refresh_due_s:
            if has_leader:
                node = self._gather_knowledge()
                with self.feed.open_index() as index:
                    self.silent_services.update(index.services.values(), node, now_s)
            self._refresh(now_s)
            pause_s = (self._monotonic() - now_s) / constants.BACKEND_REFRESH_TIME_SHARE
            self._refresh_due_s = now_s + min(pause_s, constants.BACKEND_REFRESH_PAUSE_S_MAX)

    def _refresh(self, now_s: float) -> None:
        self._expiries.prune(self._node.now_ms())
        is_due = now_s - self._counted_s >= constants.SESSION_HISTORY_INTERVAL_S
        is_affordable = self._node.state.count_flow_rows() <= constants.SESSION_HISTORY_ROWS_MAX
        services = self._describe_services(_Query(counts_sessions=is_due and is_affordable))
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
        failover = self.get_recent_failover(None)
        self.failover_outcome = failover.outcome
        self.alerts = [alert for service in services for alert in _list_alerts(service)] + [
            create_alert(FAILOVER_UNSAFE, service.name, f"a failover of {service.name} is unsafe")
            for service in failover.services
            if service.outcome is FailoverOutcome.UNSAFE
        ]
        self.failovers_at_risk = {service.name: service.outcome.is_at_risk for service in failover.services}
        self.gateways_near_limit = {
            service.name: sum(item.state.is_ready and bool(item.reason) for item in service.balancers)
            for service in failover.services
        }
        balancers = (item for service in failover.services for item in service.balancers)
        self.evacuated_hosts = {
            (item.host, item.datacenter) for item in balancers if item.state is BalancerState.EVACUATED
        }
        oldest_s = now_s - constants.FORMER_BACKEND_S
        recent = {key: time_s for key, time_s in self._listed_s.items() if time_s > oldest_s}
        self._listed_s = recent | dict.fromkeys(backends, now_s)

    def _with_last_count(self, service: str, backend: BackendStatus) -> BackendStatus:
        history = self._history.get((service, backend.address))
        return replace(backend, sessions=history[-1]) if history else backend

    # --- queries

    def list_services(
        self, service: str = "", address: str = "", *, counts_sessions: bool = False, exclude: Collection[str] = ()
    ) -> list[ServiceStatus]:
        return self._describe_services(_Query(service, address, counts_sessions, self._group_agents(), exclude))

    def describe_drain(self, service: str, address: str, exclude: Collection[str] = ()) -> ServiceStatus | None:
        query = _Query(service, address, True, self._group_agents(), exclude, with_unlisted=True)
        if (status := next(iter(self._describe_services(query)), None)) is None:
            return None
        (backend,) = status.backends
        if not backend.safe_to_stop or backend.datacenters or (status.name, address) in self._listed_s:
            return status
        others = (
            item.backends[0]
            for other in self._list_other_ports(service, address)
            for item in self._describe_services(query._replace(address=other))
        )
        return replace(status, backends=(judge_unknown_port(backend, others),))

    def get_recent_failover(self, services: Container[str] | None) -> FailoverStatus:
        return self._recent_failover.get(services)

    def check_failover(
        self, services: Container[str] | None, without: Collection[str] = (), *, counts_sessions: bool = False
    ) -> FailoverStatus:
        agents = self._group_agents()
        node = self._gather_knowledge()
        facts = []
        neighbors: list[Balancer] = []
        for name in self._count_balancers():
            with self.feed.open_index() as index:  # the verdicts wait for only one service
                if (service := index.services.get(name)) is None:
                    continue
                if services is None or name in services:
                    facts.append(read_service_facts(service, agents.get(name, ()), node))
                else:
                    neighbors += (item for item in service.balancers.values() if item.report.readiness.listen_hosts)
        facts = [self._with_sessions(item, counts_sessions=counts_sessions) for item in facts]
        return check_failover(facts, without, node.now_ms, neighbors)

    def read_movable_services(self) -> list[ServiceFacts]:
        """Returns the facts of the services that have, or had, a gateway or director."""
        node = self._gather_knowledge()
        with self.feed.open_index() as index:
            return [
                read_service_facts(service, (), node)
                for service in index.services.values()
                if service.move_records
                or any(item.report.kind in (CONNTRACK_AGENT, IPVS_AGENT) for item in service.balancers.values())
            ]

    def _with_sessions(self, facts: ServiceFacts, *, counts_sessions: bool) -> ServiceFacts:
        """Only the loss of a datacenter with proxies needs the number of each backend's sessions."""
        if not facts.has_links or all(member.keeps_connections for member in facts.members):
            return facts
        if counts_sessions and (found := self._describe_services(_Query(facts.name, counts_sessions=True))):
            return facts._replace(backends=found[0].backends)
        recent = [self._with_last_count(facts.name, item) for item in facts.backends]
        # The counts can be a minute old, so zero does not show that a datacenter would lose no session.
        used = {item.datacenters for item in recent if item.sessions}
        return facts._replace(
            backends=[item if item.datacenters in used else replace(item, sessions=None) for item in recent]
        )

    def _list_other_ports(self, service: str, address: str) -> list[str]:
        with self.feed.open_index() as index:
            item = index.services.get(abbreviate_service(service))
            addresses = {*item.backends, *item.get_listings()} - {address} if item else set()
        return sorted(other for other in addresses if other.rpartition(":")[0] == address.rpartition(":")[0])

    def _group_agents(self) -> dict[str, list[AgentView]]:
        agents: dict[str, list[AgentView]] = {}
        abbreviate = cache(try_abbreviate)
        for view in self._node.balancers.list_reports():
            agents.setdefault(abbreviate(view.name), []).append(view)
        return agents

    def _count_balancers(self) -> dict[str, int]:
        with self.feed.open_index() as index:
            return {name: len(service.balancers) for name, service in index.services.items()}

    def find_forgettable(self, place: str, services: Container[str] | None = None) -> dict[str, list[bytes]]:
        down = [link.datacenter for link in self._node.links.link_statuses() if link.state is not LinkState.LIVE]
        with self.feed.open_index() as index:
            balancers = (item for service in index.services.values() for item in service.balancers.values())
            silent, now_ms = {item.process for item in balancers if not item.is_live}, self._node.now_ms()
            return {
                f"{service.name}: {description}": keys
                for name, service in sorted(index.services.items())
                if services is None or name in services
                for description, keys in list_forgettable(service, place, down, silent, now_ms).items()
            }

    def find_backend(self, service: str, address: str) -> dict[str, BackendStatus]:
        services = self._describe_services(_Query(service, address))
        return {item.name: item.backends[0] for item in services}

    def explain_stranding(self, service: str, *addresses: str) -> str:
        with self.feed.open_index() as index:
            item = index.services.get(abbreviate_service(service))
            return (
                explain_stranding(item, self._node.summary().datacenter, addresses, self._node.now_ms()) if item else ""
            )

    def _describe_services(self, query: _Query) -> list[ServiceStatus]:
        selected = query.service and abbreviate_service(query.service)
        node = self._gather_knowledge()
        described = []
        with self.feed.open_index() as index:
            node = node._replace(now_ms=self._node.now_ms())
            for stored_name, service in index.services.items():
                if selected in ("", stored_name) and (result := self._read_records(service, node, query)):
                    described.append(result)
            has_sticks = any(item.sources.stick_servers for _, findings in described for item in findings)
            server_names = collect_server_names(index.services.values()) if has_sticks else {}
        described.sort(key=lambda pair: pair[0].name)
        if not query.counts_sessions:
            return [status for status, _ in described]
        # The records are read before the sessions, so a confirmed drain has all its sessions counted.
        now_ms = self._node.now_ms()
        addresses = {
            backend.address
            for status, findings in described
            for backend, item in zip(status.backends, findings, strict=True)
            if item.sources.flow_roles or item.is_forwarded
        }
        counter = SessionCounter(self._node.state, now_ms, server_names, self._flow_counter.count(addresses, now_ms))
        return [_add_sessions(status, findings, counter, self._expiries) for status, findings in described]

    def _gather_knowledge(self) -> NodeKnowledge:
        node = self._node
        imports = dict(node.state.imports)
        return NodeKnowledge(
            node.summary().datacenter,
            node.now_ms(),
            node.links.link_statuses(),
            {name for name, progress in imports.items() if progress.source_ms},
            node.balancers.is_complete,
        )

    def _read_records(
        self, service: ServiceIndex, node: NodeKnowledge, query: _Query
    ) -> tuple[ServiceStatus, list[_Findings]] | None:
        found = describe_backends(
            service, node.datacenter, node.now_ms, query.address, with_unlisted=query.with_unlisted
        )
        if not found:
            return None
        name = service.name
        found = [add_deadline_warning(backend, service, node.datacenter, node.now_ms) for backend in found]
        backends = tuple(self._with_history(name, backend) for backend in found)
        status = ServiceStatus(
            name, len(service.balancers), (), backends, absent=abridge(list_absent(service, node.now_ms))
        )
        if query.agents is None and not query.counts_sessions:
            return status, []
        evidence = ServiceEvidence(service, (query.agents or {}).get(service.stored_name, ()), node, query.exclude)
        sources = _find_session_sources(service, evidence, backends) if query.counts_sessions else []
        if query.agents is None:
            return status, [_Findings(item, None) for item in sources]
        status = replace(
            status,
            unconfirmed=abridge(evidence.list_unconfirmed()),
            warnings=abridge(evidence.list_warnings()),
            return_addresses=list_return_addresses(service),
            retired_return_addresses=list_retired_return_addresses(service),
            shared_return_addresses=list_shared_return_addresses(service),
            allows_return_prefixes=allows_return_prefixes(service),
            excluded=tuple(evidence.list_excluded()),
        )
        results = (add_deadline_result(_with_readiness(item, evidence), status, node.now_ms) for item in backends)
        status = replace(status, backends=tuple(results))
        uses = (find_remaining_use(backend, evidence, with_unlisted=query.with_unlisted) for backend in backends)
        kinds = {balancer.report.kind for balancer in service.balancers.values() if balancer.is_live}
        is_forwarded = bool(kinds) and kinds <= {CONNTRACK_AGENT, IPVS_AGENT, PYTHON_BALANCER}
        return status, [
            item._replace(is_forwarded=is_forwarded) for item in map(_combine_findings, sources, uses, strict=False)
        ]

    def _with_history(self, service: str, backend: BackendStatus) -> BackendStatus:
        history = self._history.get((service, backend.address))
        return replace(backend, session_history=history) if history else backend


def _list_alerts(service: ServiceStatus) -> Iterator[Alert]:
    if service.absent:
        yield create_alert(
            DRAINS_BLOCKED, service.name, f"drains of {service.name} will wait for the {service.absent[0]}"
        )
    for backend in service.backends:
        subject = f"{backend.address} of {service.name}"
        if backend.health is BackendHealth.DOWN and backend.state is BackendState.ENABLED:
            yield create_alert(BACKEND_DOWN, subject, f"backend {subject} is down: {describe_failures(backend)}")
        if backend.deadline_warning:
            yield create_alert(LAST_BACKEND_DEADLINE, subject, f"backend {subject}: {backend.deadline_warning}")


def _with_readiness(backend: BackendStatus, evidence: ServiceEvidence) -> BackendStatus:
    is_ready = backend.is_usable and evidence.gets_new_sessions(backend.address)
    return replace(backend, gets_new_sessions=True) if is_ready else backend


def _combine_findings(sources: SessionSources, use: BackendUse | None) -> _Findings:
    """Includes the flows of a backend that is out of service, because a gateway or director need not write a report."""
    if use is not None:
        sources = sources._replace(flow_roles=sources.flow_roles | {FlowRole.TEMPLATE})
    return _Findings(sources, use)


def _find_session_sources(
    service: ServiceIndex, evidence: ServiceEvidence, backends: Iterable[BackendStatus]
) -> list[SessionSources]:
    kinds = {balancer.report.kind for balancer in service.balancers.values()}
    flow_roles = frozenset(role for kind, role in _SESSION_FLOWS.items() if kind in kinds)
    knows_stick_servers = evidence.knows_stick_servers
    unable_to_report = evidence.list_unable_to_report()
    sources = []
    for backend in backends:
        statements = tally.statements if (tally := service.backends.get(backend.address)) else {}
        servers = sorted({server for statement in statements for server in statement.entry.stick_servers})
        sources.append(SessionSources(flow_roles, servers, knows_stick_servers, unable_to_report))
    return sources


def _add_sessions(
    status: ServiceStatus, findings: Iterable[_Findings], counter: SessionCounter, expiries: ExpiryTracker
) -> ServiceStatus:
    backends = []
    for backend, (sources, use, is_forwarded) in zip(status.backends, findings, strict=True):
        sessions = counter.count(status.name, backend.address, sources)
        result = replace(backend, sessions=sessions.total)
        if use is not None:
            key = status.name, backend.address
            expired_ms = 0 if sessions.by_place else expiries.get_past_expiry_ms(*key, counter.now_ms)
            total_use = counter.add_forwarded_connections(backend.address, use)
            result = judge_drain(
                result, sessions, total_use, is_confirmed=not status.unconfirmed, expired_ms=expired_ms
            )
            if sessions.by_place and not result.safe_to_stop and result.state is not BackendState.DISABLED:
                end_ms = counter.find_last_expiry_ms(*key, sources)
                expiries.record(*key, end_ms)
                result = replace(result, earliest_end_ms=end_ms)
        elif is_forwarded:
            connections = counter.count_forwarded_connections(backend.address).total()
            if connections or FlowRole.ASSIGNMENT not in sources.flow_roles:  # a Python balancer need not write any
                result = replace(result, connections=connections)
        backends.append(result)
    return replace(status, backends=tuple(backends))
