"""Derives the status of a service and its backends from the index of its records. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rocinante.formats.agents import AgentState, AgentView
from rocinante.formats.backend_records import BackendIntent, digest_intents
from rocinante.formats.backend_verdicts import ServiceVerdict
from rocinante.formats.backend_votes import BackendVerdict, Vote, VoteCounter
from rocinante.formats.backends import BackendHealth, BackendState, BackendStatus
from rocinante.formats.balancers import describe_balancer
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.backend_index import BackendTally, Balancer, ServiceIndex
from rocinante.server.monitoring.backend_verdicts import read_verdict


def describe_backends(service: ServiceIndex, datacenter: str, now_ms: int, address: str = "") -> list[BackendStatus]:
    """Returns the state and health of each backend, or only of `address`, without its sessions."""
    intents = service.get_intents()
    listings = service.get_listings()
    verdict = read_verdict(service, datacenter)
    statuses = []
    addresses = {*service.backends, *listings, *intents}
    for name in sorted(addresses & {address} if address else addresses, key=lambda name: (len(name), name)):
        tally = service.backends.get(name) or BackendTally()
        if name in intents or name in listings or any(not item.entry.is_guest for item in tally.statements):
            intent = intents.get(name) or BackendIntent(service.stored_name, name, BackendState.ENABLED)
            result = _find_result(service, name, verdict, now_ms) if tally.failures else BackendVerdict()
            statuses.append(_describe_backend(intent, tally, listings.get(name, ""), result))
    return statuses


def _find_result(service: ServiceIndex, address: str, verdict: ServiceVerdict | None, now_ms: int) -> BackendVerdict:
    """Returns the published result. Without one, counts like a balancer that has known the failure from its start."""
    if verdict is not None:
        return verdict.backends.get(address, BackendVerdict())
    tally = service.backends[address]
    votes = {address: tally.count_ballots()}, service.observer_count, service.response_wait_ms
    counter = VoteCounter()
    counter.count(*votes, tally.oldest_failures[0].since_ms / 1000)
    return counter.count(*votes, now_ms / 1000)[address]


def _describe_backend(
    intent: BackendIntent, tally: BackendTally, listing_origin: str, result: BackendVerdict
) -> BackendStatus:
    listers = [statement for statement in tally.statements if not statement.entry.is_guest]
    checks = [
        (statement.entry, number)
        for statement, number in tally.statements.items()
        if statement.has_vote and statement.entry.vote not in (Vote.UNCHECKED, Vote.ABSTAINING)
    ]
    checking = sum(number for _, number in checks)
    health = BackendHealth.UP if checking else BackendHealth.UNCHECKED
    if tally.failures:
        health = BackendHealth.DOWN if result.is_down else BackendHealth.SUSPECT
    return BackendStatus(
        address=intent.address,
        state=intent.state,
        reason=intent.reason,
        changed_by=intent.changed_by,
        changed_ms=intent.changed_ms,
        draining_in_file=bool(listers) and all(lister.entry.is_draining for lister in listers),
        datacenters=tuple(sorted({lister.datacenter for lister in listers} or {listing_origin} - {""})),
        health=health,
        observers=checking,
        failing=len(tally.failures),
        failures=tally.oldest_failures,
        is_flapping=2 * sum(number for entry, number in checks if entry.is_flapping) > checking,
        holds_sessions=result.holds_sessions,
        owner=intent.owner,
        deadline_ms=intent.deadline_ms,
        cut_sessions=intent.cut_sessions,
        cut_connections=intent.cut_connections,
    )


def list_unconfirmed(
    service: ServiceIndex, agents: Iterable[AgentView], links: Iterable[LinkView], now_ms: int
) -> Iterator[str]:
    """Yields each datacenter and balancer that may not know the current states. `agents` are this datacenter's
    balancers that have the service's name, which include those that write no status records."""
    balancers = [balancer for _, balancer in sorted(service.balancers.items())]
    without_reports = set(service.get_listings().values()) - {balancer.datacenter for balancer in balancers}
    for link in links:
        if link.state is not LinkState.LIVE:
            yield f"datacenter {link.datacenter}: its link is {link.state}"
        elif link.lag_ms > constants.BACKEND_LINK_LAG_MS_MAX:
            yield f"datacenter {link.datacenter}: its link lags by {link.lag_ms // 1000} s"
        elif link.datacenter in without_reports:
            yield f"datacenter {link.datacenter}: it lists backends, but none of its agents follows drains"
    digest = digest_intents(service.get_intents().values())
    for balancer in balancers:
        if not balancer.is_live:
            yield f"{balancer}: silent for {(now_ms - balancer.updated_ms) // 1000} s"
        elif balancer.report.intents_digest != digest:
            yield f"{balancer}: has not confirmed the last change"
    followers = {(balancer.report.host, balancer.report.pid) for balancer in balancers}
    updated_ms = {f"{balancer.report.instance:x}": balancer.updated_ms for balancer in balancers}
    for agent in agents:
        pid, follows_drains = (agent.pid, bool(agent.status_instance)) if agent.pid else _parse_old_report(agent)
        has_successor = updated_ms.get(agent.status_instance, 0) > now_ms - agent.heard_ms
        if (agent.host, pid) in followers or has_successor:
            continue
        if agent.state is AgentState.SILENT:
            yield f"{describe_balancer(agent)}: silent"
        elif follows_drains:  # it is starting
            yield f"{describe_balancer(agent)}: has not confirmed the last change"
        else:
            yield f"{describe_balancer(agent)}: does not follow drains (version {agent.version})"


def _parse_old_report(agent: AgentView) -> tuple[int | None, bool]:
    """Returns the PID of a balancer of 0.7.0 or older, and whether it follows drains. Its label is
    "[agent, ]pid NUMBER"."""
    number = agent.place.rpartition("pid ")[2]
    follows_drains = agent.place.startswith("agent ") and not agent.version.startswith("0.6.")
    return int(number) if number.isdecimal() else None, follows_drains


def find_balancer_awaiting_sessions(service: ServiceIndex, address: str) -> Balancer | None:
    """Returns a balancer that has sent clients to a backend whose sessions may not be stored yet."""
    tally = service.backends.get(address)
    if tally is None or not any(statement.entry.awaits_sessions for statement in tally.statements):
        return None
    entries = ((balancer, balancer.report.entries.get(address)) for balancer in service.balancers.values())
    return next(balancer for balancer, entry in entries if entry and entry.awaits_sessions)


def explain_stranding(service: ServiceIndex, datacenter: str, addresses: Iterable[str], now_ms: int) -> str:
    """Returns who would have no usable backend without these, or ""."""
    backends = describe_backends(service, datacenter, now_ms)
    usable = {backend.address for backend in backends if backend.is_usable} - set(addresses)
    live = [balancer for balancer in service.balancers.values() if balancer.is_live]
    if live:  # a listing outlives its agent
        usable = {name for name in usable & service.backends.keys() if _has_live_lister(service.backends[name])}
    if not usable:
        return service.name
    for balancer in live:
        entries = balancer.report.entries
        if balancer.report.has_failover or all(name not in entries or entries[name].is_guest for name in addresses):
            continue
        if not any(name in usable and not entry.is_guest for name, entry in entries.items()):
            return f"{service.name} at the {balancer}"
    return ""


def _has_live_lister(tally: BackendTally) -> bool:
    return any(statement.is_live and not statement.entry.is_guest for statement in tally.statements)
