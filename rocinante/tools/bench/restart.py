"""`rocinante bench restart` and `bench snapshot`: measure the cost of a large flow table at node startup and during
snapshots.

Restart: the table is preloaded, then a follower is stopped gracefully (or killed) and restarted. The time until
`/readyz` succeeds covers process startup, snapshot loading and log replay. Memory per flow is based on the process's
memory at that point minus that of the same node just after starting with no flows.

Snapshot: the leader takes a snapshot while it receives small batches at a fixed rate. The result is the longest time
without an acknowledgment during the snapshot. An equally long interval before the snapshot is the baseline for the
host's own pauses."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from statistics import median
from typing import Annotated, Any, Final

import numpy as np

from rocinante.errors import Unavailable
from rocinante.tools.bench import bounds, options
from rocinante.tools.bench.clusters import OwnCluster
from rocinante.tools.bench.flows import FlowCalls, FlowPlan
from rocinante.tools.bench.harness import Bench, Run
from rocinante.tools.bench.options import Option
from rocinante.tools.bench.payloads import Encoding, FlowKind
from rocinante.tools.bench.stats import Columns, Report, Stretch, fields_of, latency_of, longest_gap_s

_BEFORE_S: Final = 5.0
"""Duration of the load before each snapshot."""
_AFTER_S: Final = 1.0
"""Duration of the load after each snapshot."""


def restart(
    run: Run,
    flows: options.Flows = 1_000_000,
    rounds: Annotated[int, Option("Number of times to restart a follower.", 1, bounds.BENCH_ROUNDS_MAX)] = 3,
    kill: Annotated[bool, Option("Kill the follower with SIGKILL instead of stopping it gracefully.")] = False,
    kind: options.Kind = FlowKind.IPV4,
) -> Report:
    """Measure the restart of a follower with a preloaded flow table.

    Reports the time until the follower is ready and has caught up, and its memory usage per flow.

    Examples:
        rocinante bench restart
        rocinante bench restart --flows 5000000 --kill
    """
    found = []
    with run.own_nodes() as (bench, own):
        empty = {name: _memory(bench, own, name) for name in own.nodes}
        bench.fill(kind, flows)
        for number in range(rounds):
            run.progress(f"restart {number + 1} of {rounds}", number, rounds)
            found.append(_restarted(bench, own, flows, empty, kill=kill))
    ready_s = [one["ready_s"] for one in found]
    figures = {
        "kind": kind.value,
        "flows": flows,
        "killed": kill,
        "ready_median_s": round(median(ready_s), 3),
        "ready_max_s": round(max(ready_s), 3),
        "memory_bytes_per_flow": round(median(one["memory_bytes_per_flow"] for one in found), 1),
        "rounds": found,
    }
    columns: Columns = {
        "node": "{node}",
        "flows": "{flows:,}",
        "shutdown s": "{stop_s:.2f}",
        "ready after s": "{ready_s:.2f}",
        "caught up after s": "{caught_up_s:.2f}",
        "memory MB": _megabytes("memory_bytes"),
        "bytes/flow": "{memory_bytes_per_flow:.0f}",
    }
    return Report(figures, columns, found, words=("node",))


def _megabytes(name: str) -> Callable[[dict[str, Any]], str]:
    return lambda one: f"{one[name] / 1e6:.0f}"


def _restarted(bench: Bench, own: OwnCluster, flows: int, empty: dict[str, int], *, kill: bool) -> dict[str, Any]:
    """Restarts one follower and returns the timings and memory usage.

    `stop_s` is 0 if the node was killed. `caught_up_s` is the time until it has applied everything that was committed
    when it started."""
    leader = own.wait_leader()
    name = next(name for name in own.nodes if name != leader)
    stop_s = 0.0
    if kill:
        own.kill(name)
    else:
        stop_s = own.stop(name)
    target, began_s = own.applied(leader), time.monotonic()
    own.start(name)
    own.wait_ready(name)
    ready_s = time.monotonic() - began_s
    own.wait_applied(name, target)
    caught_up_s = time.monotonic() - began_s
    there, memory = int(own.status(name)["flows"]), _memory(bench, own, name)
    if there < flows:
        raise Unavailable(f"{name} has only {there} of {flows} flows after its restart")
    return {
        "node": name,
        "flows": there,
        "stop_s": round(stop_s, 4),
        "ready_s": round(ready_s, 4),
        "caught_up_s": round(caught_up_s, 4),
        "memory_bytes": memory,
        "memory_bytes_per_flow": round((memory - empty[name]) / there, 4),
    }


def _memory(bench: Bench, own: OwnCluster, name: str) -> int:
    """Returns the resident memory of the node's process in bytes, as reported by its metrics."""
    figures = bench.nodes.of(name, own.nodes[name].rest_endpoint)
    if figures is None or "memory_bytes" not in figures.values:
        raise Unavailable(f"{name} does not report its memory usage in /metrics")
    return int(figures.values["memory_bytes"])


