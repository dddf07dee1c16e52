"""A multiplexed gRPC client connection to one node. It has no event loop and usually no thread of its own.

A thread that waits for a response reads the socket itself, because waking another thread would take longer than all the
rest of a short call. If several threads are waiting, one of them reads for all, and another takes over once that thread
has its response. asyncio tasks cannot block on the socket, so the background thread `client-answer` reads for them.

    channel = ClientChannel.open("10.0.0.1:35001", 1.0, resolver)   # raises OSError
    call = channel.call("/a.B/C", request, timeout_s=5)             # None if the connection accepts no more calls
    while isinstance(item := call.receive(), bytes): ...            # the messages, then `CallEnded`

A channel is thread-safe. Only one thread or task may read a call, but any thread may cancel it. When the connection
breaks, every call ends with UNAVAILABLE and without metadata. In a forked child the channel counts as closed, and the
parent's connection is unaffected."""

from __future__ import annotations

import errno
import os
import random
import select
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, Self

from rocinante.client import atfork, sync
from rocinante.client.bounds import CLIENT_IDLE_S
from rocinante.identity import is_ip, split_endpoint
from rocinante.limits import CLIENT_KEEPALIVE_AFTER_S, CLIENT_KEEPALIVE_TIMEOUT_S, KIB
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import Status
from rocinante.net.connection import CallEnded, MessageCame
from rocinante.net.http2 import Broken, StreamGone
from rocinante.net.keepalive import Keepalive
from rocinante.net.resolver import Resolver

Metadata = Iterable[tuple[str, str | bytes]]
NO_ANSWER: Final = "timed out waiting for a response"
_BUFFER_BYTES: Final = 128 * KIB
_LOOK_EVERY_S: Final = 1.0
_KEEPALIVE: Final = Keepalive(CLIENT_KEEPALIVE_AFTER_S, CLIENT_KEEPALIVE_TIMEOUT_S)
_SILENT_S: Final = 0.9
"""A connection accepts no more calls after a call has timed out without any data being received for at least this
long."""
_SETTINGS_TYPE: Final = 4
"""Frame type of SETTINGS, the first frame that a server sends (RFC 9113, section 3.4)."""
_TYPE_AT: Final = 3
_NOT_NOW: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class NotGrpc(OSError):
    """Raised when the server speaks a protocol other than gRPC over HTTP/2."""


class Call:
    """A gRPC call in progress on a `ClientChannel`. One thread or task reads it, and any thread may cancel it."""

    __slots__ = ("_channel", "began_s", "changed", "ended", "messages", "number", "until_s")

    def __init__(self, channel: Channel, number: int, timeout_s: float | None) -> None:
        self._channel, self.number = channel, number
        self.messages: deque[MessageCame] = deque()
        self.ended: CallEnded | None = None
        self.changed: sync.Changed | None = None
        """Created the first time the caller has to wait while another thread reads the socket."""
        self.began_s = time.monotonic()
        self.until_s = inf if timeout_s is None else self.began_s + timeout_s

    def next(self) -> bytes | CallEnded:
        """Waits for and returns the next response message, or the event that ends the call."""
        channel = self._channel
        with channel._lock:
            if not (self.messages or self.ended):
                channel._wait(self)
            if not self.messages:
                assert self.ended is not None
                return self.ended
            event = self.messages.popleft()
            if event.held:
                channel._http2.release(self.number, event.held)
                if channel._http2.wants_take:
                    channel._flush()
            return event.message

    def send(self, message: bytes) -> None:
        """Sends another request message. Does nothing if the call has ended."""
        channel = self._channel
        with channel._lock, suppress(StreamGone):
            channel._http2.send(self.number, message)
            channel._flush()

    def cancel(self) -> None:
        """Cancels the call. Does nothing if it has already ended."""
        if self.ended is None:
            with self._channel._lock:
                self._channel._give_up(self, Status.CANCELLED, "the call was canceled")

    def drop(self) -> None:
        """Cancels the call without blocking. Safe for the garbage collector, which may run while this thread holds the
        channel's lock."""
        if self.ended is None:
            self._channel.drop(self)


