"""An application with several backends, which records the requests as they arrive and sends prepared replies."""

import http.client
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus
from io import BufferedIOBase
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import NamedTuple

from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port

Headers = Sequence[tuple[str, str]]
HEALTH_PATH = "/health-check"


class Request(NamedTuple):
    method: str
    target: str
    version: str
    headers: Headers
    body: bytes
    backend: str

    def header(self, name: str) -> str | None:
        return find_header(self.headers, name)


class Reply(NamedTuple):
    status: int = 200
    headers: Headers = ()
    body: bytes = b"from the application"
    before: Callable[[], object] | None = None
    """Runs before the reply. It can delay the reply, or raise ConnectionError to close the connection instead."""
    stream: Callable[[BufferedIOBase, BufferedIOBase], object] | None = None
    """Replaces the body. It gets the connection's reader and writer, and the connection then closes."""


def find_header(headers: Headers, name: str) -> str | None:
    values = [value for candidate, value in headers if candidate.lower() == name.lower()]
    return ", ".join(values) if values else None


class Application:
    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.replies: dict[str, Reply] = {}
        """The replies by the path that a backend receives. Other paths get the default reply."""


class _Handler(StreamRequestHandler):
    disable_nagle_algorithm = True
    server: _Server

    def handle(self) -> None:
        self.server.connections.add(self.connection)
        with suppress(ConnectionError):
            while (line := self.rfile.readline()) and self._serve(line):
                pass
        self.server.connections.discard(self.connection)

    def _serve(self, line: bytes) -> bool:
        """Serves one request, and returns whether the connection stays open."""
        method, target, version = line.decode("latin-1").rstrip("\r\n").split(" ")
        headers = http.client.parse_headers(self.rfile)
        if headers["Expect"]:
            self.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        application = self.server.application
        reply = application.replies.get(target.partition("?")[0], Reply())
        body = self._read_body(headers)
        if target == HEALTH_PATH:
            self.server.checks += 1
        else:
            application.requests.append(Request(method, target, version, headers.items(), body, self.server.address))
        self.server.is_idle.wait(2 * TIMEOUT_S)
        if reply.before:
            reply.before()
        is_persistent = version == "HTTP/1.1" and headers["Connection"] != "close" and not reply.stream
        has_body = reply.status not in (101, 204, 304)
        fields = [*reply.headers]
        if has_body and not find_header(fields, "Content-Type"):
            fields.append(("Content-Type", "text/html"))
        if has_body and not reply.stream:
            fields.append(("Content-Length", str(len(reply.body))))
        if not is_persistent and reply.status != 101:
            fields.append(("Connection", "close"))
        lines = [f"HTTP/1.1 {reply.status} {HTTPStatus(reply.status).phrase}", *map(": ".join, fields), "", ""]
        body = reply.body if has_body and method != "HEAD" and not reply.stream else b""
        self.wfile.write("\r\n".join(lines).encode("latin-1") + body)
        if reply.stream:
            reply.stream(self.rfile, self.wfile)
        return is_persistent

    def _read_body(self, headers: http.client.HTTPMessage) -> bytes:
        if not headers["Transfer-Encoding"]:
            size = int(headers.get("Content-Length", 0))
            if len(body := self.rfile.read(size)) < size:
                raise ConnectionError("the proxy has aborted the upload")
            return body
        chunks = []
        while (line := self.rfile.readline()) and (size := int(line, 16)):
            chunks.append(self.rfile.read(size + 2)[:-2])
        if not self.rfile.readline():
            raise ConnectionError("the proxy has aborted the upload")
        return b"".join(chunks)


class _Server(ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = socket.SOMAXCONN

    def __init__(self, application: Application, port: int) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.application = application
        self.address = f"127.0.0.1:{port}"
        self.connections: set[socket.socket] = set()
        self.checks = 0
        self.is_idle = threading.Event()
        self.is_idle.set()


class Backend:
    def __init__(self, application: Application) -> None:
        self._application = application
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.start()

    def start(self) -> None:
        self._server = _Server(self._application, self.port)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,), name="test-backend")
        self._thread.start()

    @contextmanager
    def be_busy(self, checks: int) -> Iterator[None]:
        """Accepts connections, but responds to nothing. Enters once so many health checks have arrived."""
        self._server.is_idle.clear()
        try:
            checks += self._server.checks
            wait_until(lambda: self._server.checks >= checks)
            yield
        finally:
            self._server.is_idle.set()

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
        for connection in list(self._server.connections):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
