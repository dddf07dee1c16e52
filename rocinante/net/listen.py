"""Opens listening sockets and accepts connections within the process's file descriptor limit.

Every open file and connection uses one descriptor (`ulimit -n`), and the kernel always assigns the lowest free number.
A connection whose descriptor number is too high is therefore closed immediately, which keeps the highest numbers free
for files. The top of the remaining range is reserved for other nodes, operators and HTTP. On those descriptors, HTTP
serves only health and status requests."""

import asyncio
import errno
import logging
import os
import resource
import socket
import time
from asyncio.trsock import TransportSocket
from collections.abc import Awaitable, Callable
from typing import Any, Final

from rocinante.error_fragments import Alarm
from rocinante.identity import format_endpoint
from rocinante.net import constants

logger = logging.getLogger(__name__)

_BACKLOG: Final = 1024
_ACCEPT_BATCH_MAX: Final = 64
RESOURCE_ERRNOS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
"""`accept` errors caused by resource exhaustion. They persist for a while, and the connection stays in the backlog."""
ACCEPT_BACKOFF_S: Final = 1.0
"""Delay before accepting again after the system has run out of file descriptors or memory."""

AcceptedConnection = tuple[socket.socket, Any]
"""An accepted socket and the client's address."""
ConnectionHandler = Callable[[socket.socket, Any, bool], Awaitable[None]]
"""A callback that receives an accepted socket, the client's address, and whether the connection starts with a TLS
handshake. If it raises, the socket is closed."""


def format_listen_address(host: str, port: int) -> str:
    """Formats a host and port for display."""
    try:
        return format_endpoint(host, port)
    except ValueError:
        return f"{host}:{port}"


def enable_keepalive(listener: socket.socket | TransportSocket) -> None:
    """Enables TCP keepalive, which accepted connections inherit. It detects clients whose host has failed."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, constants.TCP_KEEPALIVE_IDLE_S)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, constants.TCP_KEEPALIVE_INTERVAL_S)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, constants.TCP_KEEPALIVE_PROBES)


def create_listening_socket(host: str, port: int) -> socket.socket:
    """Returns a listening socket with exclusive use of its port. Port 0 selects a free port.

    Raises OSError with a one-line message that names the endpoint."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)  # `::` also covers the IPv4 addresses
        enable_keepalive(listener)
        listener.bind((host, port))
        listener.listen(_BACKLOG)
    except OSError as error:
        listener.close()
        raise OSError(error.errno, f"cannot listen on {format_listen_address(host, port)}: {error.strerror}") from None
    listener.setblocking(False)
    return listener


def accept_connection(listener: socket.socket) -> AcceptedConnection | None:
    """Accepts the next connection. Returns None if there is none, or if it was closed to save file descriptors.

    Raises OSError, with an errno from `RESOURCE_ERRNOS` if the system is out of resources."""
    try:
        connection, peer = listener.accept()
    except BlockingIOError, InterruptedError, ConnectionAbortedError:
        return None
    if DESCRIPTOR_BUDGET.allows_connection(connection.fileno()):
        return connection, peer
    connection.close()
    DESCRIPTOR_BUDGET.record_rejection()
    return None


async def attach_protocol(
    connection: socket.socket, protocol_factory: Callable[[], asyncio.BaseProtocol], **tls_options: Any
) -> None:
    """Serves an accepted socket with a new protocol. `tls_options` are those of `loop.connect_accepted_socket`.

    Only a TLS handshake can be canceled. A plaintext connection needs nothing from the client, and is completed."""
    connecting = asyncio.get_running_loop().connect_accepted_socket(protocol_factory, connection, **tls_options)
    if tls_options.get("ssl") is not None:
        await connecting
        return
    # On cancellation, uvloop would close the transport without notifying its protocol, which may be handling a request.
    task = asyncio.create_task(connecting)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await task


