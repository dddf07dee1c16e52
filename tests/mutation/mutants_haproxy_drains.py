"""Mutants that remove one rule of the drains behind HAProxy and Python balancers."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant


def _define(file: str, test_file: str, *rules: tuple[str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, the old and the new text, and the test without its prefix."""
    return [
        agent_mutant(
            "haproxy",
            f"balancer drains: {name}",
            "docs/backends.md",
            (file, old, new),
            script=f"tests/unit/{test_file}::test_{test}",
        )
        for name, old, new, test in rules
    ]


HAPROXY_DRAINS: Final = (
    *_define(
        "agents/haproxy/checked_servers.py",
        "agents/haproxy/test_checked_servers.py",
        (
            "the agent check always says ready",
            "if not checks.may_have_state:",
            "if False:",
            "ready_ends_only_a_state_that_an_agent_has_set",
        ),
        (
            "an old enable marker lifts disabled",
            "< constants.AGENT_CHECK_MARKER_MS",
            "< math.inf",
            "recent_enable_marker_ends_the_state_of_an_unknown_server",
        ),
        (
            "an agent without saved state leaves a server drained",
            "server.uses_weight or is_recent",
            "server.uses_weight",
            "recent_enable_marker_ends_the_state_of_an_unknown_server",
        ),
        (
            "the end of a drain is sent only once",
            ">= constants.AGENT_CHECK_REPEAT_S",
            ">= 0",
            "weight_is_restored_only_for_a_while_after_a_drain",
        ),
        (
            "a second drain does not repeat its end",
            "        checks.restored_s = math.inf\n",
            "",
            "weight_is_restored_only_for_a_while_after_a_drain",
        ),
        (
            "an unknown server is assumed not to be drained",
            "server.uses_weight or is_recent",
            "is_recent",
            "next_process_ends_the_drain_of_its_predecessor",
        ),
        (
            "a drain is not saved before it is sent",
            "self.has_unsaved_drain |= not checks.may_have_state",
            "pass",
            "next_process_ends_the_drain_of_its_predecessor",
        ),
        (
            "connections are counted before HAProxy knows the state",
            "address not in unsent and ",
            "",
            "restarted_agent_confirms_only_after_it_has_updated_every_saved_server",
        ),
        (
            "a server is counted after its checks have stopped",
            " and address not in stale",
            "",
            "server_that_haproxy_has_stopped_checking_is_unknown",
        ),
        (
            "rare checks count as stopped",
            "_MISSED_CHECKS_MAX * self.interval_s",
            "0",
            "server_that_haproxy_has_stopped_checking_is_unknown",
        ),
        (
            "one check counts as a round",
            "self._has_seen_round = False",
            "self._has_seen_round = True",
            "agent_without_saved_state_waits_for_a_round_of_checks",
        ),
        ("a remote HAProxy has no connections", "if not server.is_local", "if False", "remote_haproxy_is_a_problem"),
    ),
    *_define(
        "agents/haproxy/renewer.py",
        "agents/haproxy/test_renewer.py",
        (
            "pushed entries are not matched with connections",
            "table.pushed.update(entries.items())",
            "pass",
            "entry_lives_as_long_as_its_connection",
        ),
        (
            "entries with an address as their server are not renewed",
            "for text in (name, address)",
            "for text in (name,)",
            "entry_lives_as_long_as_its_connection",
        ),
        (
            "a restarted agent lets older entries expire",
            "if renewals.unknown:",
            "if False:",
            "restarted_agent_keeps_the_entries_of_older_connections",
        ),
        (
            "a backlog is matched by its time of arrival",
            "if is_backlog:",
            "if False:",
            "entry_that_haproxy_pushes_late_is_kept",
        ),
        (
            "an outdated replica is written back",
            "if not self._replicator.is_ready:",
            "if False:",
            "outdated_replica_is_not_written_back",
        ),
        (
            "clients are matched by time although their addresses are known",
            " if backend not in self._explained",
            "",
            "only_connected_clients_are_renewed_if_keys_are_addresses",
        ),
        (
            "connected clients are not renewed",
            "await self._rewrite(list(connected))",
            "pass",
            "only_connected_clients_are_renewed_if_keys_are_addresses",
        ),
        (
            "one known client explains all connections",
            "count >= connections[backend]",
            "count",
            "client_behind_the_proxy_protocol_is_matched_by_time",
        ),
        (
            "a client keeps a server that has no connections",
            "if connections.get(backend):",
            "if True:",
            "client_that_uses_another_service_of_the_host_does_not_block_a_drain",
        ),
        ("a renewal revives a rate", "value.passed_ms(age_ms)", "value.passed_ms()", "renewal_does_not_revive_a_rate"),
    ),
    *_define(
        "server/monitoring/stick_sessions.py",
        "server/monitoring/test_stick_sessions.py",
        (
            "unexplained stick entries count as zero",
            "if others := servers.keys() - explained.get(table, ()):",
            "if others := set():",
            "entry_that_no_report_explains_is_unknown_until_it_expires",
        ),
        (
            "entries with an address as their server count as zero",
            "lambda: {address}",
            "set",
            "entries_count_by_name_or_address",
        ),
    ),
    *_define(
        "backends/evidence.py",
        "server/monitoring/test_stick_sessions.py",
        (
            "a stopped agent's stick entries count as complete",
            "item.is_live and not item.report.stopped_ms for item in agents",
            "True for item in agents",
            "sessions_are_unknown_as_soon_as_the_agent_stops",
        ),
        (
            "an agent that cannot report has no sessions",
            "if agent.status_instance and agent.problem and not",
            "if False and not",
            "agent_that_cannot_write_its_report_blocks_a_drain",
        ),
    ),
)
