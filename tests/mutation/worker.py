"""Runs one mutation job in a process that has already imported the product, the tests and all libraries.

The last line of its output is the job's `Detection` as JSON."""

import json
import os
import sys
from dataclasses import asdict
from importlib import import_module

from tests.mutation import detectors
from tests.mutation.jobs import Detection, MutationJob
from tests.mutation.mutants import MUTANTS
from tests.mutation.patching import PatchError, inject_patches

for _name in sorted({mutant.script.partition("::")[0] for mutant in MUTANTS.values() if "::" in mutant.script}):
    import_module(_name.removesuffix(".py").replace("/", "."))


def run_job(job: MutationJob) -> Detection:
    """Injects the job's mutant, runs its script, and then runs its seeds until one fails."""
    detection = Detection()
    if job.mutant:
        inject_patches(MUTANTS[job.mutant].patches)
    if job.script:
        detection.script_failure = detectors.detect_with_script(job.script)
    for seed in job.seeds:
        if failure := detectors.detect_with_seed(seed, job.simulator):
            detection.seed, detection.seed_failure = seed, failure
            break
    return detection


def main() -> None:
    job = MutationJob(**json.loads(sys.argv[1]))
    try:
        detection = run_job(job)
    except (PatchError, detectors.BrokenPatch) as error:
        detection = Detection(error=str(error))
    print(json.dumps(asdict(detection)), flush=True)
    if not detection.error and detectors.find_plain_test(job.script):
        os._exit(0)  # unloading all imported modules would take longer than the test
