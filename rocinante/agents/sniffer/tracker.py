"""Groups packets into flows, with one record for both directions of a connection, and tracks which records must be
written to the cluster. Performs no I/O; the caller passes in the time.

The initiator (the source in the original direction) is determined as follows:

- TCP: the sender of the SYN, or the receiver of the SYN/ACK if that is the first packet seen.
- TCP picked up midstream: the side with the higher port (servers use the lower one), or the sender if the ports are
  equal.
- UDP: the sender of the first packet seen, unless that packet goes from a port below 1024 to a port of 1024 or above,
  which indicates a server's response.

In the last two cases, the cluster's record of the flow takes precedence if there is one (see `flow.py`). A flow that
starts with a FIN or RST is removed immediately if the cluster has no record of it, because the end of an unknown
connection is not a flow.

A flow is *urgent* if the cluster lacks its state (it is new, changed its TCP state, or became bidirectional or
assured), and *stale* if only its counters and deadline have changed. `take_due_flows` returns urgent flows immediately
and stale ones `refresh_ms` after their first change. `merge_record` merges the cluster's records into them, and
`build_records` then returns the records to write, with the current state of each flow. `requeue` puts back the flows
that could not be written.

Deadlines use conntrack's default timeouts (in `tcp.py` for TCP, and here for UDP). Flows with the same timeout share a
queue ordered by their last packet, so expiry and eviction read only the head of each queue and spend no time on live
flows."""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from rocinante.agents.sniffer import constants
from rocinante.agents.sniffer.flow import FiveTuple, TrackedFlow, reverse_tuple
from rocinante.agents.sniffer.packet import NO_FRAGMENT, PROTOCOL_TCP, CapturedPacket
from rocinante.agents.sniffer.tcp import (
    ACK,
    PacketDirection,
    TcpSegmentKind,
    classify_segment,
    get_next_state,
    get_timeout_ms,
)
from rocinante.flows import FlowRecord, FlowTuple, TcpState

UDP_UNREPLIED_TIMEOUT_MS: Final = 30_000
"""Timeout of a UDP flow that is not yet a stream (UDP_CT_UNREPLIED in net/netfilter/nf_conntrack_proto_udp.c, Linux
6.x)."""
UDP_REPLIED_TIMEOUT_MS: Final = 120_000
"""Timeout of a UDP stream (UDP_CT_REPLIED in nf_conntrack_proto_udp.c)."""
UDP_STREAM_AGE_MS: Final = 2_000
"""Age at which a bidirectional UDP flow becomes a stream and is marked assured, as in nf_conntrack_proto_udp.c."""
SYSTEM_PORT_LIMIT: Final = 1024
"""Ports below this number are assigned to system services (RFC 6335, section 6)."""

Endpoint = tuple[bytes, int]
_MIDSTREAM_STATES: Final = {
    TcpSegmentKind.SYN_ACK: TcpState.SYN_RECV,
    TcpSegmentKind.ACK: TcpState.ESTABLISHED,
    TcpSegmentKind.FIN: TcpState.FIN_WAIT,
    TcpSegmentKind.RST: TcpState.CLOSE,
}
"""Initial state of a connection that is picked up midstream, by the event of its first captured packet."""


