"""The rocinante.v1.Link service: the replication methods that other datacenters call, and the methods with which
operators inspect and control replication between datacenters."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final

from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, RocinanteError, Unavailable
from rocinante.formats.datacenter_links import (
    LinkAction,
    LinkState,
    describe_outdated_datacenter,
    describe_wrong_datacenter,
)
from rocinante.formats.dataclass_convert import dataclass_to_message
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.call import GrpcContext, GrpcService, RpcMethod
from rocinante.server.api.grpc.futures import WakeupEvent
from rocinante.server.api.grpc.link_source import LinkSource
from rocinante.server.api.grpc.link_source_metadata import PullResponseAnnotator
from rocinante.server.auth.permissions import ADMIN, ANY_PERMISSION, LINK, READ_ALL_KEYS
from rocinante.server.interfaces import RemoteLogPosition
from rocinante.tables.replication_history import EpochPosition

LINK_PROTOCOL_VERSION: Final = 1
"""The protocol version of the `Pull` stream."""
_INACTIVE_STATES: Final = frozenset({LinkState.DOWN, LinkState.PAUSED, LinkState.REFUSED})


class DatacenterLinkService(GrpcService):
    descriptor = pb.DESCRIPTOR.services_by_name["Link"]

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "Pull": RpcMethod(LINK, self.pull),
            "Reached": RpcMethod(LINK, self.wait_position_replicated),
            "List": RpcMethod(ANY_PERMISSION, self.list_links),
            "Control": RpcMethod(ADMIN, self.control_link),
            "Conflicts": RpcMethod(READ_ALL_KEYS, self.list_key_conflicts),
        }

    async def pull(self, ctx: GrpcContext, requests: AsyncIterator[pb.PullRequest]) -> None:
        first_request = await anext(requests, None)
        if first_request is None:
            return
        ctx.principal.check_replication_access(first_request.datacenter)
        self._check_remote_datacenter(first_request.cluster, first_request.datacenter, first_request.source)
        if first_request.link_version != LINK_PROTOCOL_VERSION:
            raise FailedPrecondition(
                f"link_version: version {first_request.link_version} is not supported, "
                f"expected {LINK_PROTOCOL_VERSION}: upgrade the older datacenter"
            )
        # A datacenter that only probes the replica of its own flows imports nothing, and leaves the field unset.
        if not first_request.expiries and first_request.origin != first_request.datacenter:
            raise FailedPrecondition(describe_outdated_datacenter(first_request.datacenter))
        # Created first, so that the round-trip time excludes the wait below.
        annotator = PullResponseAnnotator(self._shared, first_request)
        # This node may lag behind the leader and must not respond from stale state.
        await ctx.read(linearizable=True)
        self._check_source_flows_exist(first_request)
        subscriber = self._node.links.register_subscriber(first_request.datacenter, first_request.incarnation)
        source = LinkSource(self._shared, ctx, first_request, subscriber, annotator)
        receive_task = asyncio.create_task(self._receive_pull_requests(requests, source))
        try:
            await source.run(first_request.place, first_request.step)
        finally:
            subscriber.close()
            receive_task.cancel()
            await asyncio.gather(receive_task, return_exceptions=True)

    def _check_remote_datacenter(self, cluster: str, datacenter: str, intended: str) -> None:
        """Checks that the caller belongs to another datacenter with the same cluster name, and `intended` to reach this
        one, if it states that. Raises FailedPrecondition with instructions otherwise."""
        status = self._shared.leader.status()
        if cluster != status.cluster:
            raise FailedPrecondition(
                f"name: {cluster!r:.80} does not match the cluster name {status.cluster!r}; "
                "linked datacenters must use the same cluster name"
            )
        if datacenter == status.datacenter:
            raise FailedPrecondition(f"datacenter: both datacenters are named {datacenter!r}: give each a unique name")
        if intended and intended != status.datacenter:
            raise FailedPrecondition(describe_wrong_datacenter(intended, status.datacenter))

    def _check_source_flows_exist(self, first_request: pb.PullRequest) -> None:
        origin = first_request.origin
        is_own = origin == self._shared.leader.status().datacenter
        if not is_own and origin not in self._state.imports:
            raise NotFound(f"origin: the source datacenter has no flows from {origin!r:.80}")
        # Without an incarnation there are no positions to resume from. Even so, a datacenter that lost its own flows
        # can fetch this replica of them, and the others receive the flows written here.
        if not self._state.incarnation and not is_own and origin != first_request.datacenter:
            raise Unavailable("the source datacenter has just started and its data is still incomplete")

    @staticmethod
    async def _receive_pull_requests(requests: AsyncIterator[pb.PullRequest], source: LinkSource) -> None:
        try:
            async for request in requests:
                source.handle_request(request)
        except RocinanteError:
            return  # an invalid message does not end the stream

    async def wait_position_replicated(self, ctx: GrpcContext, request: pb.ReachedRequest) -> pb.ReachedResponse:
        self._check_remote_datacenter(request.cluster, request.datacenter, request.target)
        timeout_s = ctx.timeout_s()
        if request.timeout_ms:
            timeout_s = min(timeout_s, request.timeout_ms / 1000)
        point = RemoteLogPosition(request.place.incarnation, request.place.index, request.place.epoch)
        imported, hub = self._state.imports.get(request.datacenter), ""
        if imported is not None and imported.source != request.datacenter:
            # That datacenter's flows arrive through a hub, so they are tracked here by their position in the hub's log.
            hub_position = self._node.links.wait_for_relayed_position(
                imported.source, request.datacenter, point, timeout_s=timeout_s
            )
            point = await self._shared.bridge.wait(hub_position)
            hub = imported.source
        await self._wait_until_replicated(
            request.datacenter, lambda: self._has_replicated_position(request.datacenter, point), timeout_s
        )
        if hub:
            # The deletion of a flow that the hub owns is replicated with the hub's own flows.
            await self._wait_until_replicated(hub, lambda: self._has_relay_datacenter_flows(hub, point), timeout_s)
        state = self._state
        return pb.ReachedResponse(
            index=state.required_import_index(request.datacenter, state.position.index),
            incarnation=state.incarnation,
            epoch=state.links.history.current,
            own_index=state.links.last_change_indexes.get(self._shared.leader.status().datacenter, 0),
        )

    async def _wait_until_replicated(self, origin: str, has_arrived: Callable[[], bool], timeout_s: float) -> None:
        """Waits until `has_arrived` reports that the changes written in the datacenter `origin` have been replicated
        here. Raises FailedPrecondition or Unavailable."""
        if has_arrived():
            return
        node_watch = self._node.watch(0)
        try:
            wake = WakeupEvent()
            node_watch.on_events(wake)
            async with asyncio.timeout(timeout_s):
                while not has_arrived():
                    self._check_link_available(origin)
                    await wake.wait(1.0)
        except TimeoutError:
            raise Unavailable(
                f"replication from {origin} did not reach the requested position within {timeout_s:g} s"
            ) from None
        finally:
            node_watch.close()

    def _has_relay_datacenter_flows(self, hub: str, point: RemoteLogPosition) -> bool:
        imported = self._state.imports.get(hub)
        if imported is None or imported.paused or not point.own_index:
            return True
        position = imported.link_position
        return (
            not position.is_syncing and position.incarnation == point.incarnation and position.index >= point.own_index
        )

    def _has_replicated_position(self, origin: str, point: RemoteLogPosition) -> bool:
        imported = self._state.imports.get(origin)
        if (
            imported is None
            or imported.link_position.is_syncing
            or imported.link_position.incarnation != point.incarnation
        ):
            return False
        has_epochs = point.epoch and imported.epoch_position.epoch not in (0, point.incarnation)
        if has_epochs and not imported.replica_info.covers_position(EpochPosition(point.epoch, point.index)):
            return False  # a rolled-back log reuses its indexes
        return imported.link_position.index >= point.index and not (imported.lacks_data or imported.sweeping)

    def _check_link_available(self, datacenter: str) -> None:
        """Raises FailedPrecondition if no replication link from `datacenter` is configured, and Unavailable if the link
        is not delivering changes."""
        view = next((view for view in self._node.links.link_statuses() if view.datacenter == datacenter), None)
        if view is None:
            raise FailedPrecondition(f"datacenters: {datacenter!r:.80} is not in this datacenter's configuration")
        if view.state in _INACTIVE_STATES:
            raise Unavailable(
                f"the link from {datacenter} is {view.state}: {view.problem or 'no data is being received'}"
            )

    async def list_links(self, _ctx: GrpcContext, request: pb.ListLinksRequest) -> pb.ListLinksResponse:
        views = self._node.monitor.links()
        if request.include_removed:
            views += self._node.links.removed_link_statuses()
        return pb.ListLinksResponse(links=[dataclass_to_message(pb.LinkStatus, view) for view in views])

    async def control_link(self, ctx: GrpcContext, request: pb.ControlLinkRequest) -> pb.ControlLinkResponse:
        try:
            action = LinkAction[pb.ControlLinkRequest.Action.Name(request.action)]
        except KeyError, ValueError:
            raise InvalidArgument("action", f"unknown value {request.action}") from None
        result = await ctx.wait(self._node.links.control_link(request.datacenter, action))
        return pb.ControlLinkResponse(index=result.index, flows=result.flows, left=result.remaining)

    async def list_key_conflicts(self, _ctx: GrpcContext, _request: pb.KeyConflictsRequest) -> pb.KeyConflictsResponse:
        report = self._node.links.conflicts()
        return pb.KeyConflictsResponse(
            conflicts=[dataclass_to_message(pb.KeyConflict, conflict) for conflict in report.conflicts],
            total=report.total,
        )
