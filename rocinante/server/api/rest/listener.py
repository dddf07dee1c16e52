"""The listener for the REST API and the web UI: an event loop on a dedicated thread, in front of waitress.

It accepts all connections, terminates TLS, and owns the client connections (`connections.py`) and the worker pools
(`workers.py`)."""

import asyncio
import logging
import socket
import ssl
import threading
from collections.abc import Sequence
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

import uvloop

from rocinante.net.listen import SocketAcceptor, attach_protocol
from rocinante.net.tls import describe_tls_error
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tls_mux import TlsDetectingAcceptor
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.connections import IncomingConnection
from rocinante.server.api.rest.security import error_body
from rocinante.server.api.rest.workers import RestWorkers

logger = logging.getLogger(__name__)

_TLS_HANDSHAKE_TIMEOUT_S: Final = 5.0
_DRAIN_INTERVAL_S: Final = 0.02
_TLS_REQUIRED_BODY: Final = error_body("FAILED_PRECONDITION", "this port speaks TLS: use https://")
_TLS_REQUIRED_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\nConnection: close\r\n"
    b"Rocinante-Reason: TLS_REQUIRED\r\nContent-Length: %d\r\n\r\n%s" % (len(_TLS_REQUIRED_BODY), _TLS_REQUIRED_BODY)
)


class RestListener:
    """Accepts and serves REST connections on its own event loop thread. Its public methods are called from other
    threads."""

    def __init__(self, tls: TlsManager | None, workers: RestWorkers) -> None:
        """Initializes the listener. If `tls` is None, the ports serve plaintext HTTP."""
        self._tls, self._workers = tls, workers
        self.check_count = 0
        """Number of periodic checks that the event loop has run, used to detect a stall."""
        self._runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self._loop = self._runner.get_loop()
        self._ports: list[SocketAcceptor] = []
        self._connections: set[IncomingConnection] = set()
        self._stop_deadline_s = inf
        self._stop_lock = threading.Lock()
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run_event_loop, name="rest", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def listen(self, sock: socket.socket) -> None:
        """Starts accepting connections on a listening socket. Must be called after `start`."""
        sock.setblocking(False)
        self._loop.call_soon_threadsafe(self._add_port, sock)

    def _add_port(self, sock: socket.socket) -> None:
        self._ports.append(
            (SocketAcceptor if self._tls is None else TlsDetectingAcceptor)(sock, self._handle_accepted_socket)
        )

    def adopt_connection(self, connection: socket.socket, peer: Any, cert_names: Sequence[str] | None) -> None:
        """Serves a plaintext connection that another listener accepted."""
        with self._stop_lock:
            if self._stop_deadline_s < inf:
                connection.close()
            else:
                asyncio.run_coroutine_threadsafe(self._serve_connection(connection, peer, cert_names), self._loop)

    def stop(self, grace_s: float) -> None:
        """Stops accepting connections, gives running requests `grace_s` seconds to finish, and stops all threads."""
        with self._stop_lock:
            self._stop_deadline_s = monotonic() + grace_s
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join()

    def _run_event_loop(self) -> None:
        with self._runner:
            self._runner.run(self._serve_until_stopped())

    async def _serve_until_stopped(self) -> None:
        self._run_periodic_checks()
        await self._stopping.wait()
        for port in self._ports:
            await port.close()
        await asyncio.sleep(_DRAIN_INTERVAL_S)
        while any(conn.is_busy for conn in self._connections) and monotonic() < self._stop_deadline_s:
            await asyncio.sleep(_DRAIN_INTERVAL_S)
        self._next_check.cancel()
        while self._connections:
            self._connections.pop().close()
        await asyncio.sleep(0)  # let the client connections release their pool connections
        self._workers.close()

    def _run_periodic_checks(self) -> None:
        self.check_count += 1
        self._next_check = self._loop.call_later(constants.REST_TIMEOUT_CHECK_INTERVAL_S, self._run_periodic_checks)
        for connection in list(self._connections):
            connection.check_timeouts(monotonic())
        self._workers.trim_idle(monotonic())

    async def _handle_accepted_socket(self, connection: socket.socket, peer: Any, is_tls: bool) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls is not None and is_tls:
            try:
                await self._serve_connection(
                    connection,
                    peer,
                    None,
                    ssl=self._tls.web,
                    ssl_handshake_timeout=_TLS_HANDSHAKE_TIMEOUT_S,
                    # Lets a slow client read the end of its response.
                    ssl_shutdown_timeout=constants.REST_IDLE_TIMEOUT_S,
                )
            except ssl.SSLError as error:
                logger.debug("TLS error on the connection from %s: %s", peer[0], describe_tls_error(error))
                raise
        elif self._tls is None or self._tls.allow_plaintext:
            await self._serve_connection(connection, peer, None)
        else:
            connection.send(_TLS_REQUIRED_RESPONSE)
            connection.shutdown(socket.SHUT_WR)
            await asyncio.sleep(0.1)  # a TCP reset would discard the response before the client reads it
            connection.close()

    async def _serve_connection(
        self, connection: socket.socket, peer: Any, cert_names: Sequence[str] | None, **tls: Any
    ) -> None:
        protocol = partial(IncomingConnection, self._workers, self._connections, peer[0], cert_names)
        await attach_protocol(connection, protocol, **tls)
