"""Queues the flows that must be written to the cluster, and follows their writes. Performs no I/O.

Changes are coalesced, so only the latest state of a flow is written."""

from collections.abc import Iterable, Iterator
from itertools import chain

from rocinante.agents.conntrack.constants import CLOCK_TOLERANCE_MS, ENDED_FLOWS_MAX
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.record_codec import encode_batches
from rocinante.agents.conntrack.record_conversion import (
    STICKY_FLAGS,
    STICKY_FLAGS_OFFSET,
    has_newer_seqadj,
    make_end_record,
    merge_remote_record,
    state_differs,
    with_update_time,
)
from rocinante.agents.conntrack.traffic import TrafficObserver
from rocinante.flows.extensions import KERNEL_CUT_RETENTION_MS, mark_as_cut, read_cut_time_ms
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import times_ms

WrittenFlow = LocalFlow | bytes
"""A flow in a batch, or the key of a young one."""


class WriteQueue:
    def __init__(self, table: FlowTable, traffic: TrafficObserver) -> None:
        self._table = table
        self._young, self._remote_flows = table.young, table.remote_flows
        self._traffic = traffic
        self.dirty = table.dirty
        self.ended: dict[bytes, LocalFlow] = {}
        """Flows that were removed from the kernel and whose final record has not been written yet."""
        self.delayed: dict[bytes, LocalFlow] = {}
        """New flows whose first write waits until they have outlived `delay_ms` (sync_delay.py)."""
        self.delay_ms = 0
        self.never_delayed: set[bytes] = set()
        """New flows that others need at once: for their responses, or to replace a record of an earlier connection."""
        self.has_stale_events = False
        """Whether the queued events predate a pause of this process, so that other gateways may have newer records."""
        self._sync_started_ms = 0

    def discard(self, flow: LocalFlow) -> None:
        self.dirty.pop(flow.key, None)
        self.delayed.pop(flow.key, None)
        self.never_delayed.discard(flow.key)

    def has_outlived_delay(self, flow: LocalFlow) -> bool:
        """Returns whether a flow has had a packet after the delay."""
        return flow.packet_ms - flow.created_ms >= self.delay_ms

    @property
    def pending_count(self) -> int:
        """Number of flows that are waiting to be written to the cluster."""
        return len(self.dirty) + len(self.ended) + len(self._young.unwritten)

    def mark_dirty(self, flow: LocalFlow) -> None:
        """Queues a flow to be rewritten because the cluster lacks its current state.

        A flow that has just expired is skipped, because its record would also end the flow on other gateways."""
        if times_ms(flow.value)[0] > self._table.now_ms:
            flow.value = with_update_time(flow.value, self._table.now_ms)
            self.dirty[flow.key] = flow

    def has_pending_write(self, flow: LocalFlow) -> bool:
        """Returns whether a write of the flow is delayed, queued or in flight."""
        return flow.key in self.dirty or flow.key in self.delayed or flow.is_in_flight

    def is_end_pending(self, key: bytes) -> bool:
        """Returns whether the connection has ended and the record that reports this has not been written to the cluster
        yet."""
        flow = self.ended.get(key)
        return flow is not None and times_ms(flow.value)[0] <= self._table.now_ms

    def is_committed(self, key: bytes) -> bool:
        """Returns whether the cluster has the current state of the flow or does not need it."""
        if (flow := self._table.get(key)) is None or flow.confirmed_ms == times_ms(flow.value)[1]:
            return True
        remote_value = self._remote_flows.get_committed(key)
        return remote_value is not None and not state_differs(flow.value, remote_value)

    def list_unshared_flows(self) -> list[LocalFlow]:
        """Returns the queued flows that began here, and that neither the cluster nor another gateway needs yet."""
        self._table.promote(self._young.unwritten)
        return [
            flow
            for flow in self.dirty.values()
            if flow.written_ms == -1 and flow.is_created_after(0) and flow.key not in self.never_delayed
            if self._remote_flows.get(flow.key) is None
        ]

    def delay(self, flow: LocalFlow) -> None:
        self.delayed[flow.key] = self.dirty.pop(flow.key)

    def end_delay(self, flow: LocalFlow) -> None:
        self.mark_dirty(self.delayed.pop(flow.key))

    def take_batches(
        self, limit: int, *, only_stored: bool = False, only_new: bool = False
    ) -> Iterator[tuple[list[WrittenFlow], bytes]]:
        """Dequeues up to `limit` flows for writing to the cluster, and yields them with one encoded batch per record
        format.

        With `only_stored`, which is used while the cluster is full, only flows that already have a record are taken.
        With `only_new`, only connections that started on this gateway and were never written are taken.

        If more than `limit` wait, the open flows with responses come first. They must not wait behind closed ones, or
        behind a flood."""
        young, now_ms = self._young, self._table.now_ms
        self._table.promote(young.unwritten if only_stored or only_new else young.list_overtaking())
        candidates: Iterable[LocalFlow] = (
            self.dirty.values() if only_new else chain(self.ended.values(), self.dirty.values())
        )
        if only_new:
            candidates = (flow for flow in candidates if flow.written_ms == -1 and flow.is_created_after(0))
        if only_stored:
            candidates = (flow for flow in candidates if self._has_cluster_record(flow))
        flows, keys = list(candidates), list(young.unwritten)
        if len(flows) + len(keys) > limit:
            waiting: list[WrittenFlow] = [*flows, *keys]
            first = sorted(waiting, key=self._rank)[:limit]
            flows = [item for item in first if not isinstance(item, bytes)]
            keys = [item for item in first if isinstance(item, bytes)]
        records: list[tuple[WrittenFlow, bytes, bytes]] = [
            (flow, flow.key, flow.value) for flow in flows if self._prepare_write(flow)
        ]
        records += young.prepare_writes(keys, now_ms)
        yield from encode_batches(records)

    def _rank(self, flow: WrittenFlow) -> int:
        """Returns 0 for an open flow with responses or a cut, 1 for any other end, and 2 for any other flow."""
        value = self._young.records[flow][0] if isinstance(flow, bytes) else flow.value
        if read_cut_time_ms(value) is not None:
            return 0
        if value[STATE_OFFSET] in CLOSED_STATES or times_ms(value)[0] <= self._table.now_ms:
            return 1
        return 0 if value[STICKY_FLAGS_OFFSET] & STICKY_FLAGS else 2

    def _prepare_write(self, flow: LocalFlow) -> bool:
        """Dequeues a flow, and returns whether it must still be written."""
        if self.ended.pop(flow.key, None) is flow and self._is_outdated_end(flow):
            return False
        after_ms = flow.written_ms
        if self.dirty.pop(flow.key, None):
            self.delayed.pop(flow.key, None)
            self.never_delayed.discard(flow.key)
            remote_value = self._remote_flows.get_live(flow.key)
            if remote_value is not None:
                flow.value = merge_remote_record(flow.value, remote_value)
                after_ms = max(after_ms, times_ms(remote_value)[1])
        flow.prepare_write(self._table.now_ms, after_ms)
        return True

    def _is_outdated_end(self, flow: LocalFlow) -> bool:
        """Returns whether another gateway has written a flow since the end that waits to be written here."""
        remote_value = self._remote_flows.get_live(flow.key)
        if remote_value is None or times_ms(remote_value)[1] <= times_ms(flow.value)[0] + CLOCK_TOLERANCE_MS:
            return False
        has_closed = flow.value[STATE_OFFSET] in CLOSED_STATES
        return not (has_closed and self._table.is_same_connection(flow.value, remote_value))

    def _has_cluster_record(self, flow: LocalFlow) -> bool:
        """Returns whether the cluster has a record of the flow from any gateway."""
        return flow.confirmed_ms >= 0 or self._remote_flows.get_committed(flow.key) is not None

    def requeue(self, flows: Iterable[WrittenFlow]) -> None:
        """Requeues flows whose write to the cluster failed."""
        for flow in flows:
            if isinstance(flow, bytes):  # if it has ended since, it has a final record of its own
                if (current := self._table.get(flow)) is not None and current.written_ms >= 0:
                    self.dirty.setdefault(flow, current)
                continue
            current = self._table.get(flow.key)
            if current is flow:
                self.dirty.setdefault(flow.key, flow)
            elif current is None:
                self.ended.setdefault(flow.key, flow)
            # The entry was since installed from this record.
            elif current.is_replica and has_newer_seqadj(flow.value, b""):
                self.mark_dirty(current)
            elif self.delay_ms and current.written_ms == -1 and not current.is_replica:
                self.never_delayed.add(current.key)
                self.mark_dirty(current)

    def confirm_write(self, key: bytes, value: bytes) -> bool:
        """Returns whether a record delivered by the watch was written by this gateway, and if so marks that write as
        confirmed."""
        if (is_own := self._young.confirm_write(key, value)) is not None:
            return is_own
        flow = self._table.get(key) or self.ended.get(key)
        if flow is None:
            return False
        if not flow.confirm_write(value):
            if flow.confirmed_ms < flow.written_ms < self._sync_started_ms and flow.written_ms < times_ms(value)[1]:
                flow.confirmed_ms = flow.written_ms  # another gateway overwrote the record during the outage
            return False
        return True

    def merge_overwritten_record(self, key: bytes, remote_value: bytes, own_value: bytes) -> None:
        """Handles a concurrent write in which this gateway's record overwrote another gateway's. Queues a merged record
        if the other one had additional extension fields or higher counters."""
        flow = self._table.get(key)
        if flow is None or times_ms(remote_value)[1] < flow.created_ms:  # an earlier connection with the same tuple
            return
        if merge_remote_record(own_value, remote_value) != own_value:
            flow.value = merge_remote_record(flow.value, remote_value)
            self.mark_dirty(flow)

    def start_full_sync(self) -> None:
        """Prepares for a full sync, in which the watch resends all of the cluster's flows."""
        self._sync_started_ms = self._table.now_ms
        self._table.promote(self._young.records)
        for flow in self._table.flows.values():
            flow.confirmed_ms = -1

    def finish_full_sync(self) -> None:
        """Completes a full sync, and marks this gateway's flows dirty if their records were not received. Such records
        have been lost, for example because the cluster was restored."""
        for flow in self._table.flows.values():
            if flow.is_in_flight and flow.written_ms < self._sync_started_ms and self.is_expected_in_cluster(flow):
                self.mark_dirty(flow)

    def is_expected_in_cluster(self, flow: LocalFlow) -> bool:
        """Returns whether the cluster is expected to have the current state of the flow."""
        if self._traffic.role.is_standby and not self._traffic.has_packets_since_release(flow):
            return False
        return flow.written_ms >= 0 or flow.key in self.dirty or self._remote_flows.get_committed(flow.key) is not None

    def retain_record(self, flow: LocalFlow) -> None:
        """Retains the record of a removed entry for a later takeover, because the connection may still be alive.

        The record is still written if the cluster has none or lacks its sequence number adjustment, because the gateway
        that now carries the traffic may need it."""
        remote_value = self._remote_flows.get_live(flow.key)
        is_latest = flow.written_ms > (-1 if remote_value is None else times_ms(remote_value)[1])
        if is_latest and flow.value[STICKY_FLAGS_OFFSET] & STICKY_FLAGS:
            self._remote_flows.retain_local_record(flow.key, flow.value)
            has_unsynced_seqadj = has_newer_seqadj(
                flow.value, (remote_value or b"") if flow.is_in_flight else flow.last_written
            )
            if (flow.confirmed_ms < 0 or has_unsynced_seqadj) and not self.has_stale_events:
                self._add_final_record(flow, flow.value)

    def retain_unwritten_record(self, flow: LocalFlow, value: bytes) -> None:
        """Retains and writes the latest state of a deleted entry. The copy that replaces it will not be written."""
        self._remote_flows.retain_local_record(flow.key, value)
        if not self.has_stale_events:
            self._add_final_record(flow, value)

    def _add_final_record(self, flow: LocalFlow, value: bytes) -> None:
        """Queues the final record of a flow that was removed from the kernel."""
        flow.value = value
        self.ended[flow.key] = flow
        if len(self.ended) > ENDED_FLOWS_MAX:
            del self.ended[next(iter(self.ended))]

    def add_end_record(self, flow: LocalFlow, value: bytes) -> None:
        self._add_final_record(flow, make_end_record(value, self._table.now_ms))
        self._remote_flows.remove(flow.key)  # or it could be installed again while the write is in flight

    def add_cut_record(self, flow: LocalFlow, after_ms: int) -> None:
        """Queues a record that marks the flow as cut (forcibly terminated). `after_ms` is the update time of the record
        that it must supersede."""
        now_ms = self._table.now_ms
        value = mark_as_cut(flow.key, flow.value, now_ms, max(now_ms, after_ms + 1), KERNEL_CUT_RETENTION_MS)
        self._add_final_record(flow, value)
        self._remote_flows.retain_local_record(flow.key, value)  # take effect locally before the watch delivers it
