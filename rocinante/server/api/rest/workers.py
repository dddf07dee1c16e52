"""The thread pools that run the REST application. Each pool is a waitress server, used only through its public
interface.

A waitress server has a fixed number of threads, so one pool serves health and status and another serves general
requests. Streams, lock requests and lease renewals each need their own thread; small pools are started for them on
demand and stopped when unused. A stream or lock request is rejected if too many are open or the process is close to its
thread limit.

The listener sends each request over a `PoolConnection` to a pool's abstract Unix socket. The client's identity and the
request body do not pass through that socket. They stay in memory, keyed by the connection's secret ticket.

Everything here runs on the listener's event loop, except `_PoolSocket.accept` and `WaitressPool._run_application`."""

import _thread
import asyncio
import errno
import logging
import os
import secrets
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from typing import Any, Final

import waitress

from rocinante import limits
from rocinante.net.http1 import HttpRequestError
from rocinante.net.listen import DESCRIPTOR_BUDGET
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.requests import TICKET_HEADER, BodyMemoryLimiter, RequestSchedulingClass

logger = logging.getLogger(__name__)
logging.getLogger("waitress.queue").setLevel(logging.ERROR)  # it logs every request that has to wait for a thread

Environ = dict[str, Any]
Application = Callable[[Environ, Callable[..., Any]], Iterable[bytes]]
_UNLIMITED: Final = 2**31


class _PoolSocket(socket.socket):
    """The listening socket of one waitress pool. It accepts connections only from this process."""

    def __init__(self) -> None:
        super().__init__(socket.AF_UNIX)
        self.is_closing = False
        self._accepted: list[socket.socket] = []

    def accept(self) -> tuple[socket.socket, Any]:
        self._accepted = [sock for sock in self._accepted if sock.fileno() >= 0]
        if self.is_closing:
            # SystemExit makes waitress stop its threads and return from `run`. It must close its connections first.
            raise OSError(errno.EAGAIN, "pool connections are still open") if self._accepted else SystemExit
        connection, address = super().accept()
        peer_pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        if peer_pid != os.getpid():
            connection.close()
            raise OSError(errno.ECONNABORTED, "rejected a connection from another process")
        self._accepted.append(connection)
        return connection, address


class WaitressPool:
    """A thread pool backed by one waitress server, with the listener's connections to it."""

    def __init__(self, application: Application, threads: int, buffer_bytes: int) -> None:
        """Starts the waitress server. A worker thread blocks while more than `buffer_bytes` of its response are unsent.
        Raises OSError, or RuntimeError if a thread cannot be started."""
        self._application = application
        self.idle: list[PoolConnection] = []
        self.busy: set[PoolConnection] = set()
        self.queued: dict[str, Environ] = {}
        """Extra WSGI environ entries for each request that no thread has started yet, keyed by ticket."""
        self.finished = 0
        self._threads, self._running = threads, set[int]()
        self.last_used_s = time.monotonic()
        self._listen_socket = _PoolSocket()
        self._listen_socket.bind("")  # the kernel picks an abstract address, so no file is needed
        self.address = self._listen_socket.getsockname()
        server = waitress.create_server(
            self._run_application,
            sockets=[self._listen_socket],
            threads=threads,
            ident="rocinante",
            connection_limit=_UNLIMITED,  # the listener enforces the limits
            channel_timeout=_UNLIMITED,
            channel_request_lookahead=1,  # lets waitress detect a closed connection while the application runs
            outbuf_overflow=sys.maxsize,  # no temporary file: waitress hangs the connection if the write fails
            outbuf_high_watermark=buffer_bytes,
            asyncore_use_poll=True,  # select() cannot handle file descriptors above 1023
            log_socket_errors=False,
        )
        self._thread = threading.Thread(target=lambda: (server.run(), server.close()), name="rest-pool", daemon=True)
        self._thread.start()

    def _run_application(self, environ: Environ, start_response: Callable[..., Any]) -> Iterable[bytes]:
        extra_environ = self.queued.pop(environ.pop("HTTP_ROCINANTE_TICKET", ""), None)
        if extra_environ is None:
            start_response("403 Forbidden", [])
            return []
        del environ["HTTP_HOST"]
        environ.update(extra_environ)
        self._running.add(threading.get_ident())
        try:
            with environ["wsgi.input"] as body:
                body.seek(0)
                return self._application(environ, start_response)
        finally:
            self._running.discard(threading.get_ident())
            self.finished += 1

    @property
    def is_saturated(self) -> bool:
        """Whether a request is waiting for a thread, or a new one would have to. Thread-safe."""
        return bool(self.queued) or len(self._running) >= self._threads

    def close(self) -> None:
        """Stops the pool's threads, allowing running requests a few seconds to finish."""
        for connection in (*self.idle, *self.busy):
            connection.close()
        self._listen_socket.is_closing = True
        with suppress(OSError), socket.socket(socket.AF_UNIX) as wake_up:
            wake_up.setblocking(False)
            wake_up.connect(self.address)
        self._thread.join(limits.THREAD_JOIN_TIMEOUT_S)


