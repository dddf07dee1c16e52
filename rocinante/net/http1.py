"""A small HTTP/1 server (RFC 9112) for the agents, and for a node's REST port until the REST server starts.

The REST listener also parses its requests with `split_request_head` and `HttpBodyReader`.

`HttpRequestParser` and `HttpReply` perform no I/O. `HttpServer` serves connections on an event loop, and supports
persistent connections and pipelining."""

import asyncio
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from email.utils import formatdate
from functools import lru_cache, partial
from io import BytesIO
from typing import IO, Final, NamedTuple, cast

from rocinante.limits import KIB

__all__ = [
    "HttpBodyReader",
    "HttpReply",
    "HttpRequest",
    "HttpRequestError",
    "HttpRequestParser",
    "HttpServer",
    "HttpSession",
    "LongPoll",
    "split_request_head",
]

HEAD_BYTES_MAX: Final = 64 * KIB
"""Maximum size of a request head. By default, nginx forwards up to 33 KiB of client headers."""
BODY_BYTES_MAX: Final = 256 * KIB
SESSIONS_MAX: Final = 4_096
"""Maximum number of open connections."""
LONG_POLLS_MAX: Final = 30_000
"""Maximum number of further connections that wait for a `LongPoll`."""
IDLE_TIMEOUT_S: Final = 75.0
"""A connection is closed after this time without a request."""
LINGER_S: Final = 5.0
"""Time that a client gets to read the response if it is still sending its request."""
TEXT_CONTENT_TYPE: Final = "text/plain; charset=utf-8"
METRICS_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
"""Content type of the Prometheus text format."""
JSON_CONTENT_TYPE: Final = "application/json"
CONTINUE_RESPONSE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
_REASON_PHRASES: Final = {
    200: "OK",
    400: "Bad Request",
    403: "Forbidden",
    404: "Not Found",
    405: "Method Not Allowed",
    413: "Content Too Large",
    429: "Too Many Requests",
    425: "Too Early",
    431: "Request Header Fields Too Large",
    500: "Internal Server Error",
    501: "Not Implemented",
    503: "Service Unavailable",
}
_DIGITS: Final = {10: b"0123456789", 16: b"0123456789abcdefABCDEF"}
_DIGITS_MAX: Final = 18
"""Maximum digits in a body or chunk length. Python refuses to parse integers with several thousand digits."""


