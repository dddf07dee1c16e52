"""Measures what each latency optimization of a node is worth: `python -m tests.benchmarks.optimizations`.

One three-node cluster serves sequential puts while the optimizations are switched off one at a time, in blocks of less
than 0.1 s and in random order. Changes in the host's speed thus affect all of them alike. Each result is the median,
over all rounds, of the latency without the optimization divided by the latency with all of them. The `control` row
switches nothing off, and shows the error of the method."""

from __future__ import annotations

import argparse
import mmap
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import fmean, median, quantiles
from types import SimpleNamespace
from typing import Any, Final

from rocinante.client import Client
from rocinante.net.client import OutgoingCall
from rocinante.raft.replication import ReplicationTracker
from rocinante.server.node.persistence import apply
from rocinante.server.node.persistence.wal_writer import WalWriteHandoff
from tests.support.cluster import Cluster

OPTIMIZATIONS: Final = (
    "quorum-first",
    "direct-frames",
    "native-wal-write",
    "apply-yield",
)
WARM_UP_PUTS: Final = 10
"""Puts at the start of each block that are not measured, because the previous variant still affects them."""


def install_switches(switch_path: str) -> None:
    """Patches a node so that it runs without some `OPTIMIZATIONS`, given as a bit mask in the first byte of the file.
    Called from `sitecustomize`."""
    with Path(switch_path).open("rb") as file:
        switch = mmap.mmap(file.fileno(), 1, access=mmap.ACCESS_READ)

    def replace(optimization: str, owner: object, name: str, replacement: Callable[..., Any]) -> None:
        original, bit = getattr(owner, name), 1 << OPTIMIZATIONS.index(optimization)
        setattr(owner, name, lambda *args: (replacement if switch[0] & bit else original)(*args))

    replace("quorum-first", ReplicationTracker, "_select_deferred_peers", lambda _: ())
    replace("direct-frames", OutgoingCall, "try_send_direct_frame", lambda *_: False)
    replace("native-wal-write", WalWriteHandoff, "claim", lambda _: None)
    apply.os = SimpleNamespace(**vars(os))
    replace("apply-yield", apply.os, "sched_yield", lambda: None)


def time_puts_s(client: Client, count: int) -> list[float]:
    durations_s = []
    for _ in range(WARM_UP_PUTS + count):
        started_s = time.perf_counter()
        client.kv.put("key", b"x" * 100)
        durations_s.append(time.perf_counter() - started_s)
    return durations_s[WARM_UP_PUTS:]


def measure(
    directory: Path, masks: dict[str, int], target: str, rounds: int, puts: int
) -> dict[str, list[list[float]]]:
    """Returns the put latencies of each variant in each round. `masks` has the optimizations that each one lacks."""
    switch_path = directory / "switch"
    switch_path.write_bytes(b"\0")
    (directory / "sitecustomize.py").write_text(
        f"from tests.benchmarks.optimizations import install_switches\ninstall_switches({str(switch_path)!r})\n"
    )
    python_path = os.pathsep.join((str(directory), str(Path(__file__).parents[2])))
    blocks: dict[str, list[list[float]]] = {variant: [] for variant in masks}
    rng = random.Random(0)
    with Cluster(directory / "nodes", environment={"PYTHONPATH": python_path}) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        node = leader if target == "leader" else min(set(cluster.nodes) - {leader})
        with Client([cluster.endpoint(node)], discover=False) as client, switch_path.open("r+b") as switch:
            for _ in range(rounds):
                for variant in rng.sample(list(masks), len(masks)):
                    os.pwrite(switch.fileno(), bytes([masks[variant]]), 0)
                    blocks[variant].append(time_puts_s(client, puts))
    return blocks


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--target", choices=("leader", "follower"), default="leader", help="node that gets the puts")
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--puts", type=int, default=50, help="number of measured puts per block")
    parser.add_argument(
        "variants", nargs="*", default=OPTIMIZATIONS, help="optimizations to switch off; join several with +"
    )
    options = parser.parse_args()
    masks = {"baseline": 0, "control": 0}
    for variant in options.variants:
        if not set(names := variant.split("+")) <= set(OPTIMIZATIONS):
            parser.error(f"unknown optimization in {variant!r}: choose from {', '.join(OPTIMIZATIONS)}")
        masks[variant] = sum(1 << OPTIMIZATIONS.index(name) for name in set(names))
    with tempfile.TemporaryDirectory() as directory:
        blocks = measure(Path(directory), masks, options.target, options.rounds, options.puts)
    baseline = blocks.pop("baseline")
    print(f"put latency with all optimizations (p50): {1000 * median(map(median, baseline)):.2f} ms")
    print(f"{'p50':>6}{'p90':>6}{'mean':>6}  switched off")
    for variant, rounds in blocks.items():
        p50, p90, mean = (
            median(summarize(block) / summarize(base) for block, base in zip(rounds, baseline, strict=True))
            for summarize in (median, lambda block: quantiles(block, n=10)[-1], fmean)
        )
        print(f"{p50:>6.2f}{p90:>6.2f}{mean:>6.2f}  {variant}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
