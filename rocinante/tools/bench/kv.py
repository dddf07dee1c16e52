"""`rocinante bench kv`: measures key-value puts and gets in a closed loop.

Times are in seconds unless a name ends in `_ms`. Sizes are in bytes."""

import os
import random
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from typing import Annotated, Any, Final

from rocinante import limits
from rocinante.client import Client, txn
from rocinante.errors import InvalidArgument
from rocinante.pb.etcd import rpc_pb2
from rocinante.tools.bench import constants
from rocinante.tools.bench.constants import check_range
from rocinante.tools.bench.harness import BenchContext, ProgressCallback, progress_reporter
from rocinante.tools.bench.load import CallStats, LoadChannel, iter_call_numbers, open_channels, run_closed_loop
from rocinante.tools.bench.options import DEFAULT_DURATION_S, BenchOption, IntList, duration_option
from rocinante.tools.bench.stats import BenchReport, format_errors, select_fields
from rocinante.tools.bench.worker_pool import WorkerJobControl, WorkerPool, split_evenly

PUT_METHOD: Final = "/etcdserverpb.KV/Put"
RANGE_METHOD: Final = "/etcdserverpb.KV/Range"
VALUE_COUNT: Final = 16
"""Number of random values to generate in advance, so that generating them is not part of the measurement."""


class KvOperation(StrEnum):
    PUT = "put"
    GET = "get"
    MIXED = "mixed"


@dataclass(frozen=True, slots=True)
class KvLoadPlan:
    """The parameters of one stage of the key-value benchmark, in which each of `clients` has one request in flight.

    The stage ends after `seconds` or after `count` calls, whichever is set. Construction raises `InvalidArgument` for
    an invalid option."""

    operation: Annotated[KvOperation, BenchOption("Operation to measure: put, get or mixed.")] = KvOperation.PUT
    seconds: Annotated[
        float | None,
        duration_option(f"Duration of each stage (default {DEFAULT_DURATION_S:g}s, unless --count is given)."),
    ] = None
    count: Annotated[
        int | None,
        BenchOption(
            "End each stage after this many calls instead of after a fixed time.", 1, constants.BENCH_CALLS_MAX
        ),
    ] = None
    key_bytes: Annotated[int, BenchOption("Key size in bytes.", names="--key-size")] = 32
    value_bytes: Annotated[
        int, BenchOption("Value size in bytes.", 0, limits.VALUE_BYTES_MAX, names="--value-size")
    ] = 100
    keys: Annotated[int, BenchOption("Number of distinct keys.", 1, constants.BENCH_KEYS_MAX)] = 1_000
    get_percent: Annotated[int, BenchOption("Percentage of gets in a mixed load.", 0, 100)] = 50
    serializable: Annotated[
        bool,
        BenchOption(
            "Read from the contacted node without consulting the leader. The value may be stale.",
            names="--stale",
        ),
    ] = False
    warm_up: Annotated[float, duration_option("Warm-up time before each stage is measured.", 0)] = 1.0
    processes: Annotated[int, BenchOption("Number of load generator processes.", 1, constants.BENCH_PROCESSES_MAX)] = 1
    clients: int = 1
    endpoints: tuple[str, ...] = ()
    """IP:PORT of the nodes over which the clients are distributed."""
    timeout: float = limits.REQUEST_TIMEOUT_S
    prefix: bytes = b"bench/"

    def __post_init__(self) -> None:
        if self.seconds is not None and self.count is not None:
            raise InvalidArgument(
                "seconds", "cannot be combined with --count: specify either a duration or a number of calls"
            )
        check_range("clients", self.clients, 1, constants.BENCH_CLIENTS_MAX)
        check_range("key-size", self.key_bytes, len(self.prefix) + len(str(self.keys)), limits.KEY_BYTES_MAX)

    @property
    def max_duration_s(self) -> float:
        """The maximum duration of this benchmark stage, in seconds."""
        return self.seconds or (DEFAULT_DURATION_S if self.count is None else constants.BENCH_SECONDS_MAX)

    def make_key(self, number: int) -> bytes:
        """Returns the key with the given sequence number, padded to `key_bytes`."""
        return self.prefix + str(number).zfill(self.key_bytes - len(self.prefix)).encode()