class HttpRequestError(Exception):
    """An HTTP request is invalid or unsupported, and parsing has stopped. `status` is the HTTP status to respond
    with."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


class HttpRequest(NamedTuple):
    method: str
    path: str
    query: bytes
    headers: Mapping[bytes, bytes]
    """Headers by lowercase name. The values of a repeated header are joined with commas."""
    body: bytes = b""
    repeated: Mapping[bytes, Sequence[bytes]] = frozendict()
    """The separate values of each header that occurs more than once."""
    is_http10: bool = False
    """Whether the request is treated as HTTP/1.0, because its version is missing or is not 1.1."""

    def header_values(self, name: bytes) -> Sequence[bytes]:
        """Returns the value of each occurrence of a header. `name` is in lower case."""
        return self.repeated.get(name) or ([self.headers[name]] if name in self.headers else [])


class HttpReply(NamedTuple):
    status: int
    body: str = ""
    content_type: str = TEXT_CONTENT_TYPE
    headers: Iterable[tuple[str, object]] = ()

    def serialize(self, request: HttpRequest, *, closes: bool) -> bytes:
        """Serializes the response to `request`. Set `closes` if the connection is closed afterward."""
        body = self.body.encode()
        head = (
            f"HTTP/1.1 {self.status} {_REASON_PHRASES[self.status]}\r\nDate: {_format_http_date(int(time.time()))}\r\n"
        )
        head += f"Content-Length: {len(body)}\r\n"
        for name, value in self.headers:
            head += f"{name}: {value}\r\n"
        if body:
            head += f"Content-Type: {self.content_type}\r\n"
        if closes:
            head += "Connection: close\r\n"
        elif b"connection" in request.headers and b"keep-alive" in request.headers[b"connection"].lower():
            head += "Connection: keep-alive\r\n"  # without it, an HTTP/1.0 client waits for EOF
        head += "\r\n"
        return head.encode("latin-1") + (b"" if request.method == "HEAD" else body)


@lru_cache(1)
def _format_http_date(now_s: int) -> str:
    return formatdate(now_s, usegmt=True)


# --- requests


class HttpRequestParser:
    """An incremental parser for the HTTP requests of one connection.

    With `heads_only`, a request is complete as soon as its head has arrived."""

    def __init__(self, *, heads_only: bool = False) -> None:
        self._heads_only = heads_only
        self._received = b""
        self._current: tuple[HttpRequest, HttpBodyReader] | None = None
        """The request whose body is still being received."""
        self.expects_continue = False
        """Whether the client is waiting for `100 Continue` before it sends the body."""

    @property
    def is_idle(self) -> bool:
        """Whether the next byte starts a request."""
        return not self._received and self._current is None

    def feed(self, data: bytes) -> None:
        self._received += data

    def next_request(self) -> HttpRequest | None:
        """Returns the next request, or None if it is incomplete. Raises `HttpRequestError`."""
        if self._current is None:
            if not self._received:
                return None
            request, self._received = split_request_head(self._received, HEAD_BYTES_MAX)
            if request is None:
                return None
            if self._heads_only or not _BODY_HEADERS.intersection(request.headers):
                return request
            self._current = request, HttpBodyReader(request.headers, BODY_BYTES_MAX, BytesIO())
            self.expects_continue = (
                not self._received and request.headers.get(b"expect", b"").lower() == b"100-continue"
            )
        request, body = self._current
        self._received, is_complete = body.feed(self._received)
        if not is_complete:
            return None
        self._current, self.expects_continue = None, False
        body.data.seek(0)
        return request._replace(body=body.data.read())


_BODY_HEADERS: Final = frozenset((b"content-length", b"transfer-encoding"))


_HEAD_PATTERN: Final = re.compile(
    rb"(?P<method>[-!#$%&'*+.^_`|~0-9A-Z]+) (?i:https?://(?P<host>[^\0- /?#@]+))?+(?P<target>\*|[/?][^\0\r\n ]*+|)"
    rb"(?: HTTP/(?P<version>\d\.\d))? *(?P<fields>(?:\r\n[-!#$%&'*+.^`|~\w]++:(?:[^\0\r\n]++|\r\n[ \t])*+)*+)"
)
"""The syntax of a request head (RFC 9112). The target and the header values may contain any byte that cannot be
mistaken for a delimiter, because nginx forwards such bytes from its clients to the rate limit port."""
_TLS_HANDSHAKE: Final = b"\x16"


def split_request_head(data: bytes, bytes_max: int) -> tuple[HttpRequest | None, bytes]:
    """Validates and parses the request head at the start of `data`.

    Returns the request, or None if its head is incomplete, and the remaining bytes. Raises `HttpRequestError`."""
    head, end, rest = data.lstrip(b"\r\n").partition(b"\r\n\r\n")
    if len(head) >= bytes_max:
        raise HttpRequestError(431, f"exceeds max_header of {bytes_max}")
    if end and (match := _HEAD_PATTERN.fullmatch(head)):
        return _parse_head(match), rest
    # In these two cases, the client would wait for a response without ever completing the head.
    if head.startswith(_TLS_HANDSHAKE):
        raise HttpRequestError(400, "this port does not use TLS: use http://")
    if head.count(b"\n") != head.count(b"\r\n"):
        raise HttpRequestError(400, "a line ends with LF instead of CR LF")
    if end:
        raise HttpRequestError(400, "malformed HTTP/1 request")
    return None, head


def _parse_head(match: re.Match[bytes]) -> HttpRequest:
    """Builds a request from a match of `_HEAD_PATTERN`. Raises `HttpRequestError`."""
    method, host, target, version, fields = match.groups()
    headers: dict[bytes, bytes] = {}
    repeated: dict[bytes, list[bytes]] = {}
    for field in fields.replace(b"\r\n ", b" ").replace(b"\r\n\t", b" ").split(b"\r\n")[1:]:
        name, _, value = field.partition(b":")
        name, value = name.lower(), value.strip()
        if name in headers:
            repeated.setdefault(name, [headers[name]]).append(value)
        else:
            headers[name] = value
    for name, values in repeated.items():
        if name == b"host":
            raise HttpRequestError(400, "the request has more than one Host header")
        headers[name] = b", ".join(values)
    if host:
        headers[b"host"] = host  # an absolute target overrides the header (RFC 9112, 3.2.2)
    is_http10 = version != b"1.1"
    if is_http10 and b"keep-alive" not in headers.get(b"connection", b"").lower():
        headers[b"connection"] = b"close"
    path, _, query = target.partition(b"?")
    return HttpRequest(method.decode(), path.decode("latin-1") or "/", query, headers, b"", repeated, is_http10)


class HttpBodyReader:
    """An incremental reader for a fixed-length or chunked request body. Writes the decoded bytes to `data`."""

    def __init__(self, headers: Mapping[bytes, bytes], bytes_max: int, data: IO[bytes]) -> None:
        """Determines the body's framing from the headers. Raises `HttpRequestError` if it is invalid."""
        length, coding = headers.get(b"content-length"), headers.get(b"transfer-encoding")
        if coding is not None and coding.lower() != b"chunked":
            raise HttpRequestError(501, "unsupported Transfer-Encoding: only `chunked` is supported")
        if length is not None and coding is not None:
            raise HttpRequestError(400, "a request cannot have both Content-Length and Transfer-Encoding")
        self.data, self._bytes_max = data, bytes_max
        self._is_chunked = coding is not None
        self._remaining_bytes = 0
        """Bytes of the body or the current chunk that have not arrived yet."""
        self._expects_chunk_end = self._saw_last_chunk = False
        """Whether the next line terminates a chunk, and whether the last chunk has been read."""
        if length is not None:
            self._set_expected_length(length, 10)

    def _set_expected_length(self, size: bytes, base: int) -> None:
        if not size or size.strip(_DIGITS[base]):
            raise HttpRequestError(400, f"invalid body or chunk length {size[:_DIGITS_MAX]!r}")
        if len(size) > _DIGITS_MAX or self.data.tell() + int(size, base) > self._bytes_max:
            raise HttpRequestError(413, f"the request body exceeds {self._bytes_max} bytes")
        self._remaining_bytes = int(size, base)

    def feed(self, received: bytes) -> tuple[bytes, bool]:
        """Consumes the bytes that belong to the body. Returns the remaining bytes and whether the body is complete.

        Raises `HttpRequestError`."""
        offset = 0
        while True:
            if self._remaining_bytes:
                part = received[offset : offset + self._remaining_bytes]
                self.data.write(part)
                self._remaining_bytes -= len(part)
                offset += len(part)
                if self._remaining_bytes:
                    return b"", False
                self._expects_chunk_end = True
            if not self._is_chunked:
                return received[offset:], True
            end = received.find(b"\r\n", offset)
            if end < 0:
                if len(received) - offset > HEAD_BYTES_MAX:
                    raise HttpRequestError(413, "a line in the chunked body is too long")
                return received[offset:], False
            line, offset = received[offset:end], end + 2
            if b"\n" in line or b"\r" in line:
                raise HttpRequestError(400, "a line in the chunked body does not end with CR LF")
            if self._saw_last_chunk:
                if not line:
                    return received[offset:], True
            else:
                self._parse_chunk_line(line)

    def _parse_chunk_line(self, line: bytes) -> None:
        if self._expects_chunk_end:
            if line:
                raise HttpRequestError(400, "a chunk is longer than its declared size")
            self._expects_chunk_end = False
            return
        self._set_expected_length(line.partition(b";")[0].strip(), 16)
        self._saw_last_chunk = not self._remaining_bytes


