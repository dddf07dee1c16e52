"""Runs the routed simulation with a fixed set of seeds."""

from __future__ import annotations

import pytest

from tests.sim.conntrack.routed.scenario import run
from tests.sim.runner import run_seeds

pytestmark = pytest.mark.slow

SEEDS = (1, 2)


def test_routed_simulation_keeps_invariants_for_fixed_seeds() -> None:
    total = run_seeds(run, SEEDS, repeat_seeds=SEEDS[:1])
    assert not total.failures, "\n\n".join(total.failures.values())
    assert total.seeds == len(SEEDS)
