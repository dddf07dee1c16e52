"""Checks that memory and disk usage stay bounded: `python -m tests.benchmarks.soak [--help]`, or `make soak`.

Real nodes with the default settings process the log entries of one hour of steady writes (50 per second) as fast as
they can. The load consists of puts to a bounded set of keys, whose old revisions are compacted as an operator would,
and of flow batches that expire. During the first third of the entries, caches fill and the first snapshots and
compactions run. After that, usage must be flat: a node's peak memory and disk usage in the last third may exceed that
in the second third only by a small tolerance. The exit status is 0 if usage is flat and 1 if it has grown."""

import argparse
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from rocinante.client import Client, txn
from rocinante.errors import OutcomeUnknown, ResourceExhausted, Unavailable
from rocinante.flows import FlowRecord, FlowTuple, TcpState
from tests.support.cluster import Cluster
from tests.support.resource_usage import MIB, measure_max_usage
from tests.support.seeds import SEED

ENTRIES: Final = 180_000
"""Number of log entries in one hour at 50 unbatched writes per second."""
KEYS: Final = 1_000
FLOWS: Final = 20_000
FLOWS_PER_BATCH: Final = 100
FLOW_TTL_MS: Final = 5_000
REVISIONS_KEPT: Final = 1_000
KEYS_PER_TRANSACTION: Final = 32
"""LevelDB's read cache grows for about 400,000 puts. Transactions let it fill within the first third."""
REPORTS: Final = 18
STALL_S: Final = 60.0
"""The cluster is considered stuck if it applies no entry for this long."""
TOLERANCES: Final = {"memory": (1.05, 6 * MIB), "disk": (1.15, 8 * MIB)}
_RANDOM: Final = random.Random(SEED)


def put_key(client: Client) -> None:
    client.kv.put(f"soak/{_RANDOM.randrange(KEYS)}", b"x" * 200)


def put_keys(client: Client) -> None:
    numbers = _RANDOM.sample(range(KEYS), KEYS_PER_TRANSACTION)
    client.kv.txn().then(*(txn.put(f"soak/{number}", b"x" * 200) for number in numbers)).commit()


def put_one_key_or_many(client: Client) -> None:
    _RANDOM.choice((put_key, put_key, put_keys))(client)


def put_flows(client: Client) -> None:
    now_ms, first = int(time.time() * 1000), _RANDOM.randrange(FLOWS)
    client.flows.put(_build_flow(number % FLOWS, now_ms) for number in range(first, first + FLOWS_PER_BATCH))
    time.sleep(0.05)


def _build_flow(number: int, now_ms: int) -> FlowRecord:
    source = f"10.{number >> 8}.0.{number & 255}:{1024 + number}"
    original = FlowTuple.from_text("tcp", source, "10.255.0.1:443")
    return FlowRecord(original, TcpState.ESTABLISHED, updated_ms=now_ms, deadline_ms=now_ms + FLOW_TTL_MS)


def compact_history(client: Client) -> None:
    time.sleep(1)
    revision = client.kv.put("soak/compaction", b"").revision
    if revision > 2 * REVISIONS_KEPT:
        client.kv.compact(revision - REVISIONS_KEPT)


def track_peak_usage(cluster: Cluster, entries: int) -> list[tuple[int, ...]]:
    """Returns the peak memory and disk usage of any node during each third of the next `entries` entries.

    Raises `ClusterFailure` if the cluster stops applying entries."""

    def applied_index() -> int:
        return max(int(str(status["applied"])) for status in cluster.statuses().values())

    first, peaks = applied_index(), [(0, 0)] * 3
    reports = 0
    while (applied_count := applied_index() - first) < entries:
        third = 3 * applied_count // entries
        memory, disk = measure_max_usage(cluster)
        if applied_count >= reports * entries / REPORTS:
            reports += 1
            print(f"{applied_count:>9,} entries: memory {memory / MIB:.0f} MiB, disk {disk / MIB:.0f} MiB", flush=True)
        peaks[third] = tuple(map(max, peaks[third], (memory, disk), strict=False))  # type: ignore[assignment]
        cluster.wait_until(lambda before=applied_count: applied_index() - first > before, "the next entry", STALL_S)  # type: ignore[misc]
        time.sleep(1)
    return [*peaks]


def main() -> int:
    parser = argparse.ArgumentParser(prog="soak", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "--entries", type=int, default=ENTRIES, help=f"number of log entries to write (default: {ENTRIES:,})"
    )
    parser.add_argument("--writers", type=int, default=4, help="number of threads that put keys (default: 4)")
    parser.add_argument("--compact-entries", type=int, default=20_000, help="storage.compactEntries (default: 20,000)")
    parser.add_argument("--nodes", type=int, default=3, help="number of nodes (default: 3)")
    parser.add_argument("--pause", type=float, default=0.0, help="seconds between a thread's writes, to save CPU time")
    options = parser.parse_args()
    if options.entries < 3 * options.compact_entries:
        parser.error(
            "--entries must be at least three times --compact-entries, so that each third includes a compaction"
        )
    storage = {"compactEntries": options.compact_entries, "keepEntries": options.compact_entries // 4}
    steps: list[Callable[[Client], None]] = [*[put_one_key_or_many] * options.writers, put_flows, compact_history]
    stop = threading.Event()
    with (
        tempfile.TemporaryDirectory(prefix="soak-") as scratch,
        Cluster(Path(scratch), options.nodes, storage=storage) as cluster,
        ThreadPoolExecutor(len(steps)) as pool,
    ):
        cluster.start()
        cluster.wait_leader()
        with Client(cluster.endpoints()) as client:

            def repeat(step: Callable[[Client], None]) -> None:
                while not stop.wait(options.pause):
                    try:
                        step(client)
                    except ResourceExhausted, Unavailable, OutcomeUnknown:
                        stop.wait(0.1)  # Back off and retry, for example if the cluster is full.

            futures = [pool.submit(repeat, step) for step in steps]
            try:
                peaks = track_peak_usage(cluster, options.entries)
            finally:
                stop.set()
            for future in futures:
                future.result()
        cluster.wait_equal_digests()
    is_flat = True
    for (resource, (factor, slack)), resource_peaks in zip(TOLERANCES.items(), zip(*peaks, strict=True), strict=True):
        has_grown = resource_peaks[2] > resource_peaks[1] * factor + slack
        is_flat &= not has_grown
        formatted = ", ".join(f"{size / MIB:.0f}" for size in resource_peaks)
        print(f"{resource}: peak usage per node in each third: {formatted} MiB: {'GROWN' if has_grown else 'flat'}")
    return 0 if is_flat else 1


if __name__ == "__main__":
    sys.exit(main())
