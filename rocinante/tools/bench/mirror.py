"""`rocinante bench mirror`: measures in-process mirrors of the flow table and compares their lookups with Redis.

One process measures lookups in its mirror. Many processes, with either a private mirror each or one shared mirror,
record when each write reaches them. The delay is the time from the writer's acknowledgment until the mirror has the
batch, or 0 if the mirror had it first. This is the delay that an application sees if it writes in one process and reads
in another."""

from __future__ import annotations

import time
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Annotated, Any, Final, TypeVar

import numpy as np
import psutil

from rocinante.client import Client, FlowSelection
from rocinante.errors import Unavailable
from rocinante.flows import unpack_key
from rocinante.limits import REQUEST_TIMEOUT_S_MAX
from rocinante.tools.bench import bounds, options
from rocinante.tools.bench.clusters import Redis
from rocinante.tools.bench.flows import FlowCalls, FlowPlan
from rocinante.tools.bench.harness import Bench, Run
from rocinante.tools.bench.options import Option, lasting
from rocinante.tools.bench.payloads import HEADER_BYTES, FlowKind, Pattern
from rocinante.tools.bench.stats import Report, Stretch, fields_of, latency_of
from rocinante.tools.bench.worker_pool import Control, Crew
from rocinante.tools.dev.layout import ADDRESS

T = TypeVar("T")
_FLOWS: Final = FlowSelection(zone=bounds.BENCH_ZONE)
_BATCH: Final = 1_000
"""Number of records per Redis write."""


def look_up(endpoints: tuple[str, ...], table: int, seconds: float, control: Control) -> dict[str, float]:
    """Loads a mirror and times random lookups in it, first without updates and then under write load. Runs as a worker
    job."""
    keys, flows = drawn(table)
    process, found = psutil.Process(), dict[str, float]()

    def us(get: Callable[[Any], object]) -> float:
        return round(1e6 * each_s(get, flows, seconds, make=unpack_key), 3)

    with Client(endpoints, timeout_s=bounds.BENCH_START_TIMEOUT_S) as client:
        # Open a throwaway mirror first to exclude import time from the results.
        client.flows.mirror(FlowSelection(zone=0, port=1)).close()
        before, began_s = process.memory_info().rss, time.monotonic()
        with client.flows.mirror(_FLOWS, bytes_max=1 << 40) as mirror:
            found["load_s"] = round(time.monotonic() - began_s, 3)
            found["flow_bytes"] = round((process.memory_info().rss - before) / max(1, len(mirror)), 1)
            found["get_us"] = us(mirror.get)
            found["backend_us"] = us(lambda flow: mirror.get(flow).backend)  # type: ignore[union-attr]
            columns = ("backend", "backend_port")
            took_s = each_s(lambda some: mirror.get_columns(some, columns), keys, seconds, 1)
            found["columns_per_second"] = round(bounds.BENCH_COLUMN_KEYS / took_s)
            control.ready()
            found["get_while_updated_us"] = us(mirror.get)
        with client.flows.mirror(_FLOWS, bytes_max=1 << 40, shared=True) as mirror:
            found["shared_get_us"] = us(mirror.get)
    return found


def drawn(flows: int) -> tuple[list[bytes], list[bytes]]:
    """Returns random keys from a table of `flows` flows, both as packed batches for columnar lookups and as single
    keys."""
    pattern = Pattern(FlowKind.IPV4, 1)
    rng, width = np.random.default_rng(1), pattern.key_bytes
    keys = [pattern.keys(rng.integers(0, flows, bounds.BENCH_COLUMN_KEYS)) for _ in range(20)]
    return keys, [some[at : at + width] for some in keys for at in range(0, len(some), width)]


