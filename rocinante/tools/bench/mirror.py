"""`rocinante bench mirror`: measures in-process mirrors of the flow table and compares their lookups with Redis.

One process measures lookups in its mirror. Many processes, with either a private mirror each or one shared mirror,
record when each write reaches them. The delay is the time from the writer's acknowledgment until the mirror has the
batch, or 0 if the mirror had it first. This is the delay that an application sees if it writes in one process and reads
in another."""

import time
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Annotated, Any, Final

import numpy as np
import psutil
lazy import redis

from rocinante.client import Client, FlowSelection
from rocinante.errors import Unavailable
from rocinante.flows import unpack_key
from rocinante.limits import REQUEST_TIMEOUT_S_MAX
from rocinante.tools.bench import constants, options
from rocinante.tools.bench.clusters import RedisServer, allocate_port
from rocinante.tools.bench.flows import FlowCallStats, FlowLoadPlan
from rocinante.tools.bench.harness import BenchContext, MeasuredCluster
from rocinante.tools.bench.options import BenchOption, duration_option
from rocinante.tools.bench.payloads import HEADER_BYTES, BatchGenerator, FlowKind
from rocinante.tools.bench.stats import BenchReport, MeasuredInterval, select_fields, summarize_latency
from rocinante.tools.bench.worker_pool import WorkerJobControl, WorkerPool
from rocinante.tools.dev.layout import ADDRESS

_BENCH_FLOWS: Final = FlowSelection(zone=constants.BENCH_ZONE)
_REDIS_BATCH: Final = 1_000
"""Number of records per Redis write."""


def time_lookups(endpoints: tuple[str, ...], table: int, seconds: float, control: WorkerJobControl) -> dict[str, float]:
    """Loads a mirror and times random lookups in it, first without updates and then under write load. Runs as a worker
    job."""
    keys, flows = random_keys(table)
    process, results = psutil.Process(), dict[str, float]()

    def time_call_us(get: Callable[[Any], object]) -> float:
        return round(1e6 * time_per_call_s(get, flows, seconds, prepare=unpack_key), 3)

    with Client(endpoints, timeout_s=constants.BENCH_START_TIMEOUT_S) as client:
        # Open a throwaway mirror first to exclude import time from the results.
        client.flows.mirror(FlowSelection(zone=0, port=1)).close()
        rss_before, started_s = process.memory_info().rss, time.monotonic()
        with client.flows.mirror(_BENCH_FLOWS, bytes_max=1 << 40) as mirror:
            results["load_s"] = round(time.monotonic() - started_s, 3)
            results["flow_bytes"] = round((process.memory_info().rss - rss_before) / max(1, len(mirror)), 1)
            results["get_us"] = time_call_us(mirror.get)
            results["backend_us"] = time_call_us(lambda flow: mirror.get(flow).backend)  # type: ignore[union-attr]
            columns = ("backend", "backend_port")
            call_s = time_per_call_s(lambda chunk: mirror.get_columns(chunk, columns), keys, seconds, 1)
            results["columns_per_second"] = round(constants.BENCH_COLUMN_KEYS / call_s)
            control.wait_for_start()
            results["get_while_updated_us"] = time_call_us(mirror.get)
        with client.flows.mirror(_BENCH_FLOWS, bytes_max=1 << 40, shared=True) as mirror:
            results["shared_get_us"] = time_call_us(mirror.get)
    return results


def random_keys(flows: int) -> tuple[list[bytes], list[bytes]]:
    """Returns random keys from a table of `flows` flows, both as packed batches for columnar lookups and as single
    keys."""
    generator = BatchGenerator(FlowKind.IPV4, 1)
    rng, width = np.random.default_rng(1), generator.key_bytes
    keys = [generator.pack_keys(rng.integers(0, flows, constants.BENCH_COLUMN_KEYS)) for _ in range(20)]
    return keys, [chunk[offset : offset + width] for chunk in keys for offset in range(0, len(chunk), width)]


