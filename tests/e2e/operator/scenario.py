"""Runs a random sequence of operator actions and faults, generated from a seed, while clients send traffic."""

import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final, Protocol, Self

from tests.sim.scheduler import SimulationFailure

ACTION_COUNTS: Final = (4, 6, 10)
PAUSES_S: Final = (0.2, 1.0, 3.0, 8.0)


class UserVisibleFailure(SimulationFailure):
    """A user-visible failure. The one-line message names the affected client and what happened."""


class Deployment(Protocol):
    """A system to operate (gateways or load balancers) and its clients. Exiting the context removes everything it
    created."""

    def __enter__(self) -> Self:
        """Starts all components and the client traffic."""

    def __exit__(self, *_: object) -> None: ...

    def perform_action(self) -> str:
        """Performs one operator action or injects one fault, and returns its description. Raises
        `UserVisibleFailure`."""

    def wait(self, seconds: float) -> None:
        """Lets the clients work between two actions. Raises `UserVisibleFailure`."""

    def heal_and_check(self) -> str | None:
        """Repairs all faults, waits for the system to converge, and checks it. May return a summary of what it has
        checked. Raises `UserVisibleFailure`."""

    def collect_logs(self) -> str:
        """Returns the logs to print when a scenario fails."""


DeploymentFactory = Callable[[Random, Path], Deployment]
"""Creates a deployment from a random generator and a directory for logs and data, which is removed after a successful
run."""


def run_scenario(factory: DeploymentFactory, seed: int, directory: Path, log: Callable[[str], None]) -> None:
    """Runs the scenario for `seed`. On failure, prints the logs and re-raises the error, usually
    `UserVisibleFailure`."""
    random = Random(seed)
    with factory(random, directory) as deployment:
        started_s = time.monotonic()
        try:
            for _ in range(random.choice(ACTION_COUNTS)):
                action = deployment.perform_action()
                log(f"{time.monotonic() - started_s:6.1f} s  {action}")
                deployment.wait(random.choice(PAUSES_S))
            summary = deployment.heal_and_check()
            log(f"{time.monotonic() - started_s:6.1f} s  all checks passed{f' ({summary})' if summary else ''}")
        except Exception:
            log(deployment.collect_logs())
            raise
