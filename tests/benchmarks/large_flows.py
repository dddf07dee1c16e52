"""Benchmarks operations on a large flow table: `python -m tests.benchmarks.large_flows expiry|search [--help]`.

|expiry  a million flows expire in the same second on three nodes that receive updates at a fixed rate; measures the
|        time until every node has removed them, and the update latency before and during the expiry
|search  three nodes serve continuous single-flow lookups; measures the duration of a search by address, and whether
|        the search delays the lookups
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np

from rocinante.client import Client, FlowSelection
from rocinante.flows import format_address, packed
from rocinante.tools.bench.clusters import LocalCluster
from rocinante.tools.bench.constants import BENCH_POLL_S, BENCH_ZONE
from rocinante.tools.bench.flows import FlowCallStats, FlowLoadPlan
from rocinante.tools.bench.harness import MeasuredCluster
from rocinante.tools.bench.load import CallStats
from rocinante.tools.bench.lookup import LookupLoadPlan, run_lookups
from rocinante.tools.bench.payloads import HEADER_BYTES, BatchGenerator, FlowKind
from rocinante.tools.bench.stats import MeasuredInterval, describe_host, diff_metrics, longest_gap_s, summarize_latency
from rocinante.tools.bench.worker_pool import WorkerPool, wait_until

BATCH: Final = 10_000
EXPIRY_DELAY_S: Final = 30
"""Time until the first flows expire. All flows must be written by then."""
_INTERNAL_SERVICE_PREFIX: Final = b"\x0a\0\0"
"""Prefix of the services that sort below all clients and so are the first endpoint in a key.

The other services sort above the clients (see tools/bench/synthetic_flows.py)."""


def with_cluster(
    measure: Callable[[MeasuredCluster, LocalCluster, argparse.Namespace], dict[str, float]],
) -> Callable[..., object]:
    def run(options: argparse.Namespace) -> dict[str, float]:
        with (
            tempfile.TemporaryDirectory(prefix="large-flows-") as directory,
            LocalCluster(Path(directory)) as cluster,
            Client(cluster.endpoints(), timeout_s=60, try_timeout_s=30) as client,
        ):
            return measure(MeasuredCluster(client, cluster.endpoints()), cluster, options)

    return run


def put_expiring_flows(client: Client, flows: int, deadline_ms: int) -> None:
    """Writes flows that all expire at `deadline_ms`, in a separate zone."""
    generator = BatchGenerator(
        FlowKind.IPV4, BATCH, zone=BENCH_ZONE + 1, deadline_ms=deadline_ms, updated_ms=deadline_ms
    )
    for first in range(0, flows, BATCH):
        batch = bytearray(generator.build_batch(first, 1))
        rows = np.frombuffer(batch, np.uint8, offset=HEADER_BYTES).reshape(BATCH, generator.record_bytes)
        rows[:, generator.key_bytes :][:, :8] = np.frombuffer(deadline_ms.to_bytes(8, "big"), np.uint8)
        client.flows.put(bytes(packed(bytes(batch))))


def measure_expiry(bench: MeasuredCluster, cluster: LocalCluster, options: argparse.Namespace) -> dict[str, float]:
    deadline_ms = int((time.time() + EXPIRY_DELAY_S) * 1000)
    put_expiring_flows(bench.client, options.flows, deadline_ms)
    plan = FlowLoadPlan((bench.leader_endpoint,), batch=1_000, rate=options.rate, updates=True, table=20_000)
    bench.write_all_records(replace(plan, rate=None, records=plan.table), "the long-lived flows")
    with plan.create_worker_pool(EXPIRY_DELAY_S) as load:
        load.start_jobs()
        load.run_for(deadline_ms / 1000 - time.time())
        due_s, before = time.monotonic(), bench.nodes.scrape_all()
        wait_until(
            lambda: all(int(cluster.status(node)["flows"]) <= plan.table for node in cluster.list_running()),
            "every node has removed the expired flows",
            BENCH_POLL_S,
        )
        expiry_s = time.monotonic() - due_s
        cpu_s = sum(node.values["cpu_s"] for node in diff_metrics(before, bench.nodes.scrape_all()))
        written: FlowCallStats = load.finish(plan.timeout)
    results = {"flows": options.flows, "updates_per_second": options.rate, "gone_after_s": expiry_s}
    for name, started_s, ended_s in (("before", due_s - expiry_s, due_s), ("during", due_s, due_s + expiry_s)):
        due, ended = np.array(written.due_s), np.array(written.ended_s)
        latency = summarize_latency((ended - due)[MeasuredInterval(started_s, ended_s, []).contains(due)])
        results |= {f"p50_{name}_ms": latency["p50_ms"], f"p99_{name}_ms": latency["p99_ms"]}
        results[f"gap_{name}_ms"] = 1000 * longest_gap_s(written.ended_s, started_s, ended_s)
    return results | {"updates_late": written.late, "processor_s_while_expiring": cpu_s}


def client_address(key: bytes) -> str:
    """Returns the client address in a flow key. A client has a few hundred flows, whereas a service may have a
    million."""
    return format_address(key[8:12] if key[4:7] == _INTERNAL_SERVICE_PREFIX else key[4:8])


def measure_search(bench: MeasuredCluster, _cluster: LocalCluster, options: argparse.Namespace) -> dict[str, float]:
    bench.preload_flows(FlowKind.IPV4, options.flows)
    pattern, durations_s, match_count = BatchGenerator(FlowKind.IPV4, 1), [], 0
    plan = LookupLoadPlan(endpoints=(bench.leader_endpoint,), table=options.flows, batch=1, clients=1)
    with WorkerPool("load process", [partial(run_lookups, plan, 0)]) as load:
        load.start_jobs()
        load.run_for(2.0)
        started_s = time.monotonic()
        for number in range(options.searches):
            address = client_address(pattern.pack_keys([number * (options.flows // options.searches)]))
            search_started_s = time.monotonic()
            match_count += len(list(bench.client.flows.list(FlowSelection(address=address), stale=True)))
            durations_s.append(time.monotonic() - search_started_s)
        interval = MeasuredInterval(started_s, time.monotonic(), [])
        calls: CallStats = load.finish(plan.timeout)
    before = calls.completed_in(MeasuredInterval(0.0, started_s, [])).latency
    return {
        "flows": options.flows,
        "found": match_count,
        "search_median_ms": 1000 * median(durations_s),
        "search_max_ms": 1000 * max(durations_s),
        "lookup_p99_before_ms": before["p99_ms"],
        "lookup_p99_during_ms": calls.completed_in(interval).latency["p99_ms"],
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    benchmarks = {"expiry": with_cluster(measure_expiry), "search": with_cluster(measure_search)}
    parser.add_argument("measure", choices=benchmarks)
    parser.add_argument(
        "--flows", type=int, default=1_000_000, help="number of flows in the table (default: 1,000,000)"
    )
    parser.add_argument("--rate", type=float, default=100_000, help="updates per second (`expiry` only)")
    parser.add_argument("--searches", type=int, default=20, help="number of searches (`search` only)")
    options = parser.parse_args()
    print(json.dumps({**describe_host(), "measured": benchmarks[options.measure](options)}, indent=2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
