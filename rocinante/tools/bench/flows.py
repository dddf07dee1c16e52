"""The load generator for all benchmarks that write flows. It sends encoded batches to rocinante.v1.Flow/Put.

Each writer has its own connection. It runs a closed loop with `in_flight` outstanding batches or, if a rate is set, an
open loop (see load.py). Failed batches are retried only when preloading a table. A batch that timed out, or that was
due but not sent before the end, contributes its waiting time to the latency. Each record is stamped with the scheduled
time of its batch (`payloads.time_to_stamp`). Requests are prepared before the load starts."""

from __future__ import annotations

import asyncio
import time
from array import array
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

import numpy as np

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench import bounds
from rocinante.tools.bench.bounds import within
from rocinante.tools.bench.load import CallFailed, Calls, LoadChannel, closed_loop, open_channels, open_loop
from rocinante.tools.bench.payloads import Encoding, FlowKind, Made, Pattern, Supply, moment
from rocinante.tools.bench.stats import Latency, Stretch, fields_of, latency_of
from rocinante.tools.bench.worker_pool import Control, Crew

PUT: Final = "/rocinante.v1.Flow/Put"
TURNS: Final = 4
"""Number of update rounds with distinct records. Later rounds reuse the same records with new stamps."""


@dataclass(frozen=True, slots=True)
class FlowPlan:
    """The parameters of one stage of flow writes. Construction raises `InvalidArgument` for an invalid option."""

    endpoints: tuple[str, ...] = ()
    """IP:PORT of the nodes over which the writers are distributed. Set once the cluster is known."""
    kind: FlowKind = FlowKind.IPV4
    batch: int = 4_096
    """Number of records per batch."""
    writers: int = 1
    in_flight: int = 8
    """Number of in-flight batches per writer in a closed loop."""
    rate: float | None = None
    """Total records per second over all writers. If set, the load is an open loop."""
    updates: bool = False
    """Whether to update flows 0 to `table` repeatedly instead of writing new flows."""
    table: int = 0
    """Number of flows in the table before the stage starts."""
    first: int = 0
    """Sequence number of the first new flow."""
    records: int | None = None
    """If set, stop after this many records (in complete batches), all of which must succeed. Used to preload a
    table."""
    processes: int = 1
    encoding: Encoding = Encoding.PACKED
    """Batch encoding: packed (as sent by the client's writer) or plain."""
    prepare: int = 0
    """Number of records to prepare before the load starts."""
    timeout: float = limits.REQUEST_TIMEOUT_S
    deadline_ms: int = 0
    updated_ms: int = 0

    def __post_init__(self) -> None:
        within("batch", self.batch, 1, limits.FLOW_BATCH_RECORDS_MAX)
        within("writers", self.writers, 1, bounds.BENCH_CLIENTS_MAX)
        within("in-flight", self.in_flight, 1, bounds.BENCH_IN_FLIGHT_MAX)
        if self.rate is not None:
            within("rate", self.rate, 1, 1e9)
        within("table", self.table, 0, bounds.BENCH_TABLE_MAX)
        within("processes", self.processes, 1, min(self.writers, bounds.BENCH_PROCESSES_MAX))
        within("timeout", self.timeout, 0.001, limits.REQUEST_TIMEOUT_S_MAX)
        if self.updates and self.table < self.batch:
            raise InvalidArgument("table", f"must have at least one batch of flows to update ({self.batch}), got {self.table}")
        self.pattern()

    def pattern(self) -> Pattern:
        times = {"deadline_ms": self.deadline_ms, "updated_ms": self.updated_ms}
        return Pattern(self.kind, self.batch, encoding=self.encoding, **times)

    @property
    def batches_of_table(self) -> int:
        return -(-self.table // self.batch)

    def supply(self, *, request: bool = True) -> Supply:
        """Returns a `BatchSupply` that produces this plan's batches by sequence number.

        For updates, the last batch of a round wraps around to the first flows, and the batches repeat after
        `UPDATE_ROUNDS` rounds."""
        pattern = self.pattern()
        period = TURNS * self.batches_of_table if self.updates else None

        def make(number: int) -> Made:
            if period is None:
                return pattern.made(self.first + number * self.batch, request=request)
            turn, place = divmod(number % period, self.batches_of_table)
            return pattern.made(turn * self.table + place * self.batch, self.table, request=request)

        return Supply(make, period)

    def load(self, seconds: float = 0.0) -> Crew:
        """Returns a worker pool that executes this plan. Its processes prepare enough requests for `seconds` of
        load."""
        rate = self.rate or min(bounds.BENCH_PREPARED_RECORDS_PER_S, bounds.BENCH_PREPARED_BATCHES_PER_S * self.batch)
        plan = replace(fresh(self), prepare=self.prepare or int(rate * seconds))
        return Crew("load process", [partial(send, plan, number) for number in range(self.processes)])

    def __str__(self) -> str:
        load = f"{self.writers} × {self.in_flight} batches" if self.rate is None else f"{self.rate:,.0f}/s in batches"
        return f"{load} of {self.batch:,}"


def fresh(plan: FlowPlan) -> FlowPlan:
    """Returns a copy of the plan whose records have the current time as their update time and expire in one hour."""
    now_ms = time.time_ns() // 1_000_000
    return replace(plan, updated_ms=now_ms, deadline_ms=now_ms + bounds.BENCH_FLOW_LIFE_MS)


@dataclass(slots=True)
class FlowCalls(Calls):
    """Call statistics of a flow write load, in which each call is one batch."""

    indexes: array[int] = field(default_factory=lambda: array("Q"))
    """Log index of each successful batch."""
    begun: int = 0
    """Number of batches that were started. The next stage numbers its new flows after these."""
    sent_bytes: int = 0
    """Total size of the requests, excluding gRPC overhead."""
    made_late: int = 0
    """Number of batches that had to be built during the measurement."""

    @property
    def last_index(self) -> int:
        return max(self.indexes, default=0)


async def send(plan: FlowPlan, number: int, control: Control) -> FlowCalls:
    """Sends one worker process's share of the plan's batches. Together, the processes send every batch once."""
    calls, supply = FlowCalls(), plan.supply()
    writers = range(number, plan.writers, plan.processes)
    channels = await open_channels([plan.endpoints[writer % len(plan.endpoints)] for writer in writers], plan.timeout)
    supply.prepare(range(number, -(-plan.prepare // plan.batch), plan.processes))

    async def put(channel: LoadChannel, number: int, due_s: float) -> bool:
        request = supply.take(number, moment(due_s))
        calls.begun = max(calls.begun, number + 1)
        calls.sent_bytes += len(request)
        answer = await channel.ask(PUT, request, flow_pb2.PutFlowsResponse.FromString, plan.timeout)
        if answer.records != plan.batch:
            return False
        calls.indexes.append(answer.index)
        return True

    async def put_surely(channel: LoadChannel, number: int, due_s: float) -> bool:
        while not control.stopping.is_set():
            with suppress(CallFailed):
                if await put(channel, number, due_s):
                    return True
            await asyncio.sleep(bounds.BENCH_ERROR_PAUSE_S)
        return False

    last = bounds.BENCH_FLOWS_MAX if plan.records is None else -(-plan.records // plan.batch)
    numbers, note = control.while_needed(range(number, last, plan.processes)), partial(control.note, each=plan.batch)
    control.ready()
    if plan.rate is None:
        ask = put if plan.records is None else put_surely
        await closed_loop(calls, ask, numbers, channels, len(writers) * plan.in_flight, note)
    else:
        step_s = plan.batch / plan.rate
        await open_loop(calls, put, numbers, channels, step_s * plan.processes, note, step_s * number)
    for channel in channels:
        channel.close()
    calls.made_late = supply.made_late
    return calls


@dataclass(frozen=True, slots=True)
class Stage:
    """The result of one timed stage of flow writes.

    Throughput counts the batches that were acknowledged in the measured interval. Latency counts the batches that were
    scheduled in it."""

    plan: FlowPlan
    written: FlowCalls
    stretch: Stretch
    leader: str
    """Name of the leader at the end of the stage."""

    @property
    def batches(self) -> int:
        return int(self.stretch.has(self.written.ended_s).sum())

    @property
    def per_second(self) -> float:
        return self.batches * self.plan.batch / self.stretch.seconds

    @property
    def latency(self) -> Latency:
        due, ended, waited = map(np.array, (self.written.due_s, self.written.ended_s, self.written.waited_s))
        given_up = waited[self.stretch.has(self.written.given_up_s)]
        return latency_of(np.concatenate([(ended - due)[self.stretch.has(due)], given_up]))

    def _answered(self, since_s: float, until_s: float) -> int:
        """Returns the number of records that were acknowledged between the two times."""
        return int(Stretch(since_s, until_s, []).has(self.written.ended_s).sum()) * self.plan.batch

    def document(self) -> dict[str, Any]:
        plan, written = self.plan, self.written
        acknowledged = max(1, len(written.ended_s) * plan.batch)
        sent = max(1, (len(written.ended_s) + written.errors.total()) * plan.batch)
        sizes = {each: len(replace(plan, encoding=each).pattern().made(0, request=False)) for each in Encoding}
        return {
            **fields_of(plan, "kind", "batch", "writers", "rate", "updates", "table", "encoding"),
            "in_flight": plan.in_flight if plan.rate is None else None,
            "seconds": round(self.stretch.seconds, 3),
            "batches": self.batches,
            "records": self.batches * plan.batch,
            "given_up": int(self.stretch.has(written.given_up_s).sum()),
            "leader": self.leader,
            "per_second": round(self.per_second, 1),
            "latency": self.latency,
            "errors": dict(written.errors),
            "sent_late": written.late,
            "record_bytes": {each.value: round(size / plan.batch, 2) for each, size in sizes.items()},
            "client": {
                "cpu_s_per_million": round(1e6 * written.cpu_s / acknowledged, 3),
                "sent_bytes_per_million": round(1e6 * written.sent_bytes / sent),
                "batches_made_late": written.made_late,
            },
            "nodes": self.stretch.costs(self._answered),
        }