def each_s(
    do: Callable[[Any], object],
    what: Sequence[T],
    seconds: float,
    calls: int = bounds.BENCH_TURN_CALLS,
    make: Callable[[T], Any] | None = None,
) -> float:
    """Returns the time per call of `function` in seconds, as the median over many short samples. The median discards
    samples in which another process had the CPU.

    `prepare` builds the arguments just before they are used, as an application that has just read a packet would."""
    stretches: list[float] = []
    at, until_s = 0, time.perf_counter() + seconds
    while not stretches or time.perf_counter() < until_s:
        some: Sequence[Any] = what[at : at + calls]
        if make is not None:
            some = list(map(make, some))
        began_s = time.perf_counter()
        for one in some:
            do(one)
        stretches.append((time.perf_counter() - began_s) / len(some))
        at = (at + len(some)) % len(what)
    return median(stretches)


@dataclass(slots=True)
class Copied:
    """The times at which one mirror advanced, and the log indexes that it reached."""

    seen_s: array[float] = field(default_factory=lambda: array("d"))
    indexes: array[int] = field(default_factory=lambda: array("q"))
    """Log index that the mirror had reached at each time in `seen_s`."""
    cpu_s: float = 0.0


def copy(endpoints: tuple[str, ...], shared: bool, control: Control) -> Copied:
    """Maintains a flow mirror, private or `shared` with other processes, and records when it advances. Runs as a worker
    job until it reaches the log index in the parent's stop message."""
    found = Copied()
    with (
        Client(endpoints, timeout_s=bounds.BENCH_START_TIMEOUT_S) as client,
        client.flows.mirror(_FLOWS, shared=shared, columns_only=not shared) as mirror,
    ):
        control.ready()
        busy_s, index = time.process_time(), mirror.index
        while not control.stopping.is_set() or index < (control.last_word or 0):
            try:
                index = mirror.wait(index + 1, timeout_s=bounds.BENCH_COPY_WAIT_S)
            except Unavailable:
                continue  # no write arrived before the timeout
            found.seen_s.append(time.monotonic())
            found.indexes.append(index)
        found.cpu_s = time.process_time() - busy_s
    return found


def delays_s(written: FlowCalls, copies: Sequence[Copied], stretch: Stretch) -> list[float]:
    """Returns the propagation delay in seconds of each batch acknowledged in `interval`, for each mirror that received
    it."""
    inside = stretch.has(written.ended_s)
    ended_s, indexes = np.array(written.ended_s)[inside], np.array(written.indexes, np.int64)[inside]
    delays: list[float] = []
    for copy in copies:
        first = np.searchsorted(np.array(copy.indexes, np.int64), indexes)
        there = first < len(copy.indexes)
        delays += np.maximum(0.0, np.array(copy.seen_s)[first[there]] - ended_s[there]).tolist()
    return delays


def _copies(bench: Bench, plan: FlowPlan, processes: int, seconds: float, *, shared: bool) -> dict[str, Any]:
    """Measures how quickly writes reach many processes that have a private mirror each or share one."""
    bench.fill(plan.kind, plan.table)
    crew = Crew(f"{'shared ' * shared}mirror process", [partial(copy, bench.members(), shared)] * processes)
    what = f"{processes} mirrors at {plan.rate:,.0f}/s"
    stretch, written, copies = bench.beside(crew, plan, what, seconds, warm_up=1)
    delays = delays_s(written, copies, stretch)
    batches = int(stretch.has(written.ended_s).sum())
    return {
        "processes": processes,
        "table": plan.table,
        "written_per_second": round(batches * plan.batch / stretch.seconds, 1),
        "delay": latency_of(delays),
        "missed": batches * processes - len(delays),
        "cpu_s": round(sum(copy.cpu_s for copy in copies), 3),
        "nodes": stretch.shares(),
    }


def _lookups(bench: Bench, plan: FlowPlan, seconds: float) -> dict[str, float]:
    bench.fill(plan.kind, plan.table)
    load = replace(plan, endpoints=(bench.leader,)).load(2 * seconds)
    job = partial(look_up, bench.endpoints, plan.table, seconds)
    with Crew("lookup process", [job]) as crew, load:
        load.go()
        crew.go()
        found: dict[str, float] = crew.results()[0]
        load.finish(plan.timeout)
    return found


