"""`rocinante bench failover`: repeatedly kills the leader with SIGKILL while a client writes at a fixed rate.

The client uses `client.flows.writer()`, as applications do. It updates flows 0 to `table` round-robin and stamps each
record with the number of times that its flow has been written. A watcher reads every change from before the first write
until after the last one. The report has two correctness counters:
- `lost`: flows for which any node, queried at the end, has an older stamp than the last acknowledged one.
- `twice`: changes that the watcher received again, or after a later change of the same flow. Log ranges that the
  watcher missed are counted separately, because `twice` cannot cover them.

The gap of a round is the longest time without an acknowledgment between the kill and the restart of the killed node.
The gap while that node rejoins is reported separately."""

from __future__ import annotations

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
from rocinante.tools.bench import bounds, options
from rocinante.tools.bench.bounds import BENCH_POLL_S, BENCH_READY_TIMEOUT_S, BENCH_WATCH_END_S, BENCH_WRITE_TIMEOUT_S
from rocinante.tools.bench.clusters import OwnCluster
from rocinante.tools.bench.flows import FlowPlan, fresh
from rocinante.tools.bench.harness import Run
from rocinante.tools.bench.options import Option, lasting
from rocinante.tools.bench.payloads import FlowKind, Pattern
from rocinante.tools.bench.stats import Report, fields_of, latency_of, longest_gap_s
from rocinante.tools.bench.watch import close_at
from rocinante.tools.bench.worker_pool import Control, Crew, until

_READ_KEYS: Final = 8_192
_REFUSED_S: Final = 5.0
"""If a watch from a log index is rejected for this long, the watcher treats that index as no longer available."""
_SETTLE_S: Final = 1.0
"""Delay between the end of a round and the next kill."""


@dataclass(slots=True)
class Written:
    """The writes that were acknowledged or failed during the failover benchmark."""
    acknowledged: NDArray[np.int64]
    """Highest acknowledged stamp of each flow, or 0 if there is none."""
    due_s: list[float] = field(default_factory=list)
    ended_s: list[float] = field(default_factory=list)
    """Completion time of each acknowledged put."""
    errors: list[str] = field(default_factory=list)
    last_index: int = 0
    retries: int = 0


def write(endpoints: tuple[str, ...], plan: FlowPlan, control: Control) -> Written:
    """Writes flows with `client.flows.writer()` at a fixed rate (open loop). Runs as a worker job."""
    supply, written, lock = plan.supply(request=False), Written(np.zeros(plan.table, np.int64)), threading.Lock()
    supply.prepare(itertools.count())

    def note(flows: slice, stamp: int, due_s: float, future: Future[PutFlowsResult]) -> None:
        error, now_s = future.exception(), time.monotonic()
        with lock:
            if error is not None:
                written.errors.append(str(error))
                return
            known = written.acknowledged[flows]
            np.maximum(known, stamp, out=known)
            written.due_s.append(due_s)
            written.ended_s.append(now_s)
            written.last_index = max(written.last_index, future.result().index)

    assert plan.rate is not None
    with Client(endpoints, timeout_s=BENCH_WRITE_TIMEOUT_S) as client:
        client.cluster.members()
        # The client's writer always packs its batches, regardless of the plan's encoding.
        with client.flows.writer(timeout_s=BENCH_WRITE_TIMEOUT_S, when_unavailable="fail") as writer:
            control.ready()
            due_s = time.monotonic()
            for turn in control.while_needed(itertools.count()):
                control.stopping.wait(max(0.0, due_s - time.monotonic()))
                first, stamp = turn % plan.batches_of_table * plan.batch, turn // plan.batches_of_table + 1
                flows = slice(first, first + plan.batch)
                writer.submit(supply.take(turn, stamp)).add_done_callback(partial(note, flows, stamp, due_s))
                due_s += plan.batch / plan.rate
                control.note(turn + 1, each=plan.batch)
            try:
                writer.flush()
            except RocinanteError as error:
                written.errors.append(error.message)
            written.retries = writer.counters.retries
    return written


