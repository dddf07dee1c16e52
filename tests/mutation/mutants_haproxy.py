"""Bugs in the agent of HAProxy (rocinante/agents/haproxy, sticks): each sent somebody's clients to the wrong server, or
shared nothing without a word."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agents_bug

_TESTS: Final = "tests/integration/agents/haproxy/"

BALANCERS: Final = (
    agents_bug(
        "haproxy",
        "the guesses of a HAProxy that has just started replace what the cluster remembers",
        "found here: after a power cut known clients get other servers",
        (
            "agents/haproxy/resync_conflicts.py",
            "if taught_s is not None and taught_s > LATE_ANSWERS_S:",
            "if taught_s is None or taught_s > LATE_ANSWERS_S:",
        ),
        script=f"{_TESTS}test_resync_conflicts.py::test_who_was_never_taught_changes_nothing_that_is_remembered",
    ),
    agents_bug(
        "haproxy",
        "two HAProxys with the same name and process number are taken for one",
        "found here: load balancers in containers share no entry",
        ("agents/haproxy/peer.py", "{self.name} {self.process} {self.place}", "{self.name} {self.process} "),
        script=f"{_TESTS}test_resync_conflicts.py::test_who_follows_another_process_is_known_by_it",
    ),
    agents_bug(
        "haproxy",
        "the connections of two peers sections are taken for one",
        "found here: they end each other every few seconds",
        ("agents/haproxy/peer.py", "free = [each for each in there if each.connection is None]", "free = there[:1]"),
        script=f"{_TESTS}test_resync_conflicts.py::test_each_connection_has_a_place_of_its_own",
    ),
    agents_bug(
        "haproxy",
        "only the first update of a lesson says its number",
        "haproxy 3.3.0: the number is swapped after each update without one",
        (
            "agents/haproxy/update_sender.py",
            "            made += (head, number, time_left, key_said, said)\n",
            "            if made:\n"
            '                made += (bytes((head[0], head[1] + 1, head[2] - 4)), b"", time_left, key_said, said)\n'
            "            else:\n"
            "                made += (head, number, time_left, key_said, said)\n",
        ),
        script=f"{_TESTS}test_update_sender.py"
        "::test_each_update_says_its_number_and_what_it_wrote_against_the_cluster_is_told_again",
    ),
    agents_bug(
        "haproxy",
        "an IPv4 client is not found in a table of IPv6 addresses",
        "found here: a ban is listed and cannot be cleared",
        ("sticks/keys.py", "return packed if len(packed) == 16 else _MAPPED + packed", "return packed"),
        script="tests/unit/sticks/test_keys.py::test_other_ways_to_write_it_are_taken",
    ),
    agents_bug(
        "haproxy",
        "a write that did not know of a clear undoes it",
        "found here: a client whose ban was lifted is refused again",
        ("state/sticks/rows.py", "max(now_ms * US + _AHEAD_US, newest)", "max(now_ms * US, newest)"),
        script="tests/unit/state/test_stick_clears.py::test_a_write_on_its_way_in_another_datacenter_does_not_bring_it_back",
    ),
    agents_bug(
        "haproxy",
        "an entry that was cleared while the agent was restarted comes back",
        "found here: HAProxy still has it, and pushes it to the new agent",
        (
            "agents/haproxy/replicator.py",
            "if cleared := copy.cleared(crossed, peer):",
            "if cleared := copy.cleared((), peer):",
        ),
        script=f"{_TESTS}test_sessions.py::test_what_was_cleared_while_the_agent_was_away_does_not_come_back",
    ),
    agents_bug(
        "haproxy",
        "a HAProxy that was restarted without an agent is taken for one that was taught",
        "found here: the servers that it has chosen replace the remembered ones",
        (
            "agents/haproxy/resync_conflicts.py",
            "return self.goes_on or self._matches >= max(self._contradictions, 1)",
            "return True",
        ),
        script=f"{_TESTS}test_resync_conflicts.py"
        "::test_a_haproxy_that_has_served_as_many_clients_as_the_cluster_knows_is_not_known",
    ),
    agents_bug(
        "haproxy",
        "the next agent does not know which HAProxys have run on",
        "found here: after a restart of the agent, clients that had moved were sent back",
        ("agents/haproxy/peer.py", "peer.safe = dict(self._served.get(peer.writer, {}))", "peer.safe = {}"),
        script=f"{_TESTS}test_startup.py::test_a_haproxy_that_runs_on_is_known_to_the_next_agent",
    ),
    agents_bug(
        "haproxy",
        "of two HAProxys of one agent that write an entry, the second one keeps the first one's",
        "found here: a client is sent to two servers",
        (
            "agents/haproxy/writer.py",
            "return each.part.peer, self._handle_pushed_again(each.part, at)",
            "return each.part.peer, each.part.crossed",
        ),
        script=f"{_TESTS}test_writer.py"
        "::test_a_haproxy_is_taught_its_own_write_again_if_another_one_of_the_agent_came_first",
    ),
    agents_bug(
        "haproxy",
        "the next agent takes a HAProxy that was never taught for one that knows the tables",
        "found here: its choices replace the remembered servers",
        ("agents/haproxy/peer.py", "return self.start is Start.UNKNOWN or self.is_taught", "return True"),
        script=f"{_TESTS}test_startup.py::test_a_haproxy_that_no_agent_has_taught_yet_is_not_known_to_the_next_one",
    ),
    agents_bug(
        "haproxy",
        "one table too many ends the connection",
        "found here: with more than 1,000 tables all of them are late",
        (
            "agents/haproxy/protocol.py",
            "            if self._refused.get(number) != str(error):\n",
            "            if len(self._tables) >= bounds.TABLES_HEARD_MAX:\n"
            "                raise\n"
            "            if self._refused.get(number) != str(error):\n",
        ),
        script=f"{_TESTS}test_bad_input.py::test_tables_beyond_the_bound_are_left_out_and_named_and_the_others_go_on",
    ),
    agents_bug(
        "haproxy",
        "marks of several load balancers are added up",
        "found here: gpt0 of 5 and 3 is 8 in one place and 5 in another",
        ("sticks/values.py", "return max(numbers, default=0)", "return sum(numbers)"),
        script="tests/unit/sticks/test_sums.py"
        "::test_of_marks_the_greatest_stands_and_what_haproxy_is_taught_fits_its_counters",
    ),
    agents_bug(
        "haproxy",
        "a HAProxy that has not learned everything yet is not asked again",
        "found here: after a reload updates of the old process are missed",
        (
            "agents/haproxy/session.py",
            "            if event.frame == PARTIAL:",
            "            if event.frame == RESYNC:",
        ),
        script=f"{_TESTS}test_sessions.py::test_one_that_says_it_has_not_everything_yet_is_asked_again",
    ),
    agents_bug(
        "haproxy",
        "a write of which an entry was left out passes for the next one of the same state",
        "found here: an update is acknowledged before it is committed",
        (
            "agents/haproxy/writer.py",
            "not 0 < len(keys) <= len(self.keys)",
            "len(keys) != len(self.keys)",
        ),
        script=f"{_TESTS}test_writer.py"
        "::test_a_batch_of_which_the_cluster_left_out_an_entry_does_not_pass_for_the_next_one",
    ),
    agents_bug(
        "haproxy",
        "a write is acknowledged on the present connection of its HAProxy",
        "found here: after a restart in a container that one takes its own updates for safe",
        (
            "agents/haproxy/writer.py",
            "            part.connection.acknowledge(part.table, part.update)\n",
            "            (part.peer.connection or part.connection).acknowledge(part.table, part.update)\n",
        ),
        script=f"{_TESTS}test_inbound_updates.py::test_a_new_process_is_not_acknowledged_the_updates_of_the_last_one",
    ),
    agents_bug(
        "haproxy",
        "with many tables the first update of a new process passes for one that was pushed again",
        "found here: it is acknowledged, and the cluster does not have it",
        ("agents/haproxy/session.py", "if self._meeting is None and self._many_tables", "if self._many_tables"),
        script=f"{_TESTS}test_table_limit.py::test_the_first_update_of_a_new_process_is_none_that_is_pushed_again",
    ),
)
