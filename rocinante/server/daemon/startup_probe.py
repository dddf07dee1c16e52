"""Serves health probes on the REST port before the REST server starts, while the node waits for its hostname to resolve
or loads its data.

`/livez` returns 200, so that a supervisor does not kill a node that is only waiting. All other paths return 503 with
the reason, so that load balancers send no clients to it."""

import asyncio
import logging
import socket
import threading
from collections.abc import Collection, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Self

import psutil

from rocinante import error_fragments
from rocinante.config.node_lock import default_interface
from rocinante.errors import Reason
from rocinante.identity import is_loopback
from rocinante.net.http1 import JSON_CONTENT_TYPE, HttpReply, HttpRequest, HttpServer
from rocinante.net.listen import attach_protocol, create_listening_socket
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tls_mux import TlsDetectingAcceptor
from rocinante.server.api.rest.security import error_body, reason_headers
from rocinante.server.node import constants

logger = logging.getLogger(__name__)


def primary_addresses() -> list[str]:
    """Returns the host's primary IPv4 and IPv6 addresses: the first of each on the interface with the default route,
    which is where hostnames usually point. Other addresses are left unbound, because other processes may use the same
    port on them."""
    by_family = dict[int, str]()
    default_name = default_interface()
    interfaces = psutil.net_if_addrs()
    for name in sorted(interfaces, key=lambda name: (name != default_name, name == "lo")):
        for entry in interfaces[name]:
            is_link_local = "%" in entry.address  # a link-local IPv6 address
            if entry.family in (socket.AF_INET, socket.AF_INET6) and not (is_link_local or is_loopback(entry.address)):
                by_family.setdefault(entry.family, entry.address)
    return list(by_family.values())


class StartupProbeServer:
    """A temporary HTTP server that responds to health probes during startup. `open` starts it, and `close` or
    `detach_sockets` stops it. Any thread may set `reason`, which is returned to clients."""

    def __init__(self, port: int, tls: TlsManager | None, reason: str = "", hosts: Sequence[str] = ()) -> None:
        """Creates the probe server for the IP addresses in `hosts`, or for `primary_addresses` if it is empty. With
        `tls`, it accepts both TLS and plaintext connections."""
        self.reason = reason
        self._port = port
        self._tls = tls
        self._hosts = hosts
        self._bound_hosts: Sequence[str] = ()
        self._sockets: list[socket.socket] = []
        self._loop: asyncio.AbstractEventLoop
        self._closing: asyncio.Event
        self._http: HttpServer
        self._ports: list[TlsDetectingAcceptor]
        self._thread: threading.Thread | None = None

    def open(self, excluded: Collection[str] = ()) -> None:
        """Starts listening, or rebinds if the host's primary addresses have changed. Addresses in `excluded` are
        skipped. A port that cannot be bound is ignored, because the REST server reports that when it starts."""
        hosts = self._hosts or [address for address in primary_addresses() if address not in excluded]
        if self._thread is not None:
            if hosts == self._bound_hosts:
                return
            self.close()
        self._bound_hosts = hosts
        for host in hosts:
            try:
                self._sockets.append(create_listening_socket(host, self._port))
            except OSError as error:
                logger.debug("cannot listen for startup probes: %s", error.strerror)
        if self._sockets:
            started: Future[None] = Future()
            self._thread = threading.Thread(
                target=lambda: asyncio.run(self._serve(self._sockets, started)), name="rest-early", daemon=True
            )
            self._thread.start()
            started.result()

    def detach_sockets(self) -> list[socket.socket]:
        """Stops the probe server and returns a listening socket for each of `hosts`, on which new connections queue up.
        Returns an empty list if it could not listen on all of them."""
        duplicates = [listener.dup() for listener in self._sockets] if len(self._sockets) == len(self._hosts) else []
        self.close()
        return duplicates

    def close(self) -> None:
        """Releases the port. Idempotent. The server thread responds to clients that are already connected and then
        exits."""
        thread = self._thread
        self._thread = None
        self._sockets = []
        if thread is not None:
            asyncio.run_coroutine_threadsafe(self._stop_accepting(), self._loop).result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def _serve(self, sockets: Sequence[socket.socket], started: Future[None]) -> None:
        self._loop, self._closing = asyncio.get_running_loop(), asyncio.Event()
        http = self._http = HttpServer(
            self._handle_request, idle_timeout_s=constants.STARTUP_PROBE_TIMEOUT_S, heads_only=True
        )
        ports = self._ports = [TlsDetectingAcceptor(listener, self._accept_connection) for listener in sockets]
        started.set_result(None)
        await self._closing.wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(constants.STARTUP_PROBE_TIMEOUT_S):
                while http.sessions or any(port.is_busy for port in ports):
                    await asyncio.sleep(constants.STARTUP_PROBE_POLL_S)
        for port in ports:
            await port.close()
        http.close()

    async def _stop_accepting(self) -> None:
        for port in self._ports:
            port.stop_accepting()
        self._closing.set()

    async def _accept_connection(self, connection: socket.socket, _client: Any, is_tls: bool) -> None:
        context = self._tls.web if is_tls and self._tls is not None else None
        await attach_protocol(connection, self._http.create_session, ssl=context)

    def _handle_request(self, request: HttpRequest) -> HttpReply:
        if request.path == "/livez":
            return HttpReply(200, "ok\n")
        reason = f"{error_fragments.NOT_READY}: {self.reason}"
        if request.path.startswith("/v1/"):
            return HttpReply(
                503,
                error_body("UNAVAILABLE", reason).decode(),
                JSON_CONTENT_TYPE,
                reason_headers(Reason.NOT_READY).items(),
            )
        return HttpReply(503, f"{reason}\n", headers=[("Refresh", 1)])  # a browser then reloads until it has the web UI
