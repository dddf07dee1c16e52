"""The in-process transport, which passes calls to the router without a connection. Implements
`rocinante.server.interfaces.LocalRpcInterface`."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import Future
from math import inf
from queue import Full, Queue
from typing import Any, Final

from rocinante.errors import Code, InvalidArgument, RocinanteError
from rocinante.net.codes import GrpcStatus
from rocinante.net.metadata import Metadata, reason_from_metadata
from rocinante.net.server_call import OutgoingMetadata
from rocinante.server.api.grpc.router import GrpcRouter
from rocinante.server.interfaces import LocalCaller

_QUEUE_FULL_POLL_S: Final = 0.01
"""Interval at which a stream checks whether a slow consumer's queue has free space again."""
_TIMEOUT_MARGIN_S: Final = 0.1


class LocalCallError(RocinanteError):
    """The error for an in-process gRPC call that ended with a status other than OK."""

    def __init__(self, status: GrpcStatus, message: str, reason: str = "") -> None:
        super().__init__(message, reason=reason)
        self.code = Code[status.name] if status.name in Code.__members__ else Code.INTERNAL


class RecordingCall:
    """Base class for implementations of `TransportCall` that record the response and status instead of sending them
    immediately."""

    supports_chunks = False

    def __init__(self, path: str, metadata: Metadata, deadline_s: float | None) -> None:
        self.path = path
        self.metadata = metadata
        self.deadline_s = deadline_s
        self.on_disconnect: Callable[[], object] | None = None
        self.message: bytes | None = None
        self.status, self.text = GrpcStatus.OK, ""
        self.trailing_metadata: OutgoingMetadata = ()

    def send_initial_metadata(self) -> None:
        """Does nothing, because the initial metadata was already sent or no client waits for it."""

    def start_message(self, size: int) -> None:
        """Ignores the announced size, because each chunk is itself a valid message with a subset of the fields."""

    async def write(self, message: bytes) -> None:
        raise NotImplementedError

    def try_write(self, *messages: bytes, is_urgent: bool = False) -> bool:  # noqa: ARG002  (every write waits)
        return False

    async def write_part(self, part: bytes) -> None:
        await self.write(part)

    def respond(self, message: bytes, metadata: OutgoingMetadata = ()) -> None:
        self.message, self.trailing_metadata = message, metadata

    def finish(self, status: GrpcStatus, text: str = "", metadata: OutgoingMetadata = ()) -> None:
        self.status = status
        self.text = text
        self.trailing_metadata = metadata


class _LocalCall(RecordingCall):
    """A gRPC call made from within this process."""

    def __init__(
        self, path: str, caller: LocalCaller, put: Callable[[bytes], bool] | None, deadline_s: float | None
    ) -> None:
        """Creates the call. `put` receives the responses of a stream or the chunks of a large response, and is None if
        the caller expects a single response."""
        super().__init__(path, (("token", caller.token),) if caller.token else (), deadline_s)
        self.supports_chunks = put is not None
        self.certificate_names, self.address = caller.names, caller.address
        self._put = put or (lambda _: True)

    async def write(self, message: bytes) -> None:
        while not self._put(message):
            await asyncio.sleep(_QUEUE_FULL_POLL_S)

    @property
    def error(self) -> RocinanteError | None:
        if self.status is GrpcStatus.OK:
            return None
        return LocalCallError(self.status, self.text, reason_from_metadata(self.trailing_metadata))


class LocalRpcClient:
    """A client for calling the server's gRPC methods from within this process. The methods run on the server's event
    loop."""

    def __init__(self, router: GrpcRouter, loop: asyncio.AbstractEventLoop) -> None:
        self._router = router
        self._loop = loop

    def call_unary(self, path: str, request: bytes, caller: LocalCaller, *, timeout_s: float) -> Future[bytes]:
        return asyncio.run_coroutine_threadsafe(self._call_unary(path, request, caller, timeout_s), self._loop)

    def call_streaming(
        self, path: str, requests: Sequence[bytes], caller: LocalCaller, responses: Queue[Any]
    ) -> Future[None]:
        return asyncio.run_coroutine_threadsafe(self._call_streaming(path, requests, caller, responses), self._loop)

    async def _call_unary(self, path: str, request: bytes, caller: LocalCaller, timeout_s: float) -> bytes:
        call = _LocalCall(path, caller, None, None if timeout_s == inf else self._loop.time() + timeout_s)
        route = self._router.admit(call)
        if route is not None:
            if route.is_client_streaming or route.is_server_streaming:
                raise InvalidArgument("", f"{path} is a streaming method and cannot be called as a unary method")
            try:
                # The node's own timeout expires earlier. This one covers calls such as Lock, which wait for other
                # clients.
                async with asyncio.timeout(None if timeout_s == inf else timeout_s + _TIMEOUT_MARGIN_S):
                    await self._router.dispatch(route, call, request)
            except TimeoutError:
                raise LocalCallError(
                    GrpcStatus.DEADLINE_EXCEEDED, f"the call did not complete within {timeout_s:g} s"
                ) from None
        if error := call.error:
            raise error
        return call.message or b""

    async def _call_streaming(
        self, path: str, requests: Sequence[bytes], caller: LocalCaller, responses: Queue[Any]
    ) -> None:
        def enqueue_response(response: Any) -> bool:
            try:
                responses.put_nowait(response)
            except Full:
                return False
            return True

        call = _LocalCall(path, caller, enqueue_response, None)
        route = self._router.admit(call)
        if route is not None:
            try:
                await self._router.dispatch(
                    route, call, _iterate_requests(requests) if route.is_client_streaming else requests[0]
                )
            except asyncio.CancelledError:
                return
            if call.message:
                await call.write(call.message)
        while not enqueue_response(call.error):
            await asyncio.sleep(_QUEUE_FULL_POLL_S)


async def _iterate_requests(requests: Sequence[bytes]) -> AsyncIterator[bytes]:
    """Yields a fixed sequence of requests as a request stream."""
    for request in requests:
        yield request
