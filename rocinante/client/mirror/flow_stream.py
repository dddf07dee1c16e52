"""Keeps the table of a flow mirror up to date from a watch stream, which a follower or learner serves if possible.

The node filters the stream only by conditions on flow keys. Conditions on TCP state and backend are evaluated locally,
because otherwise the stream would not report a flow that stops matching."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import Final, Protocol

from rocinante.client import atfork
from rocinante.client.connection import Connection
from rocinante.client.constants import MIRROR_APPLY_BYTES_MAX
from rocinante.client.flow_messages import (
    FLOW_COUNT,
    FLOW_GET,
    FLOW_WATCH,
    FlowSelection,
    selection_to_pb,
)
from rocinante.client.key_events import EventKind
from rocinante.client.log_watch import FLOW_INDEX_REQUEST, FLOW_LAG_PROBE
from rocinante.client.mirror.base import StreamingMirror, UnavailableTable
from rocinante.client.mirror.newest_records import NewestRecordFilter
from rocinante.client.mirror.node_clock import NodeClock
from rocinante.client.mirror.table import LazyBatchChange
from rocinante.client.streams import RESUMABLE_METADATA, ResumableStream
from rocinante.client.transport import ClientResponseStream
from rocinante.client.types import FlowChange
from rocinante.errors import OutOfRange, RocinanteError
from rocinante.flows import PAIRS, columnar
from rocinante.flows.batch import build_batch
from rocinante.flows.layout import HEADER_BYTES, KIND_OFFSET
from rocinante.formats.flow_messages import filter_from_message
from rocinante.limits import GRPC_MESSAGE_BYTES_MAX
from rocinante.pb.v1 import flow_pb2
from rocinante.tables.events import FlowKeyBuffer

_WATCH_STATE: Final = flow_pb2.WatchFlowsResponse.State
_RELOAD_FRACTION: Final = 0.9
"""After an overflow, the table must shrink to this fraction of the flows that did not fit."""
FlowChangeList = list[FlowChange]
FlowEventList = list[flow_pb2.FlowEvent]
FlowChangeCallback = Callable[[FlowChange], object]


class WritableFlowTable(Protocol):
    """Write interface of the table behind a flow mirror. A single thread modifies it, and holds `lock` across related
    changes."""

    lock: AbstractContextManager[object]
    has_value_filter: bool
    """Whether the filter has conditions on flow values, so that incoming batches may contain flows that do not
    match."""

    @property
    def index(self) -> int:
        """The log index up to which all changes have been applied."""

    @property
    def size_bytes(self) -> int:
        """Estimated memory usage of the table."""

    def count_flow_records(self) -> int:
        """Returns the number of records of all origins."""

    def filter_batch(self, batch: bytes) -> bytes:
        """Returns the records of a batch that match the mirror's filter, or empty bytes if none match."""

    def put(self, origin: str, batch: bytes) -> list[bytes]:
        """Applies a batch of flow records. Returns the keys of existing flows that were removed because they no longer
        match the filter."""

    def delete(self, origin: str, packed_keys: bytes, key_bytes: int) -> None:
        """Deletes flows by their keys. Keys that are not in the table are ignored."""

    def commit_changes(self, index: int) -> None:
        """Records that all changes up to this log index have been applied. The caller holds the lock."""


