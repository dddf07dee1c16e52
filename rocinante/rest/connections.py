"""The connections of the HTTP server: waitress, with JSON for its own errors, and with limits that its settings do not
have.

This module adds to waitress: a limit on the body that depends on the path and is checked before the body is read, with
an answer that reaches the client; a limit on the time that a request takes to arrive, and on the time that a reader
takes nothing (waitress counts any byte as life); and answers about the node's health, whatever else waits. Requests for
health have threads of their own. When the number of connections has reached its limit, a new one takes the place of the
one that was silent for longest. If none is silent, or the process has few descriptors left, the new one gets one of a
few places for health only.

Clients of etcd's API that watch, wait for a lock or renew a lease have a thread each for as long as that takes, and a
limit of their own for connections. So they cannot take the threads from other requests, nor the other way round.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from waitress.channel import HTTPChannel
from waitress.parser import HTTPRequestParser
from waitress.server import TcpWSGIServer
from waitress.task import ErrorTask, ThreadedTaskDispatcher, WSGITask
from waitress.utilities import Error, RequestEntityTooLarge

from rocinante import limits
from rocinante.errors import Internal, InvalidArgument, ResourceExhausted, RocinanteError, Unavailable
from rocinante.rest import bounds
from rocinante.rest.front import TlsAddress
from rocinante.rest.gateway import PREFIX, CallKind, error_answer, line, method_at, status_line
from rocinante.rest.login import NAMES
from rocinante.rest.security import error_body, fixed_headers
from rocinante.wire.listen import DESCRIPTORS, Accepted

logger = logging.getLogger(__name__)

URGENT_PATHS: Final = frozenset(
    {"/livez", "/readyz", "/metrics", "/v1/status", "/v1/leader", "/v1/role", "/v1/peers", "/v1/links", "/v1/agents"}
)
URGENT_THREADS: Final = 2
SPARE_CONNECTIONS_MAX: Final = 64
"""Connections for health only, in addition to the others. If all of them are taken, too, the oldest makes room."""
CROWDED_CONNECTIONS_MAX: Final = 8
"""The same while descriptors are short, because other nodes need some of the last ones."""
SILENCE_S: Final = 1.0
"""A connection makes room for a new one only after this time of silence, because its request may be on its way."""


class TooManyConnections(Error):  # type: ignore[misc]
    code = 429
    reason = "Too Many Requests"


def _kind_of(request: Any) -> CallKind:
    method = method_at(request.path)
    return method.kind if method else CallKind.CALL


def waits(request: Any) -> bool:
    """Whether a request of etcd's API has a thread of its own: a watch, a lock, a lease that is renewed."""
    return not request.error and _kind_of(request) is not CallKind.CALL


def is_urgent(request: Any) -> bool:
    """Whether a request is for health or status, or is refused anyway. Such requests take little time and wait for
    nothing."""
    return bool(request.error or request.path in URGENT_PATHS or request.command == "OPTIONS")


def body_limit_bytes(method: str, path: str) -> int:
    """The largest body that the request may have."""
    if method == "POST" and path == "/v1/flows":
        return bounds.REST_BODY_BYTES_MAX
    if path.startswith("/v1/kv/"):
        return limits.VALUE_BYTES_MAX
    if path.startswith(PREFIX):
        return bounds.REST_GATEWAY_BODY_BYTES_MAX
    return bounds.REST_JSON_BYTES_MAX


class _Parser(HTTPRequestParser):  # type: ignore[misc]
    """Refuses a body by its announced or received length, so that nobody can make the node read what it will not
    take.
    """

    error: Any
    path = ""
    """The path; empty if the data is no request at all."""

    def received(self, data: bytes) -> int:
        consumed: int = super().received(data)
        if self.headers_finished and not self.empty and (self.error is None or self.error.code == 413):
            most = body_limit_bytes(self.command, self.path)
            if max(self.content_length, self.body_bytes_received) > most:
                self.error = RequestEntityTooLarge(f"body: is larger than {most} bytes")
                self.expect_continue = False
                self.completed = True
        return consumed


class _SpareParser(_Parser):
    """Takes one request, which must be for health or renew a lease: a client that cannot renew its lease loses its
    lock."""

    def received(self, data: bytes) -> int:
        consumed = super().received(data)
        if self.headers_finished and not self.empty:
            self.headers["CONNECTION"] = "close"
            if not is_urgent(self) and _kind_of(self) is not CallKind.RENEWAL:
                self.error = TooManyConnections("this node has too many connections; use another one, or try again")
                self.expect_continue = False
                self.completed = True
        return consumed


