"""A multiplexed gRPC client connection to one node. It has no event loop and usually no thread of its own.

A thread that waits for a response reads the socket itself, because waking another thread would take longer than all the
rest of a short call. If several threads are waiting, one of them reads for all, and another takes over once that thread
has its response. asyncio tasks cannot block on the socket, so the background thread `client-reader` reads for them.

    channel = ClientChannel.open("10.0.0.1:35001", 1.0, resolver)   # raises OSError
    call = channel.call("/a.B/C", request, timeout_s=5)             # None if the connection accepts no more calls
    while isinstance(item := call.receive(), bytes): ...            # the messages, then `CallEnded`

A channel is thread-safe. Only one thread or task may read a call, but any thread may cancel it. When the connection
breaks, every call ends with UNAVAILABLE and without metadata. In a forked child the channel counts as closed, and the
parent's connection is unaffected."""

import errno
import os
import random
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, Self, cast
lazy import ssl

from rocinante.client import atfork, blocking_primitives
from rocinante.client.constants import CLIENT_IDLE_TIMEOUT_S
from rocinante.identity import is_ip, split_endpoint
from rocinante.limits import CLIENT_KEEPALIVE_IDLE_S, CLIENT_KEEPALIVE_TIMEOUT_S, KIB
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import GrpcStatus
from rocinante.net.connection import CallEnded, MessageReceived
from rocinante.net.http2 import FatalConnectionError, StreamClosed
from rocinante.net.keepalive import KeepaliveOptions
from rocinante.net.resolver import HostResolver

Metadata = Iterable[tuple[str, str | bytes]]
RESPONSE_TIMEOUT_MESSAGE: Final = "timed out waiting for a response"
_BUFFER_BYTES: Final = 128 * KIB
_POLL_TIMEOUT_S: Final = 1.0
_KEEPALIVE: Final = KeepaliveOptions(CLIENT_KEEPALIVE_IDLE_S, CLIENT_KEEPALIVE_TIMEOUT_S)
_UNRESPONSIVE_AFTER_S: Final = 0.9
"""A connection accepts no more calls after a call has timed out without any data being received for at least this
long."""
_SETTINGS_FRAME_TYPE: Final = 4
"""Frame type of SETTINGS, the first frame that a server sends (RFC 9113, section 3.4)."""
_FRAME_TYPE_OFFSET: Final = 3


class NonGrpcServerError(OSError):
    """Raised when the server speaks a protocol other than gRPC over HTTP/2."""


class ClientCall:
    """A gRPC call in progress on a `ClientChannel`. One thread or task reads it, and any thread may cancel it."""

    __slots__ = ("_channel", "condition", "deadline_s", "end_event", "messages", "started_s", "stream_id")

    def __init__(self, channel: ClientChannel, stream_id: int, timeout_s: float | None) -> None:
        self._channel, self.stream_id = channel, stream_id
        self.messages: deque[MessageReceived] = deque()
        self.end_event: CallEnded | None = None
        self.condition: blocking_primitives.TaskAwareCondition | None = None
        """Created the first time the caller has to wait while another thread reads the socket."""
        self.started_s = time.monotonic()
        self.deadline_s = inf if timeout_s is None else self.started_s + timeout_s

    def receive(self) -> bytes | CallEnded:
        """Waits for and returns the next response message, or the event that ends the call."""
        item = self.poll(inf)
        assert item is not None
        return item

    def poll(self, timeout_s: float) -> bytes | CallEnded | None:
        """Like `receive`, but returns None after `timeout_s`. The call then continues."""
        channel = self._channel
        with channel._lock:
            if not (self.messages or self.end_event):
                channel._wait_for_message(self, timeout_s)
            if not self.messages:
                return self.end_event
            event = self.messages.popleft()
            if event.held_bytes:
                channel._http2.release_window(self.stream_id, event.held_bytes)
                if channel._http2.needs_flush:
                    channel._flush_output()
            return event.message

    def receive_buffered(self, bytes_max: int) -> list[bytes]:
        """Returns the messages that have already arrived, up to a total size."""
        channel = self._channel
        messages = []
        with channel._lock:
            while self.messages and (bytes_max := bytes_max - len(self.messages[0].message)) >= 0:
                event = self.messages.popleft()
                channel._http2.release_window(self.stream_id, event.held_bytes)
                messages.append(event.message)
            if channel._http2.needs_flush:
                channel._flush_output()
        return messages

    def send(self, message: bytes) -> None:
        """Sends another request message. Does nothing if the call has ended."""
        channel = self._channel
        with channel._lock, suppress(StreamClosed):
            channel._http2.send(self.stream_id, message)
            channel._flush_output()

    def cancel(self) -> None:
        """Cancels the call. Does nothing if it has already ended."""
        if self.end_event is None:
            with self._channel._lock:
                self._channel._abort_call(self, GrpcStatus.CANCELLED, "the call was canceled")

    def cancel_nowait(self) -> None:
        """Cancels the call without blocking. Safe for the garbage collector, which may run while this thread holds the
        channel's lock."""
        if self.end_event is None:
            self._channel.cancel_nowait(self)


