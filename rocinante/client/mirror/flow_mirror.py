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
from rocinante.client.bounds import CLIENT_LIST_PAGE_RECORDS, TOGETHER_BYTES_MAX
from rocinante.client.connection import Connection
from rocinante.client.flow_lookup import FlowsFound, pack_keys
from rocinante.client.flow_messages import (
    FLOW_GET,
    FLOW_WATCH,
    AllConditions,
    Flow,
    FlowSelection,
    key_of,
    selected,
    selection_to_pb,
)
from rocinante.client.key_types import EventKind
from rocinante.client.mirror.base import Absent, Follower, Mirror, position_of
from rocinante.client.mirror.table import MirroredFlow, MirrorTable, Singles, WrittenBatch, check_columns
from rocinante.client.streams import MOVES, Resumable
from rocinante.client.types import DeleteFlowsResult, FlowChange, FlowCount, FlowCounts, FlowEntry, PutFlowsResult
from rocinante.errors import OutOfRange
from rocinante.flows import PAIRS, Backend, FlowColumns, FlowFilter, FlowTuple, TcpState, payload
from rocinante.flows.batch import claim_of, joined
from rocinante.flows.key import single_key, twin
from rocinante.formats.flow_messages import filter_from_message
from rocinante.limits import FLOW_LIST_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2
from rocinante.tables.aggregation import grouped
from rocinante.tables.events import PackedKeys

_STATE: Final = flow_pb2.WatchFlowsResponse.State
_NO_FLOW: Final = flow_pb2.GetFlowsRequest(packed_keys=FlowTuple(0, 0, bytes(4), 0, bytes(4), 0).key())
"""A lookup of a nonexistent flow, used only to obtain the log index from the response."""
Changes = list[FlowChange]
Events = list[flow_pb2.FlowEvent]
Told = Callable[[FlowChange], object]


class Table(Protocol):
    """Write interface of the table behind a flow mirror. A single thread modifies it, and holds `lock` across related
    changes."""

    lock: AbstractContextManager[object]
    looks_at_values: bool
    """Whether the filter has conditions on flow values, so that incoming batches may contain flows that do not
    match."""

    @property
    def index(self) -> int:
        """The log index up to which all changes have been applied."""

    @property
    def size_bytes(self) -> int:
        """Estimated memory usage of the table."""

    def meant(self, batch: bytes) -> bytes:
        """Returns the records of a batch that match the mirror's filter, or empty bytes if none match."""

    def put(self, origin: str, batch: bytes) -> list[bytes]:
        """Applies a batch of flow records. Returns the keys of existing flows that were removed because they no longer
        match the filter."""

    def delete(self, origin: str, packed_keys: bytes, key_bytes: int) -> None:
        """Deletes flows by their keys. Keys that are not in the table are ignored."""

    def settle(self, index: int) -> None:
        """Records that all changes up to this log index have been applied. The caller holds the lock."""


