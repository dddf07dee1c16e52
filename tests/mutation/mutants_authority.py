"""Mutants of the rule that only a gateway that carries a flow can end it elsewhere."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_SIMULATED: Final = "tests/sim/conntrack/test_authority.py::test_"
_UNIT: Final = "tests/unit/agents/gateway/"


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    return mutant(f"authority: {name}", "docs/internals/agents.md", (f"agents/{module}.py", old, new), script=test)


AUTHORITY: Final = (
    _mutant(
        "a copy's deletion is published",
        "conntrack/flow_removals",
        "        if carries_flow(evidence):\n            is_held",
        "        if True:\n            is_held",
        f"{_SIMULATED}deleted_copy_is_installed_again_at_once",
    ),
    _mutant(
        "a deleted copy waits for the next scan",
        "conntrack/installer",
        "if self._local_flows.keys_to_restore:",
        "if self._local_flows.keys_to_restore.clear():",
        f"{_SIMULATED}deleted_copy_is_installed_again_at_once",
    ),
    _mutant(
        "a copy has the timeout that a packet would set",
        "conntrack/entry",
        "default_s - COPY_TIMEOUT_MARGIN_S if",
        "default_s if",
        f"{_SIMULATED}first_packet_gives_authority_however_new_the_copy_is",
    ),
    _mutant(
        "a restart turns copies into originals",
        "conntrack/flow_removals",
        "if is_original or entry.reply_destination in self._scope.return_addresses:",
        "if True:",
        f"{_SIMULATED}copy_has_no_authority_after_a_restart",
    ),
    _mutant(
        "a restart turns originals into copies",
        "conntrack/flow_removals",
        " or entry.reply_destination in self._scope.return_addresses:",
        ":",
        f"{_SIMULATED}own_return_address_gives_authority_after_a_restart",
    ),
    _mutant(
        "a late event looks like a packet",
        "conntrack/flow_removals",
        "if not self.is_input_delayed:",
        "if True:",
        f"{_SIMULATED}late_event_does_not_make_a_copy_look_used",
    ),
    _mutant(
        "a copy that a scan misses is ended",
        "conntrack/flow_removals",
        " or not carries_flow(self.get_evidence(flow)):",
        ":",
        f"{_SIMULATED}copy_that_vanishes_without_an_event_ends_nothing",
    ),
    _mutant(
        "a copy that is missing after a restart is ended",
        "conntrack/flow_removals",
        "if not carries_flow(self.get_evidence(LocalFlow(key, value, self._scan_number, 0, self._epoch))):",
        "if False:",
        f"{_SIMULATED}copy_that_is_deleted_while_the_agent_is_stopped_is_restored",
    ),
    _mutant(
        "packets on a copy give no authority",
        "conntrack/flow_removals",
        "            self.observe_entry(flow, entry)\n            self._handle_deleted",
        "            self._handle_deleted",
        f"{_SIMULATED}deletion_at_the_carrier_cuts_the_flow_everywhere",
    ),
    _mutant(
        "a scan undoes a held cut",
        "conntrack/flow_removals",
        "return key in self._held_cuts or ",
        "return ",
        f"{_SIMULATED}held_cut_is_not_undone_by_a_scan_nor_lost_at_a_stop",
    ),
    _mutant(
        "a stop loses the held cuts",
        "conntrack/gateway",
        "release_held_cuts(releases_all=True)",
        "release_held_cuts()",
        f"{_SIMULATED}held_cut_is_not_undone_by_a_scan_nor_lost_at_a_stop",
    ),
    _mutant(
        "a cut is applied without reading the entry",
        "conntrack/installer",
        "self._local_flows.observe_entry(contestable[index][0], current)",
        "pass",
        f"{_SIMULATED}packet_during_the_hold_contests_a_deletion",
    ),
    _mutant(
        "a starting agent contests no cut",
        "conntrack/flow_removals",
        "if self._contests_cut(cut_record, packet_ms, entry):",
        "if False:",
        f"{_SIMULATED}gateway_with_a_later_packet_contests_a_deletion",
    ),
    _mutant(
        "a cut is published without a hold",
        "conntrack/flow_removals",
        "self._cut_flow(flow, value, is_held=is_held)",
        "self._cut_flow(flow, value, is_held=False)",
        f"{_SIMULATED}packet_during_the_hold_contests_a_deletion",
    ),
    _mutant(
        "a withdrawn gateway has authority",
        "conntrack/dirty_flows",
        "holds_address, self.is_withdrawn)",
        "holds_address)",
        f"{_SIMULATED}withdrawn_gateway_cuts_nothing",
    ),
    _mutant(
        "a master without packets contests no cut",
        "conntrack/flow_removals",
        "self.active_since_ms if self.is_routed_here(flow) else NO_PACKET",
        "NO_PACKET",
        f"{_SIMULATED}flush_of_the_idle_master_harms_no_connection",
    ),
    _mutant(
        "a takeover undoes an earlier cut",
        "conntrack/dirty_flows",
        " or self.active_since_ms > (read_cut_time_ms(cut_record) or 0)",
        "",
        f"{_SIMULATED}takeover_after_a_cut_does_not_undo_it",
    ),
    _mutant(
        "an inferred cut is published",
        "conntrack/flow_removals",
        "elif route in ending.commanded and",
        "elif route in ending.all and",
        f"{_SIMULATED}dead_backend_stays_a_local_matter_until_it_returns",
    ),
    _mutant(
        "old packets justify an inferred end",
        "conntrack/flow_removals",
        "(has_current_packet or route not in ending.all)",
        "True",
        f"{_SIMULATED}dead_backend_stays_a_local_matter_until_it_returns",
    ),
    _mutant(
        "a withheld flow is installed again",
        "conntrack/installer",
        "if key in self._local_flows.withheld and",
        "if False and",
        f"{_SIMULATED}dead_backend_stays_a_local_matter_until_it_returns",
    ),
    _mutant(
        "a returned backend waits for the next scan",
        "conntrack/withheld_flows",
        "local_flows.keys_to_restore += returned",
        "pass",
        f"{_SIMULATED}dead_backend_stays_a_local_matter_until_it_returns",
    ),
    _mutant(
        "a carrier leaves the record of a dead backend",
        "conntrack/flow_removals",
        "(has_current_packet or route not in ending.all)",
        "route not in ending.all",
        f"{_SIMULATED}record_of_a_lost_site_ends",
    ),
    _mutant(
        "a confirmed reset leaves the record",
        "conntrack/withheld_flows",
        "(*due, *confirmed)",
        "due",
        f"{_SIMULATED}record_of_a_lost_site_ends",
    ),
    _mutant(
        "a withheld record stays for days",
        "conntrack/withheld_flows",
        "(*due, *confirmed)",
        "confirmed",
        f"{_SIMULATED}record_of_a_lost_site_ends",
    ),
    _mutant(
        "a takeover resets no client of a withheld flow",
        "conntrack/role_switch",
        "self._local_flows.withheld.clear()",
        "pass",
        f"{_SIMULATED}takeover_installs_a_withheld_flow_so_that_its_client_is_reset",
    ),
    _mutant(
        "a disabled backend's copies stay local",
        "conntrack/flow_removals",
        "elif route in ending.commanded and",
        "elif False and",
        f"{_SIMULATED}disabled_backend_cuts_flows_that_no_running_gateway_has_carried",
    ),
    _mutant(
        "a carrier obeys the end of an open connection",
        "conntrack/dirty_flows",
        "if self._is_standby or end_record[STATE_OFFSET] in CLOSED_STATES or",
        "if True or",
        f"{_SIMULATED}carrier_keeps_a_flow_that_another_gateway_has_given_up",
    ),
    _mutant(
        "a former carrier revives a closed connection",
        "conntrack/dirty_flows",
        " or end_record[STATE_OFFSET] in CLOSED_STATES",
        "",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "the deletion of an ended record revives it",
        "conntrack/dirty_flows",
        " or flow.written_ms == ENDED_REMOTELY:",
        ":",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "an end uncovers another datacenter's older record",
        "conntrack/remote_flows",
        "if len(self._records) > 1:  # the",
        "if False:  # the",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "a close in flight is forgotten",
        "conntrack/flow_removals",
        " or (flow.is_in_flight and value[STATE_OFFSET] in CLOSED_STATES)",
        "",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "a closed connection is installed while its end is in flight",
        "conntrack/flow_removals",
        "self._remote_flows.remove(flow.key)  # or",
        "pass  # or",
        f"{_SIMULATED}close_at_one_gateway_ends_the_flow_at_its_former_carrier",
    ),
    _mutant(
        "a tombstone is ignored",
        "conntrack/cluster_sync",
        "self._local_flows.handle_expired_records(change.keys)",
        "pass",
        f"{_SIMULATED}tombstone_ends_only_the_flows_that_no_gateway_carries",
    ),
    _mutant(
        "replaced rules confirm every reset",
        "gateway/data_plane",
        "self._resets.cancel_repetitions()",
        "pass",
        f"{_UNIT}test_balancing.py::test_replaced_rules_cancel_the_repeated_probes",
    ),
    _mutant(
        "the backend of a contestable cut is reset at once",
        "gateway/tcp_reset",
        "        if delays_backends:",
        "        if False:",
        f"{_UNIT}test_resets.py::test_backend_of_a_contestable_cut_is_probed_after_the_hold",
    ),
    _mutant(
        "a backend confirms a reset",
        "gateway/tcp_reset",
        " and probe.is_for_client",
        "",
        f"{_UNIT}test_resets.py::test_only_a_clients_own_reset_confirms_a_cut",
    ),
    _mutant(
        "a withdrawal is noticed only after the hold of a cut",
        "gateway/host",
        " and not self._return_check.has_just_failed",
        "",
        f"{_UNIT}test_upkeep.py::test_routed_gateway_has_no_authority_while_its_service_is_withdrawn",
    ),
    _mutant(
        "a gateway without routes keeps its authority",
        "gateway/host",
        "self._gateway.is_withdrawn = not (",
        "self._gateway.is_withdrawn = False and (",
        f"{_UNIT}test_upkeep.py::test_routed_gateway_has_no_authority_while_its_service_is_withdrawn",
    ),
)