_STATUS: Final = {
    413: "413 Content Too Large",
    429: "429 Too Many Requests",
    431: "431 Request Header Fields Too Large",
    500: "500 Internal Server Error",
    501: "501 Not Implemented",
}


class _ErrorTask(ErrorTask):  # type: ignore[misc]
    """Answers requests that waitress refuses itself (malformed, too large), in the form of every other error."""

    def execute(self) -> None:
        error, is_etcd = self.request.error, self.request.path.startswith(PREFIX)
        refusal: RocinanteError = InvalidArgument("request", f"{error.reason}: {error.body}")
        if error.code == 413:
            refusal = InvalidArgument("", "etcdserver: request is too large" if is_etcd else error.body)
        elif error.code == 429:
            refusal = Unavailable(error.body) if is_etcd else ResourceExhausted(error.body)
        elif error.code == 500:
            refusal = Internal("unexpected error, see the node's log")
        if is_etcd:
            self.status, body = status_line(refusal), line(error_answer(refusal))
        else:
            self.status, body = _STATUS.get(error.code, "400 Bad Request"), error_body(refusal.code, refusal.message)
            if error.code == 429:
                self.response_headers.append(("Retry-After", "1"))
        self.response_headers.extend([("Content-Type", "application/json"), *fixed_headers().items()])
        self.set_close_on_finish()
        self.content_length = len(body)
        self.write(body)


class _Task(WSGITask):  # type: ignore[misc]
    def get_environment(self) -> dict[str, Any]:
        environ: dict[str, Any] = super().get_environment()
        if isinstance(client := self.channel.addr, TlsAddress):
            environ["wsgi.url_scheme"] = "https"
            environ[NAMES] = client.names
        return environ

    @property
    def has_body(self) -> bool:
        """An answer to HEAD without a length ends with its header: waitress would send the end of a chunked body."""
        return bool(super().has_body and (self.request.command != "HEAD" or self.content_length is not None))


class _Channel(HTTPChannel):  # type: ignore[misc]
    parser_class = _Parser
    task_class = _Task
    error_task_class = _ErrorTask
    partial_since: float | None = None
    """The time at which the first byte of an incomplete request came."""
    lingers_until: float | None = None
    """Set after a refusal was sent: until then, the client's data is read and dropped. To close at once would reset the
    connection under a client that is still sending, and it would never see the refusal (RFC 9112, 9.6)."""
    close_when_flushed: bool
    _is_refused = False

    def __init__(self, server: Any, connection: socket.socket, *arguments: Any, **options: Any) -> None:
        self.is_spare = server.is_full(connection)
        if self.is_spare:
            self.parser_class = _SpareParser
        super().__init__(server, connection, *arguments, **options)

    @property
    def waits(self) -> bool:
        """Whether the client watches, or waits for a lock."""
        return any(waits(request) for request in self.requests[:1])

    @property
    def is_silent(self) -> bool:
        """Whether no request is in progress: each was answered, and the client has read its answer."""
        return not (self.request or self.requests or self.total_outbufs_len)

    def handle_write(self) -> None:
        lingers = self._is_refused and self.close_when_flushed
        if lingers:
            self.close_when_flushed = False
        super().handle_write()
        if lingers and not self.will_close and self.socket is not None:  # else the client has left
            if self.total_outbufs_len:
                self.close_when_flushed = True
            else:
                self._linger()

    def is_overdue(self, now: float) -> bool:
        """Whether the client takes too long to send its request, or to stop sending after a refusal."""
        is_slow = self.partial_since is not None and now - self.partial_since > bounds.REST_REQUEST_TIMEOUT_S
        return is_slow or (self.lingers_until is not None and now > self.lingers_until)

    def _linger(self) -> None:
        self.lingers_until = time.time() + bounds.REST_LINGER_S
        try:
            self.socket.shutdown(socket.SHUT_WR)
        except OSError:
            self.handle_close()

    def received(self, data: bytes) -> bool:
        if self.lingers_until is not None:
            return False
        result: bool = super().received(data)
        self._is_refused = self._is_refused or any(request.error for request in self.requests)
        if self.request is None:
            self.partial_since = None
        elif self.partial_since is None:
            self.partial_since = time.time()
        return result


