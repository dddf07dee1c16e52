"""`rocinante bench link`: measures replication between two local datacenters of three nodes each.

All records are written in `dc1` and count once `dc2` has them, which a final write with `until="applied:dc2"` detects.
The link throughput therefore includes the time to write. Lag is the time from a batch's scheduled send time in dc1
until a watcher in dc2 has read it. To measure catch-up, dc2 pauses the link while records are written. A full sync
transfers the entire table again."""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Annotated, Final

import numpy as np

from rocinante.errors import NotApplied, Unavailable
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.tools.bench import bounds
from rocinante.tools.bench.clusters import OwnCluster, own_datacenters
from rocinante.tools.bench.flows import FlowPlan
from rocinante.tools.bench.harness import Bench, Run
from rocinante.tools.bench.options import SECONDS, Option, lasting
from rocinante.tools.bench.stats import Latency, Report, Stretch, latency_of
from rocinante.tools.bench.watch import Watched, follow
from rocinante.tools.bench.worker_pool import Crew, until

HOME: Final = "dc1"
THERE: Final = "dc2"
RATE_BATCH: Final = 8_192
"""Records per batch in the throughput measurement."""
RATE_IN_FLIGHT: Final = 6
RATE_RECORDS_MAX: Final = 2_000_000
"""Maximum number of records written in the throughput measurement."""
LAG_BATCH: Final = 1_000
LAG_TABLE_MAX: Final = 100_000
WAITS: Final = 100
"""Number of single writes whose latency is measured, including the wait for the remote datacenter."""
WAITS_WARM_UP: Final = 10
"""Number of unmeasured warm-up writes that precede the latency samples."""
WARM_UP_S: Final = 1.0

Sync = dict[str, float]
"""JSON result of a transfer to the remote datacenter: number of flows, duration and rate."""


def _sync(flows: int, seconds: float) -> Sync:
    return {"flows": flows, "seconds": round(seconds, 3), "per_second": round(flows / seconds, 1)}


class _Link:
    """The measurement steps of the link benchmark on a pair of linked clusters. `bench` wraps the source cluster."""

    def __init__(self, bench: Bench, home: OwnCluster, there: OwnCluster) -> None:
        self._bench, self._home, self._there = bench, home, there
        self._last = 0

    def arrived(self) -> int:
        """Waits until the remote datacenter has all records written so far. Returns an index of its log that includes
        them."""
        problem = [""]

        def there() -> bool:
            try:
                self._bench.client.flows.put(self._single(), until=f"applied:{THERE}")
            except NotApplied as error:
                problem[:] = [error.message]
                return False
            return True

        until(there, lambda: f"{THERE} has applied all records ({problem[0]})", timeout_s=bounds.BENCH_FILL_TIMEOUT_S)
        return self._there.applied(self._there.wait_leader())

    def check_same(self) -> None:
        """Raises `Unavailable` if the two datacenters have different flow counts, which means that records were
        lost."""
        here, there = (int(own.status(own.wait_leader())["flows"]) for own in (self._home, self._there))
        if here != there:
            raise Unavailable(f"{THERE} reports that it has caught up, but has {there} of {here} flows")

    def _single(self) -> FlowRecord:
        """Returns an unstamped record for one of a small set of marker flows outside the benchmark zone."""
        self._last += 1
        flow = FlowTuple.from_text("udp", f"198.51.100.{self._last % 250}:1", "192.0.2.1:53")
        now_ms = time.time_ns() // 1_000_000
        return FlowRecord(flow, updated_ms=now_ms, deadline_ms=now_ms + bounds.BENCH_FLOW_LIFE_MS)

    def write(self, plan: FlowPlan) -> Sync:
        """Writes all records of a plan at full speed and measures the time until the remote datacenter has them."""
        written = self._bench.write(replace(plan, prepare=plan.records or 0), "link throughput")
        self.arrived()
        took_s, records = time.monotonic() - min(written.due_s), written.begun * plan.batch
        self.check_same()
        self._bench.filled[plan.kind] = max(records, self._bench.filled.get(plan.kind, 0))
        return _sync(records, took_s)

    def waits(self, until: str) -> Latency:
        """Measures the latency of sequential single-record writes with the given `until` condition."""
        times = []
        for number in range(WAITS_WARM_UP + WAITS):
            self._bench.progress(f'until="{until}"', number, WAITS_WARM_UP + WAITS)
            began_s = time.monotonic()
            self._bench.client.flows.put(self._single(), until=until)
            times.append(time.monotonic() - began_s)
        return latency_of(times[WAITS_WARM_UP:])

    def lag(self, plan: FlowPlan, seconds: float) -> tuple[float, Latency]:
        """Writes to dc1 while a watcher reads in dc2. Returns the write rate in records per second and the replication
        lag of the batches."""
        reader = partial(follow, self._there.nodes[self._there.wait_leader()].endpoint)
        with Crew("watcher", [reader]) as watcher:
            watcher.go()
            stage = self._bench.stage(replace(plan, endpoints=(self._bench.leader,)), seconds, WARM_UP_S)
            watcher.stop(self.arrived())
            seen: Watched = watcher.results(timeout_s=2 * bounds.BENCH_WATCH_END_S)[0]
        nodes = stage.stretch.nodes
        during = Stretch(min(node.since_s for node in nodes), max(node.at_s for node in nodes), [])
        return stage.per_second, latency_of(np.array(seen.lag_s)[during.has(seen.read_s)])

    def catch_up(self, plan: FlowPlan) -> Sync:
        """Updates flows while the link is paused, then measures how long the remote datacenter takes to catch up."""
        what = f"updating flows while the link to {THERE} is paused"
        self._there.client.control_link(HOME, "pause")
        self._bench.write(plan, what)
        self._bench.settle(what)
        return _sync(plan.table, self.until_arrived("resume", f"{THERE} is catching up"))

    def until_arrived(self, action: str, what: str) -> float:
        """Applies `action` to the link and returns the seconds until the remote datacenter has all records."""
        began_s = time.monotonic()
        self._there.client.control_link(HOME, action)
        self._bench.progress(what)
        self.arrived()
        return time.monotonic() - began_s