@dataclass(slots=True)
class Checked:
    """Counts of the received, duplicate and missed changes that the failover benchmark's watcher observed."""

    changes: int = 0
    twice: int = 0
    unseen: int = 0
    """Number of log ranges that the watcher missed."""
    reached: int = 0
    refused: int = 0
    """Number of times that a watch on another node was rejected temporarily, without any loss of changes."""


def check(endpoints: tuple[str, ...], plan: FlowPlan, control: Control) -> Checked:
    """Watches all flow changes and counts duplicates. Runs as a worker job until it reaches the log index in the
    parent's stop message."""
    seen, pattern, last = Checked(), plan.pattern(), np.zeros(plan.table, np.int64)
    refused_at, refused_s = -1, 0.0
    with Client(endpoints, timeout_s=BENCH_WRITE_TIMEOUT_S) as client:
        seen.reached = client.cluster.status().applied
        control.ready()
        while True:
            with client.flows.watch(from_index=seen.reached, batches=True) as changes:
                close_at(control, changes)
                try:
                    read(changes, pattern, last, seen)
                except OutOfRange:
                    # A node that has not yet applied what was read from another node also rejects the index. The index
                    # is really unavailable only if it is rejected for a long time.
                    if changes.index != refused_at:
                        refused_at, refused_s = changes.index, time.monotonic()
                    seen.reached = changes.index
                    if time.monotonic() - refused_s < _REFUSED_S:
                        seen.refused += 1
                        time.sleep(BENCH_POLL_S)
                    else:
                        seen.unseen += 1
                        seen.reached = max(seen.reached, client.cluster.status().applied)
                    continue
                seen.reached = changes.index
                return seen


def read(changes: Iterable[FlowChange], pattern: Pattern, last: NDArray[np.int64], seen: Checked) -> None:
    """Adds the changes and duplicates in a watch stream to `result`. `last_stamps` holds the latest stamp of each flow
    and is updated in place."""
    for change in changes:
        if change.kind is EventKind.PUT and change.batch:
            numbers, stamps = pattern.read(change.batch)
            seen.twice += int((stamps <= last[numbers]).sum())
            seen.changes += len(numbers)
            last[numbers] = stamps


@dataclass(frozen=True, slots=True)
class _Kill:
    """The killed node and the timestamps of one kill-and-rejoin round."""
    name: str
    at_s: float
    started_s: float
    back_s: float

    def document(self, ended_s: list[float]) -> dict[str, Any]:
        """Returns the JSON results of this round. `ack_times_s` holds the times at which writes were acknowledged."""
        return {
            "killed": self.name,
            "gap_s": round(longest_gap_s(ended_s, self.at_s, self.started_s), 4),
            "rejoin_gap_s": round(longest_gap_s(ended_s, self.started_s, self.back_s), 4),
            "rejoin_s": round(self.back_s - self.started_s, 4),
        }


def failover(
    run: Run,
    rounds: Annotated[int, Option("Number of times to kill the leader.", 1, bounds.BENCH_ROUNDS_MAX)] = 10,
    rate: Annotated[
        float, Option("Updates per second. The rate is maintained even if responses are slow.", 1, 1e9)
    ] = 100_000,
    batch: Annotated[int, Option("Number of records per put.")] = 1_000,
    table: Annotated[int, Option("Number of distinct flows to update.")] = 100_000,
    down: Annotated[float, lasting("Time to wait before restarting the killed node.", 0.1, BENCH_READY_TIMEOUT_S)] = 2.0,
    kind: options.Kind = FlowKind.IPV4,
) -> Report:
    """Repeatedly kill the leader (SIGKILL) under load.

    Reports how long no write was acknowledged. Exits with status 1 if an acknowledged write was lost or applied twice.

    Examples:
        rocinante bench failover
        rocinante bench failover --rounds 20 --rate 200000 -o json
    """
    table = table // batch * batch or table
    plan = fresh(FlowPlan(kind=kind, batch=batch, rate=rate, updates=True, table=table))
    with (
        run.own_nodes() as (bench, own),
        Crew("checker", [partial(check, own.endpoints, plan)]) as checker,
        Crew("writer", [partial(write, own.endpoints, plan)]) as load,
    ):
        checker.go()
        load.go()
        began_s = time.monotonic()
        until(lambda: load.done() >= 2 * batch, "the load has started")
        kills = []
        for number in range(rounds):
            run.progress(f"round {number + 1} of {rounds}", number, rounds)
            kills.append(_kill(own, load, down))
        load.stop()
        ended_s = time.monotonic()
        written: Written = load.results(timeout_s=BENCH_WRITE_TIMEOUT_S + BENCH_READY_TIMEOUT_S)[0]
        checker.stop(written.last_index)
        run.progress("verifying the writes", rounds, rounds)
        checked: Checked = checker.results(timeout_s=2 * BENCH_WATCH_END_S)[0]
        lost = _lost(own, bench.client, plan.pattern(), written)
    found = [kill.document(written.ended_s) for kill in kills]
    return _report(plan, found, written, checked, lost, len(written.ended_s) * batch / (ended_s - began_s))


