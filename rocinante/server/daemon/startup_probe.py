"""Answers at REST's port before REST can: while the node waits for its own name, or reads its data.

`/livez` answers 200, so that a supervisor does not kill a node that only waits. Everything else answers 503 with the
reason, so that load balancers send no clients.
"""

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
    """The host's main address of IPv4, and that of IPv6: the first one of the interface with the default route, where
    host names mostly lead. Further addresses are left free: other programs may have the same port there."""
    found, main, interfaces = dict[int, str](), default_interface(), psutil.net_if_addrs()
    for name in sorted(interfaces, key=lambda name: (name != main, name == "lo")):
        for each in interfaces[name]:
            is_local = "%" in each.address  # an IPv6 address that is valid on one link only
            if each.family in (socket.AF_INET, socket.AF_INET6) and not (is_local or is_loopback(each.address)):
                found.setdefault(each.family, each.address)
    return list(found.values())


class EarlyRest:
    """`open` listens, `close` or `give` ends it. Any thread may set `why`, the reason that clients get."""

    def __init__(self, port: int, tls: Tls | None, why: str = "", hosts: Sequence[str] = ()) -> None:
        """`hosts`: IP addresses; empty: `main_addresses`. With `tls` it answers both TLS and plain text."""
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
        """Listens, or listens elsewhere if the host's main addresses have changed. Those of `others` are left to them.
        Where the port cannot be had, it does nothing: REST reports that when it begins."""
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
                logger.debug("no early answers: %s", error.strerror)
        if self._sockets:
            started: Future[None] = Future()
            self._thread = threading.Thread(
                target=lambda: asyncio.run(self._serve(self._sockets, started)), name="rest-early", daemon=True
            )
            self._thread.start()
            started.result()

    def give(self) -> list[socket.socket]:
        """Ends it, but not the listening: returns a socket for each of `hosts`, where the clients wait that come from
        now on. Empty if it could not listen at all of them."""
        given = [each.dup() for each in self._sockets] if len(self._sockets) == len(self._hosts) else []
        self.close()
        return given

    def close(self) -> None:
        """Frees the port. May be repeated. Clients that have come before get their answer from the thread, which then
        ends."""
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
