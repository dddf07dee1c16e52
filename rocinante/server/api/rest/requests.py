"""HTTP request framing for the REST listener: finds the end of each request, assigns it to a class of workers, and
encodes the error response if it is rejected.

Only this module determines where a request ends. Waitress receives a rewritten head that declares no body, and the body
is passed to the application in memory, so the two cannot disagree about framing."""

import re
from enum import Enum, auto
from http import HTTPStatus
from io import BytesIO
from typing import IO, Final
from urllib.parse import unquote
from weakref import WeakKeyDictionary

from rocinante.errors import InvalidArgument, ResourceExhausted, RocinanteError, Unavailable
from rocinante.net.http1 import (
    JSON_CONTENT_TYPE,
    UNPARSED_REQUEST,
    HttpBodyReader,
    HttpReply,
    HttpRequest,
    HttpRequestError,
    split_request_head,
)
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.etcd_gateway import (
    GATEWAY_PREFIX,
    GatewayCallKind,
    encode_json_line,
    etcd_http_status,
    find_gateway_method,
    unary_error_json,
)
from rocinante.server.api.rest.routing import find_body_limit
from rocinante.server.api.rest.security import error_body, security_headers

URGENT_PATHS: Final = frozenset(
    {"/livez", "/readyz", "/health", "/metrics"}
    | {"/v1/status", "/v1/leader", "/v1/role", "/v1/peers", "/v1/links", "/v1/agents", "/v1/agents/summary"}
)
_STREAM_PATHS: Final = frozenset({"/v1/events", "/v1/snapshot"})
TICKET_HEADER: Final = b"rocinante-ticket"
"""The internal header that the application uses to look up a request's client and body. It is stripped from client
requests."""
_STRIPPED_HEADERS: Final = frozenset(
    (TICKET_HEADER, b"content-length", b"transfer-encoding", b"expect", b"connection", b"host")
)
"""The application receives `Host` separately, because waitress rejects a probe without a valid one."""
_INVALID_TARGET_BYTE: Final = re.compile(rb"[^!-~]")
_CONTROL_BYTE: Final = re.compile(rb"[\0-\x08\x0b\x0c\x0e-\x1f\x7f]")
"""Patterns for the bytes that waitress rejects in a request target and in a header. The listener rejects them first, so
that the error is JSON."""


class RequestSchedulingClass(Enum):
    """The scheduling class of a request, which selects the worker pool that runs it."""

    GENERAL = auto()
    URGENT = auto()
    """Health and status requests, which are fast and never block."""
    LONG_LIVED = auto()
    """Requests that occupy a thread indefinitely: watches, event streams, lock requests and snapshot downloads."""
    RENEWAL = auto()
    """Lease renewals. A client that cannot renew its lease loses its lock."""


class BodyMemoryLimiter:
    """Limits the total size of large request bodies. They are kept in memory because writing to a temporary file could
    fail or block the listener's event loop."""

    def __init__(self) -> None:
        self._sizes: WeakKeyDictionary[IO[bytes], int] = WeakKeyDictionary()

    def track_body(self, body: IO[bytes]) -> None:
        """Records the current size of a body, which counts against the limit until it is closed. Raises
        `HttpRequestError` if the limit is exceeded."""
        if (size := body.tell()) <= constants.REST_BODY_MEMORY_BYTES_MAX:
            return
        self._sizes[body] = size
        if (
            sum(size for buffer, size in self._sizes.items() if not buffer.closed)
            > constants.REST_LARGE_BODIES_BYTES_MAX
        ):
            raise HttpRequestError(429, "this node is receiving too many large requests; try again later")


