"""`python -m tests.sim.conntrack`: lives of gateways; see `tests/sim/runner.py`."""

from __future__ import annotations

import sys

from tests.sim.runner import main

from .scenario import run

if __name__ == "__main__":
    sys.exit(main("conntrack", run))