class FlowFollower(Follower):
    """Base class for flow mirrors that consume the cluster's flow change stream and apply it to a
    `WritableFlowTable`."""
    def __init__(
        self,
        connection: Connection,
        selection: FlowSelection | None,
        *,
        bytes_max: int,
        on_change: Told | None = None,
    ) -> None:
        by_keys = selection_to_pb(selection) or flow_pb2.FlowFilter()
        self._asked = filter_from_message(by_keys)
        del by_keys.tcp_state[:]
        by_keys.backend = ""
        self._request = flow_pb2.WatchFlowsRequest(filter=by_keys, batches=True, pieces=True)
        self._next: Table | None = None
        """The replacement table that is still loading or has not reached `_load_target` yet."""
        self._goal: tuple[int, float] | None = None
        """The cluster's index after the last snapshot chunk was received, and the time at which it was requested."""
        self._parts: list[flow_pb2.FlowEvent] = []
        """Buffered events of a log entry that has been only partially received."""
        super().__init__(connection, bytes_max, on_change)

    # --- table management

    def _make(self) -> Table:
        """Creates an empty table for a full load."""
        raise NotImplementedError

    def _show(self, table: Table) -> None:
        """Makes a fully loaded table visible to readers."""
        self._table = table

    def _drop(self) -> None:
        super()._drop()
        self._next = None

    def _told_all(self, table: Any) -> None:
        """Reports the contents of a newly loaded table to `on_change`. Runs after `_publish_table`."""

    # --- `mirror` thread

    def _ask(self, timeout_s: float | None = None, *, is_once: bool = False) -> int:
        return self._connection.read(FLOW_GET, _NO_FLOW, timeout_s, is_once=is_once).index

    def _open(self, endpoint: str) -> Any:
        self._parts = []
        written = self._next or self._own
        if self._needs_all or isinstance(written, Absent) or not written.index:
            self._needs_all, self._goal = True, None
            self._next = self._make()
        self._request.snapshot = self._needs_all
        self._request.from_index = 0 if self._needs_all else written.index
        return self._connection.transport.follow(FLOW_WATCH, self._request, endpoint, metadata=MOVES)

    def _follow(self) -> None:
        self._complete()
        timeout_s = self._connection.caller.timeout_s
        stream: Resumable[flow_pb2.WatchFlowsResponse] = Resumable(self._connection, self._open, timeout_s)
        try:
            for answer in self._messages(stream, stream.messages()):
                if answer.state == _STATE.FELL_BEHIND:
                    stream.refuse(OutOfRange("the log entries that the mirror needs next are no longer retained"))
                elif answer.state == _STATE.EVENTS:
                    self._take(answer)
                else:
                    self._load(answer)
        except OutOfRange:
            self._needs_all = True

    def _load(self, answer: flow_pb2.WatchFlowsResponse) -> None:
        table = self._next
        assert table is not None
        for event in answer.events:
            table.put(event.origin, event.batch)
        self._check_room(table.size_bytes, "flows", "narrow the selection")
        if answer.state == _STATE.SNAPSHOT_DONE:
            table.settle(answer.index)
            self._needs_all = False
            self._complete()

    def _complete(self) -> None:
        """Publishes the newly loaded table once it reaches the index that the cluster had after the last snapshot
        chunk. Before that, some chunks may be newer than others."""
        table = self._next
        if table is None or self._needs_all:
            return
        if self._goal is None:
            asked_s = time.monotonic()
            self._goal = self._ask(), asked_s
        index, asked_s = self._goal
        if table.index < index:
            return
        self._next = self._goal = None
        self._show(table)
        self._loaded(table.index, asked_s)
        if self._on_change is not None:
            self._told_all(table)

    def _take(self, answer: flow_pb2.WatchFlowsResponse) -> None:
        """Applies the events of a watch response. Events of a partially received log entry are buffered until the rest
        arrives."""
        table: Table = self._next or self._own
        events = [*self._parts, *answer.events]
        whole = sum(event.index <= answer.index for event in events)
        events, self._parts = events[:whole], events[whole:]
        changes: Changes = []
        with atfork.busy, table.lock:
            self._is_changing = True
            # With value filters, apply batches one at a time to detect the flows that stop matching.
            for some in [[event] for event in events] if table.looks_at_values else together(events):
                self._change(table, some, changes)
            table.settle(max(table.index, answer.index))
            self._is_changing = False
        self._check_room(table.size_bytes, "flows", "narrow the selection")
        if self._next is not None:
            self._complete()
            return
        self._reached(table.index)
        for change in changes:
            self._tell(change)

    def _change(self, table: Table, events: Events, changes: Changes) -> None:
        """Applies a group of related events to the table, and appends the resulting changes for `on_change` to
        `changes`."""
        first = events[0]
        if first.type == flow_pb2.FlowEvent.PUT:
            gone = tuple(table.put(first.origin, joined_batch([event.batch for event in events])))
            if self._on_change:
                written = ((event.index, table.meant(event.batch)) for event in events)
                changes += [WrittenBatch(index, first.origin, batch) for index, batch in written if batch]
            kind = EventKind.DELETE
        else:
            table.delete(first.origin, first.packed_keys, first.key_bytes)
            gone = tuple(PackedKeys(first.packed_keys, first.key_bytes)) if self._on_change else ()
            kind = EventKind(int(first.type))
        if gone:
            changes.append(FlowChange(kind, events[-1].index, first.origin, keys=gone))


def together(events: Iterable[flow_pb2.FlowEvent]) -> Iterator[Events]:
    """Groups consecutive batch events of the same kind and origin so that they can be applied as one batch. This helps
    a lagging mirror catch up, because the cost per flow is much lower in a large batch."""
    some: Events = []
    size = 0
    for event in events:
        size += len(event.batch)
        if some and (_kind(event) != _kind(some[0]) or not _kind(event) or size > TOGETHER_BYTES_MAX):
            yield some
            some, size = [], len(event.batch)
        some.append(event)
    if some:
        yield some


def _kind(event: flow_pb2.FlowEvent) -> tuple[str, int] | None:
    """Returns a key that is equal for events whose batches can be merged, or None if the event cannot be merged."""
    kind = claim_of(event.batch).kind if event.batch else 0
    return (event.origin, kind) if kind in PAIRS else None


def joined_batch(batches: list[bytes]) -> bytes:
    """Concatenates batches of the same fixed-width kind into one batch."""
    if len(batches) == 1:
        return batches[0]
    return joined(claim_of(batches[0]).kind, sum(claim_of(batch).count for batch in batches), map(payload, batches))


