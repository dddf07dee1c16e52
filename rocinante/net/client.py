"""A gRPC client on an event loop: one connection, and calls of all kinds on it.

    channel = await dial("10.0.0.1:35001")                   # `dial.py`; raises OSError
    answer = await channel.ask("/a.B/C", request, timeout_s=5)
    call = channel.call("/a.B/D")                            # a stream
    await call.write(message)                                # waits while the server has no room
    call.end()
    while (message := await call.read()) is not None: ...
    channel.close()                                          # ends what is open

Every failure of a call is a `CallFailed`. The methods that wait for the call raise it."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from threading import Lock
from typing import Final

from rocinante.net import direct_frames
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import Status
from rocinante.net.connection import AnswerBegan, CallEnded, Event, Leaving, MessageCame
from rocinante.net.http2 import StreamGone
from rocinante.net.keepalive import next_look
from rocinante.net.metadata import Metadata
from rocinante.net.transport import Carrier, Inbox

_LOOK_EVERY_S: Final = 1.0
_NOTHING: Final[Metadata] = ()


class CallFailed(Exception):
    """A call ended with another status than OK. `metadata`: the server's trailing metadata. If there is none, the
    status may come from this end."""

    def __init__(self, status: Status, text: str, metadata: Metadata = _NOTHING) -> None:
        super().__init__(f"{status.name}: {text}")
        self.status = status
        self.text = text
        self.metadata = metadata


class OutgoingCall:
    """A call to the server. One task may write while another one reads."""

    __slots__ = ("_carrier", "_inbox", "_stream", "began", "direct_bytes_max", "ended")

    def __init__(self, carrier: ClientCarrier, stream: int) -> None:
        self._carrier = carrier
        self._stream = stream
        self._inbox = Inbox(carrier.release)
        self.began: Metadata = _NOTHING
        """The server's initial metadata, which come before its first message."""
        self.ended: CallEnded | None = None
        """The outcome, once all messages have come."""
        self.direct_bytes_max = 0
        """The longest message that the server takes as a direct frame (`direct_frames.py`); 0: it takes none."""

    async def write(self, *message: bytes) -> None:
        """Send a message, which may be in pieces. Raises CallFailed, even if the call has ended well, because the
        server takes no more messages then."""
        carrier = self._carrier
        try:
            carrier.connection.send(self._stream, *message)
        except StreamGone as error:
            raise self._failure(str(error)) from None
        carrier.flush_soon()
        await carrier.room(self._stream)

    @property
    def has_room(self) -> bool:
        """Whether `write` would not wait."""
        return self._carrier.has_room(self._stream)

    def room(self) -> asyncio.Future[None]:
        """Done when `write` would not wait."""
        return self._carrier.room(self._stream)

    def push(self, *message: bytes, last: bool = False) -> None:
        """Send a message without waiting, for callers that have checked `has_room`, or send nothing else. No effect if
        the call has ended."""
        try:
            self._carrier.connection.send(self._stream, *message, last=last)
        except StreamGone:
            return
        self._carrier.flush_soon()

    def push_small(self, message: bytes) -> bool:
        """Send a message as a direct frame. Returns False, and sends nothing, if it has to go the usual way: because
        other messages of its call may wait there, the socket takes no more, or the library has more to send."""
        carrier = self._carrier
        if self.ended is not None or not 0 < len(message) <= self.direct_bytes_max:
            return False
        if carrier.is_full or carrier._is_due or carrier.connection.left_bytes:
            return False
        if carrier.transport is None or carrier._closed_at_s is not None:
            return False
        (carrier.line or carrier).write(direct_frames.framed(self._stream, message))
        return True

    def prepare_small(self, message: bytes) -> Callable[[], bool] | None:
        """A function that sends the message as a direct frame, from any thread, and returns whether it did. None: that
        is not possible on this connection."""
        line = self._carrier.line
        if line is None or not 0 < len(message) <= self.direct_bytes_max:
            return None
        return partial(line.write_frame, direct_frames.framed(self._stream, message))

    def end(self) -> None:
        """Tell the server that there are no more messages. No effect if the call has ended."""
        try:
            self._carrier.connection.end(self._stream)
        except StreamGone:
            return
        self._carrier.flush_soon()

    @property
    def unfinished_bytes(self) -> int:
        """The bytes received of the connection's incomplete messages. They distinguish a slow line from silence."""
        return self._carrier.connection.unfinished_bytes

    async def read(self) -> bytes | None:
        """The next message; None: the call has ended well. Raises CallFailed."""
        message = await self._inbox.next()
        if message is None and (self.ended is None or self.ended.status is not Status.OK):
            raise self._failure("the call was cancelled")
        return message

    def cancel(self) -> None:
        """Give the call up. No effect if it has ended."""
        if self.ended is None:
            self._carrier.cancel(self._stream)
            self._inbox.end()

    def _failure(self, otherwise: str) -> CallFailed:
        ended = self.ended
        if ended is None:
            return CallFailed(Status.CANCELLED, otherwise)
        return CallFailed(ended.status, ended.text or "the server has ended the call", ended.metadata)

    # --- called by the connection

    def take(self, event: MessageCame) -> None:
        self._inbox.put(event)

    def finish(self, event: CallEnded) -> None:
        self.ended = event
        self._inbox.end()


