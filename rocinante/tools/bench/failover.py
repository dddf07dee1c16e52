"""`rocinante bench failover`: repeatedly kills the leader with SIGKILL while a client writes at a fixed rate.

The client uses `client.flows.writer()`, as applications do. It updates flows 0 to `table` round-robin and stamps each
record with the number of times that its flow has been written. A watcher reads every change from before the first write
until after the last one. The report has two correctness counters:
- `lost`: flows for which any node, queried at the end, has an older stamp than the last acknowledged one.
- `twice`: changes that the watcher received again, or after a later change of the same flow. Log ranges that the
  watcher missed are counted separately, because `twice` cannot cover them.

The gap of a round is the longest time without an acknowledgment between the kill and the restart of the killed node.
The gap while that node rejoins is reported separately."""

import itertools
import statistics
import threading
import time
from collections.abc import Iterable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.client import Client, EventKind, FlowChange, PutFlowsResult
from rocinante.errors import OutOfRange, RocinanteError
from rocinante.tools.bench import constants, options
from rocinante.tools.bench.clusters import LocalCluster
from rocinante.tools.bench.constants import (
    BENCH_POLL_S,
    BENCH_READY_TIMEOUT_S,
    BENCH_WATCH_DRAIN_TIMEOUT_S,
    BENCH_WRITE_TIMEOUT_S,
)
from rocinante.tools.bench.flows import FlowLoadPlan, with_current_times
from rocinante.tools.bench.harness import BenchContext
from rocinante.tools.bench.options import BenchOption, duration_option
from rocinante.tools.bench.payloads import BatchGenerator, FlowKind
from rocinante.tools.bench.stats import BenchReport, longest_gap_s, select_fields, summarize_latency
from rocinante.tools.bench.watch import close_when_caught_up
from rocinante.tools.bench.worker_pool import WorkerJobControl, WorkerPool, wait_until

_VERIFY_BATCH_KEYS: Final = 8_192
_WATCH_RETRY_TIMEOUT_S: Final = 5.0
"""If a watch from a log index is rejected for this long, the watcher treats that index as no longer available."""
_ROUND_PAUSE_S: Final = 1.0
"""Delay between the end of a round and the next kill."""


@dataclass(slots=True)
class FailoverWriterResult:
    """The writes that were acknowledged or failed during the failover benchmark."""

    acknowledged: NDArray[np.int64]
    """Highest acknowledged stamp of each flow, or 0 if there is none."""
    due_s: list[float] = field(default_factory=list)
    ended_s: list[float] = field(default_factory=list)
    """Completion time of each acknowledged put."""
    errors: list[str] = field(default_factory=list)
    last_index: int = 0
    retries: int = 0


def run_writer(endpoints: tuple[str, ...], plan: FlowLoadPlan, control: WorkerJobControl) -> FailoverWriterResult:
    """Writes flows with `client.flows.writer()` at a fixed rate (open loop). Runs as a worker job."""
    supply = plan.create_batch_supply(request=False)
    writer_result = FailoverWriterResult(np.zeros(plan.table, np.int64))
    lock = threading.Lock()
    supply.prepare(itertools.count())

    def record_write_result(flows: slice, stamp: int, due_s: float, future: Future[PutFlowsResult]) -> None:
        error, now_s = future.exception(), time.monotonic()
        with lock:
            if error is not None:
                writer_result.errors.append(str(error))
                return
            acked_stamps = writer_result.acknowledged[flows]
            np.maximum(acked_stamps, stamp, out=acked_stamps)
            writer_result.due_s.append(due_s)
            writer_result.ended_s.append(now_s)
            writer_result.last_index = max(writer_result.last_index, future.result().index)

    assert plan.rate is not None
    with Client(endpoints, timeout_s=BENCH_WRITE_TIMEOUT_S) as client:
        client.cluster.members()
        # The client's writer always packs its batches, regardless of the plan's encoding.
        with client.flows.writer(timeout_s=BENCH_WRITE_TIMEOUT_S, when_unavailable="fail") as writer:
            control.wait_for_start()
            due_s = time.monotonic()
            for batch_number in control.iter_until_stopped(itertools.count()):
                control.stopping.wait(max(0.0, due_s - time.monotonic()))
                first = batch_number % plan.batches_per_table_pass * plan.batch
                stamp = batch_number // plan.batches_per_table_pass + 1
                flows = slice(first, first + plan.batch)
                writer.submit(supply.take_batch(batch_number, stamp)).add_done_callback(
                    partial(record_write_result, flows, stamp, due_s)
                )
                due_s += plan.batch / plan.rate
                control.report_progress(batch_number + 1, unit_size=plan.batch)
            try:
                writer.flush()
            except RocinanteError as error:
                writer_result.errors.append(error.message)
            writer_result.retries = writer.counters.retries
    return writer_result


