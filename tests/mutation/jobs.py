"""Runs mutation jobs, each in its own process, two at a time."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict, dataclass
from tempfile import TemporaryFile
from threading import Lock
from typing import Final

from tests.support.forkserver import Nursery

PROCESSES: Final = 2
_SHOWN: Final = 2_000


@dataclass(frozen=True, slots=True)
class Job:
    bug: str
    """Name of the mutant, or "" to run the unmodified code."""
    script: str = ""
    seeds: Sequence[int] = ()
    lives: str = "cluster"
    """The simulator that runs the seeds; see `Mutant.simulator`."""


@dataclass(slots=True)
class Sight:
    """The result of a mutation job: the script's failure message, if any, and the first failing seed with its
    message."""

    by_script: str = ""
    by_seed: str = ""
    seed: int = 0
    error: str = ""
    """Set if the mutant could not be injected or the process exited prematurely."""


def run_jobs(jobs: Sequence[Job]) -> Iterator[Sight]:
    """Runs the jobs and yields their results in the same order."""
    forks = Lock()

    def run(job: Job) -> Sight:
        with TemporaryFile("w+b") as output:
            with forks:
                process = nursery.fork([json.dumps(asdict(job))], os.environ, output, module="tests.mutation.worker")
            status = process.wait()
            output.seek(0)
            said = output.read().decode(errors="replace")
        if status:
            return Sight(error=f"the job process exited with status {status}: {said[-_SHOWN:]}")
        return Sight(**json.loads(said.splitlines()[-1]))

    with closing(Nursery(load="tests.mutation.worker")) as nursery, ThreadPoolExecutor(PROCESSES) as pool:
        yield from pool.map(run, jobs)
