"""The rocinante.v1.Link service: the replication methods that other datacenters call, and the methods with which
operators inspect and control links."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final

from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, RocinanteError, Unavailable
from rocinante.formats.dataclass_convert import message_of
from rocinante.formats.links import LinkAction, LinkState
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.api.grpc.call import Call, Method, Service
from rocinante.server.api.grpc.futures import Wake
from rocinante.server.api.grpc.link_annotations import Annotator
from rocinante.server.api.grpc.link_export import Export
from rocinante.server.auth.permissions import ADMIN, KNOWN, LINK, READ_ALL_KEYS
from rocinante.server.interfaces import LinkPoint
from rocinante.state.versions import FIRST
from rocinante.tables.link_history import EpochPosition

VERSION: Final = 1
"""The protocol version of the `Pull` stream."""
_NOT_THERE: Final = frozenset({LinkState.DOWN, LinkState.PAUSED, LinkState.REFUSED})


class LinkService(Service):
    contract = pb.DESCRIPTOR.services_by_name["Link"]

    def methods(self) -> dict[str, Method]:
        return {
            "Pull": Method(LINK, self.pull),
            "Reached": Method(LINK, self.reached),
            "List": Method(KNOWN, self.list_links),
            "Control": Method(ADMIN, self.control),
            "Conflicts": Method(READ_ALL_KEYS, self.conflicts),
        }

    async def pull(self, call: Call, requests: AsyncIterator[pb.PullRequest]) -> None:
        first = await anext(requests, None)
        if first is None:
            return
        call.by.check_link(first.datacenter)
        self._check_asker(first.cluster, first.datacenter)
        if first.link_version != VERSION:
            raise FailedPrecondition(
                f"link_version: version {first.link_version} is not supported, expected {VERSION}: upgrade the older datacenter"
            )
        annotator = Annotator(self._calls, first)  # created first, so that the round-trip time excludes the wait below
        # This node may lag behind the leader and must not respond from stale state.
        await call.read(linearizable=True)
        self._check_origin(first)
        reader = self._node.links.reader(first.datacenter)
        export = Export(self._calls, call, first, reader, annotator)
        hears = asyncio.create_task(self._hear(requests, export))
        try:
            await export.run(first.place, first.step)
        finally:
            reader.close()
            hears.cancel()
            await asyncio.gather(hears, return_exceptions=True)

    def _check_asker(self, cluster: str, datacenter: str) -> None:
        """Checks that the calling datacenter can be linked to this one. Raises FailedPrecondition with instructions
        otherwise."""
        status = self._calls.leader.status()
        if cluster != status.cluster:
            raise FailedPrecondition(
                f"name: {cluster!r:.80} does not match the cluster name {status.cluster!r}; linked datacenters must use the same cluster name"
            )
        if datacenter == status.datacenter:
            raise FailedPrecondition(
                f"datacenter: both datacenters are named {datacenter!r}: give each a unique name"
            )

    def _check_origin(self, first: pb.PullRequest) -> None:
        origin = first.origin
        is_own = origin == self._calls.leader.status().datacenter
        if is_own and self._state.rules == FIRST:
            raise Unavailable("the source datacenter has just started, or some of its nodes run a version without link support")
        if not is_own and origin not in self._state.imports:
            raise NotFound(f"origin: the source datacenter has no flows from {origin!r:.80}")
        # Without an incarnation there are no positions to resume from. Even so, a datacenter that lost its own flows
        # can fetch this replica of them, and the others receive the flows written here.
        if not self._state.incarnation and not is_own and origin != first.datacenter:
            raise Unavailable("the source datacenter has just started and its data is still incomplete")

    @staticmethod
    async def _hear(requests: AsyncIterator[pb.PullRequest], export: Export) -> None:
        try:
            async for request in requests:
                export.heard(request)
        except RocinanteError:
            return  # an invalid message does not end the stream

    async def reached(self, call: Call, request: pb.ReachedRequest) -> pb.ReachedResponse:
        self._check_asker(request.cluster, request.datacenter)
        timeout_s = call.timeout_s()
        if request.timeout_ms:
            timeout_s = min(timeout_s, request.timeout_ms / 1000)
        point = LinkPoint(request.place.incarnation, request.place.index, request.place.epoch)
        imported, hub = self._state.imports.get(request.datacenter), ""
        if imported is not None and imported.source != request.datacenter:
            # That datacenter's flows arrive through a hub, so they are tracked here by their position in the hub's log.
            handed_on = self._node.links.wait_handed_on(imported.source, request.datacenter, point, timeout_s=timeout_s)
            point = await self._calls.bridge.wait(handed_on)
            hub = imported.source
        await self._wait_for(request.datacenter, lambda: self._has(request.datacenter, point), timeout_s)
        if hub:
            # The deletion of a flow that the hub owns is replicated with the hub's own flows.
            await self._wait_for(hub, lambda: self._has_hub_changes(hub, point), timeout_s)
        state = self._state
        return pb.ReachedResponse(
            index=state.index_to_have(request.datacenter, state.position.index),
            incarnation=state.incarnation,
            epoch=state.links.history.current,
            own_index=state.links.changed.get(self._calls.leader.status().datacenter, 0),
        )

    async def _wait_for(self, origin: str, has_arrived: Callable[[], bool], timeout_s: float) -> None:
        """Waits until `has_arrived` reports that an origin's changes have been replicated here. Raises
        FailedPrecondition or Unavailable."""
        if has_arrived():
            return
        source = self._node.watch(0)
        try:
            wake = Wake()
            source.on_events(wake)
            async with asyncio.timeout(timeout_s):
                while not has_arrived():
                    self._check_link(origin)
                    await wake.wait(1.0)
        except TimeoutError:
            raise Unavailable(f"replication from {origin} did not reach the requested position within {timeout_s:g} s") from None
        finally:
            source.close()

    def _has_hub_changes(self, hub: str, point: LinkPoint) -> bool:
        imported = self._state.imports.get(hub)
        if imported is None or imported.paused or not point.own_index:
            return True
        place = imported.place
        return not place.part and place.incarnation == point.incarnation and place.index >= point.own_index

    def _has(self, origin: str, point: LinkPoint) -> bool:
        imported = self._state.imports.get(origin)
        if imported is None or imported.place.part or imported.place.incarnation != point.incarnation:
            return False
        has_epochs = point.epoch and imported.position.epoch not in (0, point.incarnation)
        if has_epochs and not imported.copy.covers(EpochPosition(point.epoch, point.index)):
            return False  # a rolled-back log reuses its indexes
        return imported.place.index >= point.index and not (imported.incomplete or imported.sweeping)

    def _check_link(self, datacenter: str) -> None:
        """Raises FailedPrecondition if no link from `datacenter` is configured, and Unavailable if the link is not
        delivering changes."""
        view = next((view for view in self._node.links.views() if view.datacenter == datacenter), None)
        if view is None:
            raise FailedPrecondition(f"datacenters: {datacenter!r:.80} is not in this datacenter's configuration")
        if view.state in _NOT_THERE:
            raise Unavailable(
                f"the link from {datacenter} is {view.state}: {view.problem or 'no data is being received'}"
            )

    async def list_links(self, _call: Call, _request: pb.ListLinksRequest) -> pb.ListLinksResponse:
        return pb.ListLinksResponse(links=[message_of(pb.LinkStatus, view) for view in self._node.monitor.links()])

    async def control(self, call: Call, request: pb.ControlLinkRequest) -> pb.ControlLinkResponse:
        try:
            action = LinkAction[pb.ControlLinkRequest.Action.Name(request.action)]
        except (KeyError, ValueError):
            raise InvalidArgument("action", f"unknown value {request.action}") from None
        done = await call.wait(self._node.links.control(request.datacenter, action))
        return pb.ControlLinkResponse(index=done.index, flows=done.flows, left=done.left)

    async def conflicts(self, _call: Call, _request: pb.KeyConflictsRequest) -> pb.KeyConflictsResponse:
        found = self._node.links.conflicts()
        return pb.KeyConflictsResponse(
            conflicts=[message_of(pb.KeyConflict, each) for each in found.conflicts], total=found.total
        )
