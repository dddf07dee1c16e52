"""The load generator for all benchmarks that write flows. It sends encoded batches to rocinante.v1.Flow/Put.

Each writer has its own connection. It runs a closed loop with `in_flight` outstanding batches or, if a rate is set, an
open loop (see load.py). Failed batches are retried only when preloading a table. A batch that timed out, or that was
due but not sent before the end, contributes its waiting time to the latency. Each record is stamped with the scheduled
time of its batch (`payloads.time_to_stamp`). Requests are prepared before the load starts."""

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
from rocinante.tools.bench import constants
from rocinante.tools.bench.constants import check_range
from rocinante.tools.bench.load import CallFailed, CallStats, LoadChannel, open_channels, run_closed_loop, run_open_loop
from rocinante.tools.bench.payloads import (
    BatchEncoding,
    BatchGenerator,
    BatchTemplate,
    FlowKind,
    PrebuiltBatchSupply,
    time_to_stamp,
)
from rocinante.tools.bench.stats import LatencySummary, MeasuredInterval, select_fields, summarize_latency
from rocinante.tools.bench.worker_pool import WorkerJobControl, WorkerPool

PUT_METHOD: Final = "/rocinante.v1.Flow/Put"
UPDATE_ROUNDS: Final = 4
"""Number of update rounds with distinct records. Later rounds reuse the same records with new stamps."""


