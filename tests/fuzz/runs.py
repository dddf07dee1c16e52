"""Hypothesis settings: a few fixed examples in `make test-all`, and many new ones in `make fuzz`.

`fuzz_settings(200)` gives 200 examples in a long run with factor 1, and half as many in a short run.
ROCINANTE_FUZZ_FACTOR=50 requests fifty times as many, without derandomization. `make fuzz` prints its seed, and `make
fuzz SEED=N` repeats the examples of that run."""

import os
from typing import Final

from hypothesis import HealthCheck, settings

FACTOR: Final = int(os.environ.get("ROCINANTE_FUZZ_FACTOR", "0"))
"""Multiplier for the number of examples; 0 selects the short run."""
SECOND_NODE_ENV_VAR: Final = "ROCINANTE_FUZZ_ALSO"
"""Environment variable that passes the URL of a second node to `rest_checks.py`. An empty value means that there is
none."""
SHORT_RUN_DIVISOR: Final = 2
"""Reduces the number of examples in the short run, which repeats the same ones every time and gains little from
more."""
_SUPPRESSED_CHECKS: Final = [
    HealthCheck.too_slow,
    HealthCheck.data_too_large,
    HealthCheck.filter_too_much,
    HealthCheck.large_base_example,
    HealthCheck.function_scoped_fixture,
]
_SHORT_RUN: Final = settings(
    settings.get_profile("default"),
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=_SUPPRESSED_CHECKS,
    print_blob=True,
)
_LONG_RUN: Final = settings(
    settings.get_profile("default"),
    deadline=None,
    suppress_health_check=_SUPPRESSED_CHECKS,
    print_blob=True,
    derandomize=False,
)


def fuzz_settings(count: int, *, steps: int = 50) -> settings:
    """Returns the Hypothesis settings for one test. `steps` is the length of a stateful run."""
    if FACTOR:
        return settings(_LONG_RUN, max_examples=count * FACTOR, stateful_step_count=2 * steps)
    return settings(_SHORT_RUN, max_examples=-(-count // SHORT_RUN_DIVISOR), stateful_step_count=steps)
