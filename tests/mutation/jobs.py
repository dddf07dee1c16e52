"""Runs mutation jobs, each in its own process, two at a time."""

import json
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict, dataclass
from tempfile import TemporaryFile
from threading import Lock
from typing import Final

from tests.support.forkserver import ForkServer

PROCESSES: Final = 2
_OUTPUT_TAIL_CHARS: Final = 2_000


@dataclass(frozen=True, slots=True)
class MutationJob:
    mutant: str
    """Name of the mutant, or "" to run the unmodified code."""
    script: str = ""
    seeds: Sequence[int] = ()
    simulator: str = "cluster"
    """The simulator that runs the seeds; see `Mutant.simulator`."""


@dataclass(slots=True)
class Detection:
    """The result of a mutation job: the script's failure message, if any, and the first failing seed with its
    message."""

    script_failure: str = ""
    seed_failure: str = ""
    seed: int = 0
    error: str = ""
    """Set if the mutant could not be injected or the process exited prematurely."""


def run_jobs(jobs: Sequence[MutationJob]) -> Iterator[Detection]:
    """Runs the jobs and yields their results in the same order."""
    fork_lock = Lock()

    def run(job: MutationJob) -> Detection:
        with TemporaryFile("w+b") as output:
            with fork_lock:
                process = nursery.fork([json.dumps(asdict(job))], os.environ, output, module="tests.mutation.worker")
            status = process.wait()
            output.seek(0)
            text = output.read().decode(errors="replace")
        if status:
            return Detection(error=f"the job process exited with status {status}: {text[-_OUTPUT_TAIL_CHARS:]}")
        return Detection(**json.loads(text.splitlines()[-1]))

    with closing(ForkServer(preload="tests.mutation.worker")) as nursery, ThreadPoolExecutor(PROCESSES) as pool:
        yield from pool.map(run, jobs)
