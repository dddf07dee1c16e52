"""Mirrors the local conntrack table from events and scans, and decides which flows must be written to the cluster.
Performs no I/O.

A flow is written when it starts, when its state, mark or NAT mapping changes, and when its client has moved to this
gateway. While it has packets, it is also renewed several times per timeout."""

from collections.abc import Callable, Sequence
from typing import Final

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.constants import ENDED_FLOW_TIMEOUT_S, SHORT_TIMEOUT_S
from rocinante.agents.conntrack.copies import Copies
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackEntry
from rocinante.agents.conntrack.flow import ENDED_REMOTELY, NEVER, LocalFlow
from rocinante.agents.conntrack.flow_removals import FlowRemovals
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.layout import (
    ASSURED,
    ESTABLISHED,
    NO_STATE,
    OFFLOAD,
    SEEN_REPLY,
    SYN_RECV,
    SYN_SENT,
    TCP,
    TIME_WAIT,
)
from rocinante.agents.conntrack.new_flows import NewFlows
from rocinante.agents.conntrack.orphans import Orphans
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.agents.conntrack.record_conversion import (
    HALF_OPEN_STATES,
    STICKY_FLAGS_OFFSET,
    add_base_counters,
    extend_established_deadline,
    has_newer_seqadj,
    has_same_forwarding,
    inherit_omitted_fields,
    inherit_policy_timeout,
    is_earlier_connection_stage,
    is_replicable,
    is_tuple_reused,
    state_differs,
    with_deadline,
)
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.agents.conntrack.traffic import TrafficObserver
from rocinante.agents.conntrack.write_queue import WriteQueue
from rocinante.agents.conntrack.young_events import YoungEvents
from rocinante.agents.conntrack.young_flows import YoungFlows
from rocinante.flows.layout import STATE_OFFSET, WIDE_BYTES
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import times_ms

_OPEN_STATES: Final = range(ESTABLISHED, TIME_WAIT)
"""The states after the handshake in which at least one side can still send."""


