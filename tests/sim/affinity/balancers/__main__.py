"""`python -m tests.sim.affinity.balancers`: runs the fleet scenario, with the options of `tests/sim/runner.py`."""

import sys

from tests.sim.affinity.balancers.scenario import run
from tests.sim.runner import build_parser, run_from_args

if __name__ == "__main__":
    sys.exit(run_from_args("affinity.balancers", run, build_parser("affinity.balancers").parse_args()))
