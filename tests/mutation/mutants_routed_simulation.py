"""Mutants that the simulation of routed gateways detects."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_SCENARIOS: Final = "tests/sim/conntrack/routed/test_scenarios.py::test_"
_INSTALLER: Final = "tests/unit/agents/conntrack/test_installer.py::test_"
_UPKEEP: Final = "tests/unit/agents/gateway/test_upkeep.py::test_"


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    patch = f"agents/{module}.py", old, new
    script = test if "::" in test else f"{_SCENARIOS}{test}"
    return agent_mutant("conntrack.routed", f"routed: {name}", "found here", patch, script=script)


ROUTED_SIMULATION: Final = (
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
        "a copy stays although a full sync lacks its record",
        "conntrack/remote_flows",
        "        return removed",
        "        return []",
        "copy_of_a_connection_that_ended_while_its_gateway_was_cut_off_is_removed",
    ),
    _mutant(
        "an event from before a pause counts as a current packet",
        "conntrack/local_flows",
        "if entry.protocol == TCP or not self.table.scope.return_addresses:",
        "if True:",
        "udp_flow_that_left_a_paused_agent_keeps_its_new_backend",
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
        "return key[PROTOCOL_OFFSET] != TCP and not has_same_nat(",
        "return False and not has_same_nat(",
        "udp_flow_that_moved_to_a_paused_agent_keeps_its_new_backend",
    ),
    _mutant(
        "a UDP flow yields to a newer record with an older packet",
        "conntrack/copies",
        "if flow.packet_ms <= rival_ms + constants.TIMEOUT_RESOLUTION_MS:",
        "if True:",
        "udp_flow_that_has_returned_to_its_first_gateway_keeps_its_first_backend",
    ),
    _mutant(
        "a standby keeps its own flows to itself after a restart",
        "conntrack/new_flows",
        " or bool(table.scope.return_addresses)",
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
        "a full sync brings back a replaced record",
        "conntrack/remote_flows",
        "elif self._is_in_full_sync and",
        "elif False and",
        "tests/unit/agents/conntrack/test_local_flows.py::test_full_sync_does_not_bring_back_a_record_that_this_gateway_has_replaced",
    ),
    _mutant(
        "a copy that expires before its renewal stays missing",
        "conntrack/flow_removals",
        "if key in self.missed_updates:",
        "if False:",
        f"{_INSTALLER}copy_that_expires_just_before_its_renewal_is_installed_again",
    ),
)
