"""An asyncio gRPC client that runs unary and streaming calls over one connection.

    channel = await dial("10.0.0.1:35001")                   # `dial.py`; raises OSError
    response = await channel.unary_call("/a.B/C", request, timeout_s=5)
    call = channel.call("/a.B/D")                            # a streaming call
    await call.write(message)                                # waits for flow control
    call.end()
    while (message := await call.read()) is not None: ...
    channel.close()                                          # cancels open calls

Methods that wait for a call raise `CallFailed` for every kind of failure."""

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
    """A call ended with a status other than OK.

    `metadata` is the server's trailing metadata. If it is empty, the status may have been generated locally."""

    def __init__(self, status: Status, text: str, metadata: Metadata = _NOTHING) -> None:
        super().__init__(f"{status.name}: {text}")
        self.status = status
        self.text = text
        self.metadata = metadata


class OutgoingCall:
    """The client side of one gRPC call. One task may write while another reads."""

    __slots__ = ("_carrier", "_inbox", "_stream", "began", "direct_bytes_max", "ended")

    def __init__(self, carrier: ClientCarrier, stream: int) -> None:
        self._carrier = carrier
        self._stream = stream
        self._inbox = Inbox(carrier.release)
        self.began: Metadata = _NOTHING
        """The server's initial metadata, which arrives before its first message."""
        self.ended: CallEnded | None = None
        """The call's final status, set after all messages have arrived."""
        self.direct_bytes_max = 0
        """Maximum message size that the server accepts as a direct frame (`direct_frames.py`), or 0 if it accepts
        none."""

    async def write(self, *message: bytes) -> None:
        """Sends a message, optionally given in chunks, and waits for flow control.

        Raises CallFailed if the call has ended, even with status OK, because the server then accepts no more
        messages."""
        carrier = self._carrier
        try:
            carrier.connection.send(self._stream, *message)
        except StreamGone as error:
            raise self._failure(str(error)) from None
        carrier.flush_soon()
        await carrier.room(self._stream)

    @property
    def has_room(self) -> bool:
        """Whether `write` would return without waiting."""
        return self._carrier.has_room(self._stream)

    def room(self) -> asyncio.Future[None]:
        """Returns a future that resolves when `write` would return without waiting."""
        return self._carrier.room(self._stream)

    def push(self, *message: bytes, last: bool = False) -> None:
        """Sends a message without waiting for flow control. Does nothing if the call has ended.

        The caller must check `is_writable` first, unless this is its only message."""
        try:
            self._carrier.connection.send(self._stream, *message, last=last)
        except StreamGone:
            return
        self._carrier.flush_soon()

    def push_small(self, message: bytes) -> bool:
        """Sends a message as a direct frame, if possible, and returns whether it did.

        On False, nothing was sent and the caller must use a regular write. This happens if earlier messages of the call
        may still be queued, the socket is full, or the HTTP/2 library has pending data."""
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
        """Returns a thread-safe function that sends the message as a direct frame and returns whether it succeeded.

        Returns None if the message cannot be sent that way on this connection."""
        line = self._carrier.line
        if line is None or not 0 < len(message) <= self.direct_bytes_max:
            return None
        return partial(line.write_frame, direct_frames.framed(self._stream, message))

    def end(self) -> None:
        """Half-closes the call to signal that no more messages follow. Does nothing if the call has ended."""
        try:
            self._carrier.connection.end(self._stream)
        except StreamGone:
            return
        self._carrier.flush_soon()

    @property
    def unfinished_bytes(self) -> int:
        """Bytes received of the connection's incomplete messages. They distinguish a slow link from an unresponsive
        peer."""
        return self._carrier.connection.unfinished_bytes

    async def read(self) -> bytes | None:
        """Returns the next message, or None if the call has ended with status OK. Raises CallFailed."""
        message = await self._inbox.next()
        if message is None and (self.ended is None or self.ended.status is not Status.OK):
            raise self._failure("the call was cancelled")
        return message

    def cancel(self) -> None:
        """Cancels the call. Does nothing if it has already ended."""
        if self.ended is None:
            self._carrier.cancel(self._stream)
            self._inbox.end()

    def _failure(self, otherwise: str) -> CallFailed:
        ended = self.ended
        if ended is None:
            return CallFailed(Status.CANCELLED, otherwise)
        return CallFailed(ended.status, ended.text or "the server ended the call", ended.metadata)

    # --- callbacks from the connection

    def take(self, event: MessageCame) -> None:
        self._inbox.put(event)

    def finish(self, event: CallEnded) -> None:
        self.ended = event
        self._inbox.end()


