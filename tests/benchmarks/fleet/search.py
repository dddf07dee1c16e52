"""Finds the highest rate that a system sustains, with few probes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from typing import Final

RATE_MIN: Final = 50
"""In flows per second. A short probe at a lower rate has too few flows for a p99."""
PRECISION: Final = 1.1
"""The default ratio between neighboring rates of a search."""
_FIRST_RATE: Final = 16_000
_STEP_RATIO_MAX: Final = 2.0
Probe = Callable[[int], bool]
"""Offers a rate, and returns whether the system sustained it."""


def find_highest_rate(short_probe: Probe, full_probe: Probe, previous: float = 0, precision: float = PRECISION) -> int:
    """Returns the highest rate that passes a full probe, or 0. Short probes find the rate to start from, unless there
    is a `previous` result."""
    search = _RateSearch(precision)
    if previous:  # a probe that fails ends early, so the higher rate is the cheaper one to try first
        level = search.get_level(previous) + 1
    else:
        level = search.run(short_probe, search.get_level(_FIRST_RATE), search.step_max)
    level = search.run(full_probe, max(0, level), 1)
    return search.get_rate(level) if level >= 0 else 0


class _RateSearch:
    """Searches a geometric series of rates, whose *levels* are numbered from 0."""

    def __init__(self, precision: float) -> None:
        self._precision = precision
        self._failures: Counter[int] = Counter()
        self.step_max = max(1, round(math.log(_STEP_RATIO_MAX, precision)))

    def get_level(self, rate: float) -> int:
        return round(math.log(rate / RATE_MIN, self._precision))

    def get_rate(self, level: int) -> int:
        return round(RATE_MIN * self._precision**level)

    def run(self, probe: Probe, level: int, step: int) -> int:
        """Moves in growing steps until the outcome changes, and then bisects. Returns -1 if no level passes.

        The search ends only when the level above its result has failed twice, because one slow disk sync can spoil a
        probe. If the second attempt passes, the search continues upward."""
        passed = -1
        while self._failures[passed + 1] < 2:
            if probe(self.get_rate(level)):
                passed = level
                del self._failures[level]
            else:
                self._failures[level] += 1
            failed = min((other for other in self._failures if other > passed), default=None)
            if failed is None:
                level = passed + step
            elif passed < 0:
                level = max(0, failed - step)
            else:
                level = (passed + failed + 1) // 2
            step = min(step + 1, self.step_max)
        return passed
