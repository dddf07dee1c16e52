"""Runs one mutation job in a process that has already imported the product, the tests and all libraries.

The last line of its output is the job's `Detection` as JSON."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from importlib import import_module

from tests.mutation import detectors
from tests.mutation.jobs import Job, Sight
from tests.mutation.mutants import BUGS
from tests.mutation.patching import DoesNotApply, put_in

for _name in sorted({each.script.partition("::")[0] for each in BUGS.values() if "::" in each.script}):
    import_module(_name.removesuffix(".py").replace("/", "."))


def look(job: Job) -> Sight:
    """Injects the job's mutant, runs its script, and then runs its seeds until one fails."""
    sight = Sight()
    if job.bug:
        put_in(BUGS[job.bug].patches)
    if job.script:
        sight.by_script = detectors.seen_by_script(job.script)
    for seed in job.seeds:
        if what := detectors.seen_by_seed(seed, job.lives):
            sight.seed, sight.by_seed = seed, what
            break
    return sight


def main() -> None:
    try:
        sight = look(Job(**json.loads(sys.argv[1])))
    except (DoesNotApply, detectors.BrokenPatch) as error:
        sight = Sight(error=str(error))
    print(json.dumps(asdict(sight)), flush=True)
