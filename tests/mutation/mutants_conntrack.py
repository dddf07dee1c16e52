"""Bugs in the agent of Linux gateways (rocinante/agents/conntrack): each broke the connections of somebody's users."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant

_TESTS: Final = "tests/unit/agents/conntrack/"

TAKE_OVERS: Final = (
    agent_mutant(
        "conntrack",
        "old entries of a gateway keep their strict TCP windows when the traffic comes back",
        "found here: a download stalls when the virtual address returns",
        (
            "agents/conntrack/installer.py",
            "self._ctnetlink.set_liberal([entry for entry in entries if entry is not None])",
            "self._ctnetlink.set_liberal([])",
        ),
        script=f"{_TESTS}test_installer.py::test_failback_keeps_entries_and_sets_liberal_mode",
    ),
    agent_mutant(
        "conntrack",
        "an entry that the kernel has already is deleted and made anew",
        "found here: connections through SYNPROXY die when the agent is restarted",
        ("agents/conntrack/installer.py", "if existing[_IDENTITY_FIELDS] == entry[_IDENTITY_FIELDS]:", "if False:"),
        script=f"{_TESTS}test_installer.py::test_handshake_completed_elsewhere_is_updated",
    ),
    agent_mutant(
        "conntrack",
        "the next event of a connection takes away by how much its sequence numbers are shifted",
        "found here: connections through SYNPROXY and FTP break at a take-over",
        ("agents/conntrack/convert.py", "    return inherit_extension_fields(value, previous)\n", "    return value\n"),
        script=f"{_TESTS}test_convert.py::test_event_without_extensions_inherits_previous_ones",
    ),
    agent_mutant(
        "conntrack",
        "a data connection that a helper of this kernel made gets another time-out",
        "found here: a change of FTP's data connections ends in EBUSY half-way",
        (
            "agents/conntrack/ctnetlink.py",
            "enumerate(entries) if entry.timeout_s <= _EXPIRING_TIMEOUT_S",
            "enumerate(entries) if False",
        ),
        script="tests/sim/conntrack/test_netlink_requests.py::test_short_timeout_leaves_expected_entry_unchanged",
    ),
    agent_mutant(
        "conntrack",
        "after a take-over the kernel's own time-out replaces that of a policy",
        "found here: a quiet call is lost",
        (
            "agents/conntrack/timeout_refresh.py",
            "return remaining_s if remaining_s > entry.timeout_s else 0",
            "return 0",
        ),
        script=f"{_TESTS}test_timeout_refresh.py::test_policy_timeout_is_restored_after_packet",
    ),
    agent_mutant(
        "conntrack",
        "a restarted agent knows the time-out of a policy only after its second survey",
        "found here: a quiet call is lost",
        ("agents/conntrack/local_flows.py", "if needs_write and remote_value is not None:", "if False:"),
        (
            "agents/conntrack/convert.py",
            "return inherit_policy_timeout(inherit_omitted_fields(value, remote_value), remote_value)",
            "return inherit_omitted_fields(value, remote_value)",
        ),
        script=f"{_TESTS}test_two_writers.py::test_restarted_agent_writes_policy_timeout_after_scan",
    ),
    agent_mutant(
        "conntrack",
        "each entry says its zone, also where the kernel has none",
        "found here: a kernel without zones refuses every flow",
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
        "the host at the other end of a point-to-point link counts as the gateway itself",
        "found here: its connections are not saved",
        ("agents/conntrack/addresses.py", "        attributes.pop(_ADDRESS, None)\n", "        pass\n"),
        script=f"{_TESTS}test_messages.py::test_peer_address_is_not_parsed_as_local[point-to-point link]",
    ),
)
ENDS: Final = (
    agent_mutant(
        "conntrack",
        "sites with the same private addresses write the same flows, though each has a group",
        "found here: the end of a connection at one site closes the other site's",
        (
            "agents/conntrack/cluster_view.py",
            "return super().submit(rewrite_zone(flows, self._group_zone))",
            "return super().submit(flows)",
        ),
        script="tests/integration/agents/conntrack/test_cluster_view.py::test_groups_are_isolated[IPv4]",
    ),
    agent_mutant(
        "conntrack",
        "a flush on the standby ends connections of the active gateway",
        "found here: an idle connection dies 35 s after conntrack -F elsewhere",
        (
            "agents/conntrack/local_flows.py",
            "return not self._is_standby or flow.epoch == self._epoch\n",
            "return True\n",
        ),
        script=f"{_TESTS}test_teardown.py::test_flush_on_standby_cuts_nothing",
    ),
    agent_mutant(
        "conntrack",
        "a connection that a program deleted counts as one whose time ran out",
        "found here: what conntrack -D cut off is alive again at the next take-over",
        (
            "agents/conntrack/local_flows.py",
            "self._removal_counts[_CAUSE_DELETED] += 1\n            self._handle_deleted_entry(flow, value)",
            "self._removal_counts[_CAUSE_DELETED] += 1\n            self._handle_ended_entry(flow, value)",
        ),
        script=f"{_TESTS}test_teardown.py::test_deleted_entry_cuts_connection_on_all_gateways",
    ),
    agent_mutant(
        "conntrack",
        "what ended while no agent ran is not ended in the cluster",
        "found here: 50 connections that had ended come back as ESTABLISHED",
        ("agents/conntrack/local_flows.py", "if times_ms(value)[0] - self.grace_ms > self.now_ms:", "if False:"),
        script=f"{_TESTS}test_teardown.py::test_flow_ended_during_agent_downtime_is_ended",
    ),
    agent_mutant(
        "conntrack",
        "a new connection gets the state of an earlier one with the same ports",
        "found here: after a take-over it ends within two minutes",
        ("agents/conntrack/installer.py", "not is_tuple_reused(value, local_flow.value)", "True"),
        script="tests/sim/conntrack/test_vip_failover.py::test_port_reuse_after_close_survives_failover[on-takeover]",
    ),
    agent_mutant(
        "conntrack",
        "a new connection with the ports of one that was cut off is taken for that one",
        "found here: the cluster never gets it",
        ("agents/conntrack/local_flows.py", "self.entries_to_recheck.append(entry)", "pass"),
        script="tests/sim/conntrack/test_vip_failover.py::test_port_reuse_after_cut_is_forwarded_and_written[2]",
    ),
    agent_mutant(
        "conntrack",
        "an event without counters sets those of its record to 0",
        "found here: the record of a connection of 5 MB falls to 0 bytes",
        (
            "agents/conntrack/convert.py",
            "map(max, _COUNTERS.unpack_from(value, 24), _COUNTERS.unpack_from(previous, 24))",
            "_COUNTERS.unpack_from(value, 24)",
        ),
        script=f"{_TESTS}test_convert.py::test_counters_never_decrease",
    ),
)
