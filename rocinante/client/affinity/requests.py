"""The requests that an affinity sends. Each call is one request for flows of one address family."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

from rocinante import error_fragments
from rocinante.client.affinity.assignment import FlowAssignment
from rocinante.client.affinity.stored import parse_lookup
from rocinante.client.affinity.table import BatchResponse
from rocinante.client.connection import Connection
from rocinante.client.constants import AFFINITY_REQUEST_TIMEOUT_S
from rocinante.client.flow_lookup import FlowLookupResult
from rocinante.client.flow_messages import FLOW_UPDATE
from rocinante.client.types import DeleteFlowsResult
from rocinante.flows import Backend, FlowRecord, encode_batch
from rocinante.pb.v1.flow_pb2 import UpdateFlowsRequest

_IMPOSSIBLE_BACKEND: Final = "0.0.0.0:1"


class AffinityFlowApi(Protocol):
    """The subset of the flow table API (`client.flows`) that an affinity uses."""

    def get_many(self, flows: bytes, *, timeout_s: float) -> FlowLookupResult: ...

    def delete(self, flows: Iterable[bytes], *, timeout_s: float) -> DeleteFlowsResult: ...


class AffinityRequests:
    """Encodes assignments as requests and decodes the responses. All methods raise RocinanteError."""

    def __init__(self, flows: AffinityFlowApi, connection: Connection, clock: Callable[[], float]) -> None:
        self._flows = flows
        self._connection = connection
        self._now_s = clock

    def read(self, group: Sequence[FlowAssignment], timeout_s: float = AFFINITY_REQUEST_TIMEOUT_S) -> BatchResponse:
        sent_s = self._now_s()
        result = self._flows.get_many(b"".join(assignment.key for assignment in group), timeout_s=timeout_s)
        cluster_s = result.now_ms / 1000 or None
        return BatchResponse(group, parse_lookup(result), bytes(len(group)), result.index, sent_s, cluster_s)

    def delete(self, group: Sequence[FlowAssignment]) -> int:
        """Deletes the flows and returns the log index."""
        return self._flows.delete([assignment.key for assignment in group], timeout_s=AFFINITY_REQUEST_TIMEOUT_S).index

    def write(
        self, group: Sequence[FlowAssignment], expected: Backend | None, ttl_s: float, *, create: bool
    ) -> BatchResponse:
        """Claims backends, or moves the flows off `expected`. Existing records without a backend, such as those written
        by the sniffer, are also assigned. The backends must be of one address family."""
        request = UpdateFlowsRequest(
            if_absent=create, if_unassigned=True, if_backend=str(expected or ""), fields=["backend"]
        )
        records = [
            FlowRecord(
                assignment.flow,
                backend=assignment.choice,
                updated_ms=assignment.updated_ms if assignment.is_write_back else 0,
            )
            for assignment in group
        ]
        return self._update(request, group, records, ttl_s, AFFINITY_REQUEST_TIMEOUT_S)

    def renew(self, group: Sequence[FlowAssignment], ttl_s: float, timeout_s: float) -> BatchResponse:
        request = UpdateFlowsRequest(if_present=True, fields=["deadline_ms"])
        return self._update(request, group, [FlowRecord(assignment.flow) for assignment in group], ttl_s, timeout_s)

    def probe(self, assignment: FlowAssignment, ttl_s: float) -> None:
        """Sends a write whose condition never holds."""
        request = UpdateFlowsRequest(if_backend=_IMPOSSIBLE_BACKEND, fields=["deadline_ms"])
        self._update(request, [assignment], [FlowRecord(assignment.flow)], ttl_s, AFFINITY_REQUEST_TIMEOUT_S)

    def _update(
        self,
        request: UpdateFlowsRequest,
        group: Sequence[FlowAssignment],
        records: list[FlowRecord],
        ttl_s: float,
        timeout_s: float,
    ) -> BatchResponse:
        (request.batch,) = encode_batch(records)
        request.ttl_ms = math.ceil(ttl_s * 1000)
        sent_s = self._now_s()
        response = self._connection.write_unless_rejected(FLOW_UPDATE, request, timeout_s, error_fragments.FLOW_QUOTA)
        stored = parse_lookup(FlowLookupResult(response.packed, response.index, 0))
        applied = response.applied
        written = stored[applied.index(1)] if response.records else None
        cluster_s = None if written is None else written.deadline_ms / 1000 - ttl_s
        return BatchResponse(group, stored, applied, response.index, sent_s, cluster_s)
