"""`rocinante bench link`: measures replication between two local datacenters of three nodes each.

All records are written in `dc1` and count once `dc2` has them, which a final write with `until="applied:dc2"` detects.
The link throughput therefore includes the time to write. Lag is the time from a batch's scheduled send time in dc1
until a watcher in dc2 has read it. To measure catch-up, dc2 pauses the link while records are written. A full sync
transfers the entire table again.

The mirror latency is the time from the start of a single write in dc1 until a mirror in dc2 has the flow. Both
datacenters are on the loopback interface, so it excludes the network delay."""

import time
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from queue import Empty, SimpleQueue
from typing import Annotated, Final

import numpy as np

from rocinante.client import EventKind, FlowChange, FlowMirror
from rocinante.errors import NotApplied, Unavailable
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.tools.bench import constants
from rocinante.tools.bench.clusters import LocalCluster, create_datacenters
from rocinante.tools.bench.flows import FlowLoadPlan
from rocinante.tools.bench.harness import BenchContext, MeasuredCluster
from rocinante.tools.bench.options import DEFAULT_DURATION_S, BenchOption, duration_option
from rocinante.tools.bench.stats import BenchReport, LatencySummary, MeasuredInterval, summarize_latency
from rocinante.tools.bench.watch import WatcherResult, run_watcher
from rocinante.tools.bench.worker_pool import WorkerPool, wait_until

SOURCE_DC: Final = "dc1"
REMOTE_DC: Final = "dc2"
THROUGHPUT_BATCH: Final = 8_192
"""Records per batch in the throughput measurement."""
THROUGHPUT_IN_FLIGHT: Final = 6
THROUGHPUT_RECORDS_MAX: Final = 2_000_000
"""Maximum number of records written in the throughput measurement."""
LAG_BATCH: Final = 1_000
LAG_TABLE_MAX: Final = 100_000
LATENCY_SAMPLES: Final = 100
"""Number of single writes whose latency is measured, including the wait for the remote datacenter."""
LATENCY_WARM_UP_WRITES: Final = 10
"""Number of unmeasured warm-up writes that precede the latency samples."""
WARM_UP_S: Final = 1.0
MIRROR_PAUSE_S: Final = 0.02
"""Pause between the writes that measure the mirror latency, so that each one finds the link idle."""
_PROBE_PORT: Final = 53

TransferResult = dict[str, float]
"""JSON result of a transfer to the remote datacenter: number of flows, duration and rate."""


def _build_throughput_result(flows: int, seconds: float) -> TransferResult:
    return {"flows": flows, "seconds": round(seconds, 3), "per_second": round(flows / seconds, 1)}


def _has_record(mirror: FlowMirror, record: FlowRecord) -> bool:
    mirrored = mirror.get(record.original)
    return mirrored is not None and mirrored.record.updated_ms >= record.updated_ms


