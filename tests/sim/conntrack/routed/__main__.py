"""Runs the routed simulation: `python -m tests.sim.conntrack.routed`. See `tests/sim/runner.py` for the options."""

import sys

from tests.sim.runner import main

from .scenario import run

if __name__ == "__main__":
    sys.exit(main("conntrack.routed", run))
