"""Mutants that the simulation of routed gateways detects."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_SCENARIOS: Final = "tests/sim/conntrack/routed/test_scenarios.py::test_"


def _mutant(name: str, module: str, old: str, new: str, test: str = "", seed: int = 0) -> Mutant:
    patch = f"agents/{module}.py", old, new
    script = test and f"{_SCENARIOS}{test}"
    return agent_mutant("conntrack.routed", f"routed: {name}", "found here", patch, script=script, seed=seed)


ROUTED_SIMULATION: Final = (
    agent_mutant(
        "conntrack.routed",
        "routed: a WAN outage cuts the other site's connections",
        "found here",
        ("agents/conntrack/flow_removals.py", "elif route in ending.commanded and", "elif route in ending.all and"),
        ("agents/conntrack/dirty_flows.py", "if last_packet_ms is None or", "if True or"),
        seed=3,
    ),
    _mutant(
        "a gateway without its agent attracts flows",
        "gateway/announcements",
        "now_s - observed_s > AGENT_ABSENCE_S",
        "False",
        seed=83,
    ),
    _mutant(
        "gateways that boot without their cluster share their responses",
        "balancer/serving",
        "if facts.copies is FlowCopies.RECEIVED:",
        "if True:",
        seed=259,
    ),
    _mutant(
        "a retired gateway's return address loses its route",
        "gateway/upkeep",
        "self._plane.used_return_addresses or ()",
        "()",
        seed=48,
    ),
    _mutant(
        "a restarted agent takes a closed connection for a new one",
        "conntrack/local_flows",
        "not (is_ending or is_closed)",
        "not is_ending",
        "restarted_agent_adopts_a_close_without_reviving_the_connection",
    ),
    _mutant(
        "a revived connection is not verified",
        "conntrack/dirty_flows",
        "and _is_revived(flow, remote_value):",
        "and False:",
        "connection_that_was_reset_elsewhere_ends_after_its_record_has_expired",
    ),
    _mutant(
        "a copy stays although a full sync lacks its record",
        "conntrack/remote_flows",
        "        return removed",
        "        return []",
        "copy_of_a_connection_that_ended_while_its_gateway_was_cut_off_is_removed",
    ),
    _mutant(
        "a connection whose reset only shortened its entry's timeout is not verified",
        "conntrack/flow_removals",
        "if value is not None and self._is_long_lived(",
        "if False and self._is_long_lived(",
        "connection_ends_after_a_reset_that_the_kernel_could_not_validate",
    ),
    _mutant(
        "an event from before a pause counts as a current packet",
        "conntrack/local_flows",
        "if entry.protocol == _TCP or not self._scope.return_addresses:",
        "if True:",
        "udp_flow_that_left_a_paused_agent_keeps_its_new_backend",
    ),
    _mutant(
        "a missing flow that is newer than the saved state is not verified",
        "conntrack/gateway",
        "self._local_flows.verify_if_own(key, value)",
        "pass",
        "new_connection_that_is_reset_while_its_agent_is_down_ends",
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
        "a write that overtakes a connection's end is not verified",
        "conntrack/local_flows",
        "self.flows_to_verify.append(flow)  # the write may undo",
        "pass  # the write may undo",
        seed=2191,
    ),
    _mutant(
        "an entry that is restored after its client's reset is not verified",
        "conntrack/flow_removals",
        "self.flows_to_verify.append(flow)  # its client may",
        "pass  # its client may",
        seed=2350,
    ),
    _mutant(
        "the copy of a SYN keeps a stray from being reset",
        "gateway/upkeep_thread",
        " if entry.tcp_state != TcpState.SYN_SENT}",
        "}",
        seed=3021,
    ),
    _mutant(
        "a keepalive is sent only once",
        "gateway/tcp_reset",
        "for each in (schedule, self._keepalives):",
        "for each in (schedule,):",
        "verification_of_a_revived_connection_outlasts_a_network_fault",
    ),
    _mutant(
        "a UDP flow's new translation counts as an earlier stage of its old one",
        "conntrack/installer",
        "return key[_PROTOCOL_OFFSET] != _TCP and not has_same_nat(",
        "return False and not has_same_nat(",
        "udp_flow_that_began_anew_during_a_wan_outage_keeps_its_new_backend",
    ),
    _mutant(
        "a UDP flow yields to a newer record with an older packet",
        "conntrack/local_flows",
        "if carries_flow(TrafficEvidence(rival_ms, holds_address=True), flow.packet_ms):",
        "if True:",
        "udp_flow_that_has_returned_to_its_first_gateway_keeps_its_first_backend",
    ),
)
