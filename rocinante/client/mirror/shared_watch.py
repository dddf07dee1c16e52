"""Serves the mirrors of many services from one watch, so that a quiet service costs no stream and no thread.

A mirror loads through a watch of its own, and joins when it is live. It returns to its own watch for anything but
ordinary changes: a reload, a denied permission, other request fields, or so many changes that they would delay the
other members. The code that handles those cases is therefore the same with and without sharing.

Invariant: a member has received exactly its changes up to its `index`. The watch starts at the lowest index of all
members. Merged changes cannot be skipped in part, so no member may have had a change after that index."""

import logging
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from rocinante.client import constants
from rocinante.client.connection import Connection
from rocinante.client.flow_messages import FLOW_WATCH
from rocinante.client.log_watch import FLOW_LAG_PROBE
from rocinante.client.mirror.node_clock import NodeClock
from rocinante.client.streams import RESUMABLE_METADATA, ResumableStream
from rocinante.client.transport import ClientResponseStream
from rocinante.errors import OutOfRange, RocinanteError
from rocinante.flows import FlowFilter, columnar, format_address, validate_batch
from rocinante.flows.filter import CONDITION_VALUES_MAX
from rocinante.flows.matching import filter_batch, filter_keys
from rocinante.limits import FLOW_BATCH_RECORDS_MAX, GRPC_MESSAGE_BYTES_MAX
from rocinante.pb.v1.flow_pb2 import FlowEvent, WatchFlowsRequest, WatchFlowsResponse

logger = logging.getLogger(__name__)
_EPOCH_ID_BYTES: Final = 8
"""The first part of a history token. Within an epoch, the greatest token stands for all others."""


class SharingMirror(Protocol):
    service_address: bytes
    changed_index: int
    """An index after which the mirror has received no change."""

    def on_shared_stream_opened(self) -> None: ...

    def apply_shared_response(self, response: WatchFlowsResponse) -> None: ...

    def record_shared_heartbeat(self, index: int, confirmed_s: float) -> None: ...

    def resume_own_stream(self, seconds: float) -> None: ...


class WatchMember:
    """Stands in for a mirror's own stream, and closing it makes the mirror open one again."""

    lag_monitor = None
    connect_timeout_s = None

    def __init__(self, watch: SharedWatch, mirror: SharingMirror, index: int, history: bytes) -> None:
        self.watch = watch
        self.mirror = mirror
        self.index = index
        self.history = history
        self.applied_index = 0
        """The index of the last response that the mirror has got from the current stream."""
        self.flow_filter = FlowFilter.parse(address=[format_address(mirror.service_address)])

    @property
    def endpoint(self) -> str:
        return self.watch.stream.endpoint

    def close(self) -> None:
        self.watch.release(self, constants.SHARED_WATCH_REJOIN_S)

    move_to_preferred_node = close


