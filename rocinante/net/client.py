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

from rocinante.net import http2_extension_frames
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

    __slots__ = ("_inbox", "_protocol", "_stream", "direct_bytes_max", "initial_metadata", "outcome")

    def __init__(self, protocol: GrpcClientProtocol, stream: int) -> None:
        self._protocol = protocol
        self._stream = stream
        self._inbox = ReceivedMessageQueue(protocol.release_window)
        self.initial_metadata: Metadata = _NO_METADATA
        """The server's initial metadata, which arrives before its first message."""
        self.outcome: CallEnded | None = None
        """The call's final status, set after all messages have arrived."""
        self.direct_bytes_max = 0
        """Maximum message size that the server accepts as a direct frame (`http2_extension_frames.py`), or 0 if it
        accepts none."""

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
        """Sends a message without waiting for flow control. Does nothing if the call has ended.

        The caller must check `is_writable` first, unless this is its only message."""
        try:
            self._protocol.connection.send(self._stream, *message, last=last)
        except StreamClosed:
            return
        self._protocol.flush_soon()

    def try_send_direct_frame(self, message: bytes) -> bool:
        """Tries to write a small message straight to the socket as an HTTP/2 extension frame, bypassing the HTTP/2
        library. Returns whether it was sent.

        On False, nothing was sent and the caller must use a regular write. This happens if earlier messages of the call
        may still be queued, the socket is full, or the HTTP/2 library has pending data."""
        protocol = self._protocol
        if self.outcome is not None or not 0 < len(message) <= self.direct_bytes_max:
            return False
        if protocol.is_write_paused or protocol._is_flush_scheduled or protocol.connection.backlog_bytes:
            return False
        if protocol.transport is None or protocol._closed_at_s is not None:
            return False
        (protocol.shared_socket or protocol).write(http2_extension_frames.encode_frame(self._stream, message))
        return True

    def make_direct_frame_sender(self, message: bytes) -> Callable[[], bool] | None:
        """Returns a thread-safe function that sends the message, bypassing the HTTP/2 library, and reports success.

        Returns None if the message cannot be sent that way on this connection."""
        shared_socket = self._protocol.shared_socket
        if shared_socket is None or not 0 < len(message) <= self.direct_bytes_max:
            return None
        return partial(shared_socket.write_frame, http2_extension_frames.encode_frame(self._stream, message))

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
        self.shared_socket: SharedSocket | None = None
        """The socket for direct frames. None until the server allows them, or if the socket cannot be written
        directly."""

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

    def write(self, data: bytes, *, ends_mid_frame: bool = False) -> None:
        if self.shared_socket is None:
            super().write(data)
        else:
            self.shared_socket.write(data, ends_mid_frame=ends_mid_frame)

    def enable_direct_frames(self) -> None:
        """Creates the `SharedSocket` once the server accepts small messages in extension frames that bypass the HTTP/2
        library."""
        if self.shared_socket is None and self.transport is not None:
            self.shared_socket = create_shared_socket(self.loop, self.transport)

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
        if self.shared_socket is not None:
            self.shared_socket.close()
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
                call.direct_bytes_max = http2_extension_frames.max_payload_bytes(call.initial_metadata)
                if call.direct_bytes_max:
                    self.enable_direct_frames()
            elif kind is CallEnded:
                del self._calls[call._stream]
                call.on_ended(event)  # type: ignore[arg-type]


class SharedSocket:
    """A peer connection's socket that both the event loop thread and one other thread can write to.

    An asyncio transport may only be used on its loop's thread. A thread that has just synced data to disk would have to
    wake the loop to notify a peer, so it writes to the socket directly instead. A lock serializes the writes of both
    threads. After a partial write, the loop sends the remainder before anything else.

    The file descriptor is duplicated, because the event loop may close the transport's descriptor at any time."""

    __slots__ = ("_at_frame_boundary", "_descriptor", "_lock", "_loop", "_partial_frame", "_transport")

    def __init__(self, loop: asyncio.AbstractEventLoop, transport: asyncio.Transport, descriptor: int) -> None:
        """Duplicates `descriptor`. Raises OSError if the process is out of file descriptors."""
        self._loop = loop
        self._transport = transport
        self._descriptor = os.dup(descriptor)
        self._lock = Lock()
        self._at_frame_boundary = False
        """Whether all data from the loop has reached the socket and ends at a frame boundary. Only the loop thread can
        know this: the transport's buffer may be briefly empty in the middle of a frame."""
        self._partial_frame = b""
        """The remainder of a frame that the other thread wrote only partially."""

    def write(self, data: bytes, *, ends_mid_frame: bool = False) -> None:
        """Writes data from the loop thread, after any remainder of the other thread's frame.

        `ends_mid_frame` means that the next write continues the last frame of this one."""
        with self._lock:
            if not (data or ends_mid_frame or self._partial_frame):
                return
            if self._partial_frame:
                data, self._partial_frame = self._partial_frame + data, b""
            elif self._descriptor >= 0 and not self._transport.get_write_buffer_size():
                data = data[self._try_write(data) :]
            self._at_frame_boundary = not (ends_mid_frame or data)
            if data:
                self._transport.write(data)

    def write_frame(self, frame: bytes) -> bool:
        """Writes a frame from any thread. Returns False, without writing, if earlier data is pending or the connection
        is closed."""
        with self._lock:
            if (
                not self._at_frame_boundary
                or self._partial_frame
                or self._descriptor < 0
                or not (written := self._try_write(frame))
            ):
                return False
            if written < len(frame):
                self._partial_frame = frame[written:]
                with suppress(RuntimeError):  # the loop has stopped, so the connection is closed
                    self._loop.call_soon_threadsafe(self.write, b"")
        return True

    def _try_write(self, data: bytes) -> int:
        try:
            return os.write(self._descriptor, data)
        except OSError:
            return 0  # the socket is full, or has an error that the transport will detect

    def close(self) -> None:
        """Closes the duplicated descriptor. Call this when the transport closes."""
        with self._lock:
            descriptor, self._descriptor = self._descriptor, -1
            self._partial_frame = b""
        if descriptor >= 0:
            os.close(descriptor)


def create_shared_socket(loop: asyncio.AbstractEventLoop, transport: asyncio.Transport) -> SharedSocket | None:
    """Returns a `SharedSocket` for a transport, or None if it uses TLS or the process is out of file descriptors."""
    sock: socket.socket | None = transport.get_extra_info("socket")
    if sock is None or transport.get_extra_info("sslcontext") is not None:
        return None
    try:
        return SharedSocket(loop, transport, sock.fileno())
    except OSError:
        return None
