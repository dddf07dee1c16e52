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
from tests.benchmarks.systems import RedisCluster, RocinanteCluster

CONCURRENT_CALLS: Final = 1_000
TIMEOUT_S: Final = 120.0
"""Timeout long enough for all concurrent calls to complete on a busy host."""
VALUE: Final = b"x" * 100


def time_sequential_us(call: Callable[[], object], calls: int) -> float:
    started_s = time.perf_counter()
    for _ in range(calls):
        call()
    return 1e6 * (time.perf_counter() - started_s) / calls


async def time_concurrent_us(call: Callable[[], Awaitable[object]]) -> float:
    started_s = time.perf_counter()
    await asyncio.gather(*(call() for _ in range(CONCURRENT_CALLS)))
    return 1e6 * (time.perf_counter() - started_s) / CONCURRENT_CALLS


async def measure_clients(endpoints: list[str], port: int, rounds: int, calls: int) -> dict[str, tuple[float, float]]:
    """Returns the median microseconds per call as (Rocinante, redis-py) for each type of call."""
    samples: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
    redis_client: Any = redis.Redis(ADDRESS, port)
    # The pool has 50 connections.
    pool = redis.asyncio.BlockingConnectionPool(host=ADDRESS, port=port, timeout=TIMEOUT_S)
    with Client(endpoints, timeout_s=TIMEOUT_S) as client, redis_client:
        async with (
            aio.Client(endpoints, timeout_s=TIMEOUT_S) as async_client,
            redis.asyncio.Redis(connection_pool=pool) as async_redis,
        ):
            for round_number in range(rounds + 1):
                round_times = {
                    "put": (
                        time_sequential_us(lambda: client.kv.put("key", VALUE), calls),
                        time_sequential_us(lambda: redis_client.set("key", VALUE), calls),
                    ),
                    "get": (
                        time_sequential_us(lambda: client.kv.get("key"), calls),
                        time_sequential_us(lambda: redis_client.get("key"), calls),
                    ),
                    "put, asyncio": (
                        await time_concurrent_us(lambda: async_client.kv.put("key", VALUE)),
                        await time_concurrent_us(lambda: async_redis.set("key", VALUE)),
                    ),
                    "get, asyncio": (
                        await time_concurrent_us(lambda: async_client.kv.get("key")),
                        await time_concurrent_us(lambda: async_redis.get("key")),
                    ),
                }
                for name, times in round_times.items():
                    if round_number:  # Skip the first round, which opens the connections.
                        samples[name].append(times)
    return {name: (median(us for us, _ in times), median(us for _, us in times)) for name, times in samples.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--calls", type=int, default=1_000, help="number of sequential calls per round")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        RocinanteCluster(Path(directory, "nodes")) as nodes,
        RedisCluster(Path(directory), nodes=1) as server,
    ):
        results = asyncio.run(measure_clients(nodes.endpoints(), server.ports[0], options.rounds, options.calls))
    print(f"{'us per call':<16}{'rocinante':>10}{'redis-py':>10}{'ratio':>7}")
    for name, (rocinante_us, redis_us) in results.items():
        print(f"{name:<16}{rocinante_us:>10.0f}{redis_us:>10.0f}{rocinante_us / redis_us:>7.1f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