def time_per_call_s[T](
    function: Callable[[Any], object],
    arguments: Sequence[T],
    seconds: float,
    calls: int = constants.BENCH_CALLS_PER_SAMPLE,
    prepare: Callable[[T], Any] | None = None,
) -> float:
    """Returns the time per call of `function` in seconds, as the median over many short samples. The median discards
    samples in which another process had the CPU.

    `prepare` builds the arguments just before they are used, as an application that has just read a packet would."""
    samples: list[float] = []
    offset, deadline_s = 0, time.perf_counter() + seconds
    while not samples or time.perf_counter() < deadline_s:
        chunk: Sequence[Any] = arguments[offset : offset + calls]
        if prepare is not None:
            chunk = list(map(prepare, chunk))
        started_s = time.perf_counter()
        for argument in chunk:
            function(argument)
        samples.append((time.perf_counter() - started_s) / len(chunk))
        offset = (offset + len(chunk)) % len(arguments)
    return median(samples)


@dataclass(slots=True)
class MirrorTimeline:
    """The times at which one in-process replica of the flow table (a mirror) applied updates, and the log index that it
    reached each time."""

    seen_s: array[float] = field(default_factory=lambda: array("d"))
    indexes: array[int] = field(default_factory=lambda: array("q"))
    """Log index that the mirror had reached at each time in `seen_s`."""
    cpu_s: float = 0.0


def run_mirror(endpoints: tuple[str, ...], shared: bool, control: WorkerJobControl) -> MirrorTimeline:
    """Maintains a flow mirror, private or `shared` with other processes, and records when it advances. Runs as a worker
    job until it reaches the log index in the parent's stop message."""
    timeline = MirrorTimeline()
    with (
        Client(endpoints, timeout_s=constants.BENCH_START_TIMEOUT_S) as client,
        client.flows.mirror(_BENCH_FLOWS, shared=shared, columns_only=not shared) as mirror,
    ):
        control.wait_for_start()
        cpu_start_s, index = time.process_time(), mirror.index
        while not control.stopping.is_set() or index < (control.stop_value or 0):
            try:
                index = mirror.wait(index + 1, timeout_s=constants.BENCH_MIRROR_WAIT_S)
            except Unavailable:
                continue  # no write arrived before the timeout
            timeline.seen_s.append(time.monotonic())
            timeline.indexes.append(index)
        timeline.cpu_s = time.process_time() - cpu_start_s
    return timeline


def propagation_delays_s(
    written: FlowCallStats, timelines: Sequence[MirrorTimeline], interval: MeasuredInterval
) -> list[float]:
    """Returns the propagation delay in seconds of each batch acknowledged in `interval`, for each mirror that received
    it."""
    in_interval = interval.contains(written.ended_s)
    ended_s, indexes = np.array(written.ended_s)[in_interval], np.array(written.indexes, np.int64)[in_interval]
    delays: list[float] = []
    for timeline in timelines:
        first = np.searchsorted(np.array(timeline.indexes, np.int64), indexes)
        received = first < len(timeline.indexes)
        delays += np.maximum(0.0, np.array(timeline.seen_s)[first[received]] - ended_s[received]).tolist()
    return delays


def _measure_propagation(
    bench: MeasuredCluster, plan: FlowLoadPlan, processes: int, seconds: float, *, shared: bool
) -> dict[str, Any]:
    """Measures how quickly flow writes reach many processes that each keep a local replica of the flow table (a mirror)
    or share one."""
    bench.preload_flows(plan.kind, plan.table)
    pool = WorkerPool(
        f"{'shared ' * shared}mirror process", [partial(run_mirror, bench.member_endpoints(), shared)] * processes
    )
    activity = f"{processes} mirrors at {plan.rate:,.0f}/s"
    interval, written, timelines = bench.run_with_readers(pool, plan, activity, seconds, warm_up=1)
    delays = propagation_delays_s(written, timelines, interval)
    batches = int(interval.contains(written.ended_s).sum())
    return {
        "processes": processes,
        "table": plan.table,
        "written_per_second": round(batches * plan.batch / interval.seconds, 1),
        "delay": summarize_latency(delays),
        "missed": batches * processes - len(delays),
        "cpu_s": round(sum(timeline.cpu_s for timeline in timelines), 3),
        "nodes": interval.cpu_shares(),
    }


