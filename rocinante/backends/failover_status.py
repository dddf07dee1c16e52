"""Collects the facts for failover.py from the index of the status records, and combines the services' results.
Performs no I/O."""

from collections.abc import Collection, Iterable, Sequence

from rocinante.backends.constants import BACKEND_LINK_LAG_MS_MAX
from rocinante.backends.evacuation.records import describe_progress
from rocinante.backends.evidence import NodeKnowledge, ServiceEvidence
from rocinante.backends.failover import ServiceFacts, assess_service, find_worst, summarize
from rocinante.backends.failover_members import add_hosts_without_service, describe_stranger, list_members
from rocinante.backends.index import Balancer, ServiceIndex
from rocinante.backends.status import describe_backends
from rocinante.errors import NotFound
from rocinante.formats.agents import AgentView
from rocinante.formats.datacenter_links import LinkState
from rocinante.formats.evacuation import TrafficMove
from rocinante.formats.failover import FailoverStatus


def read_service_facts(service: ServiceIndex, agents: Iterable[AgentView], node: NodeKnowledge) -> ServiceFacts:
    """Copies what `check_failover` needs, so that the index can be released."""
    evidence = ServiceEvidence(service, agents, node)
    balancers = list(service.balancers.values())
    skews_ms = {link.datacenter: max(link.clock_skew_ms, 0) for link in node.links}
    times_ms = (item.updated_ms - skews_ms.get(item.datacenter, 0) for item in balancers if not item.is_inactive)
    records = [record for _, record in sorted(service.move_records.items())]
    return ServiceFacts(
        service.name,
        [
            *list_members(balancers, node.now_ms, [item.move for item in records if item.is_evacuation]),
            *(describe_stranger(item, node.datacenter) for item in evidence.strangers),
        ],
        describe_backends(service, node.datacenter, node.now_ms),
        _find_lagging_links(service, balancers, node) | dict(evidence.list_unconfirmed_datacenters()),
        bool(node.links),
        min(times_ms, default=node.now_ms),
        records,
        node.now_ms,
    )


def _find_lagging_links(service: ServiceIndex, balancers: Iterable[Balancer], node: NodeKnowledge) -> dict[str, str]:
    """Returns the links that lead to other datacenters. Only the gateways there know about those from a third one."""
    problems = {
        item.datacenter: f"datacenter {item.datacenter}: its link from {source} is down or lags"
        for item in balancers
        for source in item.report.readiness.lagging_links
        if item.datacenter != node.datacenter and not item.is_inactive and service.has_run_in(source)
    }
    for link in node.links:
        is_behind = link.out_state is not LinkState.LIVE or link.out_lag_ms > BACKEND_LINK_LAG_MS_MAX
        if is_behind and link.via == link.datacenter and service.has_run_in(link.datacenter):
            cause = "lags" if link.out_state is LinkState.LIVE else f"is {link.out_state}"
            problems[link.datacenter] = f"datacenter {link.datacenter}: its link from {node.datacenter} {cause}"
    return problems


def check_failover(
    services: Sequence[ServiceFacts], without: Collection[str], now_ms: int, neighbors: Iterable[Balancer] = ()
) -> FailoverStatus:
    """Omits the services that `without` does not affect. Raises NotFound if a name in it affects none.
    `neighbors` are the gateways and directors of any other services, which may attract the same addresses."""
    _check_places(services, without)
    completed = add_hosts_without_service([facts.members for facts in services], list_members(neighbors, now_ms))
    services = [facts._replace(members=members) for facts, members in zip(services, completed, strict=True)]
    pairs = [(facts, assess_service(facts, without)) for facts in sorted(services, key=lambda facts: facts.name)]
    results = tuple(result for _, result in pairs if result.scenarios)
    outcome = find_worst(result.outcome for result in results)
    reported_ms = min((facts.reported_ms for facts, result in pairs if result.scenarios), default=now_ms)
    moves = _list_moves(services, now_ms)
    return FailoverStatus(outcome, summarize(results, without), results, now_ms, min(reported_ms, now_ms), moves)


def _list_moves(services: Iterable[ServiceFacts], now_ms: int) -> tuple[TrafficMove, ...]:
    copies = (record.move for facts in services for record in facts.move_records if record.is_progress)
    newest = {move.id: move for move in sorted(copies, key=lambda move: move.updated_ms)}
    return tuple(describe_progress(move, now_ms) for move in sorted(newest.values(), key=lambda move: -move.started_ms))


def _check_places(services: Sequence[ServiceFacts], without: Collection[str]) -> None:
    known = {name.lower() for facts in services if without for name in facts.link_problems}
    for facts in services if without else ():
        known.update(name.lower() for item in facts.members for name in (item.status.host, item.status.datacenter))
    for name in without:
        if name.lower() not in known:
            raise NotFound(f"no balancer of these services is in {name!r:.80}: check `rocinante failover status`")
