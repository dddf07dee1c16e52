"""`make mutations`: puts each bug into the product, and shows who sees it: the golden file or the test that claims
its point, and lives in the simulator, from seed 1 on, until one fails.

Lives of several datacenters, and of what agents serve, are long: they are tried only for bugs that no test sees. Exit
status 1 when a bug is not seen by who must see it, or a life also fails without it.
"""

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
    parser.add_argument("--seeds", type=int, default=100, metavar="N", help="at most, for each bug (default 100)")
    parser.add_argument("--only", default="", metavar="TEXT", help="bugs whose name has it")
    chosen = parser.parse_args()
    bugs = [each for each in BUGS.values() if chosen.only in each.name]
    wrong, green = 0, {Job("", "", (each.seed,), each.lives) for each in bugs if each.seed}
    for bug, sight in zip(bugs, run_jobs([job_for(each, chosen.seeds) for each in bugs]), strict=True):
        is_seen = bool(sight.by_script) if bug.script else sight.seed == bug.seed
        wrong += not is_seen
        life = f"seed {sight.seed}: {sight.by_seed}" if sight.seed else "no life"
        print(
            f"{'ok' if is_seen else 'WRONG':6}{bug.name}: {sight.error or sight.by_script or '-'}; {life}", flush=True
        )
    for job, sight in zip(green, run_jobs(list(green)), strict=True):
        if sight.seed or sight.error:
            wrong += 1
            print(f"WRONG without a bug, seed {job.seeds} of {job.lives}: {sight.by_seed or sight.error}")
    print(f"{len(bugs)} bugs, {wrong} are not seen as they must be")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
