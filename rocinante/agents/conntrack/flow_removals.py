"""Decides what the removal of a conntrack entry means for the other gateways, and applies their cuts. Performs no I/O.

An entry can be removed while its connection is alive, so **a copy has no authority**:

| The entry | Result |
| --- | --- |
| expired | the gateway that last wrote the flow ends its record. Elsewhere, expiry only means that no packet came |
| was deleted by a program | it is installed again, except in the case below |
| vanished without an event | the same during a flush. Otherwise its close was missed, and the carrier ends the record |
| was deleted by this gateway's balancer | a command or a reset cuts the flow everywhere. Otherwise the record ends |
| was reset before any response | the kernel deletes it at once, and the record ends |
| was evicted from a full table, or with its interface | the record stays |

Without services, `conntrack -D` ends a connection as it would without an agent, if this gateway carries it. A gateway
that routes share with others cannot know that of an idle flow, so there a deletion ends nothing either.

The other gateways let their entries of an ended record expire (orphans.py), and delete those of a cut one at once."""

from collections.abc import Callable, Iterable

from rocinante.agents.conntrack.constants import (
    CLOCK_TOLERANCE_MS,
    ENDED_FLOWS_MAX,
    RENEWAL_INTERVAL_S_MAX,
    UNACKNOWLEDGED_TIMEOUT_S,
)
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import ENDED_REMOTELY, LocalFlow
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.layout import ASSURED, CLOSE, ESTABLISHED, NO_STATE, SEEN_REPLY, TCP, TIME_WAIT
from rocinante.agents.conntrack.local_balancer import LocalBalancer, get_route
from rocinante.agents.conntrack.record_codec import entry_to_record, record_to_entry
from rocinante.agents.conntrack.record_conversion import (
    ESTABLISHED_TIMEOUT_INDEX,
    HALF_OPEN_STATES,
    NO_COUNTS,
    STICKY_FLAGS_OFFSET,
    add_base_counters,
    get_counters,
    has_same_nat,
    inherit_omitted_fields,
    replace_counters,
    with_state,
)
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.agents.conntrack.traffic import Carrier, TrafficObserver
from rocinante.agents.conntrack.write_queue import WriteQueue
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import times_ms

_IMMINENT_EXPIRY_MS = 5_000
"""The end of a closed connection is not written if its record expires within this time anyway. A record in TIME_WAIT
has told the others long ago, so it may also stay for the grace time."""
_FLUSH_SCANS = 2
"""The scan after a deletion can begin while its flush still runs, so the next one may be the first to miss an entry."""


