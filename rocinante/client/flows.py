"""The flow table API (`client.flows`). Records are written in batches. Each batch becomes one log entry, and is sent
and stored without being re-encoded."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from itertools import islice
from pathlib import Path
from typing import Any, Literal, TypedDict, Unpack, overload

import numpy as np
from numpy.typing import NDArray

from rocinante.client import constants
from rocinante.client.blocking_primitives import run_in_background
from rocinante.client.callbacks import adapt_callback
from rocinante.client.cluster import ClusterClient
from rocinante.client.connection import Connection
from rocinante.client.constants import MIRROR_BYTES_MAX
from rocinante.client.flow_lookup import FlowLookupResult, pack_keys
from rocinante.client.flow_messages import (
    FLOW_COUNT,
    FLOW_DELETE,
    FLOW_GET,
    FLOW_LIST,
    FLOW_PUT,
    FLOW_RANK,
    AllConditions,
    ExpiredRecordCounter,
    Flow,
    FlowConditions,
    FlowSelection,
    as_records,
    destructive_selection_to_pb,
    encode_flow_keys,
    entry_from_pb,
    is_single_flow,
    selected,
    selection_to_pb,
    to_invalid_argument,
)
from rocinante.client.flow_updates import (
    FlowOutcome,
    FlowOutcomes,
    FlowRecords,
    build_key_only_records,
    build_update_request,
    send_updates,
)
from rocinante.client.key_types import Ttl
from rocinante.client.log_watch import FlowWatch
from rocinante.client.replication_wait import check_barrier_target, wait_applied
from rocinante.client.retry import Timeout
from rocinante.client.types import (
    CutFlowsResult,
    DeleteFlowsResult,
    DeleteProgress,
    FlowChange,
    FlowCount,
    FlowCounts,
    FlowEntry,
    FlowPage,
    PutFlowsResult,
)
from rocinante.client.writer.pending import BatchReport
from rocinante.client.writer.writer import FlowWriter
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import (
    Backend,
    FlowColumns,
    FlowError,
    FlowRecord,
    TcpState,
    encode_batch,
    encode_columns,
    iter_pairs,
    unpacked,
    validate_batch,
)
from rocinante.flows.extensions import build_cut_batch
from rocinante.formats.agents import count_connected_gateways
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, FLOW_GET_KEYS_MAX, FLOW_LIST_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2
lazy from rocinante.client.affinity.affinity import FlowAffinity
lazy from rocinante.client.affinity.assignment import AffinityConflict
lazy from rocinante.client.mirror.flow_mirror import FlowMirror, LocalFlowMirror
lazy from rocinante.client.mirror.shared.mirror import SharedFlowMirror


def encode_batches(flows: FlowRecord | Iterable[FlowRecord] | FlowColumns | bytes) -> list[bytes]:
    """Encodes one record, several records or columns into batches that respect the cluster's limits. An already encoded
    batch is validated and returned unchanged. Raises InvalidArgument."""
    try:
        if isinstance(flows, FlowColumns):
            return list(encode_columns(flows))
        if isinstance(flows, bytes):
            limits = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": FLOW_BATCH_BYTES_MAX}
            validate_batch(unpacked(flows, **limits), **limits)
            return [flows]
        return encode_batch(as_records(flows), records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
    except FlowError as error:
        raise to_invalid_argument(error) from None


class FlowWriteOptions(TypedDict, total=False):
    """The keyword arguments that all flow writes accept."""

    origin: str
    until: str
    timeout_s: float | None


class CommonFlows:
    """Base class with the flow table methods that the gRPC and REST clients share."""

    _DELETE_KEYS_MAX = constants.FLOW_DELETE_KEYS_MAX
    """Maximum number of flows per delete request."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    @overload
    def put(
        self,
        flows: FlowRecord | FlowRecords,
        *,
        if_absent: Literal[False] = False,
        if_backend: None = None,
        ttl: Ttl | None = None,
        **options: Unpack[FlowWriteOptions],
    ) -> PutFlowsResult: ...

    @overload
    def put(
        self,
        flows: FlowRecord,
        *,
        if_absent: bool = False,
        if_backend: Backend | str | None = None,
        ttl: Ttl | None = None,
        **options: Unpack[FlowWriteOptions],
    ) -> FlowOutcome: ...

    @overload
    def put(
        self,
        flows: FlowRecords,
        *,
        if_absent: bool = False,
        if_backend: Backend | str | None = None,
        ttl: Ttl | None = None,
        **options: Unpack[FlowWriteOptions],
    ) -> FlowOutcomes: ...

    def put(
        self,
        flows: FlowRecord | FlowRecords,
        *,
        if_absent: bool = False,
        if_backend: Backend | str | None = None,
        ttl: Ttl | None = None,
        origin: str = "",
        until: str = "committed",
        timeout_s: float | None = None,
    ) -> PutFlowsResult | FlowOutcome | FlowOutcomes:
        """Writes flows, replacing any existing record of each. `flows` is one record, an iterable of records, columns,
        or an encoded batch (docs/internals/flow-format.md).

        - `if_absent`: claims a flow. The record is written only if the flow has no live record.
        - `if_backend`: the record is written only if the live record has this backend. If both conditions are given,
          either one is sufficient. The result of a conditional write contains the winning record of each flow.
        - `ttl`: sets the deadlines relative to the cluster time, in seconds or as text such as "10m".
        - `origin`: the owner of the flows. The default, "", is the cluster's own datacenter.
        - `until`: how far the write must have propagated before the call returns: "committed", "applied:<member or
          datacenter>" or "all" (client/replication_wait.py).

        Records of different kinds (IPv4, IPv6, with names or data) are sent in separate batches. Each batch is applied
        atomically and only once. If one fails, the earlier batches remain written. Writing no records does nothing.

        Raises InvalidArgument (which identifies the record), OutcomeUnknown, Unavailable or ResourceExhausted. Raises
        NotApplied if the records were written but `until` could not be confirmed."""
        is_conditional = if_absent or if_backend is not None
        if is_conditional or ttl is not None:
            request = build_update_request(origin=origin, if_absent=if_absent, if_backend=if_backend, ttl=ttl)
            result = self._update_records(flows, request, until, timeout_s)
            if is_conditional:
                return result
            return PutFlowsResult(result.records if isinstance(result, FlowOutcomes) else 1, result.index)
        deadline = self._connection.caller.deadline(timeout_s)
        check_barrier_target(self._connection, until, deadline)
        records = index = 0
        expired = ExpiredRecordCounter()
        for batch in encode_batches(expired.wrap_records(flows)):
            response = self._connection.write(FLOW_PUT, flow_pb2.PutFlowsRequest(batch=batch, origin=origin), deadline)
            records, index = records + response.records, response.index
        wait_applied(self._connection, index, until, deadline)
        return PutFlowsResult(records, index, expired.count)

    @overload
    def update(
        self,
        flows: FlowRecord,
        *,
        fields: Iterable[str] | str,
        if_backend: Backend | str | None = None,
        if_unassigned: bool = False,
        create: bool = False,
        ttl: Ttl | None = None,
        **options: Unpack[FlowWriteOptions],
    ) -> FlowOutcome: ...

    @overload
    def update(
        self,
        flows: FlowRecords,
        *,
        fields: Iterable[str] | str,
        if_backend: Backend | str | None = None,
        if_unassigned: bool = False,
        create: bool = False,
        ttl: Ttl | None = None,
        **options: Unpack[FlowWriteOptions],
    ) -> FlowOutcomes: ...

    def update(
        self,
        flows: FlowRecord | FlowRecords,
        *,
        fields: Iterable[str] | str,
        if_backend: Backend | str | None = None,
        if_unassigned: bool = False,
        create: bool = False,
        ttl: Ttl | None = None,
        origin: str = "",
        until: str = "committed",
        timeout_s: float | None = None,
    ) -> FlowOutcome | FlowOutcomes:
        """Updates only the given `fields` of unexpired flow records, for example ["tcp_state", "bytes_reply"].

        - `if_backend`: updates a record only if it has this backend.
        - `if_unassigned`: updates a record only if it has no backend address.
        - `create`: writes the whole record if the flow does not exist. By default, missing flows are skipped.
        - `ttl`: also updates the deadline.

        The other arguments and the errors are the same as for `put`."""
        request = build_update_request(
            origin=origin,
            if_absent=create,
            if_present=if_backend is None and not if_unassigned,
            if_unassigned=if_unassigned,
            if_backend=if_backend,
            fields=fields or (),
            ttl=ttl,
        )
        return self._update_records(flows, request, until, timeout_s)

    @overload
    def renew(  # type: ignore[overload-overlap]  # a str is a single ID, although it is iterable
        self, flows: Flow, ttl: Ttl, *, if_backend: Backend | str | None = None, **options: Unpack[FlowWriteOptions]
    ) -> FlowOutcome: ...

    @overload
    def renew(
        self,
        flows: Iterable[Flow] | FlowColumns,
        ttl: Ttl,
        *,
        if_backend: Backend | str | None = None,
        **options: Unpack[FlowWriteOptions],
    ) -> FlowOutcomes: ...

    def renew(
        self,
        flows: Flow | Iterable[Flow] | FlowColumns,
        ttl: Ttl,
        *,
        if_backend: Backend | str | None = None,
        origin: str = "",
        until: str = "committed",
        timeout_s: float | None = None,
    ) -> FlowOutcome | FlowOutcomes:
        """Sets the expiry time of unexpired flows to the current cluster time plus `ttl`. The other arguments and the
        errors are the same as for `update`."""
        request = build_update_request(
            origin=origin, if_present=if_backend is None, if_backend=if_backend, fields="deadline_ms", ttl=ttl or 0
        )
        return self._update_records(build_key_only_records(flows), request, until, timeout_s)

    def _update_records(
        self, flows: FlowRecord | FlowRecords, request: flow_pb2.UpdateFlowsRequest, until: str, timeout_s: float | None
    ) -> FlowOutcome | FlowOutcomes:
        deadline = self._connection.caller.deadline(timeout_s)
        check_barrier_target(self._connection, until, deadline)
        result = send_updates(self._connection, flows, request, deadline)
        wait_applied(self._connection, result.index, until, deadline)
        return result

    @overload
    def get(  # type: ignore[overload-overlap]  # a str is a single ID, although it is iterable
        self, flows: Flow, *, stale: bool = False, timeout_s: float | None = None
    ) -> FlowEntry | None: ...

    @overload
    def get(
        self, flows: Iterable[Flow], *, stale: bool = False, timeout_s: float | None = None
    ) -> tuple[FlowEntry | None, ...]: ...

    def get(
        self, flows: Flow | Iterable[Flow], *, stale: bool = False, timeout_s: float | None = None
    ) -> FlowEntry | tuple[FlowEntry | None, ...] | None:
        """Returns the entry of a flow, or None if it does not exist. For several flows, returns one result per flow in
        request order. If several datacenters have a flow, the newest record wins."""
        entries = self._get_entries(encode_flow_keys(flows), stale, timeout_s)
        return entries[0] if is_single_flow(flows) else entries

    def _get_entries(self, keys: Sequence[bytes], stale: bool, timeout_s: Timeout) -> tuple[FlowEntry | None, ...]:
        request = flow_pb2.GetFlowsRequest(keys=keys, consistency=_consistency_to_pb(stale))
        response = self._connection.read(FLOW_GET, request, timeout_s)
        return tuple(entry_from_pb(result.flow) if result.found else None for result in response.results)

    def page(
        self,
        selection: FlowSelection | None = None,
        *,
        limit: int = constants.CLIENT_LIST_PAGE_RECORDS,
        cursor: bytes = b"",
        stale: bool = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> FlowPage:
        """Returns one page of the selected flows and the cursor for the next page."""
        request = flow_pb2.ListFlowsRequest(
            filter=selection_to_pb(selected(selection, conditions)),
            limit=validate_page_size(limit),
            cursor=cursor,
            consistency=_consistency_to_pb(stale),
        )
        response = self._connection.read(FLOW_LIST, request, timeout_s)
        return FlowPage(tuple(map(entry_from_pb, response.flows)), response.cursor, response.index, response.age_ms)

    def list(
        self,
        selection: FlowSelection | None = None,
        *,
        page: int = constants.CLIENT_LIST_PAGE_RECORDS,
        stale: bool = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> Iterator[FlowEntry]:
        """Iterates over all selected flows, fetching them page by page. Flows written during the iteration may be
        missed. `timeout_s` applies to each page."""
        cursor, resolved = b"", selected(selection, conditions)
        while True:
            result = self.page(resolved, limit=page, cursor=cursor, stale=stale, timeout_s=timeout_s)
            yield from result.flows
            cursor = result.cursor
            if not cursor:
                return

    def count(
        self,
        selection: FlowSelection | None = None,
        *,
        by_backend: bool = False,
        by_tcp_state: bool = False,
        stale: bool = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> FlowCounts:
        """Counts the selected flows without fetching them, in total and optionally grouped by backend and TCP state."""
        request = flow_pb2.CountFlowsRequest(
            filter=selection_to_pb(selected(selection, conditions)),
            by_backend=by_backend,
            by_tcp_state=by_tcp_state,
            consistency=_consistency_to_pb(stale),
        )
        response = self._connection.read(FLOW_COUNT, request, timeout_s)
        counts = (
            FlowCount(
                group.flows,
                TcpState(group.tcp_state) if by_tcp_state else None,
                Backend(group.backend.address, group.backend.port) if group.HasField("backend") else None,
                group.backend_name,
            )
            for group in response.counts
        )
        return FlowCounts(response.flows, tuple(counts))

    def first(
        self,
        order: str,
        selection: FlowSelection | None = None,
        *,
        limit: int = constants.CLIENT_LIST_PAGE_RECORDS,
        stale: bool = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> tuple[FlowEntry, ...]:
        """Returns the top `limit` selected flows. `order` is `bytes` or `packets` (highest sum of both directions
        first), `updated` (most recent first) or `expires` (soonest first)."""
        request = flow_pb2.RankFlowsRequest(
            filter=selection_to_pb(selected(selection, conditions)),
            order=order,
            limit=validate_page_size(limit),
            consistency=_consistency_to_pb(stale),
        )
        return tuple(map(entry_from_pb, self._connection.read(FLOW_RANK, request, timeout_s).flows))

    def delete(
        self, flows: Flow | Iterable[Flow], *, origin: str = "", timeout_s: float | None = None
    ) -> DeleteFlowsResult:
        """Deletes one or more flows in all datacenters that replicate with this one, regardless of which datacenter
        wrote them.

        `origin` is needed only for flows that were written to this cluster under a different origin. Flows that do not
        exist are not counted in the result."""
        keys = encode_flow_keys(flows)
        deleted = index = 0
        deadline = self._connection.caller.deadline(timeout_s)
        for offset in range(0, len(keys), self._DELETE_KEYS_MAX):
            request = flow_pb2.DeleteFlowsRequest(keys=keys[offset : offset + self._DELETE_KEYS_MAX], origin=origin)
            response = self._connection.write(FLOW_DELETE, request, deadline)
            deleted, index = deleted + response.deleted, response.index
        return DeleteFlowsResult(deleted, index)

    def delete_where(
        self,
        selection: FlowSelection | None = None,
        *,
        origin: str = "",
        everything: bool = False,
        on_progress: Callable[[DeleteProgress], object] | None = None,
        timeout_s: float | None = None,
        **conditions: Unpack[FlowConditions],
    ) -> DeleteFlowsResult:
        """Deletes all selected flows that one datacenter owns. `origin` is "" for the cluster's own datacenter, or "*"
        for all datacenters. Flows replicated from another datacenter are deleted only if `origin` names it.

        The deletion takes several requests. `timeout_s` applies to each, and `on_progress` is called after each. Flows
        written during the deletion may remain. If a request is retried, the flows that its earlier attempt deleted are
        not counted again.

        Without any condition, `everything` must be true. Raises InvalidArgument, also for an empty condition such as
        `address=[]`, or Unavailable."""
        resolved = selected(selection, conditions, others="; everything=True deletes all flows")
        flow_filter = destructive_selection_to_pb(resolved, "delete", everything=everything)
        if flow_filter.origin:
            raise InvalidArgument("selection.origin", "is not allowed here: use the `origin` argument")
        request = flow_pb2.DeleteFlowsRequest(filter=flow_filter, origin=origin, all=everything)
        report_progress = adapt_callback(on_progress, "on_progress")
        deleted = index = scanned = 0
        while True:
            response = self._connection.read(FLOW_DELETE, request, timeout_s)
            deleted, index = deleted + response.deleted, max(index, response.index)
            scanned += response.looked_at
            if report_progress is not None:
                report_progress(DeleteProgress(deleted, scanned, response.places))
            if not response.cursor:
                return DeleteFlowsResult(deleted, index)
            request.cursor = response.cursor


class FlowTableClient(CommonFlows):
    """The flow table API (`client.flows`). Reads are linearizable by default. With `stale`, the node that receives the
    request serves it from its local table.

    Identify a flow by text (`tcp 192.0.2.1:41234 > 198.51.100.7:443`, `tcp [2001:db8::1]:41234 > [2001:db8::2]:443`), a
    `FlowTuple` in either direction, a record, an entry or its ID. Methods that select flows accept the fields of
    `FlowSelection` as keyword arguments: `list(address="192.0.2.0/24", port=443, tcp_state="ESTABLISHED")`.

    Conditional and partial writes are split into requests of 4,096 records. They return a `FlowOutcome` for one flow,
    or `FlowOutcomes` in input order."""

    def get_many(
        self,
        flows: bytes | FlowColumns | Flow | Iterable[Flow],
        *,
        stale: bool = False,
        endpoint: str | None = None,
        timeout_s: float | None = None,
    ) -> FlowLookupResult:
        """Looks up many flows of one address family in a single request, up to 32,768.

        `flows` is concatenated packed keys, columns of flow tuples, or anything that `get` accepts. The result is
        decoded on demand, as columns or as objects. With `endpoint` (HOST:PORT), only that node is queried. Raises
        InvalidArgument or Unavailable."""
        node = None if endpoint is None else self._connection.resolve_endpoint(endpoint)
        return self._get_by_binary_keys(pack_keys(flows), stale=stale, endpoint=node, timeout_s=timeout_s)

    def _get_by_binary_keys(
        self,
        packed_keys: bytes,
        *,
        stale: bool = False,
        endpoint: str | None = None,
        timeout_s: float | None,
        is_once: bool = False,
    ) -> FlowLookupResult:
        if not packed_keys:
            return FlowLookupResult(flow_pb2.PackedFlows(), 0, 0)
        request = flow_pb2.GetFlowsRequest(packed_keys=packed_keys, consistency=_consistency_to_pb(stale))
        if endpoint is None:
            read = self._connection.read if stale else self._connection.read_linearizable
            response = read(FLOW_GET, request, timeout_s, is_once=is_once)
        else:
            response = self._connection.query_node(FLOW_GET, request, endpoint, timeout_s)
        return FlowLookupResult(response.packed, response.index, response.age_ms, response.now_ms)

    def lookup(
        self, flows: bytes | FlowColumns | Flow | Iterable[Flow], *, timeout_s: float | None = None
    ) -> Future[FlowLookupResult]:
        """Starts a bulk lookup like `get_many` without blocking, and returns a future for the result.

        Each node is tried at most once, starting with the leader. Call the method again to retry. Raises
        InvalidArgument. Other failures are set on the future as a RocinanteError."""
        packed = pack_keys(flows)
        return run_in_background(lambda: self._get_by_binary_keys(packed, timeout_s=timeout_s, is_once=True))

    def get_columns(
        self,
        flows: bytes | FlowColumns | Flow | Iterable[Flow],
        *,
        stale: bool = False,
        endpoint: str | None = None,
        timeout_s: float | None = None,
    ) -> tuple[NDArray[np.intp], FlowColumns | None]:
        """Looks up flows like `get_many`, and returns the positions of the found flows and their columns in that order.
        The columns are None if no flow was found. Flows with a backend name or application data are omitted."""
        response = self.get_many(flows, stale=stale, endpoint=endpoint, timeout_s=timeout_s)
        return response.rows, response.columns()

    def writer(
        self,
        *,
        origin: str = "",
        batch_records: int = constants.WRITER_BATCH_RECORDS,
        batch_bytes: int = constants.WRITER_BATCH_BYTES,
        linger_s: float = constants.WRITER_LINGER_S,
        in_flight: int = constants.WRITER_IN_FLIGHT,
        records_max: int = constants.WRITER_RECORDS_MAX,
        bytes_max: int = constants.WRITER_BYTES_MAX,
        when_full: str = "block",
        timeout_s: float | None = None,
        on_batch: Callable[[BatchReport], object] | None = None,
        uncommitted: bool = False,
        when_unavailable: str = "keep",
        fields: Iterable[str] | str | None = None,
    ) -> FlowWriter:
        """Creates a writer for a stream of flow updates, which batches records and keeps several batches in flight
        (client/writer/writer.py). Close the writer before the client.

        - `batch_records`, `batch_bytes`: the size of a full batch.
        - `linger_s`: how long a batch waits for more records while another batch is in flight.
        - `in_flight`: the maximum number of batches in flight.
        - `records_max`, `bytes_max`: the capacity of the writer.
        - `when_full`: "block" or "raise".
        - `timeout_s`: the timeout of a batch, including retries.
        - `on_batch`: called in a writer thread after each batch. It must return quickly and must not raise.
        - `uncommitted`: delivers small batches to watches with `uncommitted` before the commit. Use it only for records
          that remain valid even if the write fails.
        - `when_unavailable`: "keep" retries a batch until the outage ends, and "fail" gives up after `timeout_s`.
        - `fields`: updates only these fields of existing flows, like `update` with `create`.
        """
        return FlowWriter(
            self._connection,
            origin=origin,
            batch_records=batch_records,
            batch_bytes=batch_bytes,
            linger_s=linger_s,
            in_flight=in_flight,
            records_max=records_max,
            bytes_max=bytes_max,
            when_full=when_full,
            timeout_s=timeout_s,
            on_batch=adapt_callback(on_batch, "on_batch"),
            early=uncommitted,
            when_unavailable=when_unavailable,
            fields=fields,
        )

    def cut(
        self,
        flows: FlowSelection | Flow | Iterable[Flow],
        *,
        everything: bool = False,
        on_progress: Callable[[int], object] | None = None,
        timeout_s: float | None = None,
    ) -> CutFlowsResult:
        """Terminates connections on all hosts that run the conntrack or IPVS agent. `flows` is a selection, one flow or
        several flows. A gateway that is offline terminates them when it reconnects, if that is within a day.

        New connections are not blocked, even if they use the same addresses and ports. A selection without conditions,
        or with only an origin, requires `everything`, and an empty condition is an error. `timeout_s` applies to each
        page, and `on_progress` is called after each page with the number of connections cut so far. Raises
        InvalidArgument, Unavailable or OutcomeUnknown. Connections that were cut before an error stay cut."""
        # Each connection's record is overwritten with a marker record (flows/extensions.py), which makes the gateways'
        # agents delete the connection from the kernel. Nodes of every version accept these records.
        report_progress = adapt_callback(on_progress, "on_progress")
        cut = index = cut_ms = 0
        seen: set[bytes] = set()
        matches = _find_flows_to_cut(self, flows, everything, timeout_s)
        while entries := list(islice(matches, constants.CLIENT_LIST_PAGE_RECORDS)):
            unseen = {key: entry for entry in entries if (key := entry.record.original.key()) not in seen}
            seen |= unseen.keys()
            if not unseen:
                continue
            if not cut_ms:  # prefer the cluster time, if the nodes report it
                first = next(iter(unseen.values()))
                cut_ms = self.get_many(first, timeout_s=timeout_s).now_ms or int(time.time() * 1000)
            batch, count = build_cut_batch(_encode_key_value_pairs(unseen.values()), cut_ms)
            if count:
                index = self.put(batch, timeout_s=timeout_s).index
                cut += count
                if report_progress is not None:
                    report_progress(cut)
        return CutFlowsResult(cut, index, _count_gateways(self, timeout_s))

    def watch(
        self,
        selection: FlowSelection | None = None,
        *,
        from_index: int = 0,
        history: str = "",
        snapshot: bool = False,
        batches: bool = False,
        uncommitted: bool = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> FlowWatch:
        """Watches the flow table for changes after the log index `from_index`, or from now on if it is 0. The returned
        iterator resumes on another node if its node fails (client/log_watch.py).

        - `history`: the `history` of the watch that reached `from_index`. If the cluster has since been wiped, restored
          or rolled back, the watch raises OutOfRange.
        - `snapshot`: delivers the current table first. If such a watch falls behind, it receives a RESET event and the
          table again. Without `snapshot`, it raises OutOfRange.
        - `batches`: delivers written flows as encoded batches.
        - `uncommitted`: also delivers small batches before their commit, if another client's writer uses `uncommitted`
          (`FlowChange.is_uncommitted`).
        - `timeout_s`: the same as for `client.kv.watch`.
        """
        flow_filter = selection_to_pb(selected(selection, conditions, others="; from_index= resumes a watch"))
        return FlowWatch(
            self._connection,
            flow_filter,
            from_index=from_index,
            history=history,
            snapshot=snapshot,
            batches=batches,
            early=uncommitted,
            timeout_s=timeout_s,
        )

    def mirror(
        self,
        selection: FlowSelection | None = None,
        *,
        columns_only: bool = False,
        bytes_max: int = MIRROR_BYTES_MAX,
        on_change: Callable[[FlowChange], object] | None = None,
        shared: bool | str | Path = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> FlowMirror:
        """Creates a live in-process replica of the selected flows, whose lookups are local and take about a microsecond
        (client/mirror/flow_mirror.py). Close it, or use it as a context manager.

        Returns once the mirror is fully loaded. If `timeout_s` is 0, returns immediately and loads the mirror as soon
        as the cluster is reachable.

        - `columns_only`: optimizes for bulk lookups. The mirror uses a third of the memory, but single lookups are
          slower.
        - `bytes_max`: the memory limit. A larger table is not mirrored.
        - `on_change`: called in the mirror's thread, first for the whole table (RESET, PUT events, SYNCED) and then
          after each change. It must return quickly.
        - `shared`: shares one mirror among all processes of this user on this host that select the same flows of the
          same cluster. One process keeps it up to date, and another takes over when that one exits
          (client/mirror/shared). The data is stored in /dev/shm or in the given directory.

        Raises InvalidArgument, Unavailable, or ResourceExhausted if the table exceeds `bytes_max`."""
        mirror: FlowMirror = self._get_mirror_class(shared=bool(shared))(
            self._connection,
            selected(selection, conditions),
            bytes_max=bytes_max,
            on_change=adapt_callback(on_change, "on_change"),
            timeout_s=timeout_s,
            **({"shared": shared} if shared else {"columns_only": columns_only}),
        )
        return mirror

    def affinity(
        self,
        selection: FlowSelection | None = None,
        *,
        ttl: Ttl = "10m",
        timeout_s: float = constants.AFFINITY_TIMEOUT_S,
        on_conflict: Callable[[AffinityConflict], object] | None = None,
        flows_max: int = constants.AFFINITY_FLOWS_MAX,
        bytes_max: int = MIRROR_BYTES_MAX,
        mirror: bool = True,
        name: str = "",
        destination: Backend | str | tuple[str, int] | None = None,
        **conditions: Unpack[AllConditions],
    ) -> FlowAffinity:
        """Creates a `FlowAffinity`, with which a load balancer looks up and assigns the backends of flows
        (client/affinity). Returns immediately, even if the cluster is down. Close the result, or use it as a context
        manager.

        - `ttl`: how long a flow lives after its last lookup.
        - `timeout_s`: the maximum wait for the cluster, after which the locally chosen backend is used.
        - `on_conflict`: called in a background thread when a backend that this process has used is replaced. It must
          return quickly. A coroutine function runs in the event loop that created the affinity.
        - `flows_max`: the maximum number of active flows to track.
        - `mirror`: whether to keep a copy of all selected flows. With False, the first lookup of each flow in this
          process is a request, and only flows in use are known during an outage.
        - `selection`, `bytes_max`: the same as for `mirror()`. Above `bytes_max`, the affinity drops its mirror.
        - `destination`: selects the flows of one service, such as "198.51.100.7:443".
        - `name`: the service under which operators see this load balancer, such as "web".

        Raises InvalidArgument."""
        return FlowAffinity(
            self,
            self._connection,
            selected(selection, conditions, others=", destination; to save memory in each process, use mirror=False"),
            ttl=ttl,
            timeout_s=timeout_s,
            on_conflict=on_conflict,
            flows_max=flows_max,
            bytes_max=bytes_max,
            mirror=mirror,
            name=name,
            destination=destination,
        )

    def _get_mirror_class(self, *, shared: bool) -> Any:
        """Returns the class that `mirror` instantiates. The asyncio client overrides this."""
        if shared:
            return SharedFlowMirror
        return LocalFlowMirror


def _count_gateways(table: FlowTableClient, timeout_s: float | None) -> int | None:
    """Returns the number of gateways whose conntrack agent is connected to the cluster, or None on failure. Errors are
    not raised because the records that terminate the connections are already written."""
    try:
        return count_connected_gateways(ClusterClient(table._connection).agents(timeout_s=timeout_s))
    except RocinanteError:
        return None


def _find_flows_to_cut(
    table: FlowTableClient, flows: FlowSelection | Flow | Iterable[Flow], everything: bool, timeout_s: float | None
) -> Iterator[FlowEntry]:
    if isinstance(flows, FlowSelection):
        destructive_selection_to_pb(flows, "cut", everything=everything)
        return table.list(flows, timeout_s=timeout_s)
    keys = encode_flow_keys(flows)
    pages = (keys[offset : offset + FLOW_GET_KEYS_MAX] for offset in range(0, len(keys), FLOW_GET_KEYS_MAX))
    return (entry for page in pages for entry in table.get(page, timeout_s=timeout_s) if entry is not None)


def _encode_key_value_pairs(entries: Iterable[FlowEntry]) -> Iterator[tuple[bytes, bytes]]:
    limits = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": FLOW_BATCH_BYTES_MAX}
    for batch in encode_batch([entry.record for entry in entries], **limits):
        yield from iter_pairs(batch, validate_batch(batch, **limits))


def validate_page_size(limit: int) -> int:
    """Validates and returns a page size. Raises InvalidArgument if it is out of range."""
    if not 1 <= limit <= FLOW_LIST_RECORDS_MAX:
        raise InvalidArgument("limit", f"is {limit}, must be from 1 to {FLOW_LIST_RECORDS_MAX}")
    return limit


def _consistency_to_pb(stale: bool) -> flow_pb2.Consistency:
    return flow_pb2.STALE if stale else flow_pb2.LINEARIZABLE
