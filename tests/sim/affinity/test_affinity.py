"""Runs a few affinity scenarios. `make simulate` runs more."""

from functools import partial

import pytest

from tests.sim.affinity.oracle import BOUND_LOOKUPS
from tests.sim.affinity.suite import list_excessive_shares, run
from tests.sim.failover.plan import Disk
from tests.sim.runner import RunResult, run_seeds

pytestmark = pytest.mark.slow

SEEDS = (*range(1, 9), 11, 12, 21, 26, 31, 58, 71, 76, 88, 104, 174)
OUTAGE_SEEDS = (3, 7, 11, 13, 15, 49, 121)
REGRESSION_SEEDS = {
    "mixed": (
        95, 202, 232, 570, 704, 1013, 1368, 2410, 2996, 100004, 200520, 300570, 300668, 301708, 400202, 500886,
        501968, 810399, 20930402, 20930750,
    ),
    "outage": (191, 289, 359, 411, 669, 400191, 400437, 401005, 401115, 401805, 501229, 20930553),
}  # fmt: skip
EVENTS = (
    "agent crash",
    "agent restart",
    "backend drained",
    "backend failure",
    "balancer crash",
    "balancer cut off",
    "balancer restart",
    "full table",
    "new session on the same backend",
    "outage longer than the TTL",
    "partition",
    "quorum lost",
    "stream gap",
    *(f"return, link {link}" for link in ("late", "slow", "staggered", "down")),
    *(f"site lost, disk {disk}" for disk in Disk),
)


@pytest.mark.parametrize(("scenario", "seeds"), [("mixed", SEEDS[:4]), ("outage", OUTAGE_SEEDS[:2])])
def test_first_seeds_pass(scenario: str, seeds: tuple[int, ...]) -> None:
    total = run_seeds(partial(run, scenario=scenario), seeds)
    assert not total.failures, "\n\n".join(total.failures.values())


@pytest.mark.extended
def test_clients_keep_their_backends() -> None:
    total = RunResult()
    for scenario, seeds in (("mixed", SEEDS), ("outage", OUTAGE_SEEDS)):
        total.add(run_seeds(partial(run, scenario=scenario), seeds, repeat_seeds=seeds[-2:], failures_max=1))
        assert not total.failures, "\n".join((f"--scenario {scenario}", *total.failures.values()))
    assert [event for event in EVENTS if not total.counts[f"event: {event}"]] == []
    bound = [total.counts[f"{BOUND_LOOKUPS}, {mode} mirror"] for mode in ("with", "without")]
    assert min(bound) > total.counts["lookups"] / 5, "the documented limits must not excuse most lookups"
    assert list_excessive_shares(total) == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("scenario", "seed"), [(scenario, seed) for scenario, seeds in REGRESSION_SEEDS.items() for seed in seeds]
)
def test_regression_seed_passes(scenario: str, seed: int) -> None:
    total = run_seeds(partial(run, scenario=scenario), [seed])
    assert not total.failures, total.failures[seed]
