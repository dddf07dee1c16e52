"""Runs selected seeds of the cluster simulator: single clusters, linked datacenters, and each kind of client. Also
checks determinism.

`make simulate` runs hundreds of seeds."""

import os
import subprocess
import sys

import pytest

from tests.sim.cluster.simulation import run
from tests.sim.runner import RunResult, run_seeds
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

SEEDS = [3, 5, 6, 7, 9, 14, 15, 19, 22, 24, 25, 26, 27, 33, 35, 36, 41, 42, 44, 48, 53, 54, 55, 56, 59, 75]
"""Short runs that together inject every kind of fault."""
LINKED_SEEDS = [10, 30]
STICK_SEEDS = [1_007, 1_010]
LEASE_SEEDS = [1_003, 1_013]
CONDITIONAL_WRITE_SEEDS = [1_001, 1_009, 1_011, 1_012, 1_020]
HOST_NAME_SEEDS = [1_206, 1_216, 1_226, 1_276]
HUNG_DISK_SEEDS = [1_108, 1_208, 1_248, 1_328, 1_578, 1_858, 1_898]
BACKUP_SEEDS = [1_004, 1_014, 1_024]
WRONG_CLOCK_SEEDS = [1_002, 1_032, 1_042]
REGRESSION_SEEDS = {
    50: "a lost datacenter did not recover its flows from a replica whose first full sync was interrupted",
    810321: "nodes without data, whose file omitted a new voter, convinced it that it had been removed",
    5040: "stick entries received in a full sync from one datacenter were not relayed to a third one",
    11970: "a restored datacenter did not get back the keys that it had written after its backup",
    796: "the removed one of two voters restarted and did not participate, but the other was unaware of the removal "
    "and needed its vote",
    21019: "the demoted one of two voters had one more entry than the other, which still considered its vote necessary",
    42715: "messages were reordered, and each response made the leader resend its entire window",
    41352: "the commit index went back after a corrupt snapshot was replaced by an older one",
    710_020: "late commands of a broken link stream replaced those of the next one, and a deletion was missed",
    578344203: "a conditional write with a past deadline did not return the live record of another origin",
}
"""Additional seeds that each found a bug, with a description of it."""


def assert_seeds_pass(seeds: list[int], *frequent: str, at_least_once: tuple[str, ...] = ()) -> RunResult:
    """Runs the seeds and asserts that none fails, that each `frequent` event averages more than 20 occurrences per run,
    and that each `at_least_once` event occurs."""
    total = run_seeds(run, seeds)
    assert not total.failures, "\n\n".join(total.failures.values())
    counts = total.counts
    assert [event for event in frequent if counts[event] <= 20 * len(seeds)] == [], (
        "the clients made too little progress"
    )
    assert [event for event in at_least_once if not counts[event]] == []
    return total


def test_single_cluster_survives_every_fault_kind() -> None:
    total = assert_seeds_pass(SEEDS, "calls completed", at_least_once=("flows expired", "revisions watched"))
    assert [event for event, count in total.counts.items() if event.startswith("fault: ") and not count] == []


@pytest.mark.parametrize("seed", [LINKED_SEEDS[0], pytest.param(LINKED_SEEDS[1], marks=pytest.mark.extended)])
def test_linked_datacenters_keep_invariants(seed: int) -> None:
    assert_seeds_pass([seed], "flow records replicated", "key changes replicated")


def test_stick_tables_match_reference_model() -> None:
    assert_seeds_pass(STICK_SEEDS, "stick table writes", at_least_once=("stick table lookup hits",))


def test_conditional_flow_writes_match_reference_model() -> None:
    assert_seeds_pass(
        CONDITIONAL_WRITE_SEEDS,
        "calls completed",
        at_least_once=("conditional writes applied", "conditional writes not applied"),
    )


@pytest.mark.extended
def test_leases_match_reference_model() -> None:
    assert_seeds_pass(LEASE_SEEDS, "lease calls completed", at_least_once=("leases expired",))


@pytest.mark.extended
def test_cluster_survives_changing_addresses() -> None:
    assert_seeds_pass(
        HOST_NAME_SEEDS,
        "calls completed",
        at_least_once=("names resolved to the wrong node", "names that did not resolve"),
    )


def test_leader_with_hung_disk_steps_down() -> None:
    assert_seeds_pass(HUNG_DISK_SEEDS, at_least_once=("fault: hung disk", "leaders with a stalled disk"))


def test_backups_have_all_acknowledged_writes() -> None:
    assert_seeds_pass(BACKUP_SEEDS, at_least_once=("backups verified", "backups requested from a stale node"))


def test_wrong_clock_at_restart_does_not_move_cluster_time() -> None:
    assert_seeds_pass(WRONG_CLOCK_SEEDS, at_least_once=("events of leaders with a wrong clock",))


@pytest.mark.extended
@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_regression_seed_passes(seed: int) -> None:
    """`run` raises an exception if an invariant is violated."""
    run(seed)


@pytest.mark.extended
def test_simulation_is_deterministic_across_processes() -> None:
    """A run must not depend on Python's randomized string hashes."""
    program = "from tests.sim.cluster.simulation import run; print([run(seed).hash for seed in (5, 40)])"
    outputs = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        process = subprocess.run(
            [sys.executable, "-c", program], cwd=ROOT, env=environment, capture_output=True, text=True, check=True
        )
        outputs.add(process.stdout)
    assert len(outputs) == 1
