"""Mutants of the nodes' side of backend status (rocinante/server/monitoring). Each removes one rule."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_EVIDENCE: Final = "backends/evidence.py"
_STATUS: Final = "backends/status.py"
_INDEX: Final = "backends/index.py"
_PLANNER: Final = "backends/verdict_planner.py"
_EVENTS: Final = "server/monitoring/backend_events.py"
_PUBLISHER: Final = "server/node/maintenance/verdicts.py"


def _rule(name: str, test: str, *patch: str) -> Mutant:
    """Defines a mutant with one patch. `test` is relative to tests/unit/server."""
    path, old, new = patch
    return mutant(name, "docs/internals/backend-status.md", (path, old, new), script=f"tests/unit/server/{test}")


BACKEND_NODES: Final = (
    _rule(
        "a silent balancer does not block a drain",
        "monitoring/test_backend_status.py::test_silent_balancer_blocks_a_drain",
        _EVIDENCE,
        "or not balancer.is_live:",
        ":",
    ),
    _rule(
        "a lagging link does not block a drain",
        "monitoring/test_backend_status.py::test_lagging_link_blocks_a_drain",
        _EVIDENCE,
        "link.lag_ms > constants.BACKEND_LINK_LAG_MS_MAX",
        "False",
    ),
    _rule(
        "a link that is down does not block a drain",
        "monitoring/test_backend_status.py::test_lagging_link_blocks_a_drain",
        _EVIDENCE,
        "link.state is not LinkState.LIVE",
        "False",
    ),
    _rule(
        "a drain needs no confirmation",
        "monitoring/test_backend_status.py::test_balancer_with_another_digest_blocks_a_drain",
        _EVIDENCE,
        "balancer.report.intents_digest != self._digest",
        "False",
    ),
    _rule(
        "the label of a current balancer is parsed",
        "monitoring/test_backend_status.py::test_balancer_is_matched_by_pid_and_by_label_only_if_it_is_old",
        _EVIDENCE,
        "if agent.pid:",
        "if False:",
    ),
    _rule(
        "the API ignores the published verdict",
        "monitoring/test_backend_status.py::test_health_is_the_published_verdict",
        _STATUS,
        "if verdict is not None:",
        "if False:",
    ),
    _rule(
        "the nodes count the vote of a silent observer",
        "monitoring/test_backend_verdicts.py::test_vote_of_a_silent_observer_expires",
        _INDEX,
        "return self.is_live and self.is_observer",
        "return self.is_observer",
    ),
    _rule(
        "a silent observer stays a checker",
        "monitoring/test_backend_verdicts.py::test_checkers_are_live_observers_of_this_datacenter",
        _INDEX,
        "if observer.is_live:",
        "if True:",
    ),
    _rule(
        "the status index misses a snapshot",
        "monitoring/test_backend_index.py::test_index_follows_an_installed_snapshot",
        "server/monitoring/backends.py",
        "            self.feed.reload()\n",
        "",
    ),
    _rule(
        "the status index misses a correction of the time",
        "monitoring/test_backend_index.py::test_index_follows_a_correction_of_the_time",
        "state/machine.py",
        "self._state.time_corrections != corrections",
        "False",
    ),
    _rule(
        "checkers are chosen in another datacenter",
        "monitoring/test_backend_verdicts.py::test_checkers_are_live_observers_of_this_datacenter",
        _PLANNER,
        "if origin == datacenter",
        "if origin != datacenter",
    ),
    _rule(
        "a verdict outlives its observers",
        "monitoring/test_backend_verdicts.py::test_verdict_exists_only_while_the_service_has_an_observer",
        _PLANNER,
        "deletions += service.verdict_records.keys() &",
        "_ = service.verdict_records.keys() &",
    ),
    _rule(
        "a verdict is not renewed",
        "monitoring/test_backend_verdicts.py::test_unchanged_verdict_is_written_only_to_renew_it",
        _PLANNER,
        "written_ms + constants.VERDICT_RENEWAL_MS",
        "written_ms + constants.VERDICT_LIFETIME_MS",
    ),
    _rule(
        "a deleted verdict is not written again",
        "monitoring/test_backend_verdicts.py::test_deleted_verdict_is_written_again",
        _INDEX,
        "flow and flow.value)\n            self.revision += 1\n",
        "flow and flow.value)\n",
    ),
    _rule(
        "a new leader keeps a stale verdict",
        "monitoring/test_backend_verdicts.py::test_new_leader_replaces_a_stale_verdict_and_keeps_a_correct_one",
        _PLANNER,
        " or unpack_variable_fields(value)[1] != record.application_data",
        "",
    ),
    _rule(
        "an election counts as the observers' silence",
        "monitoring/test_backend_verdicts.py::test_own_delay_is_not_silence_of_the_observers",
        _PLANNER,
        "        count.counter.resume(self._resumed_s)\n",
        "",
    ),
    _rule(
        "a stall of the leader counts as the observers' silence",
        "node/test_verdicts.py::test_stall_of_the_leader_restarts_the_wait",
        _PUBLISHER,
        "            planner.resume(stalled_s)\n",
        "",
    ),
    _rule(
        "a leader counts before it has applied its log",
        "node/test_verdicts.py::test_only_a_leader_that_has_applied_its_log_counts",
        _PUBLISHER,
        " and self._progress.complete_s > -math.inf",
        "",
    ),
    _rule(
        "a paused leader writes a verdict",
        "node/test_verdicts.py::test_paused_leader_writes_nothing_until_it_knows_its_role",
        _PUBLISHER,
        "counted_s - self._replica.driver.published.published_at > self._stall_s",
        "False",
    ),
    _rule(
        "the event loop counts the votes",
        "node/test_verdicts.py::test_event_loop_leaves_the_index_to_the_thread",
        _PUBLISHER,
        "self._submit(self._count)",
        "self._count()",
    ),
    _rule(
        "housekeeping waits for the index",
        "node/test_worker.py::test_housekeeping_leaves_the_index_to_the_worker",
        "server/node/node.py",
        "        self.monitor.submit = self._check_worker.submit\n",
        "",
    ),
    _rule(
        "a slow count is the observers' silence",
        "node/test_verdicts.py::test_slow_count_is_published_and_restarts_the_wait",
        _PUBLISHER,
        "if counted_s - now_s > self._stall_s:",
        "if False:",
    ),
    _rule(
        "a former leader finishes its count",
        "node/test_verdicts.py::test_count_is_discarded_if_the_leader_steps_down_during_it",
        _PUBLISHER,
        "planner is not self._planner or ",
        "",
    ),
    _rule(
        "forgetAfter sets no timer",
        "node/test_verdicts.py::test_silent_host_is_forgotten_without_a_new_record",
        _PLANNER,
        "self._obsolete_reports.forget_due_ms",
        "math.inf",
    ),
    _rule(
        "the index ignores a correction of the time",
        "monitoring/test_backend_index.py::test_index_follows_a_correction_of_the_time",
        "server/monitoring/backend_feed.py",
        "if is_outdated:",
        "if False:",
    ),
    _rule(
        "a held upgrade writes verdicts",
        "node/test_verdicts.py::test_no_verdict_is_written_before_the_upgrade_is_finalized",
        _PUBLISHER,
        "self._node.state.cluster_version.protected_status",
        "True",
    ),
    _rule(
        "a failed verdict is repeated without a pause",
        "node/test_verdicts.py::test_failed_write_is_repeated_after_a_pause",
        _PUBLISHER,
        "content != self._last_write or now_s >= self._repeat_s",
        "True",
    ),
    _rule(
        "a copy of an intent is an event",
        "monitoring/test_backend_events.py::test_record_that_changes_no_state_is_no_event",
        _EVENTS,
        "if previous is None or _without_counts(intent) != _without_counts(previous):",
        "if True:",
    ),
    _rule(
        "a deleted intent is no event",
        "monitoring/test_backend_events.py::test_deleted_intent_is_an_event",
        _EVENTS,
        "elif previous:",
        "elif previous and flow:",
    ),
    _rule(
        "an enabled backend's event loses the caller",
        "monitoring/test_backend_events.py::test_marker_after_a_deletion_names_the_caller",
        _EVENTS,
        " or change.lacks_caller",
        "",
    ),
    _rule(
        "a restart repeats the events on backends",
        "monitoring/test_backend_events.py::test_replayed_log_repeats_no_event",
        _EVENTS,
        "return event.log_index == self.time.log_index",
        "return False",
    ),
    _rule(
        "an event on a backend is lost with the leader",
        "monitoring/test_backend_events.py::test_follower_records_only_what_the_leader_did_not",
        _EVENTS,
        "constants.STATE_EVENT_FOLLOWER_DELAY_S",
        'float("inf")',
    ),
    _rule(
        "a crashed process blocks a drain after its restart",
        "monitoring/test_backend_status.py::test_restarted_agent_confirms_for_its_crashed_process",
        _EVIDENCE,
        " or has_successor",
        "",
    ),
    _rule(
        "a previous process confirms for a starting agent",
        "monitoring/test_backend_status.py::test_report_of_the_previous_process_does_not_confirm_for_a_starting_agent",
        _EVIDENCE,
        "> self._node.now_ms - agent.heard_ms",
        "> 0",
    ),
    _rule(
        "two nodes' events on one change are both shown",
        "monitoring/test_backend_events.py::test_follower_records_only_what_the_leader_did_not",
        "server/monitoring/event_log.py",
        "            seen_entries.add(cause)\n",
        "",
    ),
    _rule(
        "a restore does not name the disabled backends",
        "monitoring/test_backend_events.py::test_restore_names_the_backends_that_are_not_enabled",
        _EVENTS,
        "            self._queue(self._intents, time, is_restored=True)\n",
        "",
    ),
)
