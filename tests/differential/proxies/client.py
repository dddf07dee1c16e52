"""Sends a request exactly as it is given, and records what the client and the backends saw."""

import gzip
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from http.client import HTTPResponse
from pathlib import Path
from typing import Final, NamedTuple

from tests.differential.proxies.backend import Application, Headers, Request, find_header
from tests.support.polling import TIMEOUT_S, wait_until

_ARRIVAL_WAIT_S: Final = 15.0
"""Time after a proxy's response at which a request that no backend has received counts as abandoned."""
_ATTEMPTS_MAX: Final = 4


class ClientRequest(NamedTuple):
    target: str = "/"
    method: str = "GET"
    headers: Headers = ()
    body: bytes | None = None
    is_chunked: bool = False
    version: str = "HTTP/1.1"
    read_body: Callable[[socket.socket, HTTPResponse], bytes] | None = None
    """Reads a streamed body, or talks on an upgraded connection."""
    awaits_backend: bool = False
    """Whether the proxy can respond before the backend has read the request. It may then never pass the request on, in
    which case the client sends it again."""

    def encode(self) -> bytes:
        headers = list(self.headers)
        body = self.body or b""
        if self.is_chunked:
            headers.append(("Transfer-Encoding", "chunked"))
            chunks = [body[start : start + 50_000] for start in range(0, len(body), 50_000)]
            body = b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in (*chunks, b""))
        elif self.body is not None:
            headers.append(("Content-Length", str(len(body))))
        lines = [f"{self.method} {self.target} {self.version}", *map(": ".join, headers), "", ""]
        return "\r\n".join(lines).encode("latin-1") + body


class Exchange(NamedTuple):
    status: int
    headers: Headers
    body: bytes
    """The body without its Content-Encoding."""
    received: Sequence[Request]
    """The requests that the backends received in the meantime."""

    def header(self, name: str) -> str | None:
        return find_header(self.headers, name)

    @property
    def request(self) -> Request:
        """The only request that the backends received."""
        (request,) = self.received
        return request

    @property
    def cookies(self) -> dict[str, str]:
        pairs = (value.partition(";")[0] for name, value in self.headers if name.lower() == "set-cookie")
        return dict(pair.split("=", 1) for pair in pairs)


def send_request(
    application: Application, port: int, request: ClientRequest, source: str = "127.0.0.1", ca: Path | None = None
) -> Exchange:
    """Sends a request on a new connection from the address `source`, with TLS if `ca` is given."""
    for _ in range(_ATTEMPTS_MAX):
        exchange = _send_once(application, port, request, source, ca)
        if exchange.received or not request.awaits_backend:
            return exchange
    raise AssertionError(f"no backend has received the request: {exchange}")


def _send_once(application: Application, port: int, request: ClientRequest, source: str, ca: Path | None) -> Exchange:
    application.requests.clear()
    with ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_S, (source, 0)))
        if ca:
            context = ssl.create_default_context(cafile=ca)
            name = find_header(request.headers, "Host")
            connection = stack.enter_context(context.wrap_socket(connection, server_hostname=name))
        with suppress(ConnectionError):  # a proxy can reject a request before it has read the body
            connection.sendall(request.encode())
        response = stack.enter_context(closing(HTTPResponse(connection, method=request.method)))
        response.begin()
        body = request.read_body(connection, response) if request.read_body else response.read()
    if request.awaits_backend:
        with suppress(AssertionError):
            wait_until(lambda: application.requests, timeout_s=_ARRIVAL_WAIT_S)
    if body and response.headers["Content-Encoding"] == "gzip":
        body = gzip.decompress(body)
    return Exchange(response.status, response.headers.items(), body, list(application.requests))
