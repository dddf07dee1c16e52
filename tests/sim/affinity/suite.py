"""Selects the scenario of a seed, and limits the share of lookups that the oracle cannot check."""

from __future__ import annotations

from typing import Final

from tests.sim.affinity.oracle import BOUND_LOOKUPS, UNCHECKED_LOOKUPS
from tests.sim.affinity.outage import OutageScenario
from tests.sim.affinity.scenario import AffinityScenario
from tests.sim.runner import RunResult

SCENARIOS: Final = {"mixed": AffinityScenario, "outage": OutageScenario}
UNCHECKED_SHARE_MAX: Final = 0.02
_SEEDS_MIN: Final = 100
"""With fewer seeds, the share depends too much on their selection."""


def run(seed: int, *, verbose: bool = False, scenario: str | None = None) -> RunResult:
    """Runs the scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return SCENARIOS[scenario or ("outage" if seed % 2 else "mixed")](seed, verbose=verbose).run()


def get_unchecked_share(total: RunResult) -> float:
    return total.counts[UNCHECKED_LOOKUPS] / max(1, total.counts[BOUND_LOOKUPS])


def report_unchecked_share(total: RunResult) -> bool:
    """Prints the share of unchecked lookups, and returns whether it is acceptable."""
    share = get_unchecked_share(total)
    print(f"{share:.2%} of the lookups of bound clients accept any backend (limit: {UNCHECKED_SHARE_MAX:.0%})")
    return share < UNCHECKED_SHARE_MAX or total.seeds < _SEEDS_MIN
