"""Decides what the balancers of a service have confirmed, and what they still use.

**A missing or failed report means unknown, never zero.** Every balancer that may have users must be live, confirm the
current states, and count no connection. Only the operator can waive that, by excluding its host or datacenter."""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from rocinante.backends import constants
from rocinante.backends.index import BackendTally, Balancer, ServiceIndex, Statement, make_statement
from rocinante.backends.records import (
    AFFINITY_AGENT,
    CONNTRACK_AGENT,
    HAPROXY_AGENT,
    IPVS_AGENT,
    PYTHON_BALANCER,
    digest_intents,
)
from rocinante.backends.status import explain_stranding
from rocinante.backends.votes import REPORT_SILENT_MS, Loss, Vote
from rocinante.formats.agents import AgentState, AgentView
from rocinante.formats.backends import BackendUsage
from rocinante.formats.balancers import describe_balancer
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.duration import format_duration
from rocinante.formats.failover import BalancerState

_REPLICATED_TABLE: Final = "replicated table"


class NodeKnowledge(NamedTuple):
    """What a node knows apart from the status records."""

    datacenter: str
    now_ms: int
    links: Collection[LinkView]
    known_datacenters: Collection[str]
    """The linked datacenters whose services are on record, even while their link is down."""
    has_all_agents: bool
    """Whether every running balancer of this datacenter has reported since the node started, or missed some reports."""


class BackendUse(NamedTuple):
    """What the balancers report on a backend that is out of service."""

    connections: list[BackendUsage]
    """The proxies and Python balancers that have some."""
    unknown: list[str]
    """Why there may be more."""
    is_complete: bool
    """Whether every balancer has counted."""
    awaiting: Balancer | None
    """A balancer that has sent it clients whose sessions may not be stored yet."""
    reported_ms: float
    """Every live balancer has reported since this time."""
    forwarded: BackendUsage | None = None
    """The gateway or director with the most connections. The others have copies of the same ones."""
    loss: Loss = Loss.NONE
    """What most of its failing observers take as lost."""
    idle_s: int | None = None
    """The time for which none of the connections has had a packet at any balancer. None if that is unknown."""
    ttl_s: float = math.inf
    """The idle time after which the connections delay no drain."""


