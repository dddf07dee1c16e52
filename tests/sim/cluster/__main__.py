"""`python -m tests.sim.cluster`: runs cluster simulations. The options are those of `tests/sim/runner.py`."""

import sys

from tests.sim.cluster.simulation import run
from tests.sim.runner import main

if __name__ == "__main__":
    sys.exit(main("cluster", run))
