"""`python -m tests.e2e.operator`: runs seeded operator scenarios against real kernels and processes. Requires root.

Runs for 30 minutes by default. The exit status is 1 if a scenario caused a user-visible failure."""

import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tests.e2e.operator import scenario
from tests.sim.runner import RunResult, build_parser, run_from_args

from .balancers import BalancerDeployment
from .gateways import GatewayDeployment
from .routed.deployment import RoutedDeployment

DEPLOYMENTS: Final[Mapping[str, scenario.DeploymentFactory]] = {
    "gateways": GatewayDeployment,
    "balancers": BalancerDeployment,
    "routed": RoutedDeployment,
}


def run_seed(only: str | None, load_per_s: float, seed: int, *, verbose: bool = False) -> RunResult:
    """Runs one scenario on the deployment named by `only`, or on the one that the seed selects if `only` is None."""
    name = only or list(DEPLOYMENTS)[seed % len(DEPLOYMENTS)]
    print(f"{name}, seed {seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="operations-") as directory:
        factory = partial(RoutedDeployment, load_per_s=load_per_s) if load_per_s else DEPLOYMENTS[name]
        scenario.run_scenario(factory, seed, Path(directory), partial(print, flush=True))
    return RunResult(1, counts=Counter({name: 1}))


def main() -> int:
    parser = build_parser("operations", __doc__, processes=1)
    parser.add_argument(
        "--only",
        choices=DEPLOYMENTS,
        metavar="PART",
        help=f"one of {', '.join(DEPLOYMENTS)} (default: alternate between them)",
    )
    parser.add_argument(
        "--load", type=float, default=0.0, metavar="RATE", help="with --only routed, add short connections per second"
    )
    first_seed = time.time_ns() // 1_000_000 % 1_000_000
    parser.set_defaults(seeds=range(first_seed, first_seed + 1_000_000), minutes=30.0)
    options = parser.parse_args()
    if options.load < 0 or (options.load and options.only != "routed"):
        parser.error("--load needs a positive rate and --only routed")
    return run_from_args("operations", partial(run_seed, options.only, options.load), options)


if __name__ == "__main__":
    sys.exit(main())
