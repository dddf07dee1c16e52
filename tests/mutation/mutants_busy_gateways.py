"""Mutants of the rules for a gateway under load."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_BUSY: Final = "tests/sim/conntrack/test_busy_gateway.py::test_"
_FLOOD: Final = "tests/sim/conntrack/test_busy_gateway.py::TestFlood::test_"
_DELAY: Final = "tests/sim/conntrack/test_sync_delay.py::test_"
_ROUTED: Final = "tests/sim/conntrack/routed/test_failover.py::test_"
_COUNT: Final = "tests/unit/agents/gateway/test_balancing.py::test_scan_"


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    return agent_mutant("conntrack", f"busy: {name}", "found here", (f"{module}.py", old, new), script=test)


BUSY_GATEWAYS: Final = (
    _mutant(
        "a scan decodes the closed entries",
        "agents/conntrack/table_scanner",
        "skips_closed=self.has_scanned",
        "skips_closed=False",
        f"{_BUSY}closed_connection_costs_one_record_and_no_scan",
    ),
    _mutant(
        "a skipped entry counts as missing",
        "agents/conntrack/flow_removals",
        "(flow.value[STATE_OFFSET] != _TIME_WAIT or flow.value < now)",
        "True",
        f"{_BUSY}closed_connection_costs_one_record_and_no_scan",
    ),
    _mutant(
        "a closed flow is never missing",
        "agents/conntrack/flow_removals",
        " or flow.value < now)",
        ")",
        f"{_BUSY}closed_connection_whose_expiry_was_not_reported_is_forgotten",
    ),
    _mutant(
        "a closed connection gets an end record",
        "agents/conntrack/flow_removals",
        "(0 if has_news else self.grace_ms)",
        "0",
        f"{_BUSY}closed_connection_costs_one_record_and_no_scan",
    ),
    _mutant(
        "a close without an event is skipped",
        "agents/conntrack/table_scanner",
        "if _is_established(flow.value)",
        "if False",
        f"{_BUSY}scan_finds_a_close_whose_events_were_lost",
    ),
    _mutant(
        "an expired close is ignored",
        "agents/conntrack/remote_flows",
        "if updated_ms < deadline_ms <= now_ms and",
        "if False and",
        f"{_BUSY}paused_standby_ends_the_copy_of_a_connection_whose_record_has_expired",
    ),
    _mutant(
        "an overrun postpones the scan",
        "agents/conntrack/table_scanner",
        "min(self.due_s, self._monotonic() + delay_s)",
        "self._monotonic() + delay_s",
        f"{_BUSY}repeated_overruns_do_not_postpone_the_scan",
    ),
    _mutant(
        "only scans renew UDP copies",
        "agents/conntrack/gateway",
        "self._scanner.poller.run_step(now)",
        "pass",
        f"{_BUSY}copy_of_a_udp_flow_outlasts_the_scan_interval_of_a_million_entries[True]",
    ),
    _mutant(
        "renewals wait behind new flows",
        "agents/conntrack/dirty_flows",
        "elif len(self._dirty) > limit:",
        "elif False:",
        f"{_BUSY}renewal_overtakes_a_queue_of_unanswered_flows",
    ),
    _mutant(
        "a flood is shared",
        "agents/conntrack/local_flows",
        "is_shed = self.is_flooded and",
        "is_shed = False and",
        f"{_FLOOD}standby_keeps_room_for_established_flows",
    ),
    _mutant(
        "a flood hides established flows",
        "agents/conntrack/local_flows",
        "self.is_flooded and not is_assured",
        "self.is_flooded",
        f"{_FLOOD}standby_keeps_room_for_established_flows",
    ),
    _mutant(
        "a flood ends while it lasts",
        "agents/conntrack/flood",
        "if begins or continues:",
        "if begins:",
        f"{_FLOOD}flood_is_reported_until_all_flows_are_shared_again",
    ),
    _mutant(
        "a high rate alone is a flood",
        "agents/conntrack/flood",
        "begins = is_strained and",
        "begins =",
        f"{_FLOOD}flood_begins_when_the_agent_is_behind",
    ),
    _mutant(
        "a backlog begins no flood",
        "agents/conntrack/sharing_policy",
        "is_strained = is_behind or",
        "is_strained =",
        f"{_FLOOD}flood_begins_when_the_agent_is_behind",
    ),
    _mutant(
        "ordinary handshakes prolong a flood",
        "agents/conntrack/local_flows",
        ") - is_assured",
        ")",
        f"{_FLOOD}handshakes_that_complete_do_not_prolong_a_flood",
    ),
    _mutant(
        "events wait although responses go elsewhere",
        "agents/conntrack/sharing_policy",
        "may_wait = self._gets_responses or",
        "may_wait = True or",
        f"{_BUSY}events_wait_only_under_load_and_where_responses_return",
    ),
    _mutant(
        "writes are not batched with the events",
        "agents/conntrack/cluster_sync",
        "max(pause_s, pause_s_min)",
        "pause_s",
        f"{_BUSY}events_wait_only_under_load_and_where_responses_return",
    ),
    _mutant(
        "a connection that closes in the delay is shared",
        "agents/conntrack/sync_delay",
        "if flow.value[STATE_OFFSET] in CLOSED_STATES:",
        "if False:",
        f"{_DELAY}short_flows_are_never_shared_and_leave_nothing_behind",
    ),
    _mutant(
        "a single exchange outlives the delay",
        "agents/conntrack/dirty_flows",
        "flow.packet_ms - flow.created_ms >=",
        "self.now_ms - flow.created_ms >=",
        f"{_DELAY}short_flows_are_never_shared_and_leave_nothing_behind",
    ),
    _mutant(
        "a scan shares closed connections despite the delay",
        "agents/conntrack/local_flows",
        "is_short = self.delay_ms > 0 and",
        "is_short = False and",
        f"{_DELAY}restarted_agent_does_not_share_closed_connections",
    ),
    _mutant(
        "a scan does not end a delay",
        "agents/conntrack/local_flows",
        "if not self.has_outlived_delay(flow):",
        "if True:",
        f"{_DELAY}udp_flow_without_responses_is_shared_by_the_next_scan",
    ),
    _mutant(
        "a delayed connection waits for the next iteration",
        "agents/conntrack/gateway",
        "is not None and not self.event_pause_s:",
        "is not None and False:",
        f"{_DELAY}idle_connection_is_shared_after_the_delay",
    ),
    _mutant(
        "a handover keeps the delay",
        "agents/conntrack/sharing_policy",
        "is_delaying = self._gets_responses and",
        "is_delaying =",
        f"{_DELAY}handover_shares_the_delayed_flows",
    ),
    _mutant(
        "a stop leaves events unread",
        "agents/conntrack/gateway",
        "        self._read_conntrack_events()\n        self.suspend",
        "        self.suspend",
        f"{_DELAY}handover_shares_the_delayed_flows",
    ),
    _mutant(
        "a deleted delayed flow is cut everywhere",
        "agents/conntrack/dirty_flows",
        " or flow.key in self.delayed or",
        " or",
        f"{_DELAY}deleted_entry_of_a_delayed_flow_writes_nothing",
    ),
    _mutant(
        "a withdrawn gateway keeps the delay",
        "agents/conntrack/sharing_policy",
        " and not self._local_flows.is_withdrawn",
        "",
        f"{_ROUTED}withdrawn_gateway_shares_its_delayed_flows",
    ),
    _mutant(
        "a delaying gateway can be stopped",
        "backends/failover",
        "for item in members if item.sync_delay_ms]",
        "for item in ()]",
        f"{_ROUTED}gateway_with_a_sync_delay_can_be_stopped_only_after_share",
    ),
    _mutant(
        "an outdated scan is counted",
        "agents/gateway/data_plane",
        "scan is not self._scan or ",
        "",
        f"{_COUNT}that_began_before_an_operation_is_not_counted",
    ),
    _mutant(
        "a scan does not replace the count",
        "agents/balancer/synchronizer",
        "started_s, self._counted_s = self._counted_s, self._clock()",
        "started_s = self._counted_s",
        "tests/unit/agents/balancer/test_synchronizer.py::test_counts_of_a_scan_replace_the_routine_count",
    ),
    _mutant(
        "the copy of a SYN drops the open connection",
        "agents/conntrack/installer",
        "if entry.tcp_state in _UNREPLIED_STATES else entry",
        "if False else entry",
        "tests/sim/conntrack/routed/test_scenarios.py::test_connection_survives_a_move_to_a_site_that_got_only_its_syn",
    ),
    _mutant(
        "a scan writes a promoted state",
        "agents/conntrack/local_flows",
        "if entry.tcp_state == _SYN_RECV and not",
        "if False and not",
        f"{_BUSY}copy_of_a_syn_is_not_written_back",
    ),
    _mutant(
        "a response does not advance a promoted copy",
        "agents/conntrack/record_conversion",
        "elif state == _SYN_SENT and",
        "elif False and",
        f"{_BUSY}response_at_the_copy_of_a_syn_is_written",
    ),
)
