"""Mutants of the conntrack agent (rocinante/agents/conntrack). Each reproduces a bug that affected connections."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant, mutant

_TESTS: Final = "tests/unit/agents/conntrack/"

TAKE_OVERS: Final = (
    agent_mutant(
        "conntrack",
        "existing entries keep strict TCP window tracking after a failback",
        "found here: a download stalls when the virtual IP fails back",
        (
            "agents/conntrack/installer.py",
            "self._ctnetlink.set_liberal([entry for entry in entries if entry is not None])",
            "self._ctnetlink.set_liberal([])",
        ),
        script=f"{_TESTS}test_installer.py::test_failback_keeps_entries_and_sets_liberal_mode",
    ),
    agent_mutant(
        "conntrack",
        "an existing kernel entry is deleted and recreated instead of updated",
        "found here: SYNPROXY connections break when the agent restarts",
        ("agents/conntrack/installer.py", "if existing[_IDENTITY_FIELDS] == entry[_IDENTITY_FIELDS]:", "if False:"),
        script=f"{_TESTS}test_installer.py::test_takeover_updates_half_open_entry_established_on_other_gateway",
    ),
    agent_mutant(
        "conntrack",
        "an event without extensions clears the connection's TCP sequence adjustment",
        "found here: SYNPROXY and FTP connections break during a takeover",
        (
            "agents/conntrack/record_conversion.py",
            "    return inherit_extension_fields(value, previous)\n",
            "    return value\n",
        ),
        script=f"{_TESTS}test_convert.py::test_event_without_extensions_inherits_previous_ones",
    ),
    agent_mutant(
        "conntrack",
        "the timeout of a data connection created by a local conntrack helper is overwritten",
        "found here: updating FTP data connections fails partway with EBUSY",
        (
            "agents/conntrack/ctnetlink.py",
            "enumerate(entries) if entry.timeout_s <= _EXPIRING_TIMEOUT_S",
            "enumerate(entries) if False",
        ),
        script="tests/sim/conntrack/test_netlink_requests.py::test_update_with_short_timeout_skips_entry_created_by_conntrack_expectation",
    ),
    agent_mutant(
        "conntrack",
        "the kernel's default timeout replaces the policy timeout after a takeover",
        "found here: an idle call is dropped",
        (
            "agents/conntrack/timeout_refresh.py",
            "return remaining_s if remaining_s > entry.timeout_s else 0",
            "return 0",
        ),
        script=f"{_TESTS}test_timeout_refresh.py::test_custom_timeout_is_restored_after_packet_resets_it_to_default",
    ),
    agent_mutant(
        "conntrack",
        "a restarted agent restores a policy timeout only after its second table scan",
        "found here: an idle call is dropped",
        (
            "agents/conntrack/new_flows.py",
            "value = inherit_policy_timeout(value, remote_value, packet_ms if from_event else 0)",
            "pass",
        ),
        (
            "agents/conntrack/record_conversion.py",
            "return inherit_policy_timeout(inherit_omitted_fields(value, remote_value), remote_value)",
            "return inherit_omitted_fields(value, remote_value)",
        ),
        script=f"{_TESTS}test_two_writers.py::test_restarted_agent_replicates_custom_timeout_after_scan",
    ),
    agent_mutant(
        "conntrack",
        "netlink requests include a zone even if the kernel has no zone support",
        "found here: a kernel without zone support rejects every flow",
        (
            "agents/conntrack/netlink_requests.py",
            "    if zone:\n        values += (zone,)\n",
            "    values += (zone,)\n",
        ),
        (
            "agents/conntrack/netlink_requests.py",
            "protocol, zone != 0, has_snat",
            "protocol, True, has_snat",
        ),
        seed=2,
    ),
    agent_mutant(
        "conntrack",
        "the peer address of a point-to-point interface is treated as a local address",
        "found here: the peer's connections are not replicated",
        ("agents/conntrack/addresses.py", "        attributes.pop(_ADDRESS, None)\n", "        pass\n"),
        script=f"{_TESTS}test_messages.py::test_peer_address_is_not_parsed_as_local[point-to-point link]",
    ),
)
ENDS: Final = (
    agent_mutant(
        "conntrack",
        "flows of different gateway groups collide if they use the same private addresses",
        "found here: closing a connection at one site also closes it at another",
        (
            "agents/conntrack/cluster_view.py",
            "return super().submit(rewrite_zone(flows, self._group_zone))",
            "return super().submit(flows)",
        ),
        script="tests/integration/agents/conntrack/test_cluster_view.py::test_gateway_groups_see_only_their_own_flows[IPv4]",
    ),
    agent_mutant(
        "conntrack",
        "a conntrack flush on the standby closes the active gateway's connections",
        "found here: an idle connection is dropped 35 s after conntrack -F on another gateway",
        (
            "agents/conntrack/traffic.py",
            "if self.role.is_standby:\n            return Carrier.OTHER",
            "if self.role.is_standby:\n            return Carrier.THIS",
        ),
        script=f"{_TESTS}test_teardown.py::test_conntrack_flush_on_standby_keeps_active_gateway_flows",
    ),
    agent_mutant(
        "conntrack",
        "an explicitly deleted conntrack entry is treated as expired",
        "found here: a connection deleted with conntrack -D reappears at the next takeover",
        (
            "agents/conntrack/flow_removals.py",
            "self._handle_deleted_entry(flow, value, entry, deleter_port)",
            "self._handle_expired_entry(flow, value)",
        ),
        script=f"{_TESTS}test_teardown.py::test_balancers_cut_propagates_to_other_gateways",
    ),
    agent_mutant(
        "conntrack",
        "connections that closed while the agent was down stay open in the cluster",
        "found here: 50 closed connections reappear as ESTABLISHED",
        (
            "agents/conntrack/flow_removals.py",
            "if times_ms(value)[0] - self._table.grace_ms > self._table.now_ms:",
            "if False:",
        ),
        script=f"{_TESTS}test_teardown.py::test_record_expires_if_connection_closed_while_agent_was_down",
    ),
    agent_mutant(
        "conntrack",
        "a new connection inherits the state of an earlier one with the same tuple",
        "found here: the connection expires within two minutes of a takeover",
        ("agents/conntrack/installer.py", "not is_tuple_reused(value, flow.value)", "True"),
        script="tests/sim/conntrack/test_vip_failover.py::test_port_reuse_after_close_survives_failover[on-takeover]",
    ),
    agent_mutant(
        "conntrack",
        "a new connection that reuses the tuple of a cut connection is not replicated",
        "found here: the connection is never written to the cluster",
        ("agents/conntrack/local_flows.py", "self.removals.entries_to_recheck.append(entry)", "pass"),
        script="tests/sim/conntrack/test_vip_failover.py::test_connection_reusing_ports_of_killed_flow_is_forwarded_and_stored[2]",
    ),
    agent_mutant(
        "conntrack",
        "an event without counters resets the flow's counters to 0",
        "found here: a flow's byte count drops from 5 MB to 0",
        (
            "agents/conntrack/record_conversion.py",
            "map(max, _COUNTERS.unpack_from(value, 24), _COUNTERS.unpack_from(previous, 24))",
            "_COUNTERS.unpack_from(value, 24)",
        ),
        script=f"{_TESTS}test_convert.py::test_counters_never_decrease",
    ),
    mutant(
        "routed: a restarted agent takes a closed connection for a new one",
        "found here",
        ("agents/conntrack/new_flows.py", "if is_closed and self._traffic", "if False and self._traffic"),
        script=f"{_TESTS}test_new_flows.py::test_restarted_agent_writes_only_what_the_record_lacks",
    ),
    mutant(
        "busy: a renewal has an earlier deadline",
        "found here",
        ("agents/conntrack/local_flows.py", "max(times_ms(value)[0], times_ms(previous)[0] + 1)", "times_ms(value)[0]"),
        script=f"{_TESTS}test_scan_updates.py::test_renewal_has_a_later_deadline_although_the_grace_time_has_shrunk",
    ),
    mutant(
        "busy: a long grace time postpones a renewal",
        "found here",
        ("agents/conntrack/local_flows.py", "if is_old and flow.packet_ms >", "if False and flow.packet_ms >"),
        script=f"{_TESTS}test_scan_updates.py::test_packet_before_a_pause_is_written_once_the_record_is_old",
    ),
    mutant(
        "busy: a deleted delayed flow is cut everywhere",
        "found here",
        ("agents/conntrack/write_queue.py", " or flow.key in self.delayed or", " or"),
        script=f"{_TESTS}test_flow_removals.py::test_cut_of_a_delayed_flow_writes_nothing",
    ),
    mutant(
        "authority: a restart turns copies into originals",
        "docs/internals/agents.md",
        (
            "agents/conntrack/traffic.py",
            "if counters[0] > (previous or NO_COUNTS)[0]:",
            "if previous is None or counters[0] > previous[0]:",
        ),
        script=f"{_TESTS}test_traffic.py::test_restarted_agent_carries_no_copy_without_a_request",
    ),
    mutant(
        "authority: a late event looks like a packet",
        "docs/internals/agents.md",
        ("agents/conntrack/traffic.py", "UNKNOWN_TIME if self.is_input_delayed else ", ""),
        script=f"{_TESTS}test_traffic.py::test_late_reading_of_the_counters_does_not_date_a_packet",
    ),
    mutant(
        "authority: a withdrawn gateway has authority",
        "docs/internals/agents.md",
        ("agents/conntrack/traffic.py", " and not self.is_withdrawn", ""),
        script=f"{_TESTS}test_traffic.py::test_packets_from_before_a_withdrawal_or_a_release_prove_nothing",
    ),
    mutant(
        "authority: a carrier obeys the end of an open connection",
        "docs/internals/agents.md",
        ("agents/conntrack/orphans.py", "if self._traffic.role.is_standby or end_record", "if True or end_record"),
        script=f"{_TESTS}test_orphans.py::test_carrier_undoes_another_gateways_end_of_an_open_connection",
    ),
    mutant(
        "routed: a close that arrives in its record's last second is ignored",
        "found here",
        (
            "agents/conntrack/installer.py",
            "return self._plan_entry_update(key, local_value, None) if value[STATE_OFFSET] in CLOSED_STATES else None",
            "return None",
        ),
        script=f"{_TESTS}test_copies.py::test_close_that_arrives_in_the_last_second_of_its_record_shortens_the_copy",
    ),
)
