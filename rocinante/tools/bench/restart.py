"""`rocinante bench restart` and `bench snapshot`: measure the cost of a large flow table at node startup and during
snapshots.

Restart: the table is preloaded, then a follower is stopped gracefully (or killed) and restarted. The time until
`/readyz` succeeds covers process startup, snapshot loading and log replay. Memory per flow is based on the process's
memory at that point minus that of the same node just after starting with no flows.

Snapshot: the leader takes a snapshot while it receives small batches at a fixed rate. The result is the longest time
without an acknowledgment during the snapshot. An equally long interval before the snapshot is the baseline for the
host's own pauses."""

import time
from collections.abc import Callable
from dataclasses import replace
from statistics import median
from typing import Annotated, Any, Final

import numpy as np

from rocinante.errors import Unavailable
from rocinante.tools.bench import constants, options
from rocinante.tools.bench.clusters import LocalCluster
from rocinante.tools.bench.flows import FlowCallStats, FlowLoadPlan
from rocinante.tools.bench.harness import BenchContext, MeasuredCluster
from rocinante.tools.bench.options import BenchOption
from rocinante.tools.bench.payloads import BatchEncoding, FlowKind
from rocinante.tools.bench.stats import (
    BenchReport,
    Columns,
    MeasuredInterval,
    longest_gap_s,
    select_fields,
    summarize_latency,
)
from rocinante.tools.dev.layout import NodeLayout

_LOAD_BEFORE_S: Final = 5.0
"""Duration of the load before each snapshot."""
_LOAD_AFTER_S: Final = 1.0
"""Duration of the load after each snapshot."""


def restart(
    run: BenchContext,
    flows: options.FlowsOption = 1_000_000,
    rounds: Annotated[int, BenchOption("Number of times to restart a follower.", 1, constants.BENCH_ROUNDS_MAX)] = 3,
    kill: Annotated[bool, BenchOption("Kill the follower with SIGKILL instead of stopping it gracefully.")] = False,
    kind: options.KindOption = FlowKind.IPV4,
) -> BenchReport:
    """Measure the restart of a follower with a preloaded flow table.

    Reports the time until the follower is ready and has caught up, and its memory usage per flow.

    Examples:
        rocinante bench restart
        rocinante bench restart --flows 5000000 --kill
    """
    round_results = []
    with run.start_local_cluster() as (bench, cluster):
        baseline_bytes = [_read_memory_bytes(bench, node) for node in cluster.nodes]
        bench.preload_flows(kind, flows)
        for number in range(rounds):
            run.progress(f"restart {number + 1} of {rounds}", number, rounds)
            round_results.append(_restart_follower(bench, cluster, flows, baseline_bytes, kill=kill))
    ready_s = [row["ready_s"] for row in round_results]
    results = {
        "kind": kind.value,
        "flows": flows,
        "killed": kill,
        "ready_median_s": round(median(ready_s), 3),
        "ready_max_s": round(max(ready_s), 3),
        "memory_bytes_per_flow": round(median(row["memory_bytes_per_flow"] for row in round_results), 1),
        "rounds": round_results,
    }
    columns: Columns = {
        "node": "{node}",
        "flows": "{flows:,}",
        "shutdown s": "{stop_s:.2f}",
        "ready after s": "{ready_s:.2f}",
        "caught up after s": "{caught_up_s:.2f}",
        "memory MB": _make_megabytes_formatter("memory_bytes"),
        "bytes/flow": "{memory_bytes_per_flow:.0f}",
    }
    return BenchReport(results, columns, round_results, text_columns=("node",))


def _make_megabytes_formatter(name: str) -> Callable[[dict[str, Any]], str]:
    return lambda row: f"{row[name] / 1e6:.0f}"


def _restart_follower(
    bench: MeasuredCluster, cluster: LocalCluster, flows: int, baseline_bytes: list[int], *, kill: bool
) -> dict[str, Any]:
    """Restarts one follower and returns the timings and memory usage.

    `stop_s` is 0 if the node was killed. `caught_up_s` is the time until it has applied everything that was committed
    when it started."""
    leader = cluster.wait_for_leader()
    node = next(node for node in cluster.list_running() if node != leader)
    name = cluster.nodes[node].name
    stop_s = 0.0
    if kill:
        cluster.kill(node)
    else:
        stop_s = cluster.stop_node(node)
    target_index, started_s = cluster.applied_index(leader), time.monotonic()
    cluster.start(node)
    cluster.wait_ready(node)
    ready_s = time.monotonic() - started_s
    cluster.wait_for_applied_index(node, target_index)
    caught_up_s = time.monotonic() - started_s
    flow_count, memory = int(cluster.status(node)["flows"]), _read_memory_bytes(bench, cluster.nodes[node])
    if flow_count < flows:
        raise Unavailable(f"{name} has only {flow_count} of {flows} flows after its restart")
    return {
        "node": name,
        "flows": flow_count,
        "stop_s": round(stop_s, 4),
        "ready_s": round(ready_s, 4),
        "caught_up_s": round(caught_up_s, 4),
        "memory_bytes": memory,
        "memory_bytes_per_flow": round((memory - baseline_bytes[node]) / flow_count, 4),
    }


