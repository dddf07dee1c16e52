"""A model of a gateway's conntrack table, which decides whether packets are forwarded, translated or dropped. Performs
no I/O.

The firewall is the one in docs/conntrack.md: connections start on the inside (`lan`), their source is translated to
`snat_address`, and packets that belong to no connection are dropped. `test_model.py` compares the model with a real
kernel."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntFlag
from itertools import chain
from typing import Final

from tests.sim.conntrack.kernel import tcp_state

from .packet import ACK, RST, TCP, ConntrackTuple, Packet
from .tcp_state import TcpTrackingState, Verdict

EXPECTED, SEEN_REPLY, ASSURED, CONFIRMED, SRC_NAT, DST_NAT, SEQ_ADJUST = 0x1, 0x2, 0x4, 0x8, 0x10, 0x20, 0x40
OFFLOAD = 0x4000
SRC_NAT_DONE, DST_NAT_DONE = 0x80, 0x100
_NAT_DONE_MASK: Final = SRC_NAT_DONE | DST_NAT_DONE
UDP_STREAM_AFTER_S: Final = 2.0
_DAY_S: Final = 86_400.0
FLOWTABLE_TIMEOUT_S: Final = 30.0
"""Idle time after which a flowtable returns a connection to conntrack."""
MARK: Final = 7
LOCAL_SERVICE_PORT: Final = 7
"""The port on which the gateways themselves accept connections."""
_NAT_PORTS: Final = range(1024, 65_536)
_U32_MASK: Final = 0xFFFF_FFFF


class ConntrackEvent(IntFlag):
    """The changes that a conntrack event can report (IPCT_*)."""

    NEW = 1
    DESTROY = 2
    PROTOINFO = 4
    """The TCP state has changed."""
    STATUS = 8
    MARK = 16
    SEQADJ = 32


@dataclass(slots=True)
class SeqAdjustment:
    """The sequence number adjustment of one direction: offset `before` applies up to `position`, and `after` beyond
    it."""

    position: int = 0
    old_state: int = 0
    after: int = 0

    def get_offset(self, sequence: int) -> int:
        return self.after if 0 < (sequence - self.position & _U32_MASK) < 0x8000_0000 else self.old_state


@dataclass(slots=True, eq=False)
class KernelEntry:
    entry_id: int
    original: ConntrackTuple
    reply: ConntrackTuple
    status: int = 0
    deadline_s: float = 0.0
    mark: int = 0
    zone: int = 0
    tcp: TcpTrackingState | None = None
    counters: list[int] | None = None
    """Packets and bytes of the original direction, then of the reply direction. None if accounting is disabled."""
    seq_adjustments: tuple[SeqAdjustment, SeqAdjustment] = field(
        default_factory=lambda: (SeqAdjustment(), SeqAdjustment())
    )
    has_seqadj_extension: bool = False
    """Whether user space may set sequence adjustments, which requires an entry created through netlink or with a
    helper."""
    stream_after_s: float = 0.0
    policy_timeout_s: int = 0
    has_events: bool = True
    """Whether the kernel sends events for this entry."""
    created_s: float = 0.0
    offloaded_until_s: float = 0.0
    """Time until which a flowtable forwards the connection's packets, unless another packet extends it."""


EventCallback = Callable[[ConntrackEvent, KernelEntry, int], None]
"""Receives the events of an entry and the port ID of the netlink socket that caused them, or 0 if none did."""


@dataclass(slots=True)
class KernelSettings:
    """Configuration of a simulated kernel: the net.netfilter.nf_conntrack_* sysctls, build options and firewall
    rules."""

    loose: bool = False
    liberal: bool = False
    acct: bool = True
    events: int = 2
    """`nf_conntrack_events`. With 2, only entries created while a listener exists anywhere on the host have events."""
    zones: bool = True
    """Whether the kernel was built with conntrack zones."""
    udp_timeout_s: int = 30
    udp_stream_timeout_s: int = 120
    policy_timeout_s: int = 0
    """Timeout that a `ct timeout` rule sets for UDP connections that start on this gateway, or 0 if there is no
    rule."""
    marks: bool = False
    """Whether the firewall marks each connection at its first packet with a payload."""
    flowtable: bool = False
    """Whether established connections are offloaded to a flowtable."""
    old_kernel: bool = False
    """Whether to behave like Linux before 5.11, whose destroy events have neither timeout nor state."""
    max: int = 262_144
    """`nf_conntrack_max`. Like `events` = 2, it applies to the entire host, so it is not compared with a real
    kernel."""
    slow_dumps: bool = False
    """Whether a dump returns only one entry per loop iteration of its reader, as if the table were large."""


