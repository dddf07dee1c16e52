"""The in-process transport, which passes calls to the router without a connection. Implements
`rocinante.server.interfaces.LocalRpcPort`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import Future
from math import inf
from queue import Full, Queue
from typing import Any, Final

from rocinante.errors import Code, InvalidArgument, RocinanteError
from rocinante.net.codes import Status
from rocinante.net.metadata import Metadata
from rocinante.net.server_call import Sent
from rocinante.server.api.grpc.router import Router
from rocinante.server.interfaces import Asker

_FULL_S: Final = 0.01
"""Interval at which a stream checks whether a slow consumer's queue has free space again."""
_LATE_S: Final = 0.1


class MethodFailed(RocinanteError):
    """The error for an in-process gRPC call that ended with a status other than OK."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(message)
        self.code = Code[status.name] if status.name in Code.__members__ else Code.INTERNAL


class AdaptedCall:
    """Base class for implementations of `TransportCall` that record the response and status instead of sending them
    immediately."""

    takes_parts = False

    def __init__(self, path: str, metadata: Metadata, deadline_s: float | None) -> None:
        self.path, self.metadata, self.deadline_s = path, metadata, deadline_s
        self.on_gone: Callable[[], object] | None = None
        self.message: bytes | None = None
        self.status, self.text = Status.OK, ""
        self.trailing: Sent = ()

    def begin(self) -> None:
        """Does nothing, because the initial metadata was already sent or no client waits for it."""

    def announce(self, size: int) -> None:
        """Ignores the announced size, because each chunk is itself a valid message with a subset of the fields."""

    async def write(self, message: bytes) -> None:
        raise NotImplementedError

    async def write_part(self, part: bytes) -> None:
        await self.write(part)

    def answer(self, message: bytes, metadata: Sent = ()) -> None:
        self.message, self.trailing = message, metadata

    def finish(self, status: Status, text: str = "", metadata: Sent = ()) -> None:
        self.status, self.text, self.trailing = status, text, metadata


class _LocalCall(AdaptedCall):
    """A gRPC call made from within this process."""

    def __init__(self, path: str, asker: Asker, put: Callable[[bytes], bool] | None, deadline_s: float | None) -> None:
        """Creates the call. `put` receives the responses of a stream or the chunks of a large response, and is None if
        the caller expects a single response."""
        super().__init__(path, (("token", asker.token),) if asker.token else (), deadline_s)
        self.takes_parts = put is not None
        self.names, self.address = asker.names, asker.address
        self.write_now = put or (lambda _: True)

    async def write(self, message: bytes) -> None:
        while not self.write_now(message):
            await asyncio.sleep(_FULL_S)

    @property
    def error(self) -> RocinanteError | None:
        return None if self.status is Status.OK else MethodFailed(self.status, self.text)


class LocalMethods:
    """A client for calling the server's gRPC methods from within this process. The methods run on the server's event
    loop."""

    def __init__(self, router: Router, loop: asyncio.AbstractEventLoop) -> None:
        self._router = router
        self._loop = loop

    def ask(self, path: str, request: bytes, asker: Asker, *, timeout_s: float) -> Future[bytes]:
        return asyncio.run_coroutine_threadsafe(self._ask(path, request, asker, timeout_s), self._loop)

    def stream(self, path: str, requests: Sequence[bytes], asker: Asker, answers: Queue[Any]) -> Future[None]:
        return asyncio.run_coroutine_threadsafe(self._stream(path, requests, asker, answers), self._loop)

    async def _ask(self, path: str, request: bytes, asker: Asker, timeout_s: float) -> bytes:
        call = _LocalCall(path, asker, None, None if timeout_s == inf else self._loop.time() + timeout_s)
        served = self._router.find(call)
        if served is not None:
            if served.takes_many or served.gives_many:
                raise InvalidArgument("", f"{path} is a streaming method and cannot be called as a unary method")
            try:
                # The node's own timeout expires earlier. This one covers calls such as Lock, which wait for other
                # clients.
                async with asyncio.timeout(None if timeout_s == inf else timeout_s + _LATE_S):
                    await self._router.carry_out(served, call, request)
            except TimeoutError:
                raise MethodFailed(Status.DEADLINE_EXCEEDED, f"the call did not complete within {timeout_s:g} s") from None
        if error := call.error:
            raise error
        return call.message or b""

    async def _stream(self, path: str, requests: Sequence[bytes], asker: Asker, answers: Queue[Any]) -> None:
        def put(answer: Any) -> bool:
            try:
                answers.put_nowait(answer)
            except Full:
                return False
            return True

        call = _LocalCall(path, asker, put, None)
        served = self._router.find(call)
        if served is not None:
            try:
                await self._router.carry_out(served, call, _given(requests) if served.takes_many else requests[0])
            except asyncio.CancelledError:
                return
            if call.message:
                await call.write(call.message)
        while not put(call.error):
            await asyncio.sleep(_FULL_S)


async def _given(requests: Sequence[bytes]) -> AsyncIterator[bytes]:
    """Yields a fixed sequence of requests as a request stream."""
    for request in requests:
        yield request
