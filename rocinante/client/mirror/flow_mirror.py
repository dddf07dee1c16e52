"""Flow mirror (`client.flows.mirror()`): a live in-process copy of the flow table, or of a filtered part of it.

    with client.flows.mirror() as mirror:
        entry = mirror.get(flow)                        # local: no network, no lock
        mirror.wait(client.flows.put(record))           # until the mirror has applied this write

The mirror equals the cluster's table at log index `index`. Log entries are applied atomically, in order and without
gaps, even across node failures. If no node retains the next entries, the table is reloaded, and the old one is served
until the new one is complete.

Reads are thread-safe, and `get` is lock-free. Bulk reads proceed in chunks, as on a node. On a process-local mirror
(`LocalFlowMirror`) they may block for a few milliseconds while a large batch is applied; on a shared mirror (shared/)
they never block.

The server filters the stream only by conditions on flow keys. Conditions on TCP state and backend are evaluated locally
(`StreamingFlowMirror`), because otherwise the stream would not report a flow that stops matching."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from operator import itemgetter
from typing import Any, Final, Protocol, Unpack

from numpy import intp
from numpy.typing import NDArray

from rocinante.client import atfork
from rocinante.client.connection import Connection
from rocinante.client.constants import CLIENT_LIST_PAGE_RECORDS, MIRROR_APPLY_BYTES_MAX
from rocinante.client.flow_lookup import FlowLookupResult, pack_keys
from rocinante.client.flow_messages import (
    FLOW_GET,
    FLOW_WATCH,
    AllConditions,
    Flow,
    FlowSelection,
    pack_flow_key,
    selected,
    selection_to_pb,
)
from rocinante.client.key_types import EventKind
from rocinante.client.mirror.base import BaseMirror, StreamingMirror, UnavailableTable, get_write_position
from rocinante.client.mirror.table import LazyBatchChange, MirroredFlow, MirrorTable, OriginDicts, check_columns
from rocinante.client.streams import RESUMABLE_METADATA, ResumableStream
from rocinante.client.types import DeleteFlowsResult, FlowChange, FlowCount, FlowCounts, FlowEntry, PutFlowsResult
from rocinante.errors import OutOfRange
from rocinante.flows import PAIRS, Backend, FlowColumns, FlowFilter, FlowTuple, TcpState, payload
from rocinante.flows.batch import build_batch, peek_header
from rocinante.flows.key import alternate_key, fast_ipv4_key
from rocinante.formats.flow_messages import filter_from_message
from rocinante.limits import FLOW_LIST_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2
from rocinante.tables.aggregation import merge_groups
from rocinante.tables.events import FlowKeyBuffer

_WATCH_STATE: Final = flow_pb2.WatchFlowsResponse.State
_INDEX_PROBE_REQUEST: Final = flow_pb2.GetFlowsRequest(packed_keys=FlowTuple(0, 0, bytes(4), 0, bytes(4), 0).key())
"""A lookup of a nonexistent flow, used only to obtain the log index from the response."""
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

    def filter_batch(self, batch: bytes) -> bytes:
        """Returns the records of a batch that match the mirror's filter, or empty bytes if none match."""

    def put(self, origin: str, batch: bytes) -> list[bytes]:
        """Applies a batch of flow records. Returns the keys of existing flows that were removed because they no longer
        match the filter."""

    def delete(self, origin: str, packed_keys: bytes, key_bytes: int) -> None:
        """Deletes flows by their keys. Keys that are not in the table are ignored."""

    def commit_changes(self, index: int) -> None:
        """Records that all changes up to this log index have been applied. The caller holds the lock."""