class IncomingRequest:
    """An HTTP request as the listener receives it, with the rewritten head to send to waitress."""

    def __init__(self, http: HttpRequest) -> None:
        """Validates and classifies a parsed request head. Raises `HttpRequestError` if it is malformed."""
        self.http = http
        target = (http.path.encode("latin-1") + (http.query and b"?" + http.query)).partition(b"#")[0]
        if _INVALID_TARGET_BYTE.search(target):
            raise HttpRequestError(400, "the URL contains a character that is not printable ASCII; percent-encode it")
        if http.method == "CONNECT" or (http.path == "*" and http.method != "OPTIONS"):
            raise HttpRequestError(400, f"{http.method} is not supported for this target")
        self.headers = headers = dict(http.headers)
        # Normalized as Bottle does for routing.
        self.path = "/" + unquote(http.path.partition("#")[0], errors="ignore").lstrip("/")
        self.closes_connection = b"close" in headers.get(b"connection", b"").lower()
        if b"transfer-encoding" in headers and (headers.pop(b"content-length", b"") or http.is_http10):
            self.closes_connection = True  # a proxy may frame the request differently (RFC 9112, 6.1)
        self.expects_continue = not http.is_http10 and headers.get(b"expect", b"").lower() == b"100-continue"
        request_line = b"%s %s HTTP/%s" % (http.method.encode(), target, b"1.0" if http.is_http10 else b"1.1")
        fields = [b"\r\n%s: %s" % header for header in headers.items() if header[0] not in _STRIPPED_HEADERS]
        self.head = request_line + b"\r\nhost: pool" + b"".join(fields)
        """The request head to send to waitress, without the terminating blank line."""
        if _CONTROL_BYTE.search(self.head):
            raise HttpRequestError(400, "a header contains a control character")
        self.body: HttpBodyReader | None = None
        self.request_class = self._classify()

    def _classify(self) -> RequestSchedulingClass:
        if self.path in URGENT_PATHS or self.http.method == "OPTIONS":
            return RequestSchedulingClass.URGENT
        if self.path in _STREAM_PATHS and self.http.method == "GET":
            return RequestSchedulingClass.LONG_LIVED
        method = find_gateway_method(self.path)
        if method is None or method.kind is GatewayCallKind.UNARY:
            return RequestSchedulingClass.GENERAL
        return (
            RequestSchedulingClass.RENEWAL
            if method.kind is GatewayCallKind.RENEWAL
            else RequestSchedulingClass.LONG_LIVED
        )

    @property
    def body_bytes_max(self) -> int:
        return find_body_limit(self.http.method, self.path)

    def feed_body(self, data: bytes, limiter: BodyMemoryLimiter) -> tuple[bytes, bool]:
        """Appends the part of `data` that belongs to the request body. Returns the remaining bytes and whether the body
        is complete. Raises `HttpRequestError` if the body is rejected."""
        if self.body is None:
            if b"content-length" not in self.headers and b"transfer-encoding" not in self.headers:
                return data, True
            self.body = HttpBodyReader(self.headers, self.body_bytes_max, BytesIO())
        result = self.body.feed(data)
        limiter.track_body(self.body.data)
        return result


def parse_request_head(data: bytes) -> tuple[IncomingRequest | None, bytes]:
    """Parses a request head from the start of `data`. Returns the request, or None if the head is incomplete, and the
    remaining bytes. Raises `HttpRequestError` if the head is rejected."""
    http, rest = split_request_head(data, constants.REST_HEADER_BYTES_MAX)
    return None if http is None else IncomingRequest(http), rest


def encode_rejection(rejection: HttpRequestError, request: IncomingRequest | None) -> bytes:
    """Encodes the HTTP response for a request that is rejected before it reaches the application, in the API's standard
    error format."""
    status, is_etcd = rejection.status, request is not None and request.path.startswith(GATEWAY_PREFIX)
    error: RocinanteError = InvalidArgument("request", f"{HTTPStatus(status).phrase}: {rejection}")
    if status == 413 and request is not None:
        too_large = f"body: is larger than {request.body_bytes_max} bytes"
        error = InvalidArgument("", "etcdserver: request is too large" if is_etcd else too_large)
    elif status == 429:
        error = Unavailable(str(rejection)) if is_etcd else ResourceExhausted(str(rejection))
    body = encode_json_line(unary_error_json(error)) if is_etcd else error_body(error.code, error.message)
    headers = security_headers() | {"Server": "rocinante"} | ({"Retry-After": "1"} if status == 429 else {})
    reply = HttpReply(etcd_http_status(error) if is_etcd else status, body.decode(), JSON_CONTENT_TYPE, headers.items())
    return reply.serialize(request.http if request else UNPARSED_REQUEST, closes=True)
