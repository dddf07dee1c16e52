"""Derives the status of a service and its backends from the index of its records."""

from collections.abc import Iterable
from dataclasses import replace

from rocinante.backends.index import BackendTally, ServiceIndex
from rocinante.backends.records import BackendIntent
from rocinante.backends.verdict_planner import read_verdict
from rocinante.backends.verdicts import ServiceVerdict
from rocinante.backends.votes import BackendVerdict, VoteCounter
from rocinante.formats.backends import BackendHealth, BackendState, BackendStatus


def describe_backends(
    service: ServiceIndex, datacenter: str, now_ms: int, address: str = "", *, with_unlisted: bool = False
) -> list[BackendStatus]:
    """Returns the state and health of each backend, or only of `address`, without its sessions. `with_unlisted` returns
    that address even if it is not a backend of the service."""
    intents = service.get_intents()
    listings = service.get_listings()
    verdict = read_verdict(service, datacenter)
    statuses = []
    addresses = {*service.backends, *listings, *intents}
    for name in sorted({address} if address else addresses, key=lambda name: (len(name), name)):
        tally = service.backends.get(name) or BackendTally()
        is_listed = name in listings or any(not item.entry.is_guest for item in tally.statements)
        if name in intents or is_listed or with_unlisted:
            intent = intents.get(name) or BackendIntent(service.stored_name, name, BackendState.ENABLED)
            result = _find_result(service, datacenter, name, verdict, now_ms) if tally.failures else BackendVerdict()
            statuses.append(_describe_backend(intent, tally, listings.get(name, ""), result))
    return statuses


def _find_result(
    service: ServiceIndex, datacenter: str, address: str, verdict: ServiceVerdict | None, now_ms: int
) -> BackendVerdict:
    """Returns the published result. Without one, counts like a balancer that has known the failure from its start."""
    if verdict is not None:
        return verdict.backends.get(address, BackendVerdict())
    tally = service.backends[address]
    votes = {address: tally.count_ballots(datacenter)}, service.observer_count, service.response_wait_ms
    counter = VoteCounter()
    counter.count(*votes, tally.oldest_failures[0].since_ms / 1000)
    return counter.count(*votes, now_ms / 1000)[address]


def _describe_backend(
    intent: BackendIntent, tally: BackendTally, listing_origin: str, result: BackendVerdict
) -> BackendStatus:
    listers = [statement for statement in tally.statements if not statement.entry.is_guest]
    checking = tally.count_observers()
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
        is_flapping=tally.is_flapping,
        holds_sessions=result.holds_sessions,
        drains_itself=any(statement.is_live and statement.entry.drains_itself for statement in tally.statements),
        owner=intent.owner,
        deadline_ms=intent.deadline_ms,
        cut_sessions=intent.cut_sessions,
        cut_connections=intent.cut_connections,
    )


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


def add_deadline_warning(backend: BackendStatus, service: ServiceIndex, datacenter: str, now_ms: int) -> BackendStatus:
    """Warns of a deadline that will disable the last working backend, whose users then have none to move to."""
    is_due = backend.state is BackendState.DRAINING and backend.deadline_ms and backend.health is not BackendHealth.DOWN
    if is_due and (stranded := explain_stranding(service, datacenter, [backend.address], now_ms)):
        return replace(backend, deadline_warning=f"its deadline will leave {stranded} without a working backend")
    return backend


def _has_live_lister(tally: BackendTally) -> bool:
    return any(statement.is_live and not statement.entry.is_guest for statement in tally.statements)
