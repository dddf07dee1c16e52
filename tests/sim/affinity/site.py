"""A site of the failover simulation that also serves clients, through the real gRPC router and services."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, TypeVar
from unittest import mock

from rocinante.flows import FlowRecord
from rocinante.server.api.grpc import call as grpc_call
from rocinante.server.api.grpc.cluster import ClusterService
from rocinante.server.api.grpc.flow import FlowService
from rocinante.server.api.grpc.futures import FutureBridge
from rocinante.server.api.grpc.metrics import GrpcServerMetrics
from rocinante.server.api.grpc.router import GrpcRouter
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.sim.failover.plan import FLOWS_MAX
from tests.sim.failover.site import Site

T = TypeVar("T")
_FILLERS: Final = [FlowRecord(f"tcp 203.0.113.1:{1000 + number} > 203.0.113.2:9") for number in range(FLOWS_MAX)]


class _InlineResources(grpc_call.GrpcSharedResources):
    async def offload(self, work: Callable[..., T], *arguments: Any) -> T:
        await asyncio.sleep(0)
        return work(*arguments)


class ServingSite(Site):
    is_reachable = True
    _router: GrpcRouter | None = None

    @property
    def is_serving(self) -> bool:
        return self._host.up and self._host.is_leader

    @property
    def accepts_claims(self) -> bool:
        """False for a moment after the start with an empty disk."""
        return self.is_serving and self._host.node.state.cluster_version.number == LATEST_CLUSTER_VERSION.number

    @property
    def log_index(self) -> int:
        return self._host.node.state.position.index

    def start(self) -> None:
        self._router = None
        super().start()

    def serve(self, call: Any, request: bytes) -> asyncio.Task[None]:
        """Starts to serve a `TransportCall`."""

        async def dispatch() -> None:
            router = self._router = self._router or self._create_router()
            await router.dispatch(router.routes[call.path], call, request)

        return self._host.loop.create_task(dispatch())

    def discard_event_history(self) -> None:
        """Makes disconnected watchers fall behind, as heavy traffic would."""
        self._host.node.replica.watch_hub.reset(self.log_index)

    def fill_table(self) -> None:
        """Fills the flow table with the flows of another service."""
        records, _ = self._host.node.state.get_flow_usage()
        if fillers := _FILLERS[records:]:
            self.put_flows(fillers)

    def has_fillers(self) -> bool:
        return self.is_serving and bool(self.get_flows([_FILLERS[-1].key]))

    def free_table(self) -> None:
        self.delete_flows([record.key for record in _FILLERS])

    def _create_router(self) -> GrpcRouter:
        loop = asyncio.get_running_loop()
        node = self._host.node
        leader = grpc_call.LeaderStatusCache(node, loop.time)
        with mock.patch.object(grpc_call, "EagerExecutor", dict):  # starts no threads
            shared = _InlineResources(node, FutureBridge(loop), leader, GrpcServerMetrics(), PolicyStore())
        shared.streams.open()
        router = GrpcRouter(shared, peer_handlers={})
        router.add_service(FlowService(shared))
        router.add_service(ClusterService(shared))
        return router
