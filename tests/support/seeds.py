"""The default random seed for tests that do not define their own."""

import os
import secrets
from typing import Final

SEED_VARIABLE: Final = "ROCINANTE_TEST_SEED"
SEED: Final = int(os.environ.get(SEED_VARIABLE) or 1)
"""Fixed by default, so that every run tests the same cases."""


def exploration_seed() -> int:
    """Returns the seed for a run that explores new cases: `ROCINANTE_TEST_SEED` if it is set, else a random one."""
    return SEED if os.environ.get(SEED_VARIABLE) else 1 + secrets.randbelow(2**31 - 1)