def link(
    run: Run,
    flows: Annotated[int, Option("Number of flows in the table.", 1_000, bounds.BENCH_TABLE_MAX)] = 1_000_000,
    rate: Annotated[float, Option("Updates per second during the lag measurement.", 1, 1e9)] = 100_000,
    seconds: Annotated[float, lasting("Duration of each lag measurement.")] = SECONDS,
) -> Report:
    """Measure replication between two local datacenters of three nodes each.

    Reports throughput, replication lag, catch-up time and the duration of a full sync.

    Examples:
        rocinante bench link
        rocinante bench link --flows 10000000 --seconds 30 -o json
    """
    run.refuse_cluster("starts its own two clusters")
    with ExitStack() as stack:
        home, there = own_datacenters(run.directory, (HOME, THERE))
        for own in (home, there):  # start all nodes concurrently
            stack.callback(own.close)
            own.launch()
        for own in (home, there):
            own.begin()
        there.wait_linked(HOME)
        bench = stack.enter_context(run.bench(home.endpoints, home))
        return _measure(bench, _Link(bench, home, there), flows, rate, seconds)


def _measure(bench: Bench, link: _Link, flows: int, rate: float, seconds: float) -> Report:
    """Runs all link measurements and returns the report. May raise `Unavailable`."""
    batch = min(RATE_BATCH, flows)
    filling = FlowPlan(batch=batch, in_flight=RATE_IN_FLIGHT, records=min(flows, RATE_RECORDS_MAX))
    over = link.write(filling)
    bench.settle("link throughput")
    bench.fill(filling.kind, flows)
    link.arrived()
    waits, commits = link.waits(f"applied:{THERE}"), link.waits("committed")
    table = min(flows, LAG_TABLE_MAX)
    paced = FlowPlan(batch=min(LAG_BATCH, table), rate=rate, updates=True, table=table)
    per_second, lag = link.lag(paced, seconds)
    catch_up = link.catch_up(replace(filling, records=flows, updates=True, table=flows))
    link.check_same()
    full_sync = _sync(flows, link.until_arrived("resync", f"full sync of {flows:,} flows"))
    link.check_same()
    figures = {
        "flows": flows,
        "rate": rate,
        "over_link": over,
        "until_applied": waits,
        "until_committed": commits,
        "lag": lag,
        "written_per_second": round(per_second, 1),
        "catch_up": catch_up,
        "full_sync": full_sync,
    }
    lines = {
        "link throughput (records/s)": f"{over['per_second']:,.0f}",
        f"lag at {rate:,.0f}/s (p50, p99)": f"{lag['p50_ms']:.0f} ms, {lag['p99_ms']:.0f} ms",
        "  actual write rate (records/s)": f"{per_second:,.0f}",
        f"catch-up after {flows:,} changed flows": f"{catch_up['seconds']:.1f} s",
        f"full sync of {flows:,} flows": f"{full_sync['seconds']:.1f} s",
        f'write latency with until="applied:{THERE}" (p50)': f"{waits['p50_ms']:.1f} ms (committed: {commits['p50_ms']:.1f} ms)",
    }
    return Report.of(figures, lines)