# --- connections


class LongPoll(asyncio.Future[HttpReply]):
    """A response that can take days, and is the last of its connection. The server cancels it if the client leaves.

    The connection has no idle timeout, and does not count toward `SESSIONS_MAX`, so it cannot lock others out."""


class HttpServer:
    """An asyncio HTTP/1 server. Use `create_session` as its protocol factory.

    `handler` may return a future for a slow response, so that other connections are not blocked. With `heads_only`, the
    server responds as soon as it has the request head and then closes the connection.

    `fast_path` gets the bytes that arrive between requests. If it recognizes them as exactly one request, it may return
    the serialized response, which saves parsing them."""

    def __init__(
        self,
        handler: Callable[[HttpRequest], HttpReply | asyncio.Future[HttpReply]],
        *,
        idle_timeout_s: float = IDLE_TIMEOUT_S,
        heads_only: bool = False,
        fast_path: Callable[[bytes], bytes | None] | None = None,
    ) -> None:
        self.handler = handler
        self.fast_path = fast_path
        self.idle_timeout_s = idle_timeout_s
        self.heads_only = heads_only
        self.sessions: set[HttpSession] = set()
        """The open connections, apart from those in `long_polls`."""
        self.long_polls: dict[HttpSession, LongPoll] = {}
        self.is_draining = False

    def create_session(self) -> HttpSession:
        """Creates the asyncio protocol for a new connection."""
        return HttpSession(self)

    async def drain(self, duration_s: float) -> None:
        """Makes each further response the last of its connection, and waits. Busy connections thus end in an orderly
        way, whereas `close` could discard a request that has just been sent."""
        self.is_draining = True
        self.fast_path = None
        await asyncio.sleep(duration_s)

    def close(self) -> None:
        for session in [*self.sessions, *self.long_polls]:
            session.close()


UNPARSED_REQUEST: Final = HttpRequest("GET", "", b"", {b"connection": b"close"})
"""Placeholder for a request that could not be parsed."""


