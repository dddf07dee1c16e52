"""An application that keeps its logins in memory, with a WebSocket that echoes short messages."""

import base64
import hashlib
import re
import secrets
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
logins: set[str] = set()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        if self.path == "/login":
            logins.add(login := secrets.token_hex(16))
            self.respond(200, {"Set-Cookie": f"sid={login}", "X-Served-By": self.connection.getsockname()[0]})
        elif self.path != "/" and logins.isdisjoint(re.findall(r"sid=(\w+)", self.headers.get("Cookie", ""))):
            self.respond(403, {})
        elif self.path == "/websocket":
            self.echo()
        else:
            self.respond(200, {})

    def respond(self, status: int, headers: dict[str, str]) -> None:
        self.send_response_only(status)
        for name, value in (headers if status == 101 else headers | {"Content-Length": "0"}).items():
            self.send_header(name, value)
        self.end_headers()

    def echo(self) -> None:
        accept = base64.b64encode(hashlib.sha1((self.headers["Sec-WebSocket-Key"] + WEBSOCKET_GUID).encode()).digest())
        self.respond(101, {"Upgrade": "websocket", "Connection": "upgrade", "Sec-WebSocket-Accept": accept.decode()})
        while (header := self.rfile.read(6))[:1] == b"\x81":  # a text frame, with its length and its mask
            text = bytes(byte ^ header[2 + index % 4] for index, byte in enumerate(self.rfile.read(header[1] & 127)))
            self.wfile.write(bytes([0x81, len(text)]) + text)
        self.close_connection = True


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 1024
    ThreadingHTTPServer(("", 8000), Handler).serve_forever()
