"""REST and the page of one node: an HTTP server that starts, and stops once what is in flight has finished."""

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
        self._front: Front | None = None
        self._general: Pool | None = None

    def serve_methods(self, methods: MethodsPort) -> None:
        """Give etcd's gateway the methods of gRPC, which has started."""
        self._context.methods = methods

    def take(self, connection: socket.socket, client: tuple[Any, ...], names: Sequence[str] | None) -> None:
        """Serve a connection that came to another port. `names`: those in the client's certificate; None: it came
        without TLS. Any thread may call this."""
        if (front := self._front) is None:
            connection.close()
        else:
            front.take(connection, client, names)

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
        """A counter that the event loop increments about once a second."""
        return 0 if (front := self._front) is None else front.checks

    def requests_finished(self) -> int:
        """The number of general requests that the workers have finished."""
        return 0 if self._general is None else self._general.finished

    def is_saturated(self) -> bool:
        """Whether general requests have to wait for a worker."""
        return self._general is not None and self._general.is_saturated

    def listen_also(self, host: str) -> None:
        """Serve one more address, with the same port, after `start`. Raises OSError."""
        if self._front is not None:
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
        front, self._front = self._front, None
        if front is not None:
            self._context.close()
            front.stop(grace_s)