class StreamingFlowMirror[T: WritableFlowTable](StreamingMirror[T]):
    """Base class for flow mirrors that consume the cluster's flow change stream and apply it to a
    `WritableFlowTable`."""

    def __init__(
        self,
        connection: Connection,
        selection: FlowSelection | None,
        *,
        bytes_max: int,
        on_change: FlowChangeCallback | None = None,
        merges_changes: bool = False,
        reassignments_only: bool = False,
    ) -> None:
        """Creates the mirror. With `merges_changes`, `on_change` may get several writes as one change, and a
        reload in place of a long backlog.

        With `reassignments_only`, the table starts empty, also after a gap in the stream, and receives only deletions
        and changes of backends."""
        key_filter = selection_to_pb(selection) or flow_pb2.FlowFilter()
        self._count_request = flow_pb2.CountFlowsRequest(filter=key_filter, consistency=flow_pb2.STALE)
        self._flow_filter = filter_from_message(key_filter)
        del key_filter.tcp_state[:]
        key_filter.backend = ""
        self._request = flow_pb2.WatchFlowsRequest(
            filter=key_filter,
            batches=True,
            pieces=True,
            heartbeats=True,
            packed=True,
            merged=merges_changes or on_change is None,
        )
        self._reassignments_only = reassignments_only
        """A change takes effect with the next stream."""
        self._node_clock = NodeClock()
        self._overflow_flows = 0
        """A number of flows that is known to exceed the memory limit, or 0."""
        self._history = b""
        """The last history token received, which the node verifies for every new stream."""
        self._origins: set[str] = set()
        """With conditions on values: the origins from which the mirror has ever received a record."""
        self._newest_records: NewestRecordFilter | None = None
        """With conditions on values and several origins: the filter in front of the table that the stream feeds."""
        self.history_changes = 0
        """How often the mirror has found that the cluster was wiped, restored or rolled back."""
        self._loading_table: T | None = None
        """The replacement table that is still loading or has not reached `_load_target` yet."""
        self._load_target: tuple[int, float] | None = None
        """The cluster's index after the last snapshot chunk was received, and the time at which it was requested."""
        self._partial_events: list[flow_pb2.FlowEvent] = []
        """Buffered events of a log entry that has been only partially received."""
        super().__init__(connection, bytes_max, on_change)

    # --- table management

    def _create_table(self) -> T:
        """Creates an empty table for a full load."""
        raise NotImplementedError

    def _publish_table(self, table: T) -> None:
        """Makes a fully loaded table visible to readers."""
        self._table = table

    def _drop_table(self) -> None:
        super()._drop_table()
        self._loading_table = self._newest_records = None

    def after_fork(self) -> None:
        super().after_fork()
        if self._newest_records is not None:
            self._newest_records.all_records.after_fork()

    def _check_table_size(self, table: T) -> None:
        hidden_bytes = 0 if self._newest_records is None else self._newest_records.all_records.size_bytes
        self._check_memory_limit(table.size_bytes + hidden_bytes, "flows", "narrow the selection")

    def _report_full_load(self, table: T) -> None:
        """Reports the contents of a newly loaded table to `on_change`. Runs after `_publish_table`."""

    def _record_overflow(self) -> None:
        table = self._loading_table or self._underlying_table
        flows = 0 if isinstance(table, UnavailableTable) else table.count_flow_records()
        self._overflow_flows = min(flows, self._overflow_flows or flows)

    def _may_fit_again(self) -> bool:
        if not self._overflow_flows:
            return True
        endpoint = self._connection.router.pick_follower() or self._connection.router.seeds[0]
        try:
            flows = self._connection.query_node(FLOW_COUNT, self._count_request, endpoint).flows
        except RocinanteError:
            return False
        if flows > _RELOAD_FRACTION * self._overflow_flows:
            return False
        self._overflow_flows = flows  # applies if this reload fails too
        return True

    def _is_caught_up(self) -> bool:
        return self._loading_table is None and super()._is_caught_up()

    # --- `mirror` thread

    def _fetch_cluster_position(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        return self._connection.read(FLOW_GET, FLOW_INDEX_REQUEST, timeout_s, is_once=is_once).index

    def _open_stream(self, endpoint: str) -> ClientResponseStream[flow_pb2.WatchFlowsResponse]:
        self._partial_events = []
        table = self._loading_table or self._underlying_table
        if self._needs_full_load or isinstance(table, UnavailableTable) or not table.index:
            self._needs_full_load, self._load_target = True, None
            self._loading_table = self._create_table()
            needs_filter = len(self._origins) > 1 and not self._reassignments_only
            self._newest_records = NewestRecordFilter(self._flow_filter) if needs_filter else None
        self._request.history = self._history
        self._node_clock = NodeClock()
        self._resume_polling()
        self._request.reassignments = self._reassignments_only
        self._request.snapshot = self._needs_full_load and not self._request.reassignments
        self._request.may_reload = self._request.merged and not self._request.reassignments
        self._request.from_index = 0 if self._needs_full_load else table.index
        stream = self._connection.transport.open_stream(
            FLOW_WATCH,
            self._request,
            endpoint,
            metadata=RESUMABLE_METADATA,
            connect_timeout_s=None if self._stream is None else self._stream.connect_timeout_s,
        )
        if self._request.merged:
            stream.is_valid_merge = _has_only_events
        return stream

    def _consume_stream(self) -> None:
        self._try_finish_full_load()
        timeout_s = self._connection.caller.timeout_s
        stream: ResumableStream[flow_pb2.WatchFlowsResponse] = ResumableStream(
            self._connection, self._open_stream, timeout_s, prefers_follower=True
        )
        stream.monitor_lag(FLOW_LAG_PROBE, lambda: self._needs_full_load and self._request.snapshot, self._is_caught_up)
        try:
            for response in self._iter_messages(stream, stream.messages()):
                if response.history_changed:
                    self.history_changes += 1
                    self._history = b""
                    raise OutOfRange("the cluster was wiped, restored or rolled back")
                if response.reload:
                    raise OutOfRange("a snapshot is smaller than the pending changes")
                if response.state == _WATCH_STATE.FELL_BEHIND:
                    stream.reject_node(OutOfRange("the log entries that the mirror needs next are no longer retained"))
                else:
                    self._handle_response(response)
        except OutOfRange:
            self._needs_full_load = True
        finally:
            stream.close()

    def _handle_response(self, response: flow_pb2.WatchFlowsResponse) -> None:
        self._history = response.history or self._history
        for event in response.events:
            if columnar.is_columnar(batch := event.batch):
                event.batch = bytes(columnar.unpacked(batch, bytes_max=GRPC_MESSAGE_BYTES_MAX))
        if (self._flow_filter.states or self._flow_filter.backend) and not self._request.reassignments:
            self._origins.update(event.origin for event in response.events)
            if len(self._origins) > 1 and self._newest_records is None:
                raise OutOfRange("with a second datacenter, the mirror needs the records that it has discarded")
        if response.HasField("heartbeat"):
            confirmed_s = self._node_clock.to_local_s(response.heartbeat.clock_ms, time.monotonic())
            if response.heartbeat.index:
                self._record_heartbeat(response.heartbeat.index, confirmed_s)
                if response.state == _WATCH_STATE.SNAPSHOT_DONE or self._request.reassignments:
                    self._load_target = self._load_target or (response.heartbeat.index, confirmed_s)
            elif not self._request.from_index:
                return  # it only reports the clock, and the next response has the index from which the mirror starts
        if response.state != _WATCH_STATE.EVENTS:
            self._load_snapshot_chunk(response)
            return
        if self._request.reassignments and self._loading_table is not None:
            self._needs_full_load = False
        self._apply_response(response)

    def _load_snapshot_chunk(self, response: flow_pb2.WatchFlowsResponse) -> None:
        table = self._loading_table
        assert table is not None
        newest = self._newest_records
        for event in response.events:
            (table if newest is None else newest.all_records).put(event.origin, event.batch)
        if newest is not None and response.state == _WATCH_STATE.SNAPSHOT_DONE:
            for event in newest.list_matches(response.index):
                table.put(event.origin, event.batch)
        self._check_table_size(table)
        if response.state == _WATCH_STATE.SNAPSHOT_DONE:
            table.commit_changes(response.index)
            self._needs_full_load = False
            self._try_finish_full_load()

    def _try_finish_full_load(self) -> None:
        """Publishes the newly loaded table once it reaches the index that the cluster had after the last snapshot
        chunk. Before that, some chunks may be newer than others."""
        table = self._loading_table
        if table is None or self._needs_full_load:
            return
        if self._load_target is None:
            requested_s = time.monotonic()
            self._load_target = self._fetch_cluster_position(), requested_s
        index, requested_s = self._load_target
        if table.index < index:
            return
        self._publish_table(table)
        self._loading_table = self._load_target = None
        self._overflow_flows = 0
        self._mark_loaded(table.index, requested_s)
        if self._on_change is not None or self._request.reassignments:
            self._report_full_load(table)

    def _apply_response(self, response: flow_pb2.WatchFlowsResponse) -> None:
        """Applies the events of a watch response. Events of a partially received log entry are buffered until the rest
        arrives."""
        table = self._loading_table or self._underlying_table
        events = [*self._partial_events, *response.events]
        complete_count = sum(event.index <= response.index for event in events)
        events, self._partial_events = events[:complete_count], events[complete_count:]
        changes: FlowChangeList = []
        with atfork.fork_guard, table.lock:
            self._is_applying = True
            if (newest := self._newest_records) is not None:
                events = [translated for event in events for translated in newest.translate(event)]
            # With value filters, apply batches one at a time to detect the flows that stop matching.
            for group in [[event] for event in events] if table.has_value_filter else group_mergeable_events(events):
                self._apply_event_group(table, group, changes)
            table.commit_changes(max(table.index, response.index))
            self._is_applying = False
        self._check_table_size(table)
        if self._loading_table is not None:
            self._try_finish_full_load()
            return
        self._advance_position(table.index)
        for change in changes:
            self._notify_change(change)

    def _apply_event_group(self, table: T, events: FlowEventList, changes: FlowChangeList) -> None:
        """Applies a group of related events to the table, and appends the resulting changes for `on_change` to
        `changes`."""
        first_event = events[0]
        if first_event.type == flow_pb2.FlowEvent.PUT:
            merged = merge_batches([event.batch for event in events])
            removed_keys = tuple(table.put(first_event.origin, merged))
            if self._on_change:
                writes = [(events[-1].index, merged)] if self._request.merged else [(e.index, e.batch) for e in events]
                written = ((index, table.filter_batch(batch)) for index, batch in writes)
                changes += [LazyBatchChange(index, first_event.origin, batch) for index, batch in written if batch]
            kind = EventKind.DELETE
        else:
            table.delete(first_event.origin, first_event.packed_keys, first_event.key_bytes)
            removed_keys = (
                tuple(FlowKeyBuffer(first_event.packed_keys, first_event.key_bytes)) if self._on_change else ()
            )
            kind = EventKind(int(first_event.type))
        if removed_keys:
            changes.append(
                FlowChange(
                    kind, events[-1].index, first_event.origin, keys=removed_keys, is_expired=first_event.expired
                )
            )


def _has_only_events(response: flow_pb2.WatchFlowsResponse) -> bool:
    return response.state == _WATCH_STATE.EVENTS and not response.HasField("heartbeat")


def group_mergeable_events(events: Iterable[flow_pb2.FlowEvent]) -> Iterator[FlowEventList]:
    """Groups consecutive flow batch events of the same kind and source datacenter so that they can be applied as one
    batch. This helps a lagging mirror catch up, because the cost per flow is much lower in a large batch."""
    group: FlowEventList = []
    size = 0
    previous_key = None
    for event in events:
        batch = event.batch
        size += len(batch)
        kind = batch[KIND_OFFSET] if batch else 0
        key = (event.origin, kind) if kind in PAIRS else None
        if group and (key is None or key != previous_key or size > MIRROR_APPLY_BYTES_MAX):
            yield group
            group, size = [], len(batch)
        group.append(event)
        previous_key = key
    if group:
        yield group


def merge_batches(batches: list[bytes]) -> bytes:
    """Concatenates encoded flow batches with the same fixed-width record format into one batch."""
    if len(batches) == 1:
        return batches[0]
    kind = batches[0][KIND_OFFSET]
    payloads = [memoryview(batch)[HEADER_BYTES:] for batch in batches]
    return build_batch(kind, sum(map(len, payloads)) // PAIRS[kind].size, payloads)
