"""An asyncio gRPC client that runs unary and streaming calls over one connection.

    channel = await dial("10.0.0.1:35001")                   # `dial.py`; raises OSError
    response = await channel.unary_call("/a.B/C", request, timeout_s=5)
    call = channel.call("/a.B/D")                            # a streaming call
    await call.write(message)                                # waits for flow control
    call.end()
    while (message := await call.read()) is not None: ...
    channel.close()                                          # cancels open calls

Methods that wait for a call raise `CallFailed` for every kind of failure."""

import asyncio
from collections.abc import Iterable
from typing import Final

from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import CallEnded, ConnectionDraining, ConnectionEvent, MessageReceived, ResponseStarted
from rocinante.net.http2 import StreamClosed
from rocinante.net.keepalive import next_check_time
from rocinante.net.metadata import Metadata
from rocinante.net.transport import GrpcProtocol, ReceivedMessageQueue

_KEEPALIVE_CHECK_INTERVAL_S: Final = 1.0
_NO_METADATA: Final[Metadata] = ()


class CallFailed(Exception):
    """A call ended with a status other than OK.

    `metadata` is the server's trailing metadata. If it is empty, the status may have been generated locally."""

    def __init__(self, status: GrpcStatus, text: str, metadata: Metadata = _NO_METADATA) -> None:
        super().__init__(f"{status.name}: {text}")
        self.status = status
        self.text = text
        self.metadata = metadata


class OutgoingCall:
    """The client side of one gRPC call. One task may write while another reads."""

    __slots__ = ("_inbox", "_protocol", "_stream", "initial_metadata", "outcome")

    def __init__(self, protocol: GrpcClientProtocol, stream: int) -> None:
        self._protocol = protocol
        self._stream = stream
        self._inbox = ReceivedMessageQueue(protocol.release_window)
        self.initial_metadata: Metadata = _NO_METADATA
        """The server's initial metadata, which arrives before its first message."""
        self.outcome: CallEnded | None = None
        """The call's final status, set after all messages have arrived."""

    async def write(self, *message: bytes) -> None:
        """Sends a message, optionally given in chunks, and waits for flow control.

        Raises CallFailed if the call has ended, even with status OK, because the server then accepts no more
        messages."""
        protocol = self._protocol
        try:
            protocol.connection.send(self._stream, *message)
        except StreamClosed as error:
            raise self._make_call_error(str(error)) from None
        protocol.flush_soon()
        await protocol.wait_writable(self._stream)

    @property
    def is_writable(self) -> bool:
        """Whether `write` would return without waiting."""
        return self._protocol.is_writable(self._stream)

    def wait_writable(self) -> asyncio.Future[None]:
        """Returns a future that resolves when `write` would return without waiting."""
        return self._protocol.wait_writable(self._stream)

    def write_nowait(self, *message: bytes, last: bool = False) -> None:
        """Sends a message at once, without waiting for flow control. Does nothing if the call has ended.

        The caller must check `is_writable` first, unless this is its only message."""
        try:
            self._protocol.connection.send(self._stream, *message, last=last)
        except StreamClosed:
            return
        self._protocol.flush()

    def half_close(self) -> None:
        """Half-closes the call to signal that no more messages follow. Does nothing if the call has ended."""
        try:
            self._protocol.connection.half_close(self._stream)
        except StreamClosed:
            return
        self._protocol.flush_soon()

    @property
    def partial_message_bytes(self) -> int:
        """Bytes received of the connection's incomplete messages. They distinguish a slow link from an unresponsive
        peer."""
        return self._protocol.connection.partial_message_bytes

    async def read(self) -> bytes | None:
        """Returns the next message, or None if the call has ended with status OK. Raises CallFailed."""
        message = await self._inbox.next_message()
        if message is None and (self.outcome is None or self.outcome.status is not GrpcStatus.OK):
            raise self._make_call_error("the call was cancelled")
        return message

    def cancel(self) -> None:
        """Cancels the call. Does nothing if it has already ended."""
        if self.outcome is None:
            self._protocol.cancel(self._stream)
            self._inbox.end()

    def _make_call_error(self, default_text: str) -> CallFailed:
        outcome = self.outcome
        if outcome is None:
            return CallFailed(GrpcStatus.CANCELLED, default_text)
        return CallFailed(outcome.status, outcome.text or "the server ended the call", outcome.metadata)

    # --- callbacks from the connection

    def on_message(self, event: MessageReceived) -> None:
        self._inbox.put(event)

    def on_ended(self, event: CallEnded) -> None:
        self.outcome = event
        self._inbox.end()


