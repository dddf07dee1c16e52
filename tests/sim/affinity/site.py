"""A site of the failover simulation that also serves clients, through the real gRPC router and services."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple
from unittest import mock

from rocinante.client.affinity.stored import parse_stored
from rocinante.config import FlowOptions
from rocinante.flows import FlowRecord
from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1.link_pb2 import PullRequest
from rocinante.server.api.grpc import call as grpc_call
from rocinante.server.api.grpc.backends import BackendService
from rocinante.server.api.grpc.cluster import ClusterService
from rocinante.server.api.grpc.flow import FlowService
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.grpc.local_transport import RecordingCall
from rocinante.server.api.grpc.metrics import GrpcServerMetrics
from rocinante.server.api.grpc.router import GrpcRouter
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.node.node import Node
from tests.sim.cluster.host import Host
from tests.sim.cluster.wan import PULL_PATH, Wan, WanStream
from tests.sim.failover.plan import FLOWS_MAX, Plan
from tests.sim.failover.site import Site
from tests.sim.scheduler import EPOCH_NS, Scheduler

_LAG_TOLERANCE_S: Final = 2.0
_SLOW_ORIGIN_DELAY_S: Final = 4.0
_FILLERS: Final = [FlowRecord(f"tcp 203.0.113.1:{1000 + number} > 203.0.113.2:9") for number in range(FLOWS_MAX)]


class _InlineResources(grpc_call.GrpcSharedResources):
    async def offload[T](self, work: Callable[..., T], *arguments: Any) -> T:
        await asyncio.sleep(0)
        return work(*arguments)


class _AnonymousCall(RecordingCall):
    certificate_names = ()
    address = "192.0.2.200:1"


class SiteRecord(NamedTuple):
    """A flow's record, with times on the scheduler's clock."""

    backend: str
    updated_s: float
    deadline_s: float


@lru_cache(maxsize=256)
def _parse_record(key: bytes, value: bytes) -> SiteRecord:
    stored = parse_stored("", key, value)
    assert stored is not None
    epoch_s = EPOCH_NS / 1e9
    return SiteRecord(str(stored.backend), stored.updated_ms / 1000 - epoch_s, stored.deadline_ms / 1000 - epoch_s)


class ServingSite(Site):
    def __init__(self, scheduler: Scheduler, wan: Wan, name: str, plan: Plan, node_count: int) -> None:
        super().__init__(scheduler, wan, name, plan, node_count)
        self.node_count = node_count
        self.is_reachable = True
        self.slow_origin = ""
        """The site whose flows this one sends only after a delay, as if there were many."""
        self._routers: dict[Host, GrpcRouter] = {}

    @property
    def is_serving(self) -> bool:
        return self._host.is_leader and 2 * sum(host.up for host in self._hosts) > self.node_count

    @property
    def has_leader(self) -> bool:
        return any(host.up and host.is_leader for host in self._hosts)

    @property
    def accepts_claims(self) -> bool:
        """False for a moment after the start with an empty disk."""
        return self.is_serving and not self._host.node.admission.version_gate_reason

    @property
    def log_index(self) -> int:
        return self._host.node.state.position.index

    @property
    def replicated_time_ms(self) -> int:
        """The time in the last CLOCK command that the leader has applied."""
        return self._host.node.state.now_ms

    def list_cluster_times_ms(self) -> list[int]:
        return [self._scheduler.call_on_host(host, host.node.now_ms) for host in self._hosts]

    def list_followers(self) -> list[int]:
        return [node for node, host in enumerate(self._hosts) if not host.is_leader]

    def has_caught_up(self, since_s: float) -> bool:
        """Returns whether every link is live, and has delivered what its source had written at `since_s`."""
        lag_ms_max = (self._scheduler.now - since_s + _LAG_TOLERANCE_S) * 1000
        links = self.links() if self._host.config.datacenters else ()
        return all(link.state is LinkState.LIVE and link.lag_ms <= lag_ms_max for link in links)

    def find_record(self, key: bytes) -> SiteRecord | None:
        value = self.get_flows([key]).get(key)
        return None if value is None else _parse_record(key, value)

    def configure(self, *, flows_max: int, hold_s: int) -> None:
        """Sets `flows.max` and `links.holdSeconds` for the next start."""
        for host in self._hosts:
            links = replace(host.config.links, hold_seconds=hold_s)
            host.config = replace(host.config, flows=FlowOptions(max_records=flows_max), links=links)

    def start(self) -> None:
        stopped = [host for host in self._hosts if not host.up]
        super().start()
        for host in stopped:
            self._routers.pop(host, None)
            if host.config.datacenters:
                host.serve_link = partial(self._serve_link, host.serve_link)

    async def _serve_link(self, serve: Callable[[WanStream], Awaitable[None]], stream: WanStream) -> None:
        if self.slow_origin and stream.path == PULL_PATH:
            request = await stream.requests.peek()
            if isinstance(request, bytes) and PullRequest.FromString(request).origin == self.slow_origin:
                stream.responses.stall_after_next_s = _SLOW_ORIGIN_DELAY_S
        await serve(stream)

    def crash_node(self, node: int) -> None:
        host = self._hosts[node]
        self._scheduler.run_now(host, "crash", host.crash)

    def accepts_connections(self, node: int) -> bool:
        return self.is_reachable and (self.is_serving if self.node_count == 1 else self._hosts[node].up)

    def serve(self, node: int, call: Any, request: bytes | AsyncIterator[bytes]) -> asyncio.Task[None]:
        """Starts to serve a `TransportCall` on one node."""
        host = self._hosts[node]

        async def dispatch() -> None:
            router = self._get_router(host)
            await router.dispatch(router.routes[call.path], call, request)

        return host.loop.create_task(dispatch())

    def call_handler[T](self, handler: Callable[[grpc_call.GrpcContext], Awaitable[T]]) -> Future[T]:
        """Runs a handler that only REST offers on any running node. There is no result if that node fails."""
        result: Future[T] = Future()
        result.set_running_or_notify_cancel()

        async def run(host: Host) -> None:
            context = grpc_call.GrpcContext(self._get_router(host)._shared, _AnonymousCall("", (), None))
            try:
                result.set_result(await handler(context))
            except Exception as error:  # noqa: BLE001  # top of a request: the future raises the error again
                result.set_exception(error)

        if nodes := [node for node in range(self.node_count) if self.accepts_connections(node)]:
            host = self._hosts[self._scheduler.random.choice(nodes)]
            host.loop.create_task(run(host))
        return result

    def call_soon(self, node: int, function: Callable[[], object]) -> None:
        """Runs a function on a node's event loop."""
        self._hosts[node].loop.call_soon(function)

    def discard_event_history(self) -> None:
        """Makes disconnected watchers fall behind, as heavy traffic would."""
        for host in self._hosts:
            host.node.replica.watch_hub.reset(host.node.state.position.index)

    def fill_table(self) -> None:
        """Fills the flow table with the flows of another service."""
        records, _ = self._host.node.state.get_flow_usage()
        if fillers := _FILLERS[records:]:
            self.put_flows(fillers)

    def has_fillers(self) -> bool:
        return self.is_serving and bool(self.get_flows([_FILLERS[-1].key]))

    def free_table(self) -> None:
        self.delete_flows([record.key for record in _FILLERS])

    def _get_router(self, host: Host) -> GrpcRouter:
        if host not in self._routers:
            self._routers[host] = self._create_router(host.node)
        return self._routers[host]

    def _create_router(self, node: Node) -> GrpcRouter:
        loop = asyncio.get_running_loop()
        leader = grpc_call.LeaderStatusCache(node, loop.time)
        with mock.patch.object(grpc_call, "EagerExecutor", dict):  # starts no threads
            shared = _InlineResources(node, FutureBridge(loop), leader, GrpcServerMetrics(), PolicyStore())
        shared.streams.open()
        router = GrpcRouter(shared, peer_handlers={})
        router.add_service(FlowService(shared))
        router.add_service(ClusterService(shared))
        router.add_service(BackendService(shared))
        return router
