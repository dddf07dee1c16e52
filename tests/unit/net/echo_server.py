"""An echo server and asyncio helpers for transport tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import uvloop

from rocinante.net.codes import Status
from rocinante.net.server import Server
from rocinante.net.server_call import IncomingCall, Requests

WAIT_S = 30.0
Script = Callable[[], Awaitable[None]]


def run(script: Script) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(4 * WAIT_S):
            await script()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(bounded())


class Echo:
    """A gRPC service with four test methods.

    - `/echo` responds with the request.
    - `/count` responds with the total size of a request stream in bytes.
    - `/flood` streams responses until it is canceled.
    - `/sleep` never responds.
    """

    def __init__(self) -> None:
        self.sent = 0
        self.gone = 0
        self.tasks: set[asyncio.Task[None]] = set()

    def __call__(self, call: IncomingCall) -> None:
        if call.path == "/echo":
            call.on_message = IncomingCall.answer
        elif call.path == "/count":
            call.requests = Requests(call)
            self._start(self._count(call, call.requests))
        elif call.path == "/flood":
            call.on_message = lambda call, message: self._start(self._flood(call, message))
        elif call.path == "/sleep":
            call.on_gone = self._count_gone
        else:
            call.finish(Status.UNIMPLEMENTED, "what?")

    def _count_gone(self) -> None:
        self.gone += 1

    def _start(self, work: Any) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def _count(self, call: IncomingCall, requests: Requests) -> None:
        size = 0
        async for message in requests:
            size += len(message)
        call.answer(b"%d" % size)

    async def _flood(self, call: IncomingCall, message: bytes) -> None:
        call.on_gone = self._count_gone
        while not self.gone:
            await call.write(message * 1_000)
            self.sent += len(message) * 1_000


@asynccontextmanager
async def serving(**options: Any) -> AsyncIterator[tuple[Server, Echo, int]]:
    echo = Echo()
    server = Server(echo, **options)
    port = server.listen("127.0.0.1", 0)
    await server.start()
    try:
        yield server, echo, port
    finally:
        await server.stop(0)
        assert not server.connections
        assert server.calls == 0


async def eventually(is_so: Callable[[], bool]) -> None:
    while not is_so():
        await asyncio.sleep(0.01)
