"""Selects the scenario of a seed, and limits the shares of lookups that the oracle cannot check exactly."""

from typing import Final

from tests.sim.affinity.oracle import AMBIGUOUS_LOOKUPS, BOUND_LOOKUPS, UNCHECKED_LOOKUPS
from tests.sim.affinity.outage import OutageScenario
from tests.sim.affinity.scenario import AffinityScenario
from tests.sim.runner import RunResult

SCENARIOS: Final = {"mixed": AffinityScenario, "outage": OutageScenario}
SHARES_MAX: Final = {UNCHECKED_LOOKUPS: 0.02, AMBIGUOUS_LOOKUPS: 0.12}
"""Limits on kinds of lookups, as shares of those of bound clients."""
_SEEDS_MIN: Final = 100
"""With fewer seeds, the share depends too much on their selection."""


def run(seed: int, *, verbose: bool = False, scenario: str | None = None) -> RunResult:
    """Runs the scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return SCENARIOS[scenario or ("outage" if seed % 2 else "mixed")](seed, verbose=verbose).run()


def get_share(total: RunResult, kind: str) -> float:
    return total.counts[kind] / max(1, total.counts[BOUND_LOOKUPS])


def list_excessive_shares(total: RunResult) -> list[str]:
    return [kind for kind, share_max in SHARES_MAX.items() if get_share(total, kind) >= share_max]


def report_shares(total: RunResult) -> bool:
    """Prints the limited shares of lookups, and returns whether they are acceptable."""
    for kind, share_max in SHARES_MAX.items():
        print(f"{kind}: {get_share(total, kind):.2%} of the lookups of bound clients (limit: {share_max:.0%})")
    return not list_excessive_shares(total) or total.seeds < _SEEDS_MIN
