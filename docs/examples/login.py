"""A web application that keeps its logins in memory, so each user must always reach the same process.

    python login.py PORT VERSION

It does not use Rocinante. docs/tutorial-login.md runs it behind nginx."""

import secrets
import sys
from http.cookies import SimpleCookie
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

PORT, VERSION = int(sys.argv[1]), sys.argv[2]
PASSWORDS = {"ann": "secret", "bob": "secret"}
users: dict[str, str] = {}  # session ID → user


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        form = parse_qs(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode())
        user, password = (form.get(name, [""])[0] for name in ("user", "password"))
        if PASSWORDS.get(user) != password:
            self.respond(403, "wrong user or password")
            return
        session_id = secrets.token_hex(16)
        users[session_id] = user
        self.respond(200, f"welcome, {user}", f"sid={session_id}; Path=/; HttpOnly")

    def do_GET(self) -> None:
        cookie = SimpleCookie(self.headers.get("Cookie", "")).get("sid")
        if self.path == "/port":
            self.respond(200, str(PORT))
        elif cookie and cookie.value in users:
            self.respond(200, f"{users[cookie.value]} is logged in to version {VERSION}")
        else:
            self.respond(401, "please log in")

    def respond(self, status: int, text: str, cookie: str = "") -> None:
        body = f"{text}\n".encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(body)))
        if cookie:
            self.send_header("Set-Cookie", cookie)
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("127.0.0.1", PORT), Handler).serve_forever()
