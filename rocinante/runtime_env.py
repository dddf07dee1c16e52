"""Clocks and random numbers for everything that lives in a node. A simulation replaces them."""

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
    monotonic: Callable[[], float] = time.monotonic
    """Seconds."""
    wall_ms: Callable[[], int] = _wall_ms
    """Unix time."""
    chance: Random = field(default_factory=SystemRandom)
    """The operating system's generator: two nodes, or two runs of one node, never draw the same numbers."""


REAL: Final = Surroundings()
