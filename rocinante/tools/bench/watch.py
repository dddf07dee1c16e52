"""`rocinante bench watch`: watchers of the whole flow table, one process each, and their lag.

A change's lag is the time from when its batch was due (the stamp of its records) until the watcher has read it. It
includes the commit, as it does for an application that waits for a change.
"""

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
    endpoint: str
    read_s: array[float]
    """The time at which each batch was read …"""
    lag_s: array[float]
    """… how long after it was due …"""
    records: array[int]
    """… and its number of records."""
    fell_behind: int = 0
    """How often the node reported that the watcher was too slow, and sent the whole table again."""
    cpu_s: float = 0.0
    reached: int = 0
    """The log index up to which it has read."""

    def document(self, stretch: Stretch, last_index: int) -> dict[str, Any]:
        """`last_index`: that of the last write."""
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
    """A job: watches all flows, beginning with the whole table, up to the log index that is the parent's last
    message."""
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
    """Starts a thread that ends the watch when it has reached the index of the parent's last message, or after
    BENCH_WATCH_END_S."""

    def end() -> None:
        """Runs in the thread `bench-watch-end`."""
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
        Option("How many processes watch all flows. They are spread over the nodes.", 1, bounds.BENCH_PROCESSES_MAX),
    ] = 4,
    rate: options.Rate = 100_000,
    batch: options.Batch = 4_096,
    kind: options.Kind = FlowKind.IPV4,
    encoding: options.Format = Encoding.PACKED,
    table: Annotated[int, Option("How many flows the table has. They are updated.")] = 100_000,
    seconds: options.Seconds = SECONDS,
    warm_up: options.WarmUp = 2.0,
    keep: options.Keep = False,
    own_cluster: options.Own = False,
) -> Report:
    """Watch all flows while they are updated, and show how late the watchers get the updates.

    The lag counts from the time at which a batch was due to be written. The exit status is 1 if a watcher fell behind,
    or did not get to the end.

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
            "watcher of": "{endpoint}",
            "records/s": "{per_second:,.0f}",
            "lag p50 ms": "{lag[p50_ms]:.1f}",
            "p99 ms": "{lag[p99_ms]:.1f}",
            "max ms": "{lag[max_ms]:.1f}",
            "fell behind": "{fell_behind}",
            "to the end": lambda seen: "yes" if seen["to_the_end"] else "no",
        },
        found,
        words=("watcher of",),
        notes=(f"{per_second:,.0f} updates/s were written ({rate:,.0f} asked for)",),
        failed=f"{behind} of {watchers} watchers fell behind" if behind else "",
    )
