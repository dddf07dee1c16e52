"""Flow mirror (`client.flows.mirror()`): a live in-process copy of the flow table, or of a filtered part of it.

    with client.flows.mirror() as mirror:
        entry = mirror.get(flow)                        # local: no network, no lock
        mirror.wait(client.flows.put(record))           # until the mirror has applied this write

The mirror equals the cluster's table at log index `index`. Log entries are applied atomically, in order and without
gaps, even across node failures. If no node retains the next entries, the table is reloaded, and the old one is served
until the new one is complete.

Reads are thread-safe, and `get` is lock-free. Bulk reads proceed in chunks, as on a node. On a process-local mirror
(`LocalFlowMirror`) they may block for a few milliseconds while a large batch is applied; on a shared mirror (shared/)
they never block."""

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Final, Unpack

from numpy import intp
from numpy.typing import NDArray

from rocinante.client.connection import Connection
from rocinante.client.constants import CLIENT_LIST_PAGE_RECORDS
from rocinante.client.flow_lookup import FlowLookupResult, pack_keys
from rocinante.client.flow_messages import (
    AllConditions,
    Flow,
    FlowSelection,
    pack_flow_key,
    selected,
    selection_to_pb,
)
from rocinante.client.key_events import EventKind
from rocinante.client.mirror.base import BaseMirror, get_write_position
from rocinante.client.mirror.flow_stream import StreamingFlowMirror
from rocinante.client.mirror.table import (
    LazyBatchChange,
    MirroredFlow,
    MirrorReadMixin,
    MirrorTable,
    OriginDicts,
    check_columns,
)
from rocinante.client.types import DeleteFlowsResult, FlowChange, FlowCount, FlowCounts, FlowEntry, PutFlowsResult
from rocinante.flows import Backend, FlowColumns, FlowFilter, TcpState
from rocinante.flows.key import alternate_key
from rocinante.formats.flow_messages import filter_from_message
from rocinante.limits import FLOW_LIST_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2
from rocinante.tables.aggregation import merge_groups
from rocinante.tables.record_copies import are_copies, read_deadline_ms


class FlowMirror(BaseMirror):
    """A live local copy of the flow table, created by `client.flows.mirror`.

    It supports `len(mirror)`, `flow in mirror` and `for entry in mirror`, also in asyncio. Reads are thread-safe.

    - The mirror reads from a random follower or learner, and from the leader only if none accepts it. If its node dies
      or is partitioned, it resumes from another without a gap. If the cluster was wiped, restored or rolled back, it
      reloads.
    - Log entries are applied atomically. An expired flow stays for about a second, or for as long as the cluster is
      unreachable.
    - An IPv4 flow uses 358 bytes, or 106 with `columns_only`. Above `bytes_max`, lookups raise ResourceExhausted. The
      mirror reloads when the table has shrunk, or else about once an hour.
    - `origin="dc1"` selects one datacenter's flows; otherwise the newest record of each flow is used. Filters on state
      or backend save memory but not traffic, because the mirror applies them locally. With flows of several
      datacenters, such a mirror also needs 106 bytes for every record, matching or not.
    - Processes that share a mirror must use the same user, release, endpoints, token and filters. If the one that
      follows the cluster exits, another takes over within half a second, and the last one removes the files. An IPv4
      flow uses 290 bytes, lookups take about 50 % longer, and `on_change` is not supported."""

    _table: MirrorReadMixin
    """The current table, or a placeholder while none is available."""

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
        return self._table.index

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
            result = self._table.find_columns(packed_keys, only)
            if result is not None:
                return result
        lookup_result = self.get_many(packed_keys)
        return lookup_result.rows, lookup_result.columns()

    def __contains__(self, flow: Flow) -> bool:
        return self.get(flow) is not None

    def __len__(self) -> int:
        """Returns the number of flows. A flow that exists in several datacenters is counted once per datacenter."""
        return self._table.count_flow_records()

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


class LocalFlowMirror(StreamingFlowMirror[MirrorTable], FlowMirror):
    """A flow mirror that is private to one process and updated by its own threads."""

    _table: MirrorTable

    def __init__(
        self,
        connection: Connection,
        selection: FlowSelection | None,
        *,
        columns_only: bool,
        bytes_max: int,
        on_change: Callable[[FlowChange], object] | None,
        timeout_s: float | None,
        merges_changes: bool = False,
        reassignments_only: bool = False,
    ) -> None:
        self._columns_only = columns_only
        super().__init__(
            connection,
            selection,
            bytes_max=bytes_max,
            on_change=on_change,
            merges_changes=merges_changes,
            reassignments_only=reassignments_only,
        )
        self._start_threads()
        self._wait_for_initial_load(timeout_s)

    def _create_table(self) -> MirrorTable:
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
        key = pack_flow_key(flow)
        sole_origin = self._table.sole_origin
        if sole_origin is not None:
            origin, get_value = sole_origin
            value = get_value(key)
            if value is not None:
                return MirroredFlow(key, value, origin)
        origin_dicts = self._table.origin_dicts
        if origin_dicts is None:
            return self._table.find_newest_record(key)
        candidates = [
            (value[8:16], origin, value) for origin, values in origin_dicts if (value := values.get(key)) is not None
        ]
        if not candidates:
            return self._get_ipv4_mapped(key, origin_dicts)
        _, origin, value = max(candidates, key=itemgetter(0))  # on a tie, the first origin wins
        for _, other_origin, other in candidates:
            if other is not value and are_copies(other, value) and read_deadline_ms(other) > read_deadline_ms(value):
                origin = other_origin
                value = other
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

    def _report_full_load(self, table: MirrorTable) -> None:
        self._notify_change(FlowChange(EventKind.RESET, table.index))
        cursor = b""
        while True:
            origin, batches, cursor = table.export_flow_batches(_MATCH_ALL, cursor, 0)
            for batch in batches:
                self._notify_change(LazyBatchChange(table.index, origin, batch))
            if not cursor:
                break
        self._notify_change(FlowChange(EventKind.SYNCED, table.index))
