"""A TCP proxy between the datacenters of a development cluster that can simulate partitions.

Each datacenter's YAML lists ports of this forwarder as the addresses of the other datacenters' nodes, and the forwarder
relays connections to those nodes. Partitioning a datacenter aborts its existing connections, discarding in-flight data,
and new connections are closed immediately. The ports stay bound so that no other program can take them.

All connections run on one event loop in the `forwarder` thread. If one end stops reading, data queues in the kernel and
in this process, up to a small multiple of `BUFFER_BYTES`. The forwarder then stops reading from the other end."""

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
"""Maximum number of connections over all ports. Further connections are closed immediately."""
_ACT_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Route:
    """A port that forwards connections from one datacenter to one node of another datacenter."""

    asking: str
    """The datacenter whose YAML lists the forwarded port."""
    asked: str
    port: int
    """The port on which the forwarder listens."""
    target: int
    """The gRPC port of the target node."""


class Forwarder:
    """Relays TCP connections between development datacenters, and partitions them on request.

    `start`, `set_partitioned` and `close` must be called from the same thread."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self._routes = routes
        self._cut: frozenset[str] = frozenset()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="forwarder", daemon=True)
        self._servers: list[asyncio.Server] = []
        self._open: dict[asyncio.Task[None], Route] = {}
        """The relay task of each open connection, and its route."""

    def start(self) -> None:
        """Binds the forwarded ports and starts relaying. Raises `OSError` if a port is in use."""
        with ExitStack() as undo:
            undo.callback(self._loop.close)
            sockets = [undo.enter_context(socket.create_server((ADDRESS, route.port))) for route in self._routes]
            undo.pop_all()
        self._thread.start()
        self._do(self._listen(sockets))

    def cut_off(self, datacenters: Iterable[str]) -> None:
        """Partitions the given datacenters from all others, and reconnects every datacenter that is not listed."""
        self._do(self._cut_off(frozenset(datacenters)))

    def close(self) -> None:
        if self._thread.is_alive():
            self._do(self._end())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(_ACT_TIMEOUT_S)
            self._loop.close()

    def _do(self, act: Coroutine[object, object, None]) -> None:
        asyncio.run_coroutine_threadsafe(act, self._loop).result(_ACT_TIMEOUT_S)

    # The methods below run on the event loop.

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
        """Relays a connection until both sides have sent EOF. If either side fails or this task is canceled, both sides
        are aborted and in-flight data is discarded."""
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
    """Copies data from `reader` to `writer`, then forwards the EOF."""
    while data := await reader.read(WAITING_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


async def _end_all(tasks: Sequence[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
