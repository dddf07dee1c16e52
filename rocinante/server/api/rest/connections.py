"""Client connections of the REST server, handled on the listener's event loop. Each connection reads a complete
request, sends it to a worker, and relays the response, so a slow or idle client does not occupy a thread.

At the connection limit, a new connection evicts the one that has been idle longest. If none is idle, or file
descriptors are scarce, the new connection is a spare: it serves a single health check or lease renewal. Streams and
lock requests have a separate limit (see `workers.py`)."""

import asyncio
import re
import threading
from collections.abc import Sequence
from math import inf
from time import monotonic
from typing import Final, cast

from rocinante.net.http1 import CONTINUE_RESPONSE, HttpRequestError
from rocinante.net.listen import DESCRIPTOR_BUDGET
from rocinante.net.tls import names_from_certificate
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import DISCONNECTED_KEY
from rocinante.server.api.rest.login import CERT_NAMES_KEY
from rocinante.server.api.rest.requests import (
    IncomingRequest,
    RequestSchedulingClass,
    encode_rejection,
    parse_request_head,
)
from rocinante.server.api.rest.workers import PoolConnection, RestWorkers

_TOO_MANY_CONNECTIONS: Final = "this node has too many connections; retry or use another node"
_CONTENT_LENGTH: Final = re.compile(rb"\r\nContent-Length: (\d+)")
_STATUS_WITHOUT_BODY: Final = re.compile(rb"HTTP/1\.[01] [23]04 ")
_CONNECTION_CLOSE: Final = b"\r\nConnection: close"
_DISPATCH_RETRY_S: Final = 0.01


