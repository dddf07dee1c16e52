"""Mirrors the local conntrack table from events and scans, and decides which flows must be written to the cluster.
Performs no I/O.

A flow is written when it starts, when it ends, and when its state, mark or NAT mapping changes. It is also written when
its deadline has advanced by half its timeout, its record is about to expire, or its counters are stale. Changes are
coalesced, so only the latest state is written. flow_removals.py handles the entries that leave the table."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from rocinante.agents.authority import NO_PACKET, TrafficEvidence, carries_flow
from rocinante.agents.conntrack.constants import (
    DEADLINE_TOLERANCE_MS,
    ENDED_FLOW_TIMEOUT_S,
    ONE_WAY_IDLE_TIMEOUT_S,
    SHORT_TIMEOUT_S,
    TIMEOUT_RESOLUTION_MS,
    UNACKNOWLEDGED_TIMEOUT_S,
)
from rocinante.agents.conntrack.entry import (
    NO_STATE,
    UNKNOWN_TIMEOUTS,
    ConntrackEntry,
    ConntrackStatus,
    get_copy_timeout_s,
)
from rocinante.agents.conntrack.flow import ENDED_REMOTELY, NO_TRAFFIC_EPOCH, LocalFlow
from rocinante.agents.conntrack.flow_removals import FlowRemovals
from rocinante.agents.conntrack.packet_times import estimate_packet_ms
from rocinante.agents.conntrack.record_conversion import (
    ESTABLISHED_TIMEOUT_INDEX,
    HALF_OPEN_STATES,
    STICKY_FLAGS_OFFSET,
    add_base_counters,
    compute_installed_deadline_ms,
    counters_differ,
    entry_to_record,
    extend_established_deadline,
    get_counters,
    has_nat_helper,
    has_newer_seqadj,
    inherit_omitted_fields,
    inherit_policy_timeout,
    is_earlier_connection_stage,
    is_remote_newer,
    is_replicable,
    is_tuple_reused,
    merge_remote_record,
    record_to_entry,
    state_differs,
)
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import TcpState
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import STATE_OFFSET, WIDE_BYTES, times_ms

_ESTABLISHED_TIMEOUT_MS_MIN = 3_600_000
"""An established connection has more than this time left, unless it has unacknowledged data."""
_ASSURED = int(ConntrackStatus.ASSURED)
_DST_NAT = int(ConntrackStatus.DST_NAT)
_OFFLOAD = int(ConntrackStatus.OFFLOAD)
_ESTABLISHED = int(TcpState.ESTABLISHED)
_CLOSE, _TIME_WAIT = int(TcpState.CLOSE), int(TcpState.TIME_WAIT)
_OPEN_STATES = range(_ESTABLISHED, _TIME_WAIT)
"""The states after the handshake in which at least one side can still send."""
_HANDSHAKE_EVENTS = 2
"""The number of events that an untracked connection can cause before it is assured."""
_SYN_SENT, _SYN_RECV = int(TcpState.SYN_SENT), int(TcpState.SYN_RECV)
_SEEN_REPLY = int(ConntrackStatus.SEEN_REPLY)
_TCP: Final = 6


@lru_cache(maxsize=256)
def _intern(time_ms: int) -> int:
    """Returns a shared object for a time. The copies of a batch have the same deadlines, and each takes 32 bytes."""
    return time_ms


class LocalFlows(FlowRemovals):
    """The agent's mirror of the local conntrack table, comparable to the internal cache of conntrackd.

    - `remote_flows` holds the latest records of other gateways, and the records that stay in the cluster after their
      local entry was removed.
    - With `half_open`, TCP connections are written from their first packet instead of once they are established.
    - `is_active_active` means that the packets of one connection may pass through several gateways.
    - `default_timeouts_s` are the kernel's default timeouts (entry.py).

    The caller keeps `now_ms` up to date, and sets the gateway's role with `set_role`."""

    def __init__(
        self,
        scope: ReplicationScope,
        remote_flows: RemoteFlows,
        *,
        half_open: bool = True,
        is_active_active: bool = False,
        default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS,
    ) -> None:
        super().__init__(scope, remote_flows, half_open=half_open, default_timeouts_s=default_timeouts_s)
        self._is_active_active = is_active_active
        self.asymmetric_flow_ms = 0
        """The last time at which a flow began here whose responses may reach another gateway."""
        self.is_flooded = False
        """Whether new flows are ignored until they are assured (flood.py)."""
        self.flows_to_set_liberal: list[LocalFlow] = []
        """Connections for which the caller must disable TCP window checks."""
        self.timeouts_to_extend: list[tuple[ConntrackEntry, int]] = []
        """Entries that would expire long before their records, each with the timeout in seconds that the caller must
        set."""
        self.helper_zones: set[bytes] = set()
        """The zones in which there have been such connections, as they appear in a key."""

    # --- Entries in the kernel

    def on_scanned_entry(self, entry: ConntrackEntry) -> None:
        """Handles an entry found by a table scan."""
        self.on_entry(entry, from_event=False)

    def on_stale_event(self, entry: ConntrackEntry) -> None:
        """Handles an event that was queued while this process was paused. Other gateways may have newer records by
        now. With return addresses, a flow without a handshake waits for the next scan, because the event's timeout
        would claim a current packet against a gateway at which the flow has begun again."""
        if entry.protocol == _TCP or not self._scope.return_addresses:
            self.on_entry(entry, from_event=False, is_stale=True)

    def on_entry(
        self, entry: ConntrackEntry, *, from_event: bool = True, is_stale: bool = False, from_dump: bool = False
    ) -> None:
        """Updates the flow for a conntrack entry from an event or scan, and marks it dirty if it must be written.
        Unlike the result of a lookup, an entry `from_dump` can be older than the last event.

        This is a hot path, so it avoids calls that would have no effect."""
        if (not self._half_open and entry.tcp_state in HALF_OPEN_STATES) or not is_replicable(entry):
            return
        if entry.tcp_state == _SYN_RECV and not entry.status & _SEEN_REPLY:  # the agent has promoted it
            entry = entry._replace(tcp_state=_SYN_SENT)
        key, value = entry_to_record(entry, self.now_ms, self.grace_ms)
        if self._pending_deletes and key in self._pending_deletes:
            self.entries_to_recheck.append(entry)
            return
        flow = self._flows.get(key)
        if flow is None or (from_event and is_tuple_reused(value, flow.value)):
            if not (from_dump and self._was_removed_during_scan(key)):
                self._handle_new_entry(key, value, entry, from_event=from_event, is_stale=is_stale)
            return
        flow.last_scan = self._scan_number
        if not from_event and entry.timeout_s >= SHORT_TIMEOUT_S and self._is_unchanged_since_write(flow, value):
            return
        if from_event:
            flow.packet_ms, flow.quiet_deadline_ms = self.now_ms, 0
            self._unreported_closes.discard(key)
            if entry.status & _ASSURED and not flow.value[STICKY_FLAGS_OFFSET] & _ASSURED:
                self.counters.unassured -= 1
        else:
            if not self._observe_scanned_entry(flow, value, entry):
                return
        if self._is_standby and entry.status & _OFFLOAD and flow.epoch != self._epoch:
            return  # an offloaded entry does not show whether packets arrive
        if self._orphans and (orphan := self._orphans.get(key)) is not None:
            orphan.observe_deadline(
                times_ms(value)[0], max(self.grace_ms // 2, DEADLINE_TOLERANCE_MS), from_event=from_event
            )
        if not from_event and value < flow.value and self._has_too_short_timeout(flow, value):
            remaining_s = min(
                (times_ms(flow.value)[0] - self.now_ms) // 1000, self._default_timeouts_s[ESTABLISHED_TIMEOUT_INDEX]
            )
            self._extend_timeout(flow, entry, remaining_s)
            # The next scan must not mistake the new deadline for traffic.
            value = (self.now_ms + 1000 * remaining_s + self.grace_ms).to_bytes(8) + value[8:]
        elif not from_event and self._scope.return_addresses and self._awaits_unseen_ack(flow, entry):
            timeout_s = self._default_timeouts_s[ESTABLISHED_TIMEOUT_INDEX]
            self._extend_timeout(flow, entry, timeout_s)
            value = (self.now_ms + 1000 * timeout_s + self.grace_ms).to_bytes(8) + value[8:]
        if from_event:
            flow.epoch = self._events_epoch
        elif self._is_standby:
            if self._can_ignore_idle_entry(flow, value, is_stale=is_stale):
                return
        elif times_ms(value)[0] <= flow.installed_deadline_ms + DEADLINE_TOLERANCE_MS and self._expires_soon(
            flow.value
        ):
            # A record outlives its entry, and an entry installed from it outlives the record. Writing that deadline
            # would make two gateways keep extending each other's record of a dead connection.
            value = flow.value[:8] + value[8:]
        self._update_flow(flow, key, value, entry, from_event)

    def _observe_scanned_entry(self, flow: LocalFlow, value: bytes, entry: ConntrackEntry) -> bool:
        """Notes what a scan shows of a flow's packets, and returns whether the entry may update the flow."""
        if entry.tcp_state not in (NO_STATE, flow.value[STATE_OFFSET]):  # an event from before a pause may lack it
            if flow.packet_ms >= self._scan_started_ms and is_earlier_connection_stage(value, flow.value):
                return False  # the kernel prepares each part of a dump in advance, and an event has overtaken it
            if entry.tcp_state == _TIME_WAIT:
                self._unreported_closes.add(flow.key)
        self.observe_entry(flow, entry)
        if entry.tcp_state == _CLOSE and self._reset_unaware_client(flow, entry):
            return False
        if flow.key in self.delayed and self.has_outlived_delay(flow):
            self.end_delay(flow)
        return flow.key not in self.delayed

    def _handle_new_entry(
        self, key: bytes, value: bytes, entry: ConntrackEntry, *, from_event: bool, is_stale: bool
    ) -> None:
        """Tracks the entry of a new flow, unless it is part of a flood, or has closed within the delay."""
        if (previous := self._flows.get(key)) is not None:
            self.remove(previous)  # the end of the previous connection with this tuple was not reported
        if not (self._scope.is_replicated(entry) and self._scope.matches_filters(key)):
            return
        is_assured = entry.status & _ASSURED != 0
        if from_event:
            self.counters.unassured += -_HANDSHAKE_EVENTS if is_assured else 1
        is_urgent = previous is not None or key in self._ended or self._get_remote(key) is not None
        if self.role is GatewayRole.ACTIVE_ACTIVE and entry.reply_destination not in self._scope.return_addresses:
            is_urgent, self.asymmetric_flow_ms = True, self.now_ms if from_event else self.asymmetric_flow_ms
        if self.is_flooded and not is_assured and not is_urgent:
            return
        if self.delay_ms:
            # Only its record makes a drain wait for a flow that the operator's own rules have sent to a backend.
            is_urgent = is_urgent or (entry.status & _DST_NAT != 0 and not self.balancer.is_balanced(entry))
            if entry.tcp_state in CLOSED_STATES and self._remote_flows.is_synced and not is_urgent:
                return
        self._add_flow(key, value, entry, from_event=from_event, is_stale=is_stale)
        if is_urgent and self.delay_ms and key in self._dirty:
            self._never_delayed.add(key)
        if not from_event and entry.tcp_state == _TIME_WAIT and key in self._flows:
            self._unreported_closes.add(key)

    def _extend_timeout(self, flow: LocalFlow, entry: ConntrackEntry, timeout_s: int) -> None:
        timeout_s = min(timeout_s, get_copy_timeout_s(self._default_timeouts_s[ESTABLISHED_TIMEOUT_INDEX]))
        self.timeouts_to_extend.append((entry, timeout_s))
        flow.quiet_deadline_ms = self.now_ms + 1000 * timeout_s

    def _update_flow(self, flow: LocalFlow, key: bytes, value: bytes, entry: ConntrackEntry, from_event: bool) -> None:
        """Merges a new value into a known flow, and marks the flow dirty if the cluster needs the result."""
        previous = flow.value
        value = inherit_omitted_fields(
            value if flow.base_counters is None else add_base_counters(value, flow.base_counters), previous
        )
        if len(previous) > WIDE_BYTES:
            value = inherit_policy_timeout(value, previous, self.now_ms + self.grace_ms if from_event else 0)
        is_established = value[STATE_OFFSET] == _ESTABLISHED
        # Values start with their deadline, so `<` compares deadlines. After a packet, an established connection has a
        # timeout of at least several minutes, whereas a mark change does not extend it.
        is_packet = from_event and entry.timeout_s > ENDED_FLOW_TIMEOUT_S
        if is_established and (
            value < previous or (is_packet and entry.timeout_s < self._default_timeouts_s[ESTABLISHED_TIMEOUT_INDEX])
        ):
            value = extend_established_deadline(
                value, previous, self._default_timeouts_s, self.now_ms + self.grace_ms if is_packet else 0
            )
        needs_write = state_differs(value, previous)
        if not needs_write and (flow.written_ms < 0 or self._orphans) and self._is_missing_from_cluster(flow):
            is_alive = entry.timeout_s > ENDED_FLOW_TIMEOUT_S or flow.written_ms != ENDED_REMOTELY
            needs_write = is_alive and (
                from_event or self.is_sole_forwarder or entry.reply_destination in self._scope.held_virtual
            )
        if needs_write or self._needs_refresh(value, flow, entry.timeout_s):
            # Offloading hides the entry's short timeout.
            if entry.status & _OFFLOAD and flow.written_ms == ENDED_REMOTELY:
                self.timeouts_to_extend.append((entry, entry.timeout_s))
            if not (needs_write or value[STATE_OFFSET]) and value < previous:  # only a later deadline renews a copy
                value = (times_ms(previous)[0] + 1).to_bytes(8) + value[8:]
            flow.value = value
            self._dirty[key] = flow
            if len(value) > WIDE_BYTES:
                self._track_helper(flow)
            if self._is_active_active:
                self._queue_window_check_disable(flow)

    def _has_too_short_timeout(self, flow: LocalFlow, value: bytes) -> bool:
        """Returns whether the first scan after a failover finds an established connection with a short timeout.

        The kernel shortens the timeout while data is unacknowledged, and in this case the ACK passed through another
        gateway."""
        if flow.epoch == self._epoch or flow.value[STATE_OFFSET] != _ESTABLISHED or value[STATE_OFFSET] != _ESTABLISHED:
            return False
        is_first_scan = self._is_standby or self._scan_number <= self._takeover_scan + 1
        deadline_ms, recorded_deadline_ms = times_ms(value)[0], times_ms(flow.value)[0]
        return (
            is_first_scan
            and recorded_deadline_ms - deadline_ms > _ESTABLISHED_TIMEOUT_MS_MIN > deadline_ms - self.now_ms
        )

    def _awaits_unseen_ack(self, flow: LocalFlow, entry: ConntrackEntry) -> bool:
        """Returns whether an entry has the short timeout for unacknowledged data, and it or its record would expire.

        A gateway that sees one direction never sees the ACK, so the connection would end after five idle minutes. An
        even shorter timeout follows a reset, or the end of the flow at another gateway."""
        if entry.tcp_state != _ESTABLISHED or not ENDED_FLOW_TIMEOUT_S < entry.timeout_s <= UNACKNOWLEDGED_TIMEOUT_S:
            return False
        recorded_s = (times_ms(flow.value)[0] - self.grace_ms - self.now_ms) // 1000
        is_record_due = recorded_s < self._default_timeouts_s[ESTABLISHED_TIMEOUT_INDEX] // 2
        return recorded_s > 2 * UNACKNOWLEDGED_TIMEOUT_S and (entry.timeout_s < ONE_WAY_IDLE_TIMEOUT_S or is_record_due)

    def _can_ignore_idle_entry(self, flow: LocalFlow, value: bytes, *, is_stale: bool) -> bool:
        """Returns whether a standby gateway can ignore an entry because it receives no packets.

        A new sequence number adjustment is not ignored unless another gateway has reported the end of the connection.
        After a process pause that report may still arrive, so the next scan decides."""
        if is_stale and flow.key in self._dirty:
            return False  # follow-up events of a connection that started during the pause
        was_idle = flow.epoch != self._epoch
        is_idle = flow.check_idle(times_ms(value)[0], ~self._epoch, self.grace_ms // 2)
        if is_stale and was_idle:  # the packets predate the pause, when this gateway may have been active
            flow.epoch = ~self._epoch
        if not (is_idle and was_idle):
            return False
        has_ended = flow.written_ms == ENDED_REMOTELY and self._get_remote(flow.key) is None
        return is_stale or has_ended or not has_newer_seqadj(value, flow.value)

    def _add_flow(self, key: bytes, value: bytes, entry: ConntrackEntry, *, from_event: bool, is_stale: bool) -> None:
        """Starts tracking a conntrack entry that has no flow yet, and marks the flow dirty if it must be written."""
        lacks_state = entry.tcp_state == NO_STATE and entry.protocol == _TCP
        if lacks_state and not (self._half_open or entry.status & _ASSURED):
            return  # an event for a half-open connection, such as a mark change, may omit the state
        remote_value, created_ms = self._get_remote(key), self.now_ms if from_event else 0
        if remote_value is not None and (cut_ms := read_cut_time_ms(remote_value)) is not None:
            # The first event of a new TCP connection always includes its state.
            if (not from_event or lacks_state) and not self._outlives_cut(key, entry, remote_value):
                self._queue_entry_deletion(key, entry)
                return
            remote_value, created_ms = None, created_ms or max(self.last_full_scan_ms, cut_ms + 1)
        if from_event and remote_value is not None and is_tuple_reused(value, remote_value):
            self._remote_flows.remove(key)
            remote_value = None
        if from_event or is_stale:
            value = inherit_omitted_fields(value, remote_value or b"")  # events may omit fields, unlike scanned entries
            if entry.timeout_s < self._default_timeouts_s[ESTABLISHED_TIMEOUT_INDEX]:
                value = extend_established_deadline(value, b"", self._default_timeouts_s, self.now_ms + self.grace_ms)
        # An established entry with only seconds left, and no packet, was shortened by an agent because its record was
        # deleted.
        is_ending = (
            not from_event
            and entry.timeout_s <= ENDED_FLOW_TIMEOUT_S
            and value[STATE_OFFSET] == _ESTABLISHED
            and remote_value is None
        )
        is_closed = not from_event and remote_value is not None and self._was_closed_later(entry, remote_value)
        needs_write = not (is_ending or is_closed) and self._needs_initial_write(
            entry, value, remote_value, from_event=from_event or (is_stale and remote_value is None)
        )
        # timeout_refresh.py needs the policy timeout now, before the flow is written.
        if needs_write and remote_value is not None:
            value = inherit_policy_timeout(value, remote_value, self.now_ms + self.grace_ms if from_event else 0)
            value = extend_established_deadline(value, remote_value, self._default_timeouts_s)
        is_outdated = not needs_write and (
            self._scope.is_routed_elsewhere(entry) or is_remote_newer(remote_value, value, self.grace_ms)
        )
        is_idle = not from_event and (self._is_standby or is_outdated)
        value = value if needs_write or is_idle else remote_value or value
        epoch = NO_TRAFFIC_EPOCH if is_idle else self._events_epoch
        self._flows[key] = flow = LocalFlow(key, value, self._scan_number, created_ms, epoch)
        if from_event:
            flow.packet_ms = self.now_ms
        else:
            self._observe_unknown_entry(flow, entry, is_original=needs_write)
        self._ended.pop(key, None)
        if len(value) > WIDE_BYTES:
            self._track_helper(flow)
        if is_ending:
            flow.written_ms = ENDED_REMOTELY
        if needs_write:
            self._dirty[key] = flow
        if self._is_active_active:
            self._queue_window_check_disable(flow)

    def _was_closed_later(self, entry: ConntrackEntry, remote_value: bytes) -> bool:
        """Returns whether a record has closed a scanned connection after its last packet here."""
        if remote_value[STATE_OFFSET] not in CLOSED_STATES:
            return False
        return (
            estimate_packet_ms(entry, self.now_ms, self._default_timeouts_s)
            < times_ms(remote_value)[1] - TIMEOUT_RESOLUTION_MS
        )

    def _track_helper(self, flow: LocalFlow) -> None:
        if has_nat_helper(flow.key, flow.value):
            self.helper_flows[flow.key] = flow
            self.helper_zones.add(flow.key[:2])
        else:
            self.helper_flows.pop(flow.key, None)

    def _queue_window_check_disable(self, flow: LocalFlow) -> None:
        """Queues an established connection for disabling TCP window checks, because each active-active gateway may see
        only some of its packets."""
        if not flow.is_liberal and flow.value[STATE_OFFSET] in _OPEN_STATES:
            self.flows_to_set_liberal.append(flow)

    def on_queued_packet(self, entry: ConntrackEntry) -> bytes | None:
        """Handles the conntrack entry of a reply packet in the NFQUEUE. Returns the flow's key if the packet must wait
        until the flow is committed to the cluster, otherwise None."""
        self.on_entry(entry)
        return None if self.is_committed(key := entry_to_record(entry, self.now_ms, 0)[0]) else key

    # --- Changes from other gateways

    def mark_installed(self, key: bytes, value: bytes, *, created: bool = True, timeout_s: int | None = None) -> None:
        """Records that a remote flow was installed in the kernel. `created` means that its entry is new, so its
        counters start at 0. `timeout_s` is the requested timeout, if it is not that of the record."""
        flow = self._flows.get(key)
        if flow is None:
            flow = self._flows[key] = LocalFlow(
                key, value, self._scan_number, times_ms(value)[1], NO_TRAFFIC_EPOCH, is_replica=True
            )
        # This gateway's in-flight write will overwrite the remote record.
        elif flow.is_in_flight and key not in self._dirty:
            own_value, flow.last_scan = flow.value, self._scan_number
            flow.value = extend_established_deadline(
                merge_remote_record(own_value, value), value, self._default_timeouts_s
            )
            if flow.value[:8] != own_value[:8]:
                self.mark_dirty(flow)
        else:
            has_lost_state = self._has_lost_state(value, flow)
            self.delayed.pop(key, None)
            flow.value, flow.last_scan = inherit_omitted_fields(value, flow.value), self._scan_number
            flow.written_ms, flow.earlier_writes_ms = -1 if self._get_remote(key) is not None else ENDED_REMOTELY, ()
            if has_lost_state:
                self.mark_dirty(flow)
            elif not has_newer_seqadj(flow.value, value):
                self._dirty.pop(key, None)
        deadline_ms = compute_installed_deadline_ms(key, value, self._default_timeouts_s, self.now_ms)
        quiet_ms = deadline_ms if timeout_s is None else min(deadline_ms, self.now_ms + 1000 * timeout_s)
        flow.installed_deadline_ms, flow.quiet_deadline_ms = _intern(deadline_ms + self.grace_ms), _intern(quiet_ms)
        if created:
            flow.base_counters = get_counters(flow.value)
        if flow.epoch < 0:
            flow.epoch = NO_TRAFFIC_EPOCH
        flow.is_liberal = True
        if len(flow.value) > WIDE_BYTES:
            self._track_helper(flow)

    def reconcile_remote_record(self, flow: LocalFlow, value: bytes) -> None:
        """Reconciles a remote record with a local entry that is in the same or a later state."""
        if times_ms(value)[1] < flow.written_ms:  # concurrent writes
            self.merge_overwritten_record(flow.key, value, flow.value)
        elif self._has_lost_state(value, flow):
            self.mark_dirty(flow)
        if self._is_standby or flow.key in self._dirty or flow.is_in_flight:
            return
        if is_earlier_connection_stage(value, flow.value):
            self.mark_dirty(flow)
        else:
            flow.value = value[:8] + flow.value[8:]  # adopt the deadline of the remote record

    def defend_nat(self, flow: LocalFlow, entry: ConntrackEntry, value: bytes) -> bool:
        """Returns whether a flow keeps its entry although the record `value` translates it differently, and then queues
        it for writing. It has begun again at a gateway that lacked its copy, so the later packet decides."""
        self.observe_entry(flow, entry)
        rival = record_to_entry(flow.key, value, self.now_ms + self.grace_ms)
        rival_ms = NO_PACKET if rival is None else estimate_packet_ms(rival, self.now_ms, self._default_timeouts_s)
        if carries_flow(TrafficEvidence(rival_ms, holds_address=True), flow.packet_ms):
            return False
        _, current = entry_to_record(entry, self.now_ms, self.grace_ms)  # its timeout and flags show the last packet
        flow.value = inherit_omitted_fields(add_base_counters(current, flow.base_counters), flow.value)
        self.mark_dirty(flow)
        return True

    def _has_lost_state(self, value: bytes, flow: LocalFlow) -> bool:
        """Returns whether a remote record has overwritten higher counters or a later sequence number adjustment, so
        that this gateway must rewrite the flow.

        This happens if the other gateway had not received the latest record. Among standby gateways, only the writer of
        that record rewrites it."""
        if flow.is_in_flight or (self._is_standby and flow.written_ms < 0):
            return False
        has_lost_seqadj = flow.written_ms >= 0 and has_newer_seqadj(flow.value, value)
        return has_lost_seqadj or counters_differ(inherit_omitted_fields(value, flow.value), value)

    def on_tuple_reused(self, entry: ConntrackEntry) -> None:
        """Handles a new connection that reuses the tuple of one that was cut (forcibly terminated)."""
        self._pending_deletes.pop(entry_to_record(entry, self.now_ms, 0)[0], None)
        self.on_entry(entry)
