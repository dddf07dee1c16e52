"""`rocinante bench lookup`: packed look-ups by rocinante.v1.Flow/Get, in a closed loop.

Each process prepares random keys of the table, with a share of keys that do not exist. It checks that each answer has
the right number of flows.
"""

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
"""Different look-ups that a process prepares."""


class Whom(StrEnum):
    """The nodes that answer."""

    FOLLOWER = "follower"
    LEADER = "leader"
    ALL = "all"


@dataclass(frozen=True, slots=True)
class LookupPlan:
    """Which flows are looked up, and how."""

    batch: Annotated[int, Option("Keys in each look-up.", 1, limits.FLOW_LOOKUP_KEYS_MAX)] = 1_000
    clients: Annotated[
        int,
        Option(
            "How many look-ups of a load process wait for their answer at the same time.", 1, bounds.BENCH_IN_FLIGHT_MAX
        ),
    ] = 4
    processes: Annotated[int, Option("How many processes make the load.", 1, bounds.BENCH_PROCESSES_MAX)] = 1
    kind: options.Kind = FlowKind.IPV4
    table: Annotated[int, Option("How many flows are put before the measurement.", 1, bounds.BENCH_TABLE_MAX)] = (
        1_000_000
    )
    misses: Annotated[int, Option("Percentage of keys that the table does not have.", 0, 100)] = 0
    linearizable: Annotated[
        bool,
        Option(
            "Make linearizable look-ups, for which the node asks the leader. The default reads the node's own"
            " table as it is."
        ),
    ] = False
    endpoints: tuple[str, ...] = ()
    timeout: float = limits.REQUEST_TIMEOUT_S

    @property
    def consistency(self) -> str:
        return "linearizable" if self.linearizable else "stale"


async def look_up(plan: LookupPlan, number: int, control: Control) -> Calls:
    """A job: one process's look-ups, until the parent needs no more."""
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
    """(encoded request, number of its keys that exist)."""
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
        Whom, Option("Which node is asked: a follower, the leader, or all in turns.", names="--ask")
    ] = Whom.FOLLOWER,
    seconds: options.Seconds = SECONDS,
    warm_up: options.WarmUp = 1.0,
    keep: options.Keep = False,
    own_cluster: options.Own = False,
) -> Report:
    """Look flows up in batches, and show the flows per second and the latency of a look-up. Every answer is checked.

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
        stretch, calls = bench.run(crew, f"looking up {batch:,} at a time", seconds, warm_up, timeout)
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
    failed = "look-ups found a wrong number of flows" if calls.errors["WRONG_ANSWER"] else "no answer"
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
