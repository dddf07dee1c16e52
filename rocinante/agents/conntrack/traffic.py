"""Decides whether this gateway carries a flow. Performs no I/O.

**A gateway carries a flow if its counter of the client's packets has advanced.** The kernel sends no event for an
ordinary packet, but counts it by direction (`nf_conntrack_acct`). Dumps, lookups and destroy events have the counters,
and other events do not. They start at 0 in a copy, no update changes them, and they outlive the agent. A packet also
restarts the entry's timeout, which then says when it passed.

A record has the sum of all gateways' counters, so one with more client packets shows that the client has moved. The
idle flows may have moved with it, and count as unknown until their next packet.

An entry has no counters if it is older than the sysctl, and a flowtable advances them only with its `counter` flag.
Such a flow is renewed if its entry outlasts its record."""

from enum import Enum, auto
from operator import attrgetter
from typing import Final

from rocinante.agents.conntrack.constants import DEADLINE_TOLERANCE_MS, UNACKNOWLEDGED_TIMEOUT_S
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackEntry
from rocinante.agents.conntrack.flow import NEVER, UNKNOWN_TIME, LocalFlow, shift_time
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.layout import ESTABLISHED, OFFLOAD, TCP
from rocinante.agents.conntrack.record_codec import record_to_entry
from rocinante.agents.conntrack.record_conversion import NO_COUNTS, get_counters, replace_counters
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows.value import times_ms

_get_counters: Final = attrgetter("packets_original", "bytes_original", "packets_reply", "bytes_reply")


class Carrier(Enum):
    THIS = auto()
    ADDRESS_HOLDER = auto()
    """This gateway holds the virtual address to which the packets are sent, but has counted none from the client."""
    UNKNOWN = auto()
    OTHER = auto()

    @property
    def is_this_gateway(self) -> bool:
        return self in (Carrier.THIS, Carrier.ADDRESS_HOLDER)