class FlowMirror(Mirror):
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
        return self._wait(position_of(written, "index"), timeout_s)

    @property
    def index(self) -> int:
        """The log index at which the mirror equals the cluster's flow table."""
        index: int = self._table.index
        return index

    def get_many(self, flows: bytes | FlowColumns | Flow | Iterable[Flow]) -> FlowsFound:
        """Looks up many flows in the mirror, like `client.flows.get_many`."""
        table, packed_keys = self._table, pack_keys(flows)
        age_ms = int(1000 * min(self.age_s, 1e12))
        index = table.index  # changes applied during the lookup may or may not be in the result
        if not packed_keys:
            return FlowsFound(flow_pb2.PackedFlows(), index, age_ms)
        found = table.lookup_packed_flows(packed_keys, 0)
        packed = flow_pb2.PackedFlows(
            found=found.found, origins=found.origins, batch=found.batch, variable=found.variable
        )
        return FlowsFound(packed, index, age_ms)

    def get_columns(
        self, flows: bytes | FlowColumns | Flow | Iterable[Flow], only: Sequence[str] = ()
    ) -> tuple[NDArray[intp], FlowColumns | None]:
        """Looks up many flows in the mirror and returns them as columns, like `client.flows.get_columns`.

        `only` limits the columns that are read, for example to `("backend", "backend_port")`, which is much faster. The
        other columns are 0."""
        packed_keys = pack_keys(flows)
        check_columns(only)
        if only:
            found: tuple[NDArray[intp], FlowColumns] | None = self._table.find_columns(packed_keys, only)
            if found is not None:
                return found
        answer = self.get_many(packed_keys)
        return answer.rows, answer.columns()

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
        return self._list(_filter(selected(selection, conditions)))

    def _list(self, asked: FlowFilter) -> Iterator[FlowEntry]:
        table, cursor = self._table, b""
        while True:
            page = table.list_flows(asked, FLOW_LIST_RECORDS_MAX, cursor, 0)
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
        found = self._table.count_flows_by_group(_filter(selected(selection, conditions)), 0)
        groups = grouped(found, by_backend=by_backend, by_tcp_state=by_tcp_state)
        counts = (
            FlowCount(
                count,
                TcpState(group.tcp_state) if by_tcp_state else None,
                Backend(group.address, group.port) if group.address else None,
                group.name.decode(),
            )
            for group, count in groups.most_common()
        )
        return FlowCounts(found.total(), tuple(counts))

    def first(
        self,
        order: str,
        selection: FlowSelection | None = None,
        *,
        limit: int = CLIENT_LIST_PAGE_RECORDS,
        **conditions: Unpack[AllConditions],
    ) -> tuple[FlowEntry, ...]:
        """Returns the top `limit` matching flows, ordered by `bytes`, `packets`, `updated` or `expires`."""
        found = self._table.get_top_flows(_filter(selected(selection, conditions)), order, limit, 0)
        return tuple(MirroredFlow(key, value, origin) for origin, key, value in found)


def _filter(selection: FlowSelection | None) -> FlowFilter:
    return filter_from_message(selection_to_pb(selection) or flow_pb2.FlowFilter())


_EVERYTHING: Final = FlowFilter()


class FlowCopy(FlowFollower, FlowMirror):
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
        self._run_threads()
        self._wait_first(timeout_s)

    def _make(self) -> Table:
        return MirrorTable(self._asked, columns_only=self._columns_only)

    def end(self) -> None:
        super().end()
        self._drop()

    def after_fork(self) -> None:
        """Resets the mirror in a forked child. Mirroring resumes on the first read."""
        super().after_fork()
        if self._is_changing:  # the fork interrupted a large update, so the table is inconsistent
            self._drop()
            self._is_loaded = self._is_changing = False
        for table in (self._own, self._next):
            if isinstance(table, MirrorTable):
                table.after_fork()
        self._sleep()

    # --- lookups

    def get(self, flow: Flow) -> MirroredFlow | None:
        key = single_key(flow) or key_of(flow)
        single = self._table.sole_origin
        if single is not None:
            origin, find = single
            value = find(key)
            if value is not None:
                return MirroredFlow(key, value, origin)
        singles = self._table.origin_dicts
        if singles is None:
            return self._table.find_newest(key)  # type: ignore[no-any-return]
        found = [(value[8:16], origin, value) for origin, values in singles if (value := values.get(key)) is not None]
        if not found:
            return self._get_mapped(key, singles)
        _, origin, value = max(found, key=itemgetter(0))  # on a tie, the first origin wins
        return MirroredFlow(key, value, origin)

    def _get_mapped(self, key: bytes, singles: Singles) -> MirroredFlow | None:
        """Finds an IPv4 flow that was stored with IPv4-mapped IPv6 addresses."""
        if not self._table.has_ipv6_keys or not (other := twin(key)):
            return None
        found = (MirroredFlow(other, values[other], origin) for origin, values in singles if other in values)
        return next(found, None)

    # --- `mirror` thread

    def _told_all(self, table: Any) -> None:
        self._tell(FlowChange(EventKind.RESET, table.index))
        cursor = b""
        while True:
            origin, batches, cursor = table.export_flow_batches(_EVERYTHING, cursor, 0)
            for batch in batches:
                self._tell(WrittenBatch(table.index, origin, batch))
            if not cursor:
                break
        self._tell(FlowChange(EventKind.SYNCED, table.index))
