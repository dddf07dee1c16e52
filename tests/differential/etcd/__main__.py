"""Runs the differential tests against etcd: `python -m tests.differential.etcd --seeds 1-1000`. Exits with status 1 on
an unexpected difference, and 2 on a usage error."""

from __future__ import annotations

import signal
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.differential.etcd.generator import draw
from tests.differential.etcd.servers import UNHURRIED, Servers
from tests.differential.etcd.shrinking import shrink
from tests.sim import runner
from tests.sim.scheduler import SimulationFailure


def run(servers: Servers, seed: int, *, verbose: bool = False) -> runner.Lived:
    """Runs the scenario of one seed and counts the known differences. Raises SimulationFailure on an unknown
    difference."""
    before = Counter(servers.pair.seen)
    if servers.play(draw(seed), verbose=verbose) is not None:
        raise SimulationFailure(explain(servers, seed))
    return runner.Lived(1, counts=Counter(servers.pair.seen) - before)


def explain(servers: Servers, seed: int) -> str:
    """Minimizes the failing scenario of a seed and returns a report with its steps and the mismatch."""
    life = shrink(draw(seed), lambda shorter: servers.play(shorter) is not None)
    found = servers.play(life)
    lines = [f"seed {seed}: reproduced in {len(life)} steps", *(f"  {step}" for step in life)]
    if found is None:
        return "\n".join([*lines, "  (does not reproduce reliably)"])
    return "\n".join([*lines, f"  at {life[found.step]}", f"    ours   {found.ours}", f"    etcd   {found.theirs}"])


def main() -> int:
    parser = runner.parser_for("etcd_alike", __doc__, processes=1)
    parser.add_argument("--etcd", default="etcd", metavar="PROGRAM", help="the etcd executable to compare with")
    chosen = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # exit normally, so that child processes are stopped
    with (
        TemporaryDirectory(prefix="alike-") as directory,
        Servers(Path(directory), chosen.etcd, timers=UNHURRIED) as servers,
    ):
        status = runner.live("etcd_alike", partial(run, servers), chosen)
        if chosen.seed is None:
            differ = servers.without_a_leader(at_once=False)
            print(f"mismatches without a leader or during shutdown: {len(differ)}", *differ.items(), sep="\n  ")
            status = status or int(bool(differ))
    return status


if __name__ == "__main__":
    sys.exit(main())
