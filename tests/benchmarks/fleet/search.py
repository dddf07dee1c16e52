"""Finds the highest rate that a system sustains, on a host that sometimes stalls.

A stall can make a probe fail at any rate, so a bisection would discard the correct half. This search is a staircase
instead: it raises the rate after a pass and lowers it after a failure, and no failure excludes a rate. The result is
the second highest rate that passed, so one lucky probe does not decide it either."""

import math
from collections.abc import Callable
from typing import Final

RATE_MIN: Final = 50
"""In flows per second. A short probe at a lower rate has too few flows for a p99."""
PRECISION: Final = 1.1
"""The default ratio between neighboring rates of a search."""
PROBES_MIN: Final = 10
PROBES_MAX: Final = 30
_FIRST_RATE: Final = 8_000
_STEP_RATIO_MAX: Final = 2.0
_FAILURES: Final = 3
"""A search ends once the rate above its result has failed this often, each time directly after a pass. One long stall
therefore counts only once."""


def find_highest_rate(
    probe: Callable[[int], bool], previous: float = 0, precision: float = PRECISION, probes_max: int = PROBES_MAX
) -> int:
    """Returns the highest rate that two probes have reached, or 0. `probe` offers a rate, and returns whether the
    system sustained it. The rates are a geometric series, whose *levels* are numbered from 0."""
    step_max = max(1, round(math.log(_STEP_RATIO_MAX, precision)))
    level = max(0, round(math.log((previous or _FIRST_RATE) / RATE_MIN, precision)))
    step = 1 if previous else step_max
    passes, failures = [-1, -1], []
    outcomes: list[bool] = []
    while len(outcomes) < probes_max:
        has_passed = probe(round(RATE_MIN * precision**level))
        if has_passed:
            passes.append(level)
        elif outcomes[-1:] == [True]:
            failures.append(level)
        outcomes.append(has_passed)
        result = sorted(passes)[-2]
        if len(outcomes) >= PROBES_MIN and failures.count(result + 1) >= _FAILURES:
            break
        if outcomes[-2:] == [not has_passed, has_passed]:
            step = max(1, step // 2)
        elif outcomes[-3:] == [has_passed] * 3:
            step = min(step_max, 2 * step)
        level = max(0, level + (step if has_passed else -step))
    return round(RATE_MIN * precision**result) if result >= 0 else 0
