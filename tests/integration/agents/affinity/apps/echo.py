"""A backend in the test's process, whose behavior the test controls."""

import secrets
import socket
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.polling import TIMEOUT_S
from tests.support.ports import free_port

DOWNLOAD_MIB = 96


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        self.app = self.server.app
        self.app.connections.add(self.connection)
        with suppress(ConnectionError):
            super().handle()
        self.app.connections.discard(self.connection)

    def do_GET(self):
        size = self._read_body()
        self.app.paths.append(self.path)
        if self.path == "/crash":
            self.close_connection = True
        elif self.path == "/socket" and self.headers["Upgrade"] == "websocket":
            self._send_head(101, {"Upgrade": "websocket", "Connection": "Upgrade"})
            self.wfile.write(self.rfile.readline())
            self.close_connection = True
        elif self.path == "/events":
            self._send_head(
                200, {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no", "Connection": "close"}
            )
            self.wfile.write(b"data: 1\n\n")
            if self.app.may_continue.wait(TIMEOUT_S):
                self.wfile.write(b"data: 2\n\n")
        elif self.path == "/listen":
            self._send_head(200, {"X-Accel-Buffering": "no", "Connection": "close"})
            self.wfile.write(b"data: 1\n\n")
            self.app.may_continue.wait()
        elif self.path == "/download":
            self._send_head(200, {"Content-Length": DOWNLOAD_MIB << 20})
            self.wfile.writelines([bytes(1 << 20)] * DOWNLOAD_MIB)
        else:
            if self.path in ("/poll", "/slow-login"):
                self.app.may_continue.wait(TIMEOUT_S)
            body = b"" if self.app.status in (204, 304) else f"{self.command} {self.path} {size}".encode()
            is_denied = self.path.startswith("/auth") and "Authorization" not in self.headers
            self._send_head(401 if is_denied else self.app.status, {"Content-Length": len(body)})
            self.wfile.write(body)

    do_POST = do_DELETE = do_GET

    def _read_body(self):
        if not self.headers["Transfer-Encoding"]:
            return len(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        total = 0
        while size := int(self.rfile.readline(), 16):
            total += len(self.rfile.read(size + 2)) - 2
        self.rfile.readline()
        return total

    def _send_head(self, status, headers):
        self.send_response(status)
        for name, value in (headers | {"X-Served-By": self.app.address, "X-Host": self.headers["Host"]}).items():
            self.send_header(name, value)
        if self.path in ("/login", "/slow-login", "/events", "/download", "/socket"):
            self.send_header("Set-Cookie", "theme=dark; Expires=Fri, 01 Jan 2100 00:00:00 GMT")
            self.send_header("Set-Cookie", f"sid={secrets.token_hex()}; HttpOnly")
        if certificate := self.headers["X-Forwarded-Client-Cert"]:
            self.send_header("X-Client-Cert", certificate)
        if self.path == "/initialize":
            self.send_header("Mcp-Session-Id", secrets.token_hex())
        for name, value in self.app.extra_headers:
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *_arguments):
        pass


class App:
    """A backend that names itself in each response, issues a session at /login, and checks credentials at /auth."""

    def __init__(self) -> None:
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.status = 200
        self.extra_headers: list[tuple[str, str]] = []
        self.paths: list[str] = []
        self.connections: set[socket.socket] = set()
        self.may_continue = threading.Event()
        """Completes the responses to /events, /listen, /poll and /slow-login."""
        self.start()

    def start(self) -> None:
        self._server = ThreadingHTTPServer(("127.0.0.1", self.port), _Handler)
        vars(self._server)["app"] = self
        self._server.socket.listen(socket.SOMAXCONN)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,), name="test-app")
        self._thread.start()

    def stop(self) -> None:
        self.may_continue.set()
        for connection in list(self.connections):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