class ClientChannel:
    """A thread-safe HTTP/2 connection to one node that carries any number of concurrent gRPC calls."""

    def __init__(self, endpoint: str, address: str, timeout_s: float, tls: ssl.SSLContext | None) -> None:
        """Connects to one IP address of the endpoint and waits until the server has confirmed HTTP/2. Raises
        OSError."""
        deadline_s = time.monotonic() + timeout_s
        host, port = split_endpoint(endpoint)
        self.endpoint = endpoint
        self._lock = threading.Lock()
        """Guards all attributes below. It is released while a thread polls the socket."""
        # An IP address as bytes spares the import of the codec for international names.
        self._socket = socket.create_connection((address.encode(), port), timeout_s)  # type: ignore[arg-type]
        self._is_tls = tls is not None
        self._would_block_errors = (BlockingIOError, *((ssl.SSLWantReadError, ssl.SSLWantWriteError) if tls else ()))
        self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        scheme = "http" if tls is None else "https"
        self._http2 = ClientConnection(time.monotonic(), endpoint, scheme=scheme, keepalive=_KEEPALIVE)
        self._unsent = memoryview(b"")
        self._calls: dict[int, ClientCall] = {}
        self._pending_cancels: deque[ClientCall] = deque()
        self._last_receive_s = self._last_used_s = time.monotonic()
        self._is_unresponsive = self._is_draining = self.is_closed = False
        self._owner_pid = os.getpid()
        self._polling_threads = 0
        """Number of threads that are polling the socket. The socket must stay open until they are done."""
        self._has_reader = False
        self._waiting_calls: dict[ClientCall, None] = {}
        """Calls whose threads are waiting while another thread reads the socket."""
        self._has_thread = False
        """Whether the background reader thread (`client-reader`) is running."""
        self._reader_wakeup = threading.Condition(self._lock)
        """Wakes the background reader thread."""
        self._background_calls: dict[int, ClientCall] = {}
        """Open calls that the background reader thread serves, by stream ID."""
        try:
            self._handshake(host, deadline_s, tls)
        except BaseException:
            self._socket.close()
            raise
        atfork.register_fork_reset(self)

    def after_fork(self) -> None:
        """Marks the channel as closed in a forked child process. gevent's greenlets survive a fork and must not read
        from the parent process's connection."""
        self.is_closed = True

    @classmethod
    def open(cls, endpoint: str, timeout_s: float, resolver: HostResolver, tls: ssl.SSLContext | None = None) -> Self:
        """Connects to `HOST:PORT`. If the host name has several addresses, tries them one after another. Raises
        OSError."""
        host, _ = split_endpoint(endpoint)
        if is_ip(host):
            return cls(endpoint, host, timeout_s, tls)
        deadline_s = time.monotonic() + timeout_s
        addresses = resolver.resolve_blocking(host, timeout_s)
        last_error = OSError(f"{host} does not resolve to any address")
        for position, address in enumerate(random.sample(addresses, len(addresses))):
            remaining_s = max(0.001, deadline_s - time.monotonic())
            try:
                return cls(endpoint, address, remaining_s / (len(addresses) - position), tls)
            except OSError as error:
                last_error = error
        raise last_error

    def _handshake(self, host: str, deadline_s: float, tls: ssl.SSLContext | None) -> None:
        sock = self._socket
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a local node may need to bind this ephemeral port
        if sock.getsockname() == sock.getpeername():  # TCP self-connect: the kernel connected the port to itself
            raise ConnectionRefusedError(errno.ECONNREFUSED, "nothing is listening on this port")
        if tls is not None:
            sock.settimeout(max(0.001, deadline_s - time.monotonic()))
            name = host.encode() if is_ip(host) else host  # as bytes, an address needs no codec
            sock = self._socket = tls.wrap_socket(sock, server_hostname=name)
        sock.sendall(self._http2.data_to_send())
        size = 0
        while size <= _FRAME_TYPE_OFFSET:
            sock.settimeout(max(0.001, deadline_s - time.monotonic()))
            if not (received := sock.recv_into(self._buffer[size:])):
                raise ConnectionResetError(errno.ECONNRESET, "the connection was closed")
            size += received
        if self._buffer[_FRAME_TYPE_OFFSET] != _SETTINGS_FRAME_TYPE:
            raise NonGrpcServerError(errno.EPROTO, bytes(self._buffer[:size]).decode("latin-1"))
        sock.setblocking(False)
        with self._lock:
            self._process_received_bytes(size)
            self._flush_output()

    # --- calls

    def call(
        self,
        path: str,
        request: bytes,
        metadata: Metadata = (),
        *,
        timeout_s: float | None = None,
        is_open: bool = False,
        is_background_read: bool = False,
    ) -> ClientCall | None:
        """Starts a call and sends its request. Returns None, without sending anything, if the connection accepts no
        more calls.

        `timeout_s` is also sent to the server. `is_open` keeps the request stream open for more messages. With
        `is_background_read`, the background thread reads the socket, so that `cancel` interrupts a wait immediately."""
        with self._lock:
            if not self._is_usable():
                return None
            try:
                stream_id = self._http2.start_call(path, metadata, timeout_s=timeout_s)
                self._http2.send(stream_id, request, last=not is_open)
            except StreamClosed:
                return None
            call = self._calls[stream_id] = ClientCall(self, stream_id, timeout_s)
            if is_background_read:
                self._assign_to_reader_thread(call)
            if (task := blocking_primitives.current_task()) is None:
                self._flush_output_blocking(call)
            else:
                task.call_soon(partial(self._send_deferred_request, call))
            return call

    def cancel_nowait(self, call: ClientCall) -> None:
        """Queues a call for cancellation without blocking on the lock."""
        self._pending_cancels.append(call)
        if self._lock.acquire(blocking=False):  # otherwise the next thread that flushes cancels the call
            try:
                self._flush_output()
            finally:
                self._lock.release()

    def drain(self) -> None:
        """Closes the connection once its last call has ended."""
        with self._lock:
            self._is_draining = True
            self._close_socket_if_unused()

    def close(self) -> None:
        """Closes the connection immediately, which ends its calls. Idempotent, and safe to call from the garbage
        collector."""
        self.is_closed = True
        if os.getpid() == self._owner_pid:
            with suppress(OSError):
                # `SSLSocket.shutdown` would drop the TLS state that readers still use.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
        if self._lock.acquire(blocking=False):  # otherwise the thread that holds the lock closes the socket
            try:
                self._close_socket_if_unused()
            finally:
                self._lock.release()

    def _send_deferred_request(self, call: ClientCall) -> None:
        """Sends the call's request if it is still buffered. If several asyncio tasks have buffered requests, the first
        one sends them all in one write."""
        if self._http2.needs_flush or self._unsent:
            with self._lock:
                self._flush_output_blocking(call)

    # --- methods that require the lock

    def _flush_output_blocking(self, call: ClientCall) -> None:
        self._flush_output()
        while self._unsent and not self.is_closed and (remaining_s := call.deadline_s - time.monotonic()) > 0:
            self._wait_for_socket(select.POLLOUT, remaining_s)
            self._flush_output()

    def _is_usable(self) -> bool:
        """Returns whether the connection can accept a new call, as far as the client knows. On an idle connection,
        first reads any pending data."""
        if not (self._calls or self.is_closed):
            if time.monotonic() - self._last_used_s > CLIENT_IDLE_TIMEOUT_S:  # the node's pings have gone unanswered
                return False
            self._read_socket()
        return not (self.is_closed or self._is_unresponsive or self._http2.is_draining)

    def _abort_call(self, call: ClientCall, status: GrpcStatus, text: str) -> None:
        if self._calls.pop(call.stream_id, None) is not None:
            self._http2.cancel(call.stream_id)
            self._finish_call(call, CallEnded(call.stream_id, status, text, ()))
            self._flush_output()

    def _finish_call(self, call: ClientCall, event: CallEnded) -> None:
        call.end_event = event
        self._last_used_s = time.monotonic()
        if self._background_calls.pop(call.stream_id, None) is not None:
            self._reader_wakeup.notify()
        if call.condition is not None:
            call.condition.notify_all()

    def _dispatch_events(self) -> None:
        """Dispatches pending HTTP/2 events to their calls."""
        for event in self._http2.pop_events():
            if isinstance(event, MessageReceived):
                if (call := self._calls.get(event.stream)) is not None:
                    call.messages.append(event)
                    if call.condition is not None:
                        call.condition.notify_all()
            elif isinstance(event, CallEnded) and (call := self._calls.pop(event.stream, None)) is not None:
                self._finish_call(call, event)

    def _read_socket(self) -> None:
        """Reads and processes all available data without blocking."""
        try:
            while size := self._socket.recv_into(self._buffer):
                self._process_received_bytes(size)
                if size < _BUFFER_BYTES and not (self._is_tls and cast("ssl.SSLSocket", self._socket).pending()):
                    return
            self._handle_disconnect("the connection was closed")
        except self._would_block_errors:
            return
        except FatalConnectionError as error:
            self._handle_disconnect(str(error))
        except OSError as error:
            self._handle_disconnect(
                "the connection was reset" if error.errno == errno.ECONNRESET else "the connection was closed"
            )

    def _process_received_bytes(self, size: int) -> None:
        self._last_receive_s = time.monotonic()
        self._http2.receive(self._buffer[:size], self._last_receive_s)
        self._dispatch_events()

    def _flush_output(self) -> None:
        """Sends as much buffered data as the socket accepts without blocking."""
        while self._pending_cancels:
            self._abort_call(self._pending_cancels.popleft(), GrpcStatus.CANCELLED, "")
        try:
            while self._unsent or (self._http2.needs_flush and (data := self._http2.data_to_send())):
                self._unsent = self._unsent or memoryview(data)
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except self._would_block_errors:
            pass
        except OSError:
            self._handle_disconnect("the connection was closed")
        self._dispatch_events()

    def _handle_disconnect(self, reason: str) -> None:
        """Marks the connection as lost and fails all of its calls."""
        self.is_closed = True
        self._unsent = memoryview(b"")
        self._http2.handle_disconnect(reason)
        self._dispatch_events()
        self._close_socket_if_unused()

    def _close_socket_if_unused(self) -> None:
        """Closes the socket if the channel is closed, or draining with no calls left, and no thread is polling it."""
        self.is_closed = self.is_closed or (self._is_draining and not self._calls)
        if self.is_closed and not self._polling_threads and self._socket.fileno() >= 0:
            self._socket.close()
            # Frees the buffers of the connection and its calls.
            self._http2.handle_disconnect("the connection was closed")
            self._dispatch_events()
            self._reader_wakeup.notify()

    # --- waiting: these methods require the lock and release it while they block

    def _wait_for_message(self, call: ClientCall, timeout_s: float) -> None:
        """Waits until the call has a message or has ended, for at most `timeout_s`."""
        until_s = min(call.deadline_s, time.monotonic() + timeout_s)
        in_background = blocking_primitives.current_task() is not None or call.stream_id in self._background_calls
        try:
            while not (call.messages or call.end_event):
                if (remaining_s := until_s - time.monotonic()) <= 0:
                    if until_s < call.deadline_s:
                        return
                    self._time_out_call(call)
                elif in_background or self._has_reader:
                    self._wait_for_reader(call, remaining_s, in_background=in_background)
                else:
                    self._has_reader = True
                    try:
                        self._poll_and_read(remaining_s)
                    finally:
                        self._has_reader = False
        finally:
            self._hand_off_reading()

    def _wait_for_reader(self, call: ClientCall, remaining_s: float, *, in_background: bool) -> None:
        """Blocks until the thread that reads the socket wakes this call, or `remaining_s` has passed."""
        call.condition = call.condition or blocking_primitives.TaskAwareCondition(self._lock)
        if in_background:
            self._assign_to_reader_thread(call)
        else:
            self._waiting_calls[call] = None
        try:
            call.condition.wait(None if remaining_s == inf else remaining_s)
        finally:
            self._waiting_calls.pop(call, None)

    def _time_out_call(self, call: ClientCall) -> None:
        if self._last_receive_s < call.started_s < time.monotonic() - _UNRESPONSIVE_AFTER_S:
            self._is_unresponsive = True
        self._abort_call(call, GrpcStatus.DEADLINE_EXCEEDED, RESPONSE_TIMEOUT_MESSAGE)

    def _hand_off_reading(self) -> None:
        """Wakes a waiting thread to take over reading the socket, if no thread is reading it."""
        if self._is_draining:
            self._close_socket_if_unused()
        if self._has_reader:
            return
        if self._waiting_calls:
            condition = next(iter(self._waiting_calls)).condition
            assert condition is not None
            condition.notify_all()
        elif self._background_calls:
            self._reader_wakeup.notify()

    def _poll_and_read(self, remaining_s: float) -> None:
        """Waits up to one second for data and processes it. Sends a keepalive ping if the server has been idle."""
        if self._unsent or self._http2.needs_flush:
            self._flush_output()
        if self.is_closed:
            self._handle_disconnect("the connection was closed")
        elif self._wait_for_socket(select.POLLIN | (select.POLLOUT if self._unsent else 0), remaining_s):
            self._read_socket()
        else:
            try:
                self._http2.check_keepalive(time.monotonic())
            except FatalConnectionError:
                self._handle_disconnect(RESPONSE_TIMEOUT_MESSAGE)

    def _wait_for_socket(self, events: int, remaining_s: float) -> bool:
        """Polls the socket for up to one second. Returns whether any of `events` occurred."""
        poll = select.poll()
        poll.register(self._socket, events)
        return self._poll_socket(poll, min(remaining_s, _POLL_TIMEOUT_S))

    def _poll_socket(self, poll: select.poll, timeout_s: float) -> bool:
        self._polling_threads += 1
        self._lock.release()
        try:
            return bool(poll.poll(1000 * timeout_s))
        finally:
            self._lock.acquire()
            self._polling_threads -= 1
            if self.is_closed or self._is_draining:
                self._close_socket_if_unused()

    # --- the background reader thread (`client-reader`)

    def _assign_to_reader_thread(self, call: ClientCall) -> None:
        self._background_calls[call.stream_id] = call
        if self._has_thread:
            self._reader_wakeup.notify()
        else:
            self._has_thread = True
            threading.Thread(target=self._run_reader_thread, name="client-reader", daemon=True).start()

    def _run_reader_thread(self) -> None:
        with self._lock:
            while True:
                if self._background_calls:
                    self._serve_background_calls()
                elif self.is_closed or not (self._reader_wakeup.wait(CLIENT_IDLE_TIMEOUT_S) or self._background_calls):
                    break
            self._has_thread = False

    def _serve_background_calls(self) -> None:
        now_s = time.monotonic()
        earliest = min(self._background_calls.values(), key=lambda call: call.deadline_s)
        if earliest.deadline_s <= now_s:
            self._time_out_call(earliest)
        elif self._has_reader:
            self._reader_wakeup.wait(min(earliest.deadline_s - now_s, _POLL_TIMEOUT_S))
        else:
            self._has_reader = True
            try:
                self._poll_and_read(earliest.deadline_s - now_s)
            finally:
                self._has_reader = False
                if not self._background_calls:
                    self._hand_off_reading()
