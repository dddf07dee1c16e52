"""Connects a gRPC connection with its socket, at both ends. It passes on the events, sends everything from one turn of
the event loop together, and lets writers wait while the other end takes no more."""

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
    """Used on its event loop only."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        buffer = _buffers.get(loop)
        if buffer is None:
            buffer = _buffers[loop] = memoryview(bytearray(bounds.RECEIVED_BYTES))
        self._buffer = buffer

    @abstractmethod
    def received(self, data: bytes | memoryview) -> None:
        """Handle data that came. `data` is valid until this returns."""

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002  (asyncio's interface)
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.received(self._buffer[:nbytes])


class Carrier(Receiver, Generic[C]):
    """Used on its event loop only. The owner calls `look` about once a second."""

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: C) -> None:
        super().__init__(loop)
        self.connection = connection
        self.transport: asyncio.Transport | None = None
        """None: not there yet, or closed."""
        self.is_full = False
        """The socket takes no more."""
        self._is_due = False
        self._last = turn_of(loop).last
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._closed_at_s: float | None = None
        self._given_up = ""
        """Why this end has given the connection up."""

    @abstractmethod
    def tell(self, events: list[Event]) -> None: ...

    @abstractmethod
    def complain(self, problem: str) -> None:
        """Report that the connection ends, because the other end breaks the rules or is silent."""

    # --- called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's are none by their class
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
        """Send at the end of this turn of the loop, together with everything else that the turn has to send."""
        if not self._is_due:
            self._is_due = True
            self._last(self.flush)

    def flush_now(self) -> None:
        """Send without waiting for the end of this turn. It costs a system call more."""
        if self.transport is not None:
            self.transport.set_write_buffer_limits(high=0)  # then uvloop, too, writes to the socket at once
            self.flush()
        if self.transport is not None:
            self.transport.set_write_buffer_limits(high=bounds.SOCKET_BYTES)

    def write(self, data: bytes, *, is_cut: bool = False) -> None:  # noqa: ARG002  (for those that share their socket)
        """Write to the transport, which must be there. `is_cut`: the next write continues the last frame of this
        one."""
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
        """Whether a writer may go on: the stream's messages are on their way, or the transport is gone and nobody takes
        them."""
        return self.transport is None or not (self.is_full or self.connection.unsent(stream) > bounds.UNSENT_BYTES)

    def room(self, stream: int) -> asyncio.Future[None]:
        """Done when the stream has room."""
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
        """Give the sender new room after a message was used."""
        self.connection.release(event.stream, event.held)
        self.flush_soon()

    # --- the end

    def shut(self) -> None:
        """Close when the other end has taken everything that is on its way, or after a while."""
        if self.transport is not None and self._closed_at_s is None:
            self._closed_at_s = self.loop.time()
            self.transport.close()

    def look(self, now_s: float) -> None:
        """Check whether the other end lives."""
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
            self.write(self.connection.take(), is_cut=True)  # nothing may follow, and it may end within a frame
            self.shut()

    def abort(self) -> None:
        """Close at once, even if data is still on its way."""
        if self.transport is not None:
            self.transport.abort()


class Inbox:
    """The sender gets room for more as messages are taken. Used by one task at a time."""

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
        """Pass a message to `take` of `each` at once. Flow control does not count it, so it never waits here. Returns
        whether `take` has taken it; after the end of `each` it is dropped."""
        if self._take is None:
            return False
        try:
            self._take(message)
        except Exception as error:  # noqa: BLE001  (raised again by `each`)
            self._take = None
            if self._waiter is not None and not self._waiter.done():
                self._waiter.set_exception(error)
            return False
        return True

    def end(self) -> None:
        """Note that no more messages will come. Those that wait are still taken."""
        self._ended = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def each(self, take: Callable[[bytes], None]) -> None:
        """Call `take` with every message as it comes, without waking a task for each, until there are no more. If
        `take` raises, this raises the same, and does not call it again."""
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
        """The next message; None: there are no more."""
        while not self._waiting:
            if self._ended:
                return None
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        event = self._waiting.popleft()
        if event.held:
            self._release(event)
        return event.message
