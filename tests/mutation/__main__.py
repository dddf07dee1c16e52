"""Runs the mutation tests (`make mutations`).

Injects each mutant and reports what detects it: the golden file or test that covers the behavior, and the first failing
simulator seed, counting from 1. Multi-datacenter simulations are slow, so they run only for mutants that no
test detects.

Exits with status 1 if a mutant is not detected by its designated check, or if a recorded seed also fails without a
mutant."""

import argparse
import re
import sys

from tests.mutation.jobs import MutationJob, run_jobs
from tests.mutation.mutant import Mutant
from tests.mutation.mutants import MUTANTS
from tests.sim.cluster.simulation import is_linked


def build_job(mutant: Mutant, seeds_max: int) -> MutationJob:
    is_slow = mutant.is_linked or mutant.simulator != "cluster"
    seeds = range(1, seeds_max + 1) if not (mutant.script and is_slow) else ()
    selected_seeds = [seed for seed in seeds if mutant.simulator != "cluster" or is_linked(seed) == mutant.is_linked]
    return MutationJob(mutant.name, mutant.script, selected_seeds, mutant.simulator)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument(
        "--seeds",
        type=int,
        default=100,
        metavar="N",
        help="maximum number of seeds to try for each mutant (default: 100)",
    )
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the mutants whose name matches")
    options = parser.parse_args()
    mutants = [candidate for candidate in MUTANTS.values() if re.search(options.only, candidate.name)]
    failures, baseline_jobs = (
        0,
        {MutationJob("", "", (candidate.seed,), candidate.simulator) for candidate in mutants if candidate.seed},
    )
    for mutant, detection in zip(
        mutants, run_jobs([build_job(candidate, options.seeds) for candidate in mutants]), strict=True
    ):
        is_detected = bool(detection.script_failure) if mutant.script else detection.seed == mutant.seed
        failures += not is_detected
        seed_summary = f"seed {detection.seed}: {detection.seed_failure}" if detection.seed else "no failing seed"
        print(
            f"{'ok' if is_detected else 'FAIL':6}{mutant.name}: {detection.error or detection.script_failure or '-'}; "
            f"{seed_summary}",
            flush=True,
        )
    for job, detection in zip(baseline_jobs, run_jobs(list(baseline_jobs)), strict=True):
        if detection.seed or detection.error:
            failures += 1
            print(
                f"FAIL without a mutant, seed {job.seeds} of {job.simulator}: "
                f"{detection.seed_failure or detection.error}"
            )
    print(f"{len(mutants)} mutants, {failures} failed checks")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
