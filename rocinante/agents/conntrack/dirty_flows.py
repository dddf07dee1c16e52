"""Tracks the local kernel's flows and which of them are *dirty*, meaning that they still have to be written to the
cluster. Performs no I/O.

Changes are coalesced, so only the latest state of a flow is written. What a gateway writes depends on its role
(roles.py)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

from rocinante.agents.authority import NO_PACKET, TrafficEvidence, carries_flow
from rocinante.agents.conntrack.constants import (
    COUNTER_REFRESH_S,
    DEADLINE_TOLERANCE_MS,
    ENDED_FLOWS_MAX,
    SCAN_INTERVAL_S,
    SHORT_TIMEOUT_S,
)
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import ENDED_REMOTELY, NO_TRAFFIC_EPOCH, ConntrackCounters, LocalFlow, OrphanedFlow
from rocinante.agents.conntrack.record_conversion import (
    STICKY_FLAGS,
    STICKY_FLAGS_OFFSET,
    counters_differ,
    encode_batches,
    has_newer_seqadj,
    is_earlier_connection_stage,
    is_tuple_reused,
    merge_remote_record,
    record_to_entry,
    state_differs,
    with_update_time,
)
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows.extensions import KERNEL_CUT_RETENTION_MS, mark_as_cut, read_cut_time_ms, read_last_packet_ms
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import STATE_OFFSET, times_ms

_RENEWALS_PER_TIMEOUT: Final = 3
_CLOCK_TOLERANCE_MS: Final = 1_000
"""Clock corrections smaller than this are ignored, because timeouts have a resolution of one second."""


class DirtyFlows:
    """The local kernel's flows, and the queue of those that have to be written to the cluster.

    `remote_flows` holds the latest records of other gateways. The caller keeps `now_ms` set to the cluster time, and
    sets the gateway's role with `set_role`."""

    def __init__(self, scope: ReplicationScope, remote_flows: RemoteFlows) -> None:
        self._scope = scope
        self._remote_flows = remote_flows
        self._get_remote = remote_flows.get
        remote_flows.is_own_record, remote_flows.on_overwritten = self.confirm_write, self.merge_overwritten_record
        remote_flows.get_confirmed_ms = lambda key: flow.confirmed_ms if (flow := self._flows.get(key)) else -1
        remote_flows.is_local, remote_flows.is_stale_end = self.has_flow, self.handle_stale_end_record
        self._flows: dict[bytes, LocalFlow] = {}
        self._dirty: dict[bytes, LocalFlow] = {}
        self.delayed: dict[bytes, LocalFlow] = {}
        """New flows whose first write waits until they have outlived `delay_ms` (sync_delay.py)."""
        self.delay_ms = 0
        self._never_delayed: set[bytes] = set()
        """New flows that others need at once: for their responses, or to replace a record of an earlier connection."""
        self._ended: dict[bytes, LocalFlow] = {}
        """Flows that were removed from the kernel and whose final record has not been written yet."""
        self._orphans: dict[bytes, OrphanedFlow] = {}
        """Flows whose record was deleted from the cluster although the kernel still has their entry."""
        self.doubted_keys: list[bytes] = []
        """Flows for which there was a sign of their end. The caller takes them (verification.py)."""
        self._scan_number = 0
        """Sequence number of the latest table scan."""
        self.role = GatewayRole.UNMANAGED
        self.is_sole_forwarder = False
        """Whether all traffic passes through this gateway (roles.py)."""
        self._is_standby = False
        """Whether other gateways carry the traffic. A standby ends only the connections whose packets pass through
        it."""
        self._epoch = self._events_epoch = 0
        """Number of times that traffic has moved to other gateways: in total, and as of the events that are currently
        being read."""
        self._takeover_scan = -1
        """Number of the last table scan before this gateway took over the traffic."""
        self.active_since_ms = 0
        """Time at which this gateway took over the traffic, or 0 if it has never been a standby."""
        self.is_withdrawn = False
        """Whether this gateway has withdrawn the routes of its services."""
        self.has_stale_events = False
        """Whether the queued events predate a pause of this process, so that other gateways may have newer records."""
        self.was_sole_forwarder = False
        """Whether all traffic passed through this gateway while no agent was running. If so, until the first scan ends,
        an entry without a record is a connection that started during that period."""
        self.last_written_ms = 0
        """Last time at which an agent on this host wrote its changes to the cluster, or 0 if unknown. Later records
        from other gateways may be newer than a scanned entry."""
        self.grace_ms = int(1500 * SCAN_INTERVAL_S)
        """Time by which a record outlives its conntrack entry, so that it lasts until the scan after next."""
        self.now_ms = self._sync_started_ms = 0
        self.counters = ConntrackCounters()

    def __len__(self) -> int:
        return len(self._flows)

    def set_role(self, role: GatewayRole, *, has_event_backlog: bool = False) -> None:
        """Sets this gateway's failover role, such as active or standby.

        `has_event_backlog` means that events from before the role change are still unread. The caller calls
        `mark_events_drained` after reading them."""
        if role.ends_flows and self._is_standby:
            self._takeover_scan = self._scan_number
            self.active_since_ms = self.now_ms
        elif not role.ends_flows:
            self._epoch += not self._is_standby
            self._events_epoch = self._epoch - has_event_backlog
        self.role = role
        self.is_sole_forwarder = role.is_sole_forwarder
        self._is_standby = not role.ends_flows

    def mark_events_drained(self) -> None:
        """Records that all conntrack events from before the gateway's last failover role change have been read."""
        self._events_epoch = self._epoch

    def is_forwarding(self, flow: LocalFlow) -> bool:
        """Returns whether the flow's packets are known to pass through this gateway."""
        return not self._is_standby and flow.epoch == self._epoch

    def is_routed_here(self, flow: LocalFlow) -> bool:
        """Returns whether this gateway holds the address to which the flow's packets are sent, even if none has arrived
        yet."""
        if self.is_sole_forwarder or not self._scope.held_virtual:
            return self.is_sole_forwarder
        entry = record_to_entry(flow.key, flow.value, 0)
        return entry is not None and entry.reply_destination in self._scope.held_virtual

    def get_evidence(self, flow: LocalFlow) -> TrafficEvidence:
        """Returns what proves that the flow's packets pass through this gateway. An unmanaged one has no copies."""
        if self._is_standby:
            return TrafficEvidence(flow.packet_ms, holds_address=True, is_withdrawn=flow.epoch != self._epoch)
        holds_address = self.role is GatewayRole.UNMANAGED or self.is_routed_here(flow)
        return TrafficEvidence(flow.packet_ms, holds_address, self.is_withdrawn)

    def _may_carry(self, flow: LocalFlow) -> bool:
        """Returns whether this gateway must keep a flow that another one has given up. That needs no proof, so an entry
        that is older than the agent qualifies."""
        has_packets = flow.packet_ms != NO_PACKET and not self._is_standby
        return has_packets or self.is_forwarding(flow) or self.is_routed_here(flow)

    def _contests_cut(self, cut_record: bytes, packet_ms: int, entry: ConntrackEntry | None) -> bool:
        """Returns whether the gateway that has cut a flow did not carry it, because this one had a later packet at
        `packet_ms`. A takeover after the cut does not undo it, and neither does the holder of another address."""
        if entry is not None and self._scope.is_routed_elsewhere(entry):
            return False
        last_packet_ms = read_last_packet_ms(cut_record)
        if last_packet_ms is None or self._is_standby or self.active_since_ms > (read_cut_time_ms(cut_record) or 0):
            return False
        return not carries_flow(TrafficEvidence(last_packet_ms, holds_address=True), packet_ms)

    def is_expected_in_cluster(self, flow: LocalFlow) -> bool:
        """Returns whether the cluster is expected to have the current state of the flow."""
        if self._is_standby and flow.epoch != self._epoch:
            return False
        return flow.written_ms >= 0 or flow.key in self._dirty or self._remote_flows.get_committed(flow.key) is not None

    def _is_unchanged_since_write(self, flow: LocalFlow, value: bytes) -> bool:
        """Returns whether a scanned entry still has the state that this gateway wrote, with no packets since. This fast
        path covers most entries at a fraction of the cost of the full comparison."""
        previous = flow.value
        if value[:8] > previous[:8] or value[16:] != previous[16:] or flow.written_ms < 0 or flow.epoch != self._epoch:
            return False
        return flow.base_counters is None and not (self._is_standby or self._orphans)

    def _needs_initial_write(
        self, entry: ConntrackEntry, value: bytes, remote_value: bytes | None, *, from_event: bool
    ) -> bool:
        """Returns whether a newly discovered flow has to be written to the cluster.

        An entry found by a scan may be older than the cluster's record, because another gateway may have carried the
        traffic since."""
        if from_event:
            return remote_value is None or state_differs(value, remote_value)
        if remote_value is None:  # routes can lead to a standby too
            return self.was_sole_forwarder or not self._is_standby or bool(self._scope.return_addresses)
        if self._is_standby or self._scope.is_routed_elsewhere(entry) or has_newer_seqadj(value, remote_value):
            return has_newer_seqadj(value, remote_value)
        is_stage_behind = is_earlier_connection_stage(value, remote_value) and not is_tuple_reused(value, remote_value)
        is_older = is_stage_behind or 0 < self.last_written_ms < times_ms(remote_value)[1]
        if state_differs(value, remote_value) and (not is_older or is_earlier_connection_stage(remote_value, value)):
            return True
        if value[STATE_OFFSET] in CLOSED_STATES:
            return False
        advance_ms = times_ms(value)[0] - times_ms(remote_value)[0]
        # An entry installed from a record outlives that record even without traffic.
        has_advanced = advance_ms > max(500 * entry.timeout_s, self.grace_ms + DEADLINE_TOLERANCE_MS)
        return has_advanced or (advance_ms > self.grace_ms // 2 and self._expires_soon(remote_value))

    def _needs_refresh(self, value: bytes, flow: LocalFlow, timeout_s: int) -> bool:
        """Returns whether a flow has to be rewritten because its deadline has advanced or its counters are stale.

        The record of a closed connection is not extended, because a new connection may already be reusing its tuple."""
        if value[STATE_OFFSET] in CLOSED_STATES:
            return counters_differ(value, flow.value)
        (deadline_ms, now_ms), (recorded_deadline_ms, updated_ms) = times_ms(value), times_ms(flow.value)
        advance_ms = deadline_ms - recorded_deadline_ms
        if advance_ms > 500 * timeout_s:
            return True
        # A copy lasts for one timeout from its record's update, however long the grace time was then.
        has_later_packet = not value[STATE_OFFSET] and flow.packet_ms > updated_ms + DEADLINE_TOLERANCE_MS
        if has_later_packet and now_ms - updated_ms > 1000 * timeout_s // _RENEWALS_PER_TIMEOUT:
            return True
        has_traffic = advance_ms > self.grace_ms // 2
        if has_traffic and (self._expires_soon(flow.value) or self._is_missing_from_cluster(flow)):
            return True
        # An entry installed from a record outlives that record even without traffic.
        margin_ms = (
            self.grace_ms // 2
            if has_traffic or flow.epoch != NO_TRAFFIC_EPOCH
            else self.grace_ms + DEADLINE_TOLERANCE_MS
        )
        if (
            timeout_s < SHORT_TIMEOUT_S
            and not flow.is_in_flight
            and self._outlives_remote_record(deadline_ms - margin_ms, flow.key)
        ):
            return True
        return now_ms - updated_ms > 1000 * COUNTER_REFRESH_S and counters_differ(value, flow.value)

    def _outlives_remote_record(self, deadline_ms: int, key: bytes) -> bool:
        """Returns whether another gateway's record expires soon and before the local entry's deadline, which means that
        the packets now arrive at this gateway."""
        if self._is_standby or (remote_value := self._get_remote(key)) is None:
            return False
        return deadline_ms > times_ms(remote_value)[0] and self._expires_soon(remote_value)

    def _expires_soon(self, value: bytes) -> bool:
        """Returns whether the record expires before the scan after next, allowing a second to rewrite it."""
        return times_ms(value)[0] - self.now_ms < 2 * self.grace_ms

    @property
    def pending_count(self) -> int:
        """Number of flows that are waiting to be written to the cluster."""
        return len(self._dirty) + len(self._ended)

    def adjust_clock(self, delta_ms: int) -> None:
        """Shifts the timestamps of all flows after the cluster time was found to be `delta_ms` ahead of `now_ms`."""
        if abs(delta_ms) < _CLOCK_TOLERANCE_MS:
            return
        self.active_since_ms = self.active_since_ms and self.active_since_ms + delta_ms
        for flow in self._flows.values():
            is_written = flow.key not in self._dirty and (
                flow.written_ms >= 0 or self._get_remote(flow.key) is not None
            )
            flow.shift_timestamps(delta_ms, is_written=is_written)

    def is_end_pending(self, key: bytes) -> bool:
        """Returns whether the connection has ended and the record that reports this has not been written to the cluster
        yet."""
        flow = self._ended.get(key)
        return flow is not None and times_ms(flow.value)[0] <= self.now_ms

    def has_flow(self, key: bytes) -> bool:
        """Returns whether the flow is in the local kernel or is waiting for its final write."""
        return key in self._flows or key in self._ended

    def get(self, key: bytes) -> LocalFlow | None:
        return self._flows.get(key)

    def start_full_sync(self) -> None:
        """Prepares for a full sync, in which the watch resends all of the cluster's flows."""
        self._sync_started_ms = self.now_ms
        for flow in self._flows.values():
            flow.confirmed_ms = -1

    def finish_full_sync(self) -> None:
        """Completes a full sync, and marks this gateway's flows dirty if their records were not received. Such records
        have been lost, for example because the cluster was restored."""
        for flow in self._flows.values():
            if flow.is_in_flight and flow.written_ms < self._sync_started_ms and self.is_expected_in_cluster(flow):
                self.mark_dirty(flow)

    def confirm_write(self, key: bytes, value: bytes) -> bool:
        """Returns whether a record delivered by the watch was written by this gateway, and if so marks that write as
        confirmed."""
        flow = self._flows.get(key) or self._ended.get(key)
        if flow is None:
            return False
        if not flow.confirm_write(value):
            if flow.confirmed_ms < flow.written_ms < self._sync_started_ms and flow.written_ms < times_ms(value)[1]:
                flow.confirmed_ms = flow.written_ms  # another gateway overwrote the record during the outage
            return False
        self._orphans.pop(key, None)
        return True

    def handle_stale_end_record(self, key: bytes, end_record: bytes) -> bool:
        """Returns whether the local flow outlives `end_record`, another gateway's final record. It does if that belongs
        to an earlier connection with the same tuple, or if the other gateway has only given up an open connection."""
        (ended_ms, updated_ms), flow = times_ms(end_record), self._flows.get(key)
        if flow is None:
            return False
        if flow.is_created_after(ended_ms):
            if flow.written_ms < updated_ms:
                self.mark_dirty(flow)
            return True
        if self._is_standby or end_record[STATE_OFFSET] in CLOSED_STATES or not self._is_long_lived(flow):
            return False
        self.handle_deleted_records([key])
        return True

    def handle_expired_records(self, keys: Iterable[bytes]) -> None:
        """Handles expired records. An entry normally times out by itself. If it has long to live, another datacenter
        has ended the flow while the link was down, and only the tombstone has arrived."""
        flows = (flow for key in keys if (flow := self._flows.get(key)) is not None and self._is_long_lived(flow))
        self.handle_deleted_records([flow.key for flow in flows if self._get_remote(flow.key) is None])

    def _is_long_lived(self, flow: LocalFlow) -> bool:
        return times_ms(flow.value)[0] > self.now_ms + 1000 * SHORT_TIMEOUT_S

    def has_pending_write(self, flow: LocalFlow) -> bool:
        """Returns whether a write of the flow is delayed, queued or in flight."""
        return flow.key in self._dirty or flow.key in self.delayed or flow.is_in_flight

    def list_unshared_flows(self) -> list[LocalFlow]:
        """Returns the queued flows that began here, and that neither the cluster nor another gateway needs yet."""
        return [
            flow
            for flow in self._dirty.values()
            if flow.written_ms == -1 and flow.is_created_after(0) and flow.key not in self._never_delayed
            if self._get_remote(flow.key) is None
        ]

    def has_outlived_delay(self, flow: LocalFlow) -> bool:
        """Returns whether a flow has had a packet after the delay."""
        return flow.packet_ms - flow.created_ms >= self.delay_ms

    def delay(self, flow: LocalFlow) -> None:
        self.delayed[flow.key] = self._dirty.pop(flow.key)

    def end_delay(self, flow: LocalFlow) -> None:
        self.mark_dirty(self.delayed.pop(flow.key))

    def handle_deleted_records(self, keys: Iterable[bytes]) -> None:
        """Handles records that an operator deleted or whose connections ended in another datacenter. The gateway that
        may carry such a connection rewrites its record, unless it has already applied the end."""
        for key in keys:
            if (flow := self._flows.get(key)) is None or flow.written_ms == ENDED_REMOTELY:
                continue
            self.doubted_keys.append(key)  # the response also shows an idle connection to the gateway that carries it
            if self._may_carry(flow):
                self.mark_dirty(flow)
            else:  # an in-flight write from this gateway may have been deleted too
                self._orphans[key] = OrphanedFlow(self._scan_number, self.now_ms)

    def is_orphaned(self, key: bytes) -> bool:
        """Returns whether the flow's record was recently deleted. Table scans then determine whether the connection is
        still alive."""
        return key in self._orphans

    def take_ended_orphans(self) -> list[bytes]:
        """Returns the keys of flows whose records were deleted and whose connections have since ended, and stops
        tracking them.

        A connection has ended if, for several scans, no other gateway has rewritten its deleted record and no packets
        have arrived here. If its address has moved to this gateway in that time, the next scan rewrites the flow
        instead."""
        if self.is_sole_forwarder:
            self._orphans.clear()
        due = {key: orphan for key, orphan in self._orphans.items() if orphan.last_scan < self._scan_number - 1}
        idle_keys = [key for key, orphan in due.items() if not orphan.has_traffic and key not in self._dirty]
        unrecorded = [
            flow for key in idle_keys if self._get_remote(key) is None and (flow := self._flows.get(key)) is not None
        ]
        ended = []
        for flow in unrecorded:
            if not self._may_carry(flow):
                ended.append(flow.key)
            elif not self.is_routed_here(flow):  # only the scans since the deletion have shown its packets
                self.mark_dirty(flow)
        for key in due:
            del self._orphans[key]
        return ended

    def _is_missing_from_cluster(self, flow: LocalFlow) -> bool:
        """Returns whether the flow has no record in the cluster and this gateway is not writing one."""
        orphan = self._orphans.get(flow.key)
        if orphan is not None and not (orphan.has_traffic or self.is_sole_forwarder):
            return False
        deleted_ms = -1 if orphan is None else orphan.deleted_ms
        return flow.written_ms <= deleted_ms and flow.key not in self._dirty and self._get_remote(flow.key) is None

    def is_committed(self, key: bytes) -> bool:
        """Returns whether the cluster has the current state of the flow or does not need it."""
        if (flow := self._flows.get(key)) is None or flow.confirmed_ms == times_ms(flow.value)[1]:
            return True
        remote_value = self._remote_flows.get_committed(key)
        return remote_value is not None and not state_differs(flow.value, remote_value)

    def take_batches(
        self, limit: int, *, only_stored: bool = False, only_new: bool = False
    ) -> Iterator[tuple[list[LocalFlow], bytes]]:
        """Dequeues up to `limit` flows for writing to the cluster, and yields them with one encoded batch per record
        format.

        With `only_stored`, which is used while the cluster is full, only flows that already have a record are taken.
        With `only_new`, only connections that started on this gateway and were never written are taken."""
        candidates: Iterable[LocalFlow] = (
            self._dirty.values() if only_new else chain(self._ended.values(), self._dirty.values())
        )
        if only_new:
            candidates = (flow for flow in candidates if flow.written_ms == -1 and flow.is_created_after(0))
        if only_stored:
            candidates = (flow for flow in candidates if self._has_cluster_record(flow))
        elif len(self._dirty) > limit:  # the renewals of established flows must not wait behind a flood of new ones
            queued = list(candidates)
            candidates = chain(
                (flow for flow in queued if flow.value[STICKY_FLAGS_OFFSET] & STICKY_FLAGS),
                (flow for flow in queued if not flow.value[STICKY_FLAGS_OFFSET] & STICKY_FLAGS),
            )
        taken = []
        for flow in list(islice(candidates, limit)):
            if self._ended.pop(flow.key, None) is flow and self._is_outdated_end(flow):
                continue
            taken.append(flow)
            after_ms = flow.written_ms
            if self._dirty.pop(flow.key, None):
                self.delayed.pop(flow.key, None)
                self._never_delayed.discard(flow.key)
                remote_value = self._remote_flows.get_live(flow.key)
                if remote_value is not None:
                    flow.value = merge_remote_record(flow.value, remote_value)
                    after_ms = max(after_ms, times_ms(remote_value)[1])
            flow.prepare_write(self.now_ms, after_ms)
        yield from encode_batches(taken)

    def _is_outdated_end(self, flow: LocalFlow) -> bool:
        """Returns whether another gateway has written a flow since the end that waits to be written here."""
        remote_value = self._remote_flows.get_live(flow.key)
        return remote_value is not None and times_ms(remote_value)[1] > times_ms(flow.value)[0] + _CLOCK_TOLERANCE_MS

    def _has_cluster_record(self, flow: LocalFlow) -> bool:
        """Returns whether the cluster has a record of the flow from any gateway."""
        return flow.confirmed_ms >= 0 or self._remote_flows.get_committed(flow.key) is not None

    def requeue(self, flows: Iterable[LocalFlow]) -> None:
        """Requeues flows whose write to the cluster failed."""
        for flow in flows:
            current = self._flows.get(flow.key)
            if current is flow:
                self._dirty.setdefault(flow.key, flow)
            elif current is None:
                self._ended.setdefault(flow.key, flow)
            # The entry was since installed from this record.
            elif current.is_replica and has_newer_seqadj(flow.value, b""):
                self.mark_dirty(current)
            elif self.delay_ms and current.written_ms == -1 and not current.is_replica:
                self._never_delayed.add(current.key)
                self.mark_dirty(current)

    def keys(self) -> Iterable[bytes]:
        return self._flows.keys()

    def flows(self) -> list[LocalFlow]:
        """Returns all flows in the local kernel."""
        return list(self._flows.values())

    def mark_dirty(self, flow: LocalFlow) -> None:
        """Queues a flow to be rewritten because the cluster lacks its current state.

        A flow that has just expired is skipped, because its record would also end the flow on other gateways."""
        if times_ms(flow.value)[0] > self.now_ms:
            flow.value = with_update_time(flow.value, self.now_ms)
            self._dirty[flow.key] = flow

    def _rewrite_records_without_backend(self) -> None:
        """Queues the flows that this gateway forwards and whose record, from a 0.7.0 gateway, names no backend.

        Each is written at most once for this reason, because that gateway may write its own version again."""
        if self._is_standby:
            return
        for key in self._remote_flows.keys_without_backend:
            flow = self._flows.get(key)
            if flow is not None and not flow.last_written and (self.is_sole_forwarder or self.is_forwarding(flow)):
                self.mark_dirty(flow)

    def _retain_record(self, flow: LocalFlow) -> None:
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
                self._queue_final_record(flow, flow.value)

    def _queue_final_record(self, flow: LocalFlow, value: bytes) -> None:
        """Queues the final record of a flow that was removed from the kernel."""
        flow.value = value
        self._ended[flow.key] = flow
        if len(self._ended) > ENDED_FLOWS_MAX:
            del self._ended[next(iter(self._ended))]

    def _queue_cut_record(self, flow: LocalFlow, cut_ms: int, after_ms: int, last_packet_ms: int | None) -> None:
        """Queues a record that marks the flow as cut (forcibly terminated). `after_ms` is the update time of the record
        that it must supersede."""
        updated_ms = max(self.now_ms, after_ms + 1)
        value = mark_as_cut(flow.key, flow.value, cut_ms, updated_ms, KERNEL_CUT_RETENTION_MS, last_packet_ms)
        self._queue_final_record(flow, value)
        self._remote_flows.retain_local_record(flow.key, value)  # take effect locally before the watch delivers it

    def merge_overwritten_record(self, key: bytes, remote_value: bytes, own_value: bytes) -> None:
        """Handles a concurrent write in which this gateway's record overwrote another gateway's. Queues a merged record
        if the other one had additional extension fields or higher counters."""
        flow = self._flows.get(key)
        if flow is None or times_ms(remote_value)[1] < flow.created_ms:  # an earlier connection with the same tuple
            return
        if merge_remote_record(own_value, remote_value) != own_value:
            flow.value = merge_remote_record(flow.value, remote_value)
            self.mark_dirty(flow)
