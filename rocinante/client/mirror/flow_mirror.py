"""`client.flows.mirror()`: a live copy of the flow table, or of a part of it, in the application's process.

    with client.flows.mirror() as mirror:
        found = mirror.get(flow)                        # local: no network, no lock
        mirror.wait(client.flows.put(record))           # until the copy has this write

Contract. The copy equals the cluster's table at the log index `index`. Log entries are applied completely, in order,
and without gaps, also after the death of a node. If no node keeps the next entries any more, the table is read anew,
and the old one is used until the new one is complete.

Any thread may read. `get` takes no lock. Methods that read many flows do so in pieces, as a node does. With a copy of
this process alone (`FlowCopy`) they may wait some milliseconds while a large batch is applied; with a shared one
(shared/) they never wait.

The stream is filtered only by conditions on the flows' keys. Conditions on states and backends are checked here
(`FlowFollower`): otherwise the stream would not report a flow that stopped matching.
"""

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
"""A look-up of no flow, whose answer has the index all the same."""
Changes = list[FlowChange]
Events = list[flow_pb2.FlowEvent]
Told = Callable[[FlowChange], object]


class Table(Protocol):
    """A table that the follower fills. One thread changes it, and holds `lock` during related changes."""

    lock: AbstractContextManager[object]
    looks_at_values: bool
    """Whether batches may have flows that are not selected."""

    @property
    def index(self) -> int:
        """The log index up to which the table is complete."""

    @property
    def size_bytes(self) -> int:
        """An estimate of its memory."""

    def meant(self, batch: bytes) -> bytes:
        """The selected part of a batch; empty where there is none."""

    def put(self, origin: str, batch: bytes) -> list[bytes]:
        """Applies a batch. Returns the keys of flows that were in the table and no longer match."""

    def delete(self, origin: str, packed_keys: bytes, key_bytes: int) -> None:
        """Deletes flows by their keys. Keys that are not in the table are ignored."""

    def settle(self, index: int) -> None:
        """The table is complete up to this index. Called with the lock."""


class FlowFollower(Follower):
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
        """A Table that is being read, or that has not reached `_goal` yet."""
        self._goal: tuple[int, float] | None = None
        """(the cluster's index when the last part had been read, the time of that question)."""
        self._parts: list[flow_pb2.FlowEvent] = []
        """Events of a log entry that has not arrived completely."""
        super().__init__(connection, bytes_max, on_change)

    # --- the table

    def _make(self) -> Table:
        """An empty table."""
        raise NotImplementedError

    def _show(self, table: Table) -> None:
        """The table is complete: readers use it from now on."""
        self._table = table

    def _drop(self) -> None:
        super()._drop()
        self._next = None

    def _told_all(self, table: Any) -> None:
        """Called after `_show`, for callers of `on_change`."""

    # --- the thread `mirror`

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
                    stream.refuse(OutOfRange("what follows the copy is no longer kept"))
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
        self._check_room(table.size_bytes, "flows", "select fewer")
        if answer.state == _STATE.SNAPSHOT_DONE:
            table.settle(answer.index)
            self._needs_all = False
            self._complete()

    def _complete(self) -> None:
        """Shows the new table as soon as it has reached the index that the cluster had when the last part was read.
        Until then some parts may be newer than others."""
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
        """Applies changes. Events of an incomplete log entry wait for the rest."""
        table: Table = self._next or self._own
        events = [*self._parts, *answer.events]
        whole = sum(event.index <= answer.index for event in events)
        events, self._parts = events[:whole], events[whole:]
        changes: Changes = []
        with atfork.busy, table.lock:
            self._is_changing = True
            # With conditions on values each batch is applied alone, to find the flows that no longer match.
            for some in [[event] for event in events] if table.looks_at_values else together(events):
                self._change(table, some, changes)
            table.settle(max(table.index, answer.index))
            self._is_changing = False
        self._check_room(table.size_bytes, "flows", "select fewer")
        if self._next is not None:
            self._complete()
            return
        self._reached(table.index)
        for change in changes:
            self._tell(change)

    def _change(self, table: Table, events: Events, changes: Changes) -> None:
        """Applies events that belong together, and collects them for `on_change`."""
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
    """Groups consecutive batches of one kind and origin, which can be applied as one. This lets a copy that is behind
    catch up, since a flow of a large batch costs a fraction of the time."""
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
    """A value that is equal for batches that can be joined; None for an event that stands alone."""
    kind = claim_of(event.batch).kind if event.batch else 0
    return (event.origin, kind) if kind in PAIRS else None


def joined_batch(batches: list[bytes]) -> bytes:
    """Joins batches of one fixed kind."""
    if len(batches) == 1:
        return batches[0]
    return joined(claim_of(batches[0]).kind, sum(claim_of(batch).count for batch in batches), map(payload, batches))


