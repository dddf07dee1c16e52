"""Measures what each latency optimization of a node is worth: `python -m tests.benchmarks.optimizations`.

One three-node cluster serves puts from h2load while the optimizations are switched off one at a time, in blocks of less
than 0.1 s and in random order. Changes in the host's speed thus affect all of them alike. Each result is the median,
over all rounds, of the throughput without the optimization divided by the throughput with all of them. The `control`
row switches nothing off, and shows the error of the method."""

from __future__ import annotations

import argparse
import mmap
import operator
import os
import random
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any, Final

from rocinante.pb.etcd import rpc_pb2
from rocinante.raft.replication import ReplicationTracker
from rocinante.server.node.persistence import apply
from tests.benchmarks.keys import KEY, PUT_METHOD, run_h2load
from tests.support.cluster import Cluster

OPTIMIZATIONS: Final = (
    "quorum-first",
    "apply-yield",
)
LOADS: Final = (("leader", 1, 50), ("follower", 1, 50), ("leader", 10, 300))
"""The node that receives the puts, the number of puts in flight, and the number of puts per block."""


def install_switches(switch_path: str) -> None:
    """Patches a node so that it runs without some `OPTIMIZATIONS`, given as a bit mask in the first byte of the file.
    Called from `sitecustomize`."""
    with Path(switch_path).open("rb") as file:
        switch = mmap.mmap(file.fileno(), 1, access=mmap.ACCESS_READ)

    def replace(optimization: str, owner: object, name: str, replacement: Callable[..., Any]) -> None:
        original, bit = getattr(owner, name), 1 << OPTIMIZATIONS.index(optimization)
        setattr(owner, name, lambda *args: (replacement if switch[0] & bit else original)(*args))

    replace("quorum-first", ReplicationTracker, "_select_deferred_peers", lambda _: ())
    apply.os = SimpleNamespace(**vars(os))
    replace("apply-yield", apply.os, "sched_yield", lambda: None)


def measure(directory: Path, masks: dict[str, int], rounds: int) -> dict[str, list[float]]:
    """Returns the relative throughput of each variant under each of the `LOADS`. `masks` has the optimizations that a
    variant lacks."""
    switch_path = directory / "switch"
    switch_path.write_bytes(b"\0")
    (directory / "sitecustomize.py").write_text(
        f"from tests.benchmarks.optimizations import install_switches\ninstall_switches({str(switch_path)!r})\n"
    )
    python_path = os.pathsep.join((str(directory), str(Path(__file__).parents[2])))
    variants, rng = {"baseline": 0, **masks}, random.Random(0)
    results: dict[str, list[float]] = {variant: [] for variant in masks}
    put = rpc_pb2.PutRequest(key=KEY, value=bytes(100))
    with (
        Cluster(directory / "nodes", environment={"PYTHONPATH": python_path}) as cluster,
        switch_path.open("r+b") as switch,
    ):
        cluster.start()
        leader = cluster.wait_leader()
        for target, in_flight, count in LOADS:
            endpoint = cluster.endpoint(leader if target == "leader" else min(set(cluster.nodes) - {leader}))
            rates: dict[str, list[float]] = {variant: [] for variant in variants}
            for _ in range(rounds):
                for variant in rng.sample(list(variants), len(variants)):
                    os.pwrite(switch.fileno(), bytes([variants[variant]]), 0)
                    rates[variant].append(run_h2load(endpoint, PUT_METHOD, put, count, in_flight)[0].per_second)
            for variant, ratios in results.items():
                ratios.append(median(map(operator.truediv, rates[variant], rates["baseline"])))
    return results


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument(
        "variants", nargs="*", default=OPTIMIZATIONS, help="optimizations to switch off; join several with +"
    )
    options = parser.parse_args()
    masks = {"control": 0}
    for variant in options.variants:
        if not set(names := variant.split("+")) <= set(OPTIMIZATIONS):
            parser.error(f"unknown optimization in {variant!r}: choose from {', '.join(OPTIMIZATIONS)}")
        masks[variant] = sum(1 << OPTIMIZATIONS.index(name) for name in set(names))
    with tempfile.TemporaryDirectory() as directory:
        results = measure(Path(directory), masks, options.rounds)
    print(*(f"{f'{target}, {in_flight}':>12}" for target, in_flight, _ in LOADS), " switched off")
    for variant, ratios in results.items():
        print(*(f"{ratio:>12.2f}" for ratio in ratios), "", variant)
    return 0


if __name__ == "__main__":
    sys.exit(main())