class Server(TcpWSGIServer):  # type: ignore[misc]
    channel_class = _Channel

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._arrived: deque[Accepted] = deque()
        self._trigger_lock = threading.Lock()
        self._is_trigger_open = True
        super().__init__(*arguments, **options)
        os.set_blocking(self.trigger.trigger, False)

    def pull_trigger(self) -> None:
        """Wake the loop. This never waits for the loop, because a worker calls it with a lock that the loop needs.
        After `close_trigger` it does nothing, because the file descriptor may belong to something else by then."""
        with self._trigger_lock, suppress(BlockingIOError):  # a full pipe wakes the loop, too
            if self._is_trigger_open:
                super().pull_trigger()

    def close_trigger(self) -> None:
        with self._trigger_lock:
            self._is_trigger_open = False
            self.trigger.close()
        while self._arrived:
            self._arrived.popleft()[0].close()

    def readable(self) -> bool:
        """False: connections come by `take`. Waitress also closes overdue connections in this method."""
        super().readable()
        return False

    def take(self, connection: socket.socket, client: tuple[Any, ...]) -> None:
        """Serve a connection that was accepted elsewhere. Another thread may call this."""
        with self._trigger_lock:
            if not self._is_trigger_open:
                connection.close()
                return
            self._arrived.append((connection, client))
        self.pull_trigger()

    def accept_arrived(self) -> None:
        """Make a channel of each connection that `take` has got. The loop's thread calls this."""
        while self._arrived:
            self.handle_accept()

    def accept(self) -> Accepted:
        accepted = self._arrived.popleft()
        if self.is_full(accepted[0]):
            self._make_room(is_crowded=DESCRIPTORS.is_crowded(accepted[0].fileno()))
        return accepted

    def set_socket_options(self, connection: socket.socket) -> None:
        if connection.family != socket.AF_UNIX:
            super().set_socket_options(connection)

    def is_full(self, connection: socket.socket) -> bool:
        """Whether a new connection is one too many: because descriptors are short, or the number of connections has
        reached its limit. Connections that wait do not count there, up to a limit of their own."""
        if DESCRIPTORS.is_crowded(connection.fileno()):
            return True
        most = bounds.REST_CONNECTIONS_MAX
        if len(self.active_channels) < most:
            return False
        waiting = sum(channel.waits for channel in self.active_channels.values())
        return bool(len(self.active_channels) - min(waiting, bounds.REST_WAITING_CONNECTIONS_MAX) >= most)

    def _make_room(self, *, is_crowded: bool) -> None:
        """Close a silent connection, or one of those for health only, in favour of a new one. `is_crowded`: the new one
        has a reserved descriptor, so nobody else's connection has to end for it."""
        now, channels = time.time(), list(self.active_channels.values())
        silent = [channel for channel in channels if channel.is_silent and now - channel.last_activity > SILENCE_S]
        spare = [channel for channel in channels if channel.is_spare]
        if silent and not is_crowded:
            min(silent, key=lambda channel: channel.last_activity).handle_close()
        elif len(spare) >= (CROWDED_CONNECTIONS_MAX if is_crowded else SPARE_CONNECTIONS_MAX):
            min(spare, key=lambda channel: channel.creation_time).handle_close()

    def maintenance(self, now: float) -> None:
        super().maintenance(now)
        for channel in list(self.active_channels.values()):
            if channel.is_overdue(now):
                channel.will_close = True
            elif channel.total_outbufs_len and now - channel.last_activity > bounds.REST_STALL_TIMEOUT_S:
                channel.handle_close()  # wakes the thread that waits to write; it gets ClientDisconnected

    def is_quiet(self) -> bool:
        return not any(channel.requests or channel.total_outbufs_len for channel in self.active_channels.values())


class _Pool(ThreadedTaskDispatcher):  # type: ignore[misc]
    """A pool of threads with the names `rest-<n>`, `first` being the first number."""

    def __init__(self, threads: int, first: int) -> None:
        super().__init__()
        self._first = first
        self.set_thread_count(threads)

    def add_task(self, task: Any) -> None:
        with self.lock:
            self.queue.append(task)
            self.queue_cv.notify()

    def start_new_thread(self, target: Callable[[int], None], thread_no: int) -> None:
        threading.Thread(target=target, name=f"rest-{self._first + thread_no}", args=(thread_no,), daemon=True).start()


class Dispatcher(_Pool):
    """A pool of threads for all requests, a small one for the urgent ones, and a thread for each that waits."""

    def __init__(self, threads: int) -> None:
        super().__init__(threads, 0)
        self._urgent = _Pool(URGENT_THREADS, threads)

    def add_task(self, task: Any) -> None:
        request = task.requests[0] if task.requests else None
        if request is not None and is_urgent(request):
            self._urgent.add_task(task)
            return
        if request is not None and waits(request):
            try:
                threading.Thread(target=task.service, name="rest-waiting", daemon=True).start()
                return
            except RuntimeError:
                logger.warning("the system gives no more threads: a watch takes one from the other requests")
        super().add_task(task)

    def shutdown(self, cancel_pending: bool = True, timeout: float = 5) -> bool:
        self._urgent.shutdown(cancel_pending, timeout)
        return bool(super().shutdown(cancel_pending, timeout))