class LocalFlows:
    """The agent's mirror of the local conntrack table, comparable to the internal cache of conntrackd. It connects the
    parts that own the mirror's state.

    - `remote_flows` holds the latest records of other gateways, and the records that stay in the cluster after their
      local entry was removed.
    - With `half_open`, TCP connections are written from their first packet instead of once they are established.
    - `is_active_active` means that the packets of one connection may pass through several gateways.
    - `default_timeouts_s` are the kernel's default timeouts (entry.py)."""

    def __init__(
        self,
        scope: ReplicationScope,
        remote_flows: RemoteFlows,
        *,
        half_open: bool = True,
        is_active_active: bool = False,
        default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS,
    ) -> None:
        young = YoungFlows(disables_window_checks=is_active_active)
        self.table = table = FlowTable(scope, remote_flows, young, default_timeouts_s)
        self.traffic = traffic = TrafficObserver(table)
        self.queue = queue = WriteQueue(table, traffic)
        self.orphans = Orphans(table, traffic, queue)
        self.removals = FlowRemovals(table, traffic, queue)
        self.copies = Copies(table, traffic, queue)
        self.new_flows = NewFlows(table, traffic, queue, self.removals)
        self.get = table.get
        remote_flows.is_own_record, remote_flows.on_overwritten = queue.confirm_write, queue.merge_overwritten_record
        remote_flows.get_confirmed_ms = lambda key: flow.confirmed_ms if (flow := self.get(key)) else -1
        remote_flows.is_local = lambda key: key in table or key in queue.ended
        remote_flows.is_stale_end = self.orphans.handle_end_record
        self._half_open = half_open
        self._is_active_active = is_active_active
        self.flows_to_set_liberal: list[LocalFlow] = []
        """Connections for which the caller must disable TCP window checks."""

    def __len__(self) -> int:
        return len(self.table)

    def flows(self) -> list[LocalFlow]:
        return self.table.list_flows()

    def follow_window_checks(self, *, are_enabled: bool) -> None:
        """Follows the kernel's setting. While it checks no TCP windows at all, a young flow needs no request for that,
        which would cost as much as all of its events."""
        young = self.table.young
        if young.disables_window_checks != (self._is_active_active and are_enabled):
            self.table.promote(young.open)
            young.disables_window_checks = not young.disables_window_checks

    def adjust_clock(self, delta_ms: int) -> None:
        """Shifts the timestamps of all flows after the cluster time was found to be `delta_ms` ahead of `now_ms`."""
        if abs(delta_ms) < constants.CLOCK_TOLERANCE_MS:
            return
        self.traffic.shift_timestamps(delta_ms)
        self.table.promote(self.table.young.records)
        for flow in self.table.flows.values():
            has_record = flow.written_ms >= 0 or self.table.remote_flows.get(flow.key) is not None
            flow.shift_timestamps(delta_ms, is_written=has_record and flow.key not in self.queue.dirty)

    # --- Entries in the kernel

    def choose_event_handler(self) -> Callable[[ConntrackEntry], None]:
        """Returns the function for the next batch of events, other than destroy events."""
        if self.queue.has_stale_events:
            return self.on_stale_event
        is_current = self.table.remote_flows.is_complete and not self.traffic.has_events_from_before_release
        if not is_current or self.queue.delay_ms or self.new_flows.is_flooded:
            return self.on_entry
        claims = self.queue.ended, self.removals.pending_deletes, self.removals.restoring
        is_routed = self.traffic.role is GatewayRole.ACTIVE_ACTIVE
        return YoungEvents(self.table, self.on_entry, claims, self._half_open, is_routed).apply

    def on_destroy(self, entry: ConntrackEntry, deleter_port: int = 0) -> None:
        """Handles a conntrack destroy event. `deleter_port` is the netlink port ID of the socket that deleted the
        entry, or 0 if the kernel removed it."""
        if (self._half_open or entry.tcp_state not in HALF_OPEN_STATES) and is_replicable(entry):
            self.removals.on_destroy(entry, deleter_port)

    def on_scanned_entry(self, entry: ConntrackEntry) -> None:
        """Handles an entry found by a table scan or a lookup."""
        self.on_entry(entry, from_event=False)

    def on_stale_event(self, entry: ConntrackEntry) -> None:
        """Handles an event that was queued while this process was paused. Other gateways may have newer records by
        now. With return addresses, a flow without a handshake waits for the next scan, because the event's timeout
        would claim a current packet against a gateway at which the flow has begun again."""
        if entry.protocol == TCP or not self.table.scope.return_addresses:
            self.on_entry(entry, from_event=False, is_stale=True)

    def on_queued_packet(self, entry: ConntrackEntry) -> bytes | None:
        """Handles the conntrack entry of a reply packet in the NFQUEUE. Returns the flow's key if the packet must wait
        until the flow is committed to the cluster, otherwise None."""
        self.on_entry(entry)
        return None if self.queue.is_committed(key := entry_to_record(entry, 0, 0)[0]) else key

    def on_tuple_reused(self, entry: ConntrackEntry) -> None:
        """Handles a new connection that reuses the tuple of one that was cut (forcibly terminated)."""
        self.removals.pending_deletes.pop(entry_to_record(entry, 0, 0)[0], None)
        self.on_entry(entry)

    def on_entry(
        self, entry: ConntrackEntry, *, from_event: bool = True, is_stale: bool = False, from_dump: bool = False
    ) -> None:
        """Updates the flow for a conntrack entry from an event or scan, and marks it dirty if it must be written.
        Unlike the result of a lookup, an entry `from_dump` can be older than the last event."""
        if (not self._half_open and entry.tcp_state in HALF_OPEN_STATES) or not is_replicable(entry):
            return
        if entry.tcp_state == SYN_RECV and not entry.status & SEEN_REPLY:  # the agent has promoted it
            entry = entry._replace(tcp_state=SYN_SENT)
        table = self.table
        key, value = entry_to_record(entry, table.now_ms, table.grace_ms)
        if key in self.removals.pending_deletes:
            self.removals.entries_to_recheck.append(entry)
            return
        if self.removals.restoring and self.removals.displaces_deleted_entry(key, value):
            return
        is_young = not (from_event or is_stale) and key in table.young.records
        if is_young and table.young.observe_entry(key, value, entry, table.now_ms):
            return
        flow = self.get(key)
        if flow is None or (from_event and is_tuple_reused(value, flow.value)):
            if not (from_dump and self._has_ended_during_scan(key)):
                self._add_flow(key, value, entry, from_event=from_event, is_stale=is_stale)
            return
        flow.last_scan = table.scan_number
        if not from_event:
            self._update_from_scan(flow, value, entry, is_stale=is_stale)
            return
        self.traffic.observe_event(flow)
        if entry.status & ASSURED and not flow.value[STICKY_FLAGS_OFFSET] & ASSURED:
            table.counters.unassured -= 1
        self._update_flow(flow, value, entry, has_packets=True)

    def _has_ended_during_scan(self, key: bytes) -> bool:
        """The kernel prepares each part of a dump in advance, so the event of an end can overtake it."""
        ended = self.queue.ended.get(key)
        return key in self.table.closed_during_scan if ended is None else ended.last_scan == self.table.scan_number

    def _add_flow(self, key: bytes, value: bytes, entry: ConntrackEntry, *, from_event: bool, is_stale: bool) -> None:
        # An event for a half-open connection, such as a mark change, may omit the state.
        if entry.tcp_state == NO_STATE and entry.protocol == TCP and not (self._half_open or entry.status & ASSURED):
            return
        if (flow := self.new_flows.add(key, value, entry, from_event=from_event, is_stale=is_stale)) is None:
            return
        if entry.has_counters and flow.packet_ms == NEVER and self.orphans.lacks_record(flow):
            self.orphans.handle_deleted_records([key])  # a copy whose flow has ended while no agent was running
        if self._is_active_active:
            self._queue_window_check_disable(flow)

    def _update_from_scan(self, flow: LocalFlow, value: bytes, entry: ConntrackEntry, *, is_stale: bool) -> None:
        table, traffic = self.table, self.traffic
        previous = flow.value
        has_new_state = entry.tcp_state not in (NO_STATE, previous[STATE_OFFSET])  # a stale event may lack it
        if has_new_state and flow.packet_ms >= table.scan_started_ms and is_earlier_connection_stage(value, previous):
            return  # an event has overtaken this part of the dump
        had_client = flow.client_packet_ms != NEVER
        has_packets = not is_stale and traffic.observe_entry(flow, entry)
        if flow.key in self.queue.delayed:
            if not self.queue.has_outlived_delay(flow):
                return
            self.queue.end_delay(flow)
        if entry.timeout_s < SHORT_TIMEOUT_S:
            self.copies.extend_timeout_if_due(flow, entry)
        elif not (has_packets or has_new_state) and self._is_unchanged(flow, value):
            return
        if traffic.role.is_standby and not (has_packets and traffic.has_packets_since_release(flow)):
            # The entry is older than the record, except for what only this gateway can have seen.
            is_followed_up = is_stale and flow.key in self.queue.dirty
            has_closed = has_new_state and (is_stale or has_packets) and is_earlier_connection_stage(previous, value)
            has_seqadj = not is_stale and has_newer_seqadj(value, previous)
            if not is_followed_up and (flow.written_ms == ENDED_REMOTELY or not (has_closed or has_seqadj)):
                return
        if not (has_packets or is_stale):  # the agent may have set the timeout, and copies must not renew each other
            full_s = table.get_default_timeout_s(entry) if entry.tcp_state in (NO_STATE, ESTABLISHED) else 0
            known_ms = max(times_ms(previous)[0], flow.packet_ms and flow.packet_ms + 1000 * full_s + table.grace_ms)
            value = with_deadline(value, min(times_ms(value)[0], known_ms))
        has_moved_here = not had_client and flow.client_packet_ms != NEVER and not traffic.role.is_sole_forwarder
        self._update_flow(flow, value, entry, has_packets=has_packets, is_due=has_moved_here)

    def _is_unchanged(self, flow: LocalFlow, value: bytes) -> bool:
        """Returns whether an idle flow has a record with everything that its entry shows. This fast path covers most
        entries of a scan."""
        previous = flow.value
        if flow.packet_ms > times_ms(previous)[1] or not has_same_forwarding(value, previous):
            return False
        return not ((flow.written_ms < 0 or self.orphans.waiting) and self.orphans.lacks_record(flow))

    def renew(self, entry: ConntrackEntry) -> None:
        """Writes a flow with the counters of an entry that has just been looked up."""
        key, value = entry_to_record(entry, self.table.now_ms, self.table.grace_ms)
        if (flow := self.get(key)) is not None:
            self._update_flow(flow, value, entry, has_packets=self.traffic.observe_entry(flow, entry), is_due=True)

    def _update_flow(
        self, flow: LocalFlow, value: bytes, entry: ConntrackEntry, *, has_packets: bool, is_due: bool = False
    ) -> None:
        """Merges a new value into a known flow, and marks the flow dirty if the cluster needs the result."""
        previous = flow.value
        value = inherit_omitted_fields(add_base_counters(value, flow.base_counters), previous)
        packet_ms = flow.packet_ms and flow.packet_ms + self.table.grace_ms
        if len(previous) > WIDE_BYTES:
            value = inherit_policy_timeout(value, previous, packet_ms)
        # After a packet, an established connection has at least several minutes. A mark change does not extend them.
        is_alive = entry.timeout_s > ENDED_FLOW_TIMEOUT_S
        if value[STATE_OFFSET] == ESTABLISHED:
            value = extend_established_deadline(value, previous, self.table.default_timeouts_s, packet_ms * is_alive)
        if not state_differs(value, previous):
            if flow.written_ms == ENDED_REMOTELY and value[STATE_OFFSET] == ESTABLISHED and not is_alive:
                return  # its last packet is older than its end
            if (flow.written_ms < 0 or self.orphans.waiting) and self.orphans.lacks_record(flow):
                is_due = has_packets or (self.traffic.holds_address(flow) and times_ms(value)[0] > self.table.now_ms)
                is_due = is_due and (is_alive or flow.written_ms != ENDED_REMOTELY)
            if not (is_due or self._needs_renewal(flow, value, entry.timeout_s)):
                return
            # Only a later deadline renews a copy.
            value = with_deadline(value, max(times_ms(value)[0], times_ms(previous)[0] + 1))
        if entry.status & OFFLOAD and flow.written_ms == ENDED_REMOTELY:  # offloading hides the short timeout
            self.copies.timeouts_to_extend.append((entry, entry.timeout_s))
        flow.value = value
        self.queue.dirty[flow.key] = flow
        if len(value) > WIDE_BYTES:
            self.table.track_helper(flow)
        if self._is_active_active:
            self._queue_window_check_disable(flow)

    def _needs_renewal(self, flow: LocalFlow, value: bytes, timeout_s: int) -> bool:
        """Returns whether a flow has had packets that its record does not cover, and that record is old enough.

        The record of a closed connection is not extended, because a new connection may already be reusing its tuple."""
        table, record = self.table, flow.value
        if value[STATE_OFFSET] in CLOSED_STATES:
            return False
        if timeout_s < SHORT_TIMEOUT_S and not flow.is_in_flight:  # a concurrent record may end earlier
            record = min(record, table.remote_flows.get(flow.key) or record)
        deadline_ms, updated_ms = times_ms(record)
        interval_s = min(timeout_s // constants.RENEWALS_PER_TIMEOUT, constants.RENEWAL_INTERVAL_S_MAX)
        is_old = table.now_ms - updated_ms > 1000 * interval_s
        if is_old and flow.packet_ms > updated_ms + constants.DEADLINE_TOLERANCE_MS:
            return True
        return (is_old or table.expires_soon(record)) and times_ms(value)[0] > deadline_ms + table.grace_ms // 2

    def _queue_window_check_disable(self, flow: LocalFlow) -> None:
        """Queues an established connection for disabling TCP window checks, because each active-active gateway may see
        only some of its packets."""
        if not flow.is_liberal and flow.value[STATE_OFFSET] in _OPEN_STATES:
            self.flows_to_set_liberal.append(flow)

    # --- Table scans

    def start_scan(self, *, is_dump: bool = True) -> list[bytes]:
        """Starts a table scan, and returns the young flows that it must find. The caller passes their entries and those
        of all flows that are not young to `on_entry`. For a dump, it passes all other entries too."""
        table = self.table
        table.young.forget_expired(table.now_ms)
        if table.needs_dump:  # the young flows may have missed events too
            table.promote_open_flows()
        aged, exchanges = table.young.classify(table.now_ms, table.grace_ms)
        table.promote(aged)
        table.needs_dump = table.needs_dump and not is_dump
        table.is_dumping = is_dump
        table.scan_number, table.scan_started_ms = table.scan_number + 1, table.now_ms
        table.closed_during_scan.clear()
        return exchanges

    def list_unseen_flows(self) -> list[LocalFlow]:
        """Returns the flows that the current scan has not found. Scans skip the entries in TIME_WAIT, and their expiry
        causes no event (event_filter.py), so such a flow is included once its record has expired."""
        now, scan_number = self.table.now_ms.to_bytes(8), self.table.scan_number
        return [
            flow
            for flow in self.table.flows.values()
            if flow.last_scan < scan_number and (flow.value[STATE_OFFSET] != TIME_WAIT or flow.value < now)
        ]

    def finish_scan(self, unseen: list[LocalFlow] | None = None) -> int:
        """Completes a table scan and removes the flows that it did not find. `unseen` is an earlier result of
        `list_unseen_flows`. Returns the number of removed connections that may still be alive."""
        table = self.table
        missing = [
            flow
            for flow in (self.list_unseen_flows() if unseen is None else unseen)
            if flow.last_scan < table.scan_number and self.get(flow.key) is flow
        ]
        table.counters.missed += sum(flow.value[STATE_OFFSET] != TIME_WAIT for flow in missing)
        lost_count = self.removals.finish_scan(missing)
        table.last_scan_ms = self.new_flows.last_written_ms = table.scan_started_ms
        if table.is_dumping:
            table.last_dump_ms, table.is_dumping = table.scan_started_ms, False
        self.new_flows.was_sole_forwarder = False
        return lost_count