class GrpcClientProtocol(GrpcProtocol[ClientConnection]):
    """The asyncio protocol for the client side of a gRPC connection. Tracks the connection's open calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: ClientConnection) -> None:
        super().__init__(loop, connection)
        self._calls: dict[int, OutgoingCall] = {}
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._unavailable_reason = "the connection is closed"

    @property
    def is_usable(self) -> bool:
        """Whether the connection accepts new calls, as far as the client knows."""
        return self.transport is not None and self._closed_at_s is None and not self.connection.is_draining

    def call(
        self, path: str, metadata: Iterable[tuple[str, str | bytes]] = (), *, timeout_s: float | None = None
    ) -> OutgoingCall:
        """Starts a call. Raises CallFailed.

        `timeout_s` is only sent to the server. The caller must enforce the deadline itself."""
        if not self.is_usable:
            raise CallFailed(GrpcStatus.UNAVAILABLE, self._unavailable_reason)
        try:
            stream = self.connection.start_call(path, metadata, timeout_s=timeout_s)
        except StreamClosed as error:
            raise CallFailed(GrpcStatus.UNAVAILABLE, str(error)) from None
        call = self._calls[stream] = OutgoingCall(self, stream)
        self.flush_soon()
        return call

    async def unary_call(
        self, path: str, request: bytes, metadata: Iterable[tuple[str, str | bytes]] = (), *, timeout_s: float
    ) -> bytes:
        """Sends one request and returns its response. Raises CallFailed."""
        call = self.call(path, metadata, timeout_s=timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                call.write_nowait(request, last=True)
                response = await call.read()
                if response is None:
                    raise CallFailed(GrpcStatus.UNIMPLEMENTED, "expected one response message, received none")
                await call.read()
        except TimeoutError:
            raise CallFailed(GrpcStatus.DEADLINE_EXCEEDED, "timed out waiting for the response") from None
        finally:
            call.cancel()
        return response

    def cancel(self, stream: int) -> None:
        if self._calls.pop(stream, None) is not None:
            self.connection.cancel(stream)
            self.flush_soon()

    def close(self) -> None:
        """Cancels all open calls and closes the connection."""
        for call in list(self._calls.values()):
            call.cancel()
        self.flush()
        self.close_transport()

    # --- callbacks from the event loop and the connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._run_keepalive_check()

    def _run_keepalive_check(self) -> None:
        self._keepalive_timer = self.loop.call_at(
            next_check_time(self.loop.time(), _KEEPALIVE_CHECK_INTERVAL_S), self._run_keepalive_check
        )
        self.check_timeouts(self.loop.time())

    def connection_lost(self, error: Exception | None) -> None:
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()
        super().connection_lost(error)

    def abort_connection_attempt(self, error: BaseException) -> None:
        """Cleans up after a failed or canceled connection attempt.

        If the connection was established at the same moment, uvloop closes its transport without calling
        `connection_lost`."""
        if self.transport is not None:
            self.connection_lost(error if isinstance(error, Exception) else None)

    def report_error(self, reason: str) -> None:
        self._unavailable_reason = f"the connection failed: {reason}"

    def dispatch_events(self, events: list[ConnectionEvent]) -> None:
        for event in events:
            kind = type(event)
            if kind is ConnectionDraining:
                self._unavailable_reason = f"the server is not accepting new calls: {event.text}"  # type: ignore[union-attr]
                continue
            call = self._calls.get(event.stream)  # type: ignore[union-attr]  # all other events belong to a call
            if call is None:
                continue
            if kind is MessageReceived:
                call.on_message(event)  # type: ignore[arg-type]
            elif kind is ResponseStarted:
                call.initial_metadata = event.metadata  # type: ignore[union-attr]
            elif kind is CallEnded:
                del self._calls[event.stream]  # type: ignore[union-attr]
                call.on_ended(event)  # type: ignore[arg-type]
