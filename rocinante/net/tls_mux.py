"""Serves TLS and plaintext on one port, and relays connections to another server in the same process.

A TLS handshake starts with byte 22, which no text protocol does. The byte is only peeked at, so the next reader still
receives it. A connection that sends nothing is closed after a timeout.

A relay has two endpoints, and forwards the data that arrives at either one to the other."""

import asyncio
import errno
import os
import select
import socket
from collections.abc import Callable
from typing import Any, Final, cast

from rocinante.net import constants
from rocinante.net.listen import DESCRIPTOR_BUDGET, ConnectionHandler, SocketAcceptor


class RelayEndpoint(asyncio.Protocol):
    """One endpoint of a relayed connection. Forwards incoming data to the other endpoint, with backpressure."""

    def __init__(self) -> None:
        self.other: RelayEndpoint
        self.transport: asyncio.Transport
        self.closed = asyncio.Event()
        self.has_eof = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.pause_reading()  # until the other endpoint is connected

    def data_received(self, data: bytes) -> None:
        self.other.transport.write(data)

    def eof_received(self) -> bool:
        """Forwards a client's half-close, so that it still receives its responses. TLS transports do not support
        this."""
        if not self.transport.can_write_eof() or self.other.has_eof or self.other.transport.is_closing():
            return False
        self.other.transport.write_eof()
        return True

    def pause_writing(self) -> None:
        self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        self.other.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002  (asyncio's interface)
        self.closed.set()
        if hasattr(self, "other"):
            self.other.transport.close()


class _BackendRelayEndpoint(RelayEndpoint):
    """The relay endpoint that faces the in-process server."""

    def eof_received(self) -> bool:
        """Handles a full close or a half-close by the server.

        After a full close, the client's connection is closed once all data is written. After a half-close, the server
        is lingering to read what a rejected client still sends. The event loop does not report when that ends, so a
        timeout is set here."""
        self.has_eof = True
        poll = select.poll()
        poll.register(self.transport.get_extra_info("socket").fileno(), 0)
        if poll.poll(0):  # POLLHUP, which is always reported: both directions are closed
            return False
        asyncio.get_running_loop().call_later(constants.LINGER_S, self.transport.close)
        return True


async def start_relay(
    outer: RelayEndpoint, hand_off: Callable[[socket.socket], None], initial_data: bytes = b""
) -> None:
    """Relays a connection to an in-process server through a socket pair. `hand_off` receives the server's socket.

    `initial_data` is the data that has already been received. Raises OSError, for example if file descriptors are
    exhausted."""
    inner = _BackendRelayEndpoint()
    relay_socket, server_socket = socket.socketpair()
    if not all(DESCRIPTOR_BUDGET.allows_connection(sock.fileno()) for sock in (relay_socket, server_socket)):
        relay_socket.close()
        server_socket.close()
        DESCRIPTOR_BUDGET.record_rejection()
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    relay_socket.setblocking(False)
    await asyncio.get_running_loop().create_unix_connection(lambda: inner, sock=relay_socket)
    outer.other, inner.other = inner, outer
    if outer.transport.is_closing():
        inner.transport.close()
        server_socket.close()
        return
    if initial_data:
        inner.transport.write(initial_data)
    hand_off(server_socket)
    outer.transport.resume_reading()
    inner.transport.resume_reading()


_TLS_HANDSHAKE_BYTE: Final = b"\x16"


class TlsDetectingAcceptor(SocketAcceptor):
    """An acceptor that peeks at the first byte of each connection to distinguish TLS from plaintext."""

    def __init__(self, listener: socket.socket, handler: ConnectionHandler) -> None:
        self._awaiting_first_byte: dict[socket.socket, asyncio.TimerHandle] = {}
        super().__init__(listener, handler)

    @property
    def is_busy(self) -> bool:
        return bool(self._awaiting_first_byte) or super().is_busy

    async def close(self) -> None:
        for connection in list(self._awaiting_first_byte):
            self._drop_connection(connection)
        await super().close()

    def _on_accepted(self, connection: socket.socket, peer: Any) -> None:
        if len(self._awaiting_first_byte) >= constants.CONNECTIONS_MAX:
            connection.close()
            return
        self._awaiting_first_byte[connection] = self._loop.call_later(
            constants.KEEPALIVE_TIMEOUT_S, self._drop_connection, connection
        )
        self._loop.add_reader(connection, self._peek_first_byte, connection, peer)

    def _drop_connection(self, connection: socket.socket) -> None:
        self._stop_watching(connection)
        connection.close()

    def _stop_watching(self, connection: socket.socket) -> None:
        self._awaiting_first_byte.pop(connection).cancel()
        self._loop.remove_reader(connection)

    def _peek_first_byte(self, connection: socket.socket, peer: Any) -> None:
        try:
            first_byte = connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            first_byte = b""
        if not first_byte:
            self._drop_connection(connection)
            return
        self._stop_watching(connection)
        self._dispatch_connection(connection, peer, is_tls=first_byte == _TLS_HANDSHAKE_BYTE)
