"""`rocinante bench link`: measures the link between two datacenters of three nodes each on this machine.

Contract. All records are written in `dc1` and count as soon as `dc2` has them: a last record with `until="applied:dc2"`
tells when. So the link's rate includes the writing. The lag is the time from when a batch was due in dc1 until a
watcher in dc2 has read it. To catch up, dc2 pauses the link while records are written. A full sync
transfers the whole table again.
"""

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
"""Records of a batch, for the highest rate."""
RATE_IN_FLIGHT: Final = 6
RATE_RECORDS_MAX: Final = 2_000_000
"""Records for the rate."""
LAG_BATCH: Final = 1_000
LAG_TABLE_MAX: Final = 100_000
WAITS: Final = 100
"""Single writes that wait for the other datacenter …"""
WAITS_WARM_UP: Final = 10
"""… after this many that are not counted."""
WARM_UP_S: Final = 1.0

Sync = dict[str, float]
"""How long the other datacenter took to get so many flows."""


def _sync(flows: int, seconds: float) -> Sync:
    return {"flows": flows, "seconds": round(seconds, 3), "per_second": round(flows / seconds, 1)}


class _Link:
    """The two clusters, and the steps of the measurement. `bench` belongs to the cluster at home."""

    def __init__(self, bench: Bench, home: OwnCluster, there: OwnCluster) -> None:
        self._bench, self._home, self._there = bench, home, there
        self._last = 0

    def arrived(self) -> int:
        """Waits until the other datacenter has all records so far. Returns an index of its log that includes them."""
        problem = [""]

        def there() -> bool:
            try:
                self._bench.client.flows.put(self._single(), until=f"applied:{THERE}")
            except NotApplied as error:
                problem[:] = [error.message]
                return False
            return True

        until(there, lambda: f"{THERE} has everything ({problem[0]})", timeout_s=bounds.BENCH_FILL_TIMEOUT_S)
        return self._there.applied(self._there.wait_leader())

    def check_same(self) -> None:
        """Checks that no record was lost. Raises Unavailable."""
        here, there = (int(own.status(own.wait_leader())["flows"]) for own in (self._home, self._there))
        if here != there:
            raise Unavailable(f"{THERE} reports to have everything, but has {there} flows of {here}")

    def _single(self) -> FlowRecord:
        """One of a few flows outside the benchmarks' zone, whose records have no stamp."""
        self._last += 1
        flow = FlowTuple.from_text("udp", f"198.51.100.{self._last % 250}:1", "192.0.2.1:53")
        now_ms = time.time_ns() // 1_000_000
        return FlowRecord(flow, updated_ms=now_ms, deadline_ms=now_ms + bounds.BENCH_FLOW_LIFE_MS)

    def write(self, plan: FlowPlan) -> Sync:
        """Writes all records of a plan as fast as possible, and waits until the other datacenter has them."""
        written = self._bench.write(replace(plan, prepare=plan.records or 0), "records over the link")
        self.arrived()
        took_s, records = time.monotonic() - min(written.due_s), written.begun * plan.batch
        self.check_same()
        self._bench.filled[plan.kind] = max(records, self._bench.filled.get(plan.kind, 0))
        return _sync(records, took_s)

    def waits(self, until: str) -> Latency:
        """Latency of single writes, one after the other."""
        times = []
        for number in range(WAITS_WARM_UP + WAITS):
            self._bench.progress(f'until="{until}"', number, WAITS_WARM_UP + WAITS)
            began_s = time.monotonic()
            self._bench.client.flows.put(self._single(), until=until)
            times.append(time.monotonic() - began_s)
        return latency_of(times[WAITS_WARM_UP:])

    def lag(self, plan: FlowPlan, seconds: float) -> tuple[float, Latency]:
        """Writes to dc1 while a watcher reads in dc2. Returns the records written per second, and how late dc2 had each
        batch."""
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
        """Changes flows while the other datacenter is away, then measures how long it takes to catch up."""
        what = f"flows that change while {THERE} is away"
        self._there.client.control_link(HOME, "pause")
        self._bench.write(plan, what)
        self._bench.settle(what)
        return _sync(plan.table, self.until_arrived("resume", f"{THERE} catches up"))

    def until_arrived(self, action: str, what: str) -> float:
        """Acts on the link. Returns how long it takes until the other datacenter has everything."""
        began_s = time.monotonic()
        self._there.client.control_link(HOME, action)
        self._bench.progress(what)
        self.arrived()
        return time.monotonic() - began_s


def link(
    run: Run,
    flows: Annotated[int, Option("How many flows the table has.", 1_000, bounds.BENCH_TABLE_MAX)] = 1_000_000,
    rate: Annotated[float, Option("Updates per second while the lag is measured.", 1, 1e9)] = 100_000,
    seconds: Annotated[float, lasting("How long each lag is measured.")] = SECONDS,
) -> Report:
    """Start two datacenters of three nodes on this machine, and measure the link between them.

    Shows records per second, the lag, and the time to catch up and of a full copy.

    Examples:
      rocinante bench link
      rocinante bench link --flows 10000000 --seconds 30 -o json
    """
    run.refuse_cluster("starts two clusters of its own")
    with ExitStack() as stack:
        home, there = own_datacenters(run.directory, (HOME, THERE))
        for own in (home, there):  # so that all nodes start at the same time
            stack.callback(own.close)
            own.launch()
        for own in (home, there):
            own.begin()
        there.wait_linked(HOME)
        bench = stack.enter_context(run.bench(home.endpoints, home))
        return _measure(bench, _Link(bench, home, there), flows, rate, seconds)


def _measure(bench: Bench, link: _Link, flows: int, rate: float, seconds: float) -> Report:
    """Measures all figures. Raises Unavailable."""
    batch = min(RATE_BATCH, flows)
    filling = FlowPlan(batch=batch, in_flight=RATE_IN_FLIGHT, records=min(flows, RATE_RECORDS_MAX))
    over = link.write(filling)
    bench.settle("records over the link")
    bench.fill(filling.kind, flows)
    link.arrived()
    waits, commits = link.waits(f"applied:{THERE}"), link.waits("committed")
    table = min(flows, LAG_TABLE_MAX)
    paced = FlowPlan(batch=min(LAG_BATCH, table), rate=rate, updates=True, table=table)
    per_second, lag = link.lag(paced, seconds)
    catch_up = link.catch_up(replace(filling, records=flows, updates=True, table=flows))
    link.check_same()
    full_sync = _sync(flows, link.until_arrived("resync", f"a full sync of {flows:,} flows"))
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
        "records/s over the link": f"{over['per_second']:,.0f}",
        f"lag at {rate:,.0f}/s, p50 and p99": f"{lag['p50_ms']:.0f} ms, {lag['p99_ms']:.0f} ms",
        "  records/s written meanwhile": f"{per_second:,.0f}",
        f"catching up with {flows:,} changed flows": f"{catch_up['seconds']:.1f} s",
        f"full sync of {flows:,} flows": f"{full_sync['seconds']:.1f} s",
        f'until="applied:{THERE}", p50': f"{waits['p50_ms']:.1f} ms (committed: {commits['p50_ms']:.1f} ms)",
    }
    return Report.of(figures, lines)
