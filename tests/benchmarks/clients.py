"""Compares the call overhead of the Python client with redis-py: `python -m tests.benchmarks.clients`.

Runs a three-node Rocinante cluster and one Redis server that syncs before each response (`appendfsync always`) on the
local host, and alternates between them. Each result is the median over all rounds, in microseconds per call, for
sequential calls and for 1,000 concurrent calls in an event loop."""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from typing import Any, Final

import redis

from rocinante.client import Client, aio
from rocinante.tools.dev.layout import ADDRESS
from tests.benchmarks.systems import Redis, Rocinante

AT_ONCE: Final = 1_000
TIMEOUT_S: Final = 120.0
"""Timeout long enough for all concurrent calls to complete on a busy host."""
VALUE: Final = b"x" * 100


def each_us(call: Callable[[], object], calls: int) -> float:
    began_s = time.perf_counter()
    for _ in range(calls):
        call()
    return 1e6 * (time.perf_counter() - began_s) / calls


async def at_once_us(call: Callable[[], Awaitable[object]]) -> float:
    began_s = time.perf_counter()
    await asyncio.gather(*(call() for _ in range(AT_ONCE)))
    return 1e6 * (time.perf_counter() - began_s) / AT_ONCE


async def measure(endpoints: list[str], port: int, rounds: int, calls: int) -> dict[str, tuple[float, float]]:
    """Returns the median microseconds per call as (Rocinante, redis-py) for each type of call."""
    found: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
    theirs: Any = redis.Redis(ADDRESS, port)
    pool = redis.asyncio.BlockingConnectionPool(host=ADDRESS, port=port, timeout=TIMEOUT_S)  # The pool has 50 connections.
    with Client(endpoints, timeout_s=TIMEOUT_S) as ours, theirs:
        async with (
            aio.Client(endpoints, timeout_s=TIMEOUT_S) as our_tasks,
            redis.asyncio.Redis(connection_pool=pool) as their_tasks,
        ):
            for number in range(rounds + 1):
                now = {
                    "put": (
                        each_us(lambda: ours.kv.put("key", VALUE), calls),
                        each_us(lambda: theirs.set("key", VALUE), calls),
                    ),
                    "get": (each_us(lambda: ours.kv.get("key"), calls), each_us(lambda: theirs.get("key"), calls)),
                    "put, asyncio": (
                        await at_once_us(lambda: our_tasks.kv.put("key", VALUE)),
                        await at_once_us(lambda: their_tasks.set("key", VALUE)),
                    ),
                    "get, asyncio": (
                        await at_once_us(lambda: our_tasks.kv.get("key")),
                        await at_once_us(lambda: their_tasks.get("key")),
                    ),
                }
                for name, times in now.items():
                    if number:  # Skip the first round, which opens the connections.
                        found[name].append(times)
    return {name: (median(us for us, _ in times), median(us for _, us in times)) for name, times in found.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--calls", type=int, default=1_000, help="number of sequential calls per round")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        Rocinante(Path(directory, "nodes")) as nodes,
        Redis(Path(directory), nodes=1) as server,
    ):
        found = asyncio.run(measure(nodes.endpoints(), server.ports[0], options.rounds, options.calls))
    print(f"{'us per call':<16}{'rocinante':>10}{'redis-py':>10}{'ratio':>7}")
    for name, (ours, theirs) in found.items():
        print(f"{name:<16}{ours:>10.0f}{theirs:>10.0f}{ours / theirs:>7.1f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
