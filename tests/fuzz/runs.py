"""How much is tried: the same few examples in every `make test`, more and new ones in `make fuzz`.

`@examples(200)` on a test is its number in the long form with a factor of 1; the short form has half of it.
ROCINANTE_FUZZ_FACTOR=50 asks for fifty times as many, not derandomized. `make fuzz` prints its seed, and
`make fuzz SEED=N` repeats that run's examples.
"""

from __future__ import annotations

import os
from typing import Final

from hypothesis import HealthCheck, settings

FACTOR: Final = int(os.environ.get("ROCINANTE_FUZZ_FACTOR", "0"))
"""0: the short form."""
ALSO: Final = "ROCINANTE_FUZZ_ALSO"
"""The variable that names another node to `rest_checks.py`; empty: there is none."""
SHORT: Final = 2
"""The short form tries the same examples each time, so many of them would find what a few find."""
_QUIET: Final = [
    HealthCheck.too_slow,
    HealthCheck.data_too_large,
    HealthCheck.filter_too_much,
    HealthCheck.large_base_example,
    HealthCheck.function_scoped_fixture,
]
_SHORT: Final = settings(
    settings.get_profile("default"),
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=_QUIET,
    print_blob=True,
)
_LONG: Final = settings(
    settings.get_profile("default"), deadline=None, suppress_health_check=_QUIET, print_blob=True, derandomize=False
)


def examples(count: int, *, steps: int = 50) -> settings:
    """The settings of one test; `steps` is the length of a stateful run."""
    if FACTOR:
        return settings(_LONG, max_examples=count * FACTOR, stateful_step_count=2 * steps)
    return settings(_SHORT, max_examples=-(-count // SHORT), stateful_step_count=steps)