@dataclass(slots=True)
class FailoverWatchResult:
    """Counts of the received, duplicate and missed changes that the failover benchmark's watcher observed."""

    changes: int = 0
    duplicates: int = 0
    missed_ranges: int = 0
    """Number of log ranges that the watcher missed."""
    reached_index: int = 0
    rejections: int = 0
    """Number of times that a watch on another node was rejected temporarily, without any loss of changes."""


def run_duplicate_checker(
    endpoints: tuple[str, ...], plan: FlowLoadPlan, control: WorkerJobControl
) -> FailoverWatchResult:
    """Watches all flow changes and counts duplicates. Runs as a worker job until it reaches the log index in the
    parent's stop message."""
    result = FailoverWatchResult()
    generator = plan.create_batch_generator()
    last_stamps = np.zeros(plan.table, np.int64)
    rejected_index, rejected_since_s = -1, 0.0
    with Client(endpoints, timeout_s=BENCH_WRITE_TIMEOUT_S) as client:
        result.reached_index = client.cluster.status().applied
        control.wait_for_start()
        while True:
            with client.flows.watch(from_index=result.reached_index, batches=True) as changes:
                close_when_caught_up(control, changes)
                try:
                    count_watch_events(changes, generator, last_stamps, result)
                except OutOfRange:
                    # A node that has not yet applied what was read from another node also rejects the index. The index
                    # is really unavailable only if it is rejected for a long time.
                    if changes.index != rejected_index:
                        rejected_index, rejected_since_s = changes.index, time.monotonic()
                    result.reached_index = changes.index
                    if time.monotonic() - rejected_since_s < _WATCH_RETRY_TIMEOUT_S:
                        result.rejections += 1
                        time.sleep(BENCH_POLL_S)
                    else:
                        result.missed_ranges += 1
                        result.reached_index = max(result.reached_index, client.cluster.status().applied)
                    continue
                result.reached_index = changes.index
                return result


def count_watch_events(
    changes: Iterable[FlowChange],
    generator: BatchGenerator,
    last_stamps: NDArray[np.int64],
    result: FailoverWatchResult,
) -> None:
    """Adds the number of flow changes and duplicates in a watch stream to `result`. `last_stamps` maps each flow to the
    marker value that identifies its latest write, and is updated in place."""
    for change in changes:
        if change.kind is EventKind.PUT and change.batch:
            numbers, stamps = generator.parse_batch(change.batch)
            result.duplicates += int((stamps <= last_stamps[numbers]).sum())
            result.changes += len(numbers)
            last_stamps[numbers] = stamps


@dataclass(frozen=True, slots=True)
class _FailoverRound:
    """The killed node and the timestamps of one kill-and-rejoin round."""

    name: str
    killed_s: float
    restarted_s: float
    rejoined_s: float

    def to_json(self, ack_times_s: list[float]) -> dict[str, Any]:
        """Returns the JSON results of this round. `ack_times_s` holds the times at which writes were acknowledged."""
        return {
            "killed": self.name,
            "gap_s": round(longest_gap_s(ack_times_s, self.killed_s, self.restarted_s), 4),
            "rejoin_gap_s": round(longest_gap_s(ack_times_s, self.restarted_s, self.rejoined_s), 4),
            "rejoin_s": round(self.rejoined_s - self.restarted_s, 4),
        }


def failover(
    run: BenchContext,
    rounds: Annotated[int, BenchOption("Number of times to kill the leader.", 1, constants.BENCH_ROUNDS_MAX)] = 10,
    rate: Annotated[
        float, BenchOption("Updates per second. The rate is maintained even if responses are slow.", 1, 1e9)
    ] = 100_000,
    batch: Annotated[int, BenchOption("Number of records per put.")] = 1_000,
    table: Annotated[int, BenchOption("Number of distinct flows to update.")] = 100_000,
    down: Annotated[
        float, duration_option("Time to wait before restarting the killed node.", 0.1, BENCH_READY_TIMEOUT_S)
    ] = 2.0,
    kind: options.KindOption = FlowKind.IPV4,
) -> BenchReport:
    """Repeatedly kill the leader (SIGKILL) under load.

    Reports how long no write was acknowledged. Exits with status 1 if an acknowledged write was lost or applied twice.

    Examples:
        rocinante bench failover
        rocinante bench failover --rounds 20 --rate 200000 -o json
    """
    table = table // batch * batch or table
    plan = with_current_times(FlowLoadPlan(kind=kind, batch=batch, rate=rate, updates=True, table=table))
    with (
        run.start_local_cluster() as (bench, cluster),
        WorkerPool("checker", [partial(run_duplicate_checker, bench.endpoints, plan)]) as checker,
        WorkerPool("writer", [partial(run_writer, bench.endpoints, plan)]) as load,
    ):
        checker.start_jobs()
        load.start_jobs()
        started_s = time.monotonic()
        wait_until(lambda: load.poll_progress() >= 2 * batch, "the load has started")
        kills = []
        for number in range(rounds):
            run.progress(f"round {number + 1} of {rounds}", number, rounds)
            kills.append(_run_failover_round(cluster, load, down))
        load.stop()
        ended_s = time.monotonic()
        writer_result: FailoverWriterResult = load.results(timeout_s=BENCH_WRITE_TIMEOUT_S + BENCH_READY_TIMEOUT_S)[0]
        checker.stop(writer_result.last_index)
        run.progress("verifying the writes", rounds, rounds)
        checker_result: FailoverWatchResult = checker.results(timeout_s=2 * BENCH_WATCH_DRAIN_TIMEOUT_S)[0]
        lost = _count_lost_flows(cluster, bench.client, plan.create_batch_generator(), writer_result)
    round_results = [kill.to_json(writer_result.ended_s) for kill in kills]
    return _build_report(
        plan,
        round_results,
        writer_result,
        checker_result,
        lost,
        len(writer_result.ended_s) * batch / (ended_s - started_s),
    )


