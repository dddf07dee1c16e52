"""Runs the routed simulation with a fixed set of seeds."""

import pytest

from tests.sim.conntrack.routed import evacuation
from tests.sim.conntrack.routed.scenario import run
from tests.sim.runner import run_seeds

pytestmark = pytest.mark.slow

SEEDS = (1, 3, 48, 83, 259)
REGRESSION_SEEDS = (
    *(4, 8, 13, 32, 34, 38, 39, 46, 86, 88, 173, 195, 199, 214, 247, 314, 318, 361, 373),
    *(1137, 1260, 1291, 2139, 2191, 2192, 2350, 3021, 4021, 4149, 4338, 5019, 5020, 5165, 5487, 5559, 20027, 20182),
    *(225, 574, 20102, 20157, 20188, 20345, 20360, 20609, 20933, 21808),
    *(21581, 30118, 40431, 40547, 40897, 72680, 300439, 300674),
)
"""Seeds that have detected a bug."""
EVACUATION_SEEDS = (6, 3, 7, 9, 20, 28)
"""Together they have every outcome."""
FURTHER_EVACUATION_SEEDS = (
    *(1, 2, 4, 5, 8, 10, 11, 12, 19),
    *(100065, 100073, 100143, 200164, 300026, 300476, 300580, 300808, 310315, 310426, 310441, 310449, 320373),
    330180,
)


def test_routed_simulation_keeps_invariants_for_fixed_seeds() -> None:
    total = run_seeds(run, SEEDS, repeat_seeds=SEEDS[:1])
    assert not total.failures, "\n\n".join(total.failures.values())
    assert total.seeds == len(SEEDS)


def test_first_evacuation_seeds_pass() -> None:
    total = run_seeds(evacuation.run, EVACUATION_SEEDS[:2])
    assert not total.failures, "\n\n".join(total.failures.values())


@pytest.mark.extended
def test_evacuations_keep_invariants_and_have_every_outcome() -> None:
    total = run_seeds(evacuation.run, EVACUATION_SEEDS, repeat_seeds=EVACUATION_SEEDS[:1])
    assert not total.failures, "\n\n".join(total.failures.values())
    for outcome in "evacuate: moved", "evacuate: undone", "evacuate: refused", "drill: moved", "moves that died":
        assert total.counts[outcome], outcome


@pytest.mark.extended
def test_routed_simulation_keeps_invariants_for_regression_seeds() -> None:
    total = run_seeds(run, REGRESSION_SEEDS)
    assert not total.failures, "\n\n".join(total.failures.values())


@pytest.mark.extended
def test_evacuations_keep_invariants_for_further_seeds() -> None:
    total = run_seeds(evacuation.run, FURTHER_EVACUATION_SEEDS)
    assert not total.failures, "\n\n".join(total.failures.values())
