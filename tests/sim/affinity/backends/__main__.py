"""`python -m tests.sim.affinity.backends`: runs the backend scenario, with the options of `tests/sim/runner.py`."""

import sys
from functools import partial

from tests.sim.affinity.backends.faults import FAULTS
from tests.sim.affinity.backends.scenario import report_shares, run
from tests.sim.runner import build_parser, run_from_args

if __name__ == "__main__":
    parser = build_parser("affinity.backends")
    parser.add_argument(
        "--fault",
        action="append",
        choices=FAULTS,
        default=[],
        help="inject this fault instead of random ones (repeatable)",
    )
    args = parser.parse_args()
    sys.exit(run_from_args("affinity.backends", partial(run, faults=args.fault), args, report_shares))
