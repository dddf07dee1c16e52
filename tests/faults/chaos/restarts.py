"""Compares node restarts under round-robin clients with etcd: `python -m tests.faults.chaos.restarts [--help]`.

A Rocinante cluster and an etcd cluster, with three nodes each, run the same writers (`round_robin_writers.py`)
concurrently. The first phase repeatedly kills and restarts the leader. The second gracefully restarts all nodes, one at
a time. For each phase, the script prints the number of lost and failed writes and the longest gap between
acknowledgments. It fails if Rocinante has more lost or failed writes than etcd."""

import argparse
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from rocinante.pb.etcd import rpc_pb2
from rocinante.tools.bench.clusters import BenchmarkCluster
from tests.benchmarks.systems import EtcdCluster, RocinanteCluster
from tests.faults.chaos.round_robin_writers import RoundRobinWriters, WriteOutcomes
from tests.support.rpc import RawRpcClient

PAUSE_S: Final = 2.0
"""Time for which the writers run undisturbed between two restarts."""


@dataclass(slots=True)
class PhaseResult:
    system: str
    acknowledged: int
    lost: int
    failed: Counter[str]
    """Number of occurrences of each error."""
    longest_gap_s: float

    def __str__(self) -> str:
        failed = f"{self.failed.total():5} failed"
        return (
            f"  {self.system:9} {self.acknowledged:7,} acknowledged, {self.lost} of them lost, {failed}, "
            f"longest gap {self.longest_gap_s:.2f} s"
        )


def kill_leaders(system: BenchmarkCluster, times: int) -> None:
    for _ in range(times):
        leader = system.wait_for_leader()
        time.sleep(PAUSE_S)
        system.kill(leader)
        time.sleep(PAUSE_S)
        system.start(leader)
    system.wait_for_leader()


def restart_all(system: BenchmarkCluster, times: int) -> None:
    """Restarts every node `times` times, starting each round with the leader."""
    for _ in range(times):
        leader = system.wait_for_leader()
        for node in range(leader, leader + len(system.endpoints())):
            system.wait_for_leader()
            time.sleep(PAUSE_S)
            system.stop_node(node % len(system.endpoints()))
            system.start(node % len(system.endpoints()))
    system.wait_for_leader()


def count_lost_writes(endpoint: str, outcomes: WriteOutcomes) -> int:
    """Returns the number of acknowledged keys that are missing from the cluster."""
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)
    stored = RawRpcClient().call(endpoint, "/etcdserverpb.KV/Range", request, rpc_pb2.RangeResponse, timeout_s=60).kvs
    return len(outcomes.acknowledged.keys() - {kv.key.decode() for kv in stored})


def run_phase(
    start_writers: Callable[[list[str]], RoundRobinWriters],
    disturb: Callable[[BenchmarkCluster], None],
    system: BenchmarkCluster,
) -> PhaseResult:
    """Runs `disturb` on a system under the writers that `start_writers` creates for its endpoints, and returns the
    results."""
    system.wait_for_leader()
    writers = start_writers(system.endpoints())
    try:
        time.sleep(PAUSE_S)
        disturb(system)
        time.sleep(PAUSE_S)
    finally:
        outcomes = writers.stop()
    return PhaseResult(
        system.name,
        len(outcomes.acknowledged),
        count_lost_writes(system.endpoints()[0], outcomes),
        Counter(outcomes.failed.values()),
        outcomes.longest_gap_s(),
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=5, help="number of leader kills (default: 5)")
    parser.add_argument("--restarts", type=int, default=2, help="number of graceful restarts per node (default: 2)")
    parser.add_argument("--writers", type=int, default=4, help="number of concurrent writers per cluster (default: 4)")
    arguments = parser.parse_args()
    # The kernel kills an etcd process when the thread that started it exits, so the pool must outlive all etcd
    # processes.
    with tempfile.TemporaryDirectory(prefix="rocinante-restarts-") as temp_dir, ThreadPoolExecutor(2) as pool:
        directory = Path(temp_dir)
        is_worse = False
        with RocinanteCluster(directory / "rocinante") as rocinante, EtcdCluster(directory / "etcd") as etcd:
            for name, disturb in (
                (f"{arguments.kills} leaders killed", partial(kill_leaders, times=arguments.kills)),
                (f"each node restarted {arguments.restarts} times", partial(restart_all, times=arguments.restarts)),
            ):
                start_writers = partial(RoundRobinWriters, prefix=name.replace(" ", "-"), count=arguments.writers)
                ours, theirs = pool.map(partial(run_phase, start_writers, disturb), (rocinante, etcd))
                print(name, ours, theirs, sep="\n", flush=True)
                for result in (ours, theirs):
                    for error, count in result.failed.most_common(5):
                        print(f"    {result.system}: {count} × {error}")
                is_worse |= ours.lost > theirs.lost or ours.failed.total() > theirs.failed.total()
    print("WORSE than etcd" if is_worse else "no more lost or failed writes than etcd")
    return int(is_worse)


if __name__ == "__main__":
    sys.exit(main())
