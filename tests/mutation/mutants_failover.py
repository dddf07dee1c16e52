"""Mutants of the rules by which `failover status` calls the loss of a balancer safe."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_NODE: Final = "tests/unit/backends/test_failover.py::test_"
_AGENT: Final = "tests/unit/agents/balancer/test_readiness.py::test_"
_ROUTED: Final = "tests/sim/conntrack/routed/test_failover.py::test_"
_BEHIND: Final = f"{_ROUTED}agent_that_is_behind_says_so_until_it_has_caught_up"


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    return mutant(f"failover: {name}", "docs/failover.md", (f"{module}.py", old, new), script=test)


FAILOVER: Final = (
    _mutant(
        "unknown is safe",
        "backends/failover",
        "elif unknown:",
        "elif False:",
        f"{_NODE}unknown_balancer_makes_every_loss_unknown",
    ),
    _mutant(
        "a degraded balancer is ignored",
        "backends/failover",
        "(site.degraded for site in sites.values())",
        "()",
        f"{_NODE}degraded_gateway_endangers_every_loss_but_its_own",
    ),
    _mutant(
        "unshared connections are ignored",
        "backends/failover",
        "if not item.is_replicated]",
        "if False]",
        f"{_NODE}gateway_with_unshared_connections_cannot_be_stopped",
    ),
    _mutant(
        "a successor needs no backend",
        "backends/failover",
        "site.stranded.append(member)",
        "pass",
        f"{_NODE}successor_needs_a_usable_backend_that_survives",
    ),
    _mutant(
        "a successor need not reach the backends",
        "backends/failover",
        "if any(site.failing for site in successors) else ():",
        "if False else ():",
        f"{_NODE}successor_must_reach_the_backends_in_use",
    ),
    _mutant(
        "an evacuation ignores the backends that stay",
        "backends/failover",
        "set() if is_planned else self._lost",
        "self._lost",
        f"{_NODE}successor_must_reach_the_backends_in_use",
    ),
    _mutant(
        "a gateway without the service is ignored",
        "backends/failover_members",
        "if host not in present",
        "if False",
        f"{_NODE}gateway_that_attracts_the_address_needs_the_service",
    ),
    _mutant(
        "a standby needs no BGP session",
        "backends/failover_members",
        "if not (readiness.has_bgp_session or needs",
        "if not (True or needs",
        f"{_NODE}standby_needs_bgp_unless_its_master_works_without",
    ),
    _mutant(
        "the outbound link is ignored",
        "backends/failover_status",
        "if is_behind and",
        "if False and",
        f"{_NODE}broken_link_makes_every_loss_unknown",
    ),
    _mutant(
        "old reports confirm a stop",
        "formats/failover",
        "return status.reported_ms >= self._due_ms",
        "return True",
        f"{_NODE}stop_is_confirmed_only_by_reports_that_follow_the_first_safe_result",
    ),
    _mutant(
        "a lost BGP session goes unnoticed",
        "agents/gateway/host",
        "self._had_bgp_session |= check.bgp is BgpState.ESTABLISHED",
        "pass",
        f"{_AGENT}gateway_is_withdrawn_as_soon_as_its_daemon_stops",
    ),
    _mutant(
        "stale routes are ignored",
        "agents/balancer/readiness",
        "if facts.has_stale_routes:",
        "if False:",
        f"{_AGENT}gateway_whose_routes_stay_after_a_fault_still_attracts_traffic",
    ),
    _mutant(
        "a stopped announcer is ignored",
        "agents/gateway/upkeep",
        "announced == decided and self._queries.has_announcer()",
        "announced == decided",
        f"{_AGENT}gateway_is_degraded_while_nothing_could_withdraw_its_routes",
    ),
    _mutant(
        "a standby needs no keepalived",
        "backends/failover_members",
        "if not readiness.has_vrrp_daemon and",
        "if False and",
        f"{_NODE}standby_needs_keepalived_if_its_master_has_it",
    ),
    _mutant(
        "a pair needs no master",
        "backends/failover_members",
        "not in needs.attended:",
        "in ():",
        f"{_NODE}pair_without_a_master_cannot_take_over",
    ),
    _mutant(
        "other settings are harmless",
        "backends/failover",
        "if group != members[0].group)",
        "if False)",
        f"{_NODE}neighbor_with_other_settings_must_not_get_the_same_clients",
    ),
    _mutant(
        "HAProxy follows any backend",
        "backends/failover_members",
        "report.kind != records.HAPROXY_AGENT",
        "True",
        f"{_NODE}haproxy_needs_the_servers_of_the_one_that_it_replaces",
    ),
    _mutant(
        "a gateway hides its links",
        "agents/gateway/host",
        "            self.lagging_links,\n",
        "            (),\n",
        f"{_ROUTED}broken_link_between_two_other_datacenters_is_named",
    ),
    _mutant(
        "unread events are no lag", "agents/backlog", "if has_more else math.inf", "if False else math.inf", _BEHIND
    ),
    _mutant(
        "unapplied changes are no lag",
        "agents/conntrack/cluster_sync",
        "self.probe.watch_backlog.note_change(change, self._monotonic())",
        "pass",
        _BEHIND,
    ),
)
