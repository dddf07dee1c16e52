"""Lets a task of an event loop sleep until it has work."""

import asyncio
import math


class Wakeup:
    """Wakes one task. A request that arrives while the task works ends its next wait at once."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def request(self) -> None:
        self._event.set()

    def cancel_request(self) -> None:
        self._event.clear()

    async def wait(self, timeout_s: float = math.inf) -> None:
        """Returns after a request or the timeout."""
        loop = asyncio.get_running_loop()
        timer = loop.call_later(max(timeout_s, 0.0), self._event.set) if timeout_s < math.inf else None
        try:
            await self._event.wait()
        finally:
            self._event.clear()
            if timer is not None:
                timer.cancel()


async def wait_until_readable(descriptor: int) -> None:
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(descriptor, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(descriptor)
