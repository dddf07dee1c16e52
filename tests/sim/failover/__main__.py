"""`python -m tests.sim.failover`: runs failover scenarios. The options are those of `tests/sim/runner.py`."""

import sys

from tests.sim.failover.scenario import run
from tests.sim.runner import main

if __name__ == "__main__":
    sys.exit(main("failover", run))
