"""Mutants that remove one rule by which a client follows the cluster's members, or spreads its mirrors over them."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_PLACEMENT: Final = "client/placement.py"
_ENDPOINTS: Final = "client/endpoints.py"


def _define(test_file: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, its file, the old and the new text, and the test without its prefix."""
    return [
        agent_mutant(
            "affinity", f"placement: {name}", "found here", (file, old, new), script=f"{test_file}::test_{test}"
        )
        for name, file, old, new, test in rules
    ]


_SPREADS: Final = "fleet_spreads_again_gradually_and_then_sends_nothing"
_STAYS: Final = "stream_stays_while_its_follower_fails_the_probe_and_probes_less_often"
_BACKS_OFF: Final = "stream_that_cannot_stay_on_its_follower_backs_off_up_to_a_limit"
_SKIPS: Final = "new_call_skips_a_follower_only_during_the_cooldown_of_a_certain_failure"
_MOVES: Final = _define(
    "tests/unit/client/test_placement.py",
    (
        "all streams move at once",
        _PLACEMENT,
        "self._rng.uniform(*constants.REBALANCE_INTERVAL_RANGE_S)",
        "10.0",
        _SPREADS,
    ),
    ("a stream moves to a worse node", _PLACEMENT, "followers[: followers.index(current)]", "followers", _SPREADS),
    ("a stream moves without a probe", _PLACEMENT, "if is_current(node) and node in", "if node in", _STAYS),
    ("a dead node is probed as often", _PLACEMENT, "if candidates:", "if False:", _STAYS),
    (
        "a stream moves to a new leader",
        _PLACEMENT,
        " and node in self._list_better_nodes(current, now_s)",
        "",
        "stream_stays_if_the_probe_shows_that_its_follower_leads",
    ),
    ("a stream oscillates", _PLACEMENT, "self._short_stays[target] += 1", "pass", _BACKS_OFF),
    ("the backoff never ends", _PLACEMENT, "del self._short_stays[target]", "pass", "long_stay_resets_the_backoff"),
    (
        "a new call ignores the backoff",
        _PLACEMENT,
        "followers.sort(key=lambda node: self._is_avoided(node, now_s))",
        "pass",
        "new_call_prefers_a_follower_that_is_not_avoided",
    ),
    ("one stall diverts all new mirrors", _ENDPOINTS, " and health.is_certain", "", _SKIPS),
)
_SAVED_MEMBERS: Final = _define(
    "tests/unit/agents/test_saved_members.py",
    (
        "saved members compete with the configured nodes",
        _ENDPOINTS,
        " and self._health.keys() >= set(self._known_endpoints())",
        "",
        "saved_members_are_used_only_after_all_configured_nodes_have_failed",
    ),
    (
        "saved members override a new configuration",
        "agents/saved_members.py",
        'saved.get("configured") == sorted(router.seeds)',
        "saved",
        "saved_members_are_ignored_after_a_change_of_the_configuration",
    ),
)
PLACEMENT: Final = (*_MOVES, *_SAVED_MEMBERS)
