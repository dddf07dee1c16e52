"""Benchmarks operations on a large flow table: `python -m tests.benchmarks.large_flows expiry|search [--help]`.

|expiry  a million flows expire in the same second on three nodes that receive updates at a fixed rate; measures the
|        time until every node has removed them, and the update latency before and during the expiry
|search  three nodes serve continuous single-flow lookups; measures the duration of a search by address, and whether
|        the search delays the lookups
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np

from rocinante.client import Client, FlowSelection
from rocinante.flows import format_address, packed
from rocinante.tools.bench.bounds import BENCH_POLL_S, BENCH_ZONE
from rocinante.tools.bench.clusters import OwnCluster
from rocinante.tools.bench.flows import FlowCalls, FlowPlan
from rocinante.tools.bench.harness import Bench
from rocinante.tools.bench.load import Calls
from rocinante.tools.bench.lookup import LookupPlan, look_up
from rocinante.tools.bench.payloads import HEADER_BYTES, FlowKind, Pattern
from rocinante.tools.bench.stats import Stretch, differences, latency_of, longest_gap_s, machine
from rocinante.tools.bench.worker_pool import Crew, until

BATCH: Final = 10_000
LEAD_S: Final = 30
"""Time until the first flows expire. All flows must be written by then."""
_SERVICES_INSIDE: Final = b"\x0a\0\0"
"""Prefix of the services that sort below all clients and so are the first endpoint in a key.

The other services sort above the clients (see tools/bench/traffic.py)."""


def with_cluster(measure: Callable[[Bench, OwnCluster, argparse.Namespace], dict[str, float]]) -> Callable[..., object]:
    def run(options: argparse.Namespace) -> dict[str, float]:
        with (
            tempfile.TemporaryDirectory(prefix="large-flows-") as directory,
            OwnCluster(Path(directory)) as own,
            Client(own.endpoints, timeout_s=60, try_timeout_s=30) as client,
        ):
            return measure(Bench(client, own.endpoints), own, options)

    return run


def put_ending(client: Client, flows: int, deadline_ms: int) -> None:
    """Writes flows that all expire at `deadline_ms`, in a separate zone."""
    made = Pattern(FlowKind.IPV4, BATCH, zone=BENCH_ZONE + 1, deadline_ms=deadline_ms, updated_ms=deadline_ms)
    for first in range(0, flows, BATCH):
        batch = bytearray(made.batch(first, 1))
        rows = np.frombuffer(batch, np.uint8, offset=HEADER_BYTES).reshape(BATCH, made.record_bytes)
        rows[:, made.key_bytes :][:, :8] = np.frombuffer(deadline_ms.to_bytes(8, "big"), np.uint8)
        client.flows.put(bytes(packed(bytes(batch))))


def expiry(bench: Bench, own: OwnCluster, options: argparse.Namespace) -> dict[str, float]:
    deadline_ms = int((time.time() + LEAD_S) * 1000)
    put_ending(bench.client, options.flows, deadline_ms)
    plan = FlowPlan((bench.leader,), batch=1_000, rate=options.rate, updates=True, table=20_000)
    bench.write(replace(plan, rate=None, records=plan.table), "the long-lived flows")
    with plan.load(LEAD_S) as load:
        load.go()
        load.watch_for(deadline_ms / 1000 - time.time())
        due_s, before = time.monotonic(), bench.nodes.figures()
        until(
            lambda: all(int(own.status(name)["flows"]) <= plan.table for name in own.nodes),
            "every node has removed the expired flows",
            BENCH_POLL_S,
        )
        gone_s = time.monotonic() - due_s
        busy_s = sum(node.values["cpu_s"] for node in differences(before, bench.nodes.figures()))
        written: FlowCalls = load.finish(plan.timeout)
    found = {"flows": options.flows, "updates_per_second": options.rate, "gone_after_s": gone_s}
    for name, began_s, ended_s in (("before", due_s - gone_s, due_s), ("during", due_s, due_s + gone_s)):
        due, ended = np.array(written.due_s), np.array(written.ended_s)
        latency = latency_of((ended - due)[Stretch(began_s, ended_s, []).has(due)])
        found |= {f"p50_{name}_ms": latency["p50_ms"], f"p99_{name}_ms": latency["p99_ms"]}
        found[f"gap_{name}_ms"] = 1000 * longest_gap_s(written.ended_s, began_s, ended_s)
    return found | {"updates_late": written.late, "processor_s_while_expiring": busy_s}


def client_of(key: bytes) -> str:
    """Returns the client address in a flow key. A client has a few hundred flows, whereas a service may have a
    million."""
    return format_address(key[8:12] if key[4:7] == _SERVICES_INSIDE else key[4:8])


def search(bench: Bench, _own: OwnCluster, options: argparse.Namespace) -> dict[str, float]:
    bench.fill(FlowKind.IPV4, options.flows)
    pattern, took_s, found = Pattern(FlowKind.IPV4, 1), [], 0
    plan = LookupPlan(endpoints=(bench.leader,), table=options.flows, batch=1, clients=1)
    with Crew("load process", [partial(look_up, plan, 0)]) as load:
        load.go()
        load.watch_for(2.0)
        began_s = time.monotonic()
        for number in range(options.searches):
            address = client_of(pattern.keys([number * (options.flows // options.searches)]))
            searched_s = time.monotonic()
            found += len(list(bench.client.flows.list(FlowSelection(address=address), stale=True)))
            took_s.append(time.monotonic() - searched_s)
        during = Stretch(began_s, time.monotonic(), [])
        calls: Calls = load.finish(plan.timeout)
    before = calls.answered_in(Stretch(0.0, began_s, [])).latency
    return {
        "flows": options.flows,
        "found": found,
        "search_median_ms": 1000 * median(took_s),
        "search_max_ms": 1000 * max(took_s),
        "lookup_p99_before_ms": before["p99_ms"],
        "lookup_p99_during_ms": calls.answered_in(during).latency["p99_ms"],
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    measures = {"expiry": with_cluster(expiry), "search": with_cluster(search)}
    parser.add_argument("measure", choices=measures)
    parser.add_argument("--flows", type=int, default=1_000_000, help="number of flows in the table (default: 1,000,000)")
    parser.add_argument("--rate", type=float, default=100_000, help="updates per second (`expiry` only)")
    parser.add_argument("--searches", type=int, default=20, help="number of searches (`search` only)")
    options = parser.parse_args()
    print(json.dumps({**machine(), "measured": measures[options.measure](options)}, indent=2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