def snapshot(
    run: Run,
    flows: options.Flows = 1_000_000,
    rounds: Annotated[int, Option("Number of snapshots to take.", 1, bounds.BENCH_ROUNDS_MAX)] = 3,
    rate: Annotated[float, Option("Updates per second during the snapshots.", 1, 1e9)] = 20_000,
    batch: Annotated[int, Option("Number of records per batch. Small batches reveal short stalls.")] = 100,
    kind: options.Kind = FlowKind.IPV4,
    encoding: options.Format = Encoding.PACKED,
) -> Report:
    """Measure write stalls while the leader takes snapshots under light load.

    Reports the longest time without an acknowledged write, both during a snapshot and in an equally long interval
    before it.

    Examples:
        rocinante bench snapshot
        rocinante bench snapshot --flows 5000000 --rounds 1
    """
    plan = FlowPlan(kind=kind, batch=batch, rate=rate, updates=True, table=flows, encoding=encoding)
    found = []
    with run.own_nodes() as (bench, own):
        bench.fill(kind, flows)
        for number in range(rounds):
            run.progress(f"snapshot {number + 1} of {rounds}", number, rounds)
            leader = own.wait_leader()
            load = replace(plan, endpoints=(own.nodes[leader].endpoint,)).load(bounds.BENCH_READY_TIMEOUT_S)
            with load as crew:
                crew.go()
                crew.watch_for(_BEFORE_S)
                began_s = time.monotonic()
                taken = bench.client.admin.snapshot(
                    endpoint=own.nodes[leader].endpoint, timeout_s=bounds.BENCH_READY_TIMEOUT_S
                )
                during = Stretch(began_s, time.monotonic(), [])
                crew.watch_for(_AFTER_S)
                written: FlowCalls = crew.finish(plan.timeout)
            found.append({"node": leader, "flows": flows, "bytes": taken.size_bytes, **_waits(during, written)})
    figures = {
        **fields_of(plan, "kind", "rate", "batch", "encoding"),
        "flows": flows,
        "gap_max_s": max(one["gap_s"] for one in found),
        "gap_before_max_s": max(one["gap_before_s"] for one in found),
        "rounds": found,
    }
    columns: Columns = {
        "node": "{node}",
        "flows": "{flows:,}",
        "MB": _megabytes("bytes"),
        "duration s": "{snapshot_s:.2f}",
        "max gap ms": lambda one: f"{1000 * one['gap_s']:.1f}",
        "max gap before ms": lambda one: f"{1000 * one['gap_before_s']:.1f}",
        "p99 ms": "{during[p99_ms]:.1f}",
        "p99 before ms": "{before[p99_ms]:.1f}",
    }
    return Report(figures, columns, found, words=("node",))


def _waits(during: Stretch, written: FlowCalls) -> dict[str, Any]:
    """Returns the longest acknowledgment gap and the write latency, both during a snapshot and in an equally long
    interval before it."""
    due, ended = np.array(written.due_s), np.array(written.ended_s)
    earlier_s = max(float(due.min()) if len(due) else during.began_s, during.began_s - during.seconds)
    before = Stretch(earlier_s, during.began_s, [])
    return {
        "snapshot_s": round(during.seconds, 4),
        "gap_s": round(longest_gap_s(written.ended_s, during.began_s, during.ended_s), 4),
        "gap_before_s": round(longest_gap_s(written.ended_s, before.began_s, before.ended_s), 4),
        "during": latency_of((ended - due)[during.has(due)]),
        "before": latency_of((ended - due)[before.has(due)]),
    }