class FlowRemovals:
    def __init__(self, table: FlowTable, traffic: TrafficObserver, queue: WriteQueue) -> None:
        self._table = table
        self._traffic = traffic
        self._queue = queue
        self.balancer = LocalBalancer()
        self.has_services = False
        self.pending_deletes: dict[bytes, int] = {}
        """Flows whose entry is being deleted, mapped to the number of the preceding scan. A flow is removed on its
        destroy event or after the next scan, because the kernel does not report every deletion."""
        self.keys_to_restore: list[bytes] = []
        """Flows whose entries a process has deleted. The caller must install them again."""
        self.restoring: dict[bytes, int] = {}
        """Those without a handshake, mapped to the number of the preceding scan (`displaces_deleted_entry`)."""
        self._flushed_until_scan = -1
        """The last scan that may miss entries because of a flush, whose events can overflow the socket's buffer."""
        self.missed_updates: set[bytes] = set()
        """Flows whose entries expired just before a record renewed them. They are restored on the destroy event."""
        self.entries_to_delete: list[ConntrackEntry] = []
        """Entries that the caller must delete from the kernel."""
        self.entries_to_recheck: list[ConntrackEntry] = []
        """Entries that were either just deleted or belong to new connections with the same tuple. After performing the
        deletions, the caller passes those that still exist to `LocalFlows.on_tuple_reused`."""
        self._early_removals: dict[bytes, tuple[ConntrackEntry, int]] | None = {}
        """The destroy events whose records may not have been received yet. None once the first scan has ended."""
        self.had_cut_record: Callable[[bytes, bytes], bool] | None = None
        """Returns whether the previous agent had received a given cut record. Set only until the first scan ends."""

    # --- Entries removed from the kernel

    def on_destroy(self, entry: ConntrackEntry, deleter_port: int) -> None:
        key, value = entry_to_record(entry, self._table.now_ms, 0)
        if self.pending_deletes.pop(key, None) is not None:
            self.balancer.reset_connections([entry])
            return
        self.restoring.pop(key, None)
        if key in self._table.young.exchanges and not deleter_port and self._forget_exchange(key, entry):
            return
        flow = self._table.get(key)
        early = self._early_removals
        if early is not None and not self._table.remote_flows.is_synced and len(early) < ENDED_FLOWS_MAX:
            early[key] = entry, deleter_port
        if flow is None:
            remote_value, is_unexplained = self._table.remote_flows.get_live(key), deleter_port or early is not None
            if remote_value is None or not (is_unexplained and self._table.scope.is_replicated(entry)):
                return
            flow = self._table.flows[key] = LocalFlow(key, remote_value, self._table.scan_number)
        was_reset = not (deleter_port or entry.timeout_s) and self._has_expired_early(flow, entry)
        value = inherit_omitted_fields(add_base_counters(value, flow.base_counters), flow.value)
        if deleter_port:
            self._handle_deleted_entry(flow, value, entry, deleter_port)
        elif was_reset or (entry.tcp_state == CLOSE and flow.value[STATE_OFFSET] not in CLOSED_STATES):
            self._end_flow(flow, with_state(value, CLOSE))
        # Before Linux 5.11, destroy events have neither timeout nor state. Established connections rarely expire, so
        # assume an eviction.
        elif entry.timeout_s or (entry.tcp_state == NO_STATE and value[STATE_OFFSET] == ESTABLISHED):
            self._keep_record(flow)
        else:
            self._handle_expired_entry(flow, value)
            if key in self.missed_updates:
                self.keys_to_restore.append(key)

    def _forget_exchange(self, key: bytes, entry: ConntrackEntry) -> bool:
        """Forgets a settled exchange if its entry has simply expired, and returns whether it has. It needs no final
        record, because its copies do not outlast it (copies.py)."""
        table = self._table
        if entry.timeout_s or entry.status & ASSURED or key in self.missed_updates or key in table.young.unwritten:
            return False
        table.young.forget(key)
        table.remote_flows.handle_local_expiry(key, table.now_ms + table.grace_ms)
        return True

    def _has_expired_early(self, flow: LocalFlow, entry: ConntrackEntry) -> bool:
        """Returns whether an established entry has expired sooner after its last packet than any but a reset allows.
        The kernel keeps the state if it cannot validate the reset, because it has seen only some packets."""
        if entry.tcp_state != ESTABLISHED or flow.written_ms == ENDED_REMOTELY or flow.counters is None:
            return False
        self._traffic.observe_entry(flow, entry)
        shortest_s = min(self._table.default_timeouts_s[ESTABLISHED_TIMEOUT_INDEX], UNACKNOWLEDGED_TIMEOUT_S)
        return self._table.now_ms - flow.packet_ms < 1000 * shortest_s // 2

    def _handle_deleted_entry(self, flow: LocalFlow, value: bytes, entry: ConntrackEntry, deleter_port: int) -> None:
        """Handles a conntrack entry that a process deleted. `value` is its last known state."""
        state = value[STATE_OFFSET]
        if state in CLOSED_STATES:
            self._handle_expired_entry(flow, value)
        elif deleter_port != self.balancer.deleter_port or self._traffic.role.is_standby:
            self._traffic.observe_entry(flow, entry)
            self._flushed_until_scan = self._table.scan_number + _FLUSH_SCANS
            if self._restores_deleted_flows:
                self._keep_deleted_flow(flow, value)
            elif self._end_if_carried(flow, value):
                return
            self.keys_to_restore.append(flow.key)
            if entry.protocol != TCP and not self._queue.has_stale_events:
                self.restoring[flow.key] = self._table.scan_number
        elif (state and state not in HALF_OPEN_STATES) or get_route(entry) in self.balancer.ending_routes:
            self._cut_flow(flow, value)
        else:
            self._end_flow(flow, value)

    def displaces_deleted_entry(self, key: bytes, value: bytes) -> bool:
        """Returns whether an entry comes from a datagram that was faster than the restoration of its flow. The backend
        knows the flow by its old translation, so the restoration replaces that entry."""
        record = self._table.remote_flows.get_live(key) if key in self.restoring else None
        return record is not None and not has_same_nat(value, record)

    @property
    def _restores_deleted_flows(self) -> bool:
        """Whether a deletion ends no flow, even one that this gateway carries. A standby carries none."""
        role = self._traffic.role
        return role is GatewayRole.ACTIVE_ACTIVE or (self.has_services and not role.is_standby)

    def _end_if_carried(self, flow: LocalFlow, value: bytes) -> bool:
        """Removes a flow, and returns whether its record ends. That has counters only if they prove the authority."""
        carrier = self._traffic.find_carrier(flow)
        is_routed = self._traffic.role is GatewayRole.ACTIVE_ACTIVE or bool(self._table.scope.return_addresses)
        is_carried = carrier is Carrier.THIS or (carrier is Carrier.ADDRESS_HOLDER and not is_routed)
        if is_carried:
            self._end_flow(flow, value if carrier is Carrier.THIS else replace_counters(value, NO_COUNTS))
        else:
            self._keep_record(flow)
        return is_carried

    def _keep_deleted_flow(self, flow: LocalFlow, value: bytes) -> None:
        """Keeps the record from which a flow is installed again, also if the cluster does not have that yet."""
        is_one_way = flow.written_ms >= 0 and not value[STICKY_FLAGS_OFFSET] & SEEN_REPLY  # `_keep_record` forgets it
        if is_one_way or self._queue.has_pending_write(flow):
            self.remove(flow)
            self._queue.retain_unwritten_record(flow, max(flow.value[:8], value[:8]) + value[8:])
        else:
            self._keep_record(flow)

    def _handle_expired_entry(self, flow: LocalFlow, value: bytes) -> None:
        table, state = self._table, value[STATE_OFFSET]
        is_closed = state in CLOSED_STATES
        remote_value = table.remote_flows.get_live(flow.key)
        is_unwritten = flow.key in self._queue.dirty or (flow.is_in_flight and is_closed)
        if is_closed and (is_unwritten or flow.value[STATE_OFFSET] not in CLOSED_STATES):
            self._end_flow(flow, value)
        elif self._traffic.role.is_standby:
            self._keep_record(flow)
        elif remote_value is not None and not is_unwritten:
            self.remove(flow)
            table.remote_flows.handle_local_expiry(flow.key, table.now_ms + table.grace_ms)
        elif not self._traffic.has_packets_since_release(flow):
            self._keep_record(flow)
        else:
            horizon_ms = _IMMINENT_EXPIRY_MS + (flow.value[STATE_OFFSET] == TIME_WAIT) * table.grace_ms
            if not is_closed or times_ms(flow.value)[0] > table.now_ms + horizon_ms:  # copies outlast an open record
                self._end_flow(flow, value)
            else:
                self.remove(flow)

    def _keep_record(self, flow: LocalFlow) -> None:
        self.remove(flow)
        self._queue.retain_record(flow)

    def _end_flow(self, flow: LocalFlow, value: bytes) -> None:
        self.remove(flow)
        if flow.written_ms >= 0 or self._table.remote_flows.get_live(flow.key) is not None:
            self._queue.add_end_record(flow, value)

    def _cut_flow(self, flow: LocalFlow, value: bytes) -> None:
        """Removes a flow, and cuts it on all gateways unless they have never had it."""
        is_unknown = self._queue.has_pending_write(flow) and flow.written_ms < 0 and not flow.is_replica
        self.remove(flow)
        remote_value = self._table.remote_flows.get_live(flow.key)
        if remote_value is not None or not is_unknown:
            flow.value = flow.value[:8] + value[8:]
            self._queue.add_cut_record(flow, 0 if remote_value is None else times_ms(remote_value)[1])

    def end_flows(self, should_end: Callable[[ConntrackEntry], bool]) -> None:
        for flow in self._table.list_flows():
            if (entry := record_to_entry(flow.key, flow.value, 0)) is not None and should_end(entry):
                self._end_flow(flow, flow.value)

    def remove(self, flow: LocalFlow) -> None:
        """Stops tracking a flow whose entry has been or is being removed from the kernel."""
        self._table.discard(flow)
        self._queue.discard(flow)
        flow.last_scan = self._table.scan_number

    def handle_missing_flow(self, key: bytes, value: bytes) -> None:
        """Handles a flow whose conntrack entry was removed while no agent was running. `value` is its current record.

        The connection has ended if its packets can only have come here. Otherwise the entry may have been a copy. With
        services, the rules record the closes of translated connections, so any other has been deleted and stays."""
        flow = LocalFlow(key, value, self._table.scan_number)
        if not self._traffic.find_carrier(flow).is_this_gateway:
            return
        entry = record_to_entry(key, value, 0)
        if times_ms(value)[0] - self._table.grace_ms <= self._table.now_ms:  # it may simply have expired
            self._table.remote_flows.remove(key)
        elif not (self.has_services and entry is not None and entry.reply_source != entry.destination):
            self._queue.add_end_record(flow, replace_counters(value, NO_COUNTS))

    def handle_unattended_close(self, key: bytes, value: bytes, age_s: float) -> None:
        """Handles a missing flow whose FIN or RST has passed while no agent was running. A record of a later packet may
        belong to a new connection with the same tuple."""
        if self.date_last_packet_ms(value) <= self._table.now_ms - 1000 * age_s + CLOCK_TOLERANCE_MS:
            self._queue.add_end_record(LocalFlow(key, value, self._table.scan_number), with_state(value, CLOSE))

    def date_last_packet_ms(self, value: bytes) -> int:
        """Returns the latest time of the last packet that a TCP record reports. A renewal follows its packet by up to
        a minute, which its deadline shows. A longer distance would mean that its gateway has other timeouts."""
        deadline_ms, updated_ms = times_ms(value)
        timeout_ms = 1000 * self._table.default_timeouts_s[ESTABLISHED_TIMEOUT_INDEX]
        delay_ms = updated_ms - (deadline_ms - self._table.grace_ms - timeout_ms)
        is_renewal = value[STATE_OFFSET] == ESTABLISHED and get_counters(value) != NO_COUNTS
        return updated_ms - delay_ms if is_renewal and 0 < delay_ms <= 2_000 * RENEWAL_INTERVAL_S_MAX else updated_ms

    def finish_scan(self, missing: Iterable[LocalFlow]) -> int:
        """Removes the flows that a scan did not find. Returns the number of those that may still be alive."""
        table, lost_count = self._table, 0
        is_first_scan = table.scan_number <= self._traffic.takeover_scan + 1
        was_flushed = table.scan_number <= self._flushed_until_scan
        for flow in missing:
            has_expired = times_ms(flow.value)[0] - table.grace_ms <= table.now_ms
            is_closed = flow.value[STATE_OFFSET] in CLOSED_STATES
            if has_expired or is_closed or not flow.value[STICKY_FLAGS_OFFSET] & ASSURED:
                self._handle_expired_entry(flow, flow.value)
            elif is_first_scan and not self._traffic.has_packets_since_release(flow):  # a standby has lost it
                self._keep_record(flow)
                lost_count += 1
            elif was_flushed and self._restores_deleted_flows:
                self._keep_deleted_flow(flow, flow.value)
                lost_count += 1
            else:
                lost_count += not self._end_if_carried(flow, flow.value)
        for key, (entry, deleter_port) in (self._early_removals or {}).items():
            if key not in table and key not in self.pending_deletes:
                self.on_destroy(entry, deleter_port)
        self._early_removals = self.had_cut_record = None
        self.missed_updates.clear()
        self.pending_deletes = {key: scan for key, scan in self.pending_deletes.items() if scan == table.scan_number}
        self.restoring = {key: scan for key, scan in self.restoring.items() if scan == table.scan_number}
        return lost_count

    # --- Cuts from other gateways

    def apply_cut(self, key: bytes, value: bytes) -> None:
        """Queues the entry of a flow for deletion because another gateway or an operator has cut (terminated) it. A
        later connection with the same tuple is kept."""
        cut_ms, flow = read_cut_time_ms(value), self._table.get(key)
        if flow is None or cut_ms is None:
            return
        if flow.is_created_after(cut_ms):
            if flow.written_ms < times_ms(value)[1]:
                self._queue.mark_dirty(flow)
            return
        self.remove(flow)
        self.queue_entry_deletion(key, record_to_entry(key, flow.value, 0))
        if flow.is_in_flight or flow.written_ms >= times_ms(value)[1]:  # our own record would revive the connection
            self._queue.add_cut_record(flow, flow.written_ms)

    def queue_entry_deletion(self, key: bytes, entry: ConntrackEntry | None) -> None:
        self.pending_deletes[key] = self._table.scan_number
        self._table.counters.cut += 1
        if entry is not None:
            self.entries_to_delete.append(entry)

    def outlives_cut(self, key: bytes, cut_record: bytes) -> bool:
        """Returns whether a scanned entry was created after a cut, which would have removed any older entry."""
        if self.had_cut_record is None:
            return times_ms(cut_record)[1] <= self._table.last_dump_ms
        return self.had_cut_record(key, cut_record)
