"""`rocinante bench watch`: measures the lag of watchers of the entire flow table, each in its own process.

The lag of a change is the time from its batch's scheduled send time (the stamp in its records) until the watcher has
read it. It includes the commit latency, as it does for an application that waits for a change."""

from __future__ import annotations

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
from rocinante.tools.bench import bounds, options
from rocinante.tools.bench.bounds import BENCH_POLL_S, BENCH_WATCH_END_S
from rocinante.tools.bench.flows import FlowPlan
from rocinante.tools.bench.harness import Run
from rocinante.tools.bench.options import SECONDS, Option
from rocinante.tools.bench.payloads import Encoding, FlowKind, passed_s, stamp_of
from rocinante.tools.bench.stats import Report, Stretch, fields_of, latency_of
from rocinante.tools.bench.worker_pool import Control, Crew


@dataclass(slots=True)
class Watched:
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
    reached: int = 0
    """Log index up to which the watcher has read."""

    def document(self, stretch: Stretch, last_index: int) -> dict[str, Any]:
        """Returns this watcher's JSON results for `interval`. `last_index` is the log index of the last write."""
        inside = stretch.has(self.read_s)
        return {
            "endpoint": self.endpoint,
            "per_second": round(int(np.array(self.records)[inside].sum()) / stretch.seconds, 1),
            "lag": latency_of(np.array(self.lag_s)[inside]),
            "fell_behind": self.fell_behind,
            "to_the_end": self.reached >= last_index,
            "cpu_s": round(self.cpu_s, 3),
        }


def follow(endpoint: str, control: Control) -> Watched:
    """Watches all flows, starting with a snapshot of the table, and records the lag of each batch. Runs as a worker job
    until it reaches the log index in the parent's stop message."""
    seen, in_table, begun = Watched(endpoint, array("d"), array("d"), array("q")), True, False
    busy_s = time.process_time()
    with Client(endpoint, discover=False) as client, client.flows.watch(snapshot=True, batches=True) as changes:
        for change in changes:
            if change.kind is EventKind.RESET:
                in_table = True
                seen.fell_behind += begun
            elif change.kind is EventKind.SYNCED:
                in_table = False
                if not begun:
                    begun = True
                    control.ready()
                    close_at(control, changes)
            elif change.batch and not in_table and (stamp := stamp_of(change.batch)) is not None:
                now_s = time.monotonic()
                due, records = stamp
                seen.read_s.append(now_s)
                seen.lag_s.append(passed_s(due, now_s))
                seen.records.append(records)
        seen.reached = changes.index
    seen.cpu_s = time.process_time() - busy_s
    return seen


def close_at(control: Control, changes: FlowWatch) -> None:
    """Starts a thread that closes the watch once it reaches the log index in the parent's stop message, or
    `BENCH_WATCH_DRAIN_TIMEOUT_S` after that message."""

    def end() -> None:
        """Waits for the stop message, lets the watch catch up, and closes it. Runs in the `bench-watch-end` thread."""
        control.stopping.wait()
        deadline_s = time.monotonic() + BENCH_WATCH_END_S
        while changes.index < (control.last_word or 0) and time.monotonic() < deadline_s:
            time.sleep(BENCH_POLL_S)
        changes.close()

    threading.Thread(target=end, name="bench-watch-end", daemon=True).start()


def watch(
    run: Run,
    watchers: Annotated[
        int,
        Option("Number of watcher processes, distributed over the nodes. Each watches all flows.", 1, bounds.BENCH_PROCESSES_MAX),
    ] = 4,
    rate: options.Rate = 100_000,
    batch: options.Batch = 4_096,
    kind: options.Kind = FlowKind.IPV4,
    encoding: options.Format = Encoding.PACKED,
    table: Annotated[int, Option("Number of flows in the table, all of which are updated.")] = 100_000,
    seconds: options.Seconds = SECONDS,
    warm_up: options.WarmUp = 2.0,
    keep: options.Keep = False,
    own_cluster: options.Own = False,
) -> Report:
    """Measure how quickly flow updates reach watchers of the entire table.

    Lag is measured from the scheduled send time of each batch. Exits with status 1 if a watcher fell behind or did not
    receive the last write.

    Examples:
        rocinante bench watch
        rocinante bench watch --watchers 8 --rate 300000 --seconds 30
    """
    timeout = run.timeout_s or REQUEST_TIMEOUT_S_MAX
    plan = FlowPlan(kind=kind, batch=batch, rate=rate, updates=True, table=table, encoding=encoding, timeout=timeout)
    with run.cluster(own=own_cluster, keep=keep) as bench:
        bench.fill(kind, table)
        crew = Crew("watcher", [partial(follow, each) for each in islice(cycle(bench.members()), watchers)])
        what = f"{watchers} watchers at {rate:,.0f}/s"
        stretch, written, all_seen = bench.beside(crew, plan, what, seconds, warm_up)
    per_second = int(stretch.has(written.ended_s).sum()) * batch / stretch.seconds
    found = [one.document(stretch, written.last_index) for one in all_seen]
    behind = sum(seen["fell_behind"] > 0 or not seen["to_the_end"] for seen in found)
    return Report(
        {
            **fields_of(plan, "kind", "rate", "batch", "table", "encoding"),
            "seconds": round(stretch.seconds, 3),
            "written_per_second": round(per_second, 1),
            "errors": dict(written.errors),
            "nodes": stretch.shares(),
            "watchers": found,
        },
        {
            "watched node": "{endpoint}",
            "records/s": "{per_second:,.0f}",
            "lag p50 ms": "{lag[p50_ms]:.1f}",
            "p99 ms": "{lag[p99_ms]:.1f}",
            "max ms": "{lag[max_ms]:.1f}",
            "fell behind": "{fell_behind}",
            "caught up": lambda seen: "yes" if seen["to_the_end"] else "no",
        },
        found,
        words=("watched node",),
        notes=(f"wrote {per_second:,.0f} updates/s (target: {rate:,.0f})",),
        failed=f"{behind} of {watchers} watchers fell behind" if behind else "",
    )
