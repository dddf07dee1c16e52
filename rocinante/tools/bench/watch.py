"""`rocinante bench watch`: measures the lag of watchers of the entire flow table, each in its own process.

The lag of a change is the time from its batch's scheduled send time (the stamp in its records) until the watcher has
read it. It includes the commit latency, as it does for an application that waits for a change."""

import threading
import time
from array import array
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from typing import Annotated, Any

import numpy as np

from rocinante.client import Client, EventKind, FlowWatch
from rocinante.limits import REQUEST_TIMEOUT_S_MAX
from rocinante.tools.bench import constants, options
from rocinante.tools.bench.constants import BENCH_POLL_S, BENCH_WATCH_DRAIN_TIMEOUT_S
from rocinante.tools.bench.flows import FlowLoadPlan
from rocinante.tools.bench.harness import BenchContext
from rocinante.tools.bench.options import DEFAULT_DURATION_S, BenchOption
from rocinante.tools.bench.payloads import BatchEncoding, FlowKind, read_stamp, seconds_since_stamp
from rocinante.tools.bench.stats import BenchReport, MeasuredInterval, select_fields, summarize_latency
from rocinante.tools.bench.worker_pool import WorkerJobControl, WorkerPool


@dataclass(slots=True)
class WatcherResult:
    """The batches that one watcher process received, and their lag."""

    endpoint: str
    read_s: array[float]
    """Time at which each batch was read."""
    lag_s: array[float]
    """Lag of each batch, measured from its scheduled send time."""
    records: array[int]
    """Number of records in each batch."""
    fell_behind: int = 0
    """Number of times that the node found the watcher too slow and resent the entire table."""
    cpu_s: float = 0.0
    reached_index: int = 0
    """Log index up to which the watcher has read."""

    def to_json(self, interval: MeasuredInterval, last_index: int) -> dict[str, Any]:
        """Returns this watcher's JSON results for `interval`. `last_index` is the log index of the last write."""
        in_interval = interval.contains(self.read_s)
        return {
            "endpoint": self.endpoint,
            "per_second": round(int(np.array(self.records)[in_interval].sum()) / interval.seconds, 1),
            "lag": summarize_latency(np.array(self.lag_s)[in_interval]),
            "fell_behind": self.fell_behind,
            "to_the_end": self.reached_index >= last_index,
            "cpu_s": round(self.cpu_s, 3),
        }


def run_watcher(endpoint: str, control: WorkerJobControl) -> WatcherResult:
    """Watches all flows, starting with a snapshot of the table, and records the lag of each batch. Runs as a worker job
    until it reaches the log index in the parent's stop message."""
    result = WatcherResult(endpoint, array("d"), array("d"), array("q"))
    in_snapshot = True
    is_synced = False
    cpu_start_s = time.process_time()
    with Client(endpoint, discover=False) as client, client.flows.watch(snapshot=True, batches=True) as changes:
        for change in changes:
            if change.kind is EventKind.RESET:
                in_snapshot = True
                result.fell_behind += is_synced
            elif change.kind is EventKind.SYNCED:
                in_snapshot = False
                if not is_synced:
                    is_synced = True
                    control.wait_for_start()
                    close_when_caught_up(control, changes)
            elif change.batch and not in_snapshot and (stamp := read_stamp(change.batch)) is not None:
                now_s = time.monotonic()
                due_stamp, records = stamp
                result.read_s.append(now_s)
                result.lag_s.append(seconds_since_stamp(due_stamp, now_s))
                result.records.append(records)
        result.reached_index = changes.index
    result.cpu_s = time.process_time() - cpu_start_s
    return result


def close_when_caught_up(control: WorkerJobControl, changes: FlowWatch) -> None:
    """Starts a thread that closes the watch once it reaches the log index in the parent's stop message, or
    `BENCH_WATCH_DRAIN_TIMEOUT_S` after that message."""

    def drain_and_close() -> None:
        """Waits for the stop message, lets the watch catch up, and closes it. Runs in the `bench-watch-end` thread."""
        control.stopping.wait()
        deadline_s = time.monotonic() + BENCH_WATCH_DRAIN_TIMEOUT_S
        while changes.index < (control.stop_value or 0) and time.monotonic() < deadline_s:
            time.sleep(BENCH_POLL_S)
        changes.close()

    threading.Thread(target=drain_and_close, name="bench-watch-end", daemon=True).start()


def watch(
    run: BenchContext,
    watchers: Annotated[
        int,
        BenchOption(
            "Number of watcher processes, distributed over the nodes. Each watches all flows.",
            1,
            constants.BENCH_PROCESSES_MAX,
        ),
    ] = 4,
    rate: options.RateOption = 100_000,
    batch: options.BatchOption = 4_096,
    kind: options.KindOption = FlowKind.IPV4,
    encoding: options.EncodingOption = BatchEncoding.PACKED,
    table: Annotated[int, BenchOption("Number of flows in the table, all of which are updated.")] = 100_000,
    seconds: options.SecondsOption = DEFAULT_DURATION_S,
    warm_up: options.WarmUpOption = 2.0,
    keep: options.KeepOption = False,
    own_cluster: options.OwnClusterOption = False,
) -> BenchReport:
    """Measure how quickly flow updates reach watchers of the entire table.

    Lag is measured from the scheduled send time of each batch. Exits with status 1 if a watcher fell behind or did not
    receive the last write.

    Examples:
        rocinante bench watch
        rocinante bench watch --watchers 8 --rate 300000 --seconds 30
    """
    timeout = run.timeout_s or REQUEST_TIMEOUT_S_MAX
    plan = FlowLoadPlan(
        kind=kind, batch=batch, rate=rate, updates=True, table=table, encoding=encoding, timeout=timeout
    )
    with run.open_cluster(force_local=own_cluster, keep=keep) as bench:
        bench.preload_flows(kind, table)
        pool = WorkerPool(
            "watcher",
            [partial(run_watcher, endpoint) for endpoint in islice(cycle(bench.member_endpoints()), watchers)],
        )
        activity = f"{watchers} watchers at {rate:,.0f}/s"
        interval, written, watcher_results = bench.run_with_readers(pool, plan, activity, seconds, warm_up)
    per_second = int(interval.contains(written.ended_s).sum()) * batch / interval.seconds
    rows = [result.to_json(interval, written.last_index) for result in watcher_results]
    lagging_watchers = sum(result["fell_behind"] > 0 or not result["to_the_end"] for result in rows)
    return BenchReport(
        {
            **select_fields(plan, "kind", "rate", "batch", "table", "encoding"),
            "seconds": round(interval.seconds, 3),
            "written_per_second": round(per_second, 1),
            "errors": dict(written.errors),
            "nodes": interval.cpu_shares(),
            "watchers": rows,
        },
        {
            "watched node": "{endpoint}",
            "records/s": "{per_second:,.0f}",
            "lag p50 ms": "{lag[p50_ms]:.1f}",
            "p99 ms": "{lag[p99_ms]:.1f}",
            "max ms": "{lag[max_ms]:.1f}",
            "fell behind": "{fell_behind}",
            "caught up": lambda result: "yes" if result["to_the_end"] else "no",
        },
        rows,
        text_columns=("watched node",),
        notes=(f"wrote {per_second:,.0f} updates/s (target: {rate:,.0f})",),
        failure=f"{lagging_watchers} of {watchers} watchers fell behind" if lagging_watchers else "",
    )
