"""Some lives of a cluster, of several datacenters, and with clients of each kind. A seed always gives the same life.

`make simulate` runs hundreds.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.sim.cluster.simulation import run
from tests.sim.runner import Lived, campaign
from tests.support.tools import ROOT

SEEDS = [3, 5, 6, 7, 14, 15, 19, 22, 24, 25, 26, 27, 33, 35, 36, 41, 42, 44, 48, 53, 54, 55, 56, 59, 75]
"""Short lives in which all kinds of faults happen."""
LINKED_SEEDS = [10, 30, 710_020]
STICK_SEEDS = [1_007, 1_010]
LEASE_SEEDS = [1_003, 1_013]
CLAIM_SEEDS = [1_001, 1_009, 1_011, 1_012, 1_020]
NAME_SEEDS = [1_206, 1_216, 1_226, 1_236]
HUNG_DISK_SEEDS = [1_108, 1_208, 1_248, 1_328, 1_578, 1_858, 1_898]
KEPT = {
    5040: "stick entries that came with the whole table of one datacenter did not go on to a third one",
    11970: "a datacenter that was restored was not told of keys that it had written behind its backup",
    796: "the removed one of two voters started again and took no part, but the other did not know and needed its vote",
    21019: "the demoted one of two voters had an entry more than the other, which needed its vote as far as it knew",
    42715: "messages overtook each other, and each answer made the leader send its whole window again",
}
"""Lives beyond those that found a defect."""


def live(seeds: list[int], *often: str, once: tuple[str, ...] = ()) -> Lived:
    """No life fails, `often` happens many times in each, and `once` in one of them."""
    total = campaign(run, seeds)
    assert not total.failures, "\n\n".join(total.failures.values())
    counts = total.counts
    assert [what for what in often if counts[what] <= 20 * len(seeds)] == [], "clients get nothing done"
    assert [what for what in once if not counts[what]] == []
    return total


def test_lives_of_a_cluster() -> None:
    total = live(SEEDS, "calls done", once=("flows expired", "revisions watched"))
    assert [what for what, times in total.counts.items() if what.startswith("fault: ") and not times] == []


def test_lives_of_several_datacenters() -> None:
    live(LINKED_SEEDS, "records over links", "keys over links")


def test_lives_with_stick_tables() -> None:
    live(STICK_SEEDS, "stick tables written", once=("stick tables read",))


def test_lives_with_conditional_flow_writes() -> None:
    live(CLAIM_SEEDS, "calls done", once=("conditional writes applied", "conditional writes lost"))


def test_lives_with_leases() -> None:
    live(LEASE_SEEDS, "leases used", once=("leases ended",))


def test_lives_with_addresses_that_move() -> None:
    live(NAME_SEEDS, "calls done", once=("a name leads to another node", "a name has no address yet"))


def test_leader_with_hung_disk_steps_down() -> None:
    live(HUNG_DISK_SEEDS, once=("fault: hung disk", "leaders with a stalled disk"))


@pytest.mark.parametrize("seed", KEPT)
def test_a_life_that_once_failed(seed: int) -> None:
    """`run` raises if a rule is broken."""
    run(seed)


def test_a_seed_is_a_life_in_every_process() -> None:
    """The life must not depend on Python's hashes of strings."""
    program = "from tests.sim.cluster.simulation import run; print([run(seed).hash for seed in (5, 40)])"
    outputs = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            [sys.executable, "-c", program], cwd=ROOT, env=environment, capture_output=True, text=True, check=True
        )
        outputs.add(done.stdout)
    assert len(outputs) == 1
