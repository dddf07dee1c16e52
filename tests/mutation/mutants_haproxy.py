"""Bugs in the agent of HAProxy (rocinante/agents/haproxy, sticks): each sent somebody's clients to the wrong server, or
shared nothing without a word."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import agent_mutant

_TESTS: Final = "tests/integration/agents/haproxy/"

BALANCERS: Final = (
    agent_mutant(
        "haproxy",
        "the guesses of a HAProxy that has just started replace what the cluster remembers",
        "found here: after a power cut known clients get other servers",
        (
            "agents/haproxy/resync_conflicts.py",
            "if since_sync_s is not None and since_sync_s > LATE_RESPONSE_WINDOW_S:",
            "if since_sync_s is None or since_sync_s > LATE_RESPONSE_WINDOW_S:",
        ),
        script=f"{_TESTS}test_resync_conflicts.py::test_unsynchronized_peer_cannot_overwrite_cluster_entries",
    ),
    agent_mutant(
        "haproxy",
        "two HAProxys with the same name and process number are taken for one",
        "found here: load balancers in containers share no entry",
        ("agents/haproxy/peer.py", "{self.name} {self.process_id} {self.location}", "{self.name} {self.process_id} "),
        script=f"{_TESTS}test_resync_conflicts.py::test_startup_kind_depends_on_previous_process",
    ),
    agent_mutant(
        "haproxy",
        "the connections of two peers sections are taken for one",
        "found here: they end each other every few seconds",
        (
            "agents/haproxy/peer.py",
            "disconnected = [candidate for candidate in peers if candidate.connection is None]",
            "disconnected = peers[:1]",
        ),
        script=f"{_TESTS}test_resync_conflicts.py::test_each_connection_gets_its_own_peer_state",
    ),
    agent_mutant(
        "haproxy",
        "only the first update of a lesson says its number",
        "haproxy 3.3.0: the number is swapped after each update without one",
        (
            "agents/haproxy/update_sender.py",
            "        self._last_update_id = first_id + entries.size - 1\n",
            "        self._last_update_id, size = first_id + entries.size - 1, frames[2] + 3\n"
            "        header = bytes((frames[0], frames[1] + 1, frames[2] - 4))\n"
            "        rest = [header + frames[start + 7 : start + size] for start in range(size, len(frames), size)]\n"
            '        frames = frames[:size] + b"".join(rest)\n',
        ),
        script=f"{_TESTS}test_update_sender.py::test_updates_carry_ids_and_can_be_resent",
    ),
    agent_mutant(
        "haproxy",
        "an IPv4 client is not found in a table of IPv6 addresses",
        "found here: a ban is listed and cannot be cleared",
        (
            "stick_tables/keys.py",
            "return packed if len(packed) == 16 else _IPV4_MAPPED_PREFIX + packed",
            "return packed",
        ),
        script="tests/unit/stick_tables/test_keys.py::test_alternative_key_notations_are_accepted",
    ),
    agent_mutant(
        "haproxy",
        "a write that did not know of a clear undoes it",
        "found here: a client whose ban was lifted is refused again",
        (
            "state/stick_tables/rows.py",
            "max(now_ms * US_PER_MS + _CLEAR_AHEAD_US, newest)",
            "max(now_ms * US_PER_MS, newest)",
        ),
        script="tests/unit/state/test_stick_clears.py::test_in_flight_remote_write_does_not_revive_cleared_entry",
    ),
    agent_mutant(
        "haproxy",
        "an entry that was cleared while the agent was restarted comes back",
        "found here: HAProxy still has it, and pushes it to the new agent",
        (
            "agents/haproxy/replicator.py",
            "if cleared := replica.find_cleared_keys(concurrent_keys, peer):",
            "if cleared := replica.find_cleared_keys((), peer):",
        ),
        script=f"{_TESTS}test_sessions.py::test_clear_during_agent_downtime_is_not_undone",
    ),
    agent_mutant(
        "haproxy",
        "a HAProxy that was restarted without an agent is taken for one that was taught",
        "found here: the servers that it has chosen replace the remembered ones",
        (
            "agents/haproxy/resync_conflicts.py",
            "return self.continues_update_ids or self._matches >= max(self._contradictions, 1)",
            "return True",
        ),
        script=f"{_TESTS}test_resync_conflicts.py::test_restarted_peer_with_same_clients_is_unsynchronized",
    ),
    agent_mutant(
        "haproxy",
        "the next agent does not know which HAProxys have run on",
        "found here: after a restart of the agent, clients that had moved were sent back",
        (
            "agents/haproxy/peer.py",
            "peer.acked_updates = dict(self._saved_acks.get(peer.writer_name, {}))",
            "peer.acked_updates = {}",
        ),
        script=f"{_TESTS}test_startup.py::test_restarted_agent_recognizes_running_haproxy",
    ),
    agent_mutant(
        "haproxy",
        "of two HAProxys of one agent that write an entry, the second one keeps the first one's",
        "found here: a client is sent to two servers",
        (
            "agents/haproxy/writer.py",
            "return expected.batch.peer, self._handle_repushed_keys(expected.batch, index)",
            "return expected.batch.peer, expected.batch.concurrent_keys",
        ),
        script=f"{_TESTS}test_writer.py::test_own_write_is_resent_after_local_conflict",
    ),
    agent_mutant(
        "haproxy",
        "the next agent takes a HAProxy that was never taught for one that knows the tables",
        "found here: its choices replace the remembered servers",
        (
            "agents/haproxy/peer.py",
            "return self.startup_kind is HaproxyStartupKind.UNKNOWN or self.has_all_tables",
            "return True",
        ),
        script=f"{_TESTS}test_startup.py::test_restarted_agent_does_not_trust_unsynchronized_haproxy",
    ),
    agent_mutant(
        "haproxy",
        "one table too many ends the connection",
        "found here: with more than 1,000 tables all of them are late",
        (
            "agents/haproxy/protocol.py",
            '            self._reject_table(table_id, f"{table.name}: {problem}")\n',
            "            raise StickError(table.name, problem)\n",
        ),
        script=f"{_TESTS}test_bad_input.py::test_tables_over_limit_are_ignored_and_logged",
    ),
    agent_mutant(
        "haproxy",
        "marks of several load balancers are added up",
        "found here: gpt0 of 5 and 3 is 8 in one place and 5 in another",
        ("stick_tables/values.py", "return max(numbers, default=0)", "return sum(numbers)"),
        script="tests/unit/stick_tables/test_sums.py::test_aggregation_maximizes_tags_and_clamps_for_haproxy",
    ),
    agent_mutant(
        "haproxy",
        "a HAProxy that has not learned everything yet is not asked again",
        "found here: after a reload updates of the old process are missed",
        (
            "agents/haproxy/session.py",
            "            if event.frame == RESYNC_PARTIAL:",
            "            if event.frame == RESYNC_REQUEST:",
        ),
        script=f"{_TESTS}test_sessions.py::test_partial_resync_is_requested_again",
    ),
    agent_mutant(
        "haproxy",
        "a write of which an entry was left out passes for the next one of the same state",
        "found here: an update is acknowledged before it is committed",
        (
            "agents/haproxy/writer.py",
            "not 0 < len(keys) <= len(self.keys)",
            "len(keys) != len(self.keys)",
        ),
        script=f"{_TESTS}test_writer.py::test_partially_applied_batch_does_not_complete_next",
    ),
    agent_mutant(
        "haproxy",
        "a write is acknowledged on the present connection of its HAProxy",
        "found here: after a restart in a container that one takes its own updates for safe",
        (
            "agents/haproxy/writer.py",
            "            batch.connection.acknowledge(batch.table_id, batch.update_id)\n",
            "            (batch.peer.connection or batch.connection).acknowledge(batch.table_id, batch.update_id)\n",
        ),
        script=f"{_TESTS}test_inbound_updates.py::test_new_process_gets_no_acks_of_predecessor",
    ),
    agent_mutant(
        "haproxy",
        "with many tables the first update of a new process passes for one that was pushed again",
        "found here: it is acknowledged, and the cluster does not have it",
        ("agents/haproxy/session.py", "if self._comparison is None and self._workaround", "if self._workaround"),
        script=f"{_TESTS}test_table_limit.py::test_new_process_first_update_is_not_duplicate",
    ),
    agent_mutant(
        "haproxy",
        "a write that follows a table clear in the log is not resent to the HAProxy that made it",
        "found here: that HAProxy alone loses the entry",
        ("agents/haproxy/watcher.py", "else set(replica.uncommitted_keys)", "else replica.uncommitted_keys"),
        script=f"{_TESTS}test_update_sender.py::test_write_racing_table_clear_reaches_all_peers",
    ),
)
