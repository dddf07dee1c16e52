"""An echo server and asyncio helpers for transport tests."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import uvloop

from rocinante.net.codes import GrpcStatus
from rocinante.net.server import AsyncGrpcServer
from rocinante.net.server_call import IncomingCall, RequestStream

WAIT_S = 30.0
AsyncTest = Callable[[], Awaitable[None]]


def run_async(scenario: AsyncTest) -> None:
    async def run_with_timeout() -> None:
        async with asyncio.timeout(4 * WAIT_S):
            await scenario()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run_with_timeout())


class EchoService:
    """A gRPC service with four test methods.

    - `/echo` responds with the request.
    - `/count` responds with the total size of a request stream in bytes.
    - `/flood` streams responses until it is canceled.
    - `/sleep` never responds.
    """

    def __init__(self) -> None:
        self.sent_bytes = 0
        self.canceled = 0
        self.tasks: set[asyncio.Task[None]] = set()

    def __call__(self, call: IncomingCall) -> None:
        if call.path == "/echo":
            call.on_message = IncomingCall.respond
        elif call.path == "/count":
            call.requests = RequestStream(call)
            self._start_task(self._count_bytes(call, call.requests))
        elif call.path == "/flood":
            call.on_message = lambda call, message: self._start_task(self._flood(call, message))
        elif call.path == "/sleep":
            call.on_disconnect = self._count_cancellation
        else:
            call.finish(GrpcStatus.UNIMPLEMENTED, "what?")

    def _count_cancellation(self) -> None:
        self.canceled += 1

    def _start_task(self, coroutine: Any) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def _count_bytes(self, call: IncomingCall, requests: RequestStream) -> None:
        size = 0
        async for message in requests:
            size += len(message)
        call.respond(b"%d" % size)

    async def _flood(self, call: IncomingCall, message: bytes) -> None:
        call.on_disconnect = self._count_cancellation
        while not self.canceled:
            await call.write(message * 1_000)
            self.sent_bytes += len(message) * 1_000


@asynccontextmanager
async def running_echo_server(**options: Any) -> AsyncIterator[tuple[AsyncGrpcServer, EchoService, int]]:
    echo = EchoService()
    server = AsyncGrpcServer(echo, **options)
    port = server.listen("127.0.0.1", 0)
    await server.start()
    try:
        yield server, echo, port
    finally:
        await server.stop(0)
        assert not server.connections
        assert server.open_call_count == 0


async def eventually(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0.01)
