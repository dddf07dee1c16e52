"""The HTTP server for a node's REST API and web UI, with startup and graceful shutdown."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rocinante import limits
from rocinante.net.listen import bound_socket
from rocinante.net.tls import Tls
from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.app import RestApp
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.listener import Front
from rocinante.server.api.rest.security import OwnNames
from rocinante.server.api.rest.static import find_loginroot, find_wwwroot
from rocinante.server.api.rest.workers import Pool, Workers
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.interfaces import MethodsPort, NodePort


def consensus_slots(threads: int) -> int:
    """Returns how many of the worker threads may wait for consensus. A quarter of them, up to `REST_THREADS_RESERVED`,
    are held back."""
    return threads - min(bounds.REST_THREADS_RESERVED, threads // 4)


def _bind(host: str, port: int) -> socket.socket:
    try:
        return bound_socket(host, port)
    except OSError as error:
        raise OSError(error.errno, f"REST {error.strerror}") from None


class RestServer:
    """The HTTP server for the REST API and the web UI of one node.

    - `host`: one or more IP addresses.
    - `port`: 0 selects a free port, which the `port` property then returns.
    - `wwwroot`: the first directory searched for the web UI's files.
    - `threads`: the number of concurrent requests, not counting event streams.
    - `allowed_hosts`: names (not addresses) accepted in the `Host` header, in addition to those of the host and the
      node.
    - `metrics_sources`: additional values for `/metrics`, in the format of `NodePort.metrics`.
    - `policy_store`: the callers' permissions. None allows everything.
    - `tls`: enables HTTPS.
    """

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
        self._front: Front | None = None
        self._general: Pool | None = None

    def serve_methods(self, methods: MethodsPort) -> None:
        """Passes the gRPC methods to etcd's JSON gateway once the gRPC server has started."""
        self._context.methods = methods

    def take(self, connection: socket.socket, client: tuple[Any, ...], names: Sequence[str] | None) -> None:
        """Serves a connection that was accepted on another port. `cert_names` holds the names in the client
        certificate, or is None if the connection did not use TLS. Thread-safe."""
        if (front := self._front) is None:
            connection.close()
        else:
            front.take(connection, client, names)

    def allow_hosts(self, names: Iterable[str]) -> None:
        """Replaces the allowed host names, effective from the next request."""
        self._names.configure(names)

    def end_streams(self) -> None:
        self._context.end_streams()

    @property
    def port(self) -> int:
        """The port that the server listens on, once started."""
        return self._port

    def start(self, made: Sequence[socket.socket] = ()) -> None:
        """Starts listening and serving requests. `bound_sockets` holds a listening socket for each address if the
        caller has already bound them. Raises OSError with a one-line message if the port is in use or not permitted."""
        sockets = made or self._bind_all()
        count_refusal = self._context.statistics.refused.labels("streams").inc
        workers = Workers(RestApp(self._context).wsgi, self._threads, count_refusal)
        self._context.queue_depth = lambda: len(workers.general.queued)
        self._front = Front(self._tls, workers)
        self._general = workers.general
        self._front.start()
        for each in sockets:
            self._front.listen(each)

    def loop_checks(self) -> int:
        """Returns a counter that the event loop increments about once per second."""
        return 0 if (front := self._front) is None else front.checks

    def requests_finished(self) -> int:
        """Returns the number of requests that the general worker pool has completed."""
        return 0 if self._general is None else self._general.finished

    def is_saturated(self) -> bool:
        """Returns whether requests for the general pool have to wait for a worker thread."""
        return self._general is not None and self._general.is_saturated

    def listen_also(self, host: str) -> None:
        """Starts listening on an additional address, on the same port. Must be called after `start`. Raises OSError."""
        if self._front is not None:
            self._front.listen(_bind(host, self._port))

    def _bind_all(self) -> list[socket.socket]:
        """Binds the port on every configured address and returns the sockets. Raises OSError."""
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
        """Stops accepting connections, closes the event streams, gives running requests up to `grace_s` seconds to
        finish, and shuts down. Safe to call twice."""
        front, self._front = self._front, None
        if front is not None:
            self._context.close()
            front.stop(grace_s)
