"""Serves health probes on the REST port before the REST server starts, while the node waits for its hostname to resolve
or loads its data.

`/livez` returns 200, so that a supervisor does not kill a node that is only waiting. All other paths return 503 with
the reason, so that load balancers send no clients to it."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Collection, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Self

import psutil

from rocinante import protocol_texts
from rocinante.config.node_lock import default_interface
from rocinante.identity import is_loopback
from rocinante.net.http1 import JSON, HttpReply, HttpRequest, HttpServer
from rocinante.net.listen import bound_socket
from rocinante.net.tls import Tls
from rocinante.net.tls_mux import TlsPort
from rocinante.server.api.rest.security import error_body
from rocinante.server.node import bounds

logger = logging.getLogger(__name__)


def main_addresses() -> list[str]:
    """Returns the host's primary IPv4 and IPv6 addresses: the first of each on the interface with the default route,
    which is where hostnames usually point. Other addresses are left unbound, because other processes may use the same
    port on them."""
    found, main, interfaces = dict[int, str](), default_interface(), psutil.net_if_addrs()
    for name in sorted(interfaces, key=lambda name: (name != main, name == "lo")):
        for each in interfaces[name]:
            is_local = "%" in each.address  # a link-local IPv6 address
            if each.family in (socket.AF_INET, socket.AF_INET6) and not (is_local or is_loopback(each.address)):
                found.setdefault(each.family, each.address)
    return list(found.values())


class EarlyRest:
    """A temporary HTTP server that responds to health probes during startup. `open` starts it, and `close` or
    `detach_sockets` stops it. Any thread may set `reason`, which is returned to clients."""

    def __init__(self, port: int, tls: Tls | None, why: str = "", hosts: Sequence[str] = ()) -> None:
        """Creates the probe server for the IP addresses in `hosts`, or for `primary_addresses` if it is empty. With
        `tls`, it accepts both TLS and plaintext connections."""
        self.why = why
        self._port, self._tls, self._hosts = port, tls, hosts
        self._open_at: Sequence[str] = ()
        self._sockets: list[socket.socket] = []
        self._loop: asyncio.AbstractEventLoop
        self._ending: asyncio.Event
        self._http: HttpServer
        self._ports: list[TlsPort]
        self._thread: threading.Thread | None = None

    def open(self, others: Collection[str] = ()) -> None:
        """Starts listening, or rebinds if the host's primary addresses have changed. Addresses in `excluded` are
        skipped. A port that cannot be bound is ignored, because the REST server reports that when it starts."""
        hosts = self._hosts or [each for each in main_addresses() if each not in others]
        if self._thread is not None:
            if hosts == self._open_at:
                return
            self.close()
        self._open_at = hosts
        for host in hosts:
            try:
                self._sockets.append(bound_socket(host, self._port))
            except OSError as error:
                logger.debug("cannot listen for startup probes: %s", error.strerror)
        if self._sockets:
            started: Future[None] = Future()
            self._thread = threading.Thread(
                target=lambda: asyncio.run(self._serve(self._sockets, started)), name="rest-early", daemon=True
            )
            self._thread.start()
            started.result()

    def give(self) -> list[socket.socket]:
        """Stops the probe server and returns a listening socket for each of `hosts`, on which new connections queue up.
        Returns an empty list if it could not listen on all of them."""
        given = [each.dup() for each in self._sockets] if len(self._sockets) == len(self._hosts) else []
        self.close()
        return given

    def close(self) -> None:
        """Releases the port. Idempotent. The server thread responds to clients that are already connected and then
        exits."""
        thread, self._thread, self._sockets = self._thread, None, []
        if thread is not None:
            asyncio.run_coroutine_threadsafe(self._refuse(), self._loop).result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def _serve(self, sockets: Sequence[socket.socket], started: Future[None]) -> None:
        self._loop, self._ending = asyncio.get_running_loop(), asyncio.Event()
        http = self._http = HttpServer(self._answer, idle_s=bounds.EARLY_REQUEST_S, heads_only=True)
        ports = self._ports = [TlsPort(each, self._take) for each in sockets]
        started.set_result(None)
        await self._ending.wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(bounds.EARLY_REQUEST_S):
                while http.sessions or any(port.is_busy for port in ports):
                    await asyncio.sleep(bounds.EARLY_LOOK_S)
        http.close()
        for port in ports:
            port.close()

    async def _refuse(self) -> None:
        for port in self._ports:
            port.refuse()
        self._ending.set()

    async def _take(self, connection: socket.socket, _client: Any, is_tls: bool) -> None:
        context = self._tls.web if is_tls and self._tls is not None else None
        await asyncio.get_running_loop().connect_accepted_socket(self._http.session, connection, ssl=context)

    def _answer(self, request: HttpRequest) -> HttpReply:
        if request.path == "/livez":
            return HttpReply(200, "ok\n")
        why = f"{protocol_texts.NOT_READY}: {self.why}"
        if request.path.startswith("/v1/"):
            return HttpReply(503, error_body("UNAVAILABLE", why).decode(), JSON)
        return HttpReply(503, f"{why}\n")
