"""One call as the server's application sees it."""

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
    """The messages of a call, one after the other; the client gets room for more as they are taken."""

    __slots__ = ("_call", "has_direct_frames")

    def __init__(self, call: IncomingCall) -> None:
        super().__init__(call.protocol.release)
        self._call = call
        self.has_direct_frames = False

    def allow_direct_frames(self) -> None:
        """Tell the client that it may send direct frames (`direct_frames.py`), if it knows them. Only from within `each`."""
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
    """Once the client has left, `write` raises CancelledError, and the other methods do nothing.

    The application sets `on_message`, for calls with one request, or `requests`; and `on_gone`, which is called when
    nobody waits for the status any more.
    """

    takes_parts = True
    __slots__ = ("deadline_s", "metadata", "on_gone", "on_message", "only", "path", "protocol", "requests", "stream")

    def __init__(self, protocol: ServerCarrier, began: CallBegan, now_s: float) -> None:
        self.protocol = protocol
        self.stream = began.stream
        self.path = began.path
        self.metadata: Metadata = began.metadata
        self.deadline_s = None if began.timeout_s is None else now_s + began.timeout_s
        """The end of the client's time limit, by the event loop's clock."""
        self.on_message: Callable[[IncomingCall, bytes], None] | None = None
        self.only: bytes | None = None
        """The one request, until the client has said that it has no more."""
        self.requests: Requests | None = None
        self.on_gone: Callable[[], object] | None = None

    @property
    def names(self) -> Sequence[str]:
        """The names in the client's certificate."""
        return self.protocol.names

    @property
    def address(self) -> str:
        """The client's address and port, such as `10.1.0.7:40000`."""
        transport = self.protocol.transport
        place = transport.get_extra_info("peername") if transport is not None else None
        return endpoint(place[0], place[1]) if place else ""

    @property
    def has_begun(self) -> bool:
        """Whether the initial metadata, or messages, were sent before the status."""
        return self.protocol.connection.has_begun(self.stream)

    def gone(self) -> None:
        """Tell the application, once, that the client has left."""
        tell, self.on_gone = self.on_gone, None
        if tell is not None:
            tell()

    def begin(self, metadata: Sent = ()) -> None:
        """Send the initial metadata, if they have not gone yet."""
        try:
            self.protocol.connection.begin(self.stream, metadata)
        except StreamGone:
            return
        self.protocol.flush_soon()

    async def write(self, message: bytes) -> None:
        """Send one of many messages; waits while the client has no room."""
        await self._write(self.protocol.connection.send, message)

    def announce(self, size: int) -> None:
        """Begin the only message, of `size` bytes, which `write_part` sends. `finish` then ends the call."""
        try:
            self.protocol.connection.announce(self.stream, size)
        except StreamGone:
            raise asyncio.CancelledError from None

    async def write_part(self, part: bytes) -> None:
        """Send the next bytes of the message; waits while the client has no room."""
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
        """Send one of many messages before anything else happens on this event loop. Returns False, and sends nothing,
        if the client has no room now, or has left."""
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
        """Send the only message and the status OK."""
        protocol = self.protocol
        try:
            protocol.connection.answer(self.stream, message, metadata)
        except StreamGone:
            return
        protocol.finished(self)

    def finish(self, status: Status, text: str = "", metadata: Sent = ()) -> None:
        """Send the status. Nothing can be sent after it."""
        protocol = self.protocol
        try:
            protocol.connection.finish(self.stream, status, text, metadata)
        except StreamGone:
            return
        protocol.finished(self)
