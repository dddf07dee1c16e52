"""Mutants that the simulation of routed gateways detects."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_SCENARIOS: Final = "tests/sim/conntrack/routed/test_scenarios.py::test_"
_VERIFICATION: Final = "tests/unit/agents/conntrack/test_verification.py::test_"
_INSTALLER: Final = "tests/unit/agents/conntrack/test_installer.py::test_"
_UPKEEP: Final = "tests/unit/agents/gateway/test_upkeep.py::test_"


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    patch = f"agents/{module}.py", old, new
    script = test if "::" in test else f"{_SCENARIOS}{test}"
    return agent_mutant("conntrack.routed", f"routed: {name}", "found here", patch, script=script)


ROUTED_SIMULATION: Final = (
    agent_mutant(
        "conntrack.routed",
        "routed: a WAN outage cuts the other site's connections",
        "found here",
        ("agents/conntrack/flow_removals.py", "elif route in ending.commanded and", "elif route in ending.all and"),
        ("agents/conntrack/dirty_flows.py", "if last_packet_ms is None or", "if True or"),
        script=f"{_SCENARIOS}wan_outage_breaks_no_flow_and_allows_a_later_move",
    ),
    _mutant(
        "an older record replaces the entry of a flow that began during a pause",
        "conntrack/installer",
        "if existing_key == key and _is_rival(",
        "if False and _is_rival(",
        "udp_flow_that_moved_to_a_paused_agent_keeps_its_new_backend",
    ),
    _mutant(
        "a gateway without its agent attracts flows",
        "gateway/announcements",
        "now_s - observed_s > AGENT_ABSENCE_S",
        "False",
        "gateway_without_agent_does_not_attract_the_flows_of_others",
    ),
    _mutant(
        "gateways that boot without their cluster share their responses",
        "balancer/serving",
        "if facts.copies is FlowCopies.RECEIVED:",
        "if True:",
        "gateways_that_boot_without_their_cluster_serve_new_flows[ecmp]",
    ),
    _mutant(
        "a retired gateway's return address loses its route",
        "gateway/upkeep",
        "self._plane.used_return_addresses or ()",
        "()",
        f"{_UPKEEP}new_gateway_learns_a_retired_address_for_as_long_as_flows_use_it",
    ),
    _mutant(
        "a restarted agent takes a closed connection for a new one",
        "conntrack/local_flows",
        "not (is_ending or is_closed)",
        "not is_ending",
        "restarted_agent_adopts_a_close_without_reviving_the_connection",
    ),
    _mutant(
        "a copy stays although a full sync lacks its record",
        "conntrack/remote_flows",
        "        return removed",
        "        return []",
        "copy_of_a_connection_that_ended_while_its_gateway_was_cut_off_is_removed",
    ),
    _mutant(
        "an event from before a pause counts as a current packet",
        "conntrack/local_flows",
        "if entry.protocol == _TCP or not self._scope.return_addresses:",
        "if True:",
        "udp_flow_that_left_a_paused_agent_keeps_its_new_backend",
    ),
    _mutant(
        "a close that arrives in its record's last second is ignored",
        "conntrack/installer",
        "return self._plan_entry_update(key, local_value, None) if value[STATE_OFFSET] in CLOSED_STATES else None",
        "return None",
        "close_that_arrives_in_the_last_second_of_its_record_ends_the_copy",
    ),
    _mutant(
        "both hosts of a VRRP pair attract traffic after a boot without the cluster",
        "balancer/serving",
        "if facts.is_standby and facts.copies is FlowCopies.MISSING:",
        "if False:",
        "gateways_that_boot_without_their_cluster_serve_new_flows[vrrp]",
    ),
    _mutant(
        "a VRRP master without its agent keeps the responses of its standby's flows",
        "balancer/serving",
        "if facts.is_vrrp_member and facts.copies is FlowCopies.OUTDATED:",
        "if False:",
        "vrrp_pair_serves_new_flows_while_its_agents_are_stopped",
    ),
    _mutant(
        "a master without its agent ties with a backup",
        "balancer/serving",
        "else RouteMetric.OUTDATED_MASTER)",
        "else RouteMetric.BACKUP)",
        "flows_move_to_the_other_datacenter_if_a_vrrp_pair_loses_its_agents_in_turn",
    ),
    _mutant(
        "the copy of a SYN keeps a stray from being reset",
        "gateway/upkeep_thread",
        " if entry.tcp_state != TcpState.SYN_SENT}",
        "}",
        f"{_UPKEEP}copy_of_a_lone_syn_does_not_count_as_a_strays_entry",
    ),
    _mutant(
        "a UDP flow's new translation counts as an earlier stage of its old one",
        "conntrack/installer",
        "return key[_PROTOCOL_OFFSET] != _TCP and not has_same_nat(",
        "return False and not has_same_nat(",
        "udp_flow_that_began_again_during_a_wan_outage_keeps_its_new_backend",
    ),
    _mutant(
        "a UDP flow yields to a newer record with an older packet",
        "conntrack/local_flows",
        "if carries_flow(TrafficEvidence(rival_ms, holds_address=True), flow.packet_ms):",
        "if True:",
        "udp_flow_that_has_returned_to_its_first_gateway_keeps_its_first_backend",
    ),
    _mutant(
        "a removed entry that returns is not verified",
        "conntrack/flow_removals",
        "self.doubted_keys.append(flow.key)",
        "pass",
        f"{_VERIFICATION}entry_that_is_installed_again_gets_keepalives_while_it_exists",
    ),
    _mutant(
        "a write that overtakes a connection's end is not verified",
        "conntrack/flow_removals",
        "self.doubted_keys.append(flow.key)",
        "pass",
        "connection_ends_although_a_write_in_flight_has_undone_its_close",
    ),
    _mutant(
        "an entry that is restored after its client's reset is not verified",
        "conntrack/flow_removals",
        "self.doubted_keys.append(flow.key)",
        "pass",
        "tests/sim/conntrack/test_authority.py::test_withdrawn_gateway_cuts_nothing",
    ),
    _mutant(
        "a connection whose record was deleted is not verified",
        "conntrack/dirty_flows",
        "self.doubted_keys.append(key)",
        "pass",
        f"{_VERIFICATION}connection_whose_record_was_deleted_gets_keepalives",
    ),
    _mutant(
        "a keepalive is sent only once",
        "conntrack/verification",
        "self._schedule(remaining, attempt + 1, now_s)",
        "pass",
        f"{_VERIFICATION}connection_whose_record_was_deleted_gets_keepalives",
    ),
    _mutant(
        "a connection without an entry gets keepalives",
        "conntrack/verification",
        "if flow is not None and (entry :=",
        "if (entry :=",
        f"{_VERIFICATION}entry_that_is_installed_again_gets_keepalives_while_it_exists",
    ),
    _mutant(
        "a closed connection gets keepalives",
        "conntrack/verification",
        "value[STATE_OFFSET] == _ESTABLISHED and ",
        "",
        f"{_VERIFICATION}keepalives_stop_when_the_connection_has_ended",
    ),
    _mutant(
        "an ending connection gets keepalives",
        "conntrack/verification",
        " and times_ms(value)[0] > ending_ms",
        "",
        f"{_VERIFICATION}keepalives_stop_when_the_connection_has_ended",
    ),
    _mutant(
        "a resynchronization skips the withheld flows",
        "conntrack/verification",
        " local_flows.withheld,",
        "",
        f"{_VERIFICATION}resynchronization_includes_the_flows_that_wait_for_their_entry",
    ),
    _mutant(
        "a resynchronization forgets the earlier doubts",
        "conntrack/verification",
        "chain(keys, pending,",
        "chain(keys,",
        f"{_VERIFICATION}resynchronization_includes_the_flows_that_wait_for_their_entry",
    ),
    _mutant(
        "keepalives have no rate limit",
        "conntrack/verification",
        " and len(entries) < keepalives_left",
        "",
        f"{_VERIFICATION}repeated_resynchronization_verifies_each_connection_once_at_a_limited_rate",
    ),
    _mutant(
        "a start or takeover verifies nothing",
        "gateway/agent",
        "self.gateway.verify_all_connections()",
        "pass",
        "takeover_verifies_a_connection_whose_close_died_with_the_master",
    ),
    _mutant(
        "a gap in the replication verifies nothing",
        "gateway/upkeep",
        "self._gateway.verify_all_connections()",
        "pass",
        f"{_UPKEEP}all_connections_are_verified_once_after_a_gap",
    ),
    _mutant(
        "a link's outage is no gap",
        "gateway/sync_gaps",
        ", *previous.values()]",
        "]",
        f"{_UPKEEP}all_connections_are_verified_once_after_a_gap",
    ),
    _mutant(
        "a standby sends no keepalives",
        "gateway/data_plane",
        "submit_keepalives(filter(self.is_balanced, entries),",
        "submit_keepalives(self._select_open(entries),",
        "standby_verifies_a_close_that_it_forwarded_without_its_agent",
    ),
    _mutant(
        "a standby keeps its own flows to itself after a restart",
        "conntrack/dirty_flows",
        " or bool(self._scope.return_addresses)",
        "",
        "standby_writes_a_flow_that_it_began_without_its_agent",
    ),
    _mutant(
        "a forgotten gateway's address is never learned",
        "gateway/upkeep",
        "listed | needed",
        "listed",
        "flows_survive_if_their_gateway_is_forgotten_before_another_has_learned_its_address",
    ),
    _mutant(
        "a count misses the unknown return addresses",
        "gateway/data_plane",
        "frozenset(key[0] for key in ports)",
        "frozenset(key[0] for key in ports) & (paths.own | paths.others)",
        "flows_survive_if_their_gateway_is_forgotten_before_another_has_learned_its_address",
    ),
    _mutant(
        "a retired address is announced without flows",
        "gateway/upkeep",
        "listed | needed",
        "listed | retired",
        f"{_UPKEEP}forgotten_address_is_announced_only_while_flows_use_it",
    ),
    agent_mutant(
        "conntrack.routed",
        "routed: a return address is lost with its report",
        "found here",
        ("backends/verdict_planner.py", "puts += plan_return_address_records(service, now_ms)", "pass"),
        script="tests/unit/backends/test_return_addresses.py::test_address_is_retired_after_its_report_has_been_deleted",
    ),
    _mutant(
        "a client that has missed a reset keeps its closed entry",
        "conntrack/local_flows",
        " and self._reset_unaware_client(flow, entry):",
        " and False:",
        "client_that_has_missed_a_reset_does_not_hang_on_a_closed_entry",
    ),
    _mutant(
        "the kernel ignores the resets for keepalives after retransmissions",
        "conntrack/verification",
        "self._forget_acks(entries)",
        "pass",
        "verification_closes_an_entry_that_has_had_retransmissions",
    ),
    _mutant(
        "a full sync brings back a replaced record",
        "conntrack/remote_flows",
        "elif self._is_in_full_sync and",
        "elif False and",
        "tests/unit/agents/conntrack/test_local_flows.py::test_full_sync_does_not_bring_back_a_record_that_this_gateway_has_replaced",
    ),
    _mutant(
        "a closed entry without a record keeps its client waiting",
        "conntrack/flow_removals",
        "ENDED_REMOTELY or has_expired",
        "ENDED_REMOTELY",
        "client_that_has_missed_a_reset_does_not_hang_after_the_record_has_expired",
    ),
    _mutant(
        "a copy that expires before its renewal stays missing",
        "conntrack/flow_removals",
        "if key in self.missed_updates:",
        "if False:",
        f"{_INSTALLER}copy_that_expires_just_before_its_renewal_is_installed_again",
    ),
    _mutant(
        "an old packet proves a cut",
        "conntrack/flow_removals",
        "if is_proven and carries_flow",
        "if carries_flow",
        "flush_of_a_former_gateway_cuts_nothing_although_no_agent_can_contest_it",
    ),
    _mutant(
        "a confirmed reset proves no cut",
        "conntrack/withheld_flows",
        "local_flows.confirm_reset(key)",
        "pass",
        "deletion_cuts_an_idle_connection_that_has_moved_once_its_client_confirms",
    ),
)
