"""A TCP proxy that breaks connections at the worst moments: before a request reached the node, or after it was carried
out and before its answer.

It needs no knowledge of HTTP: a key stands in the request's bytes as it is, so the proxy sees when the request for it
passes.
"""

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
    BEFORE = "the request is not passed on"
    AFTER = "the request is passed on and carried out; the answer is not passed back"


class ChaosProxy:
    """Passes everything to the port `target`, but for what `cut` and `be_random` say."""

    def __init__(self, target: int) -> None:
        self._target = target
        self._cuts: dict[bytes, tuple[Cut, Callable[[], bool]]] = {}
        self._random, self._share = random.Random(0), 0.0
        self.made: list[Cut] = []
        """The cuts that were made."""
        self._stack = ExitStack()
        self._loop = self._stack.enter_context(event_loop())
        listening = asyncio.start_server(self._accept, "127.0.0.1", 0)
        self._server = asyncio.run_coroutine_threadsafe(listening, self._loop).result()
        self.endpoint = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def cut(self, marker: bytes, how: Cut, done: Callable[[], bool] = lambda: True) -> None:
        """Break the connection when bytes with `marker` pass to the node, once; AFTER: when `done` says that it was
        carried out."""
        self._cuts[marker] = (how, done)

    def be_random(self, seed: int, share: float) -> None:
        """Break that share of all transfers, in either direction."""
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
                passes = asyncio.Event()  # whether answers may pass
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
