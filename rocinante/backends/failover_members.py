"""Derives the state of each balancer of a service from its report. Performs no I/O."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, Final, NamedTuple

from rocinante.backends import records
from rocinante.backends.evacuation.records import names_host
from rocinante.backends.index import Balancer
from rocinante.backends.readiness import NOT_REPORTED, LeftOut, Readiness, hash_return_address
from rocinante.backends.votes import BackendEntry
from rocinante.formats.agents import AgentView
from rocinante.formats.duration import format_duration
from rocinante.formats.evacuation import TrafficMove
from rocinante.formats.failover import BalancerState, BalancerStatus

_KERNEL_KINDS: Final = {records.CONNTRACK_AGENT: "gateway", records.IPVS_AGENT: "director"}
_KINDS: Final = _KERNEL_KINDS | {records.AFFINITY_AGENT: "proxy", records.HAPROXY_AGENT: "HAProxy"}
_FILTERS: Final = "of its --exclude, --exclude-port, --address, --port, --protocol or --zone"
_UNSHARED_RISK: Final = ", so newer connections would not survive a move from or to this host"
_UNSTORED_EVACUATION: Final = "a move is running, or the cluster has lost the record of its evacuation"
_LACKS_SERVICE: Final[Mapping[str, Any]] = {
    "state": BalancerState.DEGRADED,
    "reason": "it attracts the service's address, but its file lacks the service",
    "connections": 0,
}


@dataclass(frozen=True, slots=True, eq=False)
class Member:
    """A balancer of one service."""

    status: BalancerStatus
    group: tuple[object, ...]
    """Equal for the balancers that can take over from each other."""
    entries: Mapping[str, BackendEntry]
    is_replicated: bool = False
    has_failover: bool = False
    keeps_connections: bool = False
    listen_hosts: int = 0
    follows_guests: bool = True
    """Whether it can send a session to a backend that it does not list."""
    sync_delay_ms: int = 0
    left_out: LeftOut = NOT_REPORTED.left_out
    readiness: Readiness = NOT_REPORTED
    is_reporting: bool = False
    evacuations: tuple[TrafficMove, ...] = ()
    """The stored ones of its host and its datacenter."""
    own_state: tuple[BalancerState, str] = BalancerState.UNKNOWN, ""
    """The state and reason that it has apart from them."""
    return_addresses: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.status.host} in {self.status.datacenter}"

    def list_unshared(self) -> Iterator[tuple[int, str]]:
        """Yields the number of connections that it carries and leaves out for each cause, with a description."""
        for count, cause in (
            (self.left_out.masqueraded, "of their source address: replace masquerade with snat to a --virtual-address"),
            (self.left_out.local, "their backend is on that host"),
            (self.left_out.filtered, _FILTERS),
        ):
            if count:
                yield count, f"{self} does not share {count:,} of its connections, because {cause}"

    def list_uninstalled(self) -> Iterator[tuple[int, str]]:
        """Yields the number of the others' connections that it leaves out, with a description."""
        if count := self.left_out.uninstalled:
            yield count, f"{self} does not install {count:,} of the others' connections, because {_FILTERS}"

    def list_path_faults(self, successors: Iterable[Member]) -> Iterator[str]:
        """Yields a description for each of these gateways whose probes show that it could not continue its flows."""
        fault = self.readiness.path_fault
        for item in successors if fault.successors else ():
            if any(hash_return_address(address) in fault.successors for address in item.return_addresses):
                yield f"{item} could not continue the connections of {self}: {fault.reason}".removesuffix(": ")

    def list_untested_paths(self, successors: Iterable[Member]) -> Iterator[str]:
        """Yields each path that these balancers need to continue its flows, and that has not passed its probes.
        Only gateways have probes. The active gateway of a pair tests their return address for both."""
        has_own_flows = bool(self.return_addresses) and self.own_state[0] is BalancerState.ACTIVE
        passed = self.readiness.passed_successors
        for item in successors if self.status.kind == _KERNEL_KINDS[records.CONNTRACK_AGENT] else ():
            if not item.readiness.has_passed_forward_probe:
                yield f"the forwarding of {item}"
            addresses = set(item.return_addresses).difference(self.return_addresses)
            if has_own_flows and any(hash_return_address(address) not in passed for address in addresses):
                yield f"the path from {item} to the backends of {self}"

    def describe_state(self) -> str:
        state, reason = self.status.state, self.status.reason
        if state is BalancerState.FAILED:
            return f"{self} cannot serve: {reason}"
        return f"{self} is {state}: {reason}" if state.is_known else f"{self}: {reason}"


class _StandbyNeeds(NamedTuple):
    """A standby gets no traffic with which to test its setup, so it must have the daemons that its active peer has."""

    static_addresses: set[str]
    """The return addresses whose routes work without BGP."""
    vrrp_pairs: set[tuple[int, tuple[str, ...]]]
    """The takeover groups and return addresses whose virtual addresses a VRRP daemon moves."""
    attended: set[tuple[int, tuple[str, ...]]]
    """Those that have a balancer that may hold the virtual addresses."""


def list_members(balancers: Iterable[Balancer], now_ms: int, evacuations: Sequence[TrafficMove] = ()) -> list[Member]:
    balancers = list(balancers)
    active = [
        item.report
        for item in balancers
        if not item.is_inactive and item.report.readiness.state is BalancerState.ACTIVE
    ]
    needs = _StandbyNeeds(
        {address for item in active if not item.readiness.has_bgp_session for address in item.return_addresses},
        {(item.readiness.takeover_group, item.return_addresses) for item in active if item.readiness.has_vrrp_daemon},
        {
            (item.report.readiness.takeover_group, item.report.return_addresses)
            for item in balancers
            if item.is_inactive or item.report.readiness.state is not BalancerState.STANDBY
        },
    )
    return [_build_member(item, _find_state(item, needs, now_ms), evacuations, now_ms) for item in balancers]


