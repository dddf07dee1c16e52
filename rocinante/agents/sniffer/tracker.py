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

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from rocinante.agents.sniffer import bounds
from rocinante.agents.sniffer.flow import Flow, Key, turned
from rocinante.agents.sniffer.packet import NO_FRAGMENT, PROTOCOL_TCP, Packet
from rocinante.agents.sniffer.tcp import ACK, Direction, Event, classify, following, timeout_ms
from rocinante.flows import FlowRecord, FlowTuple, TcpState

UDP_UNREPLIED_MS: Final = 30_000
"""Timeout of a UDP flow that is not yet a stream (UDP_CT_UNREPLIED in net/netfilter/nf_conntrack_proto_udp.c, Linux
6.x)."""
UDP_REPLIED_MS: Final = 120_000
"""Timeout of a UDP stream (UDP_CT_REPLIED in nf_conntrack_proto_udp.c)."""
UDP_STREAM_MS: Final = 2_000
"""Age at which a bidirectional UDP flow becomes a stream and is marked assured, as in nf_conntrack_proto_udp.c."""
SYSTEM_PORTS: Final = 1024
"""Ports below this number are assigned to system services (RFC 6335, section 6)."""

Endpoint = tuple[bytes, int]
_PICKED_UP: Final = {
    Event.SYN_ACK: TcpState.SYN_RECV,
    Event.ACK: TcpState.ESTABLISHED,
    Event.FIN: TcpState.FIN_WAIT,
    Event.RST: TcpState.CLOSE,
}
"""Initial state of a connection that is picked up midstream, by the event of its first captured packet."""


