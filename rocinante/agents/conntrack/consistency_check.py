"""Checks that the cluster has the local kernel's flows.

The agent's own bookkeeping cannot reveal deleted records, data loss in a datacenter, or a bug. The audit therefore
looks up a sample of flows in the cluster and rewrites the records that differ."""

import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass

from rocinante.agents.conntrack.constants import AUDIT_SAMPLE_SIZE, AUDIT_SETTLED_S
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_codec import strip_backend
from rocinante.agents.conntrack.record_conversion import has_same_forwarding, is_tuple_reused
from rocinante.agents.conntrack.traffic import Carrier
from rocinante.client import FlowLookupResult
from rocinante.errors import RocinanteError
from rocinante.flows import iter_pairs, validate_batch
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import times_ms
from rocinante.limits import FLOW_LOOKUP_KEYS_MAX, GRPC_MESSAGE_BYTES_MAX


@dataclass(slots=True)
class FlowAuditResult:
    """Result of the last comparison of sampled local flows with their records in the cluster."""

    compared: int = 0
    missing: int = 0
    """Number of sampled flows that have no record in the cluster."""
    differing: int = 0
    """Number of sampled flows whose record has a different NAT mapping or mark, or shows the connection as closed."""

    @property
    def coverage(self) -> float:
        """Fraction of the compared flows that would survive a failover to another gateway."""
        return 1 - (self.missing + self.differing) / self.compared if self.compared else 1.0


class FlowAuditor:
    """Compares a random sample of the local kernel's flows with their records in the cluster. Not thread-safe."""

    def __init__(self, local_flows: LocalFlows) -> None:
        self._local_flows = local_flows
        self._lookups: list[tuple[list[tuple[LocalFlow, bytes]], Future[FlowLookupResult]]] = []
        self.result = FlowAuditResult()

    @property
    def is_in_flight(self) -> bool:
        """Whether an audit lookup is in flight or its response has not been compared yet."""
        return bool(self._lookups)

    @property
    def has_all_responses(self) -> bool:
        """Whether all lookup responses have arrived, so that `finish` can compare them."""
        return bool(self._lookups) and all(future.done() for _, future in self._lookups)

    def start(self, look_up: Callable[[Sequence[bytes]], Future[FlowLookupResult]]) -> None:
        """Starts an audit by looking up a random sample of flows with `look_up` (see `FlowCluster`)."""
        if self._lookups:
            return
        settled_ms = self._local_flows.table.now_ms - int(1000 * AUDIT_SETTLED_S)
        flows = list(self._local_flows.table.flows.values())  # a young flow has only just been written, or has ended
        sample = random.sample(flows, min(AUDIT_SAMPLE_SIZE, len(flows)))
        sample = [
            flow
            for flow in sample
            if times_ms(flow.value)[1] <= settled_ms and self._local_flows.queue.is_expected_in_cluster(flow)
        ]
        for key_bytes in (16, 40):
            sampled = [(flow, flow.value) for flow in sample if len(flow.key) == key_bytes][:FLOW_LOOKUP_KEYS_MAX]
            if sampled:
                try:
                    self._lookups.append((sampled, look_up([flow.key for flow, _ in sampled])))
                except RocinanteError:
                    self._lookups = []  # the cluster is unreachable, which is reported elsewhere
                    return

    def finish_audit(self) -> None:
        """Compares the lookup responses with the local flows, and marks missing or differing flows dirty."""
        result = FlowAuditResult()
        lookups, self._lookups = self._lookups, []
        for sampled, future in lookups:
            try:
                response = future.result()
            except RocinanteError:
                return
            records = {key: strip_backend(record) for key, record in _iter_records(response)}
            for flow, value in sampled:
                if self._local_flows.get(flow.key) is not flow or flow.value is not value:
                    continue  # the flow changed after it was sampled
                record = records.get(flow.key)
                if flow.key in self._local_flows.orphans.waiting or (
                    record is not None and _is_connection_cut(flow, record)
                ):
                    continue  # left to the table scans or the watch
                if record is not None and is_tuple_reused(record, value):
                    continue  # the record belongs to a new connection that reuses the tuple
                result.compared += 1
                if record is None:
                    result.missing += 1
                elif not has_same_forwarding(value, record) or (
                    record[STATE_OFFSET] in CLOSED_STATES and value[STATE_OFFSET] not in CLOSED_STATES
                ):
                    result.differing += 1
                else:
                    continue
                if self._local_flows.traffic.find_carrier(flow) is not Carrier.OTHER:
                    self._local_flows.queue.mark_dirty(flow)
        self.result = result


def _is_connection_cut(flow: LocalFlow, record: bytes) -> bool:
    """Returns whether `record` terminates (cuts) this connection, as opposed to an earlier one with the same tuple."""
    cut_ms = read_cut_time_ms(record)
    return cut_ms is not None and not flow.is_created_after(cut_ms) and flow.written_ms < times_ms(record)[1]


def _iter_records(response: FlowLookupResult) -> Iterator[tuple[bytes, bytes]]:
    for batch in (response.packed.batch, response.packed.variable):
        if batch:
            yield from iter_pairs(batch, validate_batch(batch, records_max=1 << 20, bytes_max=GRPC_MESSAGE_BYTES_MAX))
