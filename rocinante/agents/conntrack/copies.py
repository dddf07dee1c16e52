"""Merges the records of other gateways into the local flows, and keeps their entries alive. Performs no I/O.

**A copy never expires before its original.** The original can have had a packet that no record shows, at any time
before the record's deadline. A copy with a short timeout therefore lasts for one timeout beyond its record, unless the
end of the flow arrives. The agent sets no more than the kernel's default at once, which would look like a timeout
policy, so the scans extend it."""

from operator import gt

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import ENDED_REMOTELY, NEVER, LocalFlow
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.layout import ASSURED, ESTABLISHED, TCP
from rocinante.agents.conntrack.record_codec import entry_to_record, record_to_entry
from rocinante.agents.conntrack.record_conversion import (
    NO_COUNTS,
    add_base_counters,
    extend_established_deadline,
    get_counters,
    has_newer_seqadj,
    inherit_omitted_fields,
    is_earlier_connection_stage,
    merge_remote_record,
)
from rocinante.agents.conntrack.traffic import TrafficObserver
from rocinante.agents.conntrack.write_queue import WriteQueue
from rocinante.flows.layout import STATE_OFFSET, WIDE_BYTES
from rocinante.flows.value import times_ms


class Copies:
    def __init__(self, table: FlowTable, traffic: TrafficObserver, queue: WriteQueue) -> None:
        self._table = table
        self._traffic = traffic
        self._queue = queue
        self.timeouts_to_extend: list[tuple[ConntrackEntry, int]] = []
        """Entries that would expire too early, each with the timeout in seconds that the caller must set."""

    def mark_installed(self, key: bytes, value: bytes, *, created: bool = True) -> None:
        """Records that a remote flow was installed in the kernel. `created` means that its entry is new."""
        table, queue = self._table, self._queue
        if not created and table.young.get_previous(key, value, is_copy=True) is not None:
            table.young.update(key, value, 0)
            return
        flow = table.get(key)
        if flow is None and created and len(value) <= WIDE_BYTES:
            table.young.add_copy(key, value)
            return
        if flow is None:
            flow = table.flows[key] = LocalFlow(key, value, table.scan_number, times_ms(value)[1], is_replica=True)
        # This gateway's in-flight write will overwrite the remote record.
        elif flow.is_in_flight and key not in queue.dirty:
            own_value, flow.last_scan = flow.value, table.scan_number
            flow.value = extend_established_deadline(
                merge_remote_record(own_value, value), value, table.default_timeouts_s
            )
            if flow.value[:8] != own_value[:8]:
                queue.mark_dirty(flow)
        else:
            has_lost_state = self._has_lost_state(value, flow) or self._hides_close(flow, value)
            queue.delayed.pop(key, None)
            flow.value, flow.last_scan = inherit_omitted_fields(value, flow.value), table.scan_number
            flow.written_ms = -1 if table.remote_flows.get(key) is not None else ENDED_REMOTELY
            flow.earlier_writes_ms = ()
            if has_lost_state:
                queue.mark_dirty(flow)
            elif not has_newer_seqadj(flow.value, value):
                queue.dirty.pop(key, None)
        if created:
            flow.counters, flow.base_counters = NO_COUNTS, get_counters(flow.value)
        flow.is_liberal = True
        if len(flow.value) > WIDE_BYTES:
            table.track_helper(flow)

    def reconcile_remote_record(self, flow: LocalFlow, value: bytes) -> None:
        """Reconciles a remote record with a local entry that is in the same or a later state."""
        if times_ms(value)[1] < flow.written_ms:  # concurrent writes
            self._queue.merge_overwritten_record(flow.key, value, flow.value)
        elif self._has_lost_state(value, flow):
            self._queue.mark_dirty(flow)
        if self._traffic.role.is_standby or flow.key in self._queue.dirty or flow.is_in_flight:
            return
        if is_earlier_connection_stage(value, flow.value):
            self._queue.mark_dirty(flow)
        else:
            flow.value = value[:8] + flow.value[8:]  # adopt the deadline of the remote record

    def defend_nat(self, flow: LocalFlow, entry: ConntrackEntry, value: bytes) -> bool:
        """Returns whether a flow keeps its entry although the record `value` translates it differently, and then queues
        it for writing. It has begun again at a gateway that lacked its copy, so the later packet decides."""
        table = self._table
        self._traffic.observe_entry(flow, entry)
        rival = record_to_entry(flow.key, value, table.now_ms + table.grace_ms)
        rival_ms = NEVER if rival is None else self._traffic.estimate_packet_ms(rival)
        if flow.packet_ms <= rival_ms + constants.TIMEOUT_RESOLUTION_MS:
            return False
        _, current = entry_to_record(entry, table.now_ms, table.grace_ms)  # its timeout and flags show the last packet
        flow.value = inherit_omitted_fields(add_base_counters(current, flow.base_counters), flow.value)
        self._queue.mark_dirty(flow)
        return True

    def _has_lost_state(self, value: bytes, flow: LocalFlow) -> bool:
        """Returns whether a remote record has overwritten higher counters or a later sequence number adjustment, so
        that this gateway must rewrite the flow.

        This happens if the other gateway had not received the latest record. Among standby gateways, only the writer of
        that record rewrites it."""
        if flow.is_in_flight or (self._traffic.role.is_standby and flow.written_ms < 0):
            return False
        has_lost_seqadj = flow.written_ms >= 0 and has_newer_seqadj(flow.value, value)
        has_lost_counts = any(map(gt, get_counters(flow.value), get_counters(value), strict=False))
        return has_lost_seqadj or (has_lost_counts and flow.packet_ms != NEVER)

    def _hides_close(self, flow: LocalFlow, value: bytes) -> bool:
        """Returns whether this gateway has written a connection as open while the record of its close was on its way.
        The others take that later record for a new connection, so this gateway must write the close too."""
        own = flow.last_written
        if not own or value[STATE_OFFSET] <= ESTABLISHED or times_ms(value)[1] >= times_ms(own)[1]:
            return False
        return own[STATE_OFFSET] == ESTABLISHED and self._table.is_same_connection(value, own)

    # --- timeouts

    def get_margin_s(self, entry: ConntrackEntry, value: bytes) -> int:
        """Returns the time by which a copy outlasts its record. A single exchange, as in a flood, needs none."""
        if entry.protocol == TCP and entry.tcp_state != ESTABLISHED:
            return 0
        default_s = self._table.get_default_timeout_s(entry)
        is_stream = entry.status & ASSURED or sum(get_counters(value)[::2]) > 2
        return default_s if is_stream and default_s <= constants.SHORT_TIMEOUT_S else 0

    def extend_timeout_if_due(self, flow: LocalFlow, entry: ConntrackEntry) -> None:
        """Keeps a scanned entry from expiring while its flow may be alive at another gateway."""
        table = self._table
        timeout_s = (times_ms(flow.value)[0] - table.now_ms) // 1000
        if flow.written_ms == -1 and flow.counters is not None and (margin_s := self.get_margin_s(entry, flow.value)):
            is_due = 1000 * entry.timeout_s < table.grace_ms
            timeout_s = min(timeout_s + margin_s, margin_s)
        else:
            is_due = flow.written_ms != ENDED_REMOTELY and self._expires_early(flow, entry)
            timeout_s = min(timeout_s, table.get_default_timeout_s(entry))
        if is_due and 1000 * (timeout_s - entry.timeout_s) > constants.DEADLINE_TOLERANCE_MS:
            self.timeouts_to_extend.append((entry, timeout_s))

    def _expires_early(self, flow: LocalFlow, entry: ConntrackEntry) -> bool:
        """Returns whether an established entry lacks the packets that pass another gateway. Without the ACK, it has the
        short timeout for unacknowledged data. A reset leaves an even shorter one."""
        traffic = self._traffic
        if entry.tcp_state != ESTABLISHED or flow.value[STATE_OFFSET] != ESTABLISHED:
            return False
        if self._was_reset_here(flow, entry):
            return False
        is_first_scan = traffic.role.is_standby or self._table.scan_number <= traffic.takeover_scan + 1
        if is_first_scan and not traffic.has_packets_since_release(flow):
            return True
        is_short = constants.ENDED_FLOW_TIMEOUT_S < entry.timeout_s < constants.ONE_WAY_IDLE_TIMEOUT_S
        return is_short and (flow.written_ms == -1 or bool(self._table.scope.return_addresses))

    def _was_reset_here(self, flow: LocalFlow, entry: ConntrackEntry) -> bool:
        """Returns whether a recent packet has left a timeout that only a reset explains, and no other gateway has
        counted the client since. The entry must then expire, which reports the close (flow_removals.py)."""
        has_recent_packet = self._table.now_ms - flow.packet_ms < 1000 * constants.UNACKNOWLEDGED_TIMEOUT_S // 2
        is_last_carrier = flow.client_packet_ms != NEVER
        return entry.timeout_s <= constants.ENDED_FLOW_TIMEOUT_S and has_recent_packet and is_last_carrier
