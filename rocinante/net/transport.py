"""Binds a sans-I/O gRPC connection to an asyncio transport, for both clients and servers.

It dispatches events, batches the writes of one event loop iteration, and applies backpressure to writers."""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import cast
from weakref import WeakKeyDictionary

from rocinante.net import constants
from rocinante.net.connection import ConnectionEvent, GrpcConnection, MessageReceived
from rocinante.net.http2 import FatalConnectionError
from rocinante.net.scheduler import get_scheduler

MessageCallback = Callable[[bytes], bool | None]
"""Consumes a message, and returns True if it cannot take the next one yet."""


_buffers: WeakKeyDictionary[asyncio.AbstractEventLoop, memoryview] = WeakKeyDictionary()


class SharedBufferProtocol(asyncio.BufferedProtocol, ABC):
    """An asyncio protocol that reads into a buffer shared by all connections of its event loop. Use it only on that
    loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        buffer = _buffers.get(loop)
        if buffer is None:
            buffer = _buffers[loop] = memoryview(bytearray(constants.READ_BUFFER_BYTES))
        self._buffer = buffer

    @abstractmethod
    def handle_data(self, data: bytes | memoryview) -> None:
        """Handles received data. `data` is valid only until this method returns."""

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002  (asyncio's interface)
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.handle_data(self._buffer[:nbytes])


class GrpcProtocol[C: GrpcConnection](SharedBufferProtocol):
    """Base asyncio protocol that drives a `GrpcConnection`.

    Use it only on its event loop. The owner must call `check_timeouts` about once a second."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: C) -> None:
        super().__init__(loop)
        self.connection = connection
        self.transport: asyncio.Transport | None = None
        """None before the connection is established and after it has closed."""
        self.is_write_paused = False
        """Whether the transport's write buffer is full."""
        self._is_flush_scheduled = False
        self._call_at_flush = get_scheduler(loop).call_at_flush
        self._blocked_writers: list[tuple[int, asyncio.Future[None]]] = []
        self._closed_at_s: float | None = None
        self._failure_reason = ""
        """The reason why the connection was closed locally after an error."""

    @abstractmethod
    def dispatch_events(self, events: list[ConnectionEvent]) -> None: ...

    @abstractmethod
    def report_error(self, reason: str) -> None:
        """Reports that the connection is closing because the peer violated the protocol or is unresponsive."""

    # --- event loop callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop transports do not subclass it
        self.transport.set_write_buffer_limits(high=constants.SOCKET_HIGH_WATER_BYTES)
        self.flush()

    def handle_data(self, data: bytes | memoryview) -> None:
        connection = self.connection
        try:
            connection.receive(data, self.loop.time())
        except FatalConnectionError as error:
            self.dispatch_events(connection.pop_events())
            self._close_with_error(str(error))
            return
        self.dispatch_events(connection.pop_events())
        if self._blocked_writers or connection.needs_flush:
            self.flush_soon()
        if self.is_write_paused:
            self.on_data_while_paused()

    def on_data_while_paused(self) -> None:
        """Handles a peer that sends data while the transport's write buffer is full."""

    def pause_writing(self) -> None:
        self.is_write_paused = True

    def resume_writing(self) -> None:
        self.is_write_paused = False
        self.connection.record_activity(self.loop.time())
        self.flush()

    def connection_lost(self, error: Exception | None) -> None:
        self.transport = None
        cause = (isinstance(error, OSError) and error.strerror) or error
        text = f"the connection was lost: {cause}" if error else "the connection was closed"
        self.connection.handle_disconnect(self._failure_reason or text)
        self.dispatch_events(self.connection.pop_events())
        self._wake_writers()

    # --- sending

    def flush_soon(self) -> None:
        """Schedules a flush for the end of this loop iteration, so that its writes are batched."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._call_at_flush(self.flush)

    def flush_now(self) -> None:
        """Flushes immediately instead of at the end of the loop iteration. This costs an extra system call."""
        if self.transport is not None:
            self.transport.set_write_buffer_limits(high=0)  # makes uvloop write to the socket immediately
            self.flush()
        if self.transport is not None:
            self.transport.set_write_buffer_limits(high=constants.SOCKET_HIGH_WATER_BYTES)

    def flush(self) -> None:
        self._is_flush_scheduled = False
        connection = self.connection
        if self.transport is None or self._closed_at_s is not None:
            return
        while not self.is_write_paused and (data := connection.data_to_send()):
            self.transport.write(data)
            if len(data) < constants.SOCKET_HIGH_WATER_BYTES:
                break
        if events := connection.pop_events():
            self.dispatch_events(events)
        if self._blocked_writers:
            self._wake_writers()
        if connection.is_finished:
            self.close_transport()

    def is_writable(self, stream: int) -> bool:
        """Returns whether a writer may continue: the stream's backlog is small enough, or the transport has closed."""
        return self.transport is None or not (
            self.is_write_paused or self.connection.stream_unsent_bytes(stream) > constants.STREAM_HIGH_WATER_BYTES
        )

    def wait_writable(self, stream: int) -> asyncio.Future[None]:
        """Returns a future that resolves when the stream is writable."""
        waiter: asyncio.Future[None] = self.loop.create_future()
        if self.is_writable(stream):
            waiter.set_result(None)
        else:
            self._blocked_writers.append((stream, waiter))
        return waiter

    def _wake_writers(self) -> None:
        blocked, self._blocked_writers = self._blocked_writers, []
        for stream, waiter in blocked:
            if waiter.done():
                continue
            if self.is_writable(stream):
                waiter.set_result(None)
            else:
                self._blocked_writers.append((stream, waiter))

    def release_window(self, event: MessageReceived) -> None:
        """Grants the sender flow-control credit after a message was processed."""
        self.connection.release_window(event.stream, event.held_bytes)
        if self.connection.needs_flush:
            self.flush_soon()

    # --- shutdown

    def close_transport(self) -> None:
        """Closes the transport after the buffered data has been sent, or after a timeout."""
        if self.transport is not None and self._closed_at_s is None:
            self._closed_at_s = self.loop.time()
            self.transport.close()

    def check_timeouts(self, now_s: float) -> None:
        """Runs the keepalive check, and aborts a closing connection that has not closed in time."""
        if self._closed_at_s is not None:
            if now_s - self._closed_at_s > constants.KEEPALIVE_TIMEOUT_S:
                self.abort()
            return
        try:
            self.connection.check_keepalive(now_s)
        except FatalConnectionError as error:
            self._close_with_error(str(error))
        else:
            if self._blocked_writers or self.connection.needs_flush:
                self.flush_soon()

    def _close_with_error(self, reason: str) -> None:
        if self.transport is not None:
            self._failure_reason = reason
            self.report_error(reason)
            self.transport.write(self.connection.data_to_send())
            self.close_transport()

    def abort(self) -> None:
        """Closes the transport immediately and discards buffered data."""
        if self.transport is not None:
            self.transport.abort()


