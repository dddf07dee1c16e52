"""Mutants that remove one rule about spreading new sessions, or about the counts behind that."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_BALANCER: Final = "backends/balancing.py"
_UPDATER: Final = "agents/services/session_counts.py"
_TABLE: Final = "client/affinity/counting_table.py"
_CACHE: Final = "server/monitoring/session_count_cache.py"
_TEST_FILES: Final = {
    _BALANCER: "agents/affinity/test_balancing.py",
    _UPDATER: "agents/affinity/test_session_counts.py",
    _TABLE: "client/affinity/test_counting_table.py",
    _CACHE: "server/monitoring/test_session_count_cache.py",
}


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    script = f"tests/unit/{_TEST_FILES[file]}::test_{test}"
    source = "docs/internals/backend-status.md"
    return agent_mutant("affinity", f"session balancing: {name}", source, (file, old, new), script=script)


SESSION_BALANCING: Final = (
    _mutant(
        "the counts are ignored",
        *(_BALANCER, "draws[0] if self._counts is None else", "draws[0] if True else"),
        "empty_backend_gets_most_sessions_but_not_all",
    ),
    _mutant(
        "all agents rush to an empty backend",
        *(_BALANCER, "DRAWS: Final = 3", "DRAWS: Final = 8"),
        "fleet_with_old_counts_hardly_overfills_a_backend_during_a_surge",
    ),
    _mutant(
        "a small difference decides",
        *(_BALANCER, "_LOAD_NOISE: Final = 0.5", "_LOAD_NOISE: Final = 0"),
        "small_difference_hardly_changes_the_shares",
    ),
    _mutant("the load ignores the weight", _BALANCER, " / record.weight", "", "load_is_compared_per_weight"),
    _mutant(
        "own choices do not count",
        *(_BALANCER, "self._estimate_sessions(backend) + 1", "0"),
        "twelve_users_are_spread_almost_evenly_before_any_is_stored",
    ),
    _mutant(
        "own choices count forever",
        *(_BALANCER, "_UNCOUNTED_DECAY: Final = 0.75", "_UNCOUNTED_DECAY: Final = 1"),
        "own_choices_count_until_they_are_stored_or_old",
    ),
    _mutant(
        "a drawn backend needs no rank",
        *(_BALANCER, "is Rank.BEST:", "is not Rank.NONE:"),
        "only_backends_with_the_best_rank_get_sessions_however_empty_the_others_are",
    ),
    _mutant(
        "the order in the file matters",
        *(_BALANCER, "sorted(records, key=lambda record: record.address)", "records"),
        "agents_agree_whatever_the_order_of_their_backends",
    ),
    _mutant(
        "an outage keeps old counts",
        *(_UPDATER, "if self._store.is_stale:", "if False:"),
        "counts_are_unknown_during_an_outage",
    ),
    _mutant(
        "counts may be older than the sessions",
        *(_UPDATER, " if is_timely else None", ""),
        "counts_that_are_too_old_for_the_ttl_are_not_used",
    ),
    _mutant(
        "an idle agent keeps polling",
        *(_UPDATER, " or now_s >= self._active_until_s", ""),
        "agent_without_new_sessions_stops_polling",
    ),
    _mutant(
        "an old node is polled every second",
        *(_UPDATER, "2 * self._retry_s", "self._retry_s"),
        "failures_make_the_counts_unknown_and_lengthen_the_interval",
    ),
    _mutant(
        "a listing counts as a session",
        *(_TABLE, " if key.endswith(_SESSION_KEY_SUFFIX)", ""),
        "counts_equal_the_newest_records_after_any_change",
    ),
    _mutant(
        "every request scans the flows",
        *(_CACHE, "self.get_fresh(service) or ", ""),
        "requests_share_a_scan_until_it_expires",
    ),
    _mutant(
        "a large fleet polls every second",
        *(_CACHE, "sum(balancers.values())", "0"),
        "interval_grows_with_the_fleet_and_the_flows",
    ),
)
