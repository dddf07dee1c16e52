"""One gRPC connection to a node, with any number of calls on it. It has no event loop, and mostly no thread of its own.

A thread that waits for an answer reads the socket itself, because any other thread on the way would have to be woken.
That takes longer than all the rest of a short call. If several threads wait, one of them reads for all, and another one
goes on when its own answer has come. Tasks of asyncio cannot read: the thread `client-answer` does it for them.

    channel = Channel.open("10.0.0.1:35001", timeout_s=1)             # raises OSError
    call = channel.call("/a.B/C", request, timeout_s=5)               # None: this connection takes no more calls
    while isinstance(found := call.next(until_s), bytes): ...         # its messages, then `CallEnded`

Contract: any thread may use a channel. One thread or task reads a call, and any thread may cancel it. When the
connection breaks, each call ends with UNAVAILABLE and without metadata. In a forked child a channel is closed, and
stays as it is for the parent.
"""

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
NO_ANSWER: Final = "no answer in time"
_BUFFER_BYTES: Final = 128 * KIB
_LOOK_EVERY_S: Final = 1.0
_KEEPALIVE: Final = Keepalive(CLIENT_KEEPALIVE_AFTER_S, CLIENT_KEEPALIVE_TIMEOUT_S)
_SILENT_S: Final = 0.9
"""A connection on which nothing came during a call of this time takes no more calls."""
_SETTINGS_TYPE: Final = 4
"""The type of the first frame that a server sends (RFC 9113, section 3.4)."""
_TYPE_AT: Final = 3
_NOT_NOW: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class NotGrpc(OSError):
    """The server speaks another protocol."""


class Call:
    """One call. See the module."""

    __slots__ = ("_channel", "began_s", "changed", "ended", "messages", "number", "until_s")

    def __init__(self, channel: Channel, number: int, timeout_s: float | None) -> None:
        self._channel, self.number = channel, number
        self.messages: deque[MessageCame] = deque()
        self.ended: CallEnded | None = None
        self.changed: sync.Changed | None = None
        """Exists once somebody has waited for another thread that reads."""
        self.began_s = time.monotonic()
        self.until_s = inf if timeout_s is None else self.began_s + timeout_s

    def next(self) -> bytes | CallEnded:
        """Waits for the next message, or for the end of the call."""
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
        """Sends a further message. No effect if the call has ended."""
        channel = self._channel
        with channel._lock, suppress(StreamGone):
            channel._http2.send(self.number, message)
            channel._flush()

    def cancel(self) -> None:
        """Ends the call, if it has not ended."""
        if self.ended is None:
            with self._channel._lock:
                self._channel._give_up(self, Status.CANCELLED, "the call was cancelled")

    def drop(self) -> None:
        """As `cancel`, for the garbage collector, which may run while this thread uses the channel."""
        if self.ended is None:
            self._channel.drop(self)