class IncomingConnection(asyncio.Protocol):
    """One client connection: reads HTTP requests, dispatches them to workers and relays the responses."""

    def __init__(
        self,
        workers: RestWorkers,
        all_connections: set[IncomingConnection],
        address: str,
        cert_names: Sequence[str] | None,
    ) -> None:
        """Initializes the connection. `all_connections` is the set of open connections. `cert_names` holds the names in
        the client certificate if TLS was terminated elsewhere."""
        self._workers, self._all_connections = workers, all_connections
        self._disconnected = threading.Event()
        scheme = "http" if cert_names is None else "https"
        self._client_environ = {
            "REMOTE_ADDR": address,
            "wsgi.url_scheme": scheme,
            CERT_NAMES_KEY: tuple(cert_names or ()),
            DISCONNECTED_KEY: self._disconnected,
        }
        self._transport: asyncio.Transport
        self._receive_buffer = b""
        self._partial_request: IncomingRequest | None = None
        self._running_request: IncomingRequest | None = None
        self._pool_connection: PoolConnection | None = None
        self._response_head = b""
        self._remaining_bytes: float | None = None
        """Response bytes still expected from the worker, or None until the response head is complete."""
        self._state_since_s = monotonic()
        """When the current state began, or when the client last read data."""
        self._unsent_bytes = 0
        self._is_spare = self._is_rejected = self._is_write_paused = self._worker_closes = False
        self._has_eof = False
        """Whether the client has closed the connection or only its sending side. The two cases are
        indistinguishable."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if transport.get_extra_info("sslcontext"):
            self._client_environ |= {
                "wsgi.url_scheme": "https",
                CERT_NAMES_KEY: names_from_certificate(transport.get_extra_info("peercert")),
            }
        is_low_on_fds = DESCRIPTOR_BUDGET.is_reserved(transport.get_extra_info("socket").fileno())
        if is_low_on_fds or self._exceeds_connection_limit():
            self._evict_connection(is_low_on_fds=is_low_on_fds)
            self._is_spare = is_low_on_fds or self._exceeds_connection_limit()
        self._all_connections.add(self)

    def _exceeds_connection_limit(self) -> bool:
        if (excess := len(self._all_connections) - constants.REST_CONNECTIONS_MAX) < 0:
            return False
        requests = (conn._running_request for conn in self._all_connections if conn._running_request)
        long_lived = sum(
            request.request_class in (RequestSchedulingClass.LONG_LIVED, RequestSchedulingClass.RENEWAL)
            for request in requests
        )
        return excess >= min(long_lived, constants.REST_LONG_LIVED_CONNECTIONS_MAX)

    def _evict_connection(self, *, is_low_on_fds: bool) -> None:
        """Closes an idle or spare connection to admit this one. If `is_low_on_fds` is set, this connection uses a
        reserved file descriptor, so no regular connection is closed for it."""
        idle_cutoff_s = monotonic() - constants.REST_IDLE_BEFORE_EVICTION_S
        idle = [
            conn
            for conn in self._all_connections
            if conn._state_since_s < idle_cutoff_s and not (conn.is_busy or conn._has_partial_request)
        ]
        spare = [conn for conn in self._all_connections if conn._is_spare]
        if idle and not is_low_on_fds:
            min(idle, key=lambda conn: conn._state_since_s).close()
        elif len(spare) >= (
            constants.REST_LOW_FD_SPARE_CONNECTIONS_MAX if is_low_on_fds else constants.REST_SPARE_CONNECTIONS_MAX
        ):
            min(spare, key=lambda conn: conn._state_since_s).close()

    @property
    def is_busy(self) -> bool:
        """Whether a request is running or its response has not been fully sent."""
        return bool(self._running_request or self._transport.get_write_buffer_size())

    @property
    def _has_partial_request(self) -> bool:
        return bool(self._receive_buffer or self._partial_request)

    def check_timeouts(self, now_s: float) -> None:
        """Closes the connection if the client has exceeded the timeout for the current state."""
        unsent, previous_unsent = self._transport.get_write_buffer_size(), self._unsent_bytes
        self._unsent_bytes = unsent
        if unsent < previous_unsent or (unsent and not previous_unsent):
            self._state_since_s = now_s
        if unsent:
            timeout_s: float = constants.REST_STALL_TIMEOUT_S
        elif self._running_request:
            timeout_s = inf
            if (
                self._has_eof
                and now_s - self._state_since_s > constants.REST_IDLE_BEFORE_EVICTION_S
                and self._pool_connection
                and self._pool_connection.cancel_if_queued()
            ):
                self._reject_request(HttpRequestError(429, "no worker thread is free on this node; try again later"))
        elif self._is_rejected:
            timeout_s = constants.REST_LINGER_S
        else:
            timeout_s = constants.REST_REQUEST_TIMEOUT_S if self._has_partial_request else constants.REST_IDLE_TIMEOUT_S
        if now_s - self._state_since_s > timeout_s:
            self.close()

    def close(self) -> None:
        self._all_connections.discard(self)
        self._transport.close()  # shuts down TLS cleanly
        self._transport.abort()

    def eof_received(self) -> bool:
        """Handles a half-close by still serving the requests that were received in full (RFC 9112, 9.6), which TLS
        transports do not support. Because the client may have exited, a stream or lock request is ended, and
        `check_timeouts` rejects a request that remains queued."""
        self._has_eof = True
        if self._running_request and self._running_request.request_class is RequestSchedulingClass.LONG_LIVED:
            self._disconnected.set()
        return bool(self._running_request or self._is_write_paused) and self._transport.can_write_eof()

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002  # required by asyncio.Protocol
        self._all_connections.discard(self)
        self._disconnected.set()
        if self._pool_connection is None or self._pool_connection.cancel_if_queued():
            self._finish_request()
        else:
            self._pool_connection.resume()  # the pool connection stays busy until its worker thread finishes

    # --- requests

    def data_received(self, data: bytes) -> None:
        if self._is_rejected:
            return
        if not (self._has_partial_request or self._running_request):
            self._state_since_s = monotonic()
        self._receive_buffer += data
        self._process_input()

    def _process_input(self) -> None:
        """Processes the next buffered request once the client has read the previous response."""
        if not (self._running_request or self._is_write_paused or self._is_rejected or self._transport.is_closing()):
            self._read_request()
        if self._has_eof:
            if not (self._running_request or self._is_write_paused):
                self._transport.close()
        elif (self._running_request or self._is_write_paused) and len(
            self._receive_buffer
        ) > constants.REST_RECEIVE_BYTES:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def _read_request(self) -> None:
        try:
            if self._partial_request is None:
                self._partial_request, self._receive_buffer = parse_request_head(self._receive_buffer)
            if (request := self._partial_request) is None:
                return
            if self._is_spare and request.request_class not in (
                RequestSchedulingClass.URGENT,
                RequestSchedulingClass.RENEWAL,
            ):
                self._reject_request(HttpRequestError(429, _TOO_MANY_CONNECTIONS))
                return
            request.closes_connection |= self._is_spare
            self._receive_buffer, is_complete = request.feed_body(self._receive_buffer, self._workers.body_limiter)
        except HttpRequestError as rejection:
            self._reject_request(rejection)
        else:
            if is_complete:
                self._partial_request = None
                self._running_request = request
                self._state_since_s = monotonic()
                self._dispatch_request(request)
            elif request.expects_continue:
                request.expects_continue = False
                self._transport.write(CONTINUE_RESPONSE)

    def _dispatch_request(self, request: IncomingRequest) -> None:
        """Sends the request to a worker. If file descriptors are scarce, waits briefly for an idle pool connection."""
        if self._transport.is_closing():
            return
        try:
            self._pool_connection = self._workers.get_connection(request.request_class)
        except HttpRequestError as rejection:
            self._reject_request(rejection)
            return
        except OSError:
            if monotonic() - self._state_since_s < constants.REST_SLOT_WAIT_S:
                asyncio.get_running_loop().call_later(_DISPATCH_RETRY_S, self._dispatch_request, request)
            else:
                self._reject_request(HttpRequestError(429, _TOO_MANY_CONNECTIONS))
            return
        if self._has_eof and request.request_class is RequestSchedulingClass.LONG_LIVED:
            self._disconnected.set()
        body, request.body = request.body, None  # the worker closes the body
        extra_environ = self._client_environ | ({"wsgi.input": body.data} if body else {})
        if b"host" in request.headers:
            extra_environ["HTTP_HOST"] = request.headers[b"host"].decode("latin-1")
        self._pool_connection.send(request.head, request.request_class, extra_environ, self._relay_response)

    def _reject_request(self, rejection: HttpRequestError) -> None:
        """Sends an error response, then discards client data for a while. Closing immediately would reset the
        connection while the client is still sending, and the client would never see the error (RFC 9112, 9.6)."""
        self._transport.write(encode_rejection(rejection, self._running_request or self._partial_request))
        self._finish_request()
        self._is_rejected, self._receive_buffer = True, b""
        if self._has_eof:
            self._transport.close()
            return
        self._transport.resume_reading()
        if self._transport.can_write_eof() and not self._transport.is_closing():
            self._transport.write_eof()

    def _finish_request(self) -> None:
        """Releases the body of the current request and its connection to the worker pool."""
        if (request := self._running_request or self._partial_request) and request.body:
            request.body.data.close()
        if self._pool_connection is not None:
            self._pool_connection.close()
        self._partial_request = self._running_request = self._pool_connection = self._remaining_bytes = None
        self._response_head, self._state_since_s = b"", monotonic()

    # --- responses

    def _relay_response(self, data: bytes) -> None:
        """Forwards a chunk of the worker's response to the client. A waitress response has no body, has a
        `Content-Length`, or ends when the pool connection closes."""
        request, pool_connection = self._running_request, self._pool_connection
        assert request is not None
        assert pool_connection is not None
        if not data or self._transport.is_closing():
            self._finish_request()
            self._transport.close()
            return
        if self._remaining_bytes is None:
            self._response_head += data
            head, separator, body = self._response_head.partition(b"\r\n\r\n")
            length, is_head = _CONTENT_LENGTH.search(head), request.http.method == "HEAD"
            size = 0 if is_head or _STATUS_WITHOUT_BODY.match(head) else int(length[1]) if length else inf
            if not separator or (0 < size < inf and not body):  # send the head and a small body in one packet
                return
            self._worker_closes = _CONNECTION_CLOSE in head
            request.closes_connection |= self._disconnected.is_set() or (
                self._has_eof and b"\r\n\r\n" not in self._receive_buffer
            )
            if request.closes_connection and not self._worker_closes:
                head = head.replace(b"\r\nConnection: Keep-Alive", b"") + _CONNECTION_CLOSE
            data, self._remaining_bytes = head + separator + (b"" if is_head else body), len(head + separator) + size
        self._remaining_bytes -= len(data)
        self._transport.write(data)
        if self._remaining_bytes > 0:
            if self._is_write_paused:
                pool_connection.pause()
            return
        if not self._worker_closes:
            self._pool_connection = None
            pool_connection.release()
        self._finish_request()
        if request.closes_connection or self._worker_closes or self._disconnected.is_set():
            self._transport.close()
        elif self._receive_buffer or self._has_eof:
            self._process_input()

    def pause_writing(self) -> None:
        self._is_write_paused = True

    def resume_writing(self) -> None:
        self._is_write_paused, self._state_since_s = False, monotonic()
        if self._pool_connection is not None:
            self._pool_connection.resume()
        self._process_input()
