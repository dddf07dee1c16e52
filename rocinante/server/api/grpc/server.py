"""The gRPC server, which serves both clients and peers on one event loop in one thread. In a node this is the `driver`
thread, which also runs the Raft core.

Handlers are coroutines that never block. Slow work runs on the node's threads, and its results come back through
`FutureBridge`. `router.py` receives calls from the built-in transport (`net/server.py`) or from grpcio
(`grpcio_transport.py`).

The server starts in the *not serving* state. Until `set_serving(True)`, everything except health and reflection is
rejected with UNAVAILABLE, and open streams are closed. Third-party clients would report such errors to their users, so
a node does not accept their connections before it can serve them (`set_accept_policy`), and drains them to other nodes
before it stops (`drain_clients`). The server owns its thread, and `stop` leaves no thread or open port behind."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, NamedTuple

import uvloop

from rocinante import protocol_texts
from rocinante.net.bounds import CALLS_MAX
from rocinante.net.keepalive import next_look
from rocinante.net.protocol_detect import Door
from rocinante.net.server import Http, Server
from rocinante.net.tls import Tls
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.call import Calls, LeaderView
from rocinante.server.api.grpc.cluster import AdminService, ClusterService
from rocinante.server.api.grpc.etcd.auth import AuthService
from rocinante.server.api.grpc.etcd.kv import KvService
from rocinante.server.api.grpc.etcd.lease import LeaseService
from rocinante.server.api.grpc.etcd.locks import ElectionService, LockService
from rocinante.server.api.grpc.etcd.maintenance import MaintenanceService, MemberService
from rocinante.server.api.grpc.etcd.watch import WatchService
from rocinante.server.api.grpc.flow import FlowService
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.grpc.grpcio_transport import StockServer
from rocinante.server.api.grpc.health_reflection import HealthService, ReflectionService
from rocinante.server.api.grpc.link import LinkService
from rocinante.server.api.grpc.local_transport import LocalMethods
from rocinante.server.api.grpc.metrics import CallMetrics
from rocinante.server.api.grpc.router import OfNodes, Router
from rocinante.server.api.grpc.stick import StickService
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.interfaces import NodePort

_SERVICES: Final = (
    KvService,
    WatchService,
    LeaseService,
    MemberService,
    MaintenanceService,
    AuthService,
    LockService,
    ElectionService,
    FlowService,
    ClusterService,
    AdminService,
    LinkService,
    StickService,
)
SERVICES: Final = tuple(dict.fromkeys(service.contract.full_name for service in _SERVICES))
"""The full names of the client-facing services. The methods that peers call are registered through `peer_handlers`."""


class _Running(NamedTuple):
    """The components of a gRPC server that exist only while it runs. They belong to its event loop."""

    loop: asyncio.AbstractEventLoop
    server: Server | StockServer
    router: Router
    calls: Calls
    health: HealthService
    stop_asked: asyncio.Future[float]

    def change(self, *, serving: bool) -> None:
        if serving:
            self.calls.streams.open()
        else:
            self.calls.streams.cut(f"{protocol_texts.NOT_READY}: {self.router.reason}")
        self.health.set_serving(serving)


class GrpcServer:
    """The node's gRPC server, which runs in a dedicated thread. Any other thread may call `start`, `set_serving`,
    `drain_clients`, `stop` and `metrics`."""

    def __init__(
        self,
        node: NodePort,
        *,
        host: str | Sequence[str],
        port: int,
        of_nodes: OfNodes | None = None,
        keyring: AccessKeyring | None = None,
        concurrent_rpcs_max: int = CALLS_MAX,
        lean: bool = True,
        tls: Tls | None = None,
        door: Door = Door.OPEN,
        thread_name: str = "grpc",
    ) -> None:
        """Configures the server without starting it.

        `host` is one or more IP addresses, and `port` 0 picks a free port. `peer_handlers` are the methods that other
        nodes call. If `use_builtin_transport` is false, the server uses grpcio. `accept_policy` applies to third-party
        clients until `set_accept_policy` changes it."""
        self.host = host
        self.port = port
        self._hosts = (host,) if isinstance(host, str) else tuple(host)
        self._node = node
        self._of_nodes = of_nodes or {}
        self._keyring = keyring or AccessKeyring()
        self._keyring.follow(node.state)
        self._concurrent_rpcs_max = concurrent_rpcs_max
        self._lean = lean
        self._tls = tls
        self._door = door
        self._thread_name = thread_name
        self._http: Http | None = None
        self._metrics = CallMetrics()
        self._thread: threading.Thread | None = None
        self._running: _Running | None = None

    @property
    def running(self) -> _Running:
        """The components of the running server. Raises RuntimeError before `start` and after `stop`."""
        if self._running is None:
            raise RuntimeError("the gRPC server is not running")
        return self._running

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the server's thread. Raises RuntimeError if the server is not running."""
        return self.running.loop

    def start(self) -> None:
        """Binds the addresses and starts serving in a new thread. Raises OSError with a one-line message if an address
        cannot be bound."""
        started: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, args=(started,), name=self._thread_name, daemon=True)
        self._thread.start()
        try:
            started.result(bounds.GRPC_START_TIMEOUT_S)
        except BaseException:
            self._thread.join(bounds.GRPC_START_TIMEOUT_S)
            self._thread = None
            raise

    def listen_also(self, host: str) -> None:
        """Starts listening on an additional address with the same port. Raises OSError."""
        opening = self.running.server.listen_also(host, self.port)
        asyncio.run_coroutine_threadsafe(opening, self.loop).result(bounds.GRPC_START_TIMEOUT_S)

    def serve_http(self, http: Http) -> None:
        """Forwards HTTP/1 connections to the REST API from now on, so that one port serves both protocols, as in etcd.
        The grpcio transport does not support this."""
        self._http = http

    def _give_http(self, connection: socket.socket, client: tuple[Any, ...], names: Sequence[str] | None) -> None:
        if self._http is None:
            connection.close()
        else:
            self._http(connection, client, names)

    def set_serving(self, serving: bool, reason: str = "") -> None:
        """Starts or stops accepting calls. While the server is not serving, new calls and open streams fail with
        UNAVAILABLE `not ready: <reason>`."""
        running = self.running
        running.router.reason = reason or "the node is not ready"
        running.router.is_serving = serving
        running.loop.call_soon_threadsafe(partial(running.change, serving=serving))

    @property
    def is_serving(self) -> bool:
        return self._running is not None and self._running.router.is_serving

    def set_door(self, door: Door) -> None:
        """Sets the accept policy for connections from third-party clients. Must be called on the server's event
        loop."""
        if self._running is not None:
            self._running.server.set_door(door)

    def send_away(self, reason: str) -> None:
        """Drains third-party clients to other nodes and accepts no new ones. Returns when their calls have completed,
        or after a timeout. Health checks fail from now on."""
        if (running := self._running) is None:
            return

        async def send_away() -> None:
            running.health.set_serving(False)
            await running.server.send_away(
                f"{protocol_texts.NOT_READY}: {reason}", notice_s=bounds.AWAY_NOTICE_S, finish_s=bounds.AWAY_FINISH_S
            )

        asyncio.run_coroutine_threadsafe(send_away(), running.loop).result()

    def end_streams(self, reason: str) -> None:
        """Closes all open streams. Clients may reopen them immediately."""
        if (running := self._running) is not None:
            running.loop.call_soon_threadsafe(running.calls.streams.end, reason)

    def stop(self, grace_s: float) -> None:
        """Stops the server: rejects new calls, closes the streams, and gives in-flight calls up to `grace_s` seconds. A
        second call has no effect."""
        thread, running = self._thread, self._running
        if thread is None or running is None:
            return
        self.set_serving(False, "the node is stopping")
        running.loop.call_soon_threadsafe(running.stop_asked.set_result, grace_s)
        thread.join()
        self._thread = None

    @property
    def methods(self) -> LocalMethods:
        """A client for calling the gRPC methods from within this process. Raises RuntimeError if the server is not
        running."""
        return LocalMethods(self.running.router, self.loop)

    def metrics(self) -> dict[str, float]:
        """Returns the counts of started, completed (by code) and in-flight calls and their latencies, keyed by
        Prometheus name without the prefix."""
        return self._metrics.values()

    # --- the server's thread

    def _run(self, started: Future[None]) -> None:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(self._serve(started))

    async def _serve(self, started: Future[None]) -> None:
        loop = asyncio.get_running_loop()
        running: _Running | None = None
        try:
            running = self._build(loop)
            for host in self._hosts:
                self.port = running.server.listen(host, self.port)
            await running.server.start()
        except BaseException as error:  # noqa: BLE001  # re-raised in the caller of `start`
            if running is not None:
                running.calls.close()
            started.set_exception(error)
            return
        self._running = running
        started.set_result(None)
        looking = loop.create_task(self._look_at_streams(running.calls, running.health))
        grace_s = await running.stop_asked
        looking.cancel()
        await running.server.stop(grace_s)
        running.calls.close()
        self._running = None

    async def _look_at_streams(self, calls: Calls, health: HealthService) -> None:
        """Periodically checks the open streams.

        Closes streams whose callers have lost their permission, since etcd users' permissions can change at run time.
        Closes watches that cannot make progress because there is no leader. Updates health watches."""
        state, now_s = self._node.state, asyncio.get_running_loop().time
        seen = state.accounts
        while True:
            await asyncio.sleep(next_look(now_s(), bounds.STREAMS_LOOK_S) - now_s())
            calls.loss.look()
            health.poll()
            if state.accounts is not seen:
                seen = state.accounts
                calls.streams.look()

    def _build(self, loop: asyncio.AbstractEventLoop) -> _Running:
        calls = Calls(self._node, FutureBridge(loop), LeaderView(self._node, loop.time), self._metrics, self._keyring)
        calls.tls = self._tls
        router = Router(calls, of_nodes=self._of_nodes)
        for service in _SERVICES:
            router.add(service(calls))
        health = HealthService(SERVICES, lambda: not self._node.status().unavailable_reason)
        router.add(health, is_open=True)
        router.add(ReflectionService(service.contract for service in (*_SERVICES, HealthService)), is_open=True)
        server: Server | StockServer
        if self._lean:
            server = Server(router.take, calls_max=self._concurrent_rpcs_max, tls=self._tls, http=self._give_http)
            server.door = self._door
        else:
            server = StockServer(router, calls_max=self._concurrent_rpcs_max, tls=self._tls)
        return _Running(loop, server, router, calls, health, loop.create_future())