class FlowMirror(Mirror):
    """See the module; made by `client.flows.mirror`."""

    _table: Any
    """The present TableReads, or an object that stands for it while there is none."""

    @abstractmethod
    def get(self, flow: Flow) -> MirroredFlow | None:
        """The flow, or None where it does not exist. If several datacenters have it, the newest record counts. Takes a
        microsecond or a few, and never waits. Raises InvalidArgument, and Unavailable before the copy is complete."""

    def wait(self, written: int | PutFlowsResult | DeleteFlowsResult = 0, *, timeout_s: float | None = None) -> int:
        """Waits until the copy has the write at this log index, or the write with this result; without an argument,
        until the copy is complete. Returns its index. Raises Unavailable when the time is up, and ResourceExhausted
        when the flows take more than `bytes_max`."""
        return self._wait(position_of(written, "index"), timeout_s)

    @property
    def index(self) -> int:
        """The copy equals the table at this log index."""
        index: int = self._table.index
        return index

    def get_many(self, flows: bytes | FlowColumns | Flow | Iterable[Flow]) -> FlowsFound:
        """As `client.flows.get_many`, from the copy."""
        table, packed_keys = self._table, pack_keys(flows)
        age_ms = int(1000 * min(self.age_s, 1e12))
        index = table.index  # changes during the look-up may or may not be in the answer
        if not packed_keys:
            return FlowsFound(flow_pb2.PackedFlows(), index, age_ms)
        found = table.flows_lookup(packed_keys, 0)
        packed = flow_pb2.PackedFlows(
            found=found.found, origins=found.origins, batch=found.batch, variable=found.variable
        )
        return FlowsFound(packed, index, age_ms)

    def get_columns(
        self, flows: bytes | FlowColumns | Flow | Iterable[Flow], only: Sequence[str] = ()
    ) -> tuple[NDArray[intp], FlowColumns | None]:
        """As `client.flows.get_columns`, from the copy. `only`: read these columns, such as `("backend",
        "backend_port")`, which takes a fraction of the time; the others are 0."""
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
        """All flows. A flow that several datacenters have counts for each."""
        count: int = self._table.flows_count()
        return count

    def __iter__(self) -> Iterator[FlowEntry]:
        return self.list()

    def list(self, selection: FlowSelection | None = None, **conditions: Unpack[AllConditions]) -> Iterator[FlowEntry]:
        """All selected flows. Flows that change meanwhile may be missing."""
        return self._list(_filter(selected(selection, conditions)))

    def _list(self, asked: FlowFilter) -> Iterator[FlowEntry]:
        table, cursor = self._table, b""
        while True:
            page = table.flows_list(asked, FLOW_LIST_RECORDS_MAX, cursor, 0)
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
        """The number of the selected flows, in all and by the given columns."""
        found = self._table.flows_survey(_filter(selected(selection, conditions)), 0)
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
        """The first `limit` selected flows, by `bytes`, `packets`, `updated` or `expires`."""
        found = self._table.flows_first(_filter(selected(selection, conditions)), order, limit, 0)
        return tuple(MirroredFlow(key, value, origin) for origin, key, value in found)


def _filter(selection: FlowSelection | None) -> FlowFilter:
    return filter_from_message(selection_to_pb(selection) or flow_pb2.FlowFilter())


_EVERYTHING: Final = FlowFilter()


class FlowCopy(FlowFollower, FlowMirror):
    """A copy in this process alone, with its own threads to keep it up to date."""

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
        """Called in a forked child. The copy begins to follow the cluster at its first read."""
        super().after_fork()
        if self._is_changing:  # the fork did not wait for the end of a large change
            self._drop()
            self._is_loaded = self._is_changing = False
        for table in (self._own, self._next):
            if isinstance(table, MirrorTable):
                table.after_fork()
        self._sleep()

    # --- look-ups

    def get(self, flow: Flow) -> MirroredFlow | None:
        key = single_key(flow) or key_of(flow)
        single = self._table.single
        if single is not None:
            origin, find = single
            value = find(key)
            if value is not None:
                return MirroredFlow(key, value, origin)
        singles = self._table.singles
        if singles is None:
            return self._table.find_newest(key)  # type: ignore[no-any-return]
        found = [(value[8:16], origin, value) for origin, values in singles if (value := values.get(key)) is not None]
        if not found:
            return self._get_mapped(key, singles)
        _, origin, value = max(found, key=itemgetter(0))  # the first of several equally new records
        return MirroredFlow(key, value, origin)

    def _get_mapped(self, key: bytes, singles: Singles) -> MirroredFlow | None:
        """Finds a flow of IPv4 that was stored with mapped addresses."""
        if not self._table.has_wide_keys or not (other := twin(key)):
            return None
        found = (MirroredFlow(other, values[other], origin) for origin, values in singles if other in values)
        return next(found, None)

    # --- the thread `mirror`

    def _told_all(self, table: Any) -> None:
        self._tell(FlowChange(EventKind.RESET, table.index))
        cursor = b""
        while True:
            origin, batches, cursor = table.flows_batches(_EVERYTHING, cursor, 0)
            for batch in batches:
                self._tell(WrittenBatch(table.index, origin, batch))
            if not cursor:
                break
        self._tell(FlowChange(EventKind.SYNCED, table.index))