class StreamingFlowMirror(StreamingMirror):
    """Base class for flow mirrors that consume the cluster's flow change stream and apply it to a
    `WritableFlowTable`."""

    def __init__(
        self,
        connection: Connection,
        selection: FlowSelection | None,
        *,
        bytes_max: int,
        on_change: FlowChangeCallback | None = None,
    ) -> None:
        key_filter = selection_to_pb(selection) or flow_pb2.FlowFilter()
        self._flow_filter = filter_from_message(key_filter)
        del key_filter.tcp_state[:]
        key_filter.backend = ""
        self._request = flow_pb2.WatchFlowsRequest(filter=key_filter, batches=True, pieces=True)
        self._loading_table: WritableFlowTable | None = None
        """The replacement table that is still loading or has not reached `_load_target` yet."""
        self._load_target: tuple[int, float] | None = None
        """The cluster's index after the last snapshot chunk was received, and the time at which it was requested."""
        self._partial_events: list[flow_pb2.FlowEvent] = []
        """Buffered events of a log entry that has been only partially received."""
        super().__init__(connection, bytes_max, on_change)

    # --- table management

    def _create_table(self) -> WritableFlowTable:
        """Creates an empty table for a full load."""
        raise NotImplementedError

    def _publish_table(self, table: WritableFlowTable) -> None:
        """Makes a fully loaded table visible to readers."""
        self._table = table

    def _drop_table(self) -> None:
        super()._drop_table()
        self._loading_table = None

    def _report_full_load(self, table: Any) -> None:
        """Reports the contents of a newly loaded table to `on_change`. Runs after `_publish_table`."""

    # --- `mirror` thread

    def _fetch_cluster_position(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        return self._connection.read(FLOW_GET, _INDEX_PROBE_REQUEST, timeout_s, is_once=is_once).index

    def _open_stream(self, endpoint: str) -> Any:
        self._partial_events = []
        table = self._loading_table or self._underlying_table
        if self._needs_full_load or isinstance(table, UnavailableTable) or not table.index:
            self._needs_full_load, self._load_target = True, None
            self._loading_table = self._create_table()
        self._request.snapshot = self._needs_full_load
        self._request.from_index = 0 if self._needs_full_load else table.index
        return self._connection.transport.open_stream(FLOW_WATCH, self._request, endpoint, metadata=RESUMABLE_METADATA)

    def _consume_stream(self) -> None:
        self._try_finish_full_load()
        timeout_s = self._connection.caller.timeout_s
        stream: ResumableStream[flow_pb2.WatchFlowsResponse] = ResumableStream(
            self._connection, self._open_stream, timeout_s
        )
        try:
            for response in self._iter_messages(stream, stream.messages()):
                if response.state == _WATCH_STATE.FELL_BEHIND:
                    stream.reject_node(OutOfRange("the log entries that the mirror needs next are no longer retained"))
                elif response.state == _WATCH_STATE.EVENTS:
                    self._apply_response(response)
                else:
                    self._load_snapshot_chunk(response)
        except OutOfRange:
            self._needs_full_load = True

    def _load_snapshot_chunk(self, response: flow_pb2.WatchFlowsResponse) -> None:
        table = self._loading_table
        assert table is not None
        for event in response.events:
            table.put(event.origin, event.batch)
        self._check_memory_limit(table.size_bytes, "flows", "narrow the selection")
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
        self._loading_table = self._load_target = None
        self._publish_table(table)
        self._mark_loaded(table.index, requested_s)
        if self._on_change is not None:
            self._report_full_load(table)

    def _apply_response(self, response: flow_pb2.WatchFlowsResponse) -> None:
        """Applies the events of a watch response. Events of a partially received log entry are buffered until the rest
        arrives."""
        table: WritableFlowTable = self._loading_table or self._underlying_table
        events = [*self._partial_events, *response.events]
        complete_count = sum(event.index <= response.index for event in events)
        events, self._partial_events = events[:complete_count], events[complete_count:]
        changes: FlowChangeList = []
        with atfork.fork_guard, table.lock:
            self._is_applying = True
            # With value filters, apply batches one at a time to detect the flows that stop matching.
            for group in [[event] for event in events] if table.has_value_filter else group_mergeable_events(events):
                self._apply_event_group(table, group, changes)
            table.commit_changes(max(table.index, response.index))
            self._is_applying = False
        self._check_memory_limit(table.size_bytes, "flows", "narrow the selection")
        if self._loading_table is not None:
            self._try_finish_full_load()
            return
        self._advance_position(table.index)
        for change in changes:
            self._notify_change(change)

    def _apply_event_group(self, table: WritableFlowTable, events: FlowEventList, changes: FlowChangeList) -> None:
        """Applies a group of related events to the table, and appends the resulting changes for `on_change` to
        `changes`."""
        first_event = events[0]
        if first_event.type == flow_pb2.FlowEvent.PUT:
            removed_keys = tuple(table.put(first_event.origin, merge_batches([event.batch for event in events])))
            if self._on_change:
                written = ((event.index, table.filter_batch(event.batch)) for event in events)
                changes += [LazyBatchChange(index, first_event.origin, batch) for index, batch in written if batch]
            kind = EventKind.DELETE
        else:
            table.delete(first_event.origin, first_event.packed_keys, first_event.key_bytes)
            removed_keys = (
                tuple(FlowKeyBuffer(first_event.packed_keys, first_event.key_bytes)) if self._on_change else ()
            )
            kind = EventKind(int(first_event.type))
        if removed_keys:
            changes.append(FlowChange(kind, events[-1].index, first_event.origin, keys=removed_keys))


def group_mergeable_events(events: Iterable[flow_pb2.FlowEvent]) -> Iterator[FlowEventList]:
    """Groups consecutive flow batch events of the same kind and source datacenter so that they can be applied as one
    batch. This helps a lagging mirror catch up, because the cost per flow is much lower in a large batch."""
    group: FlowEventList = []
    size = 0
    for event in events:
        size += len(event.batch)
        if group and (
            _get_merge_key(event) != _get_merge_key(group[0])
            or not _get_merge_key(event)
            or size > MIRROR_APPLY_BYTES_MAX
        ):
            yield group
            group, size = [], len(event.batch)
        group.append(event)
    if group:
        yield group


def _get_merge_key(event: flow_pb2.FlowEvent) -> tuple[str, int] | None:
    """Returns a key that is equal for events whose batches can be merged, or None if the event cannot be merged."""
    kind = peek_header(event.batch).kind if event.batch else 0
    return (event.origin, kind) if kind in PAIRS else None


def merge_batches(batches: list[bytes]) -> bytes:
    """Concatenates encoded flow batches with the same fixed-width record format into one batch."""
    if len(batches) == 1:
        return batches[0]
    return build_batch(
        peek_header(batches[0]).kind, sum(peek_header(batch).count for batch in batches), map(payload, batches)
    )


class FlowMirror(BaseMirror):
    """A live local copy of the flow table, created by `client.flows.mirror`."""

    _table: Any
    """The current `MirrorReadMixin` table, or a placeholder while none is available."""

    @abstractmethod
    def get(self, flow: Flow) -> MirroredFlow | None:
        """Returns the flow, or None if it does not exist. If several datacenters have the flow, returns the newest
        record.

        Takes about one to a few microseconds and never blocks. Raises InvalidArgument, or Unavailable if the mirror is
        not loaded yet."""

    def wait(self, written: int | PutFlowsResult | DeleteFlowsResult = 0, *, timeout_s: float | None = None) -> int:
        """Waits until the mirror has applied a write, given as a log index or as the write's result, and returns the
        mirror's index. Without an argument, waits until the mirror is loaded.

        Raises Unavailable on timeout, and ResourceExhausted if the flows exceed `bytes_max`."""
        return self._wait_for_position(get_write_position(written, "index"), timeout_s)

    @property
    def index(self) -> int:
        """The log index at which the mirror equals the cluster's flow table."""
        index: int = self._table.index
        return index

    def get_many(self, flows: bytes | FlowColumns | Flow | Iterable[Flow]) -> FlowLookupResult:
        """Looks up many flows in the mirror, like `client.flows.get_many`."""
        table, packed_keys = self._table, pack_keys(flows)
        age_ms = int(1000 * min(self.age_s, 1e12))
        index = table.index  # changes applied during the lookup may or may not be in the result
        if not packed_keys:
            return FlowLookupResult(flow_pb2.PackedFlows(), index, age_ms)
        result = table.lookup_packed_flows(packed_keys, 0)
        packed = flow_pb2.PackedFlows(
            found=result.found, origins=result.origins, batch=result.batch, variable=result.variable
        )
        return FlowLookupResult(packed, index, age_ms)

    def get_columns(
        self, flows: bytes | FlowColumns | Flow | Iterable[Flow], only: Sequence[str] = ()
    ) -> tuple[NDArray[intp], FlowColumns | None]:
        """Looks up many flows in the mirror and returns them as columns, like `client.flows.get_columns`.

        `only` limits the columns that are read, for example to `("backend", "backend_port")`, which is much faster. The
        other columns are 0."""
        packed_keys = pack_keys(flows)
        check_columns(only)
        if only:
            result: tuple[NDArray[intp], FlowColumns] | None = self._table.find_columns(packed_keys, only)
            if result is not None:
                return result
        lookup_result = self.get_many(packed_keys)
        return lookup_result.rows, lookup_result.columns()

    def __contains__(self, flow: Flow) -> bool:
        return self.get(flow) is not None

    def __len__(self) -> int:
        """Returns the number of flows. A flow that exists in several datacenters is counted once per datacenter."""
        count: int = self._table.count_flow_records()
        return count

    def __iter__(self) -> Iterator[FlowEntry]:
        return self.list()

    def list(self, selection: FlowSelection | None = None, **conditions: Unpack[AllConditions]) -> Iterator[FlowEntry]:
        """Iterates over the flows that match the selection. Flows that change during the iteration may be skipped."""
        return self._iter_flows(_build_filter(selected(selection, conditions)))

    def _iter_flows(self, flow_filter: FlowFilter) -> Iterator[FlowEntry]:
        table, cursor = self._table, b""
        while True:
            page = table.list_flows(flow_filter, FLOW_LIST_RECORDS_MAX, cursor, 0)
            for origin, key, value in page.flows:
                yield MirroredFlow(key, value, origin)
            cursor = page.cursor
            if not cursor:
                return

    def count(
        self,
        selection: FlowSelection | None = None,
        *,
        by_backend: bool = False,
        by_tcp_state: bool = False,
        **conditions: Unpack[AllConditions],
    ) -> FlowCounts:
        """Counts the flows that match the selection, in total and optionally grouped by backend or TCP state."""
        group_counts = self._table.count_flows_by_group(_build_filter(selected(selection, conditions)), 0)
        groups = merge_groups(group_counts, by_backend=by_backend, by_tcp_state=by_tcp_state)
        counts = (
            FlowCount(
                count,
                TcpState(group.tcp_state) if by_tcp_state else None,
                Backend(group.address, group.port) if group.address else None,
                group.name.decode(),
            )
            for group, count in groups.most_common()
        )
        return FlowCounts(group_counts.total(), tuple(counts))

    def first(
        self,
        order: str,
        selection: FlowSelection | None = None,
        *,
        limit: int = CLIENT_LIST_PAGE_RECORDS,
        **conditions: Unpack[AllConditions],
    ) -> tuple[FlowEntry, ...]:
        """Returns the top `limit` matching flows, ordered by `bytes`, `packets`, `updated` or `expires`."""
        top_flows = self._table.get_top_flows(_build_filter(selected(selection, conditions)), order, limit, 0)
        return tuple(MirroredFlow(key, value, origin) for origin, key, value in top_flows)


def _build_filter(selection: FlowSelection | None) -> FlowFilter:
    return filter_from_message(selection_to_pb(selection) or flow_pb2.FlowFilter())


_MATCH_ALL: Final = FlowFilter()


class LocalFlowMirror(StreamingFlowMirror, FlowMirror):
    """A flow mirror that is private to one process and updated by its own threads."""

    def __init__(
        self,
        connection: Connection,
        selection: FlowSelection | None,
        *,
        columns_only: bool,
        bytes_max: int,
        on_change: Callable[[FlowChange], object] | None,
        timeout_s: float | None,
    ) -> None:
        self._columns_only = columns_only
        super().__init__(connection, selection, bytes_max=bytes_max, on_change=on_change)
        self._start_threads()
        self._wait_for_initial_load(timeout_s)

    def _create_table(self) -> WritableFlowTable:
        return MirrorTable(self._flow_filter, columns_only=self._columns_only)

    def end(self) -> None:
        super().end()
        self._drop_table()

    def after_fork(self) -> None:
        """Resets the mirror in a forked child. Mirroring resumes on the first read."""
        super().after_fork()
        if self._is_applying:  # the fork interrupted a large update, so the table is inconsistent
            self._drop_table()
            self._is_loaded = self._is_applying = False
        for table in (self._underlying_table, self._loading_table):
            if isinstance(table, MirrorTable):
                table.after_fork()
        self._suspend_until_first_read()

    # --- lookups

    def get(self, flow: Flow) -> MirroredFlow | None:
        key = fast_ipv4_key(flow) or pack_flow_key(flow)
        sole_origin = self._table.sole_origin
        if sole_origin is not None:
            origin, get_value = sole_origin
            value = get_value(key)
            if value is not None:
                return MirroredFlow(key, value, origin)
        origin_dicts = self._table.origin_dicts
        if origin_dicts is None:
            return self._table.find_newest_record(key)  # type: ignore[no-any-return]
        candidates = [
            (value[8:16], origin, value) for origin, values in origin_dicts if (value := values.get(key)) is not None
        ]
        if not candidates:
            return self._get_ipv4_mapped(key, origin_dicts)
        _, origin, value = max(candidates, key=itemgetter(0))  # on a tie, the first origin wins
        return MirroredFlow(key, value, origin)

    def _get_ipv4_mapped(self, key: bytes, origin_dicts: OriginDicts) -> MirroredFlow | None:
        """Finds an IPv4 flow that was stored with IPv4-mapped IPv6 addresses."""
        if not self._table.has_ipv6_keys or not (mapped_key := alternate_key(key)):
            return None
        candidates = (
            MirroredFlow(mapped_key, values[mapped_key], origin)
            for origin, values in origin_dicts
            if mapped_key in values
        )
        return next(candidates, None)

    # --- `mirror` thread

    def _report_full_load(self, table: Any) -> None:
        self._notify_change(FlowChange(EventKind.RESET, table.index))
        cursor = b""
        while True:
            origin, batches, cursor = table.export_flow_batches(_MATCH_ALL, cursor, 0)
            for batch in batches:
                self._notify_change(LazyBatchChange(table.index, origin, batch))
            if not cursor:
                break
        self._notify_change(FlowChange(EventKind.SYNCED, table.index))
