"""Selects the default Hypothesis settings of each test module by its directory."""

from pathlib import Path
from typing import Final

from hypothesis import HealthCheck, settings

from tests.support.tools import ROOT

DEFAULT_MAX_EXAMPLES: Final = 100
MAX_EXAMPLES: Final = {
    ROOT / "tests" / directory: count
    for directory, count in {
        "integration/agents/haproxy": 80,
        "integration/agents/ratelimit": 80,
        "integration/rest": 80,
        "unit/agents/conntrack": 80,
        "unit/flows": 30,
        "unit/net": 30,
        "unit/ratelimit": 30,
        "unit/state": 25,
        "unit/sticks": 25,
        "unit/tables": 25,
    }.items()
}


def load_profile(module: Path, *, derandomize: bool) -> None:
    """Loads the profile for a test module. Must precede its import, because `@given` captures the current profile.

    Time limits are disabled, because they fail tests on a busy machine.
    """
    settings.register_profile(
        "tests",
        settings(),
        max_examples=MAX_EXAMPLES.get(module.parent, DEFAULT_MAX_EXAMPLES),
        derandomize=derandomize,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
        print_blob=True,
    )
    settings.load_profile("tests")