class ClientCarrier(Carrier[ClientConnection]):
    """The asyncio protocol for the client side of a gRPC connection. Tracks the connection's open calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: ClientConnection) -> None:
        super().__init__(loop, connection)
        self._calls: dict[int, OutgoingCall] = {}
        self._looking: asyncio.TimerHandle | None = None
        self._problem = "the connection is closed"
        self.line: Line | None = None
        """The socket for direct frames. None until the server allows them, or if the socket cannot be written
        directly."""

    @property
    def is_usable(self) -> bool:
        """Whether the connection accepts new calls, as far as the client knows."""
        return self.transport is not None and self._closed_at_s is None and not self.connection.is_leaving

    def call(
        self, path: str, metadata: Iterable[tuple[str, str | bytes]] = (), *, timeout_s: float | None = None
    ) -> OutgoingCall:
        """Starts a call. Raises CallFailed.

        `timeout_s` is only sent to the server. The caller must enforce the deadline itself."""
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
        """Sends one request and returns its response. Raises CallFailed."""
        call = self.call(path, metadata, timeout_s=timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                call.push(request, last=True)
                answer = await call.read()
                if answer is None:
                    raise CallFailed(Status.UNIMPLEMENTED, "expected one response message, received none")
                await call.read()
        except TimeoutError:
            raise CallFailed(Status.DEADLINE_EXCEEDED, "timed out waiting for the response") from None
        finally:
            call.cancel()
        return answer

    def write(self, data: bytes, *, is_cut: bool = False) -> None:
        if self.line is None:
            super().write(data)
        else:
            self.line.write(data, is_cut=is_cut)

    def allow_frames(self) -> None:
        """Sets up the shared socket after the server has allowed direct frames."""
        if self.line is None and self.transport is not None:
            self.line = line_of(self.loop, self.transport)

    def cancel(self, stream: int) -> None:
        if self._calls.pop(stream, None) is not None:
            self.connection.cancel(stream)
            self.flush_soon()

    def close(self) -> None:
        """Cancels all open calls and closes the connection."""
        for call in list(self._calls.values()):
            call.cancel()
        self.flush()
        self.shut()

    # --- callbacks from the event loop and the connection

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
        """Cleans up after a failed or canceled connection attempt.

        If the connection was established at the same moment, uvloop closes its transport without calling
        `connection_lost`."""
        if self.transport is not None:
            self.connection_lost(error if isinstance(error, Exception) else None)

    def complain(self, problem: str) -> None:
        self._problem = f"the connection failed: {problem}"

    def tell(self, events: list[Event]) -> None:
        for event in events:
            kind = type(event)
            if kind is Leaving:
                self._problem = f"the server is not accepting new calls: {event.text}"  # type: ignore[union-attr]
                continue
            call = self._calls.get(event.stream)  # type: ignore[union-attr]  # all other events belong to a call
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
    """A peer connection's socket that both the event loop thread and one other thread can write to.

    An asyncio transport may only be used on its loop's thread. A thread that has just synced data to disk would have to
    wake the loop to notify a peer, so it writes to the socket directly instead. A lock serializes the writes of both
    threads. After a partial write, the loop sends the remainder before anything else.

    The file descriptor is duplicated, because the event loop may close the transport's descriptor at any time."""

    __slots__ = ("_descriptor", "_is_between", "_lock", "_loop", "_rest", "_transport")

    def __init__(self, loop: asyncio.AbstractEventLoop, transport: asyncio.Transport, descriptor: int) -> None:
        """Duplicates `descriptor`. Raises OSError if the process is out of file descriptors."""
        self._loop = loop
        self._transport = transport
        self._descriptor = os.dup(descriptor)
        self._lock = Lock()
        self._is_between = False
        """Whether all data from the loop has reached the socket and ends at a frame boundary. Only the loop thread can
        know this: the transport's buffer may be briefly empty in the middle of a frame."""
        self._rest = b""
        """The remainder of a frame that the other thread wrote only partially."""

    def write(self, data: bytes, *, is_cut: bool = False) -> None:
        """Writes data from the loop thread, after any remainder of the other thread's frame.

        `ends_mid_frame` means that the next write continues the last frame of this one."""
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
        """Writes a frame from any thread. Returns False, without writing, if earlier data is pending or the connection
        is closed."""
        with self._lock:
            if not self._is_between or self._rest or self._descriptor < 0 or not (written := self._write(frame)):
                return False
            if written < len(frame):
                self._rest = frame[written:]
                with suppress(RuntimeError):  # the loop has stopped, so the connection is closed
                    self._loop.call_soon_threadsafe(self.write, b"")
        return True

    def _write(self, data: bytes) -> int:
        try:
            return os.write(self._descriptor, data)
        except OSError:
            return 0  # the socket is full, or has an error that the transport will detect

    def close(self) -> None:
        """Closes the duplicated descriptor. Call this when the transport closes."""
        with self._lock:
            descriptor, self._descriptor = self._descriptor, -1
            self._rest = b""
        if descriptor >= 0:
            os.close(descriptor)


def line_of(loop: asyncio.AbstractEventLoop, transport: asyncio.Transport) -> Line | None:
    """Returns a `SharedSocket` for a transport, or None if it uses TLS or the process is out of file descriptors."""
    own: socket.socket | None = transport.get_extra_info("socket")
    if own is None or transport.get_extra_info("sslcontext") is not None:
        return None
    try:
        return Line(loop, transport, own.fileno())
    except OSError:
        return None
