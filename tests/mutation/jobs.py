"""Runs jobs, each in a process of its own, two at a time."""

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
    """Its name, or "" for the product as it is."""
    script: str = ""
    seeds: Sequence[int] = ()
    lives: str = "cluster"
    """As `Bug.lives`."""


@dataclass(slots=True)
class Sight:
    """The script's message if it failed, and the first seed whose life failed."""

    by_script: str = ""
    by_seed: str = ""
    seed: int = 0
    error: str = ""
    """The bug could not be put in, or the process ended before its time."""


def run_jobs(jobs: Sequence[Job]) -> Iterator[Sight]:
    """The sights, in the order of the jobs."""
    forks = Lock()

    def run(job: Job) -> Sight:
        with TemporaryFile("w+b") as output:
            with forks:
                process = nursery.fork([json.dumps(asdict(job))], os.environ, output, module="tests.mutation.worker")
            status = process.wait()
            output.seek(0)
            said = output.read().decode(errors="replace")
        if status:
            return Sight(error=f"the job's process ended with {status}: {said[-_SHOWN:]}")
        return Sight(**json.loads(said.splitlines()[-1]))

    with closing(Nursery(load="tests.mutation.worker")) as nursery, ThreadPoolExecutor(PROCESSES) as pool:
        yield from pool.map(run, jobs)