def _run_failover_round(cluster: LocalCluster, load: WorkerPool, down_s: float) -> _FailoverRound:
    """Kills the leader, restarts it after `down_s` seconds, and waits until it has caught up."""
    node = cluster.wait_for_leader()
    killed_s = time.monotonic()
    cluster.kill(node)
    load.run_for(down_s)
    leader = cluster.wait_for_leader()
    restarted_s = time.monotonic()
    cluster.start(node)
    cluster.wait_ready(node)
    cluster.wait_for_applied_index(node, cluster.applied_index(leader))
    rejoined_s = time.monotonic()
    load.run_for(_ROUND_PAUSE_S)
    return _FailoverRound(cluster.nodes[node].name, killed_s, restarted_s, rejoined_s)


def _count_lost_flows(
    cluster: LocalCluster, client: Client, generator: BatchGenerator, writer_result: FailoverWriterResult
) -> int:
    """Returns the number of flows whose last acknowledged write is missing on at least one node."""
    lost = np.zeros(len(writer_result.acknowledged), bool)
    cluster.wait_until_applied()
    for node in cluster.nodes:
        for first in range(0, len(lost), _VERIFY_BATCH_KEYS):
            numbers = np.arange(first, min(first + _VERIFY_BATCH_KEYS, len(lost)))
            response = client.flows.get_many(generator.pack_keys(numbers), stale=True, endpoint=node.endpoint)
            stamps = np.zeros(len(numbers), np.int64)
            for batch in filter(None, (response.packed.batch, response.packed.variable)):
                found_numbers, stored_stamps = generator.parse_batch(batch)
                stamps[found_numbers - first] = stored_stamps
            lost[numbers] |= stamps < writer_result.acknowledged[numbers]
    return int(lost.sum())


def _build_report(
    plan: FlowLoadPlan,
    rounds: list[dict[str, Any]],
    writer_result: FailoverWriterResult,
    checker_result: FailoverWatchResult,
    lost: int,
    per_second: float,
) -> BenchReport:
    missed_ranges = checker_result.missed_ranges + (checker_result.reached_index < writer_result.last_index)
    gaps = [round_result["gap_s"] for round_result in rounds]
    results = {
        **select_fields(plan, "kind", "rate", "batch", "table"),
        "per_second": round(per_second, 1),
        "gap_median_s": round(statistics.median(gaps), 4),
        "gap_max_s": max(gaps),
        "rejoin_gap_max_s": max(round_result["rejoin_gap_s"] for round_result in rounds),
        "lost": lost,
        "unseen": missed_ranges,
        "twice": checker_result.duplicates,
        "puts_acknowledged": len(writer_result.ended_s),
        "puts_failed": len(writer_result.errors),
        "changes_seen": checker_result.changes,
        "watch_refusals": checker_result.rejections,
        "retries": writer_result.retries,
        "latency": summarize_latency(np.array(writer_result.ended_s) - np.array(writer_result.due_s)),
        "rounds": rounds,
    }
    summary = f"lost {lost}, duplicated {checker_result.duplicates}, missed log ranges {missed_ranges}"
    passed = bool(writer_result.ended_s) and not (
        lost or checker_result.duplicates or missed_ranges or writer_result.errors
    )
    return BenchReport(
        results,
        {
            "killed": "{killed}",
            "write gap s": "{gap_s:.3f}",
            "gap during rejoin s": "{rejoin_gap_s:.3f}",
            "rejoin time s": "{rejoin_s:.1f}",
        },
        rounds,
        text_columns=("killed",),
        notes=(
            f"write gap: median {results['gap_median_s']:.3f} s, max {max(gaps):.3f} s; "
            f"{per_second:,.0f} updates/s overall; {summary}",
        ),
        failure=""
        if passed
        else f"{summary}, failed puts {len(writer_result.errors)}: {'; '.join(writer_result.errors[:3]) or '-'}",
    )
