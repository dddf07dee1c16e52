"""Opens listening sockets and accepts connections within the process's file descriptor limit.

Every open file and connection uses one descriptor (`ulimit -n`), and the kernel always assigns the lowest free number.
A connection whose descriptor number is too high is therefore closed immediately, which keeps the highest numbers free
for files. The top of the remaining range is reserved for other nodes, operators and HTTP. On those descriptors, HTTP
serves only health and status requests."""

from __future__ import annotations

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

from rocinante.identity import endpoint
from rocinante.net import bounds
from rocinante.protocol_texts import Alarm

logger = logging.getLogger(__name__)

_BACKLOG: Final = 1024
_AT_ONCE_MAX: Final = 64
SHORT: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
"""`accept` errors caused by resource exhaustion. They persist for a while, and the connection stays in the backlog."""
REST_S: Final = 1.0
"""Delay before accepting again after the system has run out of file descriptors or memory."""

Accepted = tuple[socket.socket, Any]
"""An accepted socket and the client's address."""
Take = Callable[[socket.socket, Any, bool], Awaitable[None]]
"""A callback that receives an accepted socket, the client's address, and whether the connection starts with a TLS
handshake. If it raises, the socket is closed."""


def described(host: str, port: int) -> str:
    """Formats a host and port for display."""
    try:
        return endpoint(host, port)
    except ValueError:
        return f"{host}:{port}"


def enable_keepalive(listener: socket.socket | TransportSocket) -> None:
    """Enables TCP keepalive, which accepted connections inherit. It detects clients whose host has failed."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, bounds.TCP_KEEPALIVE_IDLE_S)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, bounds.TCP_KEEPALIVE_INTERVAL_S)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, bounds.TCP_KEEPALIVE_PROBES)


def bound_socket(host: str, port: int) -> socket.socket:
    """Returns a listening socket with exclusive use of its port. Port 0 selects a free port.

    Raises OSError with a one-line message that names the endpoint."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    made = socket.socket(family, socket.SOCK_STREAM)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)  # `::` also covers the IPv4 addresses
        enable_keepalive(made)
        made.bind((host, port))
        made.listen(_BACKLOG)
    except OSError as error:
        made.close()
        raise OSError(error.errno, f"cannot listen on {described(host, port)}: {error.strerror}") from None
    made.setblocking(False)
    return made


def accept(made: socket.socket) -> Accepted | None:
    """Accepts the next connection. Returns None if there is none, or if it was closed to save file descriptors.

    Raises OSError, with an errno from `RESOURCE_ERRNOS` if the system is out of resources."""
    try:
        connection, peer = made.accept()
    except (BlockingIOError, InterruptedError, ConnectionAbortedError):
        return None
    if DESCRIPTORS.has_room(connection.fileno()):
        return connection, peer
    connection.close()
    DESCRIPTORS.refuse()
    return None


class Port:
    """Accepts connections on a listening socket and passes them to a handler.

    It owns and closes the listening socket. Use it only on its event loop."""

    def __init__(self, made: socket.socket, take: Take) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = made
        self._take = take
        self._taking: set[asyncio.Task[None]] = set()
        self._resting: asyncio.TimerHandle | None = None
        self._listen()

    def _listen(self) -> None:
        self._loop.add_reader(self._socket, self._accept)

    @property
    def is_busy(self) -> bool:
        """Whether any accepted connection has not been dispatched yet or is still in the handler."""
        return bool(self._taking)

    def refuse(self) -> None:
        """Stops accepting connections and closes the listening socket. Idempotent."""
        if self._resting is not None:
            self._resting.cancel()
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket)
            self._socket.close()

    def close(self) -> None:
        """Stops accepting connections and drops those that have not been handed off yet."""
        self.refuse()
        for task in self._taking:
            task.cancel()

    def _accept(self) -> None:
        for _ in range(_AT_ONCE_MAX):
            try:
                accepted = accept(self._socket)
            except OSError as error:
                if error.errno not in SHORT:
                    raise
                self._loop.remove_reader(self._socket)
                self._resting = self._loop.call_later(REST_S, self._listen)
                logger.error("cannot accept connections: %s", error.strerror)  # noqa: TRY400
                return
            if accepted is None:
                return
            accepted[0].setblocking(False)
            self._begin(*accepted)

    def _begin(self, connection: socket.socket, peer: Any) -> None:
        self._hand_over(connection, peer, is_tls=False)

    def _hand_over(self, connection: socket.socket, peer: Any, *, is_tls: bool) -> None:
        task = self._loop.create_task(self._give(connection, peer, is_tls))
        self._taking.add(task)
        task.add_done_callback(self._taking.discard)

    async def _give(self, connection: socket.socket, peer: Any, is_tls: bool) -> None:
        try:
            await self._take(connection, peer, is_tls)
        except OSError as error:  # includes TimeoutError and SSLError
            logger.debug("failed to set up the connection from %s: %s", peer[0], error)
            connection.close()
        except BaseException:
            connection.close()
            raise