def _kill(own: OwnCluster, load: Crew, down_s: float) -> _Kill:
    """Kills the leader, restarts it after `down_s` seconds, and waits until it has caught up."""
    name = own.wait_leader()
    at_s = time.monotonic()
    own.kill(name)
    load.watch_for(down_s)
    leader = own.wait_leader()
    started_s = time.monotonic()
    own.start(name)
    own.wait_ready(name)
    own.wait_applied(name, own.applied(leader))
    back_s = time.monotonic()
    load.watch_for(_SETTLE_S)
    return _Kill(name, at_s, started_s, back_s)


def _lost(own: OwnCluster, client: Client, pattern: Pattern, written: Written) -> int:
    """Returns the number of flows for which any node has an older stamp than the last acknowledged one."""
    lost = np.zeros(len(written.acknowledged), bool)
    index = max(own.applied(name) for name in own.nodes)
    for name, node in own.nodes.items():
        own.wait_applied(name, index)
        for first in range(0, len(lost), _READ_KEYS):
            numbers = np.arange(first, min(first + _READ_KEYS, len(lost)))
            answer = client.flows.get_many(pattern.keys(numbers), stale=True, endpoint=node.endpoint)
            stamps = np.zeros(len(numbers), np.int64)
            for batch in filter(None, (answer.packed.batch, answer.packed.variable)):
                found, theirs = pattern.read(batch)
                stamps[found - first] = theirs
            lost[numbers] |= stamps < written.acknowledged[numbers]
    return int(lost.sum())


def _report(
    plan: FlowPlan, rounds: list[dict[str, Any]], written: Written, checked: Checked, lost: int, per_second: float
) -> Report:
    unseen = checked.unseen + (checked.reached < written.last_index)
    gaps = [one["gap_s"] for one in rounds]
    figures = {
        **fields_of(plan, "kind", "rate", "batch", "table"),
        "per_second": round(per_second, 1),
        "gap_median_s": round(statistics.median(gaps), 4),
        "gap_max_s": max(gaps),
        "rejoin_gap_max_s": max(one["rejoin_gap_s"] for one in rounds),
        "lost": lost,
        "unseen": unseen,
        "twice": checked.twice,
        "puts_acknowledged": len(written.ended_s),
        "puts_failed": len(written.errors),
        "changes_seen": checked.changes,
        "watch_refusals": checked.refused,
        "retries": written.retries,
        "latency": latency_of(np.array(written.ended_s) - np.array(written.due_s)),
        "rounds": rounds,
    }
    wrong = f"lost {lost}, duplicated {checked.twice}, missed log ranges {unseen}"
    passed = bool(written.ended_s) and not (lost or checked.twice or unseen or written.errors)
    return Report(
        figures,
        {
            "killed": "{killed}",
            "write gap s": "{gap_s:.3f}",
            "gap during rejoin s": "{rejoin_gap_s:.3f}",
            "rejoin time s": "{rejoin_s:.1f}",
        },
        rounds,
        words=("killed",),
        notes=(
            f"write gap: median {figures['gap_median_s']:.3f} s, max {max(gaps):.3f} s; {per_second:,.0f} updates/s overall; {wrong}",
        ),
        failed="" if passed else f"{wrong}, failed puts {len(written.errors)}: {'; '.join(written.errors[:3]) or '-'}",
    )
