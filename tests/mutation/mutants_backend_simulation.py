"""Mutants that move a session without evidence, never move one, or end a drain early or never."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_POOL: Final = "backends/pool.py"
_JUDGE: Final = "backends/drains.py"
_EVIDENCE: Final = "backends/evidence.py"
_DEADLINES: Final = "backends/deadlines.py"
_SCANNER: Final = "agents/affinity/connection_scanner.py"
_HOLDS: Final = "agents/session_holds.py"
_ABSENCE_TEST: Final = "test_drains.py::test_drain_waits_for_a_crashed_and_a_stopped_agent_until_both_are_excluded"
_AGREEMENT: Final = "if self._is_alone or record.verdict.moves_sessions:"


def _mutant(name: str, file: str, old: str, new: str, *, seed: int = 0, test: str = "") -> Mutant:
    script = test and f"tests/sim/affinity/backends/{test}"
    name = f"backend simulation: {name}"
    return agent_mutant("affinity.backends", name, "found here", (file, old, new), seed=seed, script=script)


BACKEND_SIMULATION: Final = (
    _mutant(
        "the listings of a lost datacenter expire",
        "agents/services/listings.py",
        "self._store.find if renews else ",
        "",
        seed=38,
    ),
    _mutant(
        "an agent without saved state scans only its own backends",
        "agents/affinity/service_connections.py",
        " | self._possible_guests",
        "",
        test="test_situations.py::test_connection_to_guest_keeps_its_session_after_restart_without_saved_state",
    ),
    _mutant(
        "a partial DNS response removes a backend",
        _POOL,
        "if has_enough_responses and now_s - record.absent_since_s >= constants.DNS_ABSENCE_S:",
        "if has_response:",
        seed=28,
    ),
    _mutant(
        "a half-written file is loaded",
        "agents/config_watcher.py",
        "if obstacle := self._find_obstacle(now_s):",
        'if obstacle := "":',
        seed=12,
    ),
    _mutant(
        "the first backend to recover takes all sessions",
        "backends/backend_record.py",
        "return self.may_recover(now_s) or now_s < self.held_until_s",
        "return now_s < self.held_until_s",
        seed=54,
    ),
    _mutant("one host's failure moves sessions", _POOL, _AGREEMENT, "if True:", seed=10),
    _mutant("a dead backend keeps its sessions", _POOL, _AGREEMENT, "if False:", seed=22),
    _mutant(
        "a restarted agent serves with the saved states",
        "agents/services/backend_monitor.py",
        "wait_loaded(constants.RESTART_STATES_WAIT_S)",
        "wait_loaded(0.0)",
        test="test_situations.py::test_restarted_agent_avoids_a_backend_that_was_drained_while_it_was_stopped",
    ),
    # safe to stop
    _mutant("a backend with sessions is safe to stop", _JUDGE, " or (keeps_sessions and sessions.total)", "", seed=11),
    _mutant(
        "a backend with connections is safe to stop", _JUDGE, "waiting_for or connections or", "waiting_for or", seed=14
    ),
    _mutant(
        "a drain needs no confirmation",
        _JUDGE,
        "is_confirmed and (is_unused or is_dead)",
        "is_unused or is_dead",
        seed=45,
    ),
    _mutant(
        "a failed socket query counts as zero",
        _SCANNER,
        "return {}, describe_query_error(error)",
        'return {backend: {} for backend in backends}, ""',
        test="test_drains.py::test_disable_waits_while_the_socket_query_fails",
    ),
    _mutant(
        "a backend that drains itself gets new sessions",
        "backends/policy.py",
        "return Rank.SELF_DRAINED\n",
        "return Rank.BEST\n",
        seed=11,
    ),
    _mutant(
        "a stopped agent has no users", _SCANNER, "return is_stopping and (", "return False and (", test=_ABSENCE_TEST
    ),
    _mutant(
        "a crashed agent is forgotten",
        "client/backends/publisher.py",
        "lifetime_s = ABSENCE_MS_MAX / 1000 if",
        "lifetime_s = 900.0 if",
        test=_ABSENCE_TEST,
    ),
    _mutant(
        "an expiry counts while an agent is cut off",
        _JUDGE,
        "use.reported_ms < expired_ms",
        "False",
        test="test_drains.py::test_drain_waits_for_an_agent_that_is_cut_off_after_it_has_confirmed",
    ),
    # sessions and their connections
    _mutant(
        "a session expires during its connection",
        _HOLDS,
        "renewals.sessions.append((backend, cohort.sessions))",
        "pass",
        seed=28,
    ),
    _mutant(
        "a crash ends the sessions of open connections",
        _HOLDS,
        "renewals.unknown.append(backend)",
        "pass",
        test="test_drains.py::test_sessions_outlive_their_connections_across_a_crash",
    ),
    # the end of a drain
    _mutant(
        "a closed connection holds its sessions",
        _HOLDS,
        "is_held = position in held",
        "is_held = position in held or cohort.was_held",
        seed=45,
    ),
    _mutant(
        "a crash during an outage forgets the held sessions",
        "agents/services/session_store.py",
        "self.affinity.keep_saved_alive(unknown, backend)",
        "pass",
        test="test_drains.py::test_connections_keep_their_sessions_across_a_crash_without_the_cluster",
    ),
    _mutant(
        "a crash during failed scans forgets the held sessions",
        _HOLDS,
        "holds.may_have_older = backend in unscanned",
        "holds.may_have_older = False",
        test="test_drains.py::test_connections_keep_their_sessions_across_a_crash_without_the_socket_table",
    ),
    _mutant(
        "an excluded host blocks a drain",
        _EVIDENCE,
        "is_excluded = self._is_excluded(balancer.report.host, balancer.datacenter)",
        "is_excluded = False",
        seed=45,
    ),
    _mutant(
        "a datacenter without the service blocks a drain",
        _EVIDENCE,
        "not service.has_run_in(name)",
        "False",
        test="test_drains.py::test_drain_ignores_an_unreachable_datacenter_that_never_had_the_service",
    ),
    _mutant("a deadline has no effect", _DEADLINES, "0 < intent.deadline_ms <= now_ms", "False", seed=14),
    _mutant(
        "a deadline overrides a later enable",
        _DEADLINES,
        "times_ms(flow.value)[1] + 1",
        "now_ms",
        test="test_drains.py::test_enable_wins_over_a_deadline_that_passes_in_a_partitioned_datacenter",
    ),
    _mutant("a deadline reports no cut connection", _DEADLINES, "min(status.connections, CUT_COUNT_MAX)", "0", seed=14),
    _mutant("a deadline reports no cut session", _DEADLINES, "min(sessions, CUT_COUNT_MAX)", "0", seed=14),
)