class ClientCarrier(Carrier[ClientConnection]):
    """The client's end of a connection, with the calls on it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: ClientConnection) -> None:
        super().__init__(loop, connection)
        self._calls: dict[int, OutgoingCall] = {}
        self._looking: asyncio.TimerHandle | None = None
        self._problem = "the connection is closed"
        self.line: Line | None = None
        """The socket, once the server has allowed direct frames. None also if they cannot be written straight into
        it."""

    @property
    def is_usable(self) -> bool:
        """Whether the connection takes new calls, as far as this end knows."""
        return self.transport is not None and self._closed_at_s is None and not self.connection.is_leaving

    def call(
        self, path: str, metadata: Iterable[tuple[str, str | bytes]] = (), *, timeout_s: float | None = None
    ) -> OutgoingCall:
        """Begin a call. `timeout_s` is sent to the server; the caller watches its own clock. Raises CallFailed."""
        if not self.is_usable:
            raise CallFailed(Status.UNAVAILABLE, self._problem)
        try:
            stream = self.connection.call(path, metadata, timeout_s=timeout_s)
        except StreamGone as error:
            raise CallFailed(Status.UNAVAILABLE, str(error)) from None
        made = self._calls[stream] = OutgoingCall(self, stream)
        self.flush_soon()
        return made

    async def ask(
        self, path: str, request: bytes, metadata: Iterable[tuple[str, str | bytes]] = (), *, timeout_s: float
    ) -> bytes:
        """Send one request, and wait for its one answer. Raises CallFailed."""
        call = self.call(path, metadata, timeout_s=timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                call.push(request, last=True)
                answer = await call.read()
                if answer is None:
                    raise CallFailed(Status.UNIMPLEMENTED, "no answer, expected one")
                await call.read()
        except TimeoutError:
            raise CallFailed(Status.DEADLINE_EXCEEDED, "no answer in time") from None
        finally:
            call.cancel()
        return answer

    def write(self, data: bytes, *, is_cut: bool = False) -> None:
        if self.line is None:
            super().write(data)
        else:
            self.line.write(data, is_cut=is_cut)

    def allow_frames(self) -> None:
        """Note that the server takes direct frames."""
        if self.line is None and self.transport is not None:
            self.line = line_of(self.loop, self.transport)

    def cancel(self, stream: int) -> None:
        if self._calls.pop(stream, None) is not None:
            self.connection.cancel(stream)
            self.flush_soon()

    def close(self) -> None:
        """End the open calls, and close the connection."""
        for call in list(self._calls.values()):
            call.cancel()
        self.flush()
        self.shut()

    # --- called by the event loop and the connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._look_again()

    def _look_again(self) -> None:
        self._looking = self.loop.call_at(next_look(self.loop.time(), _LOOK_EVERY_S), self._look_again)
        self.look(self.loop.time())

    def connection_lost(self, error: Exception | None) -> None:
        if self._looking is not None:
            self._looking.cancel()
        if self.line is not None:
            self.line.close()
        super().connection_lost(error)

    def forsake(self, error: BaseException) -> None:
        """Give up a connection that nobody waits for any more. If it was made at that very moment, uvloop closes its
        transport without a call of `connection_lost`."""
        if self.transport is not None:
            self.connection_lost(error if isinstance(error, Exception) else None)

    def complain(self, problem: str) -> None:
        self._problem = f"the connection has ended: {problem}"

    def tell(self, events: list[Event]) -> None:
        for event in events:
            kind = type(event)
            if kind is Leaving:
                self._problem = f"the server takes no more calls: {event.text}"  # type: ignore[union-attr]
                continue
            call = self._calls.get(event.stream)  # type: ignore[union-attr]  # all others are of a call
            if call is None:
                continue
            if kind is MessageCame:
                call.take(event)  # type: ignore[arg-type]
            elif kind is AnswerBegan:
                call.began = event.metadata  # type: ignore[union-attr]
                call.direct_bytes_max = direct_frames.allowed_bytes(call.began)
                if call.direct_bytes_max:
                    self.allow_frames()
            elif kind is CallEnded:
                del self._calls[call._stream]
                call.finish(event)  # type: ignore[arg-type]


class Line:
    """The socket under a connection to a peer. The event loop's thread and one other thread write to it.

    The event loop's transport may only be used on its own thread. A thread that has just synced something to the disk
    would have to wake the loop to send news of it to a peer, so it writes to the socket itself. A lock keeps the writes
    of the two threads apart. If the socket does not take all of a write, the loop sends the rest before anything else.

    A line has a descriptor of its own, since the event loop may close the transport's at any moment."""

    __slots__ = ("_descriptor", "_is_between", "_lock", "_loop", "_rest", "_transport")

    def __init__(self, loop: asyncio.AbstractEventLoop, transport: asyncio.Transport, descriptor: int) -> None:
        """Raises OSError if the process has no descriptor to spare."""
        self._loop = loop
        self._transport = transport
        self._descriptor = os.dup(descriptor)
        self._lock = Lock()
        self._is_between = False
        """Whether the socket has everything that the loop wrote, up to the end of a frame. Only the loop's thread knows
        that: the transport may have nothing left for a moment although its next write continues a frame."""
        self._rest = b""
        """The end of a frame that the other thread wrote in part."""

    def write(self, data: bytes, *, is_cut: bool = False) -> None:
        """Write on the loop's thread, at least the rest of the other thread's frame. `is_cut`: the next write continues
        the last frame of this one."""
        with self._lock:
            if not (data or is_cut or self._rest):
                return
            if self._rest:
                data, self._rest = self._rest + data, b""
            elif self._descriptor >= 0 and not self._transport.get_write_buffer_size():
                data = data[self._write(data) :]
            self._is_between = not (is_cut or data)
            if data:
                self._transport.write(data)

    def write_frame(self, frame: bytes) -> bool:
        """Write a frame on any thread. Returns False if nothing was written, because something waits before it or the
        connection has ended."""
        with self._lock:
            if not self._is_between or self._rest or self._descriptor < 0 or not (written := self._write(frame)):
                return False
            if written < len(frame):
                self._rest = frame[written:]
                with suppress(RuntimeError):  # the loop has ended, and the connection with it
                    self._loop.call_soon_threadsafe(self.write, b"")
        return True

    def _write(self, data: bytes) -> int:
        try:
            return os.write(self._descriptor, data)
        except OSError:
            return 0  # it is full; or broken, which the transport finds out

    def close(self) -> None:
        """Close the descriptor, when the transport closes or has closed."""
        with self._lock:
            descriptor, self._descriptor = self._descriptor, -1
            self._rest = b""
        if descriptor >= 0:
            os.close(descriptor)


def line_of(loop: asyncio.AbstractEventLoop, transport: asyncio.Transport) -> Line | None:
    """The line under a transport. None if the transport does not send data as it is, which is so with TLS, or if the
    process has no descriptor to spare."""
    own: socket.socket | None = transport.get_extra_info("socket")
    if own is None or transport.get_extra_info("sslcontext") is not None:
        return None
    try:
        return Line(loop, transport, own.fileno())
    except OSError:
        return None
