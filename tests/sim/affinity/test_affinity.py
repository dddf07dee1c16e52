"""Runs a few affinity scenarios. `make simulate` runs more, and tests/mutation shows that these find faults."""

from __future__ import annotations

import pytest

from tests.sim.affinity.scenario import run
from tests.sim.failover.plan import Disk
from tests.sim.runner import run_seeds

pytestmark = pytest.mark.slow

MUTANT_SEEDS = (1, 8, 26, 76, 11, 21, 31, 58, 88, 71, 104)
"""At least two of these find each mutant in tests/mutation/mutants_affinity.py."""
REGRESSION_SEEDS = (95, 570, 1013, 1368, 2410, 2996)
SEEDS = (*MUTANT_SEEDS, *REGRESSION_SEEDS, *range(2, 8))
EVENTS = (
    "backend drained",
    "backend failure",
    "balancer crash",
    "balancer cut off",
    "balancer restart",
    "full table",
    "partition",
    "stream gap",
    *(f"site lost, disk {disk}" for disk in Disk),
)


def test_clients_keep_their_backends() -> None:
    total = run_seeds(run, SEEDS, repeat_seeds=SEEDS[-2:], failures_max=1)
    assert not total.failures, "\n".join(total.failures.values())
    assert [event for event in EVENTS if not total.counts[f"event: {event}"]] == []
    checked = [total.counts["checked: with mirror"], total.counts["checked: without mirror"]]
    assert min(checked) > total.counts["lookups"] / 5, "the documented limits must not excuse most lookups"