class _LinkBenchmark:
    """The measurement steps of the link benchmark on a pair of linked clusters. `bench` wraps the source cluster."""

    def __init__(self, bench: MeasuredCluster, source: LocalCluster, remote: LocalCluster) -> None:
        self._bench = bench
        self._source = source
        self._remote = remote
        self._marker_count = 0

    def wait_replicated(self) -> int:
        """Waits until the remote datacenter has all records written so far. Returns an index of its log that includes
        them."""
        last_error = [""]

        def is_replicated() -> bool:
            try:
                self._bench.client.flows.put(self._next_probe_record(), until=f"applied:{REMOTE_DC}")
            except NotApplied as error:
                last_error[:] = [error.message]
                return False
            return True

        wait_until(
            is_replicated,
            lambda: f"{REMOTE_DC} has applied all records ({last_error[0]})",
            timeout_s=constants.BENCH_FILL_TIMEOUT_S,
        )
        return self._remote.applied_index(self._remote.wait_for_leader())

    def check_flow_counts(self) -> None:
        """Raises `Unavailable` if the two datacenters have different flow counts, which means that records were
        lost. The counts are linearizable, because even a leader can lag behind the node that confirmed a write."""
        source_flows, remote_flows = (cluster.client.flows.count().flows for cluster in (self._source, self._remote))
        if source_flows != remote_flows:
            raise Unavailable(
                f"{REMOTE_DC} reports that it has caught up, but has {remote_flows} of {source_flows} flows"
            )

    def _next_probe_record(self) -> FlowRecord:
        """Returns a probe record for one of a small set of flows outside the zone used by the benchmark load. It
        carries no write timestamp."""
        self._marker_count += 1
        flow = FlowTuple.from_text("udp", f"198.51.100.{self._marker_count % 250}:1", f"192.0.2.1:{_PROBE_PORT}")
        now_ms = time.time_ns() // 1_000_000
        return FlowRecord(flow, updated_ms=now_ms, deadline_ms=now_ms + constants.BENCH_FLOW_TTL_MS)

    def measure_throughput(self, plan: FlowLoadPlan) -> TransferResult:
        """Writes all flow records of a load plan at full speed and measures the time until the remote datacenter has
        received them."""
        written = self._bench.write_all_records(replace(plan, prepare=plan.records or 0), "link throughput")
        self.wait_replicated()
        elapsed_s, records = time.monotonic() - min(written.due_s), written.begun * plan.batch
        self.check_flow_counts()
        self._bench.flow_counts[plan.kind] = max(records, self._bench.flow_counts.get(plan.kind, 0))
        return _build_throughput_result(records, elapsed_s)

    def measure_write_latency(self, until: str) -> LatencySummary:
        """Measures the latency of sequential single-record writes. `until` specifies how far each write must be
        replicated before it returns."""
        latencies_s = []
        for number in range(LATENCY_WARM_UP_WRITES + LATENCY_SAMPLES):
            self._bench.progress(f'until="{until}"', number, LATENCY_WARM_UP_WRITES + LATENCY_SAMPLES)
            started_s = time.monotonic()
            self._bench.client.flows.put(self._next_probe_record(), until=until)
            latencies_s.append(time.monotonic() - started_s)
        return summarize_latency(latencies_s[LATENCY_WARM_UP_WRITES:])

    def measure_mirror_latency(self) -> LatencySummary:
        """Measures the time from the start of a single write until a mirror in the remote datacenter has its record.
        Raises `Unavailable` if a record does not arrive."""
        arrivals_s = SimpleQueue[float]()

        def record_arrival(change: FlowChange) -> None:
            if change.kind is EventKind.PUT:
                arrivals_s.put(time.monotonic())

        latencies_s, count = [], LATENCY_WARM_UP_WRITES + LATENCY_SAMPLES
        with self._remote.client.flows.mirror(zone=0, port=_PROBE_PORT, on_change=record_arrival) as mirror:
            for number in range(count):
                self._bench.progress(f"latency until a mirror in {REMOTE_DC} has a write", number, count)
                time.sleep(MIRROR_PAUSE_S)
                record, started_s = self._next_probe_record(), time.monotonic()
                self._bench.client.flows.put(record)
                arrived_s = 0.0
                while arrived_s < started_s or not _has_record(mirror, record):
                    try:
                        arrived_s = arrivals_s.get(timeout=constants.BENCH_WATCH_DRAIN_TIMEOUT_S)
                    except Empty:
                        raise Unavailable(f"a committed write did not reach the mirror in {REMOTE_DC}") from None
                latencies_s.append(arrived_s - started_s)
        return summarize_latency(latencies_s[LATENCY_WARM_UP_WRITES:])

    def measure_lag(self, plan: FlowLoadPlan, seconds: float) -> tuple[float, LatencySummary]:
        """Writes to dc1 while a watcher reads in dc2. Returns the write rate in records per second and the replication
        lag of the batches."""
        reader = partial(run_watcher, self._remote.endpoint("leader"))
        with WorkerPool("watcher", [reader]) as watcher:
            watcher.start_jobs()
            stage = self._bench.run_stage(replace(plan, endpoints=(self._bench.leader_endpoint,)), seconds, WARM_UP_S)
            watcher.stop(self.wait_replicated())
            watcher_result: WatcherResult = watcher.results(timeout_s=2 * constants.BENCH_WATCH_DRAIN_TIMEOUT_S)[0]
        nodes = stage.interval.nodes
        interval = MeasuredInterval(min(node.since_s for node in nodes), max(node.sampled_s for node in nodes), [])
        return stage.per_second, summarize_latency(
            np.array(watcher_result.lag_s)[interval.contains(watcher_result.read_s)]
        )

    def measure_catch_up(self, plan: FlowLoadPlan) -> TransferResult:
        """Updates flows while the link is paused, then measures how long the remote datacenter takes to catch up."""
        activity = f"updating flows while the link to {REMOTE_DC} is paused"
        self._remote.client.control_link(SOURCE_DC, "pause")
        self._bench.write_all_records(plan, activity)
        self._bench.wait_until_idle(activity)
        return _build_throughput_result(plan.table, self.time_link_action("resume", f"{REMOTE_DC} is catching up"))

    def time_link_action(self, action: str, activity: str) -> float:
        """Applies `action`, a link control command, to the replication link and returns the seconds until the remote
        datacenter has all records."""
        started_s = time.monotonic()
        self._remote.client.control_link(SOURCE_DC, action)
        self._bench.progress(activity)
        self.wait_replicated()
        return time.monotonic() - started_s


