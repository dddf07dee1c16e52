"""Starts to track the entries that have no flow yet, and decides whether the cluster needs them. Performs no I/O.

An entry from an event is new. One that a scan finds may be older than its record, because another gateway may have
carried the traffic while no agent ran here, and it may be a copy that a previous agent has installed.

A connection that has closed before the agent reads its first event is ignored, because no gateway installs a closed
record. It is written only to replace the record of an earlier connection, or if another gateway may have a part of it.
"""

from rocinante.agents.conntrack.constants import (
    DEADLINE_TOLERANCE_MS,
    ENDED_FLOW_TIMEOUT_S,
    HANDSHAKE_EVENTS,
    TIMEOUT_RESOLUTION_MS,
    UNACKNOWLEDGED_TIMEOUT_S,
)
from rocinante.agents.conntrack.entry import PROBE_ZONE, ConntrackEntry
from rocinante.agents.conntrack.flow import ENDED_REMOTELY, NEVER, LocalFlow
from rocinante.agents.conntrack.flow_removals import FlowRemovals
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.layout import ASSURED, CLOSE, DST_NAT, ESTABLISHED, NO_STATE, SEEN_REPLY, TCP
from rocinante.agents.conntrack.record_conversion import (
    NO_COUNTS,
    add_base_counters,
    extend_established_deadline,
    has_newer_seqadj,
    inherit_omitted_fields,
    inherit_policy_timeout,
    is_earlier_connection_stage,
    is_remote_newer,
    is_tuple_reused,
    state_differs,
)
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.agents.conntrack.traffic import TrafficObserver
from rocinante.agents.conntrack.write_queue import WriteQueue
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.layout import STATE_OFFSET, WIDE_BYTES
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import times_ms


