"""`rocinante bench lookup`: measures batched flow lookups (rocinante.v1.Flow/Get with packed keys) in a closed loop.

Each process prepares requests with random keys from the table and a configurable fraction of missing keys. It checks
that every response has the expected number of flows."""

from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from itertools import count
from typing import Annotated, Final

import numpy as np

from rocinante import limits
from rocinante.errors import Unavailable
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench import constants, options
from rocinante.tools.bench.harness import BenchContext
from rocinante.tools.bench.load import CallStats, LoadChannel, open_channels, run_closed_loop
from rocinante.tools.bench.options import DEFAULT_DURATION_S, BenchOption
from rocinante.tools.bench.payloads import BatchGenerator, FlowKind
from rocinante.tools.bench.stats import BenchReport, format_errors, select_fields
from rocinante.tools.bench.worker_pool import WorkerJobControl, WorkerPool

GET_METHOD: Final = "/rocinante.v1.Flow/Get"
_PREPARED_REQUESTS: Final = 64
"""Number of distinct lookup requests that each process prepares."""


class LookupTarget(StrEnum):
    """Selects which nodes receive the lookups."""

    FOLLOWER = "follower"
    LEADER = "leader"
    ALL = "all"


@dataclass(frozen=True, slots=True)
class LookupLoadPlan:
    """The parameters of the lookup benchmark: table size, batch size, concurrency and consistency."""

    batch: Annotated[int, BenchOption("Number of keys per lookup.", 1, limits.FLOW_LOOKUP_KEYS_MAX)] = 1_000
    clients: Annotated[
        int,
        BenchOption("Number of concurrent lookups per load process.", 1, constants.BENCH_IN_FLIGHT_MAX),
    ] = 4
    processes: Annotated[int, BenchOption("Number of load generator processes.", 1, constants.BENCH_PROCESSES_MAX)] = 1
    kind: options.KindOption = FlowKind.IPV4
    table: Annotated[
        int, BenchOption("Number of flows to preload before the measurement.", 1, constants.BENCH_TABLE_MAX)
    ] = 1_000_000
    misses: Annotated[int, BenchOption("Percentage of keys that are not in the table.", 0, 100)] = 0
    linearizable: Annotated[
        bool,
        BenchOption(
            "Use linearizable lookups, for which the node consults the leader. "
            "By default the node reads its local table, which may be stale."
        ),
    ] = False
    endpoints: tuple[str, ...] = ()
    timeout: float = limits.REQUEST_TIMEOUT_S

    @property
    def consistency(self) -> str:
        return "linearizable" if self.linearizable else "stale"


async def run_lookups(plan: LookupLoadPlan, number: int, control: WorkerJobControl) -> CallStats:
    """Sends lookups until the parent process stops the load. Runs as a worker job."""
    calls, requests = CallStats(), _prepare_requests(plan, number)
    channels = await open_channels([plan.endpoints[number % len(plan.endpoints)]], plan.timeout)

    async def send_lookup(channel: LoadChannel, number: int, _due_s: float) -> bool:
        request, expected = requests[number % len(requests)]
        response = await channel.unary_call(GET_METHOD, request, flow_pb2.GetFlowsResponse.FromString, plan.timeout)
        found = response.packed.found
        return len(found) - found.count(0) == expected

    control.wait_for_start()
    on_progress = partial(control.report_progress, unit_size=plan.batch)
    await run_closed_loop(calls, send_lookup, control.iter_until_stopped(count()), channels, plan.clients, on_progress)
    channels[0].close()
    return calls


def _prepare_requests(plan: LookupLoadPlan, seed: int) -> list[tuple[bytes, int]]:
    """Returns random lookup requests as pairs of the encoded request and the number of its keys that exist."""
    rng = np.random.default_rng(seed)
    generator = BatchGenerator(plan.kind, 1)
    requests = []
    consistency = flow_pb2.LINEARIZABLE if plan.linearizable else flow_pb2.STALE
    for _ in range(_PREPARED_REQUESTS):
        numbers = rng.integers(0, plan.table, plan.batch)
        missing = rng.random(plan.batch) < plan.misses / 100
        numbers[missing] += constants.BENCH_FLOWS_MAX // 2
        request = flow_pb2.GetFlowsRequest(packed_keys=generator.pack_keys(numbers), consistency=consistency)
        requests.append((request.SerializeToString(), int((~missing).sum())))
    return requests


def lookup(
    run: BenchContext,
    plan: LookupLoadPlan,
    whom: Annotated[
        LookupTarget, BenchOption("Node to query: a follower, the leader, or all nodes round-robin.", names="--ask")
    ] = LookupTarget.FOLLOWER,
    seconds: options.SecondsOption = DEFAULT_DURATION_S,
    warm_up: options.WarmUpOption = 1.0,
    keep: options.KeepOption = False,
    own_cluster: options.OwnClusterOption = False,
) -> BenchReport:
    """Measure batched flow lookups: flows per second and latency. Every response is verified.

    Examples:
        rocinante bench lookup
        rocinante bench lookup --linearizable --misses 10 --processes 2
    """
    timeout, batch = run.timeout_s or limits.REQUEST_TIMEOUT_S, plan.batch
    with run.open_cluster(force_local=own_cluster, keep=keep) as bench:
        bench.preload_flows(plan.kind, plan.table)
        members = bench.client.cluster.members().members
        endpoints = [
            member.endpoint
            for member in members
            if whom is LookupTarget.ALL or member.leader == (whom is LookupTarget.LEADER)
        ]
        if not endpoints:
            raise Unavailable(f"the cluster has no {whom.value}")
        plan = replace(plan, endpoints=tuple(endpoints if whom is LookupTarget.ALL else endpoints[:1]), timeout=timeout)
        pool = WorkerPool("load process", [partial(run_lookups, plan, number) for number in range(plan.processes)])
        interval, calls = bench.run_load(pool, f"lookups of {batch:,} keys each", seconds, warm_up, timeout)
    measured_calls = calls.completed_in(interval)
    latency = measured_calls.latency
    key_count = len(calls.ended_s) * batch
    per_second = measured_calls.per_second * batch
    results = {
        **select_fields(plan, "kind", "batch", "clients", "processes", "table", "consistency"),
        "misses_percent": plan.misses,
        "seconds": round(interval.seconds, 3),
        "lookups": len(measured_calls.ended_s),
        "flows_per_second": round(per_second, 1),
        "latency": latency,
        "errors": dict(calls.errors),
        "client_cpu_s_per_million": round(1e6 * calls.cpu_s / key_count, 4) if key_count else 0.0,
        "nodes": interval.cpu_shares(),
        "asked": whom.value,
    }
    failed = (
        "some lookups returned the wrong number of flows" if calls.errors["WRONG_ANSWER"] else "no lookup succeeded"
    )
    return BenchReport(
        results,
        {
            "asked": "{asked}",
            "consistency": "{consistency}",
            "batch": "{batch:,}",
            "flows/s": "{flows_per_second:,.0f}",
            "p50 ms": "{latency[p50_ms]:.2f}",
            "p99 ms": "{latency[p99_ms]:.2f}",
            "max ms": "{latency[max_ms]:.2f}",
            "errors": lambda row: format_errors(row["errors"]),
        },
        [results],
        text_columns=("asked", "consistency"),
        failure="" if measured_calls.ended_s and not calls.errors["WRONG_ANSWER"] else failed,
    )