class FlowTracker:
    """Table of the live flows seen by the sniffer, with their expiry and write queues. Not thread-safe."""

    def __init__(
        self, *, flows_max: int, refresh_ms: int, zone: int = 0, excluded_endpoints: Iterable[Endpoint] = ()
    ) -> None:
        self._flows: dict[FiveTuple, TrackedFlow] = {}
        self._expiry_queues: dict[int, OrderedDict[FiveTuple, TrackedFlow]] = {}
        self._urgent: dict[FiveTuple, TrackedFlow] = {}
        self._stale: OrderedDict[FiveTuple, int] = OrderedDict()
        self._fragments: OrderedDict[tuple[int, bytes, bytes, int], tuple[FiveTuple, PacketDirection]] = OrderedDict()
        self._flows_max = flows_max
        self._refresh_ms = refresh_ms
        self._zone = zone
        self.excluded_endpoints = frozenset(excluded_endpoints)
        """TCP endpoints whose traffic is not recorded."""
        self.now_ms = 0
        """Current time on the capture clock, which is the latest time passed to any method. It never decreases."""
        self.packets = 0
        """Number of TCP and UDP packets that were counted in a flow."""
        self.evicted = 0
        """Number of flows that were evicted because the table was full."""

    def __len__(self) -> int:
        return len(self._flows)

    @property
    def is_half_full(self) -> bool:
        """Whether the flow table is at least half full."""
        return 2 * len(self._flows) >= self._flows_max

    @property
    def unwritten_count(self) -> int:
        """Number of flows whose latest state has not been written to the cluster."""
        return len(self._urgent) + len(self._stale)

    def add_packet(self, packet: CapturedPacket, now_ms: int) -> None:
        """Adds a packet to its flow, creating the flow if necessary. `now_ms` is the time on the capture clock."""
        self.now_ms = now_ms = max(now_ms, self.now_ms)
        if not packet.has_ports:
            self._add_fragment(packet, now_ms)
            return
        if self.excluded_endpoints and packet.protocol == PROTOCOL_TCP and self._is_packet_excluded(packet):
            return
        key: FiveTuple = packet[:5]
        direction = PacketDirection.ORIGINAL
        flow = self._flows.get(key)
        if flow is None:
            flow = self._flows.get(reverse_tuple(key))
            direction = PacketDirection.REPLY
        if flow is not None and flow.deadline_ms <= now_ms:
            self._remove_flow(flow)
            flow = None
        if flow is None:
            created = self._start_flow(packet, key, now_ms)
            if created is None:
                return
            flow, direction = created
        if packet.protocol == PROTOCOL_TCP:
            flow = self._track_tcp(flow, direction, packet, now_ms)
        else:
            self._track_udp(flow, direction, packet, now_ms)
        if packet.fragment_id != NO_FRAGMENT:
            self._remember_fragment(packet, flow)

    def expire(self, now_ms: int) -> None:
        """Removes the flows whose deadline has passed. The cluster expires its records independently."""
        self.now_ms = now_ms = max(now_ms, self.now_ms)
        for queue in self._expiry_queues.values():
            while queue and (flow := next(iter(queue.values()))).deadline_ms <= now_ms:
                self._remove_flow(flow)

    def take_due_flows(self, limit: int, *, flush_all: bool = False) -> list[TrackedFlow]:
        """Dequeues up to `limit` flows to write, urgent ones first. Stale flows are included once they are due, or
        always with `flush_all`."""
        due_flows: list[TrackedFlow] = []
        while self._urgent and len(due_flows) < limit:
            due_flows.append(self._urgent.pop(next(iter(self._urgent))))
        while self._stale and len(due_flows) < limit:
            key, since_ms = next(iter(self._stale.items()))
            if not flush_all and self.now_ms - since_ms < self._refresh_ms:
                break
            del self._stale[key]
            due_flows.append(self._flows[key])
        return due_flows

    def merge_record(self, flow: TrackedFlow, stored: FlowRecord | None, updated_ms: int) -> None:
        """Merges the cluster's record into a dequeued flow and updates its timeout (see `TrackedFlow.merge_record`)."""
        flow.merge_record(stored, updated_ms)
        if self._flows.get(flow.key) is not flow:
            return
        if flow.is_tentative:
            self._remove_flow(flow)
        if stored is None:
            return
        timeout = flow.timeout_ms
        if flow.key[0] == PROTOCOL_TCP:
            timeout = get_timeout_ms(flow.state, flow.is_bidirectional)
        elif flow.assured:
            timeout = UDP_REPLIED_TIMEOUT_MS
        if timeout != flow.timeout_ms:
            self._reset_deadline(flow, timeout, flow.updated_ms)

    def build_records(
        self, flows: Iterable[TrackedFlow], *, clock_offset_ms: int = 0, as_of_ms: int | None = None
    ) -> list[FlowRecord]:
        """Builds the records for the current state of the given flows. `clock_offset_ms` is how far the cluster's clock
        is ahead of the capture clock.

        `as_of_ms` shifts the times as if the last packet of each flow had arrived at that time, which makes the flows
        of an old capture file visible in the cluster."""
        return [
            flow.to_record(self._zone, clock_offset_ms if as_of_ms is None else as_of_ms - flow.updated_ms)
            for flow in flows
            if not flow.is_tentative
        ]

    def build_keys(self, flows: Iterable[TrackedFlow]) -> list[bytes]:
        """Returns the keys under which the cluster stores the given flows."""
        return [FlowTuple(self._zone, *flow.key).key() for flow in flows]

    def requeue(self, flows: Iterable[TrackedFlow]) -> None:
        """Requeues flows that could not be written. Those that are still live become urgent."""
        for flow in flows:
            if self._flows.get(flow.key) is flow:
                self._urgent[flow.key] = flow
                self._stale.pop(flow.key, None)

    def _is_packet_excluded(self, packet: CapturedPacket) -> bool:
        return (packet.source, packet.source_port) in self.excluded_endpoints or (
            packet.destination,
            packet.destination_port,
        ) in self.excluded_endpoints

    def _start_flow(
        self, packet: CapturedPacket, key: FiveTuple, now_ms: int
    ) -> tuple[TrackedFlow, PacketDirection] | None:
        """Creates a flow for a packet that belongs to none, and returns it with the packet's direction. Returns None if
        the packet cannot start a flow."""
        is_reply = False
        is_midstream = True
        is_tentative = False
        if packet.protocol == PROTOCOL_TCP:
            event = classify_segment(packet.flags)
            if event is TcpSegmentKind.NONE:
                return None
            is_midstream = event not in (TcpSegmentKind.SYN, TcpSegmentKind.SYN_ACK)
            is_tentative = event in (TcpSegmentKind.FIN, TcpSegmentKind.RST)
            is_reply = event is TcpSegmentKind.SYN_ACK or (
                is_midstream and packet.source_port < packet.destination_port
            )
        else:
            is_reply = packet.source_port < SYSTEM_PORT_LIMIT <= packet.destination_port
        if len(self._flows) >= self._flows_max:
            self._evict_flow()
        flow = self._create_flow(reverse_tuple(key) if is_reply else key, now_ms, is_midstream=is_midstream)
        flow.is_tentative = is_tentative
        return flow, PacketDirection.REPLY if is_reply else PacketDirection.ORIGINAL

    def _create_flow(self, key: FiveTuple, now_ms: int, *, is_midstream: bool = False) -> TrackedFlow:
        """Creates an empty flow. The caller must count its first packet next."""
        flow = TrackedFlow(key, now_ms, is_midstream=is_midstream)
        self._flows[key] = self._urgent[key] = flow
        self._expiry_queues.setdefault(flow.timeout_ms, OrderedDict())[key] = flow
        return flow

    def _track_tcp(
        self, flow: TrackedFlow, direction: PacketDirection, packet: CapturedPacket, now_ms: int
    ) -> TrackedFlow:
        event = classify_segment(packet.flags)
        state: TcpState | None
        if flow.state is TcpState.NONE and event is not TcpSegmentKind.SYN:
            # conntrack's table has no row for a connection that is picked up midstream.
            state = _MIDSTREAM_STATES[event]
        else:
            state = get_next_state(flow.state, direction, event)
            closed = flow.state is TcpState.TIME_WAIT or flow.state is TcpState.CLOSE
            if closed and state is TcpState.SYN_SENT:
                return self._reopen_flow(flow, direction, packet, TcpState.SYN_SENT, PacketDirection.ORIGINAL, now_ms)
            if state is None and self._acks_unexpected_syn(flow, direction, packet, event):
                return self._reopen_flow(flow, direction, packet, TcpState.SYN_RECV, PacketDirection.REPLY, now_ms)
        previous_state, was_bidirectional = flow.state, flow.is_bidirectional
        self._count_packet(flow, direction, packet, now_ms)
        if state is None:
            if event is TcpSegmentKind.SYN:
                flow.unexpected_syn = (direction, (packet.sequence + 1) & 0xFFFF_FFFF)
            self._mark_dirty(flow, now_ms)
            return flow
        flow.state = state
        changed = state is not previous_state or flow.is_bidirectional != was_bidirectional
        if (
            state is TcpState.ESTABLISHED
            and not flow.assured
            and flow.is_bidirectional
            and previous_state in (TcpState.SYN_RECV, TcpState.ESTABLISHED)
        ):
            flow.assured = changed = True
        self._reset_deadline(flow, get_timeout_ms(state, flow.is_bidirectional), now_ms)
        self._mark_dirty(flow, now_ms, urgent=changed)
        return flow

    @staticmethod
    def _acks_unexpected_syn(
        flow: TrackedFlow, direction: PacketDirection, packet: CapturedPacket, event: TcpSegmentKind
    ) -> bool:
        """Returns whether the packet is a SYN/ACK for an earlier unexpected SYN. If so, the sniffer missed the end of
        the previous connection on these ports ("out of sync" and TCP_CONNTRACK_IGNORE in conntrack)."""
        if event is not TcpSegmentKind.SYN_ACK or flow.unexpected_syn is None or not packet.flags & ACK:
            return False
        sender, expected = flow.unexpected_syn
        return sender is not direction and packet.acknowledgement == expected

    def _reopen_flow(
        self,
        flow: TrackedFlow,
        direction: PacketDirection,
        packet: CapturedPacket,
        state: TcpState,
        new_direction: PacketDirection,
        now_ms: int,
    ) -> TrackedFlow:
        """Replaces a closed flow with a new one on the same ports. `new_direction` is the packet's direction in the new
        flow."""
        self._remove_flow(flow)
        flow = self._create_flow(flow.key if direction is new_direction else reverse_tuple(flow.key), now_ms)
        if state is TcpState.SYN_RECV:
            flow.packets_original = 1  # the SYN, which was first counted as a stray packet of the old connection
            flow.bytes_original = packet.length_bytes
        flow.state = state
        self._count_packet(flow, new_direction, packet, now_ms)
        self._reset_deadline(flow, get_timeout_ms(state, flow.is_bidirectional), now_ms)
        return flow

    def _track_udp(self, flow: TrackedFlow, direction: PacketDirection, packet: CapturedPacket, now_ms: int) -> None:
        was_bidirectional = flow.is_bidirectional
        self._count_packet(flow, direction, packet, now_ms)
        is_bidirectional = flow.is_bidirectional
        changed = is_bidirectional != was_bidirectional
        timeout = UDP_UNREPLIED_TIMEOUT_MS
        if is_bidirectional and now_ms - flow.first_ms > UDP_STREAM_AGE_MS:
            timeout = UDP_REPLIED_TIMEOUT_MS
            if not flow.assured:
                flow.assured = changed = True
        self._reset_deadline(flow, timeout, now_ms)
        self._mark_dirty(flow, now_ms, urgent=changed)

    def _count_packet(self, flow: TrackedFlow, direction: PacketDirection, packet: CapturedPacket, now_ms: int) -> None:
        self.packets += 1
        flow.count_packet(direction, packet.length_bytes)
        flow.updated_ms = now_ms

    def _mark_dirty(self, flow: TrackedFlow, now_ms: int, *, urgent: bool = False) -> None:
        if urgent:
            self._urgent[flow.key] = flow
            self._stale.pop(flow.key, None)
        elif flow.key not in self._stale and flow.key not in self._urgent:
            self._stale[flow.key] = now_ms

    def _reset_deadline(self, flow: TrackedFlow, timeout: int, now_ms: int) -> None:
        """Resets the flow's deadline and moves it to the end of the queue for its timeout."""
        flow.deadline_ms = now_ms + timeout
        if timeout == flow.timeout_ms:
            self._expiry_queues[timeout].move_to_end(flow.key)
            return
        del self._expiry_queues[flow.timeout_ms][flow.key]
        flow.timeout_ms = timeout
        self._expiry_queues.setdefault(timeout, OrderedDict())[flow.key] = flow

    def _evict_flow(self) -> None:
        """Evicts the flow with the earliest deadline, which is the least recently seen among those with its timeout."""
        heads = (next(iter(queue.values())) for queue in self._expiry_queues.values() if queue)
        self._remove_flow(min(heads, key=lambda flow: flow.deadline_ms))
        self.evicted += 1

    def _remove_flow(self, flow: TrackedFlow) -> None:
        del self._flows[flow.key]
        del self._expiry_queues[flow.timeout_ms][flow.key]
        self._urgent.pop(flow.key, None)
        self._stale.pop(flow.key, None)

    def _remember_fragment(self, packet: CapturedPacket, flow: TrackedFlow) -> None:
        """Records which flow a fragmented datagram belongs to. Later fragments carry no ports (RFC 791, section 3.2)
        and are matched by their identification."""
        direction = PacketDirection.ORIGINAL if packet[:5] == flow.key else PacketDirection.REPLY
        self._fragments[(packet.protocol, packet.source, packet.destination, packet.fragment_id)] = (
            flow.key,
            direction,
        )
        if len(self._fragments) > constants.FRAGMENTS_MAX:
            self._fragments.popitem(last=False)

    def _add_fragment(self, packet: CapturedPacket, now_ms: int) -> None:
        fragment_owner = self._fragments.get((packet.protocol, packet.source, packet.destination, packet.fragment_id))
        flow = self._flows.get(fragment_owner[0]) if fragment_owner else None
        if fragment_owner is not None and flow is not None:
            self._count_packet(flow, fragment_owner[1], packet, now_ms)
            self._mark_dirty(flow, now_ms)
