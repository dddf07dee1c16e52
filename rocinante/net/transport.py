"""Binds a sans-I/O gRPC connection to an asyncio transport, for both clients and servers.

It dispatches events, batches the writes of one event loop iteration, and applies backpressure to writers."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Generic, TypeVar, cast
from weakref import WeakKeyDictionary

from rocinante.net import bounds
from rocinante.net.connection import Connection, Event, MessageCame
from rocinante.net.http2 import Broken
from rocinante.net.scheduler import turn_of

C = TypeVar("C", bound=Connection)


_buffers: WeakKeyDictionary[asyncio.AbstractEventLoop, memoryview] = WeakKeyDictionary()


class Receiver(asyncio.BufferedProtocol, ABC):
    """An asyncio protocol that reads into a buffer shared by all connections of its event loop. Use it only on that
    loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        buffer = _buffers.get(loop)
        if buffer is None:
            buffer = _buffers[loop] = memoryview(bytearray(bounds.RECEIVED_BYTES))
        self._buffer = buffer

    @abstractmethod
    def received(self, data: bytes | memoryview) -> None:
        """Handles received data. `data` is valid only until this method returns."""

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002  (asyncio's interface)
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.received(self._buffer[:nbytes])


class Carrier(Receiver, Generic[C]):
    """Base asyncio protocol that drives a `GrpcConnection`.

    Use it only on its event loop. The owner must call `check_timeouts` about once a second."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: C) -> None:
        super().__init__(loop)
        self.connection = connection
        self.transport: asyncio.Transport | None = None
        """None before the connection is established and after it has closed."""
        self.is_full = False
        """Whether the transport's write buffer is full."""
        self._is_due = False
        self._last = turn_of(loop).last
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._closed_at_s: float | None = None
        self._given_up = ""
        """The reason why the connection was closed locally after an error."""

    @abstractmethod
    def tell(self, events: list[Event]) -> None: ...

    @abstractmethod
    def complain(self, problem: str) -> None:
        """Reports that the connection is closing because the peer violated the protocol or is unresponsive."""

    # --- event loop callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop transports do not subclass it
        self.transport.set_write_buffer_limits(high=bounds.SOCKET_BYTES)
        self.flush()

    def received(self, data: bytes | memoryview) -> None:
        try:
            self.connection.receive(data, self.loop.time())
        except Broken as error:
            self.tell(self.connection.events())
            self._give_up(str(error))
            return
        self.tell(self.connection.events())
        if self._waiting or self.connection.wants_take:
            self.flush_soon()

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False
        self.connection.moved(self.loop.time())
        self.flush()

    def connection_lost(self, error: Exception | None) -> None:
        self.transport = None
        why = (isinstance(error, OSError) and error.strerror) or error
        text = f"the connection was lost: {why}" if error else "the connection was closed"
        self.connection.lose(self._given_up or text)
        self.tell(self.connection.events())
        self._let_go_on()

    # --- sending

    def flush_soon(self) -> None:
        """Schedules a flush for the end of this loop iteration, so that its writes are batched."""
        if not self._is_due:
            self._is_due = True
            self._last(self.flush)

    def flush_now(self) -> None:
        """Flushes immediately instead of at the end of the loop iteration. This costs an extra system call."""
        if self.transport is not None:
            self.transport.set_write_buffer_limits(high=0)  # makes uvloop write to the socket immediately
            self.flush()
        if self.transport is not None:
            self.transport.set_write_buffer_limits(high=bounds.SOCKET_BYTES)

    def write(self, data: bytes, *, is_cut: bool = False) -> None:  # noqa: ARG002  # noqa: ARG002 (used by subclasses)
        """Writes data to the transport, which must be connected.

        `ends_mid_frame` means that the next write continues the last frame of this one."""
        assert self.transport is not None
        self.transport.write(data)

    def flush(self) -> None:
        self._is_due = False
        connection = self.connection
        if self.transport is None or self._closed_at_s is not None:
            return
        while not self.is_full and (data := connection.take()):
            is_cut = len(data) >= bounds.SOCKET_BYTES
            self.write(data, is_cut=is_cut)
            if not is_cut:
                break
        if events := connection.events():
            self.tell(events)
        if self._waiting:
            self._let_go_on()
        if connection.is_over:
            self.shut()

    def has_room(self, stream: int) -> bool:
        """Returns whether a writer may continue: the stream's backlog is small enough, or the transport has closed."""
        return self.transport is None or not (self.is_full or self.connection.unsent(stream) > bounds.UNSENT_BYTES)

    def room(self, stream: int) -> asyncio.Future[None]:
        """Returns a future that resolves when the stream is writable."""
        waiter: asyncio.Future[None] = self.loop.create_future()
        if self.has_room(stream):
            waiter.set_result(None)
        else:
            self._waiting.append((stream, waiter))
        return waiter

    def _let_go_on(self) -> None:
        waiting, self._waiting = self._waiting, []
        for stream, waiter in waiting:
            if waiter.done():
                continue
            if self.has_room(stream):
                waiter.set_result(None)
            else:
                self._waiting.append((stream, waiter))

    def release(self, event: MessageCame) -> None:
        """Grants the sender flow-control credit after a message was processed."""
        self.connection.release(event.stream, event.held)
        self.flush_soon()

    # --- shutdown

    def shut(self) -> None:
        """Closes the transport after the buffered data has been sent, or after a timeout."""
        if self.transport is not None and self._closed_at_s is None:
            self._closed_at_s = self.loop.time()
            self.transport.close()

    def look(self, now_s: float) -> None:
        """Runs the keepalive check, and aborts a closing connection that has not closed in time."""
        if self._closed_at_s is not None:
            if now_s - self._closed_at_s > bounds.KEEPALIVE_TIMEOUT_S:
                self.abort()
            return
        try:
            self.connection.look(now_s)
        except Broken as error:
            self._give_up(str(error))
        else:
            self.flush_soon()

    def _give_up(self, problem: str) -> None:
        if self.transport is not None:
            self._given_up = problem
            self.complain(problem)
            self.write(self.connection.take(), is_cut=True)  # it may end mid-frame, and nothing may follow
            self.shut()

    def abort(self) -> None:
        """Closes the transport immediately and discards buffered data."""
        if self.transport is not None:
            self.transport.abort()


class Inbox:
    """A queue of received messages. Consuming a message grants the sender flow-control credit.

    Only one task may use it at a time."""

    __slots__ = ("_ended", "_release", "_take", "_waiter", "_waiting")

    def __init__(self, release: Callable[[MessageCame], None]) -> None:
        self._release = release
        self._waiting: deque[MessageCame] = deque()
        self._ended = False
        self._waiter: asyncio.Future[None] | None = None
        self._take: Callable[[bytes], None] | None = None

    def put(self, event: MessageCame) -> None:
        if self._take is None:
            self._waiting.append(event)
            self._ended = event.last
            self._wake()
        elif self.pass_on(event.message):
            if event.held:
                self._release(event)
            if event.last:
                self.end()

    def pass_on(self, message: bytes) -> bool:
        """Passes a message directly to the `for_each` callback, and returns whether the callback accepted it.

        The message is exempt from flow control, so it is never queued. It is dropped if `for_each` is not running."""
        if self._take is None:
            return False
        try:
            self._take(message)
        except Exception as error:  # noqa: BLE001  # noqa: BLE001 (re-raised by `for_each`)
            self._take = None
            if self._waiter is not None and not self._waiter.done():
                self._waiter.set_exception(error)
            return False
        return True

    def end(self) -> None:
        """Marks the end of the stream. Queued messages can still be read."""
        self._ended = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def each(self, take: Callable[[bytes], None]) -> None:
        """Calls `callback` with each message as it arrives, until the stream ends. This avoids a task wakeup per
        message.

        If `callback` raises, the exception propagates and the callback is not called again."""
        while self._waiting:
            event = self._waiting.popleft()
            take(event.message)
            if event.held:
                self._release(event)
        if self._ended:
            return
        self._waiter = asyncio.get_running_loop().create_future()
        self._take = take
        try:
            await self._waiter
        finally:
            self._take = None

    async def next(self) -> bytes | None:
        """Returns the next message, or None at the end of the stream."""
        while not self._waiting:
            if self._ended:
                return None
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        event = self._waiting.popleft()
        if event.held:
            self._release(event)
        return event.message
