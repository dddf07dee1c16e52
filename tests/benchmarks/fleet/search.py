"""Finds the highest rate that a system sustains, with few probes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

RATE_MIN: Final = 50
"""In flows per second. A short probe at a lower rate has too few flows for a p99."""
PRECISION: Final = 1.1
"""The search ends when the lowest failed rate is within this factor of the highest sustained one."""
_STEP_MAX: Final = 3.0


def find_highest_rate(is_sustained: Callable[[int], bool], rate: int, step: float = _STEP_MAX) -> int:
    """Moves from `rate` in growing steps until the outcome changes, and then bisects. Returns 0 if no rate passes.

    A rate fails only if it fails twice, because one slow disk sync spoils the p99 of a short probe, and would confine
    the rest of the search to lower rates."""
    sustained = 0
    failed = math.inf
    while failed > max(RATE_MIN, sustained * PRECISION):
        if any(is_sustained(rate) for _ in range(2)):
            sustained = rate
        else:
            failed = rate
        if not sustained:
            rate = max(RATE_MIN, round(rate / step))
        elif failed == math.inf:
            rate = round(rate * step)
        else:
            rate = round(math.sqrt(sustained * failed))
        step = min(step * step, _STEP_MAX)
    return sustained
