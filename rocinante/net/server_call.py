"""The interface of a gRPC call for server-side handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from rocinante.identity import endpoint
from rocinante.net import bounds, direct_frames
from rocinante.net.codes import Status
from rocinante.net.connection import CallBegan
from rocinante.net.http2 import StreamGone
from rocinante.net.metadata import Metadata
from rocinante.net.transport import Inbox

if TYPE_CHECKING:
    from rocinante.net.server import ServerCarrier

Sent = Iterable[tuple[str, str | bytes]]


class Requests(Inbox):
    """An async iterator over a call's request messages. Consuming a message grants the client flow-control credit."""

    __slots__ = ("_call", "has_direct_frames")

    def __init__(self, call: IncomingCall) -> None:
        super().__init__(call.protocol.release)
        self._call = call
        self.has_direct_frames = False

    def allow_direct_frames(self) -> None:
        """Allows the client to send direct frames (`direct_frames.py`), if it supports them. Call this only within
        `for_each`."""
        if self._call.protocol.cutter is not None:
            self.has_direct_frames = True
            self._call.begin((direct_frames.ALLOWED, direct_frames.LONG))

    def __aiter__(self) -> Requests:
        return self

    async def __anext__(self) -> bytes:
        message = await self.next()
        if message is None:
            raise StopAsyncIteration
        return message


class IncomingCall:
    """The server side of one gRPC call.

    The application sets either `on_message` (for a single request) or `requests` (for a request stream). It may also
    set `on_gone`, which is called when the client no longer waits for the status.

    After the client has canceled or disconnected, `write` raises CancelledError and the other methods do nothing."""

    takes_parts = True
    __slots__ = ("deadline_s", "metadata", "on_gone", "on_message", "only", "path", "protocol", "requests", "stream")

    def __init__(self, protocol: ServerCarrier, began: CallBegan, now_s: float) -> None:
        self.protocol = protocol
        self.stream = began.stream
        self.path = began.path
        self.metadata: Metadata = began.metadata
        self.deadline_s = None if began.timeout_s is None else now_s + began.timeout_s
        """The client's deadline, in event loop time."""
        self.on_message: Callable[[IncomingCall, bytes], None] | None = None
        self.only: bytes | None = None
        """The single request message, held until the client half-closes the stream."""
        self.requests: Requests | None = None
        self.on_gone: Callable[[], object] | None = None

    @property
    def names(self) -> Sequence[str]:
        """The names in the client's TLS certificate."""
        return self.protocol.names

    @property
    def address(self) -> str:
        """The client's address and port, such as `10.1.0.7:40000`."""
        transport = self.protocol.transport
        place = transport.get_extra_info("peername") if transport is not None else None
        return endpoint(place[0], place[1]) if place else ""

    @property
    def has_begun(self) -> bool:
        """Whether the initial metadata or a message has been sent, but not yet the status."""
        return self.protocol.connection.has_begun(self.stream)

    def gone(self) -> None:
        """Notifies the application, at most once, that the call was canceled."""
        tell, self.on_gone = self.on_gone, None
        if tell is not None:
            tell()

    def begin(self, metadata: Sent = ()) -> None:
        """Sends the initial metadata, unless it has already been sent."""
        try:
            self.protocol.connection.begin(self.stream, metadata)
        except StreamGone:
            return
        self.protocol.flush_soon()

    async def write(self, message: bytes) -> None:
        """Sends one message of a streaming response, and waits for flow control."""
        await self._write(self.protocol.connection.send, message)

    def announce(self, size: int) -> None:
        """Starts a single response message of `size` bytes. Send its content with `write_part`, and then call
        `finish`."""
        try:
            self.protocol.connection.announce(self.stream, size)
        except StreamGone:
            raise asyncio.CancelledError from None

    async def write_part(self, part: bytes) -> None:
        """Sends the next chunk of the response message, and waits for flow control."""
        await self._write(self.protocol.connection.send_part, part)

    async def _write(self, send: Callable[[int, bytes], None], data: bytes) -> None:
        protocol = self.protocol
        try:
            send(self.stream, data)
        except StreamGone:
            raise asyncio.CancelledError from None
        protocol.flush_soon()
        if protocol.is_full or protocol.connection.unsent(self.stream) > bounds.UNSENT_BYTES:
            await protocol.room(self.stream)

    def write_now(self, message: bytes) -> bool:
        """Sends and flushes one message of a streaming response before the event loop runs anything else.

        Returns False, without sending, if the stream is not writable or the call has ended."""
        protocol = self.protocol
        if not protocol.has_room(self.stream):
            return False
        try:
            protocol.connection.send(self.stream, message)
        except StreamGone:
            return False
        protocol.flush_now()
        return True

    def answer(self, message: bytes, metadata: Sent = ()) -> None:
        """Sends a single response message and the status OK."""
        protocol = self.protocol
        try:
            protocol.connection.answer(self.stream, message, metadata)
        except StreamGone:
            return
        protocol.finished(self)

    def finish(self, status: Status, text: str = "", metadata: Sent = ()) -> None:
        """Ends the call with the given status. Nothing can be sent afterward."""
        protocol = self.protocol
        try:
            protocol.connection.finish(self.stream, status, text, metadata)
        except StreamGone:
            return
        protocol.finished(self)
