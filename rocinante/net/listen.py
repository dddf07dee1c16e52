"""Opens a port, and accepts its connections as long as the process has file descriptors for them.

Each open file and each connection takes one of the descriptors that the process may have (`ulimit -n`). The kernel
always gives out the lowest free number. So a connection whose number is too high is closed at once, and the numbers
from there on are left for files. From the highest numbers that connections may have, some are left for other nodes, for
operators, and for HTTP, where only requests for health and status are answered when they are in use."""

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
"""Errors of `accept` that last for a while: the connection stays in the queue."""
REST_S: Final = 1.0
"""The pause before the next connection is accepted, when the system has run out of descriptors or memory."""

Accepted = tuple[socket.socket, Any]
"""A connection, and the client's address."""
Take = Callable[[socket.socket, Any, bool], Awaitable[None]]
"""Gets a connection, the client's address, and whether the connection begins with TLS. If it raises, the connection is
closed."""


def described(host: str, port: int) -> str:
    """The endpoint as text, for people."""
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
    """A listening socket, whose port no other process can take. Port 0 takes a free one. Raises OSError with one clear
    line."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    made = socket.socket(family, socket.SOCK_STREAM)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)  # `::` is every address of the host
        enable_keepalive(made)
        made.bind((host, port))
        made.listen(_BACKLOG)
    except OSError as error:
        made.close()
        raise OSError(error.errno, f"cannot listen on {described(host, port)}: {error.strerror}") from None
    made.setblocking(False)
    return made


def accept(made: socket.socket) -> Accepted | None:
    """The next connection of a listening socket; None: there is none, or it was closed for want of descriptors. Raises
    OSError, one of SHORT if the system gives none."""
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
    """Passes the connections of a listening socket to `take`. Used on its event loop only. `made` is closed with the
    port."""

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
        """Whether there are connections that were not handed over yet, or for which `take` has not returned."""
        return bool(self._taking)

    def refuse(self) -> None:
        """Accept no more connections. May be repeated."""
        if self._resting is not None:
            self._resting.cancel()
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket)
            self._socket.close()

    def close(self) -> None:
        """Accept no more connections, and give up those that were not handed over yet."""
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
                logger.error("no more connections can be taken: %s", error.strerror)  # noqa: TRY400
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
        except OSError as error:  # TimeoutError and SSLError too
            logger.debug("a connection from %s did not come about: %s", peer[0], error)
            connection.close()
        except BaseException:
            connection.close()
            raise


def raise_limit() -> None:
    """Raise the soft limit of open files to the hard one. It is low by default only for programs that use `select`."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


class Descriptors:
    """Decides which connections the process keeps. For any thread."""

    def __init__(self) -> None:
        self.refused = 0
        """Connections that were closed for want of descriptors."""
        self._logged_at_s = float("-inf")

    @property
    def limit(self) -> int:
        """The number of descriptors that the process may have."""
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return soft if soft != resource.RLIM_INFINITY else bounds.DESCRIPTORS_MAX

    @property
    def limit_problem(self) -> str:
        """Why a node cannot run with the current limit, or "" if it can."""
        if self.limit >= bounds.DESCRIPTORS_MIN:
            return ""
        return (
            f"the limit of open files is {self.limit}, but a node needs at least {bounds.DESCRIPTORS_MIN} file "
            "descriptors: raise it with `ulimit -n` or LimitNOFILE"
        )

    @property
    def for_connections(self) -> int:
        """The number from which on descriptors are reserved for files."""
        limit = self.limit
        return limit - limit // bounds.TABLES_SHARE - bounds.FILES_RESERVED

    def has_room(self, number: int) -> bool:
        """Whether a connection with this descriptor may stay, if it is from another node, or for health or status."""
        return number < self.for_connections

    def is_crowded(self, number: int) -> bool:
        """Whether a connection with this descriptor has one of the last places, which are not for all clients."""
        return number >= self.for_connections - bounds.CONNECTIONS_RESERVED

    def is_last(self, number: int) -> bool:
        """Whether a connection with this descriptor has a place that is for other nodes and HTTP alone."""
        return number >= self.for_connections - bounds.CONNECTIONS_RESERVED // 2

    def refuse(self) -> None:
        """Count a connection that is closed for want of descriptors, and log that now and then."""
        self.refused += 1
        now_s = time.monotonic()
        if now_s - self._logged_at_s >= bounds.COMPLAIN_EVERY_S:
            self._logged_at_s = now_s
            logger.warning("refused a connection: %s (%d refused since the start)", self.share, self.refused)

    @property
    def share(self) -> str:
        """The descriptors that clients may have, in words."""
        clients = max(0, self.for_connections - bounds.CONNECTIONS_RESERVED)
        return f"connections may use {clients} of {self.limit} file descriptors (LimitNOFILE)"

    @property
    def next_free(self) -> int:
        """The number that the next descriptor gets."""
        try:
            free = os.open(os.devnull, os.O_RDONLY)
        except OSError:
            return self.limit
        os.close(free)
        return free

    @property
    def alarm(self) -> str:
        """Why a client that connects now would be refused; "": it would not."""
        is_crowded = self.is_crowded(self.next_free)
        return f"{Alarm.CONNECTIONS_FULL}: {self.share}; more are refused" if is_crowded else ""


DESCRIPTORS: Final = Descriptors()
"""Those of this process."""
