"""The HTTP server for a node's REST API and web UI, with startup and graceful shutdown."""

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rocinante import limits
from rocinante.net.listen import create_listening_socket
from rocinante.net.tls_manager import TlsManager
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.app import RestApp
from rocinante.server.api.rest.context import RestServerState
from rocinante.server.api.rest.listener import RestListener
from rocinante.server.api.rest.security import AllowedHosts
from rocinante.server.api.rest.static import find_login_root, find_wwwroot
from rocinante.server.api.rest.workers import RestWorkers, WaitressPool
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.interfaces import LocalRpcInterface, NodeInterface


def count_consensus_slots(threads: int) -> int:
    """Returns how many of the worker threads may wait for Raft consensus at once. A quarter of them, up to
    `REST_THREADS_RESERVED`, are reserved for other requests."""
    return threads - min(constants.REST_THREADS_RESERVED, threads // 4)


def _bind(host: str, port: int) -> socket.socket:
    try:
        return create_listening_socket(host, port)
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
    - `metrics_sources`: additional values for `/metrics`, in the format of `NodeInterface.metrics`.
    - `policy_store`: the callers' permissions. None allows everything.
    - `tls`: enables HTTPS.
    """

    def __init__(
        self,
        node: NodeInterface,
        *,
        host: str | Sequence[str],
        port: int,
        wwwroot: Path | str | None = None,
        threads: int = limits.REST_THREADS,
        allowed_hosts: Iterable[str] = (),
        metrics_sources: Sequence[Callable[[], Mapping[str, float]]] = (),
        policy_store: PolicyStore | None = None,
        tls: TlsManager | None = None,
    ) -> None:
        if threads < 1:
            raise ValueError("threads: must be at least 1")
        self._hosts = (host,) if isinstance(host, str) else tuple(host)
        self._port, self._threads = port, threads
        self._allowed_hosts = AllowedHosts(allowed_hosts, lambda: (node.status().name, node.status().address))
        root = find_wwwroot(Path(wwwroot) if wwwroot else None)
        self._server_state = RestServerState(
            node,
            consensus_slots=count_consensus_slots(threads),
            allowed_hosts=self._allowed_hosts,
            wwwroot=root,
            login_root=find_login_root(root),
            metrics_sources=metrics_sources,
            policy_store=policy_store or PolicyStore(),
        )
        self._tls = tls
        self._listener: RestListener | None = None
        self._general_pool: WaitressPool | None = None

    def set_grpc_methods(self, methods: LocalRpcInterface) -> None:
        """Passes the gRPC methods to etcd's JSON gateway once the gRPC server has started."""
        self._server_state.grpc_methods = methods

    def adopt_connection(
        self, connection: socket.socket, client: tuple[Any, ...], cert_names: Sequence[str] | None
    ) -> None:
        """Serves a connection that was accepted on another port. `cert_names` holds the names in the client
        certificate, or is None if the connection did not use TLS. Thread-safe."""
        if (listener := self._listener) is None:
            connection.close()
        else:
            listener.adopt_connection(connection, client, cert_names)

    def set_allowed_hosts(self, names: Iterable[str]) -> None:
        """Replaces the allowed host names, effective from the next request."""
        self._allowed_hosts.configure(names)

    @property
    def port(self) -> int:
        """The port that the server listens on, once started."""
        return self._port

    def start(self, bound_sockets: Sequence[socket.socket] = ()) -> None:
        """Starts listening and serving requests. `bound_sockets` holds a listening socket for each address if the
        caller has already bound them. Raises OSError with a one-line message if the port is in use or not permitted."""
        sockets = bound_sockets or self._bind_all()
        count_rejection = self._server_state.metrics.rejected.labels("streams").inc
        workers = RestWorkers(RestApp(self._server_state).wsgi, self._threads, count_rejection)
        self._server_state.queue_depth = lambda: len(workers.general.queued)
        self._listener = RestListener(self._tls, workers)
        self._general_pool = workers.general
        self._listener.start()
        for sock in sockets:
            self._listener.listen(sock)

    def event_loop_tick_count(self) -> int:
        """Returns a counter that the event loop increments about once per second."""
        return 0 if (listener := self._listener) is None else listener.check_count

    def requests_finished(self) -> int:
        """Returns the number of requests that the general worker pool has completed."""
        return 0 if self._general_pool is None else self._general_pool.finished

    def is_saturated(self) -> bool:
        """Returns whether requests for the general pool have to wait for a worker thread."""
        return self._general_pool is not None and self._general_pool.is_saturated

    def add_listen_address(self, host: str) -> None:
        """Starts listening on an additional address, on the same port. Must be called after `start`. Raises OSError."""
        if self._listener is not None:
            self._listener.listen(_bind(host, self._port))

    def _bind_all(self) -> list[socket.socket]:
        """Binds the port on every configured address and returns the sockets. Raises OSError."""
        sockets: list[socket.socket] = []
        try:
            for host in self._hosts:
                sockets.append(_bind(host, self._port))
                self._port = sockets[0].getsockname()[1]
        except OSError:
            for sock in sockets:
                sock.close()
            raise
        return sockets

    def stop(self, grace_s: float = constants.REST_STOP_TIMEOUT_S) -> None:
        """Stops accepting connections, closes the event streams, gives running requests up to `grace_s` seconds to
        finish, and shuts down. Safe to call twice."""
        listener, self._listener = self._listener, None
        if listener is not None:
            self._server_state.close()
            listener.stop(grace_s)
