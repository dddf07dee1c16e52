"""Client connections of the REST server, handled on the listener's event loop. Each connection reads a complete
request, sends it to a worker, and relays the response, so a slow or idle client does not occupy a thread.

At the connection limit, a new connection evicts the one that has been idle longest. If none is idle, or file
descriptors are scarce, the new connection is a spare: it serves a single health check or lease renewal. Streams and
lock requests have a separate limit (see `workers.py`)."""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Sequence
from math import inf
from time import monotonic
from typing import Final, cast

from rocinante.net.http1 import CONTINUE, Refused
from rocinante.net.listen import DESCRIPTORS
from rocinante.net.tls import names_in
from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.context import GONE
from rocinante.server.api.rest.login import NAMES
from rocinante.server.api.rest.requests import Lane, Request, read_head, refusal
from rocinante.server.api.rest.workers import Line, Workers

_TOO_MANY: Final = "this node has too many connections; retry or use another node"
_LENGTH: Final = re.compile(rb"\r\nContent-Length: (\d+)")
_CLOSE: Final = b"\r\nConnection: close"
_RETRY_S: Final = 0.01


class Connection(asyncio.Protocol):
    """One client connection: reads HTTP requests, dispatches them to workers and relays the responses."""
    def __init__(self, workers: Workers, others: set[Connection], address: str, names: Sequence[str] | None) -> None:
        """Initializes the connection. `all_connections` is the set of open connections. `cert_names` holds the names in
        the client certificate if TLS was terminated elsewhere."""
        self._workers, self._others = workers, others
        self._gone = threading.Event()
        scheme = "http" if names is None else "https"
        self._client = {"REMOTE_ADDR": address, "wsgi.url_scheme": scheme, NAMES: tuple(names or ()), GONE: self._gone}
        self._transport: asyncio.Transport
        self._came = b""
        self._arriving: Request | None = None
        self._running: Request | None = None
        self._line: Line | None = None
        self._head = b""
        self._left: float | None = None
        """Response bytes still expected from the worker, or None until the response head is complete."""
        self._since_s = monotonic()
        """When the current state began, or when the client last read data."""
        self._unsent = 0
        self._is_spare = self._is_refused = self._is_full = self._line_ends = False
        self._has_eof = False
        """Whether the client has closed the connection or only its sending side. The two cases are
        indistinguishable."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if transport.get_extra_info("sslcontext"):
            self._client |= {"wsgi.url_scheme": "https", NAMES: names_in(transport.get_extra_info("peercert"))}
        is_crowded = DESCRIPTORS.is_crowded(transport.get_extra_info("socket").fileno())
        if is_crowded or self._are_too_many():
            self._make_room(is_crowded=is_crowded)
            self._is_spare = is_crowded or self._are_too_many()
        self._others.add(self)

    def _are_too_many(self) -> bool:
        if (over := len(self._others) - bounds.REST_CONNECTIONS_MAX) < 0:
            return False
        running = (each._running for each in self._others if each._running)
        waiting = sum(request.lane in (Lane.WAITING, Lane.RENEWAL) for request in running)
        return over >= min(waiting, bounds.REST_WAITING_CONNECTIONS_MAX)

    def _make_room(self, *, is_crowded: bool) -> None:
        """Closes an idle or spare connection to admit this one. If `is_low_on_fds` is set, this connection uses a
        reserved file descriptor, so no regular connection is closed for it."""
        before_s = monotonic() - bounds.REST_SILENCE_S
        silent = [each for each in self._others if each._since_s < before_s and not (each.is_busy or each._is_begun)]
        spare = [each for each in self._others if each._is_spare]
        if silent and not is_crowded:
            min(silent, key=lambda each: each._since_s).close()
        elif len(spare) >= (bounds.REST_CROWDED_CONNECTIONS_MAX if is_crowded else bounds.REST_SPARE_CONNECTIONS_MAX):
            min(spare, key=lambda each: each._since_s).close()

    @property
    def is_busy(self) -> bool:
        """Whether a request is running or its response has not been fully sent."""
        return bool(self._running or self._transport.get_write_buffer_size())

    @property
    def _is_begun(self) -> bool:
        return bool(self._came or self._arriving)

    def check_time(self, now_s: float) -> None:
        """Closes the connection if the client has exceeded the timeout for the current state."""
        unsent, before = self._transport.get_write_buffer_size(), self._unsent
        self._unsent = unsent
        if unsent < before or (unsent and not before):
            self._since_s = now_s
        if unsent:
            most_s: float = bounds.REST_STALL_TIMEOUT_S
        elif self._running:
            most_s = inf
            if self._has_eof and now_s - self._since_s > bounds.REST_SILENCE_S and self._line and self._line.withdraw():
                self._refuse(Refused(429, "no worker thread is free on this node; try again later"))
        elif self._is_refused:
            most_s = bounds.REST_LINGER_S
        else:
            most_s = bounds.REST_REQUEST_TIMEOUT_S if self._is_begun else bounds.REST_IDLE_TIMEOUT_S
        if now_s - self._since_s > most_s:
            self.close()

    def close(self) -> None:
        self._others.discard(self)
        self._transport.close()  # shuts down TLS cleanly
        self._transport.abort()

    def eof_received(self) -> bool:
        """Handles a half-close by still serving the requests that were received in full (RFC 9112, 9.6), which TLS
        transports do not support. Because the client may have exited, a stream or lock request is ended, and
        `check_timeouts` rejects a request that remains queued."""
        self._has_eof = True
        if self._running and self._running.lane is Lane.WAITING:
            self._gone.set()
        return bool(self._running or self._is_full) and self._transport.can_write_eof()

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002  # required by asyncio.Protocol
        self._others.discard(self)
        self._gone.set()
        if self._line is None or self._line.withdraw():
            self._end()
        else:
            self._line.resume()  # the pool connection stays busy until its worker thread finishes

    # --- requests

    def data_received(self, data: bytes) -> None:
        if self._is_refused:
            return
        if not (self._is_begun or self._running):
            self._since_s = monotonic()
        self._came += data
        self._read()

    def _read(self) -> None:
        """Processes the next buffered request once the client has read the previous response."""
        if not (self._running or self._is_full or self._is_refused or self._transport.is_closing()):
            self._read_request()
        if self._has_eof:
            if not (self._running or self._is_full):
                self._transport.close()
        elif (self._running or self._is_full) and len(self._came) > bounds.REST_RECEIVE_BYTES:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def _read_request(self) -> None:
        try:
            if self._arriving is None:
                self._arriving, self._came = read_head(self._came)
            if (request := self._arriving) is None:
                return
            if self._is_spare and request.lane not in (Lane.URGENT, Lane.RENEWAL):
                self._refuse(Refused(429, _TOO_MANY))
                return
            request.is_last |= self._is_spare
            self._came, is_complete = request.take(self._came, self._workers.bodies)
        except Refused as refused:
            self._refuse(refused)
        else:
            if is_complete:
                self._arriving, self._running, self._since_s = None, request, monotonic()
                self._start(request)
            elif request.must_continue:
                request.must_continue = False
                self._transport.write(CONTINUE)

    def _start(self, request: Request) -> None:
        """Sends the request to a worker. If file descriptors are scarce, waits briefly for an idle pool connection."""
        if self._transport.is_closing():
            return
        try:
            self._line = self._workers.line(request.lane)
        except Refused as refused:
            self._refuse(refused)
            return
        except OSError:
            if monotonic() - self._since_s < bounds.REST_SLOT_WAIT_S:
                asyncio.get_running_loop().call_later(_RETRY_S, self._start, request)
            else:
                self._refuse(Refused(429, _TOO_MANY))
            return
        if self._has_eof and request.lane is Lane.WAITING:
            self._gone.set()
        body, request.body = request.body, None  # the worker closes the body
        added = self._client | {"wsgi.input": body.data} if body else self._client
        self._line.send(request.head, request.lane, added, self._relay)

    def _refuse(self, refused: Refused) -> None:
        """Sends an error response, then discards client data for a while. Closing immediately would reset the
        connection while the client is still sending, and the client would never see the error (RFC 9112, 9.6)."""
        self._transport.write(refusal(refused, self._running or self._arriving))
        self._end()
        self._is_refused, self._came = True, b""
        if self._has_eof:
            self._transport.close()
            return
        self._transport.resume_reading()
        if self._transport.can_write_eof() and not self._transport.is_closing():
            self._transport.write_eof()

    def _end(self) -> None:
        """Releases the body and the pool connection of the current request."""
        if (request := self._running or self._arriving) and request.body:
            request.body.data.close()
        if self._line is not None:
            self._line.close()
        self._arriving = self._running = self._line = self._left = None
        self._head, self._since_s = b"", monotonic()

    # --- responses

    def _relay(self, data: bytes) -> None:
        """Forwards a chunk of the worker's response to the client. A waitress response either has a `Content-Length` or
        ends when the pool connection closes."""
        request, line = self._running, self._line
        assert request is not None
        assert line is not None
        if not data or self._transport.is_closing():
            self._end()
            self._transport.close()
            return
        if self._left is None:
            self._head += data
            head, end, body = self._head.partition(b"\r\n\r\n")
            length, is_head = _LENGTH.search(head), request.http.method == "HEAD"
            size = 0 if is_head else int(length[1]) if length else inf
            if not end or (0 < size < inf and not body):  # send the head and a small body in one packet
                return
            self._line_ends = _CLOSE in head
            request.is_last |= self._gone.is_set() or (self._has_eof and b"\r\n\r\n" not in self._came)
            if request.is_last and not self._line_ends:
                head = head.replace(b"\r\nConnection: Keep-Alive", b"") + _CLOSE
            data, self._left = head + end + (b"" if is_head else body), len(head + end) + size
        self._left -= len(data)
        self._transport.write(data)
        if self._left > 0:
            if self._is_full:
                line.pause()
            return
        if not self._line_ends:
            self._line = None
            line.release()
        self._end()
        if request.is_last or self._line_ends or self._gone.is_set():
            self._transport.close()
        elif self._came or self._has_eof:
            self._read()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full, self._since_s = False, monotonic()
        if self._line is not None:
            self._line.resume()
        self._read()
