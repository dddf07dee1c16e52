"""Mutants that remove the rules by which gateways test their paths, judge a move, and let a drain end."""

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_MOVES: Final = "backends/evacuation"
_MOVE_TESTS: Final = "tests/unit/backends/evacuation"


def define_mutants(topic: str, file: str, tests: str, *rules: tuple[str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, the old and the new text, and the test without its prefix."""
    mutants = (
        mutant(f"gateway {topic}: {name}", "found here", (file, old, new), script=f"{tests}::test_{test}")
        for name, old, new, test in rules
    )
    return [item._replace(simulator="conntrack.routed") for item in mutants]


_VERDICT: Final = (
    *define_mutants(
        *("verdict", f"{_MOVES}/connection_verdict.py", f"{_MOVE_TESTS}/test_connection_verdict.py"),
        (
            "a later connection counts as continued",
            *("followed = list(filter(self._was_carried, connections))", "followed = list(connections)"),
            "reconnected_clients_do_not_replace_the_silent_ones",
        ),
        (
            "progress at the source counts",
            *("connection.progress_s > crossing_s", "connection.progress_s > self._leg.start_s"),
            "progress_counts_only_after_the_last_packet_at_the_source",
        ),
        (
            "silence is a fault",
            *("return Verdict.SILENT", "return Verdict.BROKEN"),
            "silence_of_regular_connections_verifies_nothing",
        ),
        (
            "silence verifies a move",
            *("if is_current and is_complete and", "if is_current and"),
            "silence_of_regular_connections_verifies_nothing",
        ),
        (
            "resets are no fault",
            *("_has_too_many(Fate.RESET, Fate.STALLED)", "_has_too_many(Fate.STALLED)"),
            "one_broken_connection_among_forty_is_a_fault",
        ),
        (
            "stalls are no fault",
            *("_has_too_many(Fate.RESET, Fate.STALLED)", "_has_too_many(Fate.RESET)"),
            "one_broken_connection_among_forty_is_a_fault",
        ),
        (
            "failed handshakes are no fault",
            *("elif self._new.is_fault:", "elif False:"),
            "failed_handshakes_are_a_fault",
        ),
    ),
    *define_mutants(
        *("verdict", f"{_MOVES}/connections.py", f"{_MOVE_TESTS}/test_connection_verdict.py"),
        (
            "a new connection from the same port continues the old one",
            *("if connection and NEVER <", "if False and NEVER <"),
            "connection_from_the_same_port_is_another_one",
        ),
    ),
    *define_mutants(
        *("verdict", f"{_MOVES}/run.py", f"{_MOVE_TESTS}/test_run.py"),
        (
            "silence makes the status unsafe",
            *("not in (Conclusion.BROKEN, Conclusion.REMAINING):", "is Conclusion.IDLE:"),
            "silence_is_undone_and_ends_the_verification_but_is_not_unsafe",
        ),
    ),
)
_HOLD_TEST: Final = "other_datacenter_holds_new_connections_until_an_older_one_has_continued"
_HOLD: Final = (
    *define_mutants(
        *("hold", f"{_MOVES}/run.py", f"{_MOVE_TESTS}/test_run.py"),
        ("no SYN is held", "yield from self._hold_new_connections(phase)", "pass", _HOLD_TEST),
        ("SYNs are held within a datacenter", "if not self._fleet.is_whole_datacenter:", "if False:", _HOLD_TEST),
        ("the traffic moves before the hold", "while self._held and self._now_s < due_s:", "while False:", _HOLD_TEST),
        ("the hold ends without progress", " if finding.has_carried_on)", ")", _HOLD_TEST),
        ("the hold outlasts the progress", "if finding.has_carried_on)", "if False)", _HOLD_TEST),
        ("the hold ends before the undoing", "self._elapsed_s < _UNDO_S:", "False:", "hold_outlasts_the_undoing"),
    ),
    *define_mutants(
        *("hold", f"{_MOVES}/follower.py", f"{_MOVE_TESTS}/test_run.py"),
        ("the source holds SYNs too", "record.held_phase == arriving", "record.held_phase", _HOLD_TEST),
    ),
    *define_mutants(
        *("hold", f"{_MOVES}/new_connections.py", f"{_MOVE_TESTS}/test_connection_verdict.py"),
        (
            "a held SYN is a failed handshake",
            *("item.first_s > held_until_s", "True"),
            "handshakes_that_failed_before_or_were_held_are_no_fault",
        ),
    ),
)
_STATE: Final = (
    *define_mutants(
        *("return", f"{_MOVES}/run.py", f"{_MOVE_TESTS}/test_run.py"),
        (
            "a forced return is measured",
            *("if self._request.force:", "if False:"),
            "forced_return_takes_effect_without_a_measurement",
        ),
    ),
    *define_mutants(
        *("evacuation", f"{_MOVES}/follower.py", f"{_MOVE_TESTS}/test_follower.py"),
        (
            "it ends with its record",
            *("places = dict(self.places)", "places = {}"),
            "evacuation_ends_only_with_a_later_return",
        ),
        (
            "an earlier return ends it",
            *("if record.move.updated_ms < places.get(record.name, 0):", "if False:"),
            "evacuation_ends_only_with_a_later_return",
        ),
    ),
    *define_mutants(
        *("evacuation", f"{_MOVES}/state_copies.py", f"{_MOVE_TESTS}/test_state_copies.py"),
        (
            "a renamed service lacks it",
            *("if _needs_copy(service, record)", "if False"),
            "new_service_of_an_evacuated_place_gets_its_state_and_its_return",
        ),
        (
            "a new gateway with another service lacks it",
            *("if newest.is_evacuation or item", "if item"),
            "new_gateway_of_an_evacuated_datacenter_gets_the_state_in_its_own_service",
        ),
    ),
)
_FORWARD_PROBE: Final = define_mutants(
    *("forward probe", "agents/gateway/forward_probe.py", "tests/unit/agents/gateway/test_forward_probe.py"),
    ("one drop is a fault", "self._failed_rounds < _ROUNDS[kind]", "False", "only_consecutive_drops_are_a_fault"),
    ("drops are no fault", "self._failed_rounds < _ROUNDS[kind]", "True", "only_consecutive_drops_are_a_fault"),
    (
        "a changed firewall gets no new connection",
        *("generation\n            self._admits_clients = False", "generation"),
        "only_consecutive_drops_are_a_fault",
    ),
    (
        "the request of an invented client is evidence",
        *("if self._served or not result.is_drop:", "if True:"),
        "unanswered_clients_are_not_imitated",
    ),
    (
        "a kind that cannot be tested passes",
        *("return _Result(UNTESTABLE, kind)", "return _Result(PASSED, kind)"),
        "host_passes_only_if_every_kind_can_be_tested",
    ),
)
_WAN_PROBE: Final = define_mutants(
    *("WAN probe", "agents/gateway/wan_probe.py", "tests/unit/agents/gateway/test_wan_probe.py"),
    (
        "a filter is no fault",
        *("failures.in_a_row >= _FAILURES", "False"),
        "filter_of_foreign_sources_is_named_until_its_repair",
    ),
    (
        "one lost probe is a fault",
        *("failures.in_a_row >= _FAILURES", "True"),
        "two_of_three_lost_probes_are_no_fault",
    ),
    (
        "a translation is no fault",
        *("if source != own and", "if False and"),
        "translation_is_named_for_the_services_of_its_protocol",
    ),
    (
        "the owner has no control",
        *("elif target in self._responsive:", "else:"),
        "backend_that_ignores_the_owner_too_is_no_fault",
    ),
    (
        "the successor has no control",
        *(" and _make_response_key(target, control.source, control.source_port) in responses:", ":"),
        "path_that_cannot_be_tested_neither_fails_nor_passes",
    ),
    (
        "a path passes without its source test",
        *("(has_source_test and all(", "(all("),
        "path_that_cannot_be_tested_neither_fails_nor_passes",
    ),
    (
        "a path passes without a response",
        *("(successor, target) in self._passed_s", "True"),
        "path_passes_only_with_every_backend_that_has_connections",
    ),
    (
        "a pass never expires",
        *(" if time_s >= oldest_s}", "}"),
        "path_is_untested_until_its_probes_arrive_and_after_they_stop",
    ),
)
_REPORTS: Final = (
    *define_mutants(
        *("status", "agents/balancer/readiness.py", "tests/unit/agents/balancer/test_readiness.py"),
        (
            "an untestable host reports a pass",
            *("outcome is Outcome.PASSED", "outcome is not Outcome.FAILED"),
            "forward_probe_is_reported_for_the_families_of_the_service",
        ),
    ),
    *define_mutants(
        *("status", "agents/balancer/serving.py", "tests/unit/agents/balancer/test_readiness.py"),
        (
            "an untestable host does not serve",
            *("if finding.outcome is Outcome.UNKNOWN]", "if finding.outcome is not Outcome.PASSED]"),
            "untestable_gateway_serves_after_its_boot",
        ),
    ),
    *define_mutants(
        *("status", "backends/failover_members.py", "tests/unit/backends/test_failover.py"),
        (
            "a blocked path is safe",
            *("if fault.successors else ()", "if False else ()"),
            "blocked_path_is_unsafe_only_for_the_loss_that_needs_it",
        ),
        (
            "untested forwarding is not named",
            *("if not item.readiness.has_passed_forward_probe:", "if False:"),
            "untested_forwarding_is_named_for_the_losses_that_need_it",
        ),
        (
            "one return address passes for all",
            *("if has_own_flows and any(", "if has_own_flows and addresses and all("),
            "wan_path_is_untested_until_every_return_address_has_passed",
        ),
    ),
    *define_mutants(
        *("status", f"{_MOVES}/run.py", f"{_MOVE_TESTS}/test_run.py"),
        (
            "a move does not name its untested paths",
            *("if self._untested and", "if False and"),
            "untested_path_refuses_no_move_and_is_named_unless_the_traffic_has_tested_it",
        ),
    ),
)
_IDLE_TESTS: Final = "tests/unit/server/monitoring/test_idle_connections.py"
_IDLE_TEST: Final = "connections_delay_no_drain_once_all_gateways_have_seen_them_idle_for_the_ttl"
_DRAIN: Final = (
    *define_mutants(
        *("drain", "backends/drains.py", _IDLE_TESTS),
        ("an idle entry delays it", "connections > idle_connections", "connections", _IDLE_TEST),
        ("an entry is idle before the ttl", " and use.idle_s >= use.ttl_s", "", _IDLE_TEST),
        (
            "an unknown count is idle",
            *("is_idle = is_count_known and", "is_idle ="),
            "idle_connections_count_while_another_count_is_unknown",
        ),
    ),
    *define_mutants(
        *("drain", "backends/evidence.py", _IDLE_TESTS),
        ("the longest idle time counts", "idle_s=min(times_s)", "idle_s=max(times_s)", _IDLE_TEST),
    ),
)
GATEWAYS: Final = (*_VERDICT, *_HOLD, *_STATE, *_FORWARD_PROBE, *_WAN_PROBE, *_REPORTS, *_DRAIN)
