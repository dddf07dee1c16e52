"""The clocks and random number generator used by a node's components. Simulations replace them."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random, SystemRandom
from typing import Final


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The injectable sources of time and randomness."""
    monotonic: Callable[[], float] = time.monotonic
    """Returns the monotonic time in seconds."""
    wall_ms: Callable[[], int] = _wall_ms
    """Returns the Unix time in milliseconds."""
    chance: Random = field(default_factory=SystemRandom)
    """Defaults to the OS random source, so that two nodes, or two runs of one node, never generate the same
    sequence."""


REAL: Final = Surroundings()
