"""A TCP proxy that drops connections at the worst moments: before a request reaches the node, or after the node has
applied it but before the response is delivered.

The proxy does not parse HTTP. A key appears verbatim in the request bytes, which is enough to recognize the request."""

from __future__ import annotations

import asyncio
import random
from asyncio import StreamReader, StreamWriter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from enum import Enum

from tests.integration.client.aio_adapter import event_loop

CHUNK_BYTES = 65_536


class Cut(Enum):
    BEFORE = "the request is dropped"
    AFTER = "the request is forwarded and applied, but the response is dropped"


class ChaosProxy:
    """TCP proxy to the port `target` that injects the faults configured with `drop_on` and `drop_randomly`."""

    def __init__(self, target: int) -> None:
        self._target = target
        self._cuts: dict[bytes, tuple[Cut, Callable[[], bool]]] = {}
        self._random, self._share = random.Random(0), 0.0
        self.made: list[Cut] = []
        """The faults injected so far."""
        self._stack = ExitStack()
        self._loop = self._stack.enter_context(event_loop())
        listening = asyncio.start_server(self._accept, "127.0.0.1", 0)
        self._server = asyncio.run_coroutine_threadsafe(listening, self._loop).result()
        self.endpoint = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def cut(self, marker: bytes, how: Cut, done: Callable[[], bool] = lambda: True) -> None:
        """Drops the connection, once, when the client sends bytes that contain `marker`. With `DropPoint.AFTER`, it
        first waits until `is_applied` returns true."""
        self._cuts[marker] = (how, done)

    def be_random(self, seed: int, share: float) -> None:
        """Drops the connection with the given probability on each transfer, in either direction."""
        self._random, self._share = random.Random(seed), share

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._end(), self._loop).result()
        self._stack.close()

    async def _end(self) -> None:
        self._server.close()
        ways = asyncio.all_tasks() - {asyncio.current_task()}
        for way in ways:
            way.cancel()
        await asyncio.gather(*ways, return_exceptions=True)

    async def _accept(self, near: StreamReader, to_near: StreamWriter) -> None:
        ends = [to_near]
        try:
            with suppress(OSError):
                far, to_far = await asyncio.open_connection("127.0.0.1", self._target)
                ends.append(to_far)
                passes = asyncio.Event()  # cleared to hold back responses
                passes.set()
                ways = [self._to_node(near, to_far, passes), self._to_client(far, to_near, passes)]
                tasks = list(map(asyncio.ensure_future, ways))
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()
        finally:
            for end in ends:
                end.transport.abort()

    async def _to_node(self, near: StreamReader, to_far: StreamWriter, passes: asyncio.Event) -> None:
        while data := await near.read(CHUNK_BYTES):
            marker = next((marker for marker in self._cuts if marker in data), None)
            how, done = self._cuts.pop(marker) if marker else (Cut.BEFORE if self._is_unlucky() else None, bool)
            if how is not None:
                self.made.append(how)
            if how is Cut.BEFORE:
                return
            if how is Cut.AFTER:
                passes.clear()
            to_far.write(data)
            await to_far.drain()
            if how is Cut.AFTER:
                while not await asyncio.to_thread(done):
                    await asyncio.sleep(0.002)
                return

    async def _to_client(self, far: StreamReader, to_near: StreamWriter, passes: asyncio.Event) -> None:
        while data := await far.read(CHUNK_BYTES):
            await passes.wait()
            if self._is_unlucky():
                self.made.append(Cut.AFTER)
                return
            to_near.write(data)
            await to_near.drain()

    def _is_unlucky(self) -> bool:
        return self._random.random() < self._share