class SocketAcceptor:
    """Accepts connections on a listening socket and passes them to a handler.

    It owns and closes the listening socket. Use it only on its event loop."""

    def __init__(self, listener: socket.socket, handler: ConnectionHandler) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = listener
        self._handler = handler
        self._handler_tasks: set[asyncio.Task[None]] = set()
        self._backoff_timer: asyncio.TimerHandle | None = None
        self._start_accepting()

    def _start_accepting(self) -> None:
        self._loop.add_reader(self._socket, self._accept_pending)

    @property
    def is_busy(self) -> bool:
        """Whether any accepted connection has not been dispatched yet or is still in the handler."""
        return bool(self._handler_tasks)

    def stop_accepting(self) -> None:
        """Stops accepting connections and closes the listening socket. Idempotent."""
        if self._backoff_timer is not None:
            self._backoff_timer.cancel()
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket)
            self._socket.close()

    async def close(self) -> None:
        """Stops accepting connections and cancels the handlers. No connection is handed off after this returns."""
        self.stop_accepting()
        for task in self._handler_tasks:
            task.cancel()
        if self._handler_tasks:
            await asyncio.wait(self._handler_tasks)  # leaves a handler's error to the event loop, which logs it

    def _accept_pending(self) -> None:
        for _ in range(_ACCEPT_BATCH_MAX):
            try:
                accepted = accept_connection(self._socket)
            except OSError as error:
                if error.errno not in RESOURCE_ERRNOS:
                    raise
                self._loop.remove_reader(self._socket)
                self._backoff_timer = self._loop.call_later(ACCEPT_BACKOFF_S, self._start_accepting)
                logger.error("cannot accept connections: %s", error.strerror)  # noqa: TRY400
                return
            if accepted is None:
                return
            accepted[0].setblocking(False)
            self._on_accepted(*accepted)

    def _on_accepted(self, connection: socket.socket, peer: Any) -> None:
        self._dispatch_connection(connection, peer, is_tls=False)

    def _dispatch_connection(self, connection: socket.socket, peer: Any, *, is_tls: bool) -> None:
        task = self._loop.create_task(self._run_handler(connection, peer, is_tls))
        self._handler_tasks.add(task)
        task.add_done_callback(self._handler_tasks.discard)

    async def _run_handler(self, connection: socket.socket, peer: Any, is_tls: bool) -> None:
        try:
            await self._handler(connection, peer, is_tls)
        except OSError as error:  # includes TimeoutError and SSLError
            logger.debug("failed to set up the connection from %s: %s", peer[0], error)
            connection.close()
        except BaseException:
            connection.close()
            raise


def raise_open_file_limit() -> None:
    """Raises the soft open file limit to the hard limit. The default is low only for programs that use `select`."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


class FileDescriptorBudget:
    """Decides which connections to keep, based on the process's file descriptor limit. Thread-safe."""

    def __init__(self) -> None:
        self.rejected_count = 0
        """Number of connections that were closed for lack of file descriptors."""
        self._logged_at_s = float("-inf")

    @property
    def limit(self) -> int:
        """The process's open file limit."""
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return soft if soft != resource.RLIM_INFINITY else constants.DESCRIPTORS_MAX

    @property
    def limit_error(self) -> str:
        """The reason why a node cannot run with the current open file limit, or "" if it can."""
        if self.limit >= constants.DESCRIPTORS_MIN:
            return ""
        return (
            f"the limit of open files is {self.limit}, but a node needs at least {constants.DESCRIPTORS_MIN} file "
            "descriptors: raise it with `ulimit -n` or LimitNOFILE"
        )

    @property
    def connection_fd_limit(self) -> int:
        """The lowest descriptor number that is reserved for files and unavailable to connections."""
        limit = self.limit
        return limit - limit // constants.LEVELDB_DESCRIPTOR_DIVISOR - constants.FILES_RESERVED

    def allows_connection(self, fd: int) -> bool:
        """Returns whether a peer, health or status connection may keep this file descriptor."""
        return fd < self.connection_fd_limit

    def is_reserved(self, fd: int) -> bool:
        """Returns whether a file descriptor is in the reserved range, which ordinary clients may not use."""
        return fd >= self.connection_fd_limit - constants.CONNECTIONS_RESERVED

    def is_reserved_for_peers(self, fd: int) -> bool:
        """Returns whether a file descriptor is in the range that is reserved for other nodes and HTTP only."""
        return fd >= self.connection_fd_limit - constants.CONNECTIONS_RESERVED // 2

    def record_rejection(self) -> None:
        """Counts a connection that was closed for lack of file descriptors, and logs a rate-limited warning."""
        self.rejected_count += 1
        now_s = time.monotonic()
        if now_s - self._logged_at_s >= constants.CLIENT_ERROR_LOG_INTERVAL_S:
            self._logged_at_s = now_s
            logger.warning(
                "rejected a connection: %s (%d rejected since startup)", self.capacity_description, self.rejected_count
            )

    @property
    def capacity_description(self) -> str:
        """A description of how many file descriptors client connections may use."""
        clients = max(0, self.connection_fd_limit - constants.CONNECTIONS_RESERVED)
        return f"connections may use {clients} of {self.limit} file descriptors (LimitNOFILE)"

    @property
    def next_free_fd(self) -> int:
        """The lowest free file descriptor number."""
        try:
            fd = os.open(os.devnull, os.O_RDONLY)
        except OSError:
            return self.limit
        os.close(fd)
        return fd

    @property
    def alarm(self) -> str:
        """The alarm message if a new client would be rejected for lack of file descriptors, otherwise ""."""
        is_reserved = self.is_reserved(self.next_free_fd)
        return (
            Alarm.CONNECTIONS_FULL.describe(f": {self.capacity_description}; new connections are rejected")
            if is_reserved
            else ""
        )


DESCRIPTOR_BUDGET: Final = FileDescriptorBudget()
"""The file descriptor budget of this process."""
