"""A variant of the rate limit agent that stores its counters in Redis, as a baseline for comparison:

    python -m rocinante.tools.bench.ratelimit_redis PORT REDIS_PORT LIMITS

It issues INCRBY and EXPIRE for each request, which is the usual way to implement rate limits on Redis."""

import asyncio
import sys
import time
from pathlib import Path
from typing import Any, cast

import uvloop
lazy from redis import Redis

from rocinante.agents.ratelimit.config import load_rules
from rocinante.agents.ratelimit.metrics import RatelimitCounters
from rocinante.agents.ratelimit.server import RatelimitHttpHandler, RatelimitServer
from rocinante.agents.ratelimit.service import RatelimitDecider
from rocinante.agents.ratelimit.thread_priority import enable_realtime_priority
from rocinante.client.rate_limits import RateLimitClient
from rocinante.tools.dev.layout import ADDRESS


class RedisLimits:
    """A Redis-backed substitute for the methods of `client.limits` that the agent uses. Its calls block on Redis."""

    def __init__(self, port: int) -> None:
        self._redis: Any = Redis(ADDRESS, port)

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def decide(
        self, window: int, digest: bytes, limit: int, units: int, _already_used: bool = False
    ) -> tuple[bool, int]:
        pipeline = self._redis.pipeline(transaction=False)
        key = window.to_bytes(8) + digest
        used, _ = pipeline.incrby(key, units).expire(key, window >> 32).execute()
        return used <= limit, used

    def credit(self, window: int, digest: bytes, units: int) -> tuple[int, int]:
        return units, self.decide(window, digest, 0, -units)[1]

    def refused(self, *_: object) -> None:
        """Does nothing, because the benchmark does not report rejected requests."""


async def _serve(port: int, redis: int, limits: Path) -> None:
    tally = RatelimitCounters()
    decider = RatelimitDecider(cast(RateLimitClient, RedisLimits(redis)), load_rules([limits]), tally)
    server = RatelimitServer(decider, RatelimitHttpHandler(decider, tally, str, str))
    server.listen(ADDRESS, port)
    await server.start()
    await asyncio.get_running_loop().create_future()


if __name__ == "__main__":
    enable_realtime_priority()
    uvloop.run(_serve(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3])))
