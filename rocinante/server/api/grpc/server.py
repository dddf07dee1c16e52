"""The gRPC server, which serves both clients and peers on one event loop in one thread. In a node this is the `driver`
thread, which also runs the Raft core.

Handlers are coroutines that never block. Slow work runs on the node's threads, and its results come back through
`FutureBridge`. `router.py` receives calls from the built-in transport (`net/server.py`) or from grpcio
(`grpcio_transport.py`).

The server starts in the *not serving* state. Until `set_serving(True)`, everything except health and reflection is
rejected with UNAVAILABLE, and open streams are closed. Third-party clients would report such errors to their users, so
a node does not accept their connections before it can serve them (`set_accept_policy`), and drains them to other nodes
before it stops (`drain_clients`). The server owns its thread, and `stop` leaves no thread or open port behind."""

import asyncio
import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, NamedTuple

import uvloop

from rocinante import error_fragments
from rocinante.net.constants import CALLS_MAX
from rocinante.net.keepalive import next_check_time
from rocinante.net.protocol_detect import AcceptPolicy
from rocinante.net.server import AsyncGrpcServer, Http1Handler
from rocinante.net.tls_manager import TlsManager
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.backends import BackendService
from rocinante.server.api.grpc.call import GrpcSharedResources, LeaderStatusCache
from rocinante.server.api.grpc.cluster import AdminService, ClusterService
from rocinante.server.api.grpc.datacenter_link import DatacenterLinkService
from rocinante.server.api.grpc.etcd.auth import AuthService
from rocinante.server.api.grpc.etcd.kv import KvService
from rocinante.server.api.grpc.etcd.lease import LeaseService
from rocinante.server.api.grpc.etcd.locks import ElectionService, LockService
from rocinante.server.api.grpc.etcd.maintenance import MaintenanceService, MemberService
from rocinante.server.api.grpc.etcd.watch import WatchService
from rocinante.server.api.grpc.flow import FlowService
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.grpc.grpcio_transport import GrpcioServer
from rocinante.server.api.grpc.health_reflection import HealthService, ReflectionService
from rocinante.server.api.grpc.local_transport import LocalRpcClient
from rocinante.server.api.grpc.metrics import GrpcServerMetrics
from rocinante.server.api.grpc.router import GrpcRouter, PeerHandlers
from rocinante.server.api.grpc.stick_table import StickTableService
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.interfaces import NodeInterface

_SERVICE_CLASSES: Final = (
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
    DatacenterLinkService,
    StickTableService,
    BackendService,
)
SERVICES: Final = tuple(dict.fromkeys(service.descriptor.full_name for service in _SERVICE_CLASSES))
"""The full names of the client-facing services. The methods that peers call are registered through `peer_handlers`."""


class _ServerRuntime(NamedTuple):
    """The components of a gRPC server that exist only while it runs. They belong to its event loop."""

    loop: asyncio.AbstractEventLoop
    server: AsyncGrpcServer | GrpcioServer
    router: GrpcRouter
    shared: GrpcSharedResources
    health: HealthService
    stop_requested: asyncio.Future[float]

    def apply_serving_state(self, *, serving: bool) -> None:
        if serving:
            self.shared.streams.open()
        else:
            self.shared.streams.close(f"{error_fragments.NOT_READY}: {self.router.not_ready_reason}")
        self.health.set_serving(serving)


