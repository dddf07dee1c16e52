"""Runs selected seeds of the cluster simulator: single clusters, linked datacenters, and each kind of client. Also
checks determinism.

`make simulate` runs hundreds of seeds."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.sim.cluster.simulation import run
from tests.sim.runner import Lived, campaign
from tests.support.tools import ROOT

SEEDS = [3, 5, 6, 7, 14, 15, 19, 22, 24, 25, 26, 27, 33, 35, 36, 41, 42, 44, 48, 53, 54, 55, 56, 59, 75]
"""Short runs that together inject every kind of fault."""
LINKED_SEEDS = [10, 30, 710_020]
STICK_SEEDS = [1_007, 1_010]
LEASE_SEEDS = [1_003, 1_013]
CLAIM_SEEDS = [1_001, 1_009, 1_011, 1_012, 1_020]
NAME_SEEDS = [1_206, 1_216, 1_226, 1_236]
HUNG_DISK_SEEDS = [1_108, 1_208, 1_248, 1_328, 1_578, 1_858, 1_898]
KEPT = {
    5040: "stick entries received in a full sync from one datacenter were not relayed to a third one",
    11970: "a restored datacenter did not get back the keys that it had written after its backup",
    796: "the removed one of two voters restarted and did not participate, but the other was unaware of the removal and needed its vote",
    21019: "the demoted one of two voters had one more entry than the other, which still considered its vote necessary",
    42715: "messages were reordered, and each response made the leader resend its entire window",
}
"""Additional seeds that each found a bug, with a description of it."""


def live(seeds: list[int], *often: str, once: tuple[str, ...] = ()) -> Lived:
    """Runs the seeds and asserts that none fails, that each `frequent` event averages more than 20 occurrences per run,
    and that each `at_least_once` event occurs."""
    total = campaign(run, seeds)
    assert not total.failures, "\n\n".join(total.failures.values())
    counts = total.counts
    assert [what for what in often if counts[what] <= 20 * len(seeds)] == [], "the clients made too little progress"
    assert [what for what in once if not counts[what]] == []
    return total


def test_lives_of_a_cluster() -> None:
    total = live(SEEDS, "calls completed", once=("flows expired", "revisions watched"))
    assert [what for what, times in total.counts.items() if what.startswith("fault: ") and not times] == []


def test_lives_of_several_datacenters() -> None:
    live(LINKED_SEEDS, "flow records replicated", "key changes replicated")


def test_lives_with_stick_tables() -> None:
    live(STICK_SEEDS, "stick table writes", once=("stick table lookup hits",))


def test_lives_with_conditional_flow_writes() -> None:
    live(CLAIM_SEEDS, "calls completed", once=("conditional writes applied", "conditional writes not applied"))


def test_lives_with_leases() -> None:
    live(LEASE_SEEDS, "lease calls completed", once=("leases expired",))


def test_lives_with_addresses_that_move() -> None:
    live(NAME_SEEDS, "calls completed", once=("names resolved to the wrong node", "names that did not resolve"))


def test_leader_with_hung_disk_steps_down() -> None:
    live(HUNG_DISK_SEEDS, once=("fault: hung disk", "leaders with a stalled disk"))


@pytest.mark.parametrize("seed", KEPT)
def test_a_life_that_once_failed(seed: int) -> None:
    """`run` raises an exception if an invariant is violated."""
    run(seed)


def test_a_seed_is_a_life_in_every_process() -> None:
    """A run must not depend on Python's randomized string hashes."""
    program = "from tests.sim.cluster.simulation import run; print([run(seed).hash for seed in (5, 40)])"
    outputs = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            [sys.executable, "-c", program], cwd=ROOT, env=environment, capture_output=True, text=True, check=True
        )
        outputs.add(done.stdout)
    assert len(outputs) == 1
