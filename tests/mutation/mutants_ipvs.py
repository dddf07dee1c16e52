"""Mutants that remove one rule by which an IPVS director follows a services file."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_COUNTS: Final = "agents/ipvs/server_counts.py"
_FILES: Final = "agents/ipvs/track_files.py"
_PLAN: Final = "agents/ipvs/server_plan.py"
_PLANE: Final = "agents/ipvs/data_plane.py"
_TABLE: Final = "agents/ipvs/connection_table.py"


def _define(test_file: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, its file, the old and the new text, and the test without its prefix."""
    return [
        agent_mutant("affinity", f"ipvs: {name}", "docs/ipvs.md", (file, old, new), script=f"{test_file}::test_{test}")
        for name, file, old, new, test in rules
    ]


_DATA_PLANE: Final = _define(
    "tests/unit/agents/ipvs/test_data_plane.py",
    (
        "a drain removes the server",
        _PLAN,
        "is_removed=is_removed, is_listed",
        "is_removed=not weight, is_listed",
        "plans_set_weights_and_remove_ending_servers",
    ),
    (
        "an ending server only loses its weight",
        _FILES,
        "int(setting.is_removed)",
        "0",
        "plans_set_weights_and_remove_ending_servers",
    ),
    (
        "a frontend gets backends of both families",
        _PLAN,
        " if len(item.address) == len(service[1])",
        "",
        "frontend_uses_backends_of_its_family",
    ),
    (
        "a wrong weight is confirmed",
        _PLAN,
        "(load.weight != setting.weight)",
        "False",
        "plan_fails_until_kernel_shows_it",
    ),
    (
        "a server that was not removed is confirmed",
        _PLAN,
        'difference = "has not been removed"',
        'difference = ""',
        "plan_fails_until_kernel_shows_it",
    ),
    (
        "each retry waits for keepalived",
        _PLANE,
        " if has_changed else 0",
        "",
        "plan_fails_until_kernel_shows_it",
    ),
    (
        "a drained server may be missing",
        _PLAN,
        "setting.is_listed and not setting.is_removed",
        "setting.weight",
        "other_keepalived_configuration_is_a_problem",
    ),
    (
        "an extra server is ignored",
        _PLAN,
        "(*settings, *kernel.loads)",
        "settings",
        "other_keepalived_configuration_is_a_problem",
    ),
    (
        "the persistence timeout is ignored",
        _PLAN,
        "!= (timeout_s := get_persistence_s(service.config))",
        "< 0 * (timeout_s := 0)",
        "other_keepalived_configuration_is_a_problem",
    ),
    (
        "every guest gets track files",
        _FILES,
        "if setting.is_listed or stem in existing:",
        "if True:",
        "unrelated_services_and_guests_are_no_problem",
    ),
    (
        "the sysctls are not checked",
        _PLANE,
        "self._kernel.find_wrong_balancing_sysctls()",
        "()",
        "wrong_sysctl_is_a_problem",
    ),
    (
        "a forgotten server keeps its weight",
        _FILES,
        "existing.difference(map(format_file_stem, settings))",
        "()",
        "backend_that_left_file_gets_no_connections_before_reload",
    ),
    (
        "an unlisted server is not removed",
        _FILES,
        " or stem in existing",
        "",
        "backend_that_left_file_gets_no_connections_before_reload",
    ),
    (
        "a former frontend is not counted",
        _COUNTS,
        "plan[name].counted_frontends",
        "plan[name].config.frontends",
        "former_frontend_is_counted_and_cut",
    ),
    (
        "a former frontend is not cut",
        _PLAN,
        "for frontend in service.counted_frontends:",
        "for frontend in service.config.frontends:",
        "former_frontend_is_counted_and_cut",
    ),
    (
        "servers are drained before others get a weight",
        _FILES,
        "not item[1].weight",
        "item[1].weight",
        "new_target_is_written_before_last_one_is_drained",
    ),
    (
        "the table does not learn of ending servers",
        _PLANE,
        "self.link.ending = ending",
        "pass",
        "ending_servers_reach_the_table_and_their_connections_count_as_cut",
    ),
    (
        "closed connections count",
        _COUNTS,
        " if server.service[0] == PROTOCOL_UDP else 0",
        "",
        "count_has_udp_flows_but_no_closed_connections",
    ),
    (
        "UDP flows do not count",
        _COUNTS,
        "server.service[0] == PROTOCOL_UDP",
        "False",
        "count_has_udp_flows_but_no_closed_connections",
    ),
    (
        "a drain does not wait for unreported templates",
        _COUNTS,
        " or int(may_have_unreported_template)",
        "",
        "drained_server_is_in_use_until_templates_are_reported",
    ),
    (
        "a new entry does not restart the wait",
        _COUNTS,
        " or entries > previous.entries",
        "",
        "drained_server_is_in_use_until_templates_are_reported",
    ),
    (
        "a second drain does not wait",
        _PLANE,
        "(plan)\n        self._counter = ServerCounter()",
        "(plan)",
        "second_drain_waits_for_templates_again",
    ),
    (
        "unshared templates count as none",
        _PLANE,
        "if not self.link.has_shared_templates:",
        "if False:",
        "count_is_unknown_while_cluster_lacks_templates",
    ),
    (
        "extra ports are accepted",
        _PLAN,
        "if config.extra_ports:",
        "if False:",
        "settings_that_ipvs_cannot_honor_are_refused",
    ),
)
_ENDING_SERVERS: Final = _define(
    "tests/unit/agents/ipvs/test_ending_servers.py",
    (
        "a dropped UDP flow is brought back",
        _TABLE,
        "(server := _read_server(key, value)) not in self._absent",
        "not (server := _read_server(key, value))",
        "udp_flow_that_kernel_drops_is_not_brought_back",
    ),
    (
        "a busy UDP flow only gets a short timeout",
        _TABLE,
        "if action is _MOVE and (other",
        "if False and (other",
        "busy_udp_flow_of_server_that_kernel_lacks_is_moved",
    ),
    (
        "remote connections are not ended",
        _TABLE,
        "if addresses := {server.address for server in added}:\n            for records in (self.local, self.remote):",
        "if addresses := {server.address for server in added}:\n            for records in (self.local,):",
        "connections_of_ending_server_leave_kernel",
    ),
    (
        "an address ends in all services",
        _TABLE,
        "_read_server(key, value) in self._ending",
        "True",
        "other_entries_stay",
    ),
    (
        "templates are ended like connections",
        _TABLE,
        "not in self._ending_addresses or is_template(key, value)",
        "not in self._ending_addresses",
        "other_entries_stay",
    ),
    (
        "an ended UDP record is ended again",
        _TABLE,
        "return not _is_ended(value) and ",
        "return key not in self.dirty and ",
        "active_director_ends_local_and_remote_records_of_disabled_server_once",
    ),
    (
        "a standby ends records",
        _TABLE,
        "self._is_active and key in self.local",
        "key in self.local",
        "standby_ends_records_only_when_it_takes_over",
    ),
    (
        "a takeover ends no records",
        _TABLE,
        "servers if is_active and not self._is_active else ",
        "",
        "standby_ends_records_only_when_it_takes_over",
    ),
    (
        "records of an ending server are installed",
        _TABLE,
        "not (is_open(value) or action in (_END, _MOVE))",
        "action not in (_END, _MOVE)",
        "records_of_ending_server_are_not_installed",
    ),
    (
        "a late report is not ended",
        _TABLE,
        "if self._ending and self._needs_ending(key, value):",
        "if False:",
        "late_report_of_ending_server_is_ended",
    ),
    (
        "a moved flow is removed",
        _TABLE,
        "or not self._has_ending_server(key, value):",
        "or not (action is _MOVE or self._has_ending_server(key, value)):",
        "flow_that_has_moved_is_left_alone",
    ),
    (
        "a standby ends the records of a disabled server",
        _TABLE,
        "(self._is_active and _read_server",
        "(_read_server",
        "standby_ends_records_only_when_it_takes_over",
    ),
    (
        "a copy ends a record",
        _TABLE,
        "may_end = self._carries(key)",
        "may_end = self._is_active",
        "director_with_only_a_copy_ends_no_record",
    ),
    (
        "a scan adopts copies",
        _TABLE,
        "0 if began_here else SCAN_TOLERANCE_MS",
        "0",
        "restarted_agent_does_not_take_a_copy_for_its_own_connection",
    ),
    (
        "disabling a dead server ends no copy",
        _TABLE,
        " | (commanded - self._commanded)",
        "",
        "copies_are_ended_when_their_dead_server_is_disabled",
    ),
    (
        "copies do not return",
        _TABLE,
        "self.resend_to_servers({server.address for server in recovered})",
        "pass",
        "copies_return_to_kernel_when_server_recovers",
    ),
    (
        "a standby's own records do not return",
        _TABLE,
        "self.restore_local_records(recovered)",
        "pass",
        "copies_return_to_kernel_when_server_recovers",
    ),
    (
        "a carrier obeys another director's end",
        _TABLE,
        "if self._reject_end(key, local, received):",
        "if False:",
        "carrier_keeps_and_rewrites_connection_that_another_director_has_ended",
    ),
    (
        "a rejected end stays in the cluster",
        _TABLE,
        "self.mark_dirty(self._disputed)",
        "pass",
        "carrier_keeps_and_rewrites_connection_that_another_director_has_ended",
    ),
    (
        "a former carrier rejects an end",
        _TABLE,
        " and is_open(local) and self._carries(key)",
        " and is_open(local)",
        "former_carrier_accepts_the_end_of_its_connection",
    ),
    (
        "a carrier rejects a real close",
        _TABLE,
        "_is_ended(received) and ",
        "",
        "carrier_accepts_a_close_that_another_kernel_has_seen",
    ),
)
IPVS: Final = [*_DATA_PLANE, *_ENDING_SERVERS]
