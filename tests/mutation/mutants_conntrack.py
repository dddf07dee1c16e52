"""Bugs in the agent of Linux gateways (rocinante/agents/conntrack): each broke the connections of somebody's users."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agents_bug

_TESTS: Final = "tests/unit/agents/conntrack/"

TAKE_OVERS: Final = (
    agents_bug(
        "conntrack",
        "old entries of a gateway keep their strict TCP windows when the traffic comes back",
        "found here: a download stalls when the virtual address returns",
        (
            "agents/conntrack/installer.py",
            "self._installer.loosen([entry for entry in entries if entry is not None])",
            "self._installer.loosen([])",
        ),
        script=f"{_TESTS}test_installer.py::test_when_the_traffic_comes_back_old_entries_stay_and_their_windows_open",
    ),
    agents_bug(
        "conntrack",
        "an entry that the kernel has already is deleted and made anew",
        "found here: connections through SYNPROXY die when the agent is restarted",
        ("agents/conntrack/installer.py", "if there[_TUPLES] == entry[_TUPLES]:", "if False:"),
        script=f"{_TESTS}test_installer.py::test_a_handshake_that_went_on_elsewhere_is_brought_up_to_date",
    ),
    agents_bug(
        "conntrack",
        "the next event of a connection takes away by how much its sequence numbers are shifted",
        "found here: connections through SYNPROXY and FTP break at a take-over",
        ("agents/conntrack/convert.py", "    return with_facts_of(value, before)\n", "    return value\n"),
        script=f"{_TESTS}test_convert.py::test_an_event_that_does_not_repeat_the_facts_leaves_them",
    ),
    agents_bug(
        "conntrack",
        "a data connection that a helper of this kernel made gets another time-out",
        "found here: a change of FTP's data connections ends in EBUSY half-way",
        (
            "agents/conntrack/ctnetlink.py",
            "enumerate(entries) if entry.timeout_s <= _ENDING_S",
            "enumerate(entries) if False",
        ),
        script="tests/sim/conntrack/test_netlink_requests.py::test_what_a_helper_of_this_kernel_made_stays_as_it_is",
    ),
    agents_bug(
        "conntrack",
        "after a take-over the kernel's own time-out replaces that of a policy",
        "found here: a quiet call is lost",
        ("agents/conntrack/timeout_refresh.py", "return left_s if left_s > entry.timeout_s else 0", "return 0"),
        script=f"{_TESTS}test_timeout_refresh.py::test_a_packet_does_not_take_the_policys_time_out_away",
    ),
    agents_bug(
        "conntrack",
        "a restarted agent knows the time-out of a policy only after its second survey",
        "found here: a quiet call is lost",
        ("agents/conntrack/local_flows.py", "if is_news and known is not None:", "if False:"),
        (
            "agents/conntrack/convert.py",
            "return with_policy(said_before(value, known), known)",
            "return said_before(value, known)",
        ),
        script=f"{_TESTS}test_two_writers.py"
        "::test_a_restarted_agent_writes_the_time_out_of_the_policy_with_its_first_survey",
    ),
    agents_bug(
        "conntrack",
        "each entry says its zone, also where the kernel has none",
        "found here: a kernel without zones refuses every flow",
        ("agents/conntrack/netlink_requests.py", "    if zone:\n        said += (zone,)\n", "    said += (zone,)\n"),
        (
            "agents/conntrack/netlink_requests.py",
            "protocol, zone != 0, from_elsewhere",
            "protocol, True, from_elsewhere",
        ),
        seed=2,
    ),
    agents_bug(
        "conntrack",
        "the host at the other end of a point-to-point link counts as the gateway itself",
        "found here: its connections are not saved",
        ("agents/conntrack/addresses.py", "        found.pop(_ADDRESS, None)\n", "        pass\n"),
        script=f"{_TESTS}test_messages.py::test_the_other_end_of_a_link_is_no_own_address[a point-to-point link]",
    ),
)
ENDS: Final = (
    agents_bug(
        "conntrack",
        "sites with the same private addresses write the same flows, though each has a group",
        "found here: the end of a connection at one site closes the other site's",
        (
            "agents/conntrack/cluster_view.py",
            "return super().submit(zoned(flows, self._group_zone))",
            "return super().submit(flows)",
        ),
        script="tests/integration/agents/conntrack/test_cluster_view.py::test_groups_are_kept_apart[IPv4]",
    ),
    agents_bug(
        "conntrack",
        "a flush on the standby ends connections of the active gateway",
        "found here: an idle connection dies 35 s after conntrack -F elsewhere",
        (
            "agents/conntrack/local_flows.py",
            "return not self._stands_by or flow.epoch == self._epoch\n",
            "return True\n",
        ),
        script=f"{_TESTS}test_teardown.py::test_a_flush_where_other_gateways_have_the_traffic_says_nothing",
    ),
    agents_bug(
        "conntrack",
        "a connection that a program deleted counts as one whose time ran out",
        "found here: what conntrack -D cut off is alive again at the next take-over",
        (
            "agents/conntrack/local_flows.py",
            "self._causes[_DELETED] += 1\n            self._cut_off(flow, value)",
            "self._causes[_DELETED] += 1\n            self._end(flow, value)",
        ),
        script=f"{_TESTS}test_teardown.py::test_a_program_that_deletes_an_entry_cuts_the_connection_off_on_all_gateways",
    ),
    agents_bug(
        "conntrack",
        "what ended while no agent ran is not ended in the cluster",
        "found here: 50 connections that had ended come back as ESTABLISHED",
        ("agents/conntrack/local_flows.py", "if times_ms(value)[0] - self.longer_ms > self.now_ms:", "if False:"),
        script=f"{_TESTS}test_teardown.py::test_what_ended_while_no_agent_ran_is_ended_then",
    ),
    agents_bug(
        "conntrack",
        "a new connection gets the state of an earlier one with the same ports",
        "found here: after a take-over it ends within two minutes",
        ("agents/conntrack/installer.py", "not begins_anew(value, here.value)", "True"),
        script="tests/sim/conntrack/test_vip_failover.py"
        "::test_a_new_connection_with_the_ports_of_one_that_has_ended_goes_on_elsewhere[on-takeover]",
    ),
    agents_bug(
        "conntrack",
        "a new connection with the ports of one that was cut off is taken for that one",
        "found here: the cluster never gets it",
        ("agents/conntrack/local_flows.py", "self.doubtful.append(entry)", "pass"),
        script="tests/sim/conntrack/test_vip_failover.py"
        "::test_a_new_connection_with_the_ports_of_one_that_was_cut_off_lives_and_is_written[2]",
    ),
    agents_bug(
        "conntrack",
        "an event without counters sets those of its record to 0",
        "found here: the record of a connection of 5 MB falls to 0 bytes",
        (
            "agents/conntrack/convert.py",
            "map(max, _COUNTERS.unpack_from(value, 24), _COUNTERS.unpack_from(before, 24))",
            "_COUNTERS.unpack_from(value, 24)",
        ),
        script=f"{_TESTS}test_convert.py::test_counters_never_fall",
    ),
)
