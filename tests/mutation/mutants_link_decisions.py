"""Mutants that each remove a rule of docs/internals/links.md on delayed writes, expiry notes or the gate."""

from typing import Final

from tests.mutation.mutant import rule_mutant

_UPDATE: Final = "state/flow_update_rules.py"
_DECISIONS: Final = "state/flow_decisions.py"
_HANDLER: Final = "server/api/handlers/flow_decisions.py"
_EXPIRIES: Final = "tables/expiries.py"
_CATCH_UP: Final = "server/datacenter_links/catch_up.py"
_RELEASE_TESTS: Final = "tests/sim/affinity/test_releases.py"
_WRITE_TESTS: Final = "tests/integration/links/test_delayed_writes.py"
_GATE_TESTS: Final = "tests/integration/links/test_readiness.py"
_EXPIRY_TESTS: Final = "tests/unit/state/test_expiries.py"
_STREAM_TESTS: Final = "tests/unit/state/test_reassignments.py"
_HISTORY_TESTS: Final = "tests/unit/client/affinity/test_response_history.py"

LINK_DECISIONS: Final = (
    rule_mutant(
        "W1",
        "a cluster without links keeps no tombstones",
        ("tables/flows.py", " and not (is_deletion and self.always_keeps_tombstones)", ""),
        test="tests/unit/state/test_flow_decisions.py::test_cluster_without_links_skips_a_delayed_write_after_a_release",
    ),
    rule_mutant(
        "W1",
        "a delayed write replaces a later record",
        (_UPDATE, "latest_ms = times_ms(live[2])[1] if", "latest_ms = 0 if"),
        test=f"{_WRITE_TESTS}::test_delayed_write_loses_to_later_decision",
    ),
    rule_mutant(
        "W1",
        "a delayed write revives a released flow",
        (_UPDATE, "released_ms.get(key, 0)", "0"),
        test=f"{_WRITE_TESTS}::test_delayed_write_loses_to_later_decision",
    ),
    rule_mutant(
        "W1",
        "an expiry prevents a write-back",
        (_DECISIONS, "is_release = ~is_expiry", "is_release = ended_ms > 0"),
        test=f"{_WRITE_TESTS}::test_write_back_follows_expiry_of_later_record",
    ),
    rule_mutant(
        "W1",
        "the known record counts as later",
        (_DECISIONS, "max(decided_ms, known_ms)", "decided_ms"),
        test=f"{_WRITE_TESTS}::test_decision_with_slow_clock_overrides_record_that_it_knew",
    ),
    rule_mutant(
        "W2",
        "a delayed write is stamped on arrival",
        (_UPDATE, "max(times.stamp_ms,", "max(times_ms(value)[1],"),
        test=f"{_WRITE_TESTS}::test_delayed_write_loses_to_later_decision",
    ),
    rule_mutant(
        "W2",
        "a move is older than the known record",
        (_DECISIONS, "min(known_ms + 1, U64_MAX)", "1"),
        test=f"{_WRITE_TESTS}::test_decision_with_slow_clock_overrides_record_that_it_knew",
    ),
    rule_mutant(
        "W2",
        "a decision is dated in the future",
        (_HANDLER, "min(decision.decided_ms, now_ms)", "decision.decided_ms"),
        test=f"{_WRITE_TESTS}::test_decision_with_fast_clock_is_dated_now",
    ),
    rule_mutant(
        "W3",
        "a guess is not backdated",
        (_HANDLER, "max(0, link.source_ms - 1)", "U64_MAX"),
        test=f"{_WRITE_TESTS}::test_guess_loses_to_earlier_assignment_that_has_not_arrived",
    ),
    rule_mutant(
        "W3",
        "a guess is not backdated during a recovery",
        (_HANDLER, "return 0", "continue"),
        test=f"{_WRITE_TESTS}::test_guess_loses_to_earlier_assignment_that_has_not_arrived",
    ),
    rule_mutant(
        "W3",
        "a guess is stamped with its last use",
        (_HANDLER, "chosen_ms[position] + skew_ms", "U64_MAX"),
        test=f"{_WRITE_TESTS}::test_guess_in_use_loses_to_write_back_of_later_assignment",
    ),
    rule_mutant(
        "W3",
        "a paused link backdates guesses",
        (_HANDLER, "view.state is not LinkState.PAUSED", "True"),
        test=f"{_WRITE_TESTS}::test_guess_is_not_backdated_for_paused_link",
    ),
    rule_mutant(
        "W4",
        "a delayed release deletes a later record",
        (_DECISIONS, " & (newest_ms <= decided_ms)", ""),
        test=f"{_WRITE_TESTS}::test_delayed_release_ends_only_earlier_session",
    ),
    rule_mutant(
        "W4",
        "a delayed release is stamped on arrival",
        (_DECISIONS, "np.maximum(stamp_ms,", "np.maximum(stamp_ms + 60_000,"),
        test=f"{_WRITE_TESTS}::test_delayed_release_ends_only_earlier_session",
    ),
    rule_mutant(
        "W4",
        "a delayed release spares earlier writes elsewhere",
        (_DECISIONS, "np.maximum(stamp_ms,", "np.maximum(newest_ms,"),
        test=f"{_WRITE_TESTS}::test_delayed_release_ends_only_earlier_session",
    ),
    rule_mutant(
        "W1",
        "the expiry of the next session hides a release",
        (_DECISIONS, "tables.unhides_releases and may_hide.any()", "False"),
        test=f"{_RELEASE_TESTS}::test_expiry_of_next_session_hides_no_release",
    ),
    rule_mutant(
        "W1",
        "an earlier expiry counts as a release",
        (_DECISIONS, "~tombstones.mask_expiries(earlier, earlier_ms)", "earlier_ms > 0"),
        test=f"{_RELEASE_TESTS}::test_expiry_of_next_session_hides_no_release",
    ),
    rule_mutant(
        "W3",
        "an earlier release ends a backdated guess",
        ("state/flow_guesses.py", "if is_spared.any():", "if False:"),
        test=f"{_RELEASE_TESTS}::test_backdated_guess_yields_only_to_later_release",
    ),
    rule_mutant(
        "W3",
        "a backdated guess survives a later release",
        ("state/flow_guesses.py", "(ended_ms[positions] <= decided_ms)", "(decided_ms > 0)"),
        test=f"{_RELEASE_TESTS}::test_backdated_guess_yields_only_to_later_release",
    ),
    rule_mutant(
        "W4",
        "the release of an absent flow leaves no tombstone",
        (_DECISIONS, "if local_origin:", "if False:"),
        test=f"{_RELEASE_TESTS}::test_release_of_expired_flow_prevents_write_back",
    ),
    rule_mutant(
        "W4",
        "a timely release that finds no record is not repeated",
        ("client/affinity/requests.py", "response.deleted < flow_count", "False"),
        test=f"{_RELEASE_TESTS}::test_timely_release_of_lost_flow_prevents_write_back",
    ),
    rule_mutant(
        "W1",
        "a guess that follows a release outranks all later ones",
        ("client/affinity/requests.py", "state.decided_s + _RELEASE_DELAY_S_MAX", "self._now_s()"),
        test=f"{_RELEASE_TESTS}::test_guess_after_own_release_yields_to_a_much_later_release",
    ),
    rule_mutant(
        "W5",
        "a balancer without a mirror keeps a rejected choice",
        ("client/affinity/table.py", "self._recheck_if_due(assignment, now_s)", "pass"),
        test=f"{_RELEASE_TESTS}::test_rejected_choice_yields_to_claim_that_found_space",
    ),
    rule_mutant(
        "W5",
        "a shortened deadline is not reported",
        ("tables/reassignments.py", "if is_shortened or not", "if not"),
        test=f"{_STREAM_TESTS}::test_shortened_lifetime_is_reported_if_flow_has_backend",
    ),
    rule_mutant(
        "W5",
        "a deadline in the past is not reported",
        ("tables/reassignments.py", "moved[ended.key] = ended.value", "pass"),
        test=f"{_STREAM_TESTS}::test_shortened_lifetime_is_reported_if_flow_has_backend",
    ),
    rule_mutant(
        "W6",
        "a resumed stream does not verify the responses ahead of it",
        ("client/affinity/response_history.py", "self._is_new_stream and not is_passed", "False"),
        test=f"{_HISTORY_TESTS}::test_lost_response_is_reported_once_despite_later_responses",
    ),
    rule_mutant(
        "E4",
        "a local expiry is reported as a release",
        (_EXPIRIES, "deletion._replace(is_expired=True)", "deletion"),
        test=f"{_EXPIRY_TESTS}::test_cluster_version_6_reports_local_expiries_and_stores_no_notes",
    ),
    rule_mutant(
        "E4",
        "a link sends no expiry notes",
        ("server/api/grpc/link_source.py", "self._state.add_expiry_notes(response.changes)", "response.changes"),
        test=f"{_WRITE_TESTS}::test_deletion_reports_its_cause_in_both_datacenters",
    ),
    rule_mutant(
        "E4",
        "a note covers other deletions of its flow",
        ("tables/tombstones.py", 'pairs["updated_ms"] = times', 'pairs["updated_ms"] = 0'),
        test=f"{_EXPIRY_TESTS}::test_deletion_between_two_expiries_is_a_release",
    ),
    rule_mutant(
        "E4",
        "an expiry without a tombstone releases a superseded record",
        (_EXPIRIES, "if store.superseded_count and", "if False and"),
        test=f"{_EXPIRY_TESTS}::test_expiry_is_noted_if_it_only_raises_timestamp_of_superseded_record",
    ),
    rule_mutant(
        "E4",
        "a sweep releases overdue records",
        (_EXPIRIES, "<= np.uint64(now_ms)", "== 0"),
        test=f"{_EXPIRY_TESTS}::test_sweep_reports_overdue_records_as_expired",
    ),
    rule_mutant(
        "G1",
        "the gate is always open",
        ("server/datacenter_links/manager.py", "self._config.datacenters and (awaited", "False and (awaited"),
        test=f"{_WRITE_TESTS}::test_gate_rejects_only_requests_that_await_links",
    ),
    rule_mutant(
        "G1",
        "small updates bypass the gate",
        ("server/api/grpc/flow_writes/commands.py", "if parsed.awaits_links:", "if False:"),
        test="tests/integration/grpc/test_flow_stream.py::test_gate_rejects_only_requests_that_await_links",
    ),
    rule_mutant(
        "G1",
        "reports from before an outage open the gate",
        ("server/datacenter_links/manager.py", " if peer.term == status.term", ""),
        test=f"{_GATE_TESTS}::test_node_adopts_only_reports_of_current_term",
    ),
    rule_mutant(
        "G1",
        "a loss of quorum keeps the links ready",
        (_CATCH_UP, "self.synced_datacenters &= self._lost_datacenters", "pass"),
        test=f"{_GATE_TESTS}::test_loss_of_quorum_waits_for_links",
    ),
    rule_mutant(
        "G2",
        "an election closes the gate",
        (_CATCH_UP, "leaderless_s > election_s_max", "leaderless_s > 1"),
        test=f"{_GATE_TESTS}::test_election_closes_neither_gate_nor_readiness",
    ),
    rule_mutant(
        "G2",
        "a lost datacenter is awaited",
        (_CATCH_UP, "if _is_lost(view) and", "if False and"),
        test=f"{_GATE_TESTS}::test_loss_of_quorum_does_not_wait_for_datacenter_that_was_already_lost",
    ),
    rule_mutant(
        "G3",
        "the gate has no timeout",
        (_CATCH_UP, "[] if self._has_timed_out(now_s)", "[] if False"),
        test=f"{_WRITE_TESTS}::test_gate_rejects_only_requests_that_await_links",
    ),
    rule_mutant(
        "G3",
        "a short outage withdraws routes for the hold time",
        (_CATCH_UP, "self.mark_synced(self._synced_before_outage)", "pass"),
        test=f"{_GATE_TESTS}::test_wait_after_loss_of_quorum_is_bounded",
    ),
)
