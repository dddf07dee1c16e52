"""Simulates browsers that keep their cookies and load pages, at a lower CPU cost per request than any proxy.

A browser requests the document of a page, and then its resources, six at a time. All browsers share a fixed set of
persistent connections, so that accepting connections does not dilute the differences between two configurations."""

import itertools
import math
import re
import select
import socket
import time
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import closing
from typing import Final

from tests.support.polling import TIMEOUT_S

CONNECTIONS: Final = 32
PARALLEL_REQUESTS: Final = 6
FIREFOX: Final = b"Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140"
CHROMIUM: Final = b"Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140"
"""Without TLS, the agent renews a spare cookie for this browser. With TLS, it treats all browsers like Firefox."""
_HEADERS: Final = (
    b"Host: www.example.com\r\n"
    b"User-Agent: %s.%d\r\n"
    b"Accept: */*\r\nAccept-Encoding: gzip, deflate, br\r\nAccept-Language: en-US,en;q=0.9\r\n"
    b"Referer: http://www.example.com/\r\n"
)
_CONTENT_LENGTH: Final = re.compile(rb"\n[Cc]ontent-[Ll]ength: (\d+)")
_SERVED_BY: Final = re.compile(rb"\n[Xx]-[Ss]erved-[Bb]y: (\S+)")
_SET_COOKIE: Final = re.compile(rb"\n[Ss]et-[Cc]ookie: ([^=]+)=([^;\r]*)([^\r]*)")
_MAX_AGE: Final = re.compile(rb"; *max-age=(-?\d+)", re.IGNORECASE)
_browser_numbers: Final = itertools.count()
"""Makes each User-Agent unique, or the agent would take the browsers for one, since they have the same address."""


class LoadFailure(Exception):
    """A request failed, or reached another backend than the browser's earlier requests."""


class Browser:
    def __init__(self, user_agent: bytes = FIREFOX, extra_headers: bytes = b"") -> None:
        self.backend = b""
        self.resources: list[bytes] = []
        """The paths of the current page that have not been requested yet."""
        self._fixed_headers = _HEADERS % (user_agent, next(_browser_numbers)) + extra_headers
        self._cookies: dict[bytes, tuple[bytes, float]] = {}
        self._headers = b""
        self._headers_expire_s = -math.inf

    def format_request(self, path: bytes, now_s: float) -> bytes:
        if now_s >= self._headers_expire_s:
            self._cookies = {name: cookie for name, cookie in self._cookies.items() if now_s < cookie[1]}
            pairs = b"; ".join(b"%s=%s" % (name, value) for name, (value, _) in self._cookies.items())
            self._headers = self._fixed_headers + (b"Cookie: %s\r\n" % pairs if pairs else b"")
            self._headers_expire_s = min((expires_s for _, expires_s in self._cookies.values()), default=math.inf)
        return b"GET %s HTTP/1.1\r\n%s\r\n" % (path, self._headers)

    def receive(self, head: bytes, now_s: float) -> None:
        """Stores the cookies of a response. Raises LoadFailure."""
        if not (head.startswith(b"HTTP/1.1 200") and (served_by := _SERVED_BY.search(head))):
            raise LoadFailure(f"a request failed: {head.decode()}")
        if served_by[1] != self.backend:
            if self.backend:
                raise LoadFailure(f"a browser moved from {self.backend.decode()} to {served_by[1].decode()}")
            self.backend = served_by[1]
        for name, value, attributes in _SET_COOKIE.findall(head):
            max_age = _MAX_AGE.search(attributes)
            self._cookies[name] = (value, now_s + int(max_age[1]) if max_age else math.inf)
            self._headers_expire_s = -math.inf


class _Connection:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.received = b""

    def read_head(self) -> bytes | None:
        """Reads once, and returns the head of the response if its body is complete. Raises LoadFailure."""
        if not (data := self.socket.recv(65536)):
            raise LoadFailure("the proxy closed a connection")
        data = self.received = self.received + data
        if (end := data.find(b"\r\n\r\n")) < 0:
            return None
        if not (length := _CONTENT_LENGTH.search(data, 0, end)):
            raise LoadFailure(f"a response has no Content-Length: {data[:end].decode()}")
        if len(data) < end + 4 + int(length[1]):
            return None
        self.received = b""
        return data[:end]


class _ConnectionPool:
    def __init__(self, port: int) -> None:
        self.epoll = select.epoll()
        self.connections: dict[int, _Connection] = {}
        self._port = port
        self._idle: deque[int] = deque()

    def send(self, request: bytes) -> int:
        """Sends a request, and returns the descriptor of its connection."""
        if not self._idle:
            connection = _Connection(self._port)
            self.epoll.register(connection.socket, select.EPOLLIN)
            self.connections[connection.socket.fileno()] = connection
            self._idle.append(connection.socket.fileno())
        descriptor = self._idle.popleft()
        self.connections[descriptor].socket.sendall(request)
        return descriptor

    def release(self, descriptor: int, head: bytes) -> None:
        if b"onnection: close" in head:  # nginx serves 1,000 requests on a connection
            self.connections.pop(descriptor).socket.close()
        else:
            self._idle.append(descriptor)

    def close(self) -> None:
        for connection in self.connections.values():
            connection.socket.close()
        self.epoll.close()


def load_pages(port: int, browsers: Iterable[Browser], resources: Sequence[bytes] = ()) -> int:
    """Lets each browser load one page, and returns the number of requests. Raises LoadFailure."""
    remaining = iter(browsers)
    waiting: deque[tuple[Browser, bytes]] = deque()
    in_flight: dict[int, tuple[Browser, bytes]] = {}
    count = 0
    with closing(_ConnectionPool(port)) as pool:
        while True:
            now_s = time.monotonic()
            while len(in_flight) < CONNECTIONS:
                if waiting:
                    browser, path = waiting.popleft()
                elif new_browser := next(remaining, None):
                    browser, path = new_browser, b"/"
                    browser.resources = list(resources)
                else:
                    break
                in_flight[pool.send(browser.format_request(path, now_s))] = browser, path
            if not in_flight:
                return count
            if not (events := pool.epoll.poll(TIMEOUT_S)):
                raise LoadFailure(f"the proxy did not respond within {TIMEOUT_S} s")
            now_s = time.monotonic()
            for descriptor, _ in events:
                if (head := pool.connections[descriptor].read_head()) is None:
                    continue
                browser, path = in_flight.pop(descriptor)
                browser.receive(head, now_s)
                pool.release(descriptor, head)
                count += 1
                for _ in range(min(len(browser.resources), PARALLEL_REQUESTS if path == b"/" else 1)):
                    waiting.append((browser, browser.resources.pop()))