def _read_memory_bytes(bench: MeasuredCluster, node: NodeLayout) -> int:
    """Returns the resident memory of the node's process in bytes, as reported by its metrics."""
    metrics = bench.nodes.scrape_node(node.name, node.rest_endpoint)
    if metrics is None or "memory_bytes" not in metrics.values:
        raise Unavailable(f"{node.name} does not report its memory usage in /metrics")
    return int(metrics.values["memory_bytes"])


def snapshot(
    run: BenchContext,
    flows: options.FlowsOption = 1_000_000,
    rounds: Annotated[int, BenchOption("Number of snapshots to take.", 1, constants.BENCH_ROUNDS_MAX)] = 3,
    rate: Annotated[float, BenchOption("Updates per second during the snapshots.", 1, 1e9)] = 20_000,
    batch: Annotated[int, BenchOption("Number of records per batch. Small batches reveal short stalls.")] = 100,
    kind: options.KindOption = FlowKind.IPV4,
    encoding: options.EncodingOption = BatchEncoding.PACKED,
) -> BenchReport:
    """Measure write stalls while the leader takes snapshots under light load.

    Reports the longest time without an acknowledged write, both during a snapshot and in an equally long interval
    before it.

    Examples:
        rocinante bench snapshot
        rocinante bench snapshot --flows 5000000 --rounds 1
    """
    plan = FlowLoadPlan(kind=kind, batch=batch, rate=rate, updates=True, table=flows, encoding=encoding)
    round_results = []
    with run.start_local_cluster() as (bench, cluster):
        bench.preload_flows(kind, flows)
        for number in range(rounds):
            run.progress(f"snapshot {number + 1} of {rounds}", number, rounds)
            leader = cluster.nodes[cluster.wait_for_leader()]
            load = replace(plan, endpoints=(leader.endpoint,)).create_worker_pool(constants.BENCH_READY_TIMEOUT_S)
            with load as pool:
                pool.start_jobs()
                pool.run_for(_LOAD_BEFORE_S)
                started_s = time.monotonic()
                snapshot_info = bench.client.admin.snapshot(
                    endpoint=leader.endpoint, timeout_s=constants.BENCH_READY_TIMEOUT_S
                )
                during = MeasuredInterval(started_s, time.monotonic(), [])
                pool.run_for(_LOAD_AFTER_S)
                written: FlowCallStats = pool.finish(plan.timeout)
            round_results.append(
                {
                    "node": leader.name,
                    "flows": flows,
                    "bytes": snapshot_info.size_bytes,
                    **_summarize_stalls(during, written),
                }
            )
    results = {
        **select_fields(plan, "kind", "rate", "batch", "encoding"),
        "flows": flows,
        "gap_max_s": max(row["gap_s"] for row in round_results),
        "gap_before_max_s": max(row["gap_before_s"] for row in round_results),
        "rounds": round_results,
    }
    columns: Columns = {
        "node": "{node}",
        "flows": "{flows:,}",
        "MB": _make_megabytes_formatter("bytes"),
        "duration s": "{snapshot_s:.2f}",
        "max gap ms": lambda row: f"{1000 * row['gap_s']:.1f}",
        "max gap before ms": lambda row: f"{1000 * row['gap_before_s']:.1f}",
        "p99 ms": "{during[p99_ms]:.1f}",
        "p99 before ms": "{before[p99_ms]:.1f}",
    }
    return BenchReport(results, columns, round_results, text_columns=("node",))


def _summarize_stalls(during: MeasuredInterval, written: FlowCallStats) -> dict[str, Any]:
    """Returns the longest acknowledgment gap and the write latency, both during a snapshot and in an equally long
    interval before it."""
    due, ended = np.array(written.due_s), np.array(written.ended_s)
    baseline_start_s = max(float(due.min()) if len(due) else during.started_s, during.started_s - during.seconds)
    before = MeasuredInterval(baseline_start_s, during.started_s, [])
    return {
        "snapshot_s": round(during.seconds, 4),
        "gap_s": round(longest_gap_s(written.ended_s, during.started_s, during.ended_s), 4),
        "gap_before_s": round(longest_gap_s(written.ended_s, before.started_s, before.ended_s), 4),
        "during": summarize_latency((ended - due)[during.contains(due)]),
        "before": summarize_latency((ended - due)[before.contains(due)]),
    }
