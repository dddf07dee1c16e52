"""`python -m tests.sim.affinity`: runs affinity scenarios. The options are those of `tests/sim/runner.py`."""

from __future__ import annotations

import sys

from tests.sim.affinity.scenario import run
from tests.sim.runner import main

if __name__ == "__main__":
    sys.exit(main("affinity", run))
