"""Decides what the removal of a conntrack entry means for the other gateways, and applies their cuts. Performs no I/O.

An entry can be removed from the kernel while its connection is still alive. Only a gateway that carries the connection
(agents/authority.py) notifies the others, and what it writes depends on the cause:

- The entry expired: the gateway that last wrote the flow writes its end. On any other gateway, expiry only means that
  no packets arrived there.
- A process deleted it (`conntrack -D`): the connection is cut on all gateways (flows/extensions.py), unless one of them
  has seen a later packet. A deleted copy is installed again.
- This gateway's balancer deleted it because its backend is dead: the flow ends if its packets still arrive here. Any
  other gateway decides for itself.
- The kernel evicted it because the table was full or an interface was removed: the record is retained.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from itertools import takewhile
from typing import NamedTuple

from rocinante.agents.authority import NO_PACKET, TrafficEvidence, carries_flow
from rocinante.agents.conntrack.constants import (
    CLOSED_LOOKUPS_MAX,
    CURRENT_PACKET_AGE_MS,
    CUT_HOLD_MS,
    CUT_PACKET_AGE_MS,
    TIMEOUT_RESOLUTION_MS,
)
from rocinante.agents.conntrack.dirty_flows import DirtyFlows
from rocinante.agents.conntrack.entry import NO_STATE, ConntrackEntry, ConntrackStatus
from rocinante.agents.conntrack.flow import ENDED_REMOTELY, LocalFlow
from rocinante.agents.conntrack.local_balancer import NO_BALANCER, LocalBalancer, get_route
from rocinante.agents.conntrack.packet_times import estimate_packet_ms, observe_packets
from rocinante.agents.conntrack.record_conversion import (
    HALF_OPEN_STATES,
    STICKY_FLAGS_OFFSET,
    add_base_counters,
    counters_differ,
    entry_to_record,
    inherit_omitted_fields,
    is_replicable,
    make_end_record,
    record_to_entry,
)
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import TcpState
from rocinante.flows.extensions import read_cut_time_ms, read_last_packet_ms
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import STATE_OFFSET, times_ms

_IMMINENT_EXPIRY_MS = 5_000
"""The end of a flow is not written if its record expires within this time anyway. A record in TIME_WAIT has told
the others long ago, so it may also stay for the grace time."""
_ASSURED = int(ConntrackStatus.ASSURED)
_ESTABLISHED = int(TcpState.ESTABLISHED)
_TIME_WAIT = int(TcpState.TIME_WAIT)
_CAUSE_ENDED = "ended"
_CAUSE_DELETED = "deleted"
_CAUSE_EVICTED = "lost"


class _HeldCut(NamedTuple):
    flow: LocalFlow
    deleted_ms: int
    is_proven: bool
    """Whether the flow passed here at that time. The gateway that could contest the cut may be gone."""


class FlowRemovals(DirtyFlows):
    """The part of `LocalFlows` that removes flows. That class describes the arguments."""

    def __init__(
        self, scope: ReplicationScope, remote_flows: RemoteFlows, *, half_open: bool, default_timeouts_s: Sequence[int]
    ) -> None:
        super().__init__(scope, remote_flows)
        self._half_open = half_open
        self._default_timeouts_s = default_timeouts_s
        self._pending_deletes: dict[bytes, int] = {}
        """Flows whose entry is being deleted, mapped to the number of the preceding scan. A flow is removed on its
        destroy event or after the next scan, because the kernel does not report every deletion."""
        self.balancer: LocalBalancer = NO_BALANCER
        self.is_input_delayed = False
        """Whether the entries that the caller passes have waited, so that their timeouts do not show when they had a
        packet."""
        self._held_cuts: dict[bytes, _HeldCut] = {}
        """Deletions that the other gateways learn after `CUT_HOLD_MS`, oldest first."""
        self.keys_to_restore: list[bytes] = []
        """Flows whose copies a process has deleted. The caller must install them again."""
        self.missed_updates: set[bytes] = set()
        """Flows whose entries expired just before a record renewed them. They are restored on the destroy event."""
        self.withheld: dict[bytes, int] = {}
        """The time at which the balancer has cut each flow whose record stays, oldest first (withheld_flows.py)."""
        self.entries_to_delete: list[ConntrackEntry] = []
        """Entries that the caller must delete from the kernel."""
        self.entries_to_recheck: list[ConntrackEntry] = []
        """Entries that were either just deleted or belong to new connections with the same tuple. After performing the
        deletions, the caller passes those that still exist to `on_tuple_reused`."""
        self.helper_flows: OrderedDict[bytes, LocalFlow] = OrderedDict()
        """Open connections with a NAT helper, which the caller must look up in turns (helper_monitor.py)."""
        self._deleted_before_scan: dict[bytes, LocalFlow] | None = {}
        """Deleted entries whose flows may still be in the cluster. Used only until the first scan ends."""
        self._unreported_closes: set[bytes] = set()
        """Flows that a scan has found in TIME_WAIT without an event, so that their removal may cause none either."""
        self.skips_closed = False
        """Whether the current scan may skip the entries in TIME_WAIT."""
        self._scan_started_ms = self.last_full_scan_ms = 0
        """A scanned entry for which there was no event was created after this time."""
        self.had_cut_record: Callable[[bytes, bytes], bool] | None = None
        """Returns whether the previous agent had received a given cut record. Set only until the first scan ends."""
        self._removal_counts = {_CAUSE_ENDED: 0, _CAUSE_DELETED: 0, _CAUSE_EVICTED: 0}
        """Number of entries removed prematurely since the last scan, by cause."""

    def observe_entry(self, flow: LocalFlow, entry: ConntrackEntry) -> None:
        """Updates the time of the flow's last packet."""
        if not self.is_input_delayed:
            observe_packets(flow, entry, self.now_ms, self._default_timeouts_s)

    def _observe_unknown_entry(self, flow: LocalFlow, entry: ConntrackEntry, *, is_original: bool = False) -> None:
        """Handles an entry for which there was no event. A previous agent may have installed it, so its timeout proves
        a packet only if the flow began here."""
        if is_original or entry.reply_destination in self._scope.return_addresses:
            self.observe_entry(flow, entry)
        else:
            flow.quiet_deadline_ms = self.now_ms + 1000 * entry.timeout_s

    # --- Entries removed from the kernel

    def on_destroy(self, entry: ConntrackEntry, deleter_port: int = 0) -> None:
        """Handles a conntrack destroy event. `deleter_port` is the netlink port ID of the socket that deleted the
        entry, or 0 if the kernel removed it."""
        if (entry.tcp_state in HALF_OPEN_STATES and not self._half_open) or not is_replicable(entry):
            return
        key, value = entry_to_record(entry, self.now_ms, 0)
        if self._pending_deletes.pop(key, None) is not None:
            is_contestable = read_last_packet_ms(self._get_remote(key) or b"") is not None
            self._reset_connection(entry, is_contestable=is_contestable and self._may_see_one_direction)
            return
        if (flow := self._flows.get(key)) is None:
            if deleter_port and not self._is_standby:
                self._handle_untracked_deletion(key, value, entry, deleter_port)
            return
        value = inherit_omitted_fields(add_base_counters(value, flow.base_counters), flow.value)
        if deleter_port:
            self._removal_counts[_CAUSE_DELETED] += 1
            self.observe_entry(flow, entry)
            self._handle_deleted_entry(flow, value, entry, deleter_port)
        # Before Linux 5.11, destroy events have neither timeout nor state. Established connections rarely expire, so
        # assume an eviction.
        elif entry.timeout_s or (entry.tcp_state == NO_STATE and value[STATE_OFFSET] == _ESTABLISHED):
            self._removal_counts[_CAUSE_EVICTED] += 1
            self._handle_evicted_entry(flow)
        else:
            self._handle_ended_entry(flow, value)
            if key in self.missed_updates:
                self.keys_to_restore.append(key)

    def _handle_deleted_entry(self, flow: LocalFlow, value: bytes, entry: ConntrackEntry, deleter_port: int) -> None:
        """Handles a conntrack entry that a process deleted. `value` is its last known state."""
        evidence = self.get_evidence(flow)
        route, ending = get_route(entry), self.balancer.ending_routes
        has_current_packet = self.now_ms - flow.packet_ms < CURRENT_PACKET_AGE_MS
        if value[STATE_OFFSET] in CLOSED_STATES:
            self._handle_ended_entry(flow, value)
        elif not deleter_port or deleter_port != self.balancer.deleter_port:
            self._handle_foreign_deletion(flow, value, entry, evidence)
        elif route in ending.commanded and not self._is_standby:
            self._cut_flow(flow, value, is_held=False)
        elif carries_flow(evidence) and (has_current_packet or route not in ending.all):
            self._handle_ended_entry(flow, value, early=True)
        else:
            self._handle_evicted_entry(flow)
            self.withheld.pop(flow.key, None)
            self.withheld[flow.key] = self.now_ms

    def _handle_foreign_deletion(
        self, flow: LocalFlow, value: bytes, entry: ConntrackEntry, evidence: TrafficEvidence
    ) -> None:
        """Handles a deletion by another program, such as `conntrack -D`."""
        if carries_flow(evidence):
            is_held = self.balancer is not NO_BALANCER and self._may_see_one_direction
            self._cut_flow(flow, value, is_held=is_held)
            self._reset_connection(entry, is_contestable=is_held)
        else:
            self._handle_evicted_entry(flow)
            self.keys_to_restore.append(flow.key)

    @property
    def _may_see_one_direction(self) -> bool:
        """Whether packets can arrive here although the client's go to another gateway."""
        return bool(self._scope.return_addresses) or self.role is GatewayRole.ACTIVE_ACTIVE

    def _reset_connection(self, entry: ConntrackEntry, *, is_contestable: bool) -> None:
        is_contestable = is_contestable and get_route(entry) not in self.balancer.ending_routes.all
        self.balancer.reset_connections([entry], is_contestable=is_contestable)

    def _reset_unaware_client(self, flow: LocalFlow, entry: ConntrackEntry) -> bool:
        """Deletes an entry in the CLOSE state if it still gets packets although its flow has ended at another gateway,
        or its record has expired. Returns whether it did.

        The client has missed the reset. Its retransmissions would keep this entry, and the backend's further resets
        find none at the other gateway."""
        has_expired = flow.is_replica and flow.written_ms < 0 and self._get_remote(flow.key) is None
        has_ended = flow.written_ms == ENDED_REMOTELY or has_expired
        if not has_ended or flow.quiet_deadline_ms or not self._scope.return_addresses:
            return False
        self.remove(flow)
        self._queue_entry_deletion(flow.key, entry)
        self.balancer.reset_connections([entry._replace(tcp_state=_ESTABLISHED)])
        return True

    def _cut_flow(self, flow: LocalFlow, value: bytes, *, is_held: bool) -> None:
        """Removes a flow, and cuts it on all gateways unless they have never had it."""
        is_unknown = self.has_pending_write(flow) and flow.written_ms < 0 and not flow.is_replica
        self.remove(flow)
        if is_unknown and self._remote_flows.get_live(flow.key) is None:
            if self._deleted_before_scan is not None:
                self._deleted_before_scan[flow.key] = flow
            return
        flow.value = flow.value[:8] + value[8:]
        if is_held:
            self._held_cuts.pop(flow.key, None)
            is_proven = not flow.is_replica or self.now_ms - flow.packet_ms < CUT_PACKET_AGE_MS
            self._held_cuts[flow.key] = _HeldCut(flow, self.now_ms, is_proven)
        else:
            self._publish_cut(flow, self.now_ms)

    def confirm_reset(self, key: bytes) -> None:
        """Notes that a client's packet has arrived here after its entry was deleted."""
        if (cut := self._held_cuts.get(key)) is not None:
            self._held_cuts[key] = cut._replace(is_proven=True)

    def release_held_cuts(self, *, releases_all: bool = False) -> None:
        """Queues the cuts whose hold has ended. If one is not proven, or this gateway has turned out to be
        withdrawn, it restores the entry instead."""
        if not self._held_cuts:
            return
        due_ms = self.now_ms - CUT_HOLD_MS
        due = list(takewhile(lambda cut: releases_all or cut.deleted_ms <= due_ms, self._held_cuts.values()))
        for flow, deleted_ms, is_proven in due:
            del self._held_cuts[flow.key]
            if self.has_flow(flow.key):  # a new connection has the tuple
                continue
            if is_proven and carries_flow(self.get_evidence(flow)):
                self._publish_cut(flow, deleted_ms)
            else:
                self._retain_record(flow)
                self.keys_to_restore.append(flow.key)

    def _publish_cut(self, flow: LocalFlow, cut_ms: int) -> None:
        remote_value = self._remote_flows.get_live(flow.key)
        last_packet_ms = flow.packet_ms and min(flow.packet_ms + TIMEOUT_RESOLUTION_MS, cut_ms)
        self._queue_cut_record(flow, cut_ms, 0 if remote_value is None else times_ms(remote_value)[1], last_packet_ms)

    def is_end_pending(self, key: bytes) -> bool:
        return key in self._held_cuts or super().is_end_pending(key)

    def _handle_untracked_deletion(self, key: bytes, value: bytes, entry: ConntrackEntry, deleter_port: int) -> None:
        """Handles an entry that a process deleted before any scan had found it, or that is not replicated."""
        flow = LocalFlow(key, inherit_omitted_fields(value, b""), self._scan_number, 0, self._epoch)
        self._observe_unknown_entry(flow, entry)
        if self._remote_flows.get_live(key) is not None and self._scope.is_replicated(entry):
            self._flows[key] = flow
            self._handle_deleted_entry(flow, flow.value, entry, deleter_port)
        elif deleter_port != self.balancer.deleter_port:
            self._reset_connection(entry, is_contestable=self._may_see_one_direction)
            if self._deleted_before_scan is not None and self._scope.is_replicated(entry):
                self._deleted_before_scan[key] = flow

    def _handle_evicted_entry(self, flow: LocalFlow) -> None:
        """Handles an entry that the kernel evicted before it expired."""
        self.remove(flow)
        self._retain_record(flow)

    def _handle_ended_entry(self, flow: LocalFlow, value: bytes, *, early: bool = False) -> None:
        """Handles an entry that expired or, with `early`, one that was removed after its connection had ended. `value`
        is its last known state."""
        is_unwritten = flow.key in self._dirty or (flow.is_in_flight and value[STATE_OFFSET] in CLOSED_STATES)
        if not self.remove(flow):
            self._retain_record(flow)
            return
        has_remote_record = self._remote_flows.get_live(flow.key) is not None
        if flow.written_ms < 0 and not has_remote_record:
            return  # the flow was never written to the cluster
        if has_remote_record and not (early or is_unwritten):
            self._remote_flows.handle_local_expiry(flow.key, self.now_ms + self.grace_ms)
            return
        if not early and flow.epoch != self._epoch:  # no packets since this gateway took over
            self._retain_record(flow)
            return
        has_changed = flow.value[STATE_OFFSET] != _TIME_WAIT or counters_differ(value, flow.value)
        horizon_ms = _IMMINENT_EXPIRY_MS + (0 if has_changed else self.grace_ms)
        if is_unwritten or times_ms(flow.value)[0] > self.now_ms + horizon_ms:
            self._queue_end_record(flow, value)

    def _queue_end_record(self, flow: LocalFlow, value: bytes) -> None:
        self._queue_final_record(flow, make_end_record(value, self.now_ms))
        self._remote_flows.remove(flow.key)  # or it could be installed again while the write is in flight

    def end_out_of_scope_flows(self) -> None:
        """Ends the records of connections that turn out not to be replicated, based on new information about the host's
        addresses."""
        for flow in self.flows():
            if (entry := record_to_entry(flow.key, flow.value, 0)) is not None and not self._scope.is_replicated(entry):
                self._handle_ended_entry(flow, flow.value, early=True)

    def remove(self, flow: LocalFlow) -> bool:
        """Removes a flow whose entry has been or is being removed from the kernel. Returns whether this gateway may
        write the end of the flow."""
        self.forget(flow)
        flow.last_scan = self._scan_number
        self.doubted_keys.append(flow.key)
        return not self._is_standby or flow.epoch == self._epoch

    def forget(self, flow: LocalFlow) -> None:
        """Stops tracking a flow."""
        del self._flows[flow.key]
        if self.helper_flows:
            self.helper_flows.pop(flow.key, None)
        self._dirty.pop(flow.key, None)
        self.delayed.pop(flow.key, None)
        self._never_delayed.discard(flow.key)
        self._unreported_closes.discard(flow.key)

    def handle_missing_flow(self, key: bytes, value: bytes) -> None:
        """Handles a flow whose conntrack entry was removed while no agent was running. `value` is its current record.

        The connection has ended if its packets can only have come here. Otherwise the entry may have been a copy."""
        if not carries_flow(self.get_evidence(LocalFlow(key, value, self._scan_number, 0, self._epoch))):
            return
        if times_ms(value)[0] - self.grace_ms > self.now_ms:
            self.end_remote_flow(key, value)
        else:  # it may simply have expired
            self._remote_flows.remove(key)

    def end_remote_flow(self, key: bytes, value: bytes) -> None:
        """Queues the final record of a flow that has no entry. `value` is its current record."""
        self._queue_end_record(LocalFlow(key, value, self._scan_number, 0, self._epoch), value)

    # --- Cuts from other gateways

    def apply_cut(self, key: bytes, value: bytes) -> None:
        """Queues the entry of a flow for deletion because another gateway or an operator has cut (terminated) it. A
        later connection with the same tuple is kept, and so is one that this gateway carries instead of the other."""
        cut_ms, flow = read_cut_time_ms(value), self._flows.get(key)
        if flow is None or cut_ms is None:
            return
        packet_ms = max(flow.packet_ms, self.active_since_ms if self.is_routed_here(flow) else NO_PACKET)
        entry = record_to_entry(key, flow.value, 0)
        if flow.is_created_after(cut_ms) or self._contests_cut(value, packet_ms, entry):
            if flow.written_ms < times_ms(value)[1]:
                self.mark_dirty(flow)
            return
        self.remove(flow)
        self._queue_entry_deletion(key, entry)
        if flow.is_in_flight or flow.written_ms >= times_ms(value)[1]:  # our own record would revive the connection
            self._queue_cut_record(flow, self.now_ms, flow.written_ms, read_last_packet_ms(value))

    def _queue_entry_deletion(self, key: bytes, entry: ConntrackEntry | None) -> None:
        self._pending_deletes[key] = self._scan_number
        self.counters.cut += 1
        if entry is not None:
            self.entries_to_delete.append(entry)

    def _outlives_cut(self, key: bytes, entry: ConntrackEntry, cut_record: bytes) -> bool:
        """Returns whether a scanned conntrack entry stays although a record has cut its connection. It does if it had
        later packets, or if it was created after the cut, which would have removed any older entry."""
        # The timeout of a copy can exceed that of the original by the grace time.
        packet_ms = estimate_packet_ms(entry, self.now_ms, self._default_timeouts_s) - self.grace_ms
        if self._contests_cut(cut_record, packet_ms, entry):
            return True
        return (
            times_ms(cut_record)[1] <= self.last_full_scan_ms
            if self.had_cut_record is None
            else self.had_cut_record(key, cut_record)
        )

    # --- Table scans

    def start_scan(self) -> None:
        """Starts a table scan, during which the caller passes every conntrack entry to `on_scanned_entry`."""
        self._scan_number, self._scan_started_ms = self._scan_number + 1, self.now_ms
        self.skips_closed = self.last_full_scan_ms > 0 and len(self._unreported_closes) <= CLOSED_LOOKUPS_MAX

    def _was_removed_during_scan(self, key: bytes) -> bool:
        """Returns whether a flow has an unwritten end or cut that is newer than the start of the scan. The kernel
        prepares each part of a dump in advance, so the scan can still return its entry."""
        flow = cut.flow if (cut := self._held_cuts.get(key)) else self._ended.get(key)
        return flow is not None and flow.last_scan == self._scan_number

    def list_unseen_flows(self) -> list[LocalFlow]:
        """Returns the flows that the current scan has not found. If it skips the entries in TIME_WAIT, such a flow
        is included only if its record has expired, or if no event has reported its close."""
        now, scan_number = self.now_ms.to_bytes(8), self._scan_number
        skipped_state = _TIME_WAIT if self.skips_closed else None
        unreported = self._unreported_closes
        return [
            flow
            for flow in self._flows.values()
            if flow.last_scan < scan_number
            if flow.value[STATE_OFFSET] != skipped_state or flow.value < now or (unreported and flow.key in unreported)
        ]

    def finish_scan(self, unseen: Iterable[LocalFlow] | None = None) -> int:
        """Completes a table scan and removes the flows that it did not find, inferring the likely cause from the events
        received. `unseen` is an earlier result of `list_unseen_flows`.

        Returns the number of removed connections that may still be alive because their entries disappeared while other
        gateways carried the traffic."""
        is_first_scan, lost_count = self._scan_number <= self._takeover_scan + 1, 0
        missing = [
            flow
            for flow in (self.list_unseen_flows() if unseen is None else unseen)
            if flow.last_scan < self._scan_number and self._flows.get(flow.key) is flow
        ]
        cause = max(self._removal_counts, key=self._removal_counts.__getitem__)
        for flow in missing:
            has_expired = times_ms(flow.value)[0] - self.grace_ms <= self.now_ms
            if has_expired or not flow.value[STICKY_FLAGS_OFFSET] & _ASSURED:
                self._handle_ended_entry(flow, flow.value)
            elif is_first_scan and flow.epoch != self._epoch:
                self._handle_evicted_entry(flow)
                lost_count += 1
            elif cause == _CAUSE_DELETED and (entry := record_to_entry(flow.key, flow.value, 0)) is not None:
                is_ending = get_route(entry) in self.balancer.ending_routes.all
                self._handle_deleted_entry(flow, flow.value, entry, self.balancer.deleter_port if is_ending else 0)
            elif cause == _CAUSE_EVICTED or not carries_flow(self.get_evidence(flow)):
                self._handle_evicted_entry(flow)
            else:
                self._handle_ended_entry(flow, flow.value, early=True)
        self.counters.missed += len(missing)
        self.missed_updates.clear()
        self._rewrite_records_without_backend()
        self._pending_deletes = {
            key: scan_number for key, scan_number in self._pending_deletes.items() if scan_number == self._scan_number
        }
        deleted, self._deleted_before_scan = self._deleted_before_scan or {}, None
        for key, flow in deleted.items():
            is_recorded = key not in self._flows and self._remote_flows.get_live(key) is not None
            if is_recorded and carries_flow(self.get_evidence(flow)):
                self._publish_cut(flow, self.now_ms)
        self.last_full_scan_ms = self.last_written_ms = self._scan_started_ms
        self.had_cut_record = None
        self._removal_counts = {_CAUSE_ENDED: 0, _CAUSE_DELETED: 0, _CAUSE_EVICTED: 0}
        self.was_sole_forwarder = False
        return lost_count