def link(
    run: BenchContext,
    flows: Annotated[int, BenchOption("Number of flows in the table.", 1_000, constants.BENCH_TABLE_MAX)] = 1_000_000,
    rate: Annotated[float, BenchOption("Updates per second during the lag measurement.", 1, 1e9)] = 100_000,
    seconds: Annotated[float, duration_option("Duration of each lag measurement.")] = DEFAULT_DURATION_S,
) -> BenchReport:
    """Measure replication between two local datacenters of three nodes each.

    Reports the time until a write reaches a mirror in the other datacenter, throughput, replication lag, catch-up time
    and the duration of a full sync.

    Examples:
        rocinante bench link
        rocinante bench link --flows 10000000 --seconds 30 -o json
    """
    run.reject_cluster_option("starts its own two clusters")
    with ExitStack() as stack:
        source, remote = create_datacenters(run.directory, (SOURCE_DC, REMOTE_DC))
        for cluster in (source, remote):  # start all nodes concurrently
            stack.callback(cluster.close)
            cluster.spawn_nodes()
        for cluster in (source, remote):
            cluster.start_processes()
        remote.wait_for_live_link(SOURCE_DC)
        bench = stack.enter_context(run.connect(source.endpoints(), source))
        return _run_measurements(bench, _LinkBenchmark(bench, source, remote), flows, rate, seconds)


def _run_measurements(
    bench: MeasuredCluster, link: _LinkBenchmark, flows: int, rate: float, seconds: float
) -> BenchReport:
    """Runs all link measurements and returns the report. May raise `Unavailable`."""
    batch = min(THROUGHPUT_BATCH, flows)
    throughput_plan = FlowLoadPlan(
        batch=batch, in_flight=THROUGHPUT_IN_FLIGHT, records=min(flows, THROUGHPUT_RECORDS_MAX)
    )
    throughput = link.measure_throughput(throughput_plan)
    bench.wait_until_idle("link throughput")
    bench.preload_flows(throughput_plan.kind, flows)
    link.wait_replicated()
    applied_latency = link.measure_write_latency(f"applied:{REMOTE_DC}")
    committed_latency = link.measure_write_latency("committed")
    link.wait_replicated()
    mirror_latency = link.measure_mirror_latency()
    table = min(flows, LAG_TABLE_MAX)
    lag_plan = FlowLoadPlan(batch=min(LAG_BATCH, table), rate=rate, updates=True, table=table)
    per_second, lag = link.measure_lag(lag_plan, seconds)
    catch_up = link.measure_catch_up(replace(throughput_plan, records=flows, updates=True, table=flows))
    link.check_flow_counts()
    full_sync = _build_throughput_result(flows, link.time_link_action("resync", f"full sync of {flows:,} flows"))
    link.check_flow_counts()
    results = {
        "flows": flows,
        "rate": rate,
        "over_link": throughput,
        "until_applied": applied_latency,
        "until_committed": committed_latency,
        "until_mirrored": mirror_latency,
        "lag": lag,
        "written_per_second": round(per_second, 1),
        "catch_up": catch_up,
        "full_sync": full_sync,
    }
    lines = {
        f"write in {SOURCE_DC} to mirror in {REMOTE_DC} (p50, p99)": f"{mirror_latency['p50_ms']:.1f} ms, "
        f"{mirror_latency['p99_ms']:.1f} ms",
        "link throughput (records/s)": f"{throughput['per_second']:,.0f}",
        f"lag at {rate:,.0f}/s (p50, p99)": f"{lag['p50_ms']:.0f} ms, {lag['p99_ms']:.0f} ms",
        "  actual write rate (records/s)": f"{per_second:,.0f}",
        f"catch-up after {flows:,} changed flows": f"{catch_up['seconds']:.1f} s",
        f"full sync of {flows:,} flows": f"{full_sync['seconds']:.1f} s",
        f'write latency with until="applied:{REMOTE_DC}" (p50)': f"{applied_latency['p50_ms']:.1f} ms (committed: "
        f"{committed_latency['p50_ms']:.1f} ms)",
    }
    return BenchReport.from_measurements(results, lines)
