"""Mutants that remove one rule by which the affinity agent grants leases, or waits for them."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_LEASES: Final = "agents/services/leases.py"
_STATUS: Final = "agents/services/shared_status.py"
_SCANNER: Final = "agents/affinity/connection_scanner.py"
_HOLDS: Final = "agents/session_holds.py"


def _define(test_file: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, its file, the old and the new text, and the test without its prefix."""
    source = "docs/internals/affinity.md"
    return [
        agent_mutant("affinity", f"leases: {name}", source, (file, old, new), script=f"{test_file}::test_{test}")
        for name, file, old, new, test in rules
    ]


_LENGTHS: Final = _define(
    "tests/unit/agents/affinity/test_leases.py",
    ("a lease has no limit", _LEASES, "min(constants.LEASE_S_MAX, ", "min(", "lease_lasts_at_most_five_seconds"),
    ("a lease outlasts its record", _LEASES, ", lifetime_s - ttl_s)", ")", "lease_leaves_record_one_ttl"),
    ("the TTL is ignored", _LEASES, "constants.LEASE_TTLS_MAX * ttl_s, ", "", "short_ttl_shortens_lease"),
    (
        "the last lease replaces a longer one",
        _LEASES,
        "max(end_s, self.unix_s)",
        "end_s",
        "shorter_lease_does_not_hide_longer_one",
    ),
    (
        "an unsaved lease is granted",
        _LEASES,
        "and not self._save(end_s):",
        "and False:",
        "lease_that_cannot_be_saved_is_refused",
    ),
    (
        "a clock that is set back extends a lease",
        _LEASES,
        "now.monotonic_s + constants.LEASE_S_MAX",
        "math.inf",
        "inherited_leases_end_five_seconds_after_start_if_clock_was_set_back",
    ),
    ("a stopping agent grants leases", _LEASES, "self._is_closed or ", "", "closed_ledger_grants_nothing"),
)
_COUNTS: Final = _define(
    "tests/unit/agents/affinity/test_connection_report.py",
    (
        "connections are counted during a lease",
        "backends/connection_report.py",
        " if backend not in leased)",
        ")",
        "connections_are_unknown_until_leases_have_ended",
    ),
)
_DRAINS: Final = _define(
    "tests/sim/affinity/backends/test_leases.py",
    (
        "a state is confirmed during a lease",
        _STATUS,
        "self._pool.states.keys().isdisjoint(leased)",
        "True",
        "disable_waits_for_lease",
    ),
    (
        "the previous process is forgotten",
        "agents/services/backend_monitor.py",
        "LeaseLedger(state.load_lease_end(),",
        "LeaseLedger(0,",
        "disable_waits_for_lease_of_crashed_agent",
    ),
    (
        "every lease delays every backend",
        _STATUS,
        "self._pool.states.keys().isdisjoint(leased)",
        "not leased",
        "disable_does_not_wait_for_lease_of_other_backend",
    ),
    (
        "a drained backend gets leases",
        "agents/affinity/service.py",
        "if lifetime_s is None or not gets_new_sessions(self.pool, backend):",
        "if lifetime_s is None:",
        "drained_backend_gets_no_lease",
    ),
    (
        "a backend that is leaving is counted during a lease",
        _STATUS,
        "add_counts(entries, now_s, leased)",
        "add_counts(entries, now_s)",
        "self_drain_waits_for_lease_of_released_session",
    ),
    (
        "a connection under an inherited lease holds nothing",
        _HOLDS,
        " or known_s < self._unseen_until_s",
        "",
        "download_under_lease_of_crashed_agent_keeps_its_session",
    ),
    (
        "the scans skip connections under an inherited lease",
        _HOLDS,
        "self._scanned_s >= self._unseen_until_s and ",
        "",
        "download_under_lease_of_crashed_agent_keeps_its_session",
    ),
    (
        "a stopping agent does not wait for its leases",
        _SCANNER,
        "asyncio.sleep(leased_s + CONNECTION_SETTLE_S)",
        "asyncio.sleep(CONNECTION_SETTLE_S)",
        "stopped_agent_blocks_drains_only_if_lease_was_used",
    ),
)
LEASES: Final = (*_LENGTHS, *_COUNTS, *_DRAINS)
