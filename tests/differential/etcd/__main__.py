"""Runs the differential tests against etcd: `python -m tests.differential.etcd --seeds 1-1000`. Exits with status 1 on
an unexpected difference, and 2 on a usage error."""

import signal
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.differential.etcd.generator import generate_scenario
from tests.differential.etcd.servers import RELAXED_TIMERS, Servers
from tests.differential.etcd.shrinking import shrink
from tests.sim import runner
from tests.sim.scheduler import SimulationFailure


def run_seed(servers: Servers, seed: int, *, verbose: bool = False) -> runner.RunResult:
    """Runs the scenario of one seed and counts the known differences. Raises SimulationFailure on an unknown
    difference."""
    before = Counter(servers.pair.difference_counts)
    if servers.run_scenario(generate_scenario(seed), verbose=verbose) is not None:
        raise SimulationFailure(format_failure(servers, seed))
    return runner.RunResult(1, counts=Counter(servers.pair.difference_counts) - before)


def format_failure(servers: Servers, seed: int) -> str:
    """Minimizes the failing scenario of a seed and returns a report with its steps and the mismatch."""
    scenario = shrink(generate_scenario(seed), lambda shorter: servers.run_scenario(shorter) is not None)
    mismatch = servers.run_scenario(scenario)
    lines = [f"seed {seed}: reproduced in {len(scenario)} steps", *(f"  {step}" for step in scenario)]
    if mismatch is None:
        return "\n".join([*lines, "  (does not reproduce reliably)"])
    return "\n".join(
        [*lines, f"  at {scenario[mismatch.step]}", f"    ours   {mismatch.ours}", f"    etcd   {mismatch.theirs}"]
    )


def main() -> int:
    parser = runner.build_parser("etcd_alike", __doc__, processes=1)
    parser.add_argument("--etcd", default="etcd", metavar="PROGRAM", help="the etcd executable to compare with")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # exit normally, so that child processes are stopped
    with (
        TemporaryDirectory(prefix="alike-") as directory,
        Servers(Path(directory), args.etcd, timers=RELAXED_TIMERS) as servers,
    ):
        status = runner.run_from_args("etcd_alike", partial(run_seed, servers), args)
        if args.seed is None:
            mismatches = servers.compare_leaderless_errors(immediate_only=False)
            print(f"mismatches without a leader or during shutdown: {len(mismatches)}", *mismatches.items(), sep="\n  ")
            status = status or int(bool(mismatches))
    return status


if __name__ == "__main__":
    sys.exit(main())
