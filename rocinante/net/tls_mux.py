"""Ports whose connections may speak TLS or plain text, and connections that are handed to a server in this process.

A TLS handshake begins with the byte 22, and no text does. The byte is not consumed, so the next reader of the
connection gets it again. A connection that sends nothing is closed after a while.

A joined connection has two ends: data that arrives at one end is sent at the other."""

from __future__ import annotations

import asyncio
import errno
import os
import select
import socket
from collections.abc import Callable
from typing import Any, Final, cast

from rocinante.net import bounds
from rocinante.net.listen import DESCRIPTORS, Port, Take


class End(asyncio.Protocol):
    """One end of a joined connection. Data that comes here goes out at the other end, no faster than that takes it."""

    def __init__(self) -> None:
        self.other: End
        self.transport: asyncio.Transport
        self.gone = asyncio.Event()
        self.has_eof = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.pause_reading()  # until the other end is there

    def data_received(self, data: bytes) -> None:
        self.other.transport.write(data)

    def eof_received(self) -> bool:
        """Forwards a client's half-close, so that it still gets its responses. TLS transports cannot do that."""
        if not self.transport.can_write_eof() or self.other.has_eof or self.other.transport.is_closing():
            return False
        self.other.transport.write_eof()
        return True

    def pause_writing(self) -> None:
        self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        self.other.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002  (asyncio's interface)
        self.gone.set()
        if hasattr(self, "other"):
            self.other.transport.close()


class _Inner(End):
    """The end towards the server that takes the socket."""

    def eof_received(self) -> bool:
        """Called when the server has closed the socket, or only its sending side. If it has closed the socket, the
        client's end closes, too, once everything is written. Otherwise the server lingers after a refusal, to read what
        the client still sends. The loop does not report the end of that, so it gets a time limit here."""
        self.has_eof = True
        poll = select.poll()
        poll.register(self.transport.get_extra_info("socket").fileno(), 0)
        if poll.poll(0):  # POLLHUP, which needs no asking for: both directions have ended
            return False
        asyncio.get_running_loop().call_later(bounds.LINGER_S, self.transport.close)
        return True


async def join(outer: End, give: Callable[[socket.socket], None], begun: bytes = b"") -> None:
    """Join a connection to a server, which gets its socket by `give`. `begun`: data that has come already. Raises
    OSError, also for want of descriptors."""
    inner = _Inner()
    ours, theirs = socket.socketpair()
    if not all(DESCRIPTORS.has_room(each.fileno()) for each in (ours, theirs)):
        ours.close()
        theirs.close()
        DESCRIPTORS.refuse()
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    ours.setblocking(False)
    await asyncio.get_running_loop().create_unix_connection(lambda: inner, sock=ours)
    outer.other, inner.other = inner, outer
    if outer.transport.is_closing():
        inner.transport.close()
        theirs.close()
        return
    if begun:
        inner.transport.write(begun)
    give(theirs)
    outer.transport.resume_reading()
    inner.transport.resume_reading()


_HANDSHAKE: Final = b"\x16"


class TlsPort(Port):
    """See the module."""

    def __init__(self, made: socket.socket, take: Take) -> None:
        self._silent: dict[socket.socket, asyncio.TimerHandle] = {}
        super().__init__(made, take)

    @property
    def is_busy(self) -> bool:
        return bool(self._silent) or super().is_busy

    def close(self) -> None:
        for connection in list(self._silent):
            self._let_go(connection)
        super().close()

    def _begin(self, connection: socket.socket, peer: Any) -> None:
        if len(self._silent) >= bounds.CONNECTIONS_MAX:
            connection.close()
            return
        self._silent[connection] = self._loop.call_later(bounds.KEEPALIVE_TIMEOUT_S, self._let_go, connection)
        self._loop.add_reader(connection, self._look, connection, peer)

    def _let_go(self, connection: socket.socket) -> None:
        self._heard(connection)
        connection.close()

    def _heard(self, connection: socket.socket) -> None:
        self._silent.pop(connection).cancel()
        self._loop.remove_reader(connection)

    def _look(self, connection: socket.socket, peer: Any) -> None:
        try:
            first = connection.recv(1, socket.MSG_PEEK)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            first = b""
        if not first:
            self._let_go(connection)
            return
        self._heard(connection)
        self._hand_over(connection, peer, is_tls=first == _HANDSHAKE)