class GrpcServer:
    """The node's gRPC server, which runs in a dedicated thread. Any other thread may call `start`, `set_serving`,
    `drain_clients`, `stop` and `metrics`."""

    def __init__(
        self,
        node: NodeInterface,
        *,
        host: str | Sequence[str],
        port: int,
        peer_handlers: PeerHandlers | None = None,
        policy_store: PolicyStore | None = None,
        concurrent_rpcs_max: int = CALLS_MAX,
        use_builtin_transport: bool = True,
        tls: TlsManager | None = None,
        has_peers: bool = False,
        accept_policy: AcceptPolicy = AcceptPolicy.ACCEPT,
        thread_name: str = "grpc",
    ) -> None:
        """Configures the server without starting it.

        `host` is one or more IP addresses, and `port` 0 picks a free port. `peer_handlers` are the methods that other
        nodes call. If `use_builtin_transport` is false, the server uses grpcio. `accept_policy` applies to third-party
        clients until `set_accept_policy` changes it. `has_peers` says whether other nodes will connect. They must
        present TLS certificates, which grpcio then requires from every client."""
        self.host = host
        self.port = port
        self._hosts = (host,) if isinstance(host, str) else tuple(host)
        self._node = node
        self._peer_handlers = peer_handlers or {}
        self._policy_store = policy_store or PolicyStore()
        self._policy_store.track_auth_store(node.state)
        self._concurrent_rpcs_max = concurrent_rpcs_max
        self._use_builtin_transport = use_builtin_transport
        self._tls = tls
        self._has_peers = has_peers
        self._accept_policy = accept_policy
        self._thread_name = thread_name
        self._http: Http1Handler | None = None
        self._metrics = GrpcServerMetrics()
        self._thread: threading.Thread | None = None
        self._running: _ServerRuntime | None = None

    @property
    def running(self) -> _ServerRuntime:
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
        self._thread = threading.Thread(
            target=self._run_event_loop, args=(started,), name=self._thread_name, daemon=True
        )
        self._thread.start()
        try:
            started.result(constants.GRPC_START_TIMEOUT_S)
        except BaseException:
            self._thread.join(constants.GRPC_START_TIMEOUT_S)
            self._thread = None
            raise

    def add_listen_address(self, host: str) -> None:
        """Starts listening on an additional address with the same port. Raises OSError."""
        listen_coro = self.running.server.add_listener(host, self.port)
        asyncio.run_coroutine_threadsafe(listen_coro, self.loop).result(constants.GRPC_START_TIMEOUT_S)

    def serve_http(self, http: Http1Handler) -> None:
        """Forwards HTTP/1 connections to the REST API from now on, so that one port serves both protocols, as in etcd.
        The grpcio transport does not support this."""
        self._http = http

    def _forward_http(self, connection: socket.socket, client: tuple[Any, ...], names: Sequence[str] | None) -> None:
        if self._http is None:
            connection.close()
        else:
            self._http(connection, client, names)

    def set_serving(self, serving: bool, reason: str = "") -> None:
        """Starts or stops accepting calls. While the server is not serving, new calls and open streams fail with
        UNAVAILABLE `not ready: <reason>`."""
        running = self.running
        running.router.not_ready_reason = reason or "the node is not ready"
        running.router.is_serving = serving
        running.loop.call_soon_threadsafe(partial(running.apply_serving_state, serving=serving))

    @property
    def is_serving(self) -> bool:
        return self._running is not None and self._running.router.is_serving

    def set_accept_policy(self, accept_policy: AcceptPolicy) -> None:
        """Sets whether new connections from clients other than Rocinante's own are accepted, deferred or closed. Must
        be called on the server's event loop."""
        if self._running is not None:
            self._running.server.set_accept_policy(accept_policy)

    def drain_clients(self, reason: str) -> None:
        """Drains third-party clients to other nodes and accepts no new ones. Returns when their calls have completed,
        or after a timeout. Health checks fail from now on."""
        if (running := self._running) is None:
            return

        async def drain_connections() -> None:
            running.health.set_serving(False)
            await running.server.evict_third_party_clients(
                f"{error_fragments.NOT_READY}: {reason}",
                notice_s=constants.DRAIN_NOTICE_S,
                finish_s=constants.DRAIN_GRACE_S,
            )

        asyncio.run_coroutine_threadsafe(drain_connections(), running.loop).result()

    def close_revoked_streams(self) -> None:
        """Closes the streams whose callers have lost a permission. Those that still suffice may reopen them."""
        if (running := self._running) is not None:
            running.loop.call_soon_threadsafe(running.shared.streams.check_permissions)

    def close_streams(self, reason: str) -> None:
        """Closes all open streams. Clients may reopen them immediately."""
        if (running := self._running) is not None:
            running.loop.call_soon_threadsafe(running.shared.streams.abort_all, reason)

    def stop(self, grace_s: float) -> None:
        """Stops the server: rejects new calls, closes the streams, and gives in-flight calls up to `grace_s` seconds. A
        second call has no effect."""
        thread, running = self._thread, self._running
        if thread is None or running is None:
            return
        self.set_serving(False, "the node is stopping")
        running.loop.call_soon_threadsafe(running.stop_requested.set_result, grace_s)
        thread.join()
        self._thread = None

    @property
    def local_client(self) -> LocalRpcClient:
        """A client for calling the gRPC methods from within this process. Raises RuntimeError if the server is not
        running."""
        return LocalRpcClient(self.running.router, self.loop)

    def metrics(self) -> dict[str, float]:
        """Returns the counts of started, completed (by code) and in-flight calls and their latencies, keyed by
        Prometheus name without the prefix."""
        return self._metrics.values()

    # --- the server's thread

    def _run_event_loop(self, started: Future[None]) -> None:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(self._serve(started))

    async def _serve(self, started: Future[None]) -> None:
        loop = asyncio.get_running_loop()
        running: _ServerRuntime | None = None
        try:
            running = self._build_runtime(loop)
            for host in self._hosts:
                self.port = running.server.listen(host, self.port)
            await running.server.start()
        except BaseException as error:  # noqa: BLE001  # re-raised in the caller of `start`
            if running is not None:
                running.shared.close()
            started.set_exception(error)
            return
        self._running = running
        started.set_result(None)
        monitor_task = loop.create_task(self._monitor_streams(running.shared, running.health))
        grace_s = await running.stop_requested
        monitor_task.cancel()
        await running.server.stop(grace_s)
        running.shared.close()
        self._running = None

    async def _monitor_streams(self, shared: GrpcSharedResources, health: HealthService) -> None:
        """Periodically checks the open streams.

        Closes streams whose callers have lost their permission, since etcd users' permissions can change at run time.
        Closes watches that cannot make progress because there is no leader. Updates health watches."""
        state, now_s = self._node.state, asyncio.get_running_loop().time
        last_accounts = state.auth_store
        while True:
            await asyncio.sleep(next_check_time(now_s(), constants.STREAM_CHECK_INTERVAL_S) - now_s())
            shared.leader_loss.check_leader()
            health.poll()
            if state.auth_store is not last_accounts:
                last_accounts = state.auth_store
                shared.streams.check_permissions()

    def _build_runtime(self, loop: asyncio.AbstractEventLoop) -> _ServerRuntime:
        shared = GrpcSharedResources(
            self._node, FutureBridge(loop), LeaderStatusCache(self._node, loop.time), self._metrics, self._policy_store
        )
        shared.tls = self._tls
        router = GrpcRouter(shared, peer_handlers=self._peer_handlers)
        for service in _SERVICE_CLASSES:
            router.add_service(service(shared))
        health = HealthService(SERVICES, lambda: not self._node.status().unavailable_reason)
        router.add_service(health, is_always_served=True)
        router.add_service(
            ReflectionService(service.descriptor for service in (*_SERVICE_CLASSES, HealthService)),
            is_always_served=True,
        )
        server: AsyncGrpcServer | GrpcioServer
        if self._use_builtin_transport:
            server = AsyncGrpcServer(
                router.accept_call, calls_max=self._concurrent_rpcs_max, tls=self._tls, http=self._forward_http
            )
            server.accept_policy = self._accept_policy
        else:
            server = GrpcioServer(router, calls_max=self._concurrent_rpcs_max, tls=self._tls, has_peers=self._has_peers)
        return _ServerRuntime(loop, server, router, shared, health, loop.create_future())
