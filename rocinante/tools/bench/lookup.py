"""`rocinante bench lookup`: measures batched flow lookups (rocinante.v1.Flow/Get with packed keys) in a closed loop.

Each process prepares requests with random keys from the table and a configurable fraction of missing keys. It checks
that every response has the expected number of flows."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from itertools import count
from typing import Annotated, Final

import numpy as np

from rocinante import limits
from rocinante.errors import Unavailable
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench import bounds, options
from rocinante.tools.bench.harness import Run
from rocinante.tools.bench.load import Calls, LoadChannel, closed_loop, open_channels
from rocinante.tools.bench.options import SECONDS, Option
from rocinante.tools.bench.payloads import FlowKind, Pattern
from rocinante.tools.bench.stats import Report, errors_text, fields_of
from rocinante.tools.bench.worker_pool import Control, Crew

GET: Final = "/rocinante.v1.Flow/Get"
_ASKED: Final = 64
"""Number of distinct lookup requests that each process prepares."""


class Whom(StrEnum):
    """Selects which nodes receive the lookups."""

    FOLLOWER = "follower"
    LEADER = "leader"
    ALL = "all"


@dataclass(frozen=True, slots=True)
class LookupPlan:
    """The parameters of the lookup benchmark: table size, batch size, concurrency and consistency."""

    batch: Annotated[int, Option("Number of keys per lookup.", 1, limits.FLOW_LOOKUP_KEYS_MAX)] = 1_000
    clients: Annotated[
        int,
        Option(
            "Number of concurrent lookups per load process.", 1, bounds.BENCH_IN_FLIGHT_MAX
        ),
    ] = 4
    processes: Annotated[int, Option("Number of load generator processes.", 1, bounds.BENCH_PROCESSES_MAX)] = 1
    kind: options.Kind = FlowKind.IPV4
    table: Annotated[int, Option("Number of flows to preload before the measurement.", 1, bounds.BENCH_TABLE_MAX)] = (
        1_000_000
    )
    misses: Annotated[int, Option("Percentage of keys that are not in the table.", 0, 100)] = 0
    linearizable: Annotated[
        bool,
        Option(
            "Use linearizable lookups, for which the node consults the leader. By default the node reads its local table, which may be stale."
        ),
    ] = False
    endpoints: tuple[str, ...] = ()
    timeout: float = limits.REQUEST_TIMEOUT_S

    @property
    def consistency(self) -> str:
        return "linearizable" if self.linearizable else "stale"


async def look_up(plan: LookupPlan, number: int, control: Control) -> Calls:
    """Sends lookups until the parent process stops the load. Runs as a worker job."""
    calls, asked = Calls(), _requests(plan, number)
    channels = await open_channels([plan.endpoints[number % len(plan.endpoints)]], plan.timeout)

    async def ask(channel: LoadChannel, number: int, _due_s: float) -> bool:
        request, expected = asked[number % len(asked)]
        answer = await channel.ask(GET, request, flow_pb2.GetFlowsResponse.FromString, plan.timeout)
        found = answer.packed.found
        return len(found) - found.count(0) == expected

    control.ready()
    note = partial(control.note, each=plan.batch)
    await closed_loop(calls, ask, control.while_needed(count()), channels, plan.clients, note)
    channels[0].close()
    return calls


def _requests(plan: LookupPlan, seed: int) -> list[tuple[bytes, int]]:
    """Returns random lookup requests as pairs of the encoded request and the number of its keys that exist."""
    rng, pattern, made = np.random.default_rng(seed), Pattern(plan.kind, 1), []
    consistency = flow_pb2.LINEARIZABLE if plan.linearizable else flow_pb2.STALE
    for _ in range(_ASKED):
        numbers = rng.integers(0, plan.table, plan.batch)
        missing = rng.random(plan.batch) < plan.misses / 100
        numbers[missing] += bounds.BENCH_FLOWS_MAX // 2
        request = flow_pb2.GetFlowsRequest(packed_keys=pattern.keys(numbers), consistency=consistency)
        made.append((request.SerializeToString(), int((~missing).sum())))
    return made


def lookup(
    run: Run,
    plan: LookupPlan,
    whom: Annotated[
        Whom, Option("Node to query: a follower, the leader, or all nodes round-robin.", names="--ask")
    ] = Whom.FOLLOWER,
    seconds: options.Seconds = SECONDS,
    warm_up: options.WarmUp = 1.0,
    keep: options.Keep = False,
    own_cluster: options.Own = False,
) -> Report:
    """Measure batched flow lookups: flows per second and latency. Every response is verified.

    Examples:
        rocinante bench lookup
        rocinante bench lookup --linearizable --misses 10 --processes 2
    """
    timeout, batch = run.timeout_s or limits.REQUEST_TIMEOUT_S, plan.batch
    with run.cluster(own=own_cluster, keep=keep) as bench:
        bench.fill(plan.kind, plan.table)
        members = bench.client.cluster.members().members
        asked = [each.endpoint for each in members if whom is Whom.ALL or each.leader == (whom is Whom.LEADER)]
        if not asked:
            raise Unavailable(f"the cluster has no {whom.value}")
        plan = replace(plan, endpoints=tuple(asked if whom is Whom.ALL else asked[:1]), timeout=timeout)
        crew = Crew("load process", [partial(look_up, plan, number) for number in range(plan.processes)])
        stretch, calls = bench.run(crew, f"lookups of {batch:,} keys each", seconds, warm_up, timeout)
    found = calls.answered_in(stretch)
    latency, sought, per_second = found.latency, len(calls.ended_s) * batch, found.per_second * batch
    figures = {
        **fields_of(plan, "kind", "batch", "clients", "processes", "table", "consistency"),
        "misses_percent": plan.misses,
        "seconds": round(stretch.seconds, 3),
        "lookups": len(found.ended_s),
        "flows_per_second": round(per_second, 1),
        "latency": latency,
        "errors": dict(calls.errors),
        "client_cpu_s_per_million": round(1e6 * calls.cpu_s / sought, 4) if sought else 0.0,
        "nodes": stretch.shares(),
        "asked": whom.value,
    }
    failed = "some lookups returned the wrong number of flows" if calls.errors["WRONG_ANSWER"] else "no lookup succeeded"
    return Report(
        figures,
        {
            "asked": "{asked}",
            "consistency": "{consistency}",
            "batch": "{batch:,}",
            "flows/s": "{flows_per_second:,.0f}",
            "p50 ms": "{latency[p50_ms]:.2f}",
            "p99 ms": "{latency[p99_ms]:.2f}",
            "max ms": "{latency[max_ms]:.2f}",
            "errors": lambda one: errors_text(one["errors"]),
        },
        [figures],
        words=("asked", "consistency"),
        failed="" if found.ended_s and not calls.errors["WRONG_ANSWER"] else failed,
    )
