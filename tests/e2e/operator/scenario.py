"""Runs a random sequence of operator actions and faults, generated from a seed, while clients send traffic."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final, Protocol, Self

from tests.sim.scheduler import SimulationFailure

ACTS: Final = (4, 6, 10)
RESTS_S: Final = (0.2, 1.0, 3.0, 8.0)


class Broken(SimulationFailure):
    """A user-visible failure. The one-line message names the affected client and what happened."""


class Part(Protocol):
    """A system to operate (gateways or load balancers) and its clients. Exiting the context removes everything it
    created."""

    def __enter__(self) -> Self:
        """Starts all components and the client traffic."""

    def __exit__(self, *_: object) -> None: ...

    def act(self) -> str:
        """Performs one operator action or injects one fault, and returns its description. Raises
        `UserVisibleFailure`."""

    def settle(self) -> None:
        """Repairs all faults, waits for the system to converge, and checks it. Raises `UserVisibleFailure`."""

    def logs(self) -> str:
        """Returns the logs to print when a scenario fails."""


Make = Callable[[Random, Path], Part]
"""Creates a deployment from a random generator and a directory for logs and data, which is removed after a successful
run."""


def live(make: Make, seed: int, directory: Path, say: Callable[[str], None]) -> None:
    """Runs the scenario for `seed`. On failure, prints the logs and re-raises the error, usually
    `UserVisibleFailure`."""
    random = Random(seed)
    with make(random, directory) as part:
        began = time.monotonic()
        try:
            for _ in range(random.choice(ACTS)):
                say(f"{time.monotonic() - began:6.1f} s  {part.act()}")
                time.sleep(random.choice(RESTS_S))
            part.settle()
            say(f"{time.monotonic() - began:6.1f} s  all checks passed")
        except Exception:
            say(part.logs())
            raise