class TrafficObserver:
    """Owns the gateway's role, and what is known of each flow's packets."""

    def __init__(self, table: FlowTable) -> None:
        self._table = table
        self.role = GatewayRole.UNMANAGED
        self.is_withdrawn = False
        """Whether this gateway has withdrawn the routes of its services. Any thread may set it."""
        self.released_ms = UNKNOWN_TIME
        """The last time at which this gateway became a standby."""
        self._moved_ms = UNKNOWN_TIME
        """The last time at which any of its clients are known to have been sent to another gateway."""
        self.takeover_scan = -1
        """Number of the last table scan before this gateway took over the traffic."""
        self.has_events_from_before_release = False
        self.is_input_delayed = False
        """Whether the entries that the caller passes have waited, so that their timeouts do not date a packet."""

    def set_role(self, role: GatewayRole, *, has_event_backlog: bool = False) -> None:
        """`has_event_backlog` means that events from before this change are unread."""
        if role.is_standby and not self.role.is_standby:
            self.released_ms = self._table.now_ms
            self.has_events_from_before_release = has_event_backlog
        elif self.role.is_standby and not role.is_standby:
            self.takeover_scan = self._table.scan_number
        self.role = role
        self._table.needs_dump = True

    def follow_routes(self) -> None:
        """Call it regularly."""
        if self.is_withdrawn:
            self._moved_ms = self._table.now_ms

    def shift_timestamps(self, delta_ms: int) -> None:
        self.released_ms = shift_time(self.released_ms, delta_ms)
        self._moved_ms = shift_time(self._moved_ms, delta_ms)

    def find_carrier(self, flow: LocalFlow) -> Carrier:
        if self.role.is_standby:
            return Carrier.OTHER
        if flow.client_packet_ms > max(self._moved_ms, self.released_ms) and not self.is_withdrawn:
            return Carrier.THIS
        if self.holds_address(flow) or (self.role is GatewayRole.UNMANAGED and not flow.is_replica):
            return Carrier.ADDRESS_HOLDER
        is_counted = flow.counters is not None or (flow.is_replica and flow.packet_ms == NEVER)
        return Carrier.OTHER if is_counted and flow.client_packet_ms == NEVER else Carrier.UNKNOWN

    def holds_address(self, flow: LocalFlow) -> bool:
        """Returns whether this gateway holds the virtual address to which the flow's packets are sent. A pair in
        another datacenter can hold it too, so with return addresses that applies only to the pair's own flows."""
        scope, is_sole_forwarder = self._table.scope, self.role.is_sole_forwarder
        sources = scope.return_addresses if is_sole_forwarder else scope.held_virtual
        if not sources:
            return is_sole_forwarder
        entry = record_to_entry(flow.key, flow.value, 0)
        return entry is not None and entry.reply_destination in sources

    def has_packets_since_release(self, flow: LocalFlow) -> bool:
        """Returns whether any packet, also a response, has passed since this gateway last became a standby."""
        return flow.packet_ms >= self.released_ms

    def observe_event(self, flow: LocalFlow) -> None:
        flow.packet_ms = self.released_ms - 1 if self.has_events_from_before_release else self._table.now_ms

    def observe_entry(self, flow: LocalFlow, entry: ConntrackEntry) -> bool:
        """Reads the counters of a dumped, looked up or destroyed entry, and returns whether it has had a packet."""
        previous, counters = flow.counters, _get_counters(entry) if entry.has_counters else None
        if counters is None or (counters == previous and entry.status & OFFLOAD):
            flow.counters = counters
            return self._observe_deadline(flow, entry)
        if counters == previous:
            return False
        packet_ms = UNKNOWN_TIME if self.is_input_delayed else self.estimate_packet_ms(entry)
        if previous is None:  # the record tells whether another gateway has had the client too
            recorded = get_counters(flow.value)
            flow.base_counters = tuple(max(total - own, 0) for total, own in zip(recorded, counters, strict=True))
            client_packet_ms = UNKNOWN_TIME if flow.base_counters[0] else packet_ms
        else:
            client_packet_ms = packet_ms = max(packet_ms, self._table.last_scan_ms)
        if counters[0] > (previous or NO_COUNTS)[0]:
            flow.client_packet_ms = max(flow.client_packet_ms, client_packet_ms)
        flow.counters = counters
        if has_packets := counters != NO_COUNTS:
            flow.packet_ms = max(flow.packet_ms, packet_ms)
        return has_packets

    def _observe_deadline(self, flow: LocalFlow, entry: ConntrackEntry) -> bool:
        table = self._table
        # An entry that was installed from a record can last as long as that, and a written one ends earlier.
        known_ms = times_ms(flow.value)[0] - table.grace_ms * (flow.written_ms >= 0) + DEADLINE_TOLERANCE_MS
        is_hidden = self.is_input_delayed or (self.role.is_standby and entry.status & OFFLOAD)
        if has_packets := table.now_ms + 1000 * entry.timeout_s > known_ms and not is_hidden:
            flow.packet_ms = max(flow.packet_ms, self.estimate_packet_ms(entry))
        return has_packets

    def observe_record(self, flow: LocalFlow, value: bytes) -> None:
        """Continues the flow's counters from those of another gateway's record."""
        known, recorded = get_counters(flow.value), get_counters(value)
        if recorded == known or flow.counters is None:
            return
        if recorded[0] > known[0] and flow.client_packet_ms != NEVER:
            flow.client_packet_ms = NEVER
            self._moved_ms = self._table.now_ms
        parts = zip(recorded, known, flow.counters, flow.base_counters, strict=True)
        flow.base_counters = tuple(total - own if total > old else base for total, old, own, base in parts)
        flow.value = replace_counters(flow.value, map(max, known, recorded, strict=False))

    def estimate_packet_ms(self, entry: ConntrackEntry) -> int:
        """Returns the time of the packet that has set the entry's timeout. It is up to a second too early, because the
        kernel rounds down. It is too late if the full timeout is unknown, or if the agent has set the timeout."""
        now_ms = self._table.now_ms
        full_s = self._table.get_default_timeout_s(entry)
        if entry.protocol == TCP:
            if entry.tcp_state != ESTABLISHED:
                return now_ms
            if entry.timeout_s <= UNACKNOWLEDGED_TIMEOUT_S:
                full_s = min(full_s, UNACKNOWLEDGED_TIMEOUT_S)
        return now_ms if full_s == UNKNOWN_TIMEOUTS[0] else now_ms - 1000 * max(full_s - entry.timeout_s, 0)