def raise_limit() -> None:
    """Raises the soft open file limit to the hard limit. The default is low only for programs that use `select`."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


class Descriptors:
    """Decides which connections to keep, based on the process's file descriptor limit. Thread-safe."""

    def __init__(self) -> None:
        self.refused = 0
        """Number of connections that were closed for lack of file descriptors."""
        self._logged_at_s = float("-inf")

    @property
    def limit(self) -> int:
        """The process's open file limit."""
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return soft if soft != resource.RLIM_INFINITY else bounds.DESCRIPTORS_MAX

    @property
    def limit_problem(self) -> str:
        """The reason why a node cannot run with the current open file limit, or "" if it can."""
        if self.limit >= bounds.DESCRIPTORS_MIN:
            return ""
        return (
            f"the limit of open files is {self.limit}, but a node needs at least {bounds.DESCRIPTORS_MIN} file "
            "descriptors: raise it with `ulimit -n` or LimitNOFILE"
        )

    @property
    def for_connections(self) -> int:
        """The lowest descriptor number that is reserved for files and unavailable to connections."""
        limit = self.limit
        return limit - limit // bounds.TABLES_SHARE - bounds.FILES_RESERVED

    def has_room(self, number: int) -> bool:
        """Returns whether a peer, health or status connection may keep this file descriptor."""
        return number < self.for_connections

    def is_crowded(self, number: int) -> bool:
        """Returns whether a file descriptor is in the reserved range, which ordinary clients may not use."""
        return number >= self.for_connections - bounds.CONNECTIONS_RESERVED

    def is_last(self, number: int) -> bool:
        """Returns whether a file descriptor is in the range that is reserved for other nodes and HTTP only."""
        return number >= self.for_connections - bounds.CONNECTIONS_RESERVED // 2

    def refuse(self) -> None:
        """Counts a connection that was closed for lack of file descriptors, and logs a rate-limited warning."""
        self.refused += 1
        now_s = time.monotonic()
        if now_s - self._logged_at_s >= bounds.COMPLAIN_EVERY_S:
            self._logged_at_s = now_s
            logger.warning("rejected a connection: %s (%d rejected since startup)", self.share, self.refused)

    @property
    def share(self) -> str:
        """A description of how many file descriptors client connections may use."""
        clients = max(0, self.for_connections - bounds.CONNECTIONS_RESERVED)
        return f"connections may use {clients} of {self.limit} file descriptors (LimitNOFILE)"

    @property
    def next_free(self) -> int:
        """The lowest free file descriptor number."""
        try:
            free = os.open(os.devnull, os.O_RDONLY)
        except OSError:
            return self.limit
        os.close(free)
        return free

    @property
    def alarm(self) -> str:
        """The alarm message if a new client would be rejected for lack of file descriptors, otherwise ""."""
        is_crowded = self.is_crowded(self.next_free)
        return f"{Alarm.CONNECTIONS_FULL}: {self.share}; new connections are rejected" if is_crowded else ""


DESCRIPTORS: Final = Descriptors()
"""The file descriptor budget of this process."""
