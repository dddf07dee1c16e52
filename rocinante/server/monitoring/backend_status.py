"""Derives the status of a service and its backends from its stored records. Performs no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from rocinante.formats.agents import AgentState, AgentView
from rocinante.formats.backend_records import BackendIntent, BalancerReport, digest_intents
from rocinante.formats.backend_votes import NO_RESPONSE, REPORT_SILENT_MS, RESPONSE_WAIT_MS, Vote, is_agreed_down
from rocinante.formats.backends import BackendFailure, BackendHealth, BackendState, BackendStatus
from rocinante.formats.balancers import describe_balancer
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.server.monitoring import constants


class Balancer(NamedTuple):
    """A balancer's report, with its datacenter and age."""

    report: BalancerReport
    datacenter: str
    age_ms: int

    @property
    def is_live(self) -> bool:
        return self.age_ms < REPORT_SILENT_MS

    def __str__(self) -> str:
        return f"{self.report.kind} on {self.report.host} in {self.datacenter}, pid {self.report.pid}"


@dataclass(slots=True)
class ServiceRecords:
    """The stored records of one service, without its sessions."""

    name: str
    intents: dict[str, BackendIntent] = field(default_factory=dict)
    balancers: list[Balancer] = field(default_factory=list)
    listings: dict[str, str] = field(default_factory=dict)
    """The datacenter that last wrote the listing of each backend."""


def describe_backends(records: ServiceRecords, now_ms: int) -> list[BackendStatus]:
    """Returns the state and health of each backend, without its sessions."""
    listers: dict[str, list[Balancer]] = defaultdict(list)
    for balancer in records.balancers:
        for address, entry in balancer.report.entries.items():
            if not entry.is_guest:
                listers[address].append(balancer)
    observers = [balancer for balancer in records.balancers if balancer.is_live and balancer.report.check_timeout_ms]
    addresses = sorted({*listers, *records.listings, *records.intents}, key=lambda address: (len(address), address))
    return [_describe_backend(records, address, listers[address], observers, now_ms) for address in addresses]


def _describe_backend(
    records: ServiceRecords, address: str, listers: Sequence[Balancer], observers: Sequence[Balancer], now_ms: int
) -> BackendStatus:
    intent = records.intents.get(address) or BackendIntent(records.name, address, BackendState.ENABLED)
    entries = [observer.report.entries.get(address, NO_RESPONSE) for observer in observers]
    checking = sum(entry.vote not in (Vote.UNCHECKED, Vote.ABSTAINING) for entry in entries)
    failures = [
        BackendFailure(str(observer), entry.since_ms, entry.cause)
        for observer, entry in zip(observers, entries, strict=True)
        if entry.vote >= Vote.FAILING
    ]
    failures.sort(key=lambda failure: failure.since_ms)
    health = BackendHealth.UP if checking else BackendHealth.UNCHECKED
    if failures:
        wait_ms = RESPONSE_WAIT_MS + max(observer.report.check_timeout_ms for observer in observers)
        is_down = is_agreed_down(entries, is_waiting=now_ms < failures[0].since_ms + wait_ms)
        health = BackendHealth.DOWN if is_down else BackendHealth.SUSPECT
    datacenters = {lister.datacenter for lister in listers} or {records.listings.get(address, "")} - {""}
    return BackendStatus(
        address=address,
        state=intent.state,
        reason=intent.reason,
        changed_by=intent.changed_by,
        changed_ms=intent.changed_ms,
        draining_in_file=bool(listers) and all(lister.report.entries[address].is_draining for lister in listers),
        datacenters=tuple(sorted(datacenters)),
        health=health,
        observers=checking,
        failing=len(failures),
        failures=tuple(failures[: constants.BACKEND_FAILURES_LISTED_MAX]),
    )


def list_unconfirmed(records: ServiceRecords, agents: Iterable[AgentView], links: Iterable[LinkView]) -> Iterator[str]:
    """Yields each datacenter and balancer that may not know the current states. `agents` are this datacenter's
    balancers that have the service's name, which include those that write no status records."""
    without_reports = set(records.listings.values()) - {balancer.datacenter for balancer in records.balancers}
    for link in links:
        if link.state is not LinkState.LIVE:
            yield f"datacenter {link.datacenter}: its link is {link.state}"
        elif link.lag_ms > constants.BACKEND_LINK_LAG_MS_MAX:
            yield f"datacenter {link.datacenter}: its link lags by {link.lag_ms // 1000} s"
        elif link.datacenter in without_reports:
            yield f"datacenter {link.datacenter}: it lists backends, but none of its agents follows drains"
    digest = digest_intents(records.intents.values())
    for balancer in records.balancers:
        if not balancer.is_live:
            yield f"{balancer}: silent for {balancer.age_ms // 1000} s"
        elif balancer.report.intents_digest != digest:
            yield f"{balancer}: has not confirmed the last change"
    followers = {(balancer.report.host, f"pid {balancer.report.pid}") for balancer in records.balancers}
    for agent in agents:
        if (agent.host, agent.place.rpartition(", ")[2]) not in followers:
            yield f"{describe_balancer(agent)}: {_explain_missing_report(agent)}"


def _explain_missing_report(agent: AgentView) -> str:
    if agent.state is AgentState.SILENT:
        return "silent"
    if agent.place.startswith("agent ") and not agent.version.startswith("0.6."):  # it is starting, or was replaced
        return "has not confirmed the last change"
    return f"does not follow drains (version {agent.version})"


def explain_stranding(records: ServiceRecords, address: str, now_ms: int) -> str:
    """Returns who would have no usable backend without this one, or ""."""
    backends = describe_backends(records, now_ms)
    live = [balancer for balancer in records.balancers if balancer.is_live]
    listed = [{name for name, entry in balancer.report.entries.items() if not entry.is_guest} for balancer in live]
    usable = {backend.address for backend in backends if backend.is_usable} - {address}
    if live:
        usable &= set[str]().union(*listed)  # a listing outlives its agent
    if not usable:
        return records.name
    for balancer, addresses in zip(live, listed, strict=True):
        if address in addresses and not balancer.report.has_failover and usable.isdisjoint(addresses):
            return f"{records.name} at the {balancer}"
    return ""
