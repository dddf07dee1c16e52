"""Runs the mutation tests (`make mutations`).

Injects each mutant and reports what detects it: the golden file or test that covers the behavior, and the first failing
simulator seed, counting from 1. Multi-datacenter and agent simulations are slow, so they run only for mutants that no
test detects.

Exits with status 1 if a mutant is not detected by its designated check, or if a recorded seed also fails without a
mutant."""

from __future__ import annotations

import argparse
import sys

from tests.mutation.jobs import Job, run_jobs
from tests.mutation.mutant import Bug
from tests.mutation.mutants import BUGS
from tests.sim.cluster.simulation import is_linked


def job_for(bug: Bug, seeds_max: int) -> Job:
    is_long = bug.is_linked or bug.lives != "cluster"
    seeds = range(1, seeds_max + 1) if not (bug.script and is_long) else ()
    chosen = [seed for seed in seeds if bug.lives != "cluster" or is_linked(seed) == bug.is_linked]
    return Job(bug.name, bug.script, chosen, bug.lives)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, metavar="N", help="maximum number of seeds to try for each mutant (default: 100)")
    parser.add_argument("--only", default="", metavar="TEXT", help="run only the mutants whose name contains TEXT")
    chosen = parser.parse_args()
    bugs = [each for each in BUGS.values() if chosen.only in each.name]
    wrong, green = 0, {Job("", "", (each.seed,), each.lives) for each in bugs if each.seed}
    for bug, sight in zip(bugs, run_jobs([job_for(each, chosen.seeds) for each in bugs]), strict=True):
        is_seen = bool(sight.by_script) if bug.script else sight.seed == bug.seed
        wrong += not is_seen
        life = f"seed {sight.seed}: {sight.by_seed}" if sight.seed else "no failing seed"
        print(
            f"{'ok' if is_seen else 'FAIL':6}{bug.name}: {sight.error or sight.by_script or '-'}; {life}", flush=True
        )
    for job, sight in zip(green, run_jobs(list(green)), strict=True):
        if sight.seed or sight.error:
            wrong += 1
            print(f"FAIL without a mutant, seed {job.seeds} of {job.lives}: {sight.by_seed or sight.error}")
    print(f"{len(bugs)} mutants, {wrong} failed checks")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
