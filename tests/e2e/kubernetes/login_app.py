"""The application of the rollout scenario. It runs in a pod, and keeps its logins in memory.

A logged-in user can open a WebSocket or an event stream, on which the server sends a message every `TICK_S`."""

import base64
import hashlib
import os
import secrets
import signal
import socket
import time
from contextlib import suppress
from http.cookies import SimpleCookie
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final

PORT: Final = 8000
TICK_S: Final = 0.5
WEBSOCKET_MESSAGE: Final = b"\x81\x04tick"
EVENT: Final = b"data: tick\n\n"
_WEBSOCKET_GUID: Final = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_logins: set[str] = set()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        login = secrets.token_hex()
        _logins.add(login)
        self._respond(200, {"Set-Cookie": f"sid={login}"})

    def do_GET(self) -> None:
        login = SimpleCookie(self.headers.get("Cookie", "")).get("sid")
        if self.path != "/" and (login is None or login.value not in _logins):
            self._respond(401, {})
        elif self.path == "/socket":
            digest = hashlib.sha1(f"{self.headers['Sec-WebSocket-Key']}{_WEBSOCKET_GUID}".encode()).digest()
            accept = base64.b64encode(digest).decode()
            self._send_head(101, {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Accept": accept})
            self._repeat(WEBSOCKET_MESSAGE)
        elif self.path == "/events":
            self._send_head(200, {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
            self._repeat(EVENT)
        else:
            self._respond(200, {})

    def _send_head(self, status: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def _respond(self, status: int, headers: dict[str, str]) -> None:
        body = socket.gethostname().encode()
        self._send_head(status, headers | {"Content-Length": str(len(body))})
        self.wfile.write(body)

    def _repeat(self, message: bytes) -> None:
        self.close_connection = True
        with suppress(ConnectionError):
            while True:
                self.wfile.write(message)
                time.sleep(TICK_S)

    def log_message(self, *_arguments: object) -> None:
        pass


if __name__ == "__main__":
    # SIGQUIT is the stop signal of the image. An immediate exit cuts every user for whom the hook did not wait.
    signal.signal(signal.SIGQUIT, lambda *_: os._exit(0))
    ThreadingHTTPServer(("", PORT), Handler).serve_forever()