class FlowTracker:
    """Table of the live flows seen by the sniffer, with their expiry and write queues. Not thread-safe."""

    def __init__(self, *, flows_max: int, refresh_ms: int, zone: int = 0, ignore: Iterable[Endpoint] = ()) -> None:
        self._flows: dict[Key, Flow] = {}
        self._queues: dict[int, OrderedDict[Key, Flow]] = {}
        self._urgent: dict[Key, Flow] = {}
        self._stale: OrderedDict[Key, int] = OrderedDict()
        self._fragments: OrderedDict[tuple[int, bytes, bytes, int], tuple[Key, Direction]] = OrderedDict()
        self._flows_max = flows_max
        self._refresh_ms = refresh_ms
        self._zone = zone
        self.ignore = frozenset(ignore)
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
    def crowded(self) -> bool:
        """Whether the flow table is at least half full."""
        return 2 * len(self._flows) >= self._flows_max

    @property
    def waiting(self) -> int:
        """Number of flows whose latest state has not been written to the cluster."""
        return len(self._urgent) + len(self._stale)

    def add(self, packet: Packet, now_ms: int) -> None:
        """Adds a packet to its flow, creating the flow if necessary. `now_ms` is the time on the capture clock."""
        self.now_ms = now_ms = max(now_ms, self.now_ms)
        if not packet.has_ports:
            self._add_fragment(packet, now_ms)
            return
        if self.ignore and packet.protocol == PROTOCOL_TCP and self._is_own(packet):
            return
        key: Key = packet[:5]
        direction = Direction.ORIGINAL
        flow = self._flows.get(key)
        if flow is None:
            flow = self._flows.get(turned(key))
            direction = Direction.REPLY
        if flow is not None and flow.deadline_ms <= now_ms:
            self._forget(flow)
            flow = None
        if flow is None:
            begun = self._begin(packet, key, now_ms)
            if begun is None:
                return
            flow, direction = begun
        if packet.protocol == PROTOCOL_TCP:
            flow = self._step_tcp(flow, direction, packet, now_ms)
        else:
            self._step_udp(flow, direction, packet, now_ms)
        if packet.fragment != NO_FRAGMENT:
            self._remember_fragment(packet, flow)

    def expire(self, now_ms: int) -> None:
        """Removes the flows whose deadline has passed. The cluster expires its records independently."""
        self.now_ms = now_ms = max(now_ms, self.now_ms)
        for queue in self._queues.values():
            while queue and (flow := next(iter(queue.values()))).deadline_ms <= now_ms:
                self._forget(flow)

    def take(self, limit: int, *, everything: bool = False) -> list[Flow]:
        """Dequeues up to `limit` flows to write, urgent ones first. Stale flows are included once they are due, or
        always with `flush_all`."""
        taken: list[Flow] = []
        while self._urgent and len(taken) < limit:
            taken.append(self._urgent.pop(next(iter(self._urgent))))
        while self._stale and len(taken) < limit:
            key, since_ms = next(iter(self._stale.items()))
            if not everything and self.now_ms - since_ms < self._refresh_ms:
                break
            del self._stale[key]
            taken.append(self._flows[key])
        return taken

    def learn(self, flow: Flow, known: FlowRecord | None, updated_ms: int) -> None:
        """Merges the cluster's record into a dequeued flow and updates its timeout (see `TrackedFlow.merge_record`)."""
        flow.learn(known, updated_ms)
        if self._flows.get(flow.key) is not flow:
            return
        if flow.doubtful:
            self._forget(flow)
        if known is None:
            return
        timeout = flow.timeout_ms
        if flow.key[0] == PROTOCOL_TCP:
            timeout = timeout_ms(flow.state, flow.both_ways)
        elif flow.assured:
            timeout = UDP_REPLIED_MS
        if timeout != flow.timeout_ms:
            self._extend(flow, timeout, flow.updated_ms)

    def records(self, flows: Iterable[Flow], *, ahead_ms: int = 0, as_of_ms: int | None = None) -> list[FlowRecord]:
        """Builds the records for the current state of the given flows. `clock_offset_ms` is how far the cluster's clock
        is ahead of the capture clock.

        `as_of_ms` shifts the times as if the last packet of each flow had arrived at that time, which makes the flows
        of an old capture file visible in the cluster."""
        return [
            flow.record(self._zone, ahead_ms if as_of_ms is None else as_of_ms - flow.updated_ms)
            for flow in flows
            if not flow.doubtful
        ]

    def keys(self, flows: Iterable[Flow]) -> list[bytes]:
        """Returns the keys under which the cluster stores the given flows."""
        return [FlowTuple(self._zone, *flow.key).key() for flow in flows]

    def give_back(self, flows: Iterable[Flow]) -> None:
        """Requeues flows that could not be written. Those that are still live become urgent."""
        for flow in flows:
            if self._flows.get(flow.key) is flow:
                self._urgent[flow.key] = flow
                self._stale.pop(flow.key, None)

    def _is_own(self, packet: Packet) -> bool:
        return (packet.source, packet.source_port) in self.ignore or (
            packet.destination,
            packet.destination_port,
        ) in self.ignore

    def _begin(self, packet: Packet, key: Key, now_ms: int) -> tuple[Flow, Direction] | None:
        """Creates a flow for a packet that belongs to none, and returns it with the packet's direction. Returns None if
        the packet cannot start a flow."""
        swap, guessed, doubtful = False, True, False
        if packet.protocol == PROTOCOL_TCP:
            event = classify(packet.flags)
            if event is Event.NONE:
                return None
            guessed = event not in (Event.SYN, Event.SYN_ACK)
            doubtful = event in (Event.FIN, Event.RST)
            swap = event is Event.SYN_ACK or (guessed and packet.source_port < packet.destination_port)
        else:
            swap = packet.source_port < SYSTEM_PORTS <= packet.destination_port
        if len(self._flows) >= self._flows_max:
            self._evict()
        flow = self._create(turned(key) if swap else key, now_ms, guessed=guessed)
        flow.doubtful = doubtful
        return flow, Direction.REPLY if swap else Direction.ORIGINAL

    def _create(self, key: Key, now_ms: int, *, guessed: bool = False) -> Flow:
        """Creates an empty flow. The caller must count its first packet next."""
        flow = Flow(key, now_ms, guessed=guessed)
        self._flows[key] = self._urgent[key] = flow
        self._queues.setdefault(flow.timeout_ms, OrderedDict())[key] = flow
        return flow

    def _step_tcp(self, flow: Flow, direction: Direction, packet: Packet, now_ms: int) -> Flow:
        event = classify(packet.flags)
        state: TcpState | None
        if flow.state is TcpState.NONE and event is not Event.SYN:
            # conntrack's table has no row for a connection that is picked up midstream.
            state = _PICKED_UP[event]
        else:
            state = following(flow.state, direction, event)
            closed = flow.state is TcpState.TIME_WAIT or flow.state is TcpState.CLOSE
            if closed and state is TcpState.SYN_SENT:
                return self._reopen(flow, direction, packet, TcpState.SYN_SENT, Direction.ORIGINAL, now_ms)
            if state is None and self._answers_ignored_syn(flow, direction, packet, event):
                return self._reopen(flow, direction, packet, TcpState.SYN_RECV, Direction.REPLY, now_ms)
        before, was_both_ways = flow.state, flow.both_ways
        self._count(flow, direction, packet, now_ms)
        if state is None:
            if event is Event.SYN:
                flow.reopening = (direction, (packet.sequence + 1) & 0xFFFF_FFFF)
            self._touch(flow, now_ms)
            return flow
        flow.state = state
        changed = state is not before or flow.both_ways != was_both_ways
        if (
            state is TcpState.ESTABLISHED
            and not flow.assured
            and flow.both_ways
            and before in (TcpState.SYN_RECV, TcpState.ESTABLISHED)
        ):
            flow.assured = changed = True
        self._extend(flow, timeout_ms(state, flow.both_ways), now_ms)
        self._touch(flow, now_ms, urgent=changed)
        return flow

    @staticmethod
    def _answers_ignored_syn(flow: Flow, direction: Direction, packet: Packet, event: Event) -> bool:
        """Returns whether the packet is a SYN/ACK for an earlier unexpected SYN. If so, the sniffer missed the end of
        the previous connection on these ports ("out of sync" and TCP_CONNTRACK_IGNORE in conntrack)."""
        if event is not Event.SYN_ACK or flow.reopening is None or not packet.flags & ACK:
            return False
        sender, expected = flow.reopening
        return sender is not direction and packet.acknowledgement == expected

    def _reopen(
        self, flow: Flow, direction: Direction, packet: Packet, state: TcpState, role: Direction, now_ms: int
    ) -> Flow:
        """Replaces a closed flow with a new one on the same ports. `new_direction` is the packet's direction in the new
        flow."""
        self._forget(flow)
        flow = self._create(flow.key if direction is role else turned(flow.key), now_ms)
        if state is TcpState.SYN_RECV:
            flow.packets_original = 1  # the SYN, which was first counted as a stray packet of the old connection
            flow.bytes_original = packet.length_bytes
        flow.state = state
        self._count(flow, role, packet, now_ms)
        self._extend(flow, timeout_ms(state, flow.both_ways), now_ms)
        return flow

    def _step_udp(self, flow: Flow, direction: Direction, packet: Packet, now_ms: int) -> None:
        was_both_ways = flow.both_ways
        self._count(flow, direction, packet, now_ms)
        both_ways = flow.both_ways
        changed = both_ways != was_both_ways
        timeout = UDP_UNREPLIED_MS
        if both_ways and now_ms - flow.first_ms > UDP_STREAM_MS:
            timeout = UDP_REPLIED_MS
            if not flow.assured:
                flow.assured = changed = True
        self._extend(flow, timeout, now_ms)
        self._touch(flow, now_ms, urgent=changed)

    def _count(self, flow: Flow, direction: Direction, packet: Packet, now_ms: int) -> None:
        self.packets += 1
        flow.count(direction, packet.length_bytes)
        flow.updated_ms = now_ms

    def _touch(self, flow: Flow, now_ms: int, *, urgent: bool = False) -> None:
        if urgent:
            self._urgent[flow.key] = flow
            self._stale.pop(flow.key, None)
        elif flow.key not in self._stale and flow.key not in self._urgent:
            self._stale[flow.key] = now_ms

    def _extend(self, flow: Flow, timeout: int, now_ms: int) -> None:
        """Resets the flow's deadline and moves it to the end of the queue for its timeout."""
        flow.deadline_ms = now_ms + timeout
        if timeout == flow.timeout_ms:
            self._queues[timeout].move_to_end(flow.key)
            return
        del self._queues[flow.timeout_ms][flow.key]
        flow.timeout_ms = timeout
        self._queues.setdefault(timeout, OrderedDict())[flow.key] = flow

    def _evict(self) -> None:
        """Evicts the flow with the earliest deadline, which is the least recently seen among those with its timeout."""
        heads = (next(iter(queue.values())) for queue in self._queues.values() if queue)
        self._forget(min(heads, key=lambda flow: flow.deadline_ms))
        self.evicted += 1

    def _forget(self, flow: Flow) -> None:
        del self._flows[flow.key]
        del self._queues[flow.timeout_ms][flow.key]
        self._urgent.pop(flow.key, None)
        self._stale.pop(flow.key, None)

    def _remember_fragment(self, packet: Packet, flow: Flow) -> None:
        """Records which flow a fragmented datagram belongs to. Later fragments carry no ports (RFC 791, section 3.2)
        and are matched by their identification."""
        direction = Direction.ORIGINAL if packet[:5] == flow.key else Direction.REPLY
        self._fragments[(packet.protocol, packet.source, packet.destination, packet.fragment)] = (flow.key, direction)
        if len(self._fragments) > bounds.FRAGMENTS_MAX:
            self._fragments.popitem(last=False)

    def _add_fragment(self, packet: Packet, now_ms: int) -> None:
        found = self._fragments.get((packet.protocol, packet.source, packet.destination, packet.fragment))
        flow = self._flows.get(found[0]) if found else None
        if found is not None and flow is not None:
            self._count(flow, found[1], packet, now_ms)
            self._touch(flow, now_ms)
