"""The rate limit API of the asyncio client."""

from rocinante.client import rate_limits as limits
from rocinante.client.aio.bridge import (
    AsyncWrapper,
    wrap_blocking,
    wrap_nonblocking,
    wrap_property,
)


class AsyncLimits(AsyncWrapper):
    """Asynchronous rate limit API (`client.limits`). Decisions are made locally and need no `await`."""

    take = wrap_nonblocking(limits.RateLimitClient.take)
    refund = wrap_nonblocking(limits.RateLimitClient.refund)

    wait = wrap_blocking(limits.RateLimitClient.wait)
    limited = wrap_blocking(limits.RateLimitClient.limited)
    clear = wrap_blocking(limits.RateLimitClient.clear)
    usage = wrap_blocking(limits.RateLimitClient.usage)
    close = wrap_blocking(limits.RateLimitClient.close)
    problem = wrap_property(limits.RateLimitClient.problem)

    @property
    def front_end(self) -> str:
        """The name of this process in the output of `rocinante limit list`."""
        return str(self._wrapped.front_end)

    @front_end.setter
    def front_end(self, name: str) -> None:
        self._wrapped.front_end = name
