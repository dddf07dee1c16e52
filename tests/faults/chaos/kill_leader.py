"""Repeatedly kills the leader under write load: `python -m tests.faults.chaos.kill_leader [--help]`.

Python clients write distinct keys to three real nodes. Every few seconds, the leader is killed with SIGKILL and
restarted. At the end, every node must have applied each acknowledged write exactly once, and the state digests must
match. The gap of a kill is the longest time without an acknowledged write until the killed node is back."""

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

from rocinante.tools.bench.stats import longest_gap_s
from tests.integration.node.helpers import ConcurrentWriters
from tests.support.cluster import Cluster


def run(directory: Path, *, seconds: float, writers: int, interval_s: float, kills_min: int = 1) -> list[float]:
    """Kills leaders for `seconds`, and at least `kills_min` times, and returns the gap of each kill in seconds.

    Raises AssertionError if a write failed, was lost or was applied twice."""
    kills: list[tuple[float, float]] = []
    with Cluster(directory, nodes=3) as cluster:
        cluster.start()
        cluster.wait_leader()
        start_s = time.monotonic()
        with ConcurrentWriters(cluster, writers, prefix="chaos") as workload:
            while len(kills) < kills_min or time.monotonic() - start_s < seconds:
                time.sleep(interval_s)
                leader, killed_s = cluster.wait_leader(), time.monotonic()
                cluster.kill(leader)
                cluster.wait_leader(other_than=leader)
                cluster.restart(leader)
                kills.append((killed_s, time.monotonic()))
                print(f"kill {len(kills):3}  node{leader}  {len(workload.acknowledged):8,} writes acknowledged")
            workload.wait_more(1)
        workload.check()
    return [longest_gap_s(workload.acknowledged.values(), *kill) for kill in kills]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=120.0, help="duration of the test in seconds (default: 120)")
    parser.add_argument("--writers", type=int, default=8, help="number of concurrent writers (default: 8)")
    parser.add_argument(
        "--every", type=float, default=4.0, help="seconds between a recovery and the next kill (default: 4)"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="rocinante-chaos-") as directory:
        gaps_s = run(Path(directory), seconds=options.seconds, writers=options.writers, interval_s=options.every)
    print(f"gap after a kill: median {statistics.median(gaps_s):.3f} s, longest {max(gaps_s):.3f} s")
    print("every acknowledged write was applied exactly once on all nodes")
    return 0


if __name__ == "__main__":
    sys.exit(main())
