"""A TCP proxy that simulates network faults: partitions, stalls, limited bandwidth and latency.

It is independent of the protocol. All forwarders of a `Network` run on one dedicated thread."""

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Coroutine, Iterable
from typing import Any, Final

from tests.support.ports import HOST, free_port

CHUNK_BYTES: Final = 256 * 1024
THROTTLE_INTERVAL_S: Final = 0.05
"""A throttled forwarder sends data in bursts that cover this interval."""
IN_FLIGHT_CHUNKS_MAX: Final = 512
"""Maximum number of chunks per connection that have been read but not yet forwarded. Models the buffer of a slow
link."""
OPERATION_TIMEOUT_S: Final = 30.0

Chunk = tuple[float, bytes]
"""The delivery time (`time.monotonic()`) and the data. Empty data means EOF."""


class Forwarder:
    """A TCP proxy from `port` to the `target` port, or to the same port on `host`. Its methods run on the event loop of
    its `Network`."""

    def __init__(self, target: int | None, host: str = HOST) -> None:
        self.port: Final = free_port()
        self._target = self.port if target is None else target
        self._host = host
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._delay_s = 0.0
        self._bytes_per_s = math.inf
        self._corruption: tuple[bytes, bytes] | None = None
        self.forwarded_bytes = 0
        """Bytes forwarded in both directions of all connections."""

    async def open(self) -> None:
        """Starts or resumes accepting connections and forwarding data."""
        self._flowing.set()
        if self._server is None:
            self._server = await asyncio.start_server(self._accept, HOST, self.port, limit=CHUNK_BYTES)

    async def cut(self) -> None:
        """Aborts all existing connections and refuses new ones."""
        if self._server is not None:
            self._server.close()
            self._server = None
        for task in (tasks := list(self._connections)):
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def stall(self) -> None:
        """Holds back all data, including EOF, and keeps the connections open."""
        self._flowing.clear()

    async def delay(self, delay_s: float) -> None:
        """Delays all data that is read after this call by `delay_s`."""
        self._delay_s = delay_s

    async def throttle(self, bytes_per_s: float) -> None:
        """Limits the bandwidth in each direction of each connection."""
        self._bytes_per_s = bytes_per_s

    async def corrupt(self, old: bytes, new: bytes) -> None:
        """Replaces the next occurrence of `old` with `new`, once. An occurrence that spans two reads is missed."""
        self._corruption = old, new

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._connections.add(task)
        writers = [writer]
        try:
            target_reader, target_writer = await asyncio.open_connection(self._host, self._target, limit=CHUNK_BYTES)
            writers.append(target_writer)
            async with asyncio.TaskGroup() as group:
                group.create_task(self._relay(reader, target_writer))
                group.create_task(self._relay(target_reader, writer))
        except* OSError, asyncio.CancelledError:
            pass  # a side closed or the forwarder was cut; the abort below notifies the other
        finally:
            for stream in writers:
                stream.transport.abort()
            self._connections.discard(task)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        queue: asyncio.Queue[Chunk] = asyncio.Queue(IN_FLIGHT_CHUNKS_MAX)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._read_chunks(reader, queue))
            group.create_task(self._deliver_chunks(queue, writer))

    async def _read_chunks(self, reader: asyncio.StreamReader, queue: asyncio.Queue[Chunk]) -> None:
        data = b"-"
        while data:
            data = await reader.read(int(min(CHUNK_BYTES, max(1.0, self._bytes_per_s * THROTTLE_INTERVAL_S))))
            await asyncio.sleep(len(data) / self._bytes_per_s)
            await queue.put((time.monotonic() + self._delay_s, data))

    async def _deliver_chunks(self, queue: asyncio.Queue[Chunk], writer: asyncio.StreamWriter) -> None:
        while True:
            due_s, data = await queue.get()
            if (wait_s := due_s - time.monotonic()) > 0:
                await asyncio.sleep(wait_s)
            await self._flowing.wait()
            if not data:
                with contextlib.suppress(OSError):
                    writer.write_eof()
                return
            if self._corruption is not None and self._corruption[0] in data:
                data, self._corruption = data.replace(*self._corruption, 1), None
            self.forwarded_bytes += len(data)
            writer.write(data)
            await writer.drain()


class Network:
    """A set of forwarders and the thread that runs them. Methods return once they have taken effect. Call `close` when
    done."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="network", daemon=True)
        self._thread.start()
        self._forwarders: list[Forwarder] = []

    def forward(self, target: int | None = None, host: str = HOST) -> Forwarder:
        """Returns an open forwarder to the `target` port. Without `target`, it forwards to its own port number on
        `host`."""

        async def create() -> Forwarder:
            created = Forwarder(target, host)
            await created.open()
            return created

        forwarder = self._run_on_loop(create())
        self._forwarders.append(forwarder)
        return forwarder

    def cut(self, forwarders: Iterable[Forwarder]) -> None:
        self._run_on_loop(_gather_all(forwarder.cut() for forwarder in forwarders))

    def stall(self, forwarders: Iterable[Forwarder]) -> None:
        self._run_on_loop(_gather_all(forwarder.stall() for forwarder in forwarders))

    def delay(self, forwarders: Iterable[Forwarder], delay_s: float) -> None:
        self._run_on_loop(_gather_all(forwarder.delay(delay_s) for forwarder in forwarders))

    def throttle(self, forwarders: Iterable[Forwarder], bytes_per_s: float) -> None:
        self._run_on_loop(_gather_all(forwarder.throttle(bytes_per_s) for forwarder in forwarders))

    def corrupt(self, forwarders: Iterable[Forwarder], old: bytes, new: bytes) -> None:
        self._run_on_loop(_gather_all(forwarder.corrupt(old, new) for forwarder in forwarders))

    def open(self, forwarders: Iterable[Forwarder]) -> None:
        self._run_on_loop(_gather_all(forwarder.open() for forwarder in forwarders))

    def close(self) -> None:
        self.cut(self._forwarders)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(OPERATION_TIMEOUT_S)
        self._loop.close()

    def _run_on_loop[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(OPERATION_TIMEOUT_S)


async def _gather_all(coroutines: Iterable[Coroutine[Any, Any, None]]) -> None:
    await asyncio.gather(*coroutines)