class PoolConnection:
    """A connection from the listener to a waitress pool. It carries one request at a time."""

    def __init__(self, pool: WaitressPool) -> None:
        """Connects to the pool and registers the connection as idle. Raises OSError."""
        self._pool, self._loop = pool, asyncio.get_running_loop()
        self._ticket = secrets.token_hex(16)
        self._head_suffix = b"\r\nconnection: keep-alive\r\n%s: %s\r\n\r\n" % (TICKET_HEADER, self._ticket.encode())
        self._on_data: Callable[[bytes], None] | None = None
        self.request_class = RequestSchedulingClass.GENERAL
        """The class of the current request."""
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        if error := self._socket.connect_ex(pool.address):
            self._socket.close()
            raise OSError(error, os.strerror(error))
        pool.idle.append(self)
        self.resume()

    def send(
        self,
        head: bytes,
        request_class: RequestSchedulingClass,
        extra_environ: Environ,
        on_data: Callable[[bytes], None],
    ) -> None:
        """Sends a request on this idle connection. `on_data` is called with each chunk of the response, and with b"" if
        the connection closes."""
        self._pool.idle.remove(self)
        self._pool.busy.add(self)
        self.request_class = request_class
        self._pool.queued[self._ticket], self._on_data = extra_environ, on_data
        try:
            self._socket.sendall(head + self._head_suffix)  # a request head always fits in an empty socket buffer
        except OSError:
            self._socket.shutdown(socket.SHUT_RDWR)

    def _on_readable(self) -> None:
        try:
            data = self._socket.recv(constants.REST_RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if self._on_data is None:
            self.close()
        else:
            self._on_data(data)

    def pause(self) -> None:
        self._loop.remove_reader(self._socket)

    def resume(self) -> None:
        self._loop.add_reader(self._socket, self._on_readable)

    def cancel_if_queued(self) -> bool:
        """Removes the request from the pool's queue. Returns False if a thread has already started it."""
        extra_environ = self._pool.queued.pop(self._ticket, None)
        if extra_environ is not None and "wsgi.input" in extra_environ:
            extra_environ["wsgi.input"].close()
        return extra_environ is not None

    def release(self) -> None:
        """Marks the connection as idle after a complete response."""
        self._on_data = None
        self._pool.busy.discard(self)
        self._pool.idle.append(self)

    def close(self) -> None:
        self.cancel_if_queued()
        self.pause()
        self._socket.close()
        self._on_data = None
        self._pool.busy.discard(self)
        with suppress(ValueError):
            self._pool.idle.remove(self)


class RestWorkers:
    """Manages all waitress pools of one REST server and assigns requests to them."""

    def __init__(self, application: Application, threads: int, count_rejection: Callable[[], None]) -> None:
        """Starts the worker pools for general requests and for health and status requests. `count_rejection` is called
        for each rejected stream or lock request."""
        self._application, self._count_rejection = application, count_rejection
        self.body_limiter = BodyMemoryLimiter()
        self.general = WaitressPool(application, threads, constants.REST_SEND_BUFFER_BYTES_MAX)
        self._urgent = WaitressPool(application, constants.REST_URGENT_THREADS, constants.REST_SEND_BUFFER_BYTES_MAX)
        self._on_demand_pools: list[WaitressPool] = []
        self._thread_limit_hit_at_s = -inf

    def get_connection(self, request_class: RequestSchedulingClass) -> PoolConnection:
        """Returns an idle pool connection for a request of the given class. Raises `HttpRequestError` if the request is
        not admitted, and OSError if file descriptors are scarce."""
        if request_class is RequestSchedulingClass.GENERAL or request_class is RequestSchedulingClass.URGENT:
            pool = self.general if request_class is RequestSchedulingClass.GENERAL else self._urgent
        elif request_class is RequestSchedulingClass.RENEWAL:
            # Renewals are short, and a rejection could cost a lock.
            pool = self._find_or_start_pool(request_class) or self.general
        else:
            pool = self._admit_stream()
        pool.last_used_s = time.monotonic()
        if not pool.idle:
            _check_fd_reserve(request_class)
            return PoolConnection(pool)
        return pool.idle[-1]

    def _admit_stream(self) -> WaitressPool:
        """Returns a pool for a new stream or lock request. Raises `HttpRequestError` if there is no capacity, and
        OSError if file descriptors are scarce."""
        streams = sum(
            connection.request_class is RequestSchedulingClass.LONG_LIVED
            for pool in self._on_demand_pools
            for connection in pool.busy
        )
        if streams >= constants.REST_LONG_LIVED_CONNECTIONS_MAX:
            reason = f"{streams} watches, event streams and lock requests are open on this node"
        elif pool := self._find_or_start_pool(RequestSchedulingClass.LONG_LIVED):
            return pool
        else:
            reason = "this node cannot start a thread for another watch, event stream or lock request"
        self._count_rejection()
        raise HttpRequestError(429, f"{reason}; use another node")

    def _find_or_start_pool(self, request_class: RequestSchedulingClass) -> WaitressPool | None:
        """Returns an on-demand pool with a free thread, or None if none can be started. Raises OSError."""
        for pool in self._on_demand_pools:
            if len(pool.busy) < constants.REST_ON_DEMAND_POOL_THREADS:
                return pool
        if time.monotonic() - self._thread_limit_hit_at_s < constants.REST_POOL_RETRY_S:
            return None
        _check_fd_reserve(request_class)
        try:
            _check_thread_capacity(constants.REST_ON_DEMAND_POOL_THREADS + 1 + constants.REST_THREAD_HEADROOM)
            pool = WaitressPool(
                self._application, constants.REST_ON_DEMAND_POOL_THREADS, constants.REST_STREAM_BUFFER_BYTES_MAX
            )
        except RuntimeError:
            self._thread_limit_hit_at_s = time.monotonic()
            logger.warning(
                "the process is close to its thread limit; rejecting new streams (raise TasksMax or ulimit -u)"
            )
            return None
        self._on_demand_pools.append(pool)
        return pool

    def trim_idle(self, now_s: float) -> None:
        """Closes surplus idle connections and at most one unused pool. Also keeps a connection open to each permanent
        pool, in case file descriptors become scarce."""
        for pool in (self.general, self._urgent, *self._on_demand_pools):
            for connection in pool.idle[: -constants.REST_IDLE_POOL_CONNECTIONS_MAX]:
                connection.close()
        with suppress(OSError):
            self.get_connection(RequestSchedulingClass.URGENT)
            self.get_connection(RequestSchedulingClass.GENERAL)
        for pool in self._on_demand_pools:
            if not pool.busy and now_s - pool.last_used_s > constants.REST_IDLE_TIMEOUT_S:
                self._on_demand_pools.remove(pool)
                pool.close()
                return

    def close(self) -> None:
        for pool in (self._urgent, *self._on_demand_pools, self.general):
            pool.close()


def _check_thread_capacity(count: int) -> None:
    """Raises RuntimeError unless the process can start `count` more threads.

    The threads are actually started because the effective limit cannot be read: it may belong to a cgroup outside the
    container, or depend on the user's other processes. This also prevents a leak, because waitress cannot stop a
    partially started server. `threading.Thread.start` would wait for each thread in turn, which stalls the listener's
    event loop on a busy node."""
    release = threading.Lock()
    exited = threading.Semaphore(0)
    started = 0

    def wait_for_release() -> None:
        with release:
            exited.release()

    try:
        with release:
            while started < count:
                _thread.start_new_thread(wait_for_release, ())
                started += 1
    finally:
        for _ in range(started):
            exited.acquire(timeout=limits.THREAD_JOIN_TIMEOUT_S)


def _check_fd_reserve(request_class: RequestSchedulingClass) -> None:
    """Raises OSError if a new pool connection would use reserved file descriptors. Short requests may use part of the
    reserve."""
    next_fd = DESCRIPTOR_BUDGET.next_free_fd
    if (
        DESCRIPTOR_BUDGET.is_reserved(next_fd)
        if request_class is RequestSchedulingClass.LONG_LIVED
        else DESCRIPTOR_BUDGET.is_reserved_for_peers(next_fd)
    ):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