def describe_stranger(agent: AgentView, datacenter: str) -> Member:
    """Describes a balancer that the nodes know only through the registry of agents."""
    reason = agent.problem or f"its agent (version {agent.version}) writes no report"
    return Member(BalancerStatus(agent.host, datacenter, "proxy", BalancerState.UNKNOWN, reason), (), {})


def add_hosts_without_service(services: Sequence[Sequence[Member]], others: Iterable[Member]) -> list[list[Member]]:
    """Adds to the members of each service the hosts that attract its address for another one, and would drop its
    clients."""
    attracting: dict[tuple[str, int], dict[tuple[str, str], BalancerStatus]] = defaultdict(dict)
    for item in chain(*services, others):
        if item.listen_hosts and (item.status.state.is_ready or item.status.state is BalancerState.DEGRADED):
            attracting[item.status.kind, item.listen_hosts][item.status.host, item.status.datacenter] = item.status
    results = []
    for members in services:
        present = {(item.status.host, item.status.datacenter) for item in members}
        examples = {(item.status.kind, item.listen_hosts): item for item in members}
        lacking = (
            replace(example, status=replace(status, **_LACKS_SERVICE), entries={}, is_replicated=True)
            for address, example in examples.items()
            for host, status in attracting.get(address, {}).items()
            if host not in present
        )
        results.append([*members, *lacking])
    return results


def _find_state(balancer: Balancer, needs: _StandbyNeeds, now_ms: int) -> tuple[BalancerState, str]:
    report = balancer.report
    readiness = report.readiness
    age = format_duration(max(0, now_ms - balancer.updated_ms))
    risk = _UNSHARED_RISK if report.kind in _KERNEL_KINDS else ""
    if report.stopped_ms or readiness.state is BalancerState.STOPPED:
        return BalancerState.STOPPED, f"its agent has been stopped for {age}{risk}"
    if not balancer.is_live:
        return BalancerState.SILENT, f"its agent has been silent for {age}{risk}"
    if readiness == NOT_REPORTED:
        return BalancerState.UNKNOWN, "its agent has not reported its readiness"
    if readiness.state is BalancerState.STANDBY:
        if not (readiness.has_bgp_session or needs.static_addresses.issuperset(report.return_addresses)):
            return BalancerState.WITHDRAWN, "it has no BGP session"
        if not readiness.has_vrrp_daemon and (readiness.takeover_group, report.return_addresses) in needs.vrrp_pairs:
            return BalancerState.WITHDRAWN, "keepalived is not running"
        if (readiness.takeover_group, report.return_addresses) not in needs.attended:
            return BalancerState.FAILED, "neither it nor a peer with its settings holds the virtual addresses"
    return readiness.state, readiness.reason


def describe_untested(paths: Iterable[str]) -> str:
    return f"not tested: {', '.join(paths)}"


def format_age(move: TrafficMove, now_ms: int) -> str:
    return f"{format_duration(max(1000, now_ms - move.updated_ms))} ago"


def _describe_evacuation(move: TrafficMove, now_ms: int) -> str:
    details = (f"by {move.requested_by}" * bool(move.requested_by), f"for the owner {move.owner}" * bool(move.owner))
    text = " ".join(filter(None, (f"{move.place} was evacuated {format_age(move, now_ms)}", *details)))
    return f"{text}: {move.message}" if move.message else text


def _build_member(
    balancer: Balancer, own_state: tuple[BalancerState, str], evacuations: Iterable[TrafficMove], now_ms: int
) -> Member:
    """A host is evacuated only if it has reported that. Without an agent, it keeps its routes and its clients."""
    report = balancer.report
    readiness = report.readiness
    is_kernel = report.kind in _KERNEL_KINDS
    state, reason = own_state
    stored = tuple(
        item for item in evacuations if is_kernel and names_host(item.place, report.host, balancer.datacenter)
    )
    if readiness.is_evacuated and (stored or not balancer.is_inactive):
        state = BalancerState.EVACUATED
        reason = _describe_evacuation(stored[0], now_ms) if stored else _UNSTORED_EVACUATION
    connections = sessions = None
    if state in (BalancerState.EVACUATED, BalancerState.WITHDRAWN, BalancerState.FAILED):
        connections = 0
    elif state.is_known and not is_kernel:
        sessions = readiness.sessions
    elif state.is_known and not report.problem:
        connections = sum(entry.carried_flows for entry in report.entries.values())
    kind = _KINDS.get(report.kind, report.kind)
    places = tuple(item.place for item in stored)
    return Member(
        BalancerStatus(report.host, balancer.datacenter, kind, state, reason, connections, sessions, places),
        (kind, readiness.takeover_group, balancer.datacenter if readiness.is_local else ""),
        {} if state is BalancerState.EVACUATED else report.entries,
        readiness.is_replicated,
        report.has_failover,
        is_kernel,
        readiness.listen_hosts,
        report.kind != records.HAPROXY_AGENT,
        readiness.sync_delay_ms,
        readiness.left_out,
        readiness=readiness,
        is_reporting=not balancer.is_inactive,
        evacuations=stored,
        own_state=own_state,
        return_addresses=report.return_addresses,
    )