class SharedWatch:
    """The members' requests equal `template`, apart from their addresses and positions. It ends with the last one."""

    def __init__(self, connection: Connection, template: bytes) -> None:
        self._connection = connection
        self._template = template
        self.lock = threading.Lock()
        """Held while a response is applied, or a member joins."""
        self._members: dict[WatchMember, bool] = {}
        self._streamed: dict[WatchMember, bool] = {}
        """The members that the current stream was opened for, or none once it lacks one."""
        self._has_thread = False
        self._node_clock = NodeClock()
        self._confirmed_s = 0.0
        self.stream = ResumableStream(connection, self._open_stream, prefers_follower=True)
        self._lag_monitor = self.stream.monitor_lag(FLOW_LAG_PROBE, is_caught_up=self._is_caught_up)

    def can_add(self, member: WatchMember) -> bool:
        """Requires the lock."""
        members = [*self._members, member]
        if self.stream.is_closed() or len(members) > CONDITION_VALUES_MAX or not _have_one_epoch(members):
            return False
        return max(item.mirror.changed_index for item in members) <= min(item.index for item in members)

    def add(self, member: WatchMember) -> None:
        """Requires the lock."""
        self._members[member] = True
        self._streamed = {}
        if self._has_thread:
            self.stream.move_to_preferred_node()
        else:
            self._has_thread = True
            threading.Thread(target=self._run, name="shared-watch", daemon=True).start()

    def release(self, member: WatchMember, seconds: float) -> None:
        """Returns a mirror to its own stream for at least that long. Needs no lock, because a mirror's callbacks may
        call it. The next response reopens this stream without the member."""
        if self._members.pop(member, False):
            member.mirror.resume_own_stream(seconds)
            if not self._members:
                self.stream.close()

    # --- `shared-watch` thread

    def _run(self) -> None:
        try:
            for response in self.stream.messages():
                with self.lock:
                    if self._streamed:
                        self._distribute(response)
                    if self._members != self._streamed:
                        self.stream.move_to_preferred_node()
        except RocinanteError as error:
            logger.info("each service resumes a watch of its own: %s", error.message)
        finally:
            with self.lock:
                self.stream.close()
            for member in list(self._members):
                self.release(member, constants.SHARED_WATCH_REJOIN_S)

    def _is_caught_up(self) -> bool:
        return time.monotonic() - self._confirmed_s <= constants.REBALANCE_AGE_S_MAX

    def _open_stream(self, endpoint: str) -> ClientResponseStream[WatchFlowsResponse]:
        request = WatchFlowsRequest.FromString(self._template)
        with self.lock:
            self._streamed = self._members.copy()
            members = list(self._streamed)
            if not _have_one_epoch(members):
                raise OutOfRange("no history token covers all positions")
            request.filter.address[:] = sorted({format_address(member.mirror.service_address) for member in members})
            request.from_index = min(member.index for member in members)
            request.history = max(member.history for member in members)
            for member in members:
                member.applied_index = 0
                member.mirror.on_shared_stream_opened()
        self._node_clock = NodeClock()
        return self._connection.transport.open_stream(
            FLOW_WATCH, request, endpoint, metadata=RESUMABLE_METADATA, connect_timeout_s=self.stream.connect_timeout_s
        )

    def _distribute(self, response: WatchFlowsResponse) -> None:
        if response.state != WatchFlowsResponse.EVENTS:
            raise OutOfRange("the node cannot continue from the shared position")
        events = [(event, _unpack_payload(event)) for event in response.events]
        heartbeat_index = response.heartbeat.index
        if response.HasField("heartbeat"):
            confirmed_s = self._node_clock.to_local_s(response.heartbeat.clock_ms, time.monotonic())
            if heartbeat_index:
                self._confirmed_s = confirmed_s
                self._lag_monitor.record_heartbeat(confirmed_s)
        index, history = response.index, response.history
        for member in list(self._members):
            if index > member.index:
                member.index = index
                member.history = history or member.history
            own = list(_select_events(events, member)) if events else []
            try:
                self._deliver(member, own, heartbeat_index)
            except RocinanteError:
                member.close()

    def _deliver(self, member: WatchMember, events: list[FlowEvent], heartbeat_index: int) -> None:
        mirror = member.mirror
        if events and sum(event.ByteSize() for event in events) > constants.SHARED_WATCH_BYTES_MAX:
            self.release(member, constants.SHARED_WATCH_BUSY_S)
            return
        needs_index = heartbeat_index or mirror.changed_index > member.applied_index  # it may have part of an entry
        if events or (needs_index and member.index > member.applied_index):
            member.applied_index = member.index
            mirror.apply_shared_response(WatchFlowsResponse(index=member.index, history=member.history, events=events))
        if heartbeat_index:
            mirror.record_shared_heartbeat(heartbeat_index, self._confirmed_s)


def _have_one_epoch(members: Sequence[WatchMember]) -> bool:
    return len({member.history[:_EPOCH_ID_BYTES] for member in members}) == 1


def _unpack_payload(event: FlowEvent) -> bytes:
    """Returns the event's records or keys."""
    batch = event.batch
    return bytes(columnar.unpacked(batch, bytes_max=GRPC_MESSAGE_BYTES_MAX)) if batch else event.packed_keys


def _select_events(events: Sequence[tuple[FlowEvent, bytes]], member: WatchMember) -> Iterator[FlowEvent]:
    for event, payload in events:
        if member.mirror.service_address not in payload:  # much faster than the filter
            continue
        own = FlowEvent(type=event.type, index=event.index, origin=event.origin, expired=event.expired)
        if event.type == FlowEvent.PUT:
            info = validate_batch(payload, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=GRPC_MESSAGE_BYTES_MAX)
            own.batch = filter_batch(payload, info, member.flow_filter)
        else:
            own.packed_keys = filter_keys(payload, event.key_bytes, member.flow_filter)
            own.key_bytes = event.key_bytes
        if own.batch or own.packed_keys:
            yield own