class HttpSession(asyncio.Protocol):
    """The asyncio protocol for one HTTP/1 connection."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._parser = HttpRequestParser(heads_only=server.heads_only)
        self._transport: asyncio.Transport | None = None
        self._pause_count = 0
        """Number of reasons to pause request processing: the client is not reading responses, or a response is
        pending."""
        self._is_closing = False
        """Whether the final response was sent. Further data from the client is ignored."""
        self._has_eof = False
        self._idle_timer: asyncio.TimerHandle | None = None
        self._last_request_s = time.monotonic()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if len(self._server.sessions) >= SESSIONS_MAX:
            self._transport.close()
        self._server.sessions.add(self)
        self._reset_idle_timer(self._server.idle_timeout_s)

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002  (asyncio's interface)
        self._server.sessions.discard(self)
        if (poll := self._server.long_polls.pop(self, None)) is not None:
            poll.cancel()
        self._transport = None
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    def _reset_idle_timer(self, idle_timeout_s: float) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = asyncio.get_running_loop().call_later(idle_timeout_s, self._close_if_idle)

    def _close_if_idle(self) -> None:
        """Handles the timer. Requests only record their time, which is much cheaper than replacing the timer."""
        remaining_s = self._last_request_s + self._server.idle_timeout_s - time.monotonic()
        if remaining_s > 0 and not self._is_closing:
            self._reset_idle_timer(remaining_s)
        else:
            self.close()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def pause_writing(self) -> None:
        self._pause_count += 1
        if self._transport is not None:
            self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._pause_count -= 1
        if self._transport is not None and not self._pause_count:
            if not self._has_eof:
                self._transport.resume_reading()
            self._process_requests()
            if self._has_eof and not self._pause_count:
                self.close()

    def data_received(self, data: bytes) -> None:
        if self._is_closing or self._transport is None:
            return
        fast_path = self._server.fast_path
        if fast_path and not self._pause_count and self._parser.is_idle and (response := fast_path(data)):
            self._last_request_s = time.monotonic()
            self._transport.write(response)
        else:
            self._parser.feed(data)
            if self._pause_count:  # few clients send more before their response, and pausing takes two system calls
                self._transport.pause_reading()
            self._process_requests()

    def eof_received(self) -> bool:
        """Keeps the connection open if a client that has finished sending still waits for a response."""
        self._has_eof = True
        return self._pause_count > 0

    def _process_requests(self) -> None:
        """Handles the buffered requests until none is complete or processing is paused."""
        try:
            while self._transport is not None and not (
                self._pause_count or self._is_closing or self._transport.is_closing()
            ):
                if (request := self._parser.next_request()) is None:
                    if self._parser.expects_continue:
                        self._parser.expects_continue = False
                        self._transport.write(CONTINUE_RESPONSE)
                    return
                self._last_request_s = time.monotonic()
                reply = self._server.handler(request)
                if isinstance(reply, HttpReply):
                    self._send_reply(request, reply)
                elif isinstance(reply, LongPoll):
                    self._begin_long_poll(request, reply)
                else:
                    self._pause_count += 1
                    reply.add_done_callback(partial(self._on_reply_ready, request))
        except HttpRequestError as error:
            self._send_reply(UNPARSED_REQUEST, HttpReply(error.status, f"{error}\n"))

    def _begin_long_poll(self, request: HttpRequest, poll: LongPoll) -> None:
        if len(self._server.long_polls) >= LONG_POLLS_MAX:
            poll.cancel()
            self._send_reply(request, HttpReply(503, f"{LONG_POLLS_MAX} requests are already waiting\n"))
            return
        self._is_closing = True
        self._server.sessions.discard(self)
        self._server.long_polls[self] = poll
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        poll.add_done_callback(partial(self._end_long_poll, request))

    def _end_long_poll(self, request: HttpRequest, poll: asyncio.Future[HttpReply]) -> None:
        if self._transport is not None and not poll.cancelled():
            self._transport.write(poll.result().serialize(request, closes=True))
        self.close()

    def _on_reply_ready(self, request: HttpRequest, reply: asyncio.Future[HttpReply]) -> None:
        self._send_reply(request, reply.result())
        self.resume_writing()

    def _send_reply(self, request: HttpRequest, reply: HttpReply) -> None:
        if (transport := self._transport) is None:
            return
        connection = request.headers.get(b"connection")
        is_last = self._server.heads_only or self._server.is_draining
        self._is_closing = is_last or (connection is not None and b"close" in connection.lower())
        transport.write(reply.serialize(request, closes=self._is_closing))
        if not self._is_closing:
            return
        if self._server.heads_only and request.method not in ("GET", "HEAD"):
            self._reset_idle_timer(LINGER_S)  # closing now could make the client miss the response (RFC 9112, 9.6)
        else:
            transport.close()
