"""Decides whether a gateway or director could take over from the others. Performs no I/O.

`decide_serving` leaves a host its traffic while moving it might not help. A planned failover needs more, so the result
here is only reported, and never changes a route."""

import zlib
from collections.abc import Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from rocinante.agents.balancer.serving import UNKNOWN, Finding, Outcome, Serving, ServingState, get_ip_version
from rocinante.backends.readiness import LeftOut, PathFault, PathResults, Readiness
from rocinante.backends.settings import ServiceConfig
from rocinante.formats.failover import BalancerState

BGP_STOPPED: Final = "BGP is stopped or disabled"
STALE_ROUTES: Final = "its announced routes do not follow its state: restart rocinante-announce"
_NO_BGP_SESSION: Final = "no BGP session is established"


class BgpState(Enum):
    STOPPED = auto()
    CONNECTING = auto()
    ESTABLISHED = auto()
    UNKNOWN = auto()


class Replication(NamedTuple):
    """How an agent exchanges flows with the cluster."""

    problem: str = ""
    """Why it may lack flows of the others."""
    is_replicated: bool = True
    """Whether the cluster has its own flows, apart from the newest."""


class TakeoverFacts(NamedTuple):
    """The defaults describe a director."""

    replication: Replication
    is_standby: bool
    path_problem: str = ""
    """Why some responses may not reach it, although it keeps its routes."""
    bgp: BgpState = BgpState.UNKNOWN
    had_bgp_session: bool = False
    lagging_links: tuple[str, ...] = ()
    shared_addresses: frozenset[bytes] | None = frozenset()
    """The addresses that a successor needs apart from the service's, or None if it must be in this datacenter."""
    has_stale_routes: bool = False
    """Whether it announces other routes than it has decided on."""
    has_vrrp_daemon: bool = False
    down_interface: str = ""
    """One that is down, and on which a virtual address belongs."""
    zone: int | None = None
    """The zone of the flows that it replicates (`--group`)."""
    sync_delay_ms: int = 0
    left_out: Mapping[str, LeftOut] = {}
    paths: PathResults = PathResults()
    """Both are by service."""
    has_stale_probes: bool = False
    passage: Finding = UNKNOWN
    """The result of its forward probe."""
    warning: str = ""
    """The limit that it is about to reach. It could still take over."""


def decide_readiness(serving: Serving, facts: TakeoverFacts, config: ServiceConfig, rules_problem: str) -> Readiness:
    versions = sorted({get_ip_version(item.address) for item in config.listen}) or [4]
    serving = Serving.combine({version: serving.select(version) for version in versions})
    state, reason = _select_state(serving, facts, rules_problem)
    return Readiness(
        state,
        reason,
        facts.replication.is_replicated,
        _hash_takeover_group(config, facts),
        facts.bgp is BgpState.ESTABLISHED,
        facts.lagging_links,
        has_vrrp_daemon=facts.has_vrrp_daemon,
        is_local=facts.shared_addresses is None,
        listen_hosts=zlib.crc32(b" ".join(sorted({item.address for item in config.listen}))),
        sync_delay_ms=facts.sync_delay_ms,
        left_out=facts.left_out.get(config.name, LeftOut()),
        has_stale_probes=facts.has_stale_probes,
        path_fault=facts.paths.faults.get(config.name, PathFault()),
        passed_successors=facts.paths.passed.get(config.name, ()),
        has_passed_forward_probe=all(facts.passage.select(version).outcome is Outcome.PASSED for version in versions),
    )


def _select_state(serving: Serving, facts: TakeoverFacts, rules_problem: str) -> tuple[BalancerState, str]:
    lacks_routes = serving.state is ServingState.NO_RETURN_PATH
    if facts.bgp is BgpState.STOPPED and (lacks_routes or facts.had_bgp_session):
        return BalancerState.WITHDRAWN, BGP_STOPPED
    if facts.has_stale_routes:
        return BalancerState.DEGRADED, STALE_ROUTES
    if serving.state.is_fault and not lacks_routes:
        return BalancerState.FAILED, serving.reason
    if facts.down_interface:
        return BalancerState.FAILED, f"the interface {facts.down_interface} of its virtual address is down"
    if facts.bgp is BgpState.CONNECTING and (lacks_routes or facts.had_bgp_session):
        return BalancerState.FAILED, _NO_BGP_SESSION
    if lacks_routes:
        return BalancerState.FAILED, serving.reason
    is_serving = serving.state in (ServingState.PREFERRED, ServingState.STANDBY)
    if problem := facts.replication.problem or ("" if is_serving else serving.reason):
        return BalancerState.DEGRADED, problem
    if problem := serving.family_fault or rules_problem or facts.path_problem:
        return BalancerState.DEGRADED, problem
    return BalancerState.STANDBY if facts.is_standby else BalancerState.ACTIVE, facts.warning


def _hash_takeover_group(config: ServiceConfig, facts: TakeoverFacts) -> int:
    frontends = sorted(f"{item.protocol} {item.address}" for item in config.frontends)
    return zlib.crc32(repr((frontends, sorted(facts.shared_addresses or ()), facts.zone)).encode())
