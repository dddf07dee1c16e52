"""A TCP proxy that drops connections at the worst moments: before a request reaches the node, or after the node has
applied it but before the response is delivered.

The proxy does not parse HTTP. A key appears verbatim in the request bytes, which is enough to recognize the request."""

import asyncio
import random
from asyncio import StreamReader, StreamWriter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from enum import Enum

from tests.integration.client.aio_adapter import background_event_loop

CHUNK_BYTES = 65_536


class DropPoint(Enum):
    BEFORE = "the request is dropped"
    AFTER = "the request is forwarded and applied, but the response is dropped"


class ChaosProxy:
    """TCP proxy to the port `target` that injects the faults configured with `drop_on` and `drop_randomly`."""

    def __init__(self, target: int) -> None:
        self._target = target
        self._drop_rules: dict[bytes, tuple[DropPoint, Callable[[], bool]]] = {}
        self._rng, self._probability = random.Random(0), 0.0
        self.injected: list[DropPoint] = []
        """The faults injected so far."""
        self._stack = ExitStack()
        self._loop = self._stack.enter_context(background_event_loop())
        start = asyncio.start_server(self._accept, "127.0.0.1", 0)
        self._server = asyncio.run_coroutine_threadsafe(start, self._loop).result()
        self.endpoint = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def drop_on(self, marker: bytes, drop_point: DropPoint, is_applied: Callable[[], bool] = lambda: True) -> None:
        """Drops the connection, once, when the client sends bytes that contain `marker`. With `DropPoint.AFTER`, it
        first waits until `is_applied` returns true."""
        self._drop_rules[marker] = (drop_point, is_applied)

    def drop_randomly(self, seed: int, probability: float) -> None:
        """Drops the connection with the given probability on each transfer, in either direction."""
        self._rng, self._probability = random.Random(seed), probability

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._shutdown(), self._loop).result()
        self._stack.close()

    async def _shutdown(self) -> None:
        self._server.close()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _accept(self, client_reader: StreamReader, client_writer: StreamWriter) -> None:
        writers = [client_writer]
        try:
            with suppress(OSError):
                node_reader, node_writer = await asyncio.open_connection("127.0.0.1", self._target)
                writers.append(node_writer)
                responses_allowed = asyncio.Event()  # cleared to hold back responses
                responses_allowed.set()
                forwarders = [
                    self._forward_to_node(client_reader, node_writer, responses_allowed),
                    self._forward_to_client(node_reader, client_writer, responses_allowed),
                ]
                tasks = list(map(asyncio.ensure_future, forwarders))
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()
        finally:
            for writer in writers:
                writer.transport.abort()

    async def _forward_to_node(
        self, client_reader: StreamReader, node_writer: StreamWriter, responses_allowed: asyncio.Event
    ) -> None:
        while data := await client_reader.read(CHUNK_BYTES):
            marker = next((marker for marker in self._drop_rules if marker in data), None)
            drop_point, is_applied = (
                self._drop_rules.pop(marker) if marker else (DropPoint.BEFORE if self._should_drop() else None, bool)
            )
            if drop_point is not None:
                self.injected.append(drop_point)
            if drop_point is DropPoint.BEFORE:
                return
            if drop_point is DropPoint.AFTER:
                responses_allowed.clear()
            node_writer.write(data)
            await node_writer.drain()
            if drop_point is DropPoint.AFTER:
                while not await asyncio.to_thread(is_applied):
                    await asyncio.sleep(0.002)
                return

    async def _forward_to_client(
        self, node_reader: StreamReader, client_writer: StreamWriter, responses_allowed: asyncio.Event
    ) -> None:
        while data := await node_reader.read(CHUNK_BYTES):
            await responses_allowed.wait()
            if self._should_drop():
                self.injected.append(DropPoint.AFTER)
                return
            client_writer.write(data)
            await client_writer.drain()

    def _should_drop(self) -> bool:
        return self._rng.random() < self._probability
