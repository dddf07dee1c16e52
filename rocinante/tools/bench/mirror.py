"""`rocinante bench mirror`: copies of the flow table in applications, and a look-up in Redis.

One process looks up flows in its copy of the table. Many processes that have a copy each, or share one, note when it
has a write. A delay is the time from the writer's answer until the copy has the batch, as an application feels it that
writes to one process and asks another; 0 where the copy was first.
"""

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
"""Records that are sent to Redis together."""


def look_up(endpoints: tuple[str, ...], table: int, seconds: float, control: Control) -> dict[str, float]:
    """A job: loads the table, then looks up random flows, first without updates and again during the load."""
    keys, flows = drawn(table)
    process, found = psutil.Process(), dict[str, float]()

    def us(get: Callable[[Any], object]) -> float:
        return round(1e6 * each_s(get, flows, seconds, make=unpack_key), 3)

    with Client(endpoints, timeout_s=bounds.BENCH_START_TIMEOUT_S) as client:
        # keeps the time of the imports out of the figures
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
    """Random keys of a table with so many flows, for look-ups in columns and for single ones."""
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
    """The time for each call, as the median of short intervals, since another process may use the processor in some of
    them. `make` prepares the argument just before the call, as an application that has just read a packet would."""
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
    """The times at which one copy had more writes."""

    seen_s: array[float] = field(default_factory=lambda: array("d"))
    indexes: array[int] = field(default_factory=lambda: array("q"))
    """The log index that the copy had reached then."""
    cpu_s: float = 0.0


def copy(endpoints: tuple[str, ...], shared: bool, control: Control) -> Copied:
    """A job: a process with a copy of the flows, or with `shared` one that shares a copy with the others. It ends at
    the log index that is the parent's last message."""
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
                continue  # no write has come
            found.seen_s.append(time.monotonic())
            found.indexes.append(index)
        found.cpu_s = time.process_time() - busy_s
    return found


def delays_s(written: FlowCalls, copies: Sequence[Copied], stretch: Stretch) -> list[float]:
    """The delay of each batch that was answered in the interval, for each copy that has it."""
    inside = stretch.has(written.ended_s)
    ended_s, indexes = np.array(written.ended_s)[inside], np.array(written.indexes, np.int64)[inside]
    delays: list[float] = []
    for copy in copies:
        first = np.searchsorted(np.array(copy.indexes, np.int64), indexes)
        there = first < len(copy.indexes)
        delays += np.maximum(0.0, np.array(copy.seen_s)[first[there]] - ended_s[there]).tolist()
    return delays


def _copies(bench: Bench, plan: FlowPlan, processes: int, seconds: float, *, shared: bool) -> dict[str, Any]:
    """Measures processes that have a copy each, or share one."""
    bench.fill(plan.kind, plan.table)
    crew = Crew(f"process with a {'shared ' * shared}copy", [partial(copy, bench.members(), shared)] * processes)
    what = f"{processes} copies at {plan.rate:,.0f}/s"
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
    with Crew("process that looks flows up", [job]) as crew, load:
        load.go()
        crew.go()
        found: dict[str, float] = crew.results()[0]
        load.finish(plan.timeout)
    return found


def mirror(
    run: Run,
    flows: Annotated[int, Option("How many flows the table has.", 1_000, bounds.BENCH_TABLE_MAX)] = 1_000_000,
    processes: Annotated[int, Option("How many processes have a copy each.", 1, bounds.BENCH_PROCESSES_MAX)] = 50,
    rate: options.Rate = 50_000,
    batch: options.Batch = 1_000,
    seconds: Annotated[float, lasting("How long each figure is measured.")] = 5.0,
    keep: options.Keep = False,
    own_cluster: options.Own = False,
) -> Report:
    """Look flows up in a local copy of the table (`client.flows.mirror`).

    Shows the time of a look-up, the time and memory that the copy takes, and how soon after a write all processes have
    it. Redis is measured beside it if redis-server and its Python client are installed. The exit status is 1 if a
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
        "a look-up": f"{lookups['get_us']:.2f} µs",
        "the same with its backend": f"{lookups['backend_us']:.2f} µs",
        f"a look-up at {rate:,.0f} updates/s": f"{lookups['get_while_updated_us']:.2f} µs",
        "look-ups/s in columns": f"{lookups['columns_per_second']:,.0f}",
        f"loading {flows:,} flows": f"{lookups['load_s']:.2f} s",
        "memory a flow": f"{lookups['flow_bytes']:.0f} bytes",
        "a look-up in a shared copy": f"{lookups['shared_get_us']:.2f} µs",
        f"from a write's answer to {processes} processes that share a copy, p99": _delay(shared),
        "the same with a copy each": _delay(copies),
        "Redis: a GET": "not installed" if redis_us is None else f"{redis_us:.1f} µs",
    }
    return Report.of(figures, lines, failed=f"the copies missed {missed} batches" if missed else "")


def _delay(copies: dict[str, Any]) -> str:
    return f"{copies['delay']['p99_ms']:.1f} ms at {copies['written_per_second']:,.0f}/s"


def _redis_get_us(directory: Path, flows: int, seconds: float) -> float:
    """The time of a GET in a Redis server with so many flows, which are encoded as a node stores them."""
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
