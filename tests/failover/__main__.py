"""`python -m tests.failover`: runs failover scenarios. The options are those of `tests/simulation/lives.py`."""

from __future__ import annotations

import sys

from tests.failover.scenario import run
from tests.simulation.lives import main

if __name__ == "__main__":
    sys.exit(main("failover", run))
