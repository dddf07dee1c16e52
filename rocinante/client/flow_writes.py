"""The methods of `client.flows` that write records, over gRPC and REST."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, TypedDict, Unpack, overload

from rocinante.client.connection import Connection
from rocinante.client.flow_barrier import check_place, wait_applied
from rocinante.client.flow_messages import (
    FLOW_PUT,
    Ended,
    Flow,
    invalid,
    records_of,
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
from rocinante.client.types import (
    PutFlowsResult,
)
from rocinante.flows import (
    Backend,
    FlowColumns,
    FlowError,
    FlowRecord,
    encode_batch,
    encode_columns,
    unpacked,
    validate_batch,
)
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX
from rocinante.pb.v1 import flow_pb2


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


class FlowWrites:
    """Plain, conditional and partial writes of flow records."""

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