class Channel:
    """See the module."""

    def __init__(self, endpoint: str, address: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        """Connects to an IP address of the endpoint. Returns when the server has shown that it speaks HTTP/2. Raises
        OSError."""
        until_s = time.monotonic() + timeout_s
        host, port = split_endpoint(endpoint)
        self.endpoint = endpoint
        self._lock = threading.Lock()
        """Guards everything below. It is free while a thread waits for the socket."""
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
        """Threads that wait for the socket, which must not be closed meanwhile."""
        self._has_reader = False
        self._waiting: dict[Call, None] = {}
        """Calls of threads that wait while another one reads."""
        self._has_thread = False
        """Whether the thread `client-answer` runs."""
        self._work = threading.Condition(self._lock)
        """Wakes it."""
        self._aside: dict[int, Call] = {}
        """Open calls for which it reads."""
        try:
            self._greet(host, until_s, tls)
        except BaseException:
            self._socket.close()
            raise
        atfork.keep(self)

    def after_fork(self) -> None:
        """Called in a forked child, where greenlets of gevent go on. They must not read from the parent's
        connection."""
        self.is_cut = True

    @classmethod
    def open(cls, endpoint: str, timeout_s: float, resolver: Resolver, tls: ssl.SSLContext | None = None) -> Self:
        """Connects to `HOST:PORT`. If a name has several addresses, one after the other is tried. Raises OSError."""
        host, _ = split_endpoint(endpoint)
        if is_ip(host):
            return cls(endpoint, host, timeout_s, tls)
        until_s = time.monotonic() + timeout_s
        found = resolver.resolve_now(host, timeout_s)
        problem = OSError(f"{host} has no address")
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
        own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a node here may want the port of this end
        if own.getsockname() == own.getpeername():  # the kernel has connected the port to itself
            raise ConnectionRefusedError(errno.ECONNREFUSED, "nobody listens there")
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
        """Sends a call with its request. `timeout_s` is the time limit, which the server gets, too. `is_open`: further
        requests may follow. None: this connection takes no more calls, and nothing was sent.

        `is_read_aside`: the thread `client-answer` reads, so that `cancel` ends a wait at once."""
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
        self._dropped.append(call)
        if self._lock.acquire(blocking=False):  # else the next thread that sends something does it
            try:
                self._flush()
            finally:
                self._lock.release()

    def retire(self) -> None:
        """Closes the connection when its last call has ended."""
        with self._lock:
            self._is_retired = True
            self._close()

    def cut(self) -> None:
        """Closes the connection, and so ends its calls. May be repeated, and be called by the garbage collector."""
        self.is_cut = True
        if os.getpid() == self._owner:
            with suppress(OSError):
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # that of TLS would take it from its readers
        if self._lock.acquire(blocking=False):  # else the thread that has it closes the connection
            try:
                self._close()
            finally:
                self._lock.release()

    def _send_soon(self, call: Call) -> None:
        """Sends the call, if it is not sent yet. The first of several tasks sends the calls of all at once."""
        if self._http2.wants_take or self._unsent:
            with self._lock:
                self._send_all(call)

    # --- with the lock

    def _send_all(self, call: Call) -> None:
        self._flush()
        while self._unsent and not self.is_cut and (left_s := call.until_s - time.monotonic()) > 0:
            self._wait_for_socket(select.POLLOUT, left_s)
            self._flush()

    def _is_usable(self) -> bool:
        """Whether the connection takes a new call, as far as this end knows. Looks at what an idle one has got."""
        if not (self._calls or self.is_cut):
            if time.monotonic() - self._used_s > CLIENT_IDLE_S:  # nobody has answered the node's pings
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
        """Hands the connection's events to their calls."""
        for event in self._http2.events():
            if isinstance(event, MessageCame):
                if (call := self._calls.get(event.stream)) is not None:
                    call.messages.append(event)
                    if call.changed is not None:
                        call.changed.notify_all()
            elif isinstance(event, CallEnded) and (call := self._calls.pop(event.stream, None)) is not None:
                self._end(call, event)

    def _receive(self) -> None:
        """Handles the data that has come."""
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
        """Sends what the socket takes now."""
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
        """The connection has ended, and with it each call."""
        self.is_cut = True
        self._unsent = memoryview(b"")
        self._http2.lose(why)
        self._tell()
        self._close()

    def _close(self) -> None:
        """Closes the socket when it is time, and nobody uses it."""
        self.is_cut = self.is_cut or (self._is_retired and not self._calls)
        if self.is_cut and not self._users and self._socket.fileno() >= 0:
            self._socket.close()
            self._http2.lose("the connection was closed")  # frees the memory of both
            self._tell()
            self._work.notify()

    # --- waiting, with the lock, which is free meanwhile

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
        """Wakes a thread that goes on reading, if nobody reads."""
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
        """Waits for data for a second at most, and handles it. Asks a silent server for a sign of life."""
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
        """Waits a second at most. Returns whether one of the events has come."""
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

    # --- the thread `client-answer`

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
