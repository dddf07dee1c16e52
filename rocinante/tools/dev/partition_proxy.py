"""A TCP proxy between the datacenters of a development cluster that can simulate partitions.

Each datacenter's YAML lists ports of this forwarder as the addresses of the other datacenters' nodes, and the forwarder
relays connections to those nodes. Partitioning a datacenter aborts its existing connections, discarding in-flight data,
and new connections are closed immediately. The ports stay bound so that no other program can take them.

All connections run on one event loop in the `forwarder` thread. If one end stops reading, data queues in the kernel and
in this process, up to a small multiple of `BUFFER_BYTES`. The forwarder then stops reading from the other end."""

import asyncio
import socket
import threading
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

ADDRESS: Final = "127.0.0.1"
BUFFER_BYTES: Final = 256 * 1024
CONNECTIONS_MAX: Final = 256
"""Maximum number of connections over all ports. Further connections are closed immediately."""
_LOOP_CALL_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class ForwardedPort:
    """A port that forwards connections from one datacenter to one node of another datacenter."""

    source_datacenter: str
    """The datacenter whose YAML lists the forwarded port."""
    target_datacenter: str
    port: int
    """The port on which the forwarder listens."""
    target_port: int
    """The gRPC port of the target node."""


class DatacenterLinkProxy:
    """Relays TCP connections between development datacenters, and partitions them on request.

    `start`, `set_partitioned` and `close` must be called from the same thread."""

    def __init__(self, routes: Sequence[ForwardedPort]) -> None:
        self._routes = routes
        self._partitioned: frozenset[str] = frozenset()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="forwarder", daemon=True)
        self._servers: list[asyncio.Server] = []
        self._connections: dict[asyncio.Task[None], ForwardedPort] = {}
        """The relay task of each open connection, and its route."""

    def start(self) -> None:
        """Binds the forwarded ports and starts relaying. Raises `OSError` if a port is in use."""
        with ExitStack() as cleanup:
            cleanup.callback(self._loop.close)
            sockets = [cleanup.enter_context(socket.create_server((ADDRESS, route.port))) for route in self._routes]
            cleanup.pop_all()
        self._thread.start()
        self._run_on_event_loop(self._listen(sockets))

    def set_partitioned(self, datacenters: Iterable[str]) -> None:
        """Partitions the given datacenters from all others, and reconnects every datacenter that is not listed."""
        self._run_on_event_loop(self._apply_partition(frozenset(datacenters)))

    def close(self) -> None:
        if self._thread.is_alive():
            self._run_on_event_loop(self._shut_down())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(_LOOP_CALL_TIMEOUT_S)
            self._loop.close()

    def _run_on_event_loop(self, coroutine: Coroutine[object, object, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(_LOOP_CALL_TIMEOUT_S)

    # The methods below run on the event loop.

    async def _listen(self, sockets: Sequence[socket.socket]) -> None:
        for route, listener in zip(self._routes, sockets, strict=True):
            handler = partial(self._relay_connection, route)
            self._servers.append(await asyncio.start_server(handler, sock=listener, limit=BUFFER_BYTES))

    async def _apply_partition(self, datacenters: frozenset[str]) -> None:
        self._partitioned = datacenters
        await _cancel_tasks([task for task, route in self._connections.items() if self._is_partitioned(route)])

    async def _shut_down(self) -> None:
        for server in self._servers:
            server.close()
        await _cancel_tasks(list(self._connections))

    def _is_partitioned(self, route: ForwardedPort) -> bool:
        return route.source_datacenter in self._partitioned or route.target_datacenter in self._partitioned

    async def _relay_connection(
        self, route: ForwardedPort, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Relays a connection until both sides have sent EOF. If either side fails or this task is canceled, both sides
        are aborted and in-flight data is discarded."""
        task, writers = asyncio.current_task(), [writer]
        assert task is not None
        self._connections[task] = route
        try:
            if self._is_partitioned(route) or len(self._connections) > CONNECTIONS_MAX:
                return
            target_reader, target_writer = await asyncio.open_connection(ADDRESS, route.target_port, limit=BUFFER_BYTES)
            writers.append(target_writer)
            await asyncio.gather(_copy_stream(reader, target_writer), _copy_stream(target_reader, writer))
            for stream_writer in writers:
                stream_writer.close()
                await stream_writer.wait_closed()
        except OSError, asyncio.CancelledError:
            pass
        finally:
            for stream_writer in writers:
                stream_writer.transport.abort()
            del self._connections[task]


async def _copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies data from `reader` to `writer`, then forwards the EOF."""
    while data := await reader.read(BUFFER_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


async def _cancel_tasks(tasks: Sequence[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
