"""A day of operations: things that operators do, one after the other, while users work. From one integer."""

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
    """A user was harmed. One line names the user and the harm."""


class Part(Protocol):
    """A system to operate: gateways, or load balancers, with users. A context manager that leaves nothing behind."""

    def __enter__(self) -> Self:
        """Starts everything; users begin to work."""

    def __exit__(self, *_: object) -> None: ...

    def act(self) -> str:
        """Carries out one act of an operator, or one fault, and returns its description. Raises Broken."""

    def settle(self) -> None:
        """Heals everything, waits until all is well, and checks. Raises Broken."""

    def logs(self) -> str:
        """The logs of a day that failed."""


Make = Callable[[Random, Path], Part]
"""The directory is for logs and data; it is removed after a day that went well."""


def live(make: Make, seed: int, directory: Path, say: Callable[[str], None]) -> None:
    """Raises Broken, after it has said the logs."""
    random = Random(seed)
    with make(random, directory) as part:
        began = time.monotonic()
        try:
            for _ in range(random.choice(ACTS)):
                say(f"{time.monotonic() - began:6.1f} s  {part.act()}")
                time.sleep(random.choice(RESTS_S))
            part.settle()
            say(f"{time.monotonic() - began:6.1f} s  all is well")
        except Exception:
            say(part.logs())
            raise
