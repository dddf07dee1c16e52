"""Mutants that remove one rule about logouts, backends that drain themselves, or addresses that leave DNS."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_POOL: Final = "backends/pool.py"
_SELECTION: Final = "backends/policy.py"
_REPORT: Final = "backends/report.py"
_MONITOR: Final = "agents/services/backend_monitor.py"
_ROUTING: Final = "agents/affinity/routing.py"
_COOKIES: Final = "agents/affinity/cookies.py"
_LOGOUTS: Final = "agents/affinity/logouts.py"
_VIEW: Final = "backends/view.py"


def _define(test: str, *rules: tuple[str, str, str, str]) -> list[Mutant]:
    """Defines the mutants that one test in tests/unit detects. A rule is a name, a file, the old and the new text."""
    source = "docs/internals/backend-status.md"
    file_name, _, test_name = test.partition("::")
    script = f"tests/unit/{file_name}.py::test_{test_name}"
    return [
        agent_mutant("affinity", f"session ends: {name}", source, (file, old, new), script=script)
        for name, file, old, new in rules
    ]


SESSION_ENDS: Final = (
    *_define(
        "agents/affinity/test_rolling_update::missing_address_is_reported_as_draining_at_once_only_with_removal_drain",
        ("a missing address is not draining", _REPORT, "and pool.config.removal is Removal.DRAIN", "and False"),
        ("every missing address is draining", _REPORT, " and pool.config.removal is Removal.DRAIN", ""),
    ),
    *_define(
        "agents/affinity/test_rolling_update::first_visitors_delay_every_kind_of_drain",
        (
            "first visitors delay only a stored drain",
            _REPORT,
            "if backend in out_of_service or backend not in pool:",
            "if backend in pool.states:",
        ),
    ),
    *_define(
        "agents/affinity/test_rolling_update::retiring_backend_stays_for_a_first_visitor_after_the_ttl_was_shortened",
        (
            "an awaited backend is forgotten",
            _POOL,
            " or now_s < self._awaited_until_s.get(record.backend, -math.inf)",
            "",
        ),
    ),
    *_define(
        "agents/affinity/test_rolling_update::retiring_backend_stays_while_it_is_used_without_requests",
        ("only requests count as use", _POOL, "self._records[backend].is_used = True", "pass"),
    ),
    *_define(
        "agents/affinity/test_rolling_update::process_that_reuses_an_address_inherits_nothing",
        ("a reused address is flapping", _POOL, "record.may_be_replaced = True", "pass"),
        ("a reused address waits for `rise`", _POOL, "record.failure.skips_rise = True", "pass"),
    ),
    *_define(
        "agents/affinity/test_rolling_update::backend_that_was_removed_returns_without_its_history",
        (
            "a removed backend keeps its history",
            _POOL,
            "|= membership in (Membership.RETIRING, Membership.GUEST)",
            "|= False",
        ),
    ),
    *_define(
        "agents/affinity/test_rolling_update::partial_dns_response_does_not_clear_the_history",
        ("a partial response clears the history", _POOL, "if record.may_be_replaced:", "if True:"),
    ),
    *_define(
        "agents/affinity/test_rolling_update::standby_in_use_is_reported_until_the_host_has_learned_of_its_drain",
        ("a standby does not delay a drain", _REPORT, "or (backend not in out_of_service and", "or (False and"),
    ),
    *_define(
        "agents/affinity/test_monitor::failover_uses_no_backend_that_all_its_listers_drain",
        ("failover uses a draining backend", _MONITOR, "if item.draining_in_file or ", "if "),
        ("failover forgets a drain", _MONITOR, "and not item.gets_new_sessions", "and False"),
    ),
    *_define(
        "agents/affinity/test_monitor::lookup_of_a_session_counts_as_use_of_its_backend",
        (
            "a lookup is no use",
            "agents/affinity/service.py",
            "            return None\n        self.pool.record_use(backend)\n",
            "            return None\n",
        ),
    ),
    *_define(
        "agents/affinity/test_monitor::restarted_agent_sends_no_session_to_a_self_drained_backend_before_its_check",
        ("a restart forgets a self-drain", _MONITOR, "or not pool.is_self_drained(record)", "or True"),
    ),
    *_define(
        "agents/affinity/test_self_drain::backend_keeps_its_sessions_and_gets_no_new_ones_until_it_passes_normally",
        ("a self-drain is ignored", _SELECTION, "return Rank.SELF_DRAINED\n", "return Rank.BEST\n"),
    ),
    *_define(
        "agents/affinity/test_self_drain::backends_that_all_drain_themselves_get_new_sessions_and_are_not_reported_as_draining",
        ("a shared fault leaves no backend", _SELECTION, "return Rank.SELF_DRAINED\n", "return Rank.NONE\n"),
        ("the last resort is reported as draining", _SELECTION, "backend not in chosen and ", ""),
    ),
    *_define(
        "agents/affinity/test_self_drain::standby_that_drains_itself_is_the_last_choice",
        ("a standby's self-drain is ignored", _SELECTION, "return Rank.SELF_DRAINED_STANDBY", "return Rank.STANDBY"),
    ),
    *_define(
        "agents/affinity/test_self_drain::restarts_after_a_self_drain_are_not_flapping",
        ("restarts after a self-drain are flapping", _POOL, " and not record.drains_itself:", ":"),
    ),
    *_define(
        "agents/affinity/test_self_drain::host_follows_the_verdict_without_repeating_it",
        ("the verdict's self-drains are ignored", _POOL, " or record.backend in self.self_drained", ""),
        (
            "a host repeats the verdict",
            _REPORT,
            "drains_itself=record.drains_itself",
            "drains_itself=pool.is_self_drained(record)",
        ),
    ),
    *_define(
        "agents/affinity/test_self_drain::occasional_observer_checks_when_the_verdict_changes_and_while_it_disagrees",
        (
            "a host leaves an outdated self-drain to the checkers",
            _POOL,
            " or record.drains_itself != (record.backend in self.self_drained)",
            "",
        ),
        ("an occasional result extends a self-drain", _REPORT, " or record.drains_itself)", ")"),
    ),
    *_define(
        "server/monitoring/test_backend_verdicts::one_live_checker_announces_a_self_drain_which_is_no_failure",
        (
            "a silent observer extends a self-drain",
            "backends/verdict_planner.py",
            "announces_self_drain and statement.has_vote",
            "announces_self_drain",
        ),
    ),
    *_define(
        "server/monitoring/test_backend_verdicts::verdict_has_the_cookie_scopes_of_all_reports",
        ("a new scope does not change the verdict", "backends/index.py", ", report.cookie_scopes", ""),
    ),
    *_define(
        "client/backends/test_view::self_drain_arrives_with_the_votes_while_there_is_no_verdict",
        ("the votes omit a self-drain", "backends/records.py", " or entry.announces_self_drain", ""),
    ),
    *_define(
        "client/backends/test_view::self_drain_lasts_until_the_observers_have_reconnected",
        ("an outage ends a self-drain", _VIEW, " | previous.self_drained", ""),
    ),
    *_define(
        "client/backends/test_view::balancer_avoids_self_drained_backends_only_while_it_has_another",
    ),
    *_define(
        "agents/affinity/test_logouts::deletion_ends_the_session_and_is_not_learned",
        ("a logout is ignored", _ROUTING, "if is_logout:", "if False:"),
        ("`deleted` is a key", _COOKIES, ', b"deleted")', ")"),
    ),
    *_define(
        "agents/affinity/test_logouts::response_that_deletes_and_sets_the_cookie_keeps_both_keys",
        ("a renewal is a logout", _COOKIES, "values.keys() - live.keys()", "values"),
    ),
    *_define(
        "agents/affinity/test_logouts::deletion_in_another_scope_keeps_the_session",
    ),
    *_define(
        "agents/affinity/test_logouts::deletion_must_cover_the_scopes_of_all_hosts",
    ),
    *_define(
        "agents/affinity/test_logouts::deletion_keeps_the_session_while_no_scope_is_known",
    ),
    *_define(
        "agents/affinity/test_logouts::deletion_keeps_the_session_if_the_scopes_are_too_many_to_remember",
    ),
    *_define(
        "agents/affinity/test_logouts::deletion_needs_one_valid_cookie_in_the_request",
        ("a deletion ends the first of two cookies", _ROUTING, "count == 1", "count > 0"),
    ),
    *_define(
        "agents/affinity/test_logouts::only_the_sessions_own_backend_ends_it",
        ("any backend ends a session", _ROUTING, "find_known(flow) == backend", "find_known(flow)"),
    ),
    *_define(
        "agents/affinity/test_logouts::delete_ends_an_mcp_session_only_if_it_is_accepted",
        ("a refused DELETE ends a session", _LOGOUTS, "status < 300", "status < 500"),
    ),
    *_define(
        "agents/affinity/test_logouts::delete_of_a_resource_keeps_the_session",
        ("any DELETE ends a session", _LOGOUTS, " and config.header == _MCP_HEADER", ""),
    ),
)
