"""`rocinante bench kv`: measures key-value puts and gets in a closed loop.

Times are in seconds unless a name ends in `_ms`. Sizes are in bytes."""

from __future__ import annotations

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
from rocinante.tools.bench import bounds
from rocinante.tools.bench.bounds import within
from rocinante.tools.bench.harness import Progress, Run, pace
from rocinante.tools.bench.load import Calls, LoadChannel, closed_loop, numbers_for, open_channels
from rocinante.tools.bench.options import SECONDS, Ints, Option, lasting
from rocinante.tools.bench.stats import Report, errors_text, fields_of
from rocinante.tools.bench.worker_pool import Control, Crew, share

PUT: Final = "/etcdserverpb.KV/Put"
RANGE: Final = "/etcdserverpb.KV/Range"
VALUES: Final = 16
"""Number of random values to generate in advance, so that generating them is not part of the measurement."""


class Operation(StrEnum):
    PUT = "put"
    GET = "get"
    MIXED = "mixed"


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one key-value stage, in which each of `clients` has one call in flight.

    The stage ends after `seconds` or after `count` calls, whichever is set. Construction raises `InvalidArgument` for
    an invalid option."""

    operation: Annotated[Operation, Option("Operation to measure: put, get or mixed.")] = Operation.PUT
    seconds: Annotated[
        float | None, lasting(f"Duration of each stage (default {SECONDS:g}s, unless --count is given).")
    ] = None
    count: Annotated[
        int | None, Option("End each stage after this many calls instead of after a fixed time.", 1, bounds.BENCH_CALLS_MAX)
    ] = None
    key_bytes: Annotated[int, Option("Key size in bytes.", names="--key-size")] = 32
    value_bytes: Annotated[
        int, Option("Value size in bytes.", 0, limits.VALUE_BYTES_MAX, names="--value-size")
    ] = 100
    keys: Annotated[int, Option("Number of distinct keys.", 1, bounds.BENCH_KEYS_MAX)] = 1_000
    get_percent: Annotated[int, Option("Percentage of gets in a mixed load.", 0, 100)] = 50
    serializable: Annotated[
        bool,
        Option(
            "Read from the contacted node without consulting the leader. The value may be stale.",
            names="--stale --serializable",
        ),
    ] = False
    warm_up: Annotated[float, lasting("Warm-up time before each stage is measured.", 0)] = 1.0
    processes: Annotated[int, Option("Number of load generator processes.", 1, bounds.BENCH_PROCESSES_MAX)] = 1
    clients: int = 1
    endpoints: tuple[str, ...] = ()
    """IP:PORT of the nodes over which the clients are distributed."""
    timeout: float = limits.REQUEST_TIMEOUT_S
    prefix: bytes = b"bench/"

    def __post_init__(self) -> None:
        if self.seconds is not None and self.count is not None:
            raise InvalidArgument("seconds", "cannot be combined with --count: specify either a duration or a number of calls")
        within("clients", self.clients, 1, bounds.BENCH_CLIENTS_MAX)
        within("key-size", self.key_bytes, len(self.prefix) + len(str(self.keys)), limits.KEY_BYTES_MAX)

    @property
    def lasts_s(self) -> float:
        """The maximum duration of the stage."""
        return self.seconds or (SECONDS if self.count is None else bounds.BENCH_SECONDS_MAX)

    def key(self, number: int) -> bytes:
        """Returns the key with the given sequence number, padded to `key_bytes`."""
        return self.prefix + str(number).zfill(self.key_bytes - len(self.prefix)).encode()


async def load(plan: Plan, number: int, control: Control) -> Calls:
    """Runs one worker process's share of the plan's calls and returns their statistics."""
    calls, clients = Calls(), share(plan.clients, number, plan.processes)
    drawing = random.Random(number)
    draw, values = drawing.randrange, [os.urandom(plan.value_bytes) for _ in range(VALUES)]
    channels = await open_channels(plan.endpoints, plan.timeout)

    async def put(channel: LoadChannel, _number: int, _due_s: float) -> bool:
        request = rpc_pb2.PutRequest(key=plan.key(draw(plan.keys)), value=values[draw(VALUES)])
        parse = rpc_pb2.PutResponse.FromString
        return (await channel.ask(PUT, request.SerializeToString(), parse, plan.timeout)).header.revision > 0

    async def get(channel: LoadChannel, _number: int, _due_s: float) -> bool:
        request = rpc_pb2.RangeRequest(key=plan.key(draw(plan.keys)), serializable=plan.serializable)
        parse = rpc_pb2.RangeResponse.FromString
        return len((await channel.ask(RANGE, request.SerializeToString(), parse, plan.timeout)).kvs) == 1

    async def mixed(channel: LoadChannel, number: int, due_s: float) -> bool:
        ask = get if drawing.random() < plan.get_percent / 100 else put
        return await ask(channel, number, due_s)

    ask = {Operation.PUT: put, Operation.GET: get, Operation.MIXED: mixed}[plan.operation]
    control.ready()
    await closed_loop(Calls(), ask, numbers_for(plan.warm_up), channels, clients)
    most = share(plan.count or bounds.BENCH_CALLS_MAX, number, plan.processes)
    await closed_loop(calls, ask, numbers_for(plan.lasts_s, most), channels, clients, control.note)
    for channel in channels:
        channel.close()
    return calls


def kv(
    run: Run,
    *,
    clients: Annotated[
        Ints, Option("Number of concurrent clients. A list such as 1,10,100 runs one stage per value.")
    ] = (1, 10, 100),
    plan: Plan,
    target_leader: Annotated[bool, Option("Send all calls to the leader.")] = False,
    keep: Annotated[bool, Option("Do not delete the keys after the benchmark.")] = False,
) -> Report:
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
    with run.bench(run.endpoints()) as bench:
        endpoints = (bench.leader,) if target_leader else bench.endpoints
        plans = [replace(each, endpoints=endpoints) for each in plans]
        if plan.operation is not Operation.PUT:
            _fill(bench.client, plans[0])
        left = f"cleanup failed, keys with the prefix {prefix.decode()} may remain"
        with run.clearing(lambda: bench.client.kv.delete(prefix, prefix=True), left, keep=keep):
            stages = [_stage(plan, _measured(plan, run.progress)) for plan in plans]
    return Report(
        {**fields_of(plan, "operation", "key_bytes", "value_bytes", "keys", "serializable"), "stages": stages},
        {
            "operation": plan.operation.value,
            "clients": "{clients}",
            "calls": "{calls:,}",
            "errors": lambda stage: errors_text(stage["errors"]),
            "per second": "{per_second:,.0f}",
            "median ms": "{median_ms:.2f}",
            "p99 ms": "{p99_ms:.2f}",
            "max ms": "{max_ms:.2f}",
        },
        stages,
        words=("operation",),
        failed="" if all(stage["calls"] for stage in stages) else "at least one stage had no successful request",
    )


def _measured(plan: Plan, progress: Progress) -> Calls:
    """Runs one stage and returns its call statistics. Raises `Unavailable` if the cluster is unreachable or a load
    process dies."""
    what = f"{plan.operation}, {plan.clients} client(s)"
    with Crew("load process", [partial(load, plan, number) for number in range(plan.processes)]) as crew:
        crew.go()
        calls: Calls = crew.total(pace(progress, what, plan.warm_up + plan.lasts_s, plan.count))
    return calls


def _fill(client: Client, plan: Plan) -> None:
    """Puts every key once so that no get misses. Propagates errors from `rocinante.client`."""
    value = os.urandom(plan.value_bytes)
    fitting = limits.REQUEST_BYTES_MAX // 2 // (plan.key_bytes + plan.value_bytes)
    at_once = min(limits.TXN_OPERATIONS_MAX, max(1, fitting))
    for first in range(0, plan.keys, at_once):
        numbers = range(first, min(plan.keys, first + at_once))
        client.kv.txn().then(*(txn.put(plan.key(number), value) for number in numbers)).commit()


def _stage(plan: Plan, calls: Calls) -> dict[str, Any]:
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
