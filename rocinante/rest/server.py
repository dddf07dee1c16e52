"""REST and the page of one node: an HTTP server that starts, and stops once what is in flight has finished."""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from waitress import wasyncore
from waitress.adjustments import Adjustments

from rocinante import limits
from rocinante.access.keyring import AccessKeyring
from rocinante.ports import MethodsPort, NodePort
from rocinante.rest import bounds
from rocinante.rest.app import RestApp
from rocinante.rest.connections import SPARE_CONNECTIONS_MAX, Dispatcher, Server
from rocinante.rest.context import RestContext
from rocinante.rest.front import Front, TlsAddress
from rocinante.rest.security import OwnNames
from rocinante.rest.static import find_loginroot, find_wwwroot
from rocinante.security.tls import Tls
from rocinante.wire.listen import bound_socket

logger = logging.getLogger(__name__)
CLEANUP_INTERVAL_S: Final = 5
LOOP_INTERVAL_S: Final = 1.0
DRAIN_INTERVAL_S: Final = 0.02


def consensus_slots(threads: int) -> int:
    """How many of the threads may wait for consensus: a quarter of them may not, at most REST_THREADS_RESERVED."""
    return threads - min(bounds.REST_THREADS_RESERVED, threads // 4)


def _bind(host: str, port: int) -> socket.socket:
    try:
        return bound_socket(host, port)
    except OSError as error:
        raise OSError(error.errno, f"REST {error.strerror}") from None


class RestServer:
    """REST and the web page of one node.

    `host` is an IP address, or several of them, `port` 0 takes any free port (see `port`). `wwwroot` is tried first for
    the files of the page. `threads` requests are at work at a time (event streams come on top). `allowed_hosts` are
    names (not addresses) that the node may be called by in `Host`, beside those of the host and its own.
    `metrics_sources` give more numbers for `/metrics`, in the form of `NodePort.metrics`. `keyring`: callers' rights;
    None: all. With `tls` it is https."""

    def __init__(
        self,
        node: NodePort,
        *,
        host: str | Sequence[str],
        port: int,
        wwwroot: Path | str | None = None,
        threads: int = limits.REST_THREADS,
        allowed_hosts: Iterable[str] = (),
        metrics_sources: Sequence[Callable[[], Mapping[str, float]]] = (),
        keyring: AccessKeyring | None = None,
        tls: Tls | None = None,
    ) -> None:
        if threads < 1:
            raise ValueError("threads: must be at least 1")
        self._hosts = (host,) if isinstance(host, str) else tuple(host)
        self._port, self._threads = port, threads
        self._names = OwnNames(allowed_hosts, lambda: (node.status().name, node.status().address))
        root = find_wwwroot(Path(wwwroot) if wwwroot else None)
        self._context = RestContext(
            node,
            consensus_slots=consensus_slots(threads),
            allowed_hosts=self._names,
            wwwroot=root,
            loginroot=find_loginroot(root),
            metrics_sources=metrics_sources,
            keyring=keyring or AccessKeyring(),
        )
        self._tls = tls
        self._front: Front
        self._draining = threading.Event()
        self._server: Any = None
        self._sockets: dict[int, Any] = {}
        """Those of waitress's loop."""
        self._loop_thread: threading.Thread | None = None

    def serve_methods(self, methods: MethodsPort) -> None:
        """Give etcd's gateway the methods of gRPC, which has started."""
        self._context.methods = methods

    def take(self, connection: socket.socket, client: tuple[Any, ...], names: Sequence[str] | None) -> None:
        """Serve a connection that came to another port. `names`: those in the client's certificate; None: it came
        without TLS. Any thread may call this."""
        if self._server is None:
            connection.close()
            return
        address: tuple[Any, ...] = client
        if names is not None:
            address = TlsAddress(client)
            address.names = tuple(names)
        self._server.take(connection, address)

    def allow_hosts(self, names: Iterable[str]) -> None:
        """Replace the allowed names, from the next request on."""
        self._names.configure(names)

    def end_streams(self) -> None:
        self._context.end_streams()

    @property
    def port(self) -> int:
        """The port that is listened on, once started."""
        return self._port

    def start(self, made: Sequence[socket.socket] = ()) -> None:
        """Listen and answer. `made`: a listening socket for each address, if the caller has bound them already. Raises
        OSError with a message of one line if the port is taken or not allowed."""
        sock, *others = made or self._bind_all()
        dispatcher = Dispatcher(self._threads + bounds.REST_EVENT_STREAMS_MAX)
        self._context.queue_depth = lambda: len(dispatcher.queue)
        sockets = self._sockets
        self._server = Server(
            RestApp(self._context).wsgi,
            sockets,
            True,
            sock,
            dispatcher=dispatcher,
            adj=_adjustments(sock, self._threads),
            bind_socket=False,
            sockinfo=(sock.family, sock.type, sock.proto, sock.getsockname()),
        )
        self._front = Front(self._tls, self._server.take)
        self._front.start()
        for each in (sock.dup(), *others):
            self._front.listen(each)
        self._loop_thread = threading.Thread(target=self._loop, args=(sockets,), name="rest", daemon=True)
        self._loop_thread.start()

    def listen_also(self, host: str) -> None:
        """Serve one more address, with the same port, after `start`. Raises OSError."""
        self._front.listen(_bind(host, self._port))

    def _bind_all(self) -> list[socket.socket]:
        """The port on each address. Raises OSError."""
        made: list[socket.socket] = []
        try:
            for host in self._hosts:
                made.append(_bind(host, self._port))
                self._port = made[0].getsockname()[1]
        except OSError:
            for each in made:
                each.close()
            raise
        return made

    def stop(self, grace_s: float = bounds.REST_STOP_TIMEOUT_S) -> None:
        """Take no new connections, end the event streams, give requests up to `grace_s` seconds to finish, then close.
        May be called twice."""
        thread = self._loop_thread
        if thread is None:
            return
        self._stop_deadline = time.monotonic() + grace_s
        self._context.close()
        self._front.close()
        self._draining.set()
        self._server.pull_trigger()
        thread.join()
        self._front.stop()
        self._loop_thread = None

    def _loop(self, sockets: dict[int, Any]) -> None:
        server, listening = self._server, True
        try:
            while True:
                draining = self._draining.is_set()
                wasyncore.loop(
                    timeout=DRAIN_INTERVAL_S if draining else LOOP_INTERVAL_S, use_poll=True, map=sockets, count=1
                )
                server.accept_arrived()
                if draining and listening:
                    listening = False
                    server.del_channel(sockets)
                    server.socket.close()
                if draining and (server.is_quiet() or time.monotonic() > self._stop_deadline):
                    return
        except Exception:
            logger.critical("the REST server's loop failed; REST is off", exc_info=True)
        finally:
            server.task_dispatcher.shutdown(timeout=1)
            server.close_trigger()
            wasyncore.close_all(sockets, ignore_all=True)


def _adjustments(sock: socket.socket, threads: int) -> Any:
    return Adjustments(
        sockets=[sock],
        threads=threads,
        ident="rocinante",
        backlog=bounds.REST_BACKLOG,
        recv_bytes=bounds.REST_RECEIVE_BYTES,
        inbuf_overflow=bounds.REST_BODY_MEMORY_BYTES_MAX,
        outbuf_overflow=bounds.REST_SEND_BUFFER_BYTES_MAX,
        outbuf_high_watermark=bounds.REST_SEND_BUFFER_BYTES_MAX,
        # Never reached: `Server` closes some before. The socket that listens and the trigger count, too.
        connection_limit=bounds.REST_CONNECTIONS_MAX + bounds.REST_WAITING_CONNECTIONS_MAX + SPARE_CONNECTIONS_MAX + 3,
        cleanup_interval=CLEANUP_INTERVAL_S,
        channel_timeout=bounds.REST_IDLE_TIMEOUT_S,
        channel_request_lookahead=1,  # an event stream then notices at once that its reader has gone
        max_request_header_size=bounds.REST_HEADER_BYTES_MAX,
        max_request_body_size=bounds.REST_BODY_BYTES_MAX + 1,  # waitress refuses at this size, not beyond it
        expose_tracebacks=False,
        asyncore_use_poll=True,  # select() cannot take file descriptors above 1023
        clear_untrusted_proxy_headers=True,
        log_socket_errors=False,
    )