async def run_clients(plan: KvLoadPlan, number: int, control: WorkerJobControl) -> CallStats:
    """Sends one worker process's share of the key-value requests in a load plan, and returns their statistics."""
    calls, clients = CallStats(), split_evenly(plan.clients, number, plan.processes)
    rng = random.Random(number)
    random_index, values = rng.randrange, [os.urandom(plan.value_bytes) for _ in range(VALUE_COUNT)]
    channels = await open_channels(plan.endpoints, plan.timeout)

    async def send_put(channel: LoadChannel, _number: int, _due_s: float) -> bool:
        request = rpc_pb2.PutRequest(
            key=plan.make_key(random_index(plan.keys)), value=values[random_index(VALUE_COUNT)]
        )
        parse = rpc_pb2.PutResponse.FromString
        return (
            await channel.unary_call(PUT_METHOD, request.SerializeToString(), parse, plan.timeout)
        ).header.revision > 0

    async def send_get(channel: LoadChannel, _number: int, _due_s: float) -> bool:
        request = rpc_pb2.RangeRequest(key=plan.make_key(random_index(plan.keys)), serializable=plan.serializable)
        parse = rpc_pb2.RangeResponse.FromString
        return len((await channel.unary_call(RANGE_METHOD, request.SerializeToString(), parse, plan.timeout)).kvs) == 1

    async def send_random_get_or_put(channel: LoadChannel, number: int, due_s: float) -> bool:
        send_call = send_get if rng.random() < plan.get_percent / 100 else send_put
        return await send_call(channel, number, due_s)

    send_call = {KvOperation.PUT: send_put, KvOperation.GET: send_get, KvOperation.MIXED: send_random_get_or_put}[
        plan.operation
    ]
    control.wait_for_start()
    await run_closed_loop(CallStats(), send_call, iter_call_numbers(plan.warm_up), channels, clients)
    max_calls = split_evenly(plan.count or constants.BENCH_CALLS_MAX, number, plan.processes)
    await run_closed_loop(
        calls, send_call, iter_call_numbers(plan.max_duration_s, max_calls), channels, clients, control.report_progress
    )
    for channel in channels:
        channel.close()
    return calls


def kv(
    run: BenchContext,
    *,
    clients: Annotated[
        IntList, BenchOption("Number of concurrent clients. A list such as 1,10,100 runs one stage per value.")
    ] = (1, 10, 100),
    plan: KvLoadPlan,
    target_leader: Annotated[bool, BenchOption("Send all calls to the leader.")] = False,
    keep: Annotated[bool, BenchOption("Do not delete the keys after the benchmark.")] = False,
) -> BenchReport:
    """Measure key-value puts and gets: throughput, latency (median, p99, maximum) and errors.

    Each client sends its next request as soon as it receives the previous response.

    Examples:
        rocinante bench kv
        rocinante bench kv --clients 1,100 --operation get --count 5000 -o json
        rocinante bench kv --operation mixed --get-percent 90 --target-leader
    """
    prefix, timeout = f"bench/{os.urandom(4).hex()}/".encode(), run.timeout_s or limits.REQUEST_TIMEOUT_S
    plans = [
        replace(plan, clients=each, processes=min(plan.processes, each), timeout=timeout, prefix=prefix)
        for each in clients
    ]
    with run.connect(run.endpoints()) as bench:
        endpoints = (bench.leader_endpoint,) if target_leader else bench.endpoints
        plans = [replace(each, endpoints=endpoints) for each in plans]
        if plan.operation is not KvOperation.PUT:
            _preload_keys(bench.client, plans[0])
        warning = f"cleanup failed, keys with the prefix {prefix.decode()} may remain"
        with run.cleanup_on_exit(lambda: bench.client.kv.delete(prefix, prefix=True), warning, keep=keep):
            stages = [_stage_to_json(plan, _run_stage(plan, run.progress)) for plan in plans]
    return BenchReport(
        {**select_fields(plan, "operation", "key_bytes", "value_bytes", "keys", "serializable"), "stages": stages},
        {
            "operation": plan.operation.value,
            "clients": "{clients}",
            "calls": "{calls:,}",
            "errors": lambda stage: format_errors(stage["errors"]),
            "per second": "{per_second:,.0f}",
            "median ms": "{median_ms:.2f}",
            "p99 ms": "{p99_ms:.2f}",
            "max ms": "{max_ms:.2f}",
        },
        stages,
        text_columns=("operation",),
        failure="" if all(stage["calls"] for stage in stages) else "at least one stage had no successful request",
    )


def _run_stage(plan: KvLoadPlan, progress: ProgressCallback) -> CallStats:
    """Runs one stage and returns its call statistics. Raises `Unavailable` if the cluster is unreachable or a load
    process dies."""
    activity = f"{plan.operation}, {plan.clients} client(s)"
    with WorkerPool("load process", [partial(run_clients, plan, number) for number in range(plan.processes)]) as pool:
        pool.start_jobs()
        calls: CallStats = pool.merged_result(
            progress_reporter(progress, activity, plan.warm_up + plan.max_duration_s, plan.count)
        )
    return calls


def _preload_keys(client: Client, plan: KvLoadPlan) -> None:
    """Puts every key once so that no get misses. Propagates errors from `rocinante.client`."""
    value = os.urandom(plan.value_bytes)
    puts_per_request = limits.REQUEST_BYTES_MAX // 2 // (plan.key_bytes + plan.value_bytes)
    batch_size = min(limits.TXN_OPERATIONS_MAX, max(1, puts_per_request))
    for first in range(0, plan.keys, batch_size):
        numbers = range(first, min(plan.keys, first + batch_size))
        client.kv.txn().then(*(txn.put(plan.make_key(number), value) for number in numbers)).commit()


def _stage_to_json(plan: KvLoadPlan, calls: CallStats) -> dict[str, Any]:
    latency = calls.latency
    return {
        "clients": plan.clients,
        "calls": len(calls.ended_s),
        "errors": dict(calls.errors),
        "seconds": round(calls.seconds, 3),
        "per_second": round(calls.per_second, 1),
        "median_ms": latency["p50_ms"],
        **{name: latency[name] for name in ("p99_ms", "max_ms", "mean_ms")},
    }
