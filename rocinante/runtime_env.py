"""The clocks and random number generator used by a node's components. Simulations replace them."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random, SystemRandom
from typing import Final


def _unix_time_ms() -> int:
    return time.time_ns() // 1_000_000


@dataclass(frozen=True, slots=True)
class RuntimeEnv:
    """The injectable sources of time and randomness."""

    monotonic: Callable[[], float] = time.monotonic
    """Returns the monotonic time in seconds."""
    wall_ms: Callable[[], int] = _unix_time_ms
    """Returns the Unix time in milliseconds."""
    rng: Random = field(default_factory=SystemRandom)
    """Defaults to the OS random source, so that two nodes, or two runs of one node, never generate the same
    sequence."""


SYSTEM_ENV: Final = RuntimeEnv()
