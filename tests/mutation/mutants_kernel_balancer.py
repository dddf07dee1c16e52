"""Mutants that remove one rule of the kernel balancers, or of the checks of UDP backends."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_PLANNER: Final = "backends/flow_planner.py"
_RULES: Final = "agents/balancer/service_rules.py"
_SYNC: Final = "agents/balancer/synchronizer.py"
_CHECK: Final = "agents/services/health_check.py"
_CHECKER: Final = "agents/services/checker.py"
_POOL: Final = "backends/pool.py"
_STATUS: Final = "agents/services/shared_status.py"


def _define(test_file: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    """Defines mutants that one file's tests detect. A rule is a name, a test, a file, the old and the new text."""
    return [
        agent_mutant(
            "affinity",
            f"kernel balancer: {name}",
            "docs/internals/backend-status.md",
            (file, old, new),
            script=f"tests/unit/agents/{test_file}::test_{test}",
        )
        for name, test, file, old, new in rules
    ]


KERNEL_BALANCER: Final = (
    *_define(
        "balancer/test_planner.py",
        (
            "a drain ends flows",
            "only_disabling_ends_flows_even_of_an_unlisted_backend",
            "backends/policy.py",
            " if state is BackendState.DISABLED)",
            ")",
        ),
        ("a saved state ends flows", "saved_state_ends_no_flow", _PLANNER, "if not has_loaded_states:", "if False:"),
        (
            "a removal is forgotten too early",
            "removed_backend_ends_until_its_flows_are_gone",
            _PLANNER,
            "set(ended) - self.connected",
            "set(ended)",
        ),
        (
            "a removal outlasts a new listing",
            "removal_ends_when_the_backend_is_listed_again",
            _PLANNER,
            "self._removed -= pool.records.keys()",
            "pass",
        ),
        (
            "a removal that drains ends flows",
            "deleted_listing_ends_no_flow_if_removal_drains",
            _PLANNER,
            "if pool.config.removal is Removal.MOVE:",
            "if True:",
        ),
        (
            "an expired listing ends flows",
            "listing_that_may_have_expired_ends_no_flow",
            _POOL,
            "is_removed = record.is_listing_renewed",
            "is_removed = True",
        ),
        (
            "flows are no use of a guest",
            "flows_keep_a_guest_in_the_pool",
            _PLANNER,
            "(*targets, *self.connected)",
            "targets",
        ),
    ),
    *_define(
        "balancer/test_synchronizer.py",
        (
            "an enabling is confirmed before it is applied",
            "enabling_is_confirmed_only_after_it_is_applied",
            _STATUS,
            "self._rules.is_in_effect",
            "True",
        ),
        (
            "the count begins before the rules change",
            "drain_is_confirmed_and_counted_only_after_it_is_applied",
            _STATUS,
            "leased |= self._rules",
            "self._rules",
        ),
        (
            "an update in progress is ignored",
            "second_drain_is_not_confirmed_while_the_enabling_is_applied",
            _RULES,
            "(self._applied, self._applying)",
            "(self._applied,)",
        ),
        (
            "a new backend is ready before the rules have it",
            "new_backend_is_not_ready_until_the_rules_have_it",
            _RULES,
            " and has_all_targets",
            "",
        ),
        (
            "a failed update keeps its counts",
            "failed_apply_confirms_and_cuts_nothing_until_a_retry_succeeds",
            _SYNC,
            "        self._invalidate_counts(cause)\n",
            "",
        ),
        (
            "lost rules stay lost",
            "lost_rules_are_restored",
            _SYNC,
            "if await self._call(self._plane.is_intact):",
            "if True:",
        ),
        (
            "a failed count keeps its zero",
            "failed_count_is_unknown",
            _SYNC,
            "self._invalidate_counts(str(error))",
            "pass",
        ),
        (
            "a count from before a takeover is used",
            "recount_discards_a_count_in_progress",
            _SYNC,
            "if recounts != self._recounts:",
            "if False:",
        ),
        (
            "flows are cut only once",
            "flows_that_reappear_are_cut_again",
            _SYNC,
            "((ending or dead) and self._needs_cut)",
            "False",
        ),
        (
            "an outdated plan cuts flows",
            "backend_that_is_enabled_before_the_cut_keeps_its_flows",
            _SYNC,
            "applied.ending & current.ending",
            "applied.ending",
        ),
        (
            "a drain waits for a routine count",
            "slow_counts_are_rare_unless_a_drain_waits",
            _SYNC,
            "any(map(_may_delay_drain, services))",
            "False",
        ),
        (
            "any saved state replaces the rules",
            "start_without_states_keeps_the_previous_rules",
            _SYNC,
            "self._database.describes_rules and",
            "service.monitor.has_saved_state and",
        ),
        ("a start waits without rules", "start_without_states_or_rules_serves", _SYNC, "and may_have_rules and", "and"),
        (
            "a restart drops the standbys",
            "start_during_an_outage_keeps_rules_that_may_use_standbys",
            _SYNC,
            " and not needs_standbys",
            "",
        ),
    ),
    *_define(
        "affinity/test_udp_checks.py",
        (
            "a lost datagram fails a check",
            "lost_datagrams_are_no_failure",
            _CHECK,
            "range(constants.CHECK_DATAGRAMS)",
            "range(1)",
        ),
        (
            "any datagram passes a check",
            "missing_or_wrong_response_fails",
            _CHECK,
            "if check.expect in await",
            'if b"" in await',
        ),
        (
            "a UDP port is probed with TCP",
            "probe_of_a_udp_backend_follows_its_check",
            _CHECKER,
            "if config.protocol is not Protocol.UDP:",
            "if True:",
        ),
        (
            "different datagrams share a check",
            "checks_with_other_datagrams_are_not_shared",
            "backends/report.py",
            "if check.send:",
            "if False:",
        ),
    ),
)
