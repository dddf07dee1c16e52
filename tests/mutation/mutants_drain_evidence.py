"""Mutants of the rules by which a node calls a backend safe to stop. Each removes one rule."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_DIRECTORY: Final = "server/monitoring/backends.py"
_EVIDENCE: Final = "backends/evidence.py"
_INDEX: Final = "backends/index.py"
_DRAINS: Final = "backends/drains.py"
_UPKEEP: Final = "backends/upkeep.py"


def _rule(name: str, test: str, path: str, old: str, new: str) -> Mutant:
    script = f"tests/unit/server/monitoring/test_drain_evidence.py::{test}"
    return mutant(name, "docs/internals/backend-status.md", (path, old, new), script=script)


DRAIN_EVIDENCE: Final = (
    _rule(
        "an expiry counts although a balancer may be cut off",
        "test_expiry_counts_only_once_every_balancer_has_reported_after_it",
        _DRAINS,
        "use.reported_ms < expired_ms",
        "False",
    ),
    _rule(
        "a drain ignores connections",
        "test_open_connection_blocks_a_drain",
        _DRAINS,
        "not (waiting_for or connections or ",
        "not (waiting_for or ",
    ),
    _rule(
        "connections that are not counted yet are zero",
        "test_balancer_that_has_not_counted_blocks_a_drain",
        _EVIDENCE,
        "elif entry and entry.connections is None:",
        "elif False:",
    ),
    _rule(
        "a failed count is zero",
        "test_failed_count_blocks_a_drain",
        _EVIDENCE,
        "            if report.problem:",
        "            if False:",
    ),
    _rule(
        "an agent that cannot count has no connection",
        "test_old_agent_causes_a_warning_and_an_unknown_count",
        _DRAINS,
        "use.is_complete and is_confirmed",
        "is_confirmed",
    ),
    _rule(
        "a dead backend is waited for",
        "test_dead_backend_is_waited_for_only_while_it_holds_its_sessions",
        _DRAINS,
        "(is_unused or is_dead)",
        "is_unused",
    ),
    _rule(
        "a backend that may recover is not waited for",
        "test_dead_backend_is_waited_for_only_while_it_holds_its_sessions",
        _DRAINS,
        " and not is_held",
        "",
    ),
    _rule(
        "an absent agent remains an observer",
        "test_silent_agent_blocks_a_drain_after_it_has_ceased_to_be_an_observer",
        _INDEX,
        "if not balancer.is_absent:",
        "if True:",
    ),
    _rule(
        "a stopped agent does not block a drain",
        "test_stopped_agent_blocks_a_drain_at_once",
        _EVIDENCE,
        "if balancer.report.stopped_ms:",
        "if False:",
    ),
    _rule(
        "a stopped agent is replaced by an earlier one",
        "test_stopped_agent_is_replaced_only_by_a_later_one_on_its_host",
        _UPKEEP,
        "new.started_ms < ended_ms or ",
        "",
    ),
    _rule(
        "a live balancer is forgotten",
        "test_only_balancers_that_do_not_report_are_forgotten",
        _UPKEEP,
        " and is_forgettable(balancer)",
        "",
    ),
    _rule(
        "a host is forgotten only in the services that are already silent",
        "test_host_is_forgotten_in_all_services_when_the_first_falls_silent",
        _UPKEEP,
        "(is_overdue and balancer.process in silent)",
        "False",
    ),
    _rule(
        "a running host is forgotten because one of its reports is silent",
        "test_current_report_of_a_partly_silent_host_is_not_forgotten",
        _UPKEEP,
        "(is_overdue and balancer",
        "(balancer",
    ),
    _rule(
        "a node that has just started knows all balancers",
        "test_node_that_missed_reports_confirms_nothing_for_one_round",
        _EVIDENCE,
        "node.has_all_agents or ",
        "True or ",
    ),
    _rule(
        "a datacenter without the service blocks a drain",
        "test_datacenter_that_never_had_the_service_does_not_count",
        _EVIDENCE,
        "not service.has_run_in(name)",
        "False",
    ),
    _rule(
        "a datacenter that was never reached does not count",
        "test_datacenter_that_was_never_reached_counts",
        _EVIDENCE,
        "name in self._node.known_datacenters and ",
        "",
    ),
    _rule(
        "a datacenter is forgotten with its listings",
        "test_datacenter_counts_after_its_listings_have_expired",
        _INDEX,
        " or self.get_datacenter_deadline_ms(datacenter) > 0",
        "",
    ),
    _rule(
        "one lister's drain counts for all",
        "test_backend_that_left_needs_the_evidence_of_every_balancer",
        _EVIDENCE,
        "return all(statement.entry.is_draining",
        "return any(statement.entry.is_draining",
    ),
    _rule(
        "a backend is safe to stop although nobody reports",
        "test_service_without_reports_has_no_backend_that_is_safe_to_stop",
        _DRAINS,
        "(with_unlisted and evidence.has_live_balancer)",
        "with_unlisted",
    ),
    _rule(
        "an unconfirmed enabling brings new sessions",
        "test_backend_gets_new_sessions_once_every_live_lister_can_send_them",
        _EVIDENCE,
        "(listers and self._is_applied)",
        "listers",
    ),
)