class KernelModel:
    """A conntrack table with the firewall and NAT rules of a gateway.

    `now` returns the time in seconds. `on_event` is called for each event. `has_listeners` returns whether any socket
    subscribes to events."""

    def __init__(
        self,
        now: Callable[[], float],
        snat_address: bytes,
        settings: KernelSettings | None = None,
        on_event: EventCallback = lambda _events, _entry, _port: None,
        has_listeners: Callable[[], bool] = lambda: True,
    ) -> None:
        self.now, self.snat_address, self.settings = now, snat_address, settings or KernelSettings()
        self._on_event, self._has_listeners = on_event, has_listeners
        self.by_tuple: dict[tuple[int, ConntrackTuple], tuple[KernelEntry, int]] = {}
        """(zone, tuple) → (entry, direction). Direction 0 is the original direction."""
        self.entries: dict[int, KernelEntry] = {}
        self.local_addresses: frozenset[bytes] = frozenset()
        """The host's static addresses."""
        self.snat_overrides: dict[bytes, bytes] = {}
        """Inside host → its source NAT address, if that is not `snat_address`."""
        self.expectations: set[ConntrackTuple] = set()
        """Expectations of conntrack helpers, such as FTP data connections."""
        self.evicted: set[ConntrackTuple] = set()
        """Connections that have no entry because the table was full."""
        self._last_entry_id = 0

    # --- packets

    def forward(self, packet: Packet) -> Packet | None:
        """Returns the packet as it leaves the gateway, or None if it is dropped."""
        while True:
            lookup = self.find(packet.ct_tuple)
            if lookup is None:
                return self._handle_new_connection(packet)
            entry, direction = lookup
            verdict = self._track_packet(entry, packet, direction)
            if verdict is Verdict.REPEAT:
                self.remove(entry)
                continue
            if verdict in (Verdict.INVALID, Verdict.OUT_OF_SYNC):
                return None
            return _translate_packet(entry, packet, direction)

    def find(self, ct_tuple: ConntrackTuple, zone: int = 0) -> tuple[KernelEntry, int] | None:
        """Returns the entry of a tuple and the tuple's direction, or None. Removes the entry if it has expired."""
        lookup = self.by_tuple.get((zone, ct_tuple))
        if lookup is not None and lookup[0].deadline_s <= self.now():
            self.remove(lookup[0])
            return None
        return lookup

    def _handle_new_connection(self, packet: Packet) -> Packet | None:
        """Creates an entry for the first packet of a connection. Returns the translated packet, or None if it is
        dropped."""
        tcp = None
        if packet.protocol == TCP:
            tcp = tcp_state.new_connection(packet, loose=self.settings.loose)
            if tcp is None:
                return None  # ct state invalid
        if (reply := self._choose_reply_tuple(packet)) is None:
            return None
        status = _NAT_DONE_MASK | CONFIRMED
        status |= SRC_NAT if reply[2::2] != (packet.source, packet.source_port) else 0
        status |= DST_NAT if reply[1::2] != (packet.destination, packet.destination_port) else 0
        entry = self._new_entry(packet.ct_tuple, reply, status)
        entry.tcp, entry.stream_after_s = tcp, self.now() + UDP_STREAM_AFTER_S
        entry.policy_timeout_s = self.settings.policy_timeout_s
        if packet.ct_tuple in self.expectations:
            entry.status |= EXPECTED
        if not self.ensure_capacity():
            self.evicted.add(packet.ct_tuple)
            return None
        if tcp is None:
            timeout_s = entry.policy_timeout_s or self.settings.udp_timeout_s
        else:
            if (
                tcp_state.track_packet(tcp, packet, 0, liberal=False, assured=False, seen_reply=False)
                is not Verdict.ACCEPT
            ):
                return None
            timeout_s = tcp_state.get_timeout_s(tcp, packet)
            if tcp.state == tcp_state.ESTABLISHED:
                timeout_s = min(timeout_s, tcp_state.TIMEOUTS_S[tcp_state.UNACKED])
        self._refresh(entry, packet, 0, timeout_s)
        self.insert(entry)
        self.emit_event(ConntrackEvent.NEW | ConntrackEvent.PROTOINFO, entry)
        return _translate_packet(entry, packet, 0)

    def _choose_reply_tuple(self, packet: Packet) -> ConntrackTuple | None:
        """Applies the firewall and NAT rules to the first packet of a connection. Returns None if they drop it."""
        is_inbound = packet.destination in self.local_addresses and packet.destination_port == LOCAL_SERVICE_PORT
        is_local = is_inbound or packet.source in self.local_addresses
        if packet.destination in (self.snat_address, *self.snat_overrides.values()) and not is_local:
            return None  # ct state new, from outside
        address = packet.source if is_local else self.snat_overrides.get(packet.source, self.snat_address)
        reply_prefix = (packet.protocol, packet.destination, address, packet.destination_port)
        ports = chain((packet.source_port,), _NAT_PORTS)
        return *reply_prefix, next(port for port in ports if (0, (*reply_prefix, port)) not in self.by_tuple)

    def _track_packet(self, entry: KernelEntry, packet: Packet, direction: int) -> Verdict:
        """Updates an existing entry for a packet and returns the verdict."""
        events = ConntrackEvent(0)
        if entry.tcp is None:
            timeout_s = entry.policy_timeout_s or self.settings.udp_timeout_s
            if entry.status & SEEN_REPLY and self.now() > entry.stream_after_s:
                timeout_s = entry.policy_timeout_s or self.settings.udp_stream_timeout_s
                if not entry.status & ASSURED:
                    entry.status |= ASSURED
                    events = ConntrackEvent.STATUS
        else:
            tcp, old_state = entry.tcp, entry.tcp.state
            assured, seen_reply = bool(entry.status & ASSURED), bool(entry.status & SEEN_REPLY)
            tracked = self._undo_ack_adjustment(entry, packet, direction)
            verdict = tcp_state.track_packet(
                tcp, tracked, direction, liberal=self.settings.liberal, assured=assured, seen_reply=seen_reply
            )
            if verdict is Verdict.OUT_OF_SYNC:
                shorter_s = self.now() + tcp_state.TIMEOUTS_S[tcp_state.UNACKED]
                entry.deadline_s = min(entry.deadline_s, shorter_s)
            if verdict is Verdict.IGNORED:
                events |= self._mark_seen_reply(entry, direction)
                self.emit_event(events, entry)
            if verdict is not Verdict.ACCEPT:
                return verdict
            timeout_s = tcp_state.get_timeout_s(tcp, packet)
            if tcp.state != old_state:
                events = ConntrackEvent.PROTOINFO
            if not seen_reply:
                if packet.flags & RST:
                    self._account_packet(entry, packet, direction)
                    self.remove(entry)
                    return Verdict.ACCEPT
                if tcp.state == tcp_state.ESTABLISHED:
                    timeout_s = min(timeout_s, tcp_state.TIMEOUTS_S[tcp_state.UNACKED])
            elif (
                not assured
                and old_state in (tcp_state.SYN_RECV, tcp_state.ESTABLISHED)
                and tcp.state == tcp_state.ESTABLISHED
            ):
                entry.status |= ASSURED
                events |= ConntrackEvent.STATUS
        self._refresh(entry, packet, direction, timeout_s)
        if self.settings.marks and packet.length and not entry.mark:
            entry.mark = MARK
            events |= ConntrackEvent.MARK
        if self.settings.flowtable and entry.status & ASSURED:
            is_open = entry.tcp is None or entry.tcp.state == tcp_state.ESTABLISHED
            entry.offloaded_until_s = self.now() + FLOWTABLE_TIMEOUT_S if is_open else 0.0
            # So that the fast path need not refresh the timeout.
            if is_open and entry.deadline_s < self.now() + _DAY_S / 2:
                entry.deadline_s = self.now() + _DAY_S
        self.emit_event(events | self._mark_seen_reply(entry, direction), entry)
        return Verdict.ACCEPT

    @staticmethod
    def _mark_seen_reply(entry: KernelEntry, direction: int) -> ConntrackEvent:
        if not direction or entry.status & SEEN_REPLY:
            return ConntrackEvent(0)
        entry.status |= SEEN_REPLY
        return ConntrackEvent.STATUS

    @staticmethod
    def _undo_ack_adjustment(entry: KernelEntry, packet: Packet, direction: int) -> Packet:
        """Returns the packet with the sequence adjustment removed from its acknowledgment number, as its receiver sees
        it."""
        if not entry.status & SEQ_ADJUST:
            return packet
        offset = entry.seq_adjustments[1 - direction].get_offset(packet.acknowledged - 1 & _U32_MASK)
        return packet._replace(acknowledged=packet.acknowledged - offset & _U32_MASK)

    def _refresh(self, entry: KernelEntry, packet: Packet, direction: int, timeout_s: int) -> None:
        entry.deadline_s = self.now() + timeout_s
        self._account_packet(entry, packet, direction)

    @staticmethod
    def _account_packet(entry: KernelEntry, packet: Packet, direction: int) -> None:
        if entry.counters is not None:
            header_bytes = 28 if packet.protocol != TCP else 40 if packet.scale < 0 else 48
            entry.counters[2 * direction] += 1
            entry.counters[2 * direction + 1] += header_bytes + packet.length

    # --- table

    def _new_entry(self, original: ConntrackTuple, reply: ConntrackTuple, status: int) -> KernelEntry:
        self._last_entry_id += 1
        counters = [0, 0, 0, 0] if self.settings.acct else None
        entry = KernelEntry(self._last_entry_id, original, reply, status, counters=counters, created_s=self.now())
        entry.has_events = self.settings.events == 1 or (self.settings.events == 2 and self._has_listeners())
        return entry

    def allocate_entry(self, original: ConntrackTuple, reply: ConntrackTuple, status: int) -> KernelEntry | None:
        """Allocates an entry for a netlink request without inserting it. Returns None if the table is full."""
        entry = self._new_entry(original, reply, status | CONFIRMED)
        entry.has_seqadj_extension = True
        return entry if self.ensure_capacity() else None

    def ensure_capacity(self) -> bool:
        """Returns whether an entry can be added. If the table is full, first evicts an entry that is not assured (early
        drop)."""
        if len(self.entries) < self.settings.max:
            return True
        victim = next((entry for entry in self.entries.values() if not entry.status & ASSURED), None)
        if victim is None:
            return False
        self.evicted.add(victim.original)
        self.remove(victim)
        return True

    def insert(self, entry: KernelEntry) -> None:
        self.entries[entry.entry_id] = entry
        self.evicted.discard(entry.original)
        self.by_tuple[entry.zone, entry.original] = entry, 0
        self.by_tuple[entry.zone, entry.reply] = entry, 1

    def remove(self, entry: KernelEntry, port: int = 0) -> None:
        """Removes an entry. `port` is the port ID of the netlink socket that requested the removal, or 0 if none
        did."""
        if self.entries.pop(entry.entry_id, None) is None:
            return
        del self.by_tuple[entry.zone, entry.original]
        del self.by_tuple[entry.zone, entry.reply]
        self.emit_event(ConntrackEvent.DESTROY, entry, port)

    def collect_garbage(self) -> None:
        """Removes expired entries, as the kernel's periodic garbage collection does."""
        now = self.now()
        for entry in [each for each in self.entries.values() if each.deadline_s <= now]:
            self.remove(entry)

    def emit_event(self, events: ConntrackEvent, entry: KernelEntry, port: int = 0) -> None:
        if events and entry.has_events:
            self._on_event(events, entry, port)

    def adjust_sequence(self, entry: KernelEntry, direction: int, delta: SeqAdjustment) -> None:
        """Updates the sequence adjustment of a direction after a helper has lengthened its payload.

        The event stands for the lookups of `helper_monitor.py`. A real kernel sends none."""
        adjustment = entry.seq_adjustments[direction]
        adjustment.position, adjustment.old_state, adjustment.after = (
            delta.position,
            adjustment.after,
            adjustment.after + delta.after & _U32_MASK,
        )
        entry.has_seqadj_extension = True
        entry.status |= SEQ_ADJUST
        # Refreshed by the modified packet.
        entry.deadline_s = max(entry.deadline_s, self.now() + tcp_state.TIMEOUTS_S[tcp_state.UNACKED])
        self.emit_event(ConntrackEvent.SEQADJ, entry)


def _translate_packet(entry: KernelEntry, packet: Packet, direction: int) -> Packet:
    """Returns the packet after NAT and sequence number adjustment."""
    _, reply_source, reply_destination, reply_source_port, reply_destination_port = (entry.reply, entry.original)[
        direction
    ]
    sequence, acknowledged = packet.sequence, packet.acknowledged
    if entry.status & SEQ_ADJUST:
        own, other = entry.seq_adjustments[direction], entry.seq_adjustments[1 - direction]
        sequence = sequence + own.get_offset(sequence) & _U32_MASK
        if packet.flags & ACK:
            acknowledged = acknowledged - other.get_offset(acknowledged - other.old_state & _U32_MASK) & _U32_MASK
    return packet._replace(
        source=reply_destination,
        destination=reply_source,
        source_port=reply_destination_port,
        destination_port=reply_source_port,
        sequence=sequence,
        acknowledged=acknowledged,
    )
