"""The load of all benchmarks that write flows: encoded batches, by rocinante.v1.Flow/Put.

Contract. Each writer has its own connection. It is a closed loop with `in_flight` batches in flight or, with a rate, an
open loop (load.py). A failed batch is not repeated, except while a table is filled. A batch that timed out, or was due
and could not be sent before the end, counts in the latency with the time that it had waited. The stamp of a record is
the time when its batch was due (`records.moment`). Requests are made before the load begins.
"""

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
"""Rounds of updates with different records. After them the same records are used again, with new stamps."""


@dataclass(frozen=True, slots=True)
class FlowPlan:
    """One stage. Raises InvalidArgument, which names the option."""

    endpoints: tuple[str, ...] = ()
    """IP:PORT of the nodes; writers are spread over them. Set when the cluster is known."""
    kind: FlowKind = FlowKind.IPV4
    batch: int = 4_096
    """Records of a batch."""
    writers: int = 1
    in_flight: int = 8
    """Batches of one writer in flight, in a closed loop."""
    rate: float | None = None
    """Records per second of all writers together: makes it an open loop."""
    updates: bool = False
    """Update the flows 0 to `table` again and again, instead of writing new ones."""
    table: int = 0
    """Flows in the table before the stage."""
    first: int = 0
    """The number of the first new flow."""
    records: int | None = None
    """End after this many records (whole batches), all of which must succeed: for filling a table."""
    processes: int = 1
    encoding: Encoding = Encoding.PACKED
    """Packed, as the client's writer sends batches, or plain."""
    prepare: int = 0
    """Records to prepare before the load begins."""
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
            raise InvalidArgument("table", f"{self.table} flows to update are fewer than a batch of {self.batch}")
        self.pattern()

    def pattern(self) -> Pattern:
        times = {"deadline_ms": self.deadline_ms, "updated_ms": self.updated_ms}
        return Pattern(self.kind, self.batch, encoding=self.encoding, **times)

    @property
    def batches_of_table(self) -> int:
        return -(-self.table // self.batch)

    def supply(self, *, request: bool = True) -> Supply:
        """The batches by number. For updates, the last batch of a round also has the first flows, and the batches are
        repeated after TURNS rounds."""
        pattern = self.pattern()
        period = TURNS * self.batches_of_table if self.updates else None

        def make(number: int) -> Made:
            if period is None:
                return pattern.made(self.first + number * self.batch, request=request)
            turn, place = divmod(number % period, self.batches_of_table)
            return pattern.made(turn * self.table + place * self.batch, self.table, request=request)

        return Supply(make, period)

    def load(self, seconds: float = 0.0) -> Crew:
        """The processes that carry the plan out. They prepare the requests of so many seconds."""
        rate = self.rate or min(bounds.BENCH_PREPARED_RECORDS_PER_S, bounds.BENCH_PREPARED_BATCHES_PER_S * self.batch)
        plan = replace(fresh(self), prepare=self.prepare or int(rate * seconds))
        return Crew("load process", [partial(send, plan, number) for number in range(self.processes)])

    def __str__(self) -> str:
        load = f"{self.writers} × {self.in_flight} batches" if self.rate is None else f"{self.rate:,.0f}/s in batches"
        return f"{load} of {self.batch:,}"


def fresh(plan: FlowPlan) -> FlowPlan:
    """The plan with records that are written now and end in an hour."""
    now_ms = time.time_ns() // 1_000_000
    return replace(plan, updated_ms=now_ms, deadline_ms=now_ms + bounds.BENCH_FLOW_LIFE_MS)


@dataclass(slots=True)
class FlowCalls(Calls):
    """The batches of a load."""

    indexes: array[int] = field(default_factory=lambda: array("Q"))
    """The log index of each successful batch."""
    begun: int = 0
    """Batches that the load has begun. The next stage numbers its new flows after them."""
    sent_bytes: int = 0
    """Bytes of the requests, without gRPC's own."""
    made_late: int = 0
    """Batches that were not prepared in advance."""

    @property
    def last_index(self) -> int:
        return max(self.indexes, default=0)


async def send(plan: FlowPlan, number: int, control: Control) -> FlowCalls:
    """One process's share of a plan. All processes together send every batch once."""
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
    """A load that ran for some time. Batches that were answered in the measured interval count for the throughput,
    batches that were due in it for the latency."""

    plan: FlowPlan
    written: FlowCalls
    stretch: Stretch
    leader: str
    """The name of the leader at the end."""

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
        """Records that were acknowledged between two times."""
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
