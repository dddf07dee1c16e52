"""The interface of a gRPC call for server-side handlers."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from rocinante.identity import format_endpoint
from rocinante.net import constants
from rocinante.net.codes import GrpcStatus
from rocinante.net.http2 import StreamClosed
from rocinante.net.metadata import Metadata
from rocinante.net.server_events import CallStarted
from rocinante.net.transport import MessageCallback, ReceivedMessageQueue

if TYPE_CHECKING:
    from rocinante.net.server import GrpcServerProtocol

OutgoingMetadata = Iterable[tuple[str, str | bytes]]


class RequestStream(ReceivedMessageQueue):
    """An async iterator over a call's request messages. Consuming a message grants the client flow-control credit."""

    __slots__ = ()

    def __init__(self, call: IncomingCall) -> None:
        super().__init__(call.protocol.release_window)

    def __aiter__(self) -> RequestStream:
        return self

    async def __anext__(self) -> bytes:
        message = await self.next_message()
        if message is None:
            raise StopAsyncIteration
        return message


async def for_each_request(requests: AsyncIterator[bytes], callback: MessageCallback) -> bool:
    """Runs `RequestStream.for_each`, or its equivalent for the requests of another transport."""
    if isinstance(requests, RequestStream):
        return await requests.for_each(callback)
    async for request in requests:
        if callback(request):
            return True
    return False


class IncomingCall:
    """The server side of one gRPC call.

    The application sets either `on_message` (for a single request) or `requests` (for a request stream). It may also
    set `on_disconnect`, which is called when the client no longer waits for the status.

    After the client has canceled or disconnected, `write` raises CancelledError and the other methods do nothing."""

    supports_chunks = True
    __slots__ = (
        "deadline_s",
        "metadata",
        "on_disconnect",
        "on_message",
        "path",
        "pending_request",
        "protocol",
        "requests",
        "stream",
    )

    def __init__(self, protocol: GrpcServerProtocol, started: CallStarted, now_s: float) -> None:
        self.protocol = protocol
        self.stream = started.stream
        self.path = started.path
        self.metadata: Metadata = started.metadata
        self.deadline_s = None if started.timeout_s is None else now_s + started.timeout_s
        """The client's deadline, in event loop time."""
        self.on_message: Callable[[IncomingCall, bytes], None] | None = None
        self.pending_request: bytes | None = None
        """The single request message, held until the client half-closes the stream."""
        self.requests: RequestStream | None = None
        self.on_disconnect: Callable[[], object] | None = None

    @property
    def certificate_names(self) -> Sequence[str]:
        """The names in the client's TLS certificate."""
        return self.protocol.certificate_names

    @property
    def address(self) -> str:
        """The client's address and port, such as `10.1.0.7:40000`."""
        transport = self.protocol.transport
        peername = transport.get_extra_info("peername") if transport is not None else None
        return format_endpoint(peername[0], peername[1]) if peername else ""

    @property
    def has_sent_headers(self) -> bool:
        """Whether the initial metadata or a message has been sent, but not yet the status."""
        return self.protocol.connection.has_sent_headers(self.stream)

    def notify_canceled(self) -> None:
        """Notifies the application, at most once, that the call was canceled."""
        callback, self.on_disconnect = self.on_disconnect, None
        if callback is not None:
            callback()

    def send_initial_metadata(self, metadata: OutgoingMetadata = ()) -> None:
        """Sends the initial metadata, unless it has already been sent."""
        try:
            self.protocol.connection.send_initial_metadata(self.stream, metadata)
        except StreamClosed:
            return
        self.protocol.flush_soon()

    async def write(self, message: bytes) -> None:
        """Sends one message of a streaming response, and waits for flow control."""
        await self._write(self.protocol.connection.send, message)

    def start_message(self, size: int) -> None:
        """Starts a single response message of `size` bytes. Send its content with `write_part`, and then call
        `finish`."""
        try:
            self.protocol.connection.start_message(self.stream, size)
        except StreamClosed:
            raise asyncio.CancelledError from None

    async def write_part(self, part: bytes) -> None:
        """Sends the next chunk of the response message, and waits for flow control."""
        await self._write(self.protocol.connection.send_chunk, part)

    async def _write(self, send: Callable[[int, bytes], None], data: bytes) -> None:
        protocol = self.protocol
        try:
            send(self.stream, data)
        except StreamClosed:
            raise asyncio.CancelledError from None
        protocol.flush_soon()
        if (
            protocol.is_write_paused
            or protocol.connection.stream_unsent_bytes(self.stream) > constants.STREAM_HIGH_WATER_BYTES
        ):
            await protocol.wait_writable(self.stream)

    def try_write(self, *messages: bytes, is_urgent: bool = False) -> bool:
        """Sends messages of a streaming response without waiting. Urgent ones are flushed before the event loop runs
        anything else.

        Returns False, without sending, if the stream is not writable or the call has ended."""
        protocol = self.protocol
        if not protocol.is_writable(self.stream):
            return False
        try:
            protocol.connection.send(self.stream, *messages)
        except StreamClosed:
            return False
        if is_urgent:
            protocol.flush_now()
        else:
            protocol.flush_soon()
        return True

    def respond(self, message: bytes, metadata: OutgoingMetadata = ()) -> None:
        """Sends a single response message and the status OK."""
        protocol = self.protocol
        try:
            protocol.connection.respond(self.stream, message, metadata)
        except StreamClosed:
            return
        protocol.remove_call(self)

    def finish(self, status: GrpcStatus, text: str = "", metadata: OutgoingMetadata = ()) -> None:
        """Ends the call with the given status. Nothing can be sent afterward."""
        protocol = self.protocol
        try:
            protocol.connection.finish(self.stream, status, text, metadata)
        except StreamClosed:
            return
        protocol.remove_call(self)
