"""Waits for the agent's sockets on the event loop.

uvloop stops polling a socket forever once that has an error, and a netlink socket reports lost messages as one. The
loop therefore polls only an epoll descriptor, which has no errors of its own."""

import asyncio
import select
from collections.abc import Callable, Iterable

from rocinante.agents.flow_watcher import Pollable


class PollSet:
    """Must be created and closed on the event loop. Each source comes with the callback that reads it."""

    def __init__(self, sources: Iterable[tuple[Pollable, Callable[[], None]]]) -> None:
        self._loop = asyncio.get_running_loop()
        self._callbacks = {source.fileno(): read for source, read in sources}
        self._epoll = select.epoll()
        for descriptor in self._callbacks:
            self._epoll.register(descriptor, select.EPOLLIN)
        self._muted: set[int] = set()
        self._wakeup = asyncio.Event()
        self._loop.add_reader(self._epoll.fileno(), self._wakeup.set)

    def mute(self, sources: Iterable[Pollable]) -> None:
        """Mutes these sources, and no others. A muted source does not end a wait, and is read after each."""
        muted = {source.fileno() for source in sources}
        for descriptor in muted - self._muted:
            self._epoll.unregister(descriptor)
        for descriptor in self._muted - muted:
            self._epoll.register(descriptor, select.EPOLLIN)
        self._muted = muted

    async def read(self, timeout_s: float) -> None:
        """Waits for input or the timeout, and runs the callbacks in the order of their sources."""
        timer = self._loop.call_later(timeout_s, self._wakeup.set)
        await self._wakeup.wait()
        self._wakeup.clear()
        timer.cancel()
        ready = self._muted.union(descriptor for descriptor, _ in self._epoll.poll(0))
        for descriptor, read in self._callbacks.items():
            if descriptor in ready:
                read()

    def close(self) -> None:
        self._loop.remove_reader(self._epoll.fileno())
        self._epoll.close()