class NewFlows:
    def __init__(self, table: FlowTable, traffic: TrafficObserver, queue: WriteQueue, removals: FlowRemovals) -> None:
        self._table = table
        self._traffic = traffic
        self._queue = queue
        self._removals = removals
        self.asymmetric_flow_ms = 0
        """The last time at which a flow began here whose responses may reach another gateway."""
        self.is_flooded = False
        """Whether new flows are ignored until they are assured (flood.py)."""
        self.was_sole_forwarder = False
        """Whether all traffic passed through this gateway while no agent was running. If so, until the first scan ends,
        an entry without a record is a connection that started during that period."""
        self.last_written_ms = 0
        """Last time at which an agent on this host wrote its changes to the cluster, or 0 if unknown. Later records
        from other gateways may be newer than a scanned entry."""

    def add(
        self, key: bytes, value: bytes, entry: ConntrackEntry, *, from_event: bool, is_stale: bool
    ) -> LocalFlow | None:
        """Tracks an entry, unless it is out of scope, is part of a flood, has already closed, or was cut."""
        table, queue = self._table, self._queue
        scope = table.scope
        if (previous := table.get(key)) is not None:
            self._removals.remove(previous)  # the end of the previous connection with this tuple was not reported
        if not (scope.is_replicated(entry) and scope.matches_filters(key)):
            if entry.zone != PROBE_ZONE and self._removals.balancer.is_balanced(entry):
                table.needs_dump = True  # only that counts it
            return None
        if not entry.status & SEEN_REPLY and self._is_guess(entry):
            return None
        is_assured = entry.status & ASSURED != 0
        if from_event:
            table.counters.unassured += -HANDSHAKE_EVENTS if is_assured else 1
        remote_value = table.remote_flows.get(key)
        is_urgent = previous is not None or key in queue.ended or remote_value is not None
        if self._traffic.role is GatewayRole.ACTIVE_ACTIVE and entry.reply_destination not in scope.return_addresses:
            is_urgent, self.asymmetric_flow_ms = True, table.now_ms if from_event else self.asymmetric_flow_ms
        if self.is_flooded and not is_assured and not is_urgent:
            table.needs_dump = True
            return None
        if entry.tcp_state in CLOSED_STATES and table.remote_flows.is_synced and not is_urgent:
            table.note_closed(key)
            return None
        if queue.delay_ms:
            # Only its record makes a drain wait for a flow that the operator's own rules have sent to a backend.
            is_urgent = is_urgent or (entry.status & DST_NAT != 0 and not self._removals.balancer.is_balanced(entry))
        flow = LocalFlow(key, value, table.scan_number, table.now_ms if from_event else 0)
        if remote_value is not None and (cut_ms := read_cut_time_ms(remote_value)) is not None:
            # The first event of a new TCP connection always includes its state.
            may_be_old = not from_event or (entry.tcp_state == NO_STATE and entry.protocol == TCP)
            if may_be_old and not self._removals.outlives_cut(key, remote_value):
                self._removals.queue_entry_deletion(key, entry)
                return None
            remote_value, flow.created_ms = None, flow.created_ms or max(table.last_dump_ms, cut_ms + 1)
        if from_event and remote_value is not None and is_tuple_reused(value, remote_value):
            table.remote_flows.remove(key)
            remote_value = None
        table.flows[key] = flow
        queue.ended.pop(key, None)
        if self._initialize(flow, entry, remote_value, from_event=from_event, is_stale=is_stale):
            queue.dirty[key] = flow
            if is_urgent and queue.delay_ms:
                queue.never_delayed.add(key)
        if len(flow.value) > WIDE_BYTES:
            table.track_helper(flow)
        return flow

    def _is_guess(self, entry: ConntrackEntry) -> bool:
        """Returns whether an entry without a response may be a guess (agents/gateway/lost_connections.py). Its record
        would replace the true entry at another gateway."""
        is_past_handshake = entry.protocol == TCP and ESTABLISHED <= entry.tcp_state <= CLOSE
        makes_guesses = self._removals.has_services and not self._table.scope.return_addresses
        return is_past_handshake and makes_guesses and entry.status & DST_NAT != 0

    def _initialize(
        self, flow: LocalFlow, entry: ConntrackEntry, remote_value: bytes | None, *, from_event: bool, is_stale: bool
    ) -> bool:
        """Completes a new flow's value and its traffic, and returns whether it must be written."""
        table, traffic = self._table, self._traffic
        value = flow.value
        packet_ms = table.now_ms + table.grace_ms
        if from_event or is_stale:  # events may omit fields, unlike scanned entries
            value = inherit_omitted_fields(value, remote_value or b"")
            value = extend_established_deadline(value, b"", table.default_timeouts_s, packet_ms)
        if from_event:
            traffic.observe_event(flow)
            if remote_value is None and table.remote_flows.is_synced:  # otherwise the entry may be older than the agent
                flow.counters, flow.client_packet_ms = NO_COUNTS, flow.packet_ms
            needs_write = remote_value is None or state_differs(value, remote_value)
        else:
            if not is_stale:
                flow.value = (
                    remote_value if remote_value and not is_tuple_reused(value, remote_value) else bytes(WIDE_BYTES)
                )
                traffic.observe_entry(flow, entry)
                value = add_base_counters(value, flow.base_counters)
            # An established entry with only seconds left was shortened by an agent because its record was deleted.
            if remote_value is None and entry.timeout_s <= ENDED_FLOW_TIMEOUT_S and value[STATE_OFFSET] == ESTABLISHED:
                flow.value, flow.written_ms = value, ENDED_REMOTELY
                return False
            if remote_value is not None and self._was_reset_unseen(flow, entry, remote_value):
                # With the record's deadline, the installer leaves the entry alone. Its expiry then reports the close.
                flow.value, flow.packet_ms = remote_value, self.last_written_ms
                return False
            needs_write = (is_stale and remote_value is None) or self._is_ahead_of_record(entry, value, remote_value)
        if remote_value is not None and needs_write:
            # timeout_refresh.py needs the policy timeout now, before the flow is written.
            value = inherit_policy_timeout(value, remote_value, packet_ms if from_event else 0)
            value = extend_established_deadline(value, remote_value, table.default_timeouts_s)
        elif remote_value is not None:  # the installer updates an entry whose value differs from the record
            is_behind = table.scope.is_routed_elsewhere(entry) or is_remote_newer(remote_value, value, table.grace_ms)
            is_behind = is_behind or traffic.role.is_standby or is_tuple_reused(remote_value, value)
            value = value if is_behind and not from_event else remote_value
        flow.value = value
        return needs_write

    def _was_reset_unseen(self, flow: LocalFlow, entry: ConntrackEntry, remote_value: bytes) -> bool:
        """Returns whether a reset that the kernel could not validate has passed since the previous agent stopped. That
        agent knew the record, so it would have extended any other timeout this short (copies.py)."""
        is_short = entry.tcp_state == ESTABLISHED and entry.timeout_s <= ENDED_FLOW_TIMEOUT_S
        if not is_short or remote_value[STATE_OFFSET] != ESTABLISHED or flow.client_packet_ms == NEVER:
            return False
        was_brief = self._table.now_ms - self.last_written_ms < 1000 * UNACKNOWLEDGED_TIMEOUT_S // 2
        return was_brief and times_ms(remote_value)[1] <= self.last_written_ms

    def _is_ahead_of_record(self, entry: ConntrackEntry, value: bytes, remote_value: bytes | None) -> bool:
        """Returns whether a scanned entry has anything that the cluster lacks."""
        table, is_standby = self._table, self._traffic.role.is_standby
        is_copy = entry.has_counters and not (entry.packets_original or entry.packets_reply)
        if remote_value is None:  # routes can lead to a standby too
            return not is_copy and (self.was_sole_forwarder or not is_standby or bool(table.scope.return_addresses))
        deadline_ms, updated_ms = times_ms(remote_value)
        is_closed = remote_value[STATE_OFFSET] in CLOSED_STATES
        # A packet in the same second as the close counts as later only if it can belong to a new connection.
        doubt_ms = 0 if table.is_same_connection(value, remote_value) else TIMEOUT_RESOLUTION_MS
        if is_closed and self._traffic.estimate_packet_ms(entry) < updated_ms - doubt_ms:
            return False
        if is_copy or has_newer_seqadj(value, remote_value):
            return has_newer_seqadj(value, remote_value)
        is_newer_record = 0 < self.last_written_ms < updated_ms
        is_later_stage = is_earlier_connection_stage(remote_value, value)
        if is_standby or table.scope.is_routed_elsewhere(entry):  # a newer record may be that of a new connection
            return is_later_stage and value[STATE_OFFSET] > ESTABLISHED and updated_ms <= self.last_written_ms
        may_be_reused = is_newer_record and not table.is_same_connection(value, remote_value)
        if may_be_reused and is_tuple_reused(remote_value, value):
            return False
        is_stage_behind = is_earlier_connection_stage(value, remote_value) and not is_tuple_reused(value, remote_value)
        if state_differs(value, remote_value) and (is_later_stage or not (is_stage_behind or is_newer_record)):
            return True
        if value[STATE_OFFSET] in CLOSED_STATES:
            return False
        advance_ms = times_ms(value)[0] - deadline_ms
        # An entry installed from a record outlives that record even without traffic.
        has_advanced = advance_ms > max(500 * entry.timeout_s, table.grace_ms + DEADLINE_TOLERANCE_MS)
        return has_advanced or (advance_ms > table.grace_ms // 2 and table.expires_soon(remote_value))