def mirror(
    run: Run,
    flows: Annotated[int, Option("Number of flows in the table.", 1_000, bounds.BENCH_TABLE_MAX)] = 1_000_000,
    processes: Annotated[int, Option("Number of processes that mirror the table.", 1, bounds.BENCH_PROCESSES_MAX)] = 50,
    rate: options.Rate = 50_000,
    batch: options.Batch = 1_000,
    seconds: Annotated[float, lasting("Duration of each measurement.")] = 5.0,
    keep: options.Keep = False,
    own_cluster: options.Own = False,
) -> Report:
    """Measure lookups in a local mirror of the flow table (`client.flows.mirror`).

    Reports the lookup time, the mirror's load time and memory usage, and how quickly a write reaches all processes.
    Redis is measured for comparison if redis-server and its Python client are installed. Exits with status 1 if a
    process misses a write.

    Examples:
        rocinante bench mirror
        rocinante bench mirror --flows 100000 --processes 4 -o json
    """
    timeout = run.timeout_s or REQUEST_TIMEOUT_S_MAX
    plan = FlowPlan(batch=batch, rate=rate, updates=True, table=min(flows, bounds.BENCH_COPIED_FLOWS), timeout=timeout)
    with run.cluster(own=own_cluster, keep=keep) as bench:
        copies, shared = (_copies(bench, plan, processes, seconds, shared=shared) for shared in (False, True))
        lookups = _lookups(bench, replace(plan, table=flows), seconds)
    redis_us = _redis_get_us(run.directory, flows, seconds) if Redis.can_be_measured() else None
    missed = copies["missed"] + shared["missed"]
    figures = {
        "flows": flows,
        **fields_of(plan, "rate", "batch"),
        "copies": copies,
        "shared": shared,
        "lookups": lookups,
        "redis_get_us": redis_us,
    }
    lines = {
        "lookup": f"{lookups['get_us']:.2f} µs",
        "lookup with backend": f"{lookups['backend_us']:.2f} µs",
        f"lookup at {rate:,.0f} updates/s": f"{lookups['get_while_updated_us']:.2f} µs",
        "columnar lookups/s": f"{lookups['columns_per_second']:,.0f}",
        f"load time for {flows:,} flows": f"{lookups['load_s']:.2f} s",
        "memory per flow": f"{lookups['flow_bytes']:.0f} bytes",
        "lookup in a shared mirror": f"{lookups['shared_get_us']:.2f} µs",
        f"write propagation to {processes} processes, shared mirror (p99)": _delay(shared),
        "write propagation, private mirrors (p99)": _delay(copies),
        "Redis GET": "not installed" if redis_us is None else f"{redis_us:.1f} µs",
    }
    return Report.of(figures, lines, failed=f"the mirrors missed {missed} batches" if missed else "")


def _delay(copies: dict[str, Any]) -> str:
    return f"{copies['delay']['p99_ms']:.1f} ms at {copies['written_per_second']:,.0f}/s"


def _redis_get_us(directory: Path, flows: int, seconds: float) -> float:
    """Returns the latency in microseconds of a GET on a Redis server that holds `flows` flows, encoded as a node stores
    them."""
    import redis

    pattern = Pattern(FlowKind.IPV4, _BATCH, deadline_ms=1 << 42, updated_ms=1 << 41)
    with Redis(directory) as server, redis.Redis(ADDRESS, server.port) as client:
        for first in range(0, flows, _BATCH):
            batch = pattern.batch(first, 0)
            starts = range(HEADER_BYTES, len(batch), pattern.record_bytes)
            rows = [batch[at : at + pattern.record_bytes] for at in starts]
            client.mset({row[: pattern.key_bytes]: row[pattern.key_bytes :] for row in rows})
        keys = drawn(flows)[1][: bounds.BENCH_COLUMN_KEYS]
        return round(1e6 * each_s(client.get, keys, seconds), 3)
