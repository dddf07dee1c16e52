"""Mutants that remove one rule of docs/internals/backend-status.md from a balancer, or from the count of the votes."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_POOL: Final = "backends/pool.py"
_RECORD: Final = "backends/backend_record.py"
_MONITOR: Final = "agents/services/backend_monitor.py"
_SELECTION: Final = "backends/policy.py"
_CHECK: Final = "agents/services/health_check.py"
_STATUS: Final = "agents/services/shared_status.py"
_VIEW: Final = "backends/view.py"
_VOTES: Final = "backends/votes.py"

_Rule = tuple[str, str, str, str, str]
"""The mutant's name, its file, the old and the new text, and the test without its prefix."""


def _define(test_file: str, *rules: _Rule) -> list[Mutant]:
    source = "docs/internals/backend-status.md"
    return [
        agent_mutant("affinity", f"backends: {name}", source, (file, old, new), script=f"{test_file}::test_{test}")
        for name, file, old, new, test in rules
    ]


_HEALTH: Final = _define(
    "tests/unit/agents/affinity/test_health.py",
    (
        "one host's failure moves sessions",
        *(_POOL, "if self._is_alone or record.verdict.moves_sessions:", "if True:"),
        "sessions_move_only_if_this_host_and_most_observers_see_the_failure",
    ),
    (
        "a disabled backend keeps its sessions",
        *(_POOL, "        if record.state is BackendState.DISABLED:\n            return False\n", ""),
        "drained_backend_keeps_its_sessions_and_disabled_one_loses_them",
    ),
    (
        "a new record ignores the operator's state",
        *(_POOL, "record.state = self.states.get(backend, BackendState.ENABLED)", "pass"),
        "state_applies_to_a_backend_that_is_added_later",
    ),
    (
        "new sessions go to a backend that most observers report down",
        *(_SELECTION, "is_disputed = record.verdict.is_down and pool.is_connected", "is_disputed = False"),
        "new_sessions_avoid_a_backend_that_most_observers_report_down",
    ),
    (
        "reports shorten `fall`",
        *(_POOL, "failure.checks += kind is CheckKind.REGULAR", "failure.checks += 1"),
        "requested_checks_do_not_count_toward_fall",
    ),
    (
        "`rise` is ignored",
        *(_POOL, "if record.passes < self._check.rise:", "if False:"),
        "thresholds_count_consecutive_results",
    ),
    (
        "a host without observers substitutes at once",
        *(_POOL, ">= constants.SUBSTITUTE_AFTER_S", ">= 0"),
        "host_without_observers_substitutes_only_after_30_s",
    ),
    (
        "an old verdict covers a new failure",
        *(_POOL, "if not self.is_connected:  #", "if False:  #"),
        "verdict_from_before_an_outage_does_not_cover_a_later_failure",
    ),
    (
        "`moveAfter` is ignored",
        *(_RECORD, " or now_s < self.held_until_s\n", "\n"),
        "sessions_stay_on_a_refusing_backend_until_move_after",
    ),
    (
        "`moveAfter` starts again at each host",
        *(_POOL, "now_s if is_over else", "now_s if False else"),
        "host_that_meets_a_dead_backend_late_does_not_wait_again",
    ),
    (
        "the first backend to recover gets all sessions",
        *(_POOL, "self._begin_recovery(now.monotonic_s)", "pass"),
        "uneven_recovery_from_a_long_common_failure_moves_no_session",
    ),
    (
        "the last backend to fail gets all sessions",
        *(_POOL, "if len(unhealthy) > max(1, passing):", "if False:"),
        "sessions_stay_for_a_minute_while_most_backends_are_unhealthy",
    ),
    (
        "a stopped backend gets time to recover",
        *(_RECORD, " and self.outcome is not CheckOutcome.REFUSED", ""),
        "backend_that_stops_during_a_common_failure_loses_its_sessions",
    ),
    (
        "checks from during a fault of the host count after it",
        *(_POOL, "                failure.checks = 0\n", ""),
        "end_of_a_fault_of_this_host_moves_no_session",
    ),
    (
        "a backend that died long ago gets time to recover",
        *(_POOL, " if now_s - failure.since_s <= constants.RECOVERY_WAIT_S]", "]"),
        "backend_that_died_long_before_a_common_failure_gets_no_time_to_recover",
    ),
    (
        "a drained backend hides a common failure",
        *(_POOL, "(membership) if record.state is BackendState.ENABLED]", "(membership)]"),
        "drained_backend_and_guests_do_not_hide_a_common_failure",
    ),
    (
        "a leaving backend hides a common failure",
        *(_POOL, "self.list_records(membership)", "self.list_own()"),
        "leaving_backend_does_not_hide_a_common_failure",
    ),
    (
        "a drained backend hides that the first one is rising",
        *(_POOL, "self._list_enabled() + self._list_enabled(Membership.GUEST)", "self._records.values()"),
        "only_a_guest_that_is_up_prevents_the_hold_for_a_rising_backend",
    ),
    (
        "a flapping backend gets new sessions",
        *(_SELECTION, "Rank.FLAPPING if record.is_flapping else Rank.BEST", "Rank.BEST"),
        "flapping_backend_gets_no_new_sessions_until_it_is_stable_for_a_minute",
    ),
    (
        "restarts during a drain count as flapping",
        *(_POOL, "if may_be_enabled and not", "if not"),
        "rare_failures_and_restarts_during_a_drain_are_not_flapping",
    ),
    (
        "a second report requests no check",
        *(_POOL, " or verdict != record.verdict)", ")"),
        "each_new_result_of_another_observer_requests_one_check",
    ),
    (
        "a host stops checking a dead backend that no checker watches",
        *(_POOL, " and record.verdict.is_watched)", ")"),
        "host_leaves_a_backend_to_the_checkers_only_if_it_agrees_with_them",
    ),
)
_MEMBERSHIP: Final = _define(
    "tests/unit/agents/affinity/test_membership.py",
    (
        "one host's removal leaves the others no time to list the backend",
        *(_POOL, ">= constants.UNLISTED_AFTER_CHECKS", ">= 1"),
        "backend_that_leaves_the_file_loses_its_sessions_once_no_host_lists_it",
    ),
    (
        "a partial DNS response removes an address",
        *(_POOL, "if has_enough_responses and now_s - record.absent_since_s >= constants.DNS_ABSENCE_S:", "if True:"),
        "address_is_removed_only_after_a_minute_of_responses_without_it",
    ),
    (
        "a failed lookup counts as a response",
        *(_POOL, "has_response=name.host in found.resolved_hosts", "has_response=True"),
        "failed_lookup_restarts_the_minute",
    ),
    (
        "a pause of the agent counts as an absence",
        *(_POOL, "if has_enough_responses and ", "if "),
        "pause_of_the_agent_does_not_remove_an_address",
    ),
    (
        "reloads shorten the minute",
        *(_POOL, " and now_s - record.absent_since_s >= constants.DNS_ABSENCE_S", ""),
        "series_of_reloads_does_not_remove_an_address",
    ),
    (
        "the first response for a new name is complete",
        *(_POOL, "if name.host in new_hosts or (", "if ("),
        "name_that_replaces_addresses_may_still_have_them",
    ),
    (
        "one host's failure removes a missing address",
        *(_POOL, " and self._is_agreed_dead(record, now_s)", ""),
        "missing_address_is_removed_as_soon_as_most_observers_see_it_fail",
    ),
    (
        "a host that reaches no backend removes them",
        *(_POOL, " and any(other.health is Health.UP for other in self._records.values())", ""),
        "host_that_reaches_no_backend_removes_none",
    ),
    (
        "`removal: drain` is ignored",
        *(_POOL, "self.config.removal is Removal.DRAIN or ", ""),
        "removal_drain_keeps_sessions_while_the_backend_passes_its_checks",
    ),
    (
        "a starting agent trusts a shorter file at once",
        *(_POOL, " or now_s < record.kept_until_s", ""),
        "backend_that_left_the_file_of_a_stopped_agent_keeps_its_sessions_for_a_ttl",
    ),
    (
        "a guest in use is forgotten",
        *(_POOL, "        record.is_used = True\n", ""),
        "guest_is_in_use_for_as_long_as_a_session_on_it_can_exist",
    ),
)
_MONITOR_RULES: Final = _define(
    "tests/unit/agents/affinity/test_monitor.py",
    (
        "queued claims do not block a drain",
        *(_MONITOR, "(problem := self._store.affinity.problem) is not None:", "(problem := None):"),
        "queued_claims_block_a_drain",
    ),
    (
        "a restart forgets the first visitors",
        *(_MONITOR, "map(parse_backend_address, saved.awaited)", "()"),
        "first_visitors_still_block_a_drain_after_a_restart",
    ),
    (
        "the listing of a guest in use expires",
        *("agents/services/listings.py", "if renews", "if False"),
        "listing_of_a_guest_in_use_is_kept_alive",
    ),
    (
        "a host relies on checkers that it cannot hear",
        *(_STATUS, " if self._pool.is_connected else None", ""),
        "member_of_a_large_group_takes_turns_but_responds_and_checks_during_an_outage",
    ),
    (
        "an agent skips repetitions during a drain",
        *(_STATUS, " or has_drain else", " else"),
        "member_of_a_large_group_skips_repetitions_unless_a_backend_is_draining",
    ),
    (
        "a move off a disabled backend is not stored",
        *("agents/affinity/service.py", "choice = choice or self.choose(flow.source)", "pass"),
        "move_off_a_disabled_backend_is_stored_even_if_no_backend_is_up",
    ),
    (
        "a move off a removed backend is not stored",
        *("agents/affinity/service.py", " or backend not in self.pool:", ":"),
        "move_off_a_removed_backend_is_stored_even_if_no_backend_is_up",
    ),
    (
        "a large group writes twice for a drain",
        *(_STATUS, "self._connections.lacks_a_count", "False"),
        "member_of_a_large_group_confirms_a_drain_with_its_first_count",
    ),
    (
        "an enable is confirmed with a check from before the restart",
        *(_STATUS, " and not is_verifying", ""),
        "enable_is_confirmed_only_with_a_new_check",
    ),
    (
        "the agent does not pass on a loss of its votes",
        *(_STATUS, "disruptions=self._view.disruptions", "disruptions=0"),
        "disruption_reaches_the_publisher",
    ),
)
_CHECKS: Final = _define(
    "tests/unit/agents/affinity/test_health_check.py",
    (
        "the agent's own delay fails a check",
        *(_CHECK, "if poller.poll(0):", "if remaining_s > 0 and poller.poll(0):"),
        "delay_of_the_event_loop_is_no_failure_of_the_backend",
    ),
    (
        "the event loop's timer ends a check",
        *(_CHECK, "event, remaining_s)\n", "event, remaining_s)\n        deadline_s = 0\n"),
        "early_timer_of_the_event_loop_does_not_shorten_the_timeout",
    ),
    (
        "all checks start at once",
        *("agents/services/checker.py", "await self._pacer.wait_for_turn()", "pass"),
        "round_over_many_backends_leaves_the_event_loop_to_requests",
    ),
    ("`check.port` is ignored", _CHECK, "check.port or backend.port", "backend.port", "check_uses_its_own_port"),
)
_VIEWS: Final = _define(
    "tests/unit/client/backends/test_view.py",
    (
        "observers get no time to reconnect",
        *(_VIEW, "if now_s >= settled_s:", "if True:"),
        "observers_get_time_to_reconnect_after_an_outage",
    ),
    (
        "the vote of a silent observer lasts",
        *(_VIEW, " if now_ms < updated_ms + report.silent_after_ms", ""),
        "vote_of_a_silent_observer_expires",
    ),
    (
        "votes that were not requested count as none",
        *(_VIEW, "if records.has_votes else", "if True else"),
        "votes_that_were_not_requested_do_not_make_a_balancer_the_only_observer",
    ),
    (
        "outdated votes are counted",
        *(_VIEW, "self._find_verdict(records, now_s) if is_current else", "self._find_verdict(records, now_s) or"),
        "outdated_records_change_the_states_but_no_verdict",
    ),
    (
        "a loss of the own votes goes unnoticed",
        *(_VIEW, "if self._has_own_votes and self._instance not in observers:", "if False:"),
        "loss_of_the_own_votes_or_of_the_verdict_is_a_disruption",
    ),
)
_WORKERS: Final = _define(
    "tests/unit/client/backends/test_workers.py",
    (
        "lost votes are not written again",
        *("client/backends/publisher.py", "version = votes, self._disruptions", "version = votes, 0"),
        "lost_votes_are_written_again",
    ),
    (
        "a restarting agent is no observer",
        *("client/backends/publisher.py", "_describe_stopped(report).", "report._replace(check_timeout_ms=0)."),
        "agent_that_stops_keeps_its_objections_and_leaves_its_check_group",
    ),
    (
        "a wiped datacenter does not wait for its links",
        *("client/backends/follower.py", "self._request.await_links = True", "pass"),
        "wiped_datacenter_serves_no_states_before_its_links_have_caught_up",
    ),
)
_COUNTS: Final = _define(
    "tests/unit/formats/test_backend_votes.py",
    (
        "observers get no time to respond",
        *(_VOTES, "is_waiting=now_s < end_s", "is_waiting=False"),
        "backend_is_down_only_if_most_live_observers_agree",
    ),
    (
        "guests outvote the hosts that list a backend",
        *(_VOTES, "(counts_guests or not ballot.is_guest) and ", ""),
        "backend_is_down_only_if_most_live_observers_agree",
    ),
    (
        "the counter's own delay counts as silence",
        *(_VOTES, "self._resumed_s = now_s", "pass"),
        "each_failure_and_each_resumption_start_the_wait_again",
    ),
    (
        "a restarted observer gets no time to respond",
        *(_VOTES, "now_s if responses < self.responses else", "now_s if False else"),
        "observer_that_takes_back_its_response_gets_time_for_another",
    ),
    (
        "a restart extends `moveAfter`",
        *(_VOTES, "holding -= late", "pass"),
        "observer_that_missed_the_start_of_a_failure_follows_the_others",
    ),
    (
        "a minority ends the hold on sessions",
        *(_VOTES, "failing - holding <= against + holding", "failing == holding"),
        "sessions_of_a_down_backend_move_only_if_most_observers_want_that",
    ),
    (
        "another datacenter outvotes a passing observer",
        _VOTES,
        "if any(ballot.vote == Vote.PASSING for ballot in local):",
        "if False:",
        "other_datacenters_cannot_outvote_local_observers",
    ),
    (
        "another datacenter decides before a local response",
        _VOTES,
        "return not is_awaited or any(",
        "return True or any(",
        "other_datacenters_cannot_outvote_local_observers",
    ),
    (
        "a local failure waits for all local observers",
        _VOTES,
        " or any(ballot.vote >= Vote.FAILING for ballot in local)",
        "",
        "other_datacenters_cannot_outvote_local_observers",
    ),
    (
        "a late failure counts at once",
        _VOTES,
        "if now_s < self._polls[address].outdated_until_s:",
        "if False:",
        "failure_that_arrives_late_must_be_checked_again",
    ),
    (
        "a new leader takes known failures for late",
        _VOTES,
        "self._has_counted and is_dead",
        "is_dead",
        "failure_that_arrives_late_must_be_checked_again",
    ),
    (
        "a slow clock makes every failure late",
        _VOTES,
        " and is_dead and ",
        " and ",
        "failure_that_arrives_late_must_be_checked_again",
    ),
)
_LEADER_COUNTS: Final = _define(
    "tests/unit/server/node/test_verdicts.py",
    (
        "the leader takes all observers for local",
        *("backends/index.py", "statement.datacenter != datacenter", "False"),
        "leader_awaits_its_own_observers_before_it_counts_another_datacenters_failures",
    ),
    (
        "the leader ignores the age of a failure",
        *("backends/verdict_planner.py", ".oldest_failures[0].since_ms or now_ms", " and now_ms"),
        "leader_waits_longer_for_a_failure_that_arrives_late",
    ),
)
BACKEND_AGENTS: Final = (
    *_HEALTH,
    *_MEMBERSHIP,
    *_MONITOR_RULES,
    *_CHECKS,
    *_VIEWS,
    *_WORKERS,
    *_COUNTS,
    *_LEADER_COUNTS,
)