class Channel:
    """A thread-safe HTTP/2 connection to one node that carries any number of concurrent gRPC calls."""

    def __init__(self, endpoint: str, address: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        """Connects to one IP address of the endpoint and waits until the server has confirmed HTTP/2. Raises
        OSError."""
        until_s = time.monotonic() + timeout_s
        host, port = split_endpoint(endpoint)
        self.endpoint = endpoint
        self._lock = threading.Lock()
        """Guards all attributes below. It is released while a thread polls the socket."""
        self._socket = socket.create_connection((address, port), timeout_s)
        self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        scheme = "http" if tls is None else "https"
        self._http2 = ClientConnection(time.monotonic(), endpoint, scheme=scheme, keepalive=_KEEPALIVE)
        self._unsent = memoryview(b"")
        self._calls: dict[int, Call] = {}
        self._dropped: deque[Call] = deque()
        self._heard_s = self._used_s = time.monotonic()
        self._is_silent = self._is_retired = self.is_cut = False
        self._owner = os.getpid()
        self._users = 0
        """Number of threads that are polling the socket. The socket must stay open until they are done."""
        self._has_reader = False
        self._waiting: dict[Call, None] = {}
        """Calls whose threads are waiting while another thread reads the socket."""
        self._has_thread = False
        """Whether the background reader thread (`client-answer`) is running."""
        self._work = threading.Condition(self._lock)
        """Wakes the background reader thread."""
        self._aside: dict[int, Call] = {}
        """Open calls that the background reader thread serves, by stream ID."""
        try:
            self._greet(host, until_s, tls)
        except BaseException:
            self._socket.close()
            raise
        atfork.keep(self)

    def after_fork(self) -> None:
        """Marks the channel as closed in a forked child. gevent's greenlets survive a fork and must not read from the
        parent's connection."""
        self.is_cut = True

    @classmethod
    def open(cls, endpoint: str, timeout_s: float, resolver: Resolver, tls: ssl.SSLContext | None = None) -> Self:
        """Connects to `HOST:PORT`. If the host name has several addresses, tries them one after another. Raises
        OSError."""
        host, _ = split_endpoint(endpoint)
        if is_ip(host):
            return cls(endpoint, host, timeout_s, tls)
        until_s = time.monotonic() + timeout_s
        found = resolver.resolve_now(host, timeout_s)
        problem = OSError(f"{host} does not resolve to any address")
        for number, address in enumerate(random.sample(found, len(found))):
            left_s = max(0.001, until_s - time.monotonic())
            try:
                return cls(endpoint, address, left_s / (len(found) - number), tls)
            except OSError as error:
                problem = error
        raise problem

    def _greet(self, host: str, until_s: float, tls: ssl.SSLContext | None) -> None:
        own = self._socket
        own.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a local node may need to bind this ephemeral port
        if own.getsockname() == own.getpeername():  # TCP self-connect: the kernel connected the port to itself
            raise ConnectionRefusedError(errno.ECONNREFUSED, "nothing is listening on this port")
        if tls is not None:
            own.settimeout(max(0.001, until_s - time.monotonic()))
            own = self._socket = tls.wrap_socket(own, server_hostname=host)
        own.sendall(self._http2.take())
        size = 0
        while size <= _TYPE_AT:
            own.settimeout(max(0.001, until_s - time.monotonic()))
            if not (more := own.recv_into(self._buffer[size:])):
                raise ConnectionResetError(errno.ECONNRESET, "the connection was closed")
            size += more
        if self._buffer[_TYPE_AT] != _SETTINGS_TYPE:
            raise NotGrpc(errno.EPROTO, bytes(self._buffer[:size]).decode("latin-1"))
        own.setblocking(False)
        with self._lock:
            self._take(size)
            self._flush()

    # --- calls

    def call(
        self,
        path: str,
        request: bytes,
        metadata: Metadata = (),
        *,
        timeout_s: float | None = None,
        is_open: bool = False,
        is_read_aside: bool = False,
    ) -> Call | None:
        """Starts a call and sends its request. Returns None, without sending anything, if the connection accepts no
        more calls.

        `timeout_s` is also sent to the server. `is_open` keeps the request stream open for more messages. With
        `is_background_read`, the background thread reads the socket, so that `cancel` interrupts a wait immediately."""
        with self._lock:
            if not self._is_usable():
                return None
            try:
                number = self._http2.call(path, metadata, timeout_s=timeout_s)
                self._http2.send(number, request, last=not is_open)
            except StreamGone:
                return None
            call = self._calls[number] = Call(self, number, timeout_s)
            if is_read_aside:
                self._read_aside(call)
            if (task := sync.present_task()) is None:
                self._send_all(call)
            else:
                task.soon(partial(self._send_soon, call))
            return call

    def drop(self, call: Call) -> None:
        """Queues a call for cancellation without blocking on the lock."""
        self._dropped.append(call)
        if self._lock.acquire(blocking=False):  # otherwise the next thread that flushes cancels the call
            try:
                self._flush()
            finally:
                self._lock.release()

    def retire(self) -> None:
        """Closes the connection once its last call has ended."""
        with self._lock:
            self._is_retired = True
            self._close()

    def cut(self) -> None:
        """Closes the connection immediately, which ends its calls. Idempotent, and safe to call from the garbage
        collector."""
        self.is_cut = True
        if os.getpid() == self._owner:
            with suppress(OSError):
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # `SSLSocket.shutdown` would drop the TLS state that readers still use
        if self._lock.acquire(blocking=False):  # otherwise the thread that holds the lock closes the socket
            try:
                self._close()
            finally:
                self._lock.release()

    def _send_soon(self, call: Call) -> None:
        """Sends the call's request if it is still buffered. The first of several tasks sends the requests of all in one
        write."""
        if self._http2.wants_take or self._unsent:
            with self._lock:
                self._send_all(call)

    # --- methods that require the lock

    def _send_all(self, call: Call) -> None:
        self._flush()
        while self._unsent and not self.is_cut and (left_s := call.until_s - time.monotonic()) > 0:
            self._wait_for_socket(select.POLLOUT, left_s)
            self._flush()

    def _is_usable(self) -> bool:
        """Returns whether the connection can accept a new call, as far as the client knows. On an idle connection,
        first reads any pending data."""
        if not (self._calls or self.is_cut):
            if time.monotonic() - self._used_s > CLIENT_IDLE_S:  # the node's pings have gone unanswered
                return False
            self._receive()
        return not (self.is_cut or self._is_silent or self._http2.is_leaving)

    def _give_up(self, call: Call, status: Status, text: str) -> None:
        if self._calls.pop(call.number, None) is not None:
            self._http2.cancel(call.number)
            self._end(call, CallEnded(call.number, status, text, ()))
            self._flush()

    def _end(self, call: Call, event: CallEnded) -> None:
        call.ended = event
        self._used_s = time.monotonic()
        if self._aside.pop(call.number, None) is not None:
            self._work.notify()
        if call.changed is not None:
            call.changed.notify_all()

    def _tell(self) -> None:
        """Dispatches pending HTTP/2 events to their calls."""
        for event in self._http2.events():
            if isinstance(event, MessageCame):
                if (call := self._calls.get(event.stream)) is not None:
                    call.messages.append(event)
                    if call.changed is not None:
                        call.changed.notify_all()
            elif isinstance(event, CallEnded) and (call := self._calls.pop(event.stream, None)) is not None:
                self._end(call, event)

    def _receive(self) -> None:
        """Reads and processes all available data without blocking."""
        try:
            while size := self._socket.recv_into(self._buffer):
                self._take(size)
                if size < _BUFFER_BYTES and not (isinstance(self._socket, ssl.SSLSocket) and self._socket.pending()):
                    return
            self._lose("the connection was closed")
        except _NOT_NOW:
            return
        except Broken as error:
            self._lose(str(error))
        except OSError as error:
            self._lose("the connection was reset" if error.errno == errno.ECONNRESET else "the connection was closed")

    def _take(self, size: int) -> None:
        self._heard_s = time.monotonic()
        self._http2.receive(self._buffer[:size], self._heard_s)
        self._tell()

    def _flush(self) -> None:
        """Sends as much buffered data as the socket accepts without blocking."""
        while self._dropped:
            self._give_up(self._dropped.popleft(), Status.CANCELLED, "")
        try:
            while self._unsent or (self._http2.wants_take and (data := self._http2.take())):
                self._unsent = self._unsent or memoryview(data)
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except _NOT_NOW:
            pass
        except OSError:
            self._lose("the connection was closed")
        self._tell()

    def _lose(self, why: str) -> None:
        """Marks the connection as lost and fails all of its calls."""
        self.is_cut = True
        self._unsent = memoryview(b"")
        self._http2.lose(why)
        self._tell()
        self._close()

    def _close(self) -> None:
        """Closes the socket if the channel is closed, or draining with no calls left, and no thread is polling it."""
        self.is_cut = self.is_cut or (self._is_retired and not self._calls)
        if self.is_cut and not self._users and self._socket.fileno() >= 0:
            self._socket.close()
            self._http2.lose("the connection was closed")  # frees the buffers of the connection and its calls
            self._tell()
            self._work.notify()

    # --- waiting: these methods require the lock and release it while they block

    def _wait(self, call: Call) -> None:
        """Waits until the call has a message or has ended."""
        has_thread = sync.present_task() is not None or call.number in self._aside
        try:
            while not (call.messages or call.ended):
                if (left_s := call.until_s - time.monotonic()) <= 0:
                    self._time_is_up(call)
                elif has_thread or self._has_reader:
                    self._wait_for_reader(call, left_s, has_thread=has_thread)
                else:
                    self._has_reader = True
                    try:
                        self._read(left_s)
                    finally:
                        self._has_reader = False
        finally:
            self._let_others_read()

    def _wait_for_reader(self, call: Call, left_s: float, *, has_thread: bool) -> None:
        call.changed = call.changed or sync.Changed(self._lock)
        if has_thread:
            self._read_aside(call)
        else:
            self._waiting[call] = None
        try:
            call.changed.wait(None if left_s == inf else left_s)
        finally:
            self._waiting.pop(call, None)

    def _time_is_up(self, call: Call) -> None:
        if self._heard_s < call.began_s < time.monotonic() - _SILENT_S:
            self._is_silent = True
        self._give_up(call, Status.DEADLINE_EXCEEDED, NO_ANSWER)

    def _let_others_read(self) -> None:
        """Wakes a waiting thread to take over reading the socket, if no thread is reading it."""
        if self._is_retired:
            self._close()
        if self._has_reader:
            return
        if self._waiting:
            changed = next(iter(self._waiting)).changed
            assert changed is not None
            changed.notify_all()
        elif self._aside:
            self._work.notify()

    def _read(self, left_s: float) -> None:
        """Waits up to one second for data and processes it. Sends a keepalive ping if the server has been idle."""
        if self._http2.wants_take:
            self._flush()
        if self.is_cut:
            self._lose("the connection was closed")
        elif self._wait_for_socket(select.POLLIN | (select.POLLOUT if self._unsent else 0), left_s):
            self._receive()
        else:
            try:
                self._http2.look(time.monotonic())
            except Broken:
                self._lose(NO_ANSWER)

    def _wait_for_socket(self, events: int, left_s: float) -> bool:
        """Polls the socket for up to one second. Returns whether any of `events` occurred."""
        poll = select.poll()
        poll.register(self._socket, events)
        self._users += 1
        self._lock.release()
        try:
            return bool(poll.poll(1000 * min(left_s, _LOOK_EVERY_S)))
        finally:
            self._lock.acquire()
            self._users -= 1
            self._close()

    # --- the background reader thread (`client-answer`)

    def _read_aside(self, call: Call) -> None:
        self._aside[call.number] = call
        if self._has_thread:
            self._work.notify()
        else:
            self._has_thread = True
            threading.Thread(target=self._run, name="client-answer", daemon=True).start()

    def _run(self) -> None:
        with self._lock:
            while True:
                if self._aside:
                    self._read_for_them()
                elif self.is_cut or not (self._work.wait(CLIENT_IDLE_S) or self._aside):
                    break
            self._has_thread = False

    def _read_for_them(self) -> None:
        now_s = time.monotonic()
        first = min(self._aside.values(), key=lambda call: call.until_s)
        if first.until_s <= now_s:
            self._time_is_up(first)
        elif self._has_reader:
            self._work.wait(min(first.until_s - now_s, _LOOK_EVERY_S))
        else:
            self._has_reader = True
            try:
                self._read(first.until_s - now_s)
            finally:
                self._has_reader = False
                if not self._aside:
                    self._let_others_read()