class ReceivedMessageQueue:
    """A queue of received messages. Consuming a message grants the sender flow-control credit.

    Only one task may use it at a time."""

    __slots__ = ("_callback", "_ended", "_queue", "_release_window", "_waiter")

    def __init__(self, release_window: Callable[[MessageReceived], None]) -> None:
        self._release_window = release_window
        self._queue: deque[MessageReceived] = deque()
        self._ended = False
        self._waiter: asyncio.Future[None] | None = None
        self._callback: MessageCallback | None = None

    def put(self, event: MessageReceived) -> None:
        waiter = self._waiter
        if self._callback is None or waiter is None or waiter.done():
            self._queue.append(event)
            must_wake = True
        else:
            try:
                must_wake = bool(self._callback(event.message))
            except Exception as error:  # noqa: BLE001  (re-raised by `for_each`)
                waiter.set_exception(error)
                return
            if event.held_bytes:
                self._release_window(event)
        self._ended = event.last
        if must_wake or event.last:
            self._wake_reader()

    def end(self) -> None:
        """Marks the end of the stream. Queued messages can still be read."""
        self._ended = True
        self._wake_reader()

    def _wake_reader(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def for_each(self, callback: MessageCallback) -> bool:
        """Calls `callback` with each message as it arrives, until it returns True or the stream ends. This avoids a
        task wakeup per message. Returns whether more messages may follow, which then wait under flow control.

        If `callback` raises, the exception propagates and the callback is not called again."""
        must_pause: bool | None = False
        while self._queue and not must_pause:
            event = self._queue.popleft()
            must_pause = callback(event.message)
            if event.held_bytes:
                self._release_window(event)
        if not (must_pause or self._ended):
            self._waiter = asyncio.get_running_loop().create_future()
            self._callback = callback
            try:
                await self._waiter
            finally:
                self._callback = None
        return bool(self._queue) or not self._ended

    async def next_message(self) -> bytes | None:
        """Returns the next message, or None at the end of the stream."""
        while not self._queue:
            if self._ended:
                return None
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        event = self._queue.popleft()
        if event.held_bytes:
            self._release_window(event)
        return event.message
