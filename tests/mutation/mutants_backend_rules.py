"""Mutants that remove one of the rules that all balancers share, or one of those for a changing fleet."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant


def _define(file: str, test_file: str, *rules: tuple[str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, the old and the new text, and the test without its prefix."""
    return [
        mutant(
            f"backend rules: {name}",
            "docs/internals/backend-status.md",
            (file, old, new),
            script=f"tests/unit/{test_file}::test_{test}",
        )
        for name, old, new, test in rules
    ]


BACKEND_RULES: Final = (
    *_define(
        "agents/affinity/idle_sessions.py",
        "backends/test_policy.py",
        (
            "an active session is idle",
            "held.difference(*self._requested)",
            "held",
            "held_session_is_idle_after_a_ttl_without_requests",
        ),
    ),
    *_define(
        "agents/balancer/runner.py",
        "backends/test_balancers.py",
        (
            "a stopped gateway withdraws",
            "self._close_service(name, is_serving=True)",
            "self._close_service(name, is_serving=False)",
            "stopped_agent_blocks_drains_while_its_host_may_serve",
        ),
    ),
    *_define(
        "agents/haproxy/agent_check.py",
        "backends/test_balancers.py",
        (
            "a retired HAProxy blocks drains",
            "return await self._has_connections(service)",
            "return True",
            "stopped_agent_blocks_drains_while_its_host_may_serve",
        ),
        (
            "an agent withdraws while HAProxy has connections",
            "return await self._has_connections(service)",
            "return False",
            "stopped_agent_blocks_drains_while_its_host_may_serve",
        ),
        (
            "an agent withdraws while HAProxy runs",
            "while service.servers.last_check_s == checked_s:",
            "while True:",
            "stopped_agent_blocks_drains_while_its_host_may_serve",
        ),
    ),
    *_define(
        "agents/haproxy/service_responder.py",
        "backends/test_balancers.py",
        (
            "a state is confirmed before HAProxy has it",
            "is_confirmed=servers.has_sent_all(view)",
            "is_confirmed=True",
            "haproxy_agent_confirms_only_what_haproxy_has_received",
        ),
        (
            "unreplicated stick entries are ignored",
            "not is_replicating and address",
            "False and address",
            "unreplicated_stick_entries_block_a_drain",
        ),
    ),
    *_define(
        "agents/instance.py",
        "backends/test_fleet.py",
        (
            "clones share an ID",
            "host.namespace or host.addresses",
            "0",
            "identity_depends_on_the_kernel_and_not_on_the_cluster",
        ),
    ),
    *_define(
        "agents/proxy_sockets.py",
        "backends/test_balancers.py",
        (
            "a restarted proxy is another program",
            " and max(cgroups) in list_listening()",
            "",
            "socket_is_ignored_only_if_it_cannot_be_the_proxys",
        ),
        (
            "an unknown caller has no connections",
            "UNKNOWN_OWNER in callers or owner in",
            "owner in",
            "socket_is_ignored_only_if_it_cannot_be_the_proxys",
        ),
        (
            "an inherited connection is ignored",
            "connections.keys() & self._inherited",
            "()",
            "inherited_connection_counts_until_a_reboot",
        ),
    ),
    *_define(
        "agents/services/cookie_scopes.py",
        "agents/affinity/test_logouts.py",
        (
            "any deletion is a logout",
            "known <= changes.deleted_scopes",
            "bool(changes.deleted_scopes)",
            "deletion_in_another_scope_keeps_the_session",
        ),
        (
            "other hosts' scopes are ignored",
            "self.shared.union(",
            "frozenset().union(",
            "deletion_must_cover_the_scopes_of_all_hosts",
        ),
        (
            "an unknown scope matches",
            "0 < len(known)",
            "len(known)",
            "deletion_keeps_the_session_while_no_scope_is_known",
        ),
        (
            "a truncated list of scopes is trusted",
            " < COOKIE_SCOPES_MAX and",
            " and",
            "deletion_keeps_the_session_if_the_scopes_are_too_many_to_remember",
        ),
    ),
    *_define(
        "backends/backend_record.py",
        "agents/affinity/test_health.py",
        (
            "a local error counts as a failure",
            " and self.outcome is not CheckOutcome.UNKNOWN",
            "",
            "check_that_this_host_cannot_run_is_no_failure",
        ),
    ),
    *_define(
        "backends/backend_record.py",
        "agents/affinity/test_self_drain.py",
        (
            "a self-drain is a failure",
            "in (CheckOutcome.PASSED, CheckOutcome.DRAINING)",
            "is CheckOutcome.PASSED",
            "backend_keeps_its_sessions_and_gets_no_new_ones_until_it_passes_normally",
        ),
    ),
    *_define(
        "backends/balancing.py",
        "backends/test_policy.py",
        ("idle sessions are load", "(record.backend) - idle)", "(record.backend))", "idle_sessions_are_no_load"),
    ),
    *_define(
        "backends/connection_report.py",
        "agents/affinity/test_connection_report.py",
        (
            "one local request hides a foreign proxy",
            "now_s - self._local_since_s < ttl_s",
            "False",
            "foreign_proxy_is_forgotten_after_one_ttl_of_only_local_requests",
        ),
    ),
    *_define(
        "backends/connection_report.py",
        "backends/test_policy.py",
        (
            "remoteProxy is ignored",
            "self._pool.config.remote_proxy is RemoteProxy.WAIT",
            "True",
            "remote_proxy_blocks_drains_unless_a_warning_is_accepted",
        ),
    ),
    *_define(
        "backends/drains.py",
        "backends/test_fleet.py",
        (
            "a deadline waits for a balancer that never confirms",
            "deadline_ends_wait=is_late or ",
            "deadline_ends_wait=",
            "deadline_waits_briefly_and_only_for_live_balancers",
        ),
        (
            "a deadline waits for no balancer",
            "set(service.unconfirmed) <= set(service.absent)",
            "True",
            "deadline_waits_briefly_and_only_for_live_balancers",
        ),
        (
            "a refusal ends the wait for connections",
            "is_dead = loss is Loss.CONNECTIONS",
            "is_dead = loss > Loss.NONE",
            "failed_backend_is_waited_for_unless_its_users_are_lost",
        ),
        (
            "a mistyped port is safe to stop",
            "if not other.safe_to_stop",
            "if False",
            "unknown_port_is_safe_only_if_its_host_has_no_users",
        ),
    ),
    *_define(
        "backends/evidence.py",
        "backends/test_fleet.py",
        (
            "a short failure ends the wait for sessions",
            "failure.since_ms <= began_ms",
            "True",
            "failed_backend_is_waited_for_unless_its_users_are_lost",
        ),
    ),
    *_define(
        "backends/index.py",
        "server/monitoring/test_backend_status.py",
        (
            "one observer makes a backend flapping",
            "2 * flapping > self.count_observers()",
            "True",
            "backend_is_flapping_if_most_observers_say_so",
        ),
    ),
    *_define(
        "backends/policy.py",
        "agents/balancer/test_planner.py",
        (
            "a short outage counts as a loss of connections",
            ">= constants.SILENCE_BEFORE_CUT_S",
            ">= 0",
            "connections_count_as_lost_after_30_seconds_of_uninterrupted_silence",
        ),
        (
            "one observer ends flows",
            "if pool.decide(backend, now_s, reaches_observers=True) is Decision.MOVE",
            "if pool.decide(backend, now_s, reaches_observers=True) is not Decision.KEEP",
            "backend_is_dead_while_the_observers_agree",
        ),
        (
            "flows end without a better backend",
            "has_replacement(pool, others)",
            "has_replacement(pool, ())",
            "flows_stay_while_no_backend_of_their_family_is_up",
        ),
    ),
    *_define(
        "backends/policy.py",
        "backends/test_policy.py",
        (
            "sessions move although all backends fail",
            " and has_replacement(pool, others)",
            "",
            "plan_follows_a_current_verdict",
        ),
        ("a closed check port proves a loss", " and checks_own_port", "", "failure_proves_only_what_has_ended"),
    ),
    *_define(
        "backends/pool.py",
        "agents/balancer/test_planner.py",
        (
            "a backend that refuses a check counts as silent",
            " if is_silent else math.inf",
            "",
            "connections_count_as_lost_after_30_seconds_of_uninterrupted_silence",
        ),
    ),
    *_define(
        "backends/pool.py",
        "backends/test_policy.py",
        (
            "a drained backend counts as an alternative",
            "        pool.apply_states(parse_address_keys(view.states))\n",
            "",
            "plan_follows_a_current_verdict",
        ),
        (
            "a balancer without checks ignores flapping",
            "record.address in verdict.flapping",
            "False",
            "plan_follows_a_current_verdict",
        ),
        (
            "a balancer without checks follows an outdated verdict",
            "view.verdict if view.is_current else ServiceVerdict()",
            "view.verdict",
            "plan_follows_a_current_verdict",
        ),
        (
            "sessions move to a rising backend",
            "            self._hold_while_rising(now.monotonic_s)\n",
            "",
            "sessions_are_held_while_the_first_backend_rises",
        ),
    ),
    *_define(
        "backends/records.py",
        "backends/test_fleet.py",
        (
            "a crashed observer extends a hold",
            ", self.next_report_ms or silent_ms",
            "",
            "hold_of_a_crashed_observer_ends_on_time",
        ),
    ),
    *_define(
        "backends/report.py",
        "backends/test_policy.py",
        (
            "a past hold makes a report due",
            "for end_s in ends_s if now_s < end_s",
            "for end_s in ends_s",
            "next_report_is_due_after_a_hold",
        ),
    ),
    *_define(
        "backends/report.py",
        "client/backends/test_tracker.py",
        (
            "a tracker reports zero as soon as a drain arrives",
            "self.counter.watch(self._applied, now_s)",
            "self.counter.watch(self._applied, now_s - 1)",
            "count_is_unknown_just_after_each_change_of_state",
        ),
        (
            "a tracker's count survives a change of state",
            " if previous.get(backend) is state",
            "",
            "count_is_unknown_just_after_each_change_of_state",
        ),
    ),
    *_define(
        "backends/status.py",
        "backends/test_fleet.py",
        (
            "a deadline on the last backend is not announced",
            "if is_due and (stranded",
            "if False and (stranded",
            "deadline_of_the_last_working_backend_raises_an_alert",
        ),
    ),
    *_define(
        "backends/upkeep.py",
        "backends/test_fleet.py",
        (
            "a clone replaces a report",
            "return has_marks and",
            "return False and",
            "rebooted_host_replaces_its_report_but_a_clone_does_not",
        ),
        (
            "a rebooted host is a new one",
            " or 0 < new.listeners == old.listeners",
            "",
            "rebooted_host_replaces_its_report_but_a_clone_does_not",
        ),
        (
            "a neighbor replaces a silent agent",
            "0 < new.listeners == old.listeners",
            "True",
            "silent_agent_is_not_replaced_by_its_neighbor",
        ),
        (
            "an upgraded agent is a new one",
            "old.instance == new.former_instance or ",
            "",
            "upgraded_agent_replaces_its_crashed_process",
        ),
        (
            "a service that is still starting is dropped",
            "len(services) == new.service_count",
            "True",
            "service_is_dropped_once_the_next_process_has_reported_all_others",
        ),
        (
            "forgetAfter is ignored",
            "if old.report.forget_after_ms:",
            "if False:",
            "silent_host_is_shown_and_then_forgotten_but_not_just_after_an_outage",
        ),
    ),
    *_define(
        "backends/upkeep.py",
        "backends/test_upkeep.py",
        (
            "a leader deletes the reports of another datacenter",
            "if old.datacenter != self._datacenter:",
            "if False:",
            "leader_deletes_only_the_reports_of_its_own_datacenter",
        ),
        (
            "a host of another datacenter is a successor",
            "(new.kind, new.datacenter) != (report.kind, old.datacenter)",
            "new.kind != report.kind",
            "host_with_the_same_name_in_another_datacenter_is_no_successor",
        ),
        (
            "a new leader forgets the silent reports only with their next change",
            "if not self._has_started:",
            "if False:",
            "failed_deletion_is_planned_again",
        ),
        (
            "a failed deletion is not repeated",
            "self._candidates.update(obsolete)",
            "pass",
            "failed_deletion_is_planned_again",
        ),
        (
            "each plan examines all silent reports",
            "self._has_started = True",
            "pass",
            "work_per_report_does_not_grow_with_a_fleet_that_falls_silent",
        ),
        (
            "one entry deletes any number of reports",
            " and len(obsolete) < constants.DELETED_REPORTS_MAX",
            "",
            "many_obsolete_reports_are_deleted_in_bounded_steps",
        ),
        (
            "a new leader forgets a host at once",
            "if trusts_silence and now_ms",
            "if now_ms",
            "new_leader_waits_before_it_forgets_a_host",
        ),
    ),
    *_define(
        "backends/hosts.py",
        "backends/test_upkeep.py",
        (
            "a new process leaves the silent reports of its host",
            "self._changed_hosts.add(new.host)",
            "pass",
            "dropped_service_of_a_crashed_agent_is_deleted",
        ),
        (
            "a report that falls silent is not examined",
            "add if is_inactive else",
            "add if False else",
            "dropped_service_of_a_crashed_agent_is_deleted",
        ),
    ),
    *_define(
        "backends/drains.py",
        "backends/test_fleet.py",
        (
            "a dead backend is safe without confirmations",
            "is_confirmed and (is_unused or is_dead)",
            "(is_confirmed and is_unused) or is_dead",
            "dead_backend_is_safe_only_once_every_balancer_has_confirmed",
        ),
    ),
    *_define(
        "backends/verdict_planner.py",
        "backends/test_fleet.py",
        (
            "an outage makes the leader forget hosts",
            "now_s >= trusted_s",
            "True",
            "silent_host_is_shown_and_then_forgotten_but_not_just_after_an_outage",
        ),
        (
            "each report changes the idle sessions of the verdict",
            " and now_s >= self.idle_due_s",
            "",
            "verdict_has_flapping_backends_and_idle_sessions",
        ),
    ),
    *_define(
        "client/backends/connection_counts.py",
        "client/backends/test_tracker.py",
        (
            "a tracker reports its first connection late",
            "self._open[address] in (0, change)",
            "not self._open[address]",
            "only_changes_from_and_to_zero_wake_the_reporter",
        ),
    ),
    *_define(
        "client/backends/tracker.py",
        "client/backends/test_tracker.py",
        (
            "a tracker moves held sessions",
            "view.get_current_verdict(address).moves_sessions",
            "view.get_current_verdict(address).is_down",
            "only_the_plan_keeps_serving_if_all_backends_are_down",
        ),
    ),
    *_define(
        "server/api/handlers/backend_targets.py",
        "backends/test_fleet.py",
        (
            "a drain omits hidden services",
            "if is_drain and found",
            "if False and found",
            "drain_that_would_omit_a_hidden_service_is_refused",
        ),
    ),
)
