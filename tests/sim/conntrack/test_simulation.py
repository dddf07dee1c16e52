"""Runs the gateway simulation with a fixed set of seeds."""

import pytest

from tests.sim.conntrack.scenario import run
from tests.sim.runner import run_seeds

pytestmark = pytest.mark.slow

SEEDS = (
    *range(1, 31),
    40,
    162,
    613,
    2131,
    5052,
    5056,
    5244,
    5386,
    7915,
    9979,
    10921,
    20175,
    30871,
    31086,
    33441,
    50090,
    60112,
    60193,
    60217,
    103349,
    103479,
    200364,
    201449,
    209182,
    211364,
    220226,
    244200,
    253218,
    264215,
    269840,
    301372,
    410876,
    503414,
    605729,
    606368,
    608164,
    700645,
    713067,
    714308,
    727576,
    738440,
)
"""The first 30 seeds, followed by seeds that have detected bugs that those miss."""
REPEATED_SEEDS = (3, 40)


def test_first_seeds_pass() -> None:
    total = run_seeds(run, SEEDS[:15])
    assert not total.failures, "\n\n".join(total.failures.values())


@pytest.mark.extended
def test_gateway_simulation_keeps_invariants_for_fixed_seeds() -> None:
    total = run_seeds(run, SEEDS, repeat_seeds=REPEATED_SEEDS)
    assert not total.failures, "\n\n".join(total.failures.values())
    assert total.seeds == len(SEEDS)
