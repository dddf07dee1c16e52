"""`client.flows`: the flow table. Records are written in batches. Each batch is one log entry, and is sent and stored
as it was encoded."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Unpack, overload

import numpy as np
from numpy.typing import NDArray

from rocinante.client import bounds
from rocinante.client.bounds import MIRROR_BYTES_MAX
from rocinante.client.cluster import ClusterClient
from rocinante.client.connection import Connection
from rocinante.client.flow_barrier import check_place, wait_applied
from rocinante.client.flow_lookup import FlowsFound, pack_keys
from rocinante.client.flow_messages import (
    FLOW_COUNT,
    FLOW_DELETE,
    FLOW_GET,
    FLOW_LIST,
    FLOW_PUT,
    FLOW_RANK,
    AllConditions,
    Conditions,
    Ended,
    Flow,
    FlowSelection,
    entry_from_pb,
    invalid,
    is_one,
    keys_of,
    records_of,
    selected,
    selection_to_pb,
)
from rocinante.client.flow_updates import (
    FlowOutcome,
    FlowOutcomes,
    Records,
    blank_records,
    send_updates,
    update_request,
)
from rocinante.client.key_types import Ttl
from rocinante.client.log_watch import FlowWatch
from rocinante.client.retry import Timeout
from rocinante.client.sync import beside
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
from rocinante.flows.extensions import cut_batch
from rocinante.formats.agents import connected_gateways
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, FLOW_GET_KEYS_MAX, FLOW_LIST_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2

if TYPE_CHECKING:
    from rocinante.client.affinity.affinity import FlowAffinity
    from rocinante.client.affinity.assignment import AffinityConflict
    from rocinante.client.key_types import Ttl
    from rocinante.client.mirror.flow_mirror import FlowMirror


def encode_batches(flows: FlowRecord | Iterable[FlowRecord] | FlowColumns | bytes) -> list[bytes]:
    """Encodes one record, several, or columns into batches within the cluster's limits. An encoded batch is checked and
    passed on. Raises InvalidArgument."""
    try:
        if isinstance(flows, FlowColumns):
            return list(encode_columns(flows))
        if isinstance(flows, bytes):
            most = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": FLOW_BATCH_BYTES_MAX}
            validate_batch(unpacked(flows, **most), **most)
            return [flows]
        return encode_batch(records_of(flows), records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
    except FlowError as error:
        raise invalid(error) from None


class WriteOptions(TypedDict, total=False):
    """The keyword arguments that all writes take."""

    origin: str
    until: str
    timeout_s: float | None


class CommonFlows:
    """The methods that the REST client has, too."""

    _DELETED_KEYS_MAX = bounds.FLOW_DELETE_KEYS_MAX
    """Flows that one request deletes."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    @overload
    def put(
        self,
        flows: FlowRecord | Records,
        *,
        if_absent: Literal[False] = False,
        if_backend: None = None,
        ttl: Ttl | None = None,
        **options: Unpack[WriteOptions],
    ) -> PutFlowsResult: ...

    @overload
    def put(
        self,
        flows: FlowRecord,
        *,
        if_absent: bool = False,
        if_backend: Backend | str | None = None,
        ttl: Ttl | None = None,
        **options: Unpack[WriteOptions],
    ) -> FlowOutcome: ...

    @overload
    def put(
        self,
        flows: Records,
        *,
        if_absent: bool = False,
        if_backend: Backend | str | None = None,
        ttl: Ttl | None = None,
        **options: Unpack[WriteOptions],
    ) -> FlowOutcomes: ...

    def put(
        self,
        flows: FlowRecord | Records,
        *,
        if_absent: bool = False,
        if_backend: Backend | str | None = None,
        ttl: Ttl | None = None,
        origin: str = "",
        until: str = "committed",
        timeout_s: float | None = None,
    ) -> PutFlowsResult | FlowOutcome | FlowOutcomes:
        """Writes a record, several, columns, or one encoded batch (docs/internals/flow-format.md). Each replaces its
        flow's whole record. `origin`: "" is the cluster's own datacenter. `until`: where the records must have arrived
        before this returns: "committed", "applied:<member or datacenter>" or "all" (client/flow_barrier.py). `ttl`
        (seconds, or text such as "10m") sets the deadlines by the cluster's clock.

        `if_absent` claims a flow: the record is written only if the flow has no live record. With `if_backend` it is
        written only if the live record has this backend. If both are given, either suffices. With a condition, the
        result has each flow's winning record.

        Records of different kinds (IPv4, IPv6, with names or data) become several batches. Each is applied as a whole
        and once; when one fails, the earlier ones are written. Without records nothing happens. Raises InvalidArgument
        naming the record, OutcomeUnknown, Unavailable, ResourceExhausted; NotApplied: written, but not known to have
        arrived where `until` says; FailedPrecondition: a condition or `ttl` is given while some node runs 0.4.0.
        """
        is_conditional = if_absent or if_backend is not None
        if is_conditional or ttl is not None:
            request = update_request(origin=origin, if_absent=if_absent, if_backend=if_backend, ttl=ttl)
            result = self._update(flows, request, until, timeout_s)
            if is_conditional:
                return result
            return PutFlowsResult(result.records if isinstance(result, FlowOutcomes) else 1, result.index)
        deadline = self._connection.caller.deadline(timeout_s)
        check_place(self._connection, until, deadline)
        records = index = 0
        ended = Ended()
        for batch in encode_batches(ended.among(flows)):
            response = self._connection.write(FLOW_PUT, flow_pb2.PutFlowsRequest(batch=batch, origin=origin), deadline)
            records, index = records + response.records, response.index
        wait_applied(self._connection, index, until, deadline)
        return PutFlowsResult(records, index, ended.count)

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
        **options: Unpack[WriteOptions],
    ) -> FlowOutcome: ...

    @overload
    def update(
        self,
        flows: Records,
        *,
        fields: Iterable[str] | str,
        if_backend: Backend | str | None = None,
        if_unassigned: bool = False,
        create: bool = False,
        ttl: Ttl | None = None,
        **options: Unpack[WriteOptions],
    ) -> FlowOutcomes: ...

    def update(
        self,
        flows: FlowRecord | Records,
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
        """Changes only the named `fields` of live records, such as ["tcp_state", "bytes_reply"]. `ttl` also changes the
        deadline. `if_backend`: only if the live record has this backend; `if_unassigned`: only if it has no backend
        address. `create`: a missing flow gets the whole given record; otherwise it is skipped. The other arguments and
        the errors are those of `put`."""
        request = update_request(
            origin=origin,
            if_absent=create,
            if_present=if_backend is None and not if_unassigned,
            if_unassigned=if_unassigned,
            if_backend=if_backend,
            fields=fields or (),
            ttl=ttl,
        )
        return self._update(flows, request, until, timeout_s)

    @overload
    def renew(  # type: ignore[overload-overlap]  # text is one id, though it is iterable
        self, flows: Flow, ttl: Ttl, *, if_backend: Backend | str | None = None, **options: Unpack[WriteOptions]
    ) -> FlowOutcome: ...

    @overload
    def renew(
        self,
        flows: Iterable[Flow] | FlowColumns,
        ttl: Ttl,
        *,
        if_backend: Backend | str | None = None,
        **options: Unpack[WriteOptions],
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
        """Sets the deadline of live flows to `ttl` from now, by the cluster's clock. Otherwise like `update`."""
        request = update_request(
            origin=origin, if_present=if_backend is None, if_backend=if_backend, fields="deadline_ms", ttl=ttl or 0
        )
        return self._update(blank_records(flows), request, until, timeout_s)

    def _update(
        self, flows: FlowRecord | Records, request: flow_pb2.UpdateFlowsRequest, until: str, timeout_s: float | None
    ) -> FlowOutcome | FlowOutcomes:
        deadline = self._connection.caller.deadline(timeout_s)
        check_place(self._connection, until, deadline)
        result = send_updates(self._connection, flows, request, deadline)
        wait_applied(self._connection, result.index, until, deadline)
        return result

    @overload
    def get(  # type: ignore[overload-overlap]  # text is one id, though it could be iterated over
        self, flows: Flow, *, stale: bool = False, timeout_s: float | None = None
    ) -> FlowEntry | None: ...

    @overload
    def get(
        self, flows: Iterable[Flow], *, stale: bool = False, timeout_s: float | None = None
    ) -> tuple[FlowEntry | None, ...]: ...

    def get(
        self, flows: Flow | Iterable[Flow], *, stale: bool = False, timeout_s: float | None = None
    ) -> FlowEntry | tuple[FlowEntry | None, ...] | None:
        """One flow, or None where it does not exist; for several flows, one result each, in the order of the request.
        If several datacenters have a flow, the newest record counts."""
        found = self._get(keys_of(flows), stale, timeout_s)
        return found[0] if is_one(flows) else found

    def _get(self, keys: Sequence[bytes], stale: bool, timeout_s: Timeout) -> tuple[FlowEntry | None, ...]:
        request = flow_pb2.GetFlowsRequest(keys=keys, consistency=_consistency(stale))
        answer = self._connection.read(FLOW_GET, request, timeout_s)
        return tuple(entry_from_pb(result.flow) if result.found else None for result in answer.results)

    def page(
        self,
        selection: FlowSelection | None = None,
        *,
        limit: int = bounds.CLIENT_LIST_PAGE_RECORDS,
        cursor: bytes = b"",
        stale: bool = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> FlowPage:
        """One page of the selected flows, with the cursor for the next one."""
        request = flow_pb2.ListFlowsRequest(
            filter=selection_to_pb(selected(selection, conditions)),
            limit=checked_limit(limit),
            cursor=cursor,
            consistency=_consistency(stale),
        )
        answer = self._connection.read(FLOW_LIST, request, timeout_s)
        return FlowPage(tuple(map(entry_from_pb, answer.flows)), answer.cursor, answer.index, answer.age_ms)

    def list(
        self,
        selection: FlowSelection | None = None,
        *,
        page: int = bounds.CLIENT_LIST_PAGE_RECORDS,
        stale: bool = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> Iterator[FlowEntry]:
        """All selected flows, fetched by pages. Flows that are written meanwhile may be missing. `timeout_s` holds for
        each page."""
        cursor, wanted = b"", selected(selection, conditions)
        while True:
            found = self.page(wanted, limit=page, cursor=cursor, stale=stale, timeout_s=timeout_s)
            yield from found.flows
            cursor = found.cursor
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
        """The number of the selected flows, in all and by the given columns, without fetching them."""
        request = flow_pb2.CountFlowsRequest(
            filter=selection_to_pb(selected(selection, conditions)),
            by_backend=by_backend,
            by_tcp_state=by_tcp_state,
            consistency=_consistency(stale),
        )
        answer = self._connection.read(FLOW_COUNT, request, timeout_s)
        counts = (
            FlowCount(
                one.flows,
                TcpState(one.tcp_state) if by_tcp_state else None,
                Backend(one.backend.address, one.backend.port) if one.HasField("backend") else None,
                one.backend_name,
            )
            for one in answer.counts
        )
        return FlowCounts(answer.flows, tuple(counts))

    def first(
        self,
        order: str,
        selection: FlowSelection | None = None,
        *,
        limit: int = bounds.CLIENT_LIST_PAGE_RECORDS,
        stale: bool = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> tuple[FlowEntry, ...]:
        """The first `limit` selected flows, by `bytes`, `packets` (most first, both directions together), `updated`
        (the latest first) or `expires` (the next first)."""
        request = flow_pb2.RankFlowsRequest(
            filter=selection_to_pb(selected(selection, conditions)),
            order=order,
            limit=checked_limit(limit),
            consistency=_consistency(stale),
        )
        return tuple(map(entry_from_pb, self._connection.read(FLOW_RANK, request, timeout_s).flows))

    def delete(
        self, flows: Flow | Iterable[Flow], *, origin: str = "", timeout_s: float | None = None
    ) -> DeleteFlowsResult:
        """Deletes one or several flows. A flow ends in all linked datacenters, whichever of them wrote it. `origin` is
        only needed for flows that were written here under another origin. Flows that do not exist are not counted."""
        keys = keys_of(flows)
        deleted = index = 0
        deadline = self._connection.caller.deadline(timeout_s)
        for at in range(0, len(keys), self._DELETED_KEYS_MAX):
            request = flow_pb2.DeleteFlowsRequest(keys=keys[at : at + self._DELETED_KEYS_MAX], origin=origin)
            answer = self._connection.write(FLOW_DELETE, request, deadline)
            deleted, index = deleted + answer.deleted, answer.index
        return DeleteFlowsResult(deleted, index)

    def delete_where(
        self,
        selection: FlowSelection | None = None,
        *,
        origin: str = "",
        everything: bool = False,
        on_progress: Callable[[DeleteProgress], None] | None = None,
        timeout_s: float | None = None,
        **conditions: Unpack[Conditions],
    ) -> DeleteFlowsResult:
        """Deletes all selected flows of an origin ("": the cluster's own datacenter, "*": all). The flows of a linked
        datacenter are only deleted if `origin` names it.

        It takes several calls, each with the timeout `timeout_s`; `on_progress` is called after each. Flows that are
        written meanwhile may stay. If a call has to be repeated, the flows that it had deleted before are not counted
        again. Without any condition and origin it needs `everything`. Raises InvalidArgument, Unavailable.
        """
        wanted = selected(selection, conditions, others="; everything=True deletes all flows")
        asked = selection_to_pb(wanted) or flow_pb2.FlowFilter()
        if asked.origin:
            raise InvalidArgument("selection.origin", "is given by `origin`")
        if not (everything or origin or asked.ByteSize()):
            raise InvalidArgument("selection", "is empty: everything=True deletes all flows")
        request = flow_pb2.DeleteFlowsRequest(filter=asked, origin=origin, all=everything)
        deleted = index = looked_at = 0
        while True:
            answer = self._connection.read(FLOW_DELETE, request, timeout_s)
            deleted, index = deleted + answer.deleted, max(index, answer.index)
            looked_at += answer.looked_at
            if on_progress is not None:
                on_progress(DeleteProgress(deleted, looked_at, answer.places))
            if not answer.cursor:
                return DeleteFlowsResult(deleted, index)
            request.cursor = answer.cursor


class Flows(CommonFlows):
    """The flows of one cluster. Reads are linearizable; with `stale`, the asked node answers from its own table."""

    def get_many(
        self,
        flows: bytes | FlowColumns | Flow | Iterable[Flow],
        *,
        stale: bool = False,
        endpoint: str | None = None,
        timeout_s: float | None = None,
    ) -> FlowsFound:
        """Many flows of one address family in one call, at most FLOW_LOOKUP_KEYS_MAX: joined packed keys, columns of
        their tuples, or flows as for `get`. The answer is decoded when it is used, as columns or as objects.

        `endpoint`: ask only this node (HOST:PORT). Raises InvalidArgument, Unavailable.
        """
        node = None if endpoint is None else self._connection.only(endpoint)
        return self._get_packed(pack_keys(flows), stale=stale, endpoint=node, timeout_s=timeout_s)

    def _get_packed(
        self,
        packed_keys: bytes,
        *,
        stale: bool = False,
        endpoint: str | None = None,
        timeout_s: float | None,
        is_once: bool = False,
    ) -> FlowsFound:
        if not packed_keys:
            return FlowsFound(flow_pb2.PackedFlows(), 0, 0)
        request = flow_pb2.GetFlowsRequest(packed_keys=packed_keys, consistency=_consistency(stale))
        if endpoint is None:
            answer = self._connection.read(FLOW_GET, request, timeout_s, is_once=is_once)
        else:
            answer = self._connection.ask(FLOW_GET, request, endpoint, timeout_s)
        return FlowsFound(answer.packed, answer.index, answer.age_ms, answer.now_ms)

    def look_up(
        self, flows: bytes | FlowColumns | Flow | Iterable[Flow], *, timeout_s: float | None = None
    ) -> Future[FlowsFound]:
        """`get_many` for callers that must not block: returns a future. Each node is asked at most once, the leader
        first; for more attempts, call it again. Raises InvalidArgument; the future fails with a RocinanteError."""
        packed = pack_keys(flows)
        return beside(lambda: self._get_packed(packed, timeout_s=timeout_s, is_once=True))

    def get_columns(
        self,
        flows: bytes | FlowColumns | Flow | Iterable[Flow],
        *,
        stale: bool = False,
        endpoint: str | None = None,
        timeout_s: float | None = None,
    ) -> tuple[NDArray[np.intp], FlowColumns | None]:
        """As `get_many`, with the result as (positions of the found flows, their columns in that order; None: none was
        found). Leaves out flows with a backend's name or application data."""
        answer = self.get_many(flows, stale=stale, endpoint=endpoint, timeout_s=timeout_s)
        return answer.rows, answer.columns()

    def writer(
        self,
        *,
        origin: str = "",
        batch_records: int = bounds.WRITER_BATCH_RECORDS,
        batch_bytes: int = bounds.WRITER_BATCH_BYTES,
        linger_s: float = bounds.WRITER_LINGER_S,
        in_flight: int = bounds.WRITER_IN_FLIGHT,
        records_max: int = bounds.WRITER_RECORDS_MAX,
        bytes_max: int = bounds.WRITER_BYTES_MAX,
        when_full: str = "block",
        timeout_s: float | None = None,
        on_batch: Callable[[BatchReport], object] | None = None,
        early: bool = False,
        when_unavailable: str = "keep",
        fields: Iterable[str] | str | None = None,
    ) -> FlowWriter:
        """A writer for a stream of updates: it collects records and keeps several batches in flight
        (client/writer/writer.py). Close it before the client.

        `batch_records`, `batch_bytes`: the size of a full batch. `linger_s`: how long a batch waits for more records
        while another one is in flight. `in_flight`: batches in flight. `records_max`, `bytes_max`: the most that the
        writer holds; `when_full`: "block" or "raise". `timeout_s`: for a batch with all its attempts. `on_batch` is
        called after each batch, in a thread of the writer: it must be short and not raise. `early`: watches with
        `early` get small batches before they are committed, so their flows must be true even if the write fails.
        `when_unavailable`: "keep" retries a batch for as long as an outage lasts, "fail" only for `timeout_s`.
        `fields`: change only these fields of flows that exist, like `update` with `create`.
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
            on_batch=on_batch,
            early=early,
            when_unavailable=when_unavailable,
            fields=fields,
        )

    def cut(
        self,
        flows: FlowSelection | Flow | Iterable[Flow],
        *,
        everything: bool = False,
        on_progress: Callable[[int], None] | None = None,
        timeout_s: float | None = None,
    ) -> CutFlowsResult:
        """Cuts connections off on all gateways that run the conntrack agent: all that a selection matches, one flow, or
        several. A gateway that is away does so when it returns, within a day.

        New connections are not blocked, not even with the same addresses and ports. An empty selection needs
        `everything`. `timeout_s` holds for each page; `on_progress` is called after each with the number of connections
        so far. Raises InvalidArgument, Unavailable, OutcomeUnknown; connections that were cut off before stay so.
        """
        # Each connection's record is overwritten with a special one (flows/extensions.py), and the gateways' agents
        # then delete the connection from their kernels. Nodes of every version accept such records.
        cut = index = cut_ms = 0
        seen: set[bytes] = set()
        found = _found(self, flows, everything, timeout_s)
        while entries := list(islice(found, bounds.CLIENT_LIST_PAGE_RECORDS)):
            new = {key: entry for entry in entries if (key := entry.record.original.key()) not in seen}
            seen |= new.keys()
            if not new:
                continue
            if not cut_ms:  # the cluster's time, if its nodes report it
                first = next(iter(new.values()))
                cut_ms = self.get_many(first, timeout_s=timeout_s).now_ms or int(time.time() * 1000)
            batch, count = cut_batch(_pairs(new.values()), cut_ms)
            if count:
                index = self.put(batch, timeout_s=timeout_s).index
                cut += count
                if on_progress is not None:
                    on_progress(cut)
        return CutFlowsResult(cut, index, _gateways(self, timeout_s))

    def watch(
        self,
        selection: FlowSelection | None = None,
        *,
        from_index: int = 0,
        snapshot: bool = False,
        batches: bool = False,
        early: bool = False,
        timeout_s: float | None = None,
        **conditions: Unpack[AllConditions],
    ) -> FlowWatch:
        """Changes after the log index `from_index` (0: from now on), as an iterator that continues on another node when
        one dies.

        `snapshot`: the present table comes first. If such a watch falls behind, it gets the table again, after an event
        RESET; without `snapshot` it ends with OutOfRange. `batches`: written flows come as encoded batches. `early`:
        small batches of other clients' writers with `early` also come before their commit (`FlowChange.is_early`).
        `timeout_s`: as in `client.kv.watch`. See client/log_watch.py.
        """
        asked = selection_to_pb(selected(selection, conditions, others="; from_index= continues a watch"))
        return FlowWatch(
            self._connection,
            asked,
            from_index=from_index,
            snapshot=snapshot,
            batches=batches,
            early=early,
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
        """A live copy of the selected flows in this process: look-ups are local and take about a microsecond
        (client/mirror/flow_mirror.py). Returns when the copy is complete; with `timeout_s` 0 at once, and the copy is
        made as soon as the cluster can be reached. Close it, or use it as a context manager.

        `columns_only`: for programs that look up many flows at a time. It needs a third of the memory, and single
        look-ups take longer. `bytes_max`: the most memory; a larger table gets no copy. `on_change` is called after
        each change, and first for the whole table (RESET, PUT…, SYNCED), in the mirror's thread: it must be short.

        `shared`: one copy for all processes of this user on this host that select the same flows of the same cluster.
        One of them follows the cluster; when it ends, another one does (client/mirror/shared). The copy is in /dev/shm,
        or in the given directory.

        Raises InvalidArgument, Unavailable, ResourceExhausted (more than `bytes_max`).
        """
        made: FlowMirror = self._mirror_kind(shared=bool(shared))(
            self._connection,
            selected(selection, conditions),
            bytes_max=bytes_max,
            on_change=on_change,
            timeout_s=timeout_s,
            **({"shared": shared} if shared else {"columns_only": columns_only}),
        )
        return made

    def affinity(
        self,
        selection: FlowSelection | None = None,
        *,
        ttl: Ttl = "10m",
        timeout_s: float = bounds.AFFINITY_TIMEOUT_S,
        on_conflict: Callable[[AffinityConflict], object] | None = None,
        flows_max: int = bounds.AFFINITY_FLOWS_MAX,
        bytes_max: int = MIRROR_BYTES_MAX,
        **conditions: Unpack[AllConditions],
    ) -> FlowAffinity:
        """Returns the object with which a load balancer looks up and assigns the backends of flows (client/affinity).
        It returns at once, even if the cluster is down. Close it, or use it as a context manager.

        `ttl`: how long a flow outlives its last lookup. `timeout_s`: the longest wait for the cluster, after which the
        local choice is used. `on_conflict` is called in a background thread when a backend that this process has used
        loses to another one; it must be short. `flows_max` bounds the flows in use that are tracked. The selection and
        `bytes_max` are those of `mirror`. Raises InvalidArgument.
        """
        from rocinante.client.affinity.affinity import FlowAffinity

        return FlowAffinity(
            self,
            self._connection,
            selected(selection, conditions),
            ttl=ttl,
            timeout_s=timeout_s,
            on_conflict=on_conflict,
            flows_max=flows_max,
            bytes_max=bytes_max,
        )

    def _mirror_kind(self, *, shared: bool) -> Any:
        """The class of `mirror`; asyncio has others."""
        if shared:
            from rocinante.client.mirror.shared.mirror import SharedFlowMirror

            return SharedFlowMirror
        from rocinante.client.mirror.flow_mirror import FlowCopy

        return FlowCopy


def _gateways(table: Flows, timeout_s: float | None) -> int | None:
    """Count the connected gateways. The records are written already, so a failure here only makes the count unknown."""
    try:
        return connected_gateways(ClusterClient(table._connection).agents(timeout_s=timeout_s))
    except RocinanteError:
        return None


def _found(
    table: Flows, flows: FlowSelection | Flow | Iterable[Flow], everything: bool, timeout_s: float | None
) -> Iterator[FlowEntry]:
    if isinstance(flows, FlowSelection):
        if flows == FlowSelection() and not everything:
            raise InvalidArgument("flows", "has no condition: this would cut off all connections (everything=True)")
        return table.list(flows, timeout_s=timeout_s)
    keys = keys_of(flows)
    pages = (keys[at : at + FLOW_GET_KEYS_MAX] for at in range(0, len(keys), FLOW_GET_KEYS_MAX))
    return (entry for page in pages for entry in table.get(page, timeout_s=timeout_s) if entry is not None)


def _pairs(entries: Iterable[FlowEntry]) -> Iterator[tuple[bytes, bytes]]:
    limits = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": FLOW_BATCH_BYTES_MAX}
    for batch in encode_batch([entry.record for entry in entries], **limits):
        yield from iter_pairs(batch, validate_batch(batch, **limits))


def checked_limit(limit: int) -> int:
    """Raises InvalidArgument for a limit that no page has."""
    if not 1 <= limit <= FLOW_LIST_RECORDS_MAX:
        raise InvalidArgument("limit", f"is {limit}, must be from 1 to {FLOW_LIST_RECORDS_MAX}")
    return limit


def _consistency(stale: bool) -> flow_pb2.Consistency:
    return flow_pb2.STALE if stale else flow_pb2.LINEARIZABLE
