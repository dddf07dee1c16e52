"""Forwards connections between the datacenters of a development cluster, and cuts them on request.

In a datacenter's YAML, another one's node has a port of this forwarder as its address. The forwarder carries
connections to the node. While a datacenter is cut off it closes new connections at once, and it has broken the existing
ones with all data in flight. It keeps the port, so that no other program gets it.

All connections run on one event loop in the thread `forwarder`. If one end does not read, data waits in the kernel and,
up to a few times `WAITING_BYTES`, here; then the forwarder stops reading at the other end.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

ADDRESS: Final = "127.0.0.1"
WAITING_BYTES: Final = 256 * 1024
CONNECTIONS_MAX: Final = 256
"""The most connections on all ports together. Further ones are closed at once."""
_ACT_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Route:
    """A forwarded port: from one datacenter to one node of another."""

    asking: str
    """The datacenter whose YAML has the port."""
    asked: str
    port: int
    """The port in that YAML."""
    target: int
    """The node's own port."""


class Forwarder:
    """One thread calls `start`, `cut_off` and `close`."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self._routes = routes
        self._cut: frozenset[str] = frozenset()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="forwarder", daemon=True)
        self._servers: list[asyncio.Server] = []
        self._open: dict[asyncio.Task[None], Route] = {}
        """The task of each connection."""

    def start(self) -> None:
        """Opens the forwarded ports. Raises OSError when one is taken."""
        with ExitStack() as undo:
            undo.callback(self._loop.close)
            sockets = [undo.enter_context(socket.create_server((ADDRESS, route.port))) for route in self._routes]
            undo.pop_all()
        self._thread.start()
        self._do(self._listen(sockets))

    def cut_off(self, datacenters: Iterable[str]) -> None:
        """Cuts these datacenters off from all others, and reconnects all that are not named."""
        self._do(self._cut_off(frozenset(datacenters)))

    def close(self) -> None:
        if self._thread.is_alive():
            self._do(self._end())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(_ACT_TIMEOUT_S)
            self._loop.close()

    def _do(self, act: Coroutine[object, object, None]) -> None:
        asyncio.run_coroutine_threadsafe(act, self._loop).result(_ACT_TIMEOUT_S)

    # The following methods run on the loop.

    async def _listen(self, sockets: Sequence[socket.socket]) -> None:
        for route, each in zip(self._routes, sockets, strict=True):
            carry = partial(self._carry, route)
            self._servers.append(await asyncio.start_server(carry, sock=each, limit=WAITING_BYTES))

    async def _cut_off(self, datacenters: frozenset[str]) -> None:
        self._cut = datacenters
        await _end_all([task for task, route in self._open.items() if self._is_cut(route)])

    async def _end(self) -> None:
        for server in self._servers:
            server.close()
        await _end_all(list(self._open))

    def _is_cut(self, route: Route) -> bool:
        return route.asking in self._cut or route.asked in self._cut

    async def _carry(self, route: Route, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Carries a connection until both ends have sent everything. If one breaks, or this task is cancelled, both
        break, with all data in flight."""
        task, ends = asyncio.current_task(), [writer]
        assert task is not None
        self._open[task] = route
        try:
            if self._is_cut(route) or len(self._open) > CONNECTIONS_MAX:
                return
            far_reader, far_writer = await asyncio.open_connection(ADDRESS, route.target, limit=WAITING_BYTES)
            ends.append(far_writer)
            await asyncio.gather(_pass(reader, far_writer), _pass(far_reader, writer))
            for end in ends:
                end.close()
                await end.wait_closed()
        except (OSError, asyncio.CancelledError):
            pass
        finally:
            for end in ends:
                end.transport.abort()
            del self._open[task]


async def _pass(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Passes data on, and then its end."""
    while data := await reader.read(WAITING_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


async def _end_all(tasks: Sequence[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
