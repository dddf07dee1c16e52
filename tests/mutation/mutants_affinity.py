"""Mutants that make a client lose its backend. The affinity simulation or a scripted situation must find each."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_SIMULATION: Final = "tests/sim/affinity/test_affinity.py::test_clients_keep_their_backends"


def _affinity_mutant(name: str, *patches: tuple[str, str, str]) -> Mutant:
    return agent_mutant("affinity", f"affinity: {name}", "found here", *patches, script=_SIMULATION)


def _situation_mutant(name: str, module: str, old: str, new: str, test: str, file: str = "situations") -> Mutant:
    patch = (f"client/affinity/{module}.py", old, new)
    script = f"tests/sim/affinity/test_{file}.py::{test}"
    return agent_mutant("affinity", f"affinity rule: {name}", "found here", patch, script=script)


AFFINITY: Final = (
    _affinity_mutant(
        "a renewal outranks a move in another datacenter",
        ("state/applier.py", "neutral_renewals = state.cluster_version.neutral_renewals", "neutral_renewals = False"),
    ),
    _affinity_mutant(
        "a balancer serves clients while it still waits for a dead node",
        ("client/affinity/table.py", "lambda: self.is_ready or self.is_closed", "lambda: True"),
        ("client/connection.py", "self._check_first_contact(first_contact, deadline)", "pass"),
    ),
    _affinity_mutant(
        "a stream resumes by its index in another history",
        ("client/mirror/flow_stream.py", "self._request.history = self._history", "pass"),
    ),
    _affinity_mutant(
        "lost records are not written back",
        ("client/affinity/view.py", "_of_load = StreamHistory.LOST", "_of_load = StreamHistory.UNKNOWN"),
    ),
    _affinity_mutant(
        "moves and releases wait behind claims that a full table rejects",
        (
            "client/affinity/write_queue.py",
            "if assignment.awaits_space:",
            "if assignment.awaits_space or (self._rejected and not isinstance(assignment.state, Claim)):",
        ),
        ("client/affinity/write_queue.py", "last=not assignment.state.known_ms", "last=True"),
    ),
    _situation_mutant(
        "a retry sends a delayed write without its time",
        "requests",
        "raise WriteDelayedError",
        "pass",
        "test_delayed_writes_spare_later_sessions_on_same_backend",
    ),
    _situation_mutant(
        "a decision is dated by an unchecked clock",
        "requests",
        "if not self._cluster_time.is_observed:",
        "if False:",
        "test_delayed_move_is_dropped_after_later_release",
    ),
    _situation_mutant(
        "a guess outranks an assignment that has not arrived",
        "requests",
        "guessed=True",
        "guessed=False",
        "test_returning_datacenter_moves_no_client",
    ),
    _situation_mutant(
        "a delayed release counts from its arrival",
        "requests",
        "request.decisions.add(decided_ms=decided_ms, known_ms=release.known_ms)",
        "pass",
        "test_returning_datacenter_moves_no_client",
    ),
    _situation_mutant(
        "a balancer is ready before the links",
        "view",
        "await_links = True",
        "await_links = False",
        "test_returning_datacenter_moves_no_client",
    ),
    _situation_mutant(
        "a refused write is retried",
        "reconciler",
        "may_create and response.are_decisions_checked",
        "False",
        "test_delayed_move_is_dropped_after_later_release",
    ),
    _situation_mutant(
        "an expiry is taken for a release",
        "view",
        " or change.is_expired",
        "",
        "test_flow_with_records_in_two_datacenters_survives_expiry_in_use",
    ),
    _situation_mutant(
        "a shortened lifetime is ignored",
        "reconciler",
        " and not is_shortened",
        "",
        "test_affinity_notices_shortened_lifetime",
    ),
    _situation_mutant(
        "idle balancers probe with writes",
        "workers",
        "partial(self._requests.read, [target])",
        "partial(self._requests.probe, target)",
        "test_idle_degraded_affinity_writes_nothing_while_responses_are_slow",
    ),
    _situation_mutant(
        "a saved record revives a released session",
        "table",
        "ChangeNotice(0, ChangeCause.GAP)",
        "ChangeNotice(0, ChangeCause.EXPIRY)",
        "test_saved_record_neither_overrides_cluster_nor_revives_session",
    ),
    _situation_mutant(
        "use during an outage is not saved",
        "table",
        "self._saved_writes.on_used(assignment, now_s)",
        "pass",
        "test_sessions_in_use_survive_restart_after_outage_longer_than_ttl",
    ),
    _situation_mutant(
        "a guess loses to a released record from a backup",
        "reconciler",
        "includes(stored)",
        "covers(stored, now_s)",
        "test_guess_after_release_replaces_record_from_backup",
    ),
    _situation_mutant(
        "a backdated guess loses to the session that its balancer released",
        "requests",
        "self._table.recent_releases.get_released_ms(assignment.key)",
        "0",
        "test_guess_after_release_outranks_write_back_while_link_is_down",
    ),
    _situation_mutant(
        "a rollback ahead of the stream goes unnoticed",
        "view",
        "if response.index and ",
        "if False and ",
        "test_affinity_repeats_decision_that_its_stream_never_saw",
        file="rollback",
    ),
    _situation_mutant(
        "a restarted agent takes a lost record for a released one",
        "response_history",
        "return any(results.values())",
        "return False",
        "test_restarted_agent_writes_back_saved_sessions",
        file="rollback",
    ),
    _situation_mutant(
        "a read from a rolled-back cluster replaces what the stream has reported",
        "response_history",
        "{self._stream_token, *self._tokens.values()}",
        "{*self._tokens.values()}",
        "test_move_survives_rollback_while_stream_is_down_beyond_ttl",
        file="rollback",
    ),
    _situation_mutant(
        "a rollback of a read goes unnoticed",
        "requests",
        "bytes(len(group)), response.index, response.history",
        "bytes(len(group)), response.index, b''",
        "test_affinity_writes_back_move_that_it_has_only_read",
        file="rollback",
    ),
    _situation_mutant(
        "a rollback lets an earlier release end a new session",
        "reconciler",
        "notice.log_index < assignment.index",
        "False",
        "test_affinity_writes_back_new_session_if_stream_saw_only_the_release",
        file="rollback",
    ),
)