def _measure_lookups(bench: MeasuredCluster, plan: FlowLoadPlan, seconds: float) -> dict[str, float]:
    bench.preload_flows(plan.kind, plan.table)
    load = replace(plan, endpoints=(bench.leader_endpoint,)).create_worker_pool(2 * seconds)
    job = partial(time_lookups, bench.endpoints, plan.table, seconds)
    with WorkerPool("lookup process", [job]) as pool, load:
        load.start_jobs()
        pool.start_jobs()
        results: dict[str, float] = pool.results()[0]
        load.finish(plan.timeout)
    return results


def mirror(
    run: BenchContext,
    flows: Annotated[int, BenchOption("Number of flows in the table.", 1_000, constants.BENCH_TABLE_MAX)] = 1_000_000,
    processes: Annotated[
        int, BenchOption("Number of processes that mirror the table.", 1, constants.BENCH_PROCESSES_MAX)
    ] = 50,
    rate: options.RateOption = 50_000,
    batch: options.BatchOption = 1_000,
    seconds: Annotated[float, duration_option("Duration of each measurement.")] = 5.0,
    keep: options.KeepOption = False,
    own_cluster: options.OwnClusterOption = False,
) -> BenchReport:
    """Measure lookups in a local mirror of the flow table (`client.flows.mirror`).

    Reports the lookup time, the mirror's load time and memory usage, and how quickly a write reaches all processes.
    Redis is measured for comparison if redis-server and its Python client are installed. Exits with status 1 if a
    process misses a write.

    Examples:
        rocinante bench mirror
        rocinante bench mirror --flows 100000 --processes 4 -o json
    """
    timeout = run.timeout_s or REQUEST_TIMEOUT_S_MAX
    plan = FlowLoadPlan(
        batch=batch, rate=rate, updates=True, table=min(flows, constants.BENCH_MIRRORED_FLOWS), timeout=timeout
    )
    with run.open_cluster(force_local=own_cluster, keep=keep) as bench:
        private, shared = (
            _measure_propagation(bench, plan, processes, seconds, shared=shared) for shared in (False, True)
        )
        lookups = _measure_lookups(bench, replace(plan, table=flows), seconds)
    redis_us = _measure_redis_get_us(run.directory, flows, seconds) if RedisServer.is_installed() else None
    missed = private["missed"] + shared["missed"]
    results = {
        "flows": flows,
        **select_fields(plan, "rate", "batch"),
        "copies": private,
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
        f"write propagation to {processes} processes, shared mirror (p99)": _format_delay(shared),
        "write propagation, private mirrors (p99)": _format_delay(private),
        "Redis GET": "not installed" if redis_us is None else f"{redis_us:.1f} µs",
    }
    return BenchReport.from_measurements(
        results, lines, failure=f"the mirrors missed {missed} batches" if missed else ""
    )


def _format_delay(result: dict[str, Any]) -> str:
    return f"{result['delay']['p99_ms']:.1f} ms at {result['written_per_second']:,.0f}/s"


def _measure_redis_get_us(directory: Path, flows: int, seconds: float) -> float:
    """Returns the latency in microseconds of a GET on a Redis server that holds `flows` flows, encoded as a node stores
    them."""
    generator = BatchGenerator(FlowKind.IPV4, _REDIS_BATCH, deadline_ms=1 << 42, updated_ms=1 << 41)
    with RedisServer(directory, allocate_port()) as server, redis.Redis(ADDRESS, server.port) as client:
        for first in range(0, flows, _REDIS_BATCH):
            batch = generator.build_batch(first, 0)
            starts = range(HEADER_BYTES, len(batch), generator.record_bytes)
            rows = [batch[offset : offset + generator.record_bytes] for offset in starts]
            client.mset({row[: generator.key_bytes]: row[generator.key_bytes :] for row in rows})
        keys = random_keys(flows)[1][: constants.BENCH_COLUMN_KEYS]
        return round(1e6 * time_per_call_s(client.get, keys, seconds), 3)