@dataclass(frozen=True, slots=True)
class FlowLoadPlan:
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
    encoding: BatchEncoding = BatchEncoding.PACKED
    """Batch encoding: packed (as sent by the client's writer) or plain."""
    prepare: int = 0
    """Number of records to prepare before the load starts."""
    timeout: float = limits.REQUEST_TIMEOUT_S
    deadline_ms: int = 0
    updated_ms: int = 0

    def __post_init__(self) -> None:
        check_range("batch", self.batch, 1, limits.FLOW_BATCH_RECORDS_MAX)
        check_range("writers", self.writers, 1, constants.BENCH_CLIENTS_MAX)
        check_range("in-flight", self.in_flight, 1, constants.BENCH_IN_FLIGHT_MAX)
        if self.rate is not None:
            check_range("rate", self.rate, 1, 1e9)
        check_range("table", self.table, 0, constants.BENCH_TABLE_MAX)
        check_range("processes", self.processes, 1, min(self.writers, constants.BENCH_PROCESSES_MAX))
        check_range("timeout", self.timeout, 0.001, limits.REQUEST_TIMEOUT_S_MAX)
        if self.updates and self.table < self.batch:
            raise InvalidArgument(
                "table", f"must have at least one batch of flows to update ({self.batch}), got {self.table}"
            )
        self.create_batch_generator()

    def create_batch_generator(self) -> BatchGenerator:
        times = {"deadline_ms": self.deadline_ms, "updated_ms": self.updated_ms}
        return BatchGenerator(self.kind, self.batch, encoding=self.encoding, **times)

    @property
    def batches_per_table_pass(self) -> int:
        return -(-self.table // self.batch)

    def create_batch_supply(self, *, request: bool = True) -> PrebuiltBatchSupply:
        """Returns a `PrebuiltBatchSupply` that provides the encoded flow batches of this load plan by sequence number.

        For updates, the last batch of a round wraps around to the first flows, and the batches repeat after
        `UPDATE_ROUNDS` rounds."""
        generator = self.create_batch_generator()
        period = UPDATE_ROUNDS * self.batches_per_table_pass if self.updates else None

        def build_batch(number: int) -> BatchTemplate:
            if period is None:
                return generator.build_template(self.first + number * self.batch, request=request)
            round_number, position = divmod(number % period, self.batches_per_table_pass)
            return generator.build_template(
                round_number * self.table + position * self.batch, self.table, request=request
            )

        return PrebuiltBatchSupply(build_batch, period)

    def create_worker_pool(self, seconds: float = 0.0) -> WorkerPool:
        """Returns a worker pool that executes this plan. Its processes prepare enough requests for `seconds` of
        load."""
        rate = self.rate or min(
            constants.BENCH_PREPARED_RECORDS_PER_S, constants.BENCH_PREPARED_BATCHES_PER_S * self.batch
        )
        plan = replace(with_current_times(self), prepare=self.prepare or int(rate * seconds))
        return WorkerPool("load process", [partial(send_batches, plan, number) for number in range(self.processes)])

    def __str__(self) -> str:
        load = f"{self.writers} × {self.in_flight} batches" if self.rate is None else f"{self.rate:,.0f}/s in batches"
        return f"{load} of {self.batch:,}"


def with_current_times(plan: FlowLoadPlan) -> FlowLoadPlan:
    """Returns a copy of the plan whose records have the current time as their update time and expire in one hour."""
    now_ms = time.time_ns() // 1_000_000
    return replace(plan, updated_ms=now_ms, deadline_ms=now_ms + constants.BENCH_FLOW_TTL_MS)


@dataclass(slots=True)
class FlowCallStats(CallStats):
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


async def send_batches(plan: FlowLoadPlan, number: int, control: WorkerJobControl) -> FlowCallStats:
    """Sends one worker process's share of the flow batches in a load plan. Together, the workers send every batch
    once."""
    calls, supply = FlowCallStats(), plan.create_batch_supply()
    writers = range(number, plan.writers, plan.processes)
    channels = await open_channels([plan.endpoints[writer % len(plan.endpoints)] for writer in writers], plan.timeout)
    supply.prepare(range(number, -(-plan.prepare // plan.batch), plan.processes))

    async def put_batch(channel: LoadChannel, number: int, due_s: float) -> bool:
        request = supply.take_batch(number, time_to_stamp(due_s))
        calls.begun = max(calls.begun, number + 1)
        calls.sent_bytes += len(request)
        response = await channel.unary_call(PUT_METHOD, request, flow_pb2.PutFlowsResponse.FromString, plan.timeout)
        if response.records != plan.batch:
            return False
        calls.indexes.append(response.index)
        return True

    async def put_with_retry(channel: LoadChannel, number: int, due_s: float) -> bool:
        while not control.stopping.is_set():
            with suppress(CallFailed):
                if await put_batch(channel, number, due_s):
                    return True
            await asyncio.sleep(constants.BENCH_ERROR_PAUSE_S)
        return False

    batch_count = constants.BENCH_FLOWS_MAX if plan.records is None else -(-plan.records // plan.batch)
    numbers = control.iter_until_stopped(range(number, batch_count, plan.processes))
    report_progress = partial(control.report_progress, unit_size=plan.batch)
    control.wait_for_start()
    if plan.rate is None:
        send_call = put_batch if plan.records is None else put_with_retry
        await run_closed_loop(calls, send_call, numbers, channels, len(writers) * plan.in_flight, report_progress)
    else:
        step_s = plan.batch / plan.rate
        await run_open_loop(
            calls, put_batch, numbers, channels, step_s * plan.processes, report_progress, step_s * number
        )
    for channel in channels:
        channel.close()
    calls.made_late = supply.unprepared_batches
    return calls


@dataclass(frozen=True, slots=True)
class FlowStageResult:
    """The result of one timed stage of flow writes.

    Throughput counts the batches that were acknowledged in the measured interval. Latency counts the batches that were
    scheduled in it."""

    plan: FlowLoadPlan
    written: FlowCallStats
    interval: MeasuredInterval
    leader: str
    """Name of the leader at the end of the stage."""

    @property
    def batches(self) -> int:
        return int(self.interval.contains(self.written.ended_s).sum())

    @property
    def per_second(self) -> float:
        return self.batches * self.plan.batch / self.interval.seconds

    @property
    def latency(self) -> LatencySummary:
        due, ended, waited = map(np.array, (self.written.due_s, self.written.ended_s, self.written.waited_s))
        abandoned_waits = waited[self.interval.contains(self.written.given_up_s)]
        return summarize_latency(np.concatenate([(ended - due)[self.interval.contains(due)], abandoned_waits]))

    def _count_acked_records(self, since_s: float, until_s: float) -> int:
        """Returns the number of records that were acknowledged between the two times."""
        return int(MeasuredInterval(since_s, until_s, []).contains(self.written.ended_s).sum()) * self.plan.batch

    def to_json(self) -> dict[str, Any]:
        plan, written = self.plan, self.written
        acknowledged = max(1, len(written.ended_s) * plan.batch)
        sent = max(1, (len(written.ended_s) + written.errors.total()) * plan.batch)
        sizes = {
            encoding: len(replace(plan, encoding=encoding).create_batch_generator().build_template(0, request=False))
            for encoding in BatchEncoding
        }
        return {
            **select_fields(plan, "kind", "batch", "writers", "rate", "updates", "table", "encoding"),
            "in_flight": plan.in_flight if plan.rate is None else None,
            "seconds": round(self.interval.seconds, 3),
            "batches": self.batches,
            "records": self.batches * plan.batch,
            "given_up": int(self.interval.contains(written.given_up_s).sum()),
            "leader": self.leader,
            "per_second": round(self.per_second, 1),
            "latency": self.latency,
            "errors": dict(written.errors),
            "sent_late": written.late,
            "record_bytes": {encoding.value: round(size / plan.batch, 2) for encoding, size in sizes.items()},
            "client": {
                "cpu_s_per_million": round(1e6 * written.cpu_s / acknowledged, 3),
                "sent_bytes_per_million": round(1e6 * written.sent_bytes / sent),
                "batches_made_late": written.made_late,
            },
            "nodes": self.interval.node_costs(self._count_acked_records),
        }
