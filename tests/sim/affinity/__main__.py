"""`python -m tests.sim.affinity`: runs affinity scenarios, with the options of `tests/sim/runner.py`."""

import sys
from functools import partial

from tests.sim.affinity.suite import SCENARIOS, report_shares, run
from tests.sim.runner import build_parser, run_from_args

if __name__ == "__main__":
    parser = build_parser("affinity")
    parser.add_argument("--scenario", choices=SCENARIOS, help="default: mixed for even seeds, outage for odd ones")
    args = parser.parse_args()
    sys.exit(run_from_args("affinity", partial(run, scenario=args.scenario), args, report_shares))
