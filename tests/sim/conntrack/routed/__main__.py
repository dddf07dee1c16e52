"""Runs the routed simulation: `python -m tests.sim.conntrack.routed`. See `tests/sim/runner.py` for the options."""

from __future__ import annotations

import sys

from tests.sim.runner import main

from .scenario import run

if __name__ == "__main__":
    sys.exit(main("conntrack.routed", run))