class ServiceEvidence:
    """The evidence on one service, without the hosts and datacenters in `exclude`. `agents` are this datacenter's
    balancers that have the service's name, which include those that write no status records."""

    def __init__(
        self, service: ServiceIndex, agents: Iterable[AgentView], node: NodeKnowledge, exclude: Iterable[str] = ()
    ) -> None:
        self._service = service
        self._node = node
        self._exclude = {name.lower(): name for name in exclude}
        self._digest = digest_intents(service.get_intents().values())
        self._balancers: list[Balancer] = []
        self._excluded_balancers: list[Balancer] = []
        for _, balancer in sorted(service.balancers.items()):
            is_excluded = self._is_excluded(balancer.report.host, balancer.datacenter)
            is_excluded |= balancer.is_inactive and service.is_evacuated(balancer)
            (self._excluded_balancers if is_excluded else self._balancers).append(balancer)
        self._stopped = [item for item in self._balancers if item.report.readiness.state is BalancerState.STOPPED]
        self.strangers = list(self._select_agents_without_report(agents))
        """The balancers that only the registry of agents knows."""
        self._is_applied = all(item.report.intents_digest == self._digest for item in self._balancers if item.is_live)

    def _is_excluded(self, *names: str) -> bool:
        return bool(self._exclude) and any(name.lower() in self._exclude for name in names)

    def _select_agents_without_report(self, agents: Iterable[AgentView]) -> Iterator[AgentView]:
        balancers = self._service.balancers.values()
        followers = {(balancer.report.host, balancer.report.pid) for balancer in balancers}
        updated_ms = {f"{balancer.report.instance:x}": balancer.updated_ms for balancer in balancers}
        for agent in agents:
            has_successor = updated_ms.get(agent.status_instance, 0) > self._node.now_ms - agent.last_contact_ms
            is_forgotten = agent.state is AgentState.SILENT and agent.status_instance and agent.ready
            if not ((agent.host, agent.pid) in followers or has_successor or is_forgotten):
                yield agent

    # --- the service

    @property
    def has_live_balancer(self) -> bool:
        return any(balancer.is_live for balancer in self._balancers)

    @property
    def knows_stick_servers(self) -> bool:
        """Whether all of HAProxy's names for the backends are known, and its agents store its entries."""
        agents = (item for item in self._balancers if item.report.kind == HAPROXY_AGENT)
        return all(item.is_live and not item.report.stopped_ms for item in agents)

    def list_unable_to_report(self) -> list[str]:
        """Returns the agents that have a problem and no report, such as a HAProxy agent without `flows: write`."""
        return [
            describe_balancer(agent)
            for agent in self.strangers
            if agent.status_instance and agent.problem and not self._is_excluded(agent.host, self._node.datacenter)
        ]

    def list_unconfirmed(self) -> Iterator[str]:
        """Yields each datacenter and balancer that may not know the current states."""
        node = self._node
        yield from (cause for _, cause in self.list_unconfirmed_datacenters())
        if not (node.has_all_agents or self._is_excluded(node.datacenter)):
            yield f"datacenter {node.datacenter}: this node has not heard from all balancers yet"
        for balancer in self._balancers:
            if balancer.report.stopped_ms or not balancer.is_live:
                yield _describe_absence(balancer, node.now_ms)
            elif balancer.report.intents_digest != self._digest:
                yield f"{balancer}: has not confirmed the last change"
        for agent in self.strangers:
            if self._is_excluded(agent.host, node.datacenter):
                continue
            if agent.state is AgentState.SILENT:
                yield f"{describe_balancer(agent)}: silent"
            elif agent.status_instance and agent.problem:
                yield f"{describe_balancer(agent)}: {agent.problem}"
            elif agent.status_instance:  # it is starting
                yield f"{describe_balancer(agent)}: has not confirmed the last change"
            else:
                yield f"{describe_balancer(agent)}: does not follow drains (version {agent.version})"

    def list_unconfirmed_datacenters(self) -> Iterator[tuple[str, str]]:
        """Yields each datacenter whose reports may be missing, with the cause."""
        service = self._service
        reporting = {balancer.datacenter for balancer in service.balancers.values()}
        for link in self._node.links:
            name = link.datacenter
            if self._is_excluded(name) or (name in self._node.known_datacenters and not service.has_run_in(name)):
                continue
            has_sessions = self._has_sessions_of_partly_live(link)
            if link.state is not LinkState.LIVE and not has_sessions:
                yield name, f"datacenter {name}: its link is {link.state}"
            elif not has_sessions and link.lag_ms > constants.BACKEND_LINK_LAG_MS_MAX:
                yield name, f"datacenter {name}: its link lags by {link.lag_ms // 1000} s"
            elif name in service.datacenters and name not in reporting:
                yield name, f"datacenter {name}: it lists backends, but none of its agents follows drains"

    def _has_sessions_of_partly_live(self, link: LinkView) -> bool:
        """Returns whether a link that is out of capacity has all sessions of the service. Only those of affinity agents
        are known to belong to it."""
        return (
            link.partly_live
            and self._service.stored_name not in link.skipped_services
            and all(balancer.report.kind == AFFINITY_AGENT for balancer in self._service.balancers.values())
        )

    def list_warnings(self) -> Iterator[str]:
        for link in self._node.links:
            if self._has_sessions_of_partly_live(link) and not self._is_excluded(link.datacenter):
                yield f"datacenter {link.datacenter}: its link is out of capacity, so gateways' flows may be missing"
        for balancer in self._balancers:
            if balancer.is_live and not (balancer.report.counts_connections or balancer.report.problem):
                yield f"{balancer}: does not count open connections"

    def list_excluded(self) -> list[str]:
        """Returns the excluded names that are those of a datacenter, or of a host of the service."""
        names = {
            self._node.datacenter,
            *(link.datacenter for link in self._node.links),
            *(name for item in self._excluded_balancers for name in (item.report.host, item.datacenter)),
            *(agent.host for agent in self.strangers),
        }
        return sorted({self._exclude[name.lower()] for name in names if self._is_excluded(name)})

    # --- one backend

    def _list_listers(self, address: str, without: Sequence[Balancer] = ()) -> list[Statement]:
        if (tally := self._service.backends.get(address)) is None:
            return []
        statements: Iterable[Statement] = tally.statements
        if omitted := [*self._excluded_balancers, *without]:
            pairs = ((item, item.report.entries.get(address)) for item in omitted if not item.is_absent)
            statements = Counter(tally.statements) - Counter(
                make_statement(item, entry) for item, entry in pairs if entry
            )
        return [statement for statement in statements if not statement.entry.is_guest]

    def is_listed(self, address: str) -> bool:
        return bool(self._list_listers(address))

    def is_drained_by_listers(self, address: str) -> bool:
        """Returns whether no balancer that lists a backend gives it new sessions, even without a stored state."""
        return all(statement.entry.is_draining for statement in self._list_listers(address))

    def gets_new_sessions(self, address: str) -> bool:
        """Returns whether every live balancer that lists an enabled backend knows that, and finds it healthy. An
        agent that has stopped is live for a moment, but has taken back its failures."""
        listers = [statement for statement in self._list_listers(address, self._stopped) if statement.is_live]
        if not (listers and self._is_applied):
            return False
        # An observer that responds to a failure may still be rising, but is not known to be.
        accepted = (Vote.UP, Vote.PASSING) if self._service.backends[address].failures else (Vote.UP,)
        return all(
            (entry.vote in accepted or (entry.vote == Vote.UNCHECKED and not statement.runs_checks))
            and not (entry.is_draining or entry.is_flapping)
            for statement in listers
            for entry in (statement.entry,)
        )

    def find_use(self, address: str, *, has_state: bool) -> BackendUse:
        """Adds up the live balancers' statements. `has_state` says whether the operator has set a state."""
        connections: dict[object, BackendUsage] = {}
        unknown = []
        awaiting = None
        is_complete = True
        for balancer in self._balancers:
            report = balancer.report
            entry = report.entries.get(address)
            if not balancer.is_live or report.stopped_ms:
                is_complete = False
                continue
            if entry and entry.awaits_sessions:
                awaiting = awaiting or balancer
            if report.problem:
                unknown.append(f"{balancer} cannot count connections: {report.problem}")
            elif not report.counts_connections:
                is_complete = False
                if entry and entry.connections is None and not has_state:
                    unknown.append(f"{balancer} confirms only a drain by command")
            elif entry and entry.connections is None:
                unknown.append(f"{balancer} has not counted its connections yet")
            if entry and entry.connections and not report.problem:
                source = _identify_connection_source(balancer)
                if source not in connections or connections[source].connections < entry.connections:
                    connections[source] = BackendUsage(
                        str(balancer), connections=entry.connections, owners=entry.owners
                    )
        reported_ms = min((item.updated_ms for item in self._balancers if item.is_live), default=math.inf)
        forwarded = connections.pop(_REPLICATED_TABLE, None)
        is_complete = is_complete and not unknown
        loss = self._find_loss(address)
        use = BackendUse(list(connections.values()), unknown, is_complete, awaiting, reported_ms, forwarded, loss)
        return self._add_idle_time(use, address)

    def _add_idle_time(self, use: BackendUse, address: str) -> BackendUse:
        """A copy is idle while another gateway carries its connection, so that one counts even if it is excluded."""
        carriers = [item for item in self._excluded_balancers if _identify_connection_source(item) == _REPLICATED_TABLE]
        times_s, ttls_s = [], []
        for balancer in (*self._balancers, *(item for item in carriers if not item.is_inactive)):
            if (entry := balancer.report.entries.get(address)) and entry.connections != 0:
                if entry.idle_s is None:
                    return use
                times_s.append(entry.idle_s)
                ttls_s.append(balancer.report.ttl_ms / 1000 or math.inf)
        if not times_s:
            return use
        # The records of a gateway that has failed lack its last packets.
        times_s += (max(0, self._node.now_ms - item.updated_ms) // 1000 for item in carriers if item.is_inactive)
        return use._replace(idle_s=min(times_s), ttl_s=max(ttls_s))

    def _find_loss(self, address: str) -> Loss:
        """After a minute, any failure has cost the sessions, provided that they have a backend to move to."""
        tally = self._service.backends.get(address) or BackendTally()
        half = len(tally.failures) / 2
        if tally.count_observers(lambda entry: entry.loss == Loss.CONNECTIONS) > half:
            return Loss.CONNECTIONS
        began_ms = self._node.now_ms - 1000 * constants.RECOVERY_WAIT_S
        is_lasting = sum(failure.since_ms <= began_ms for failure in tally.failures.values()) > half
        is_moving = is_lasting and not explain_stranding(
            self._service, self._node.datacenter, [address], self._node.now_ms
        )
        is_refused = tally.count_observers(lambda entry: entry.loss > Loss.NONE) > half
        return Loss.SESSIONS if is_refused or is_moving else Loss.NONE


def list_absent(service: ServiceIndex, now_ms: int) -> Iterator[str]:
    """Yields the balancers that have been silent or stopped for longer than a restart takes."""
    for instance in sorted(service.inactive):
        balancer = service.balancers[instance]
        if not service.is_evacuated(balancer) and now_ms - balancer.updated_ms >= REPORT_SILENT_MS:
            yield _describe_absence(balancer, now_ms)


def _describe_absence(balancer: Balancer, now_ms: int) -> str:
    age = format_duration(max(0, now_ms - balancer.updated_ms))
    if balancer.report.stopped_ms:
        return f"{balancer}: stopped for {age}, but its proxy may still have users"
    return f"{balancer}: silent for {age}"


def _identify_connection_source(balancer: Balancer) -> object:
    """Returns a value that is equal for balancers that count the same connections. Those are all gateways and
    directors, and the agents of one host, which see the same sockets."""
    report = balancer.report
    if report.kind in (CONNTRACK_AGENT, IPVS_AGENT):
        return _REPLICATED_TABLE
    return report.instance if report.kind == PYTHON_BALANCER else (balancer.datacenter, report.host)
