"""A model of a gateway's conntrack table, which decides whether packets are forwarded, translated or dropped. Performs
no I/O.

The firewall is the one in docs/conntrack.md: connections start on the inside (`lan`), their source is translated to
`snat_address`, and packets that belong to no connection are dropped. `test_model.py` compares the model with a real
kernel."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntFlag
from itertools import chain
from typing import Final

from tests.sim.conntrack.kernel import tcp_state

from .packet import ACK, RST, TCP, Packet, Tuple
from .tcp_state import Tracked, Verdict

EXPECTED, SEEN_REPLY, ASSURED, CONFIRMED, SRC_NAT, DST_NAT, SEQ_ADJUST = 0x1, 0x2, 0x4, 0x8, 0x10, 0x20, 0x40
OFFLOAD = 0x4000
SRC_NAT_DONE, DST_NAT_DONE = 0x80, 0x100
_NATTED: Final = SRC_NAT_DONE | DST_NAT_DONE
UDP_STREAM_AFTER_S: Final = 2.0
_DAY_S: Final = 86_400.0
OFFLOADED_S: Final = 30.0
"""Idle time after which a flowtable returns a connection to conntrack."""
MARK: Final = 7
SERVICE: Final = 7
"""The port on which the gateways themselves accept connections."""
_PORTS: Final = range(1024, 65_536)
_WORD: Final = 0xFFFF_FFFF


class Change(IntFlag):
    """The changes that a conntrack event can report (IPCT_*)."""

    NEW = 1
    ENDED = 2
    STATE = 4
    """The TCP state has changed."""
    STATUS = 8
    MARK = 16
    SHIFT = 32


@dataclass(slots=True)
class Shift:
    """The sequence number adjustment of one direction: offset `before` applies up to `position`, and `after` beyond
    it."""

    position: int = 0
    before: int = 0
    after: int = 0

    def at(self, sequence: int) -> int:
        return self.after if 0 < (sequence - self.position & _WORD) < 0x8000_0000 else self.before


@dataclass(slots=True, eq=False)
class Entry:
    number: int
    original: Tuple
    reply: Tuple
    status: int = 0
    deadline_s: float = 0.0
    mark: int = 0
    zone: int = 0
    tcp: Tracked | None = None
    counted: list[int] | None = None
    """Packets and bytes of the original direction, then of the reply direction. None if accounting is disabled."""
    shifts: tuple[Shift, Shift] = field(default_factory=lambda: (Shift(), Shift()))
    can_shift: bool = False
    """Whether user space may set sequence adjustments, which requires an entry created through netlink or with a
    helper."""
    stream_after_s: float = 0.0
    policy_s: int = 0
    tells: bool = True
    """Whether the kernel sends events for this entry."""
    made_s: float = 0.0
    offloaded_until_s: float = 0.0
    """Time until which a flowtable forwards the connection's packets, unless another packet extends it."""


Told = Callable[[Change, Entry, int], None]
"""Receives the events of an entry and the port ID of the netlink socket that caused them, or 0 if none did."""


@dataclass(slots=True)
class Settings:
    """Configuration of a simulated kernel: the net.netfilter.nf_conntrack_* sysctls, build options and firewall
    rules."""

    loose: bool = False
    liberal: bool = False
    acct: bool = True
    events: int = 2
    """`nf_conntrack_events`. With 2, only entries created while a listener exists anywhere on the host have events."""
    zones: bool = True
    """Whether the kernel was built with conntrack zones."""
    udp_s: int = 30
    udp_stream_s: int = 120
    policy_s: int = 0
    """Timeout that a `ct timeout` rule sets for UDP connections that start on this gateway, or 0 if there is no
    rule."""
    marks: bool = False
    """Whether the firewall marks each connection at its first packet with a payload."""
    flowtable: bool = False
    """Whether established connections are offloaded to a flowtable."""
    old: bool = False
    """Whether to behave like Linux before 5.11, whose destroy events have neither timeout nor state."""
    max: int = 262_144
    """`nf_conntrack_max`. Like `events` = 2, it applies to the entire host, so it is not compared with a real
    kernel."""
    slow: bool = False
    """Whether a dump returns only one entry per loop iteration of its reader, as if the table were large."""


class Kernel:
    """A conntrack table with the firewall and NAT rules of a gateway.

    `now` returns the time in seconds. `on_event` is called for each event. `has_listeners` returns whether any socket
    subscribes to events."""

    def __init__(
        self,
        now: Callable[[], float],
        outside: bytes,
        settings: Settings | None = None,
        told: Told = lambda _change, _entry, _port: None,
        listened: Callable[[], bool] = lambda: True,
    ) -> None:
        self.now, self.outside, self.settings = now, outside, settings or Settings()
        self._told, self._listened = told, listened
        self.ways: dict[tuple[int, Tuple], tuple[Entry, int]] = {}
        """(zone, tuple) → (entry, direction). Direction 0 is the original direction."""
        self.entries: dict[int, Entry] = {}
        self.local: frozenset[bytes] = frozenset()
        """The host's static addresses."""
        self.sources: dict[bytes, bytes] = {}
        """Inside host → its source NAT address, if that is not `snat_address`."""
        self.expected: set[Tuple] = set()
        """Expectations of conntrack helpers, such as FTP data connections."""
        self.given_up: set[Tuple] = set()
        """Connections that have no entry because the table was full."""
        self._number = 0

    # --- packets

    def forward(self, packet: Packet) -> Packet | None:
        """Returns the packet as it leaves the gateway, or None if it is dropped."""
        while True:
            found = self.find(packet.way)
            if found is None:
                return self._first(packet)
            entry, direction = found
            verdict = self._follow(entry, packet, direction)
            if verdict is Verdict.ANEW:
                self.remove(entry)
                continue
            if verdict in (Verdict.INVALID, Verdict.OUT_OF_STEP):
                return None
            return _translated(entry, packet, direction)

    def find(self, way: Tuple, zone: int = 0) -> tuple[Entry, int] | None:
        """Returns the entry of a tuple and the tuple's direction, or None. Removes the entry if it has expired."""
        found = self.ways.get((zone, way))
        if found is not None and found[0].deadline_s <= self.now():
            self.remove(found[0])
            return None
        return found

    def _first(self, packet: Packet) -> Packet | None:
        """Creates an entry for the first packet of a connection. Returns the translated packet, or None if it is
        dropped."""
        tcp = None
        if packet.protocol == TCP:
            tcp = tcp_state.begun(packet, loose=self.settings.loose)
            if tcp is None:
                return None  # ct state invalid
        is_called = packet.destination in self.local and packet.destination_port == SERVICE
        is_local = is_called or packet.source in self.local
        if packet.destination in (self.outside, *self.sources.values()) and not is_local:
            return None  # ct state new, from outside
        address = packet.source if is_local else self.sources.get(packet.source, self.outside)
        there = (packet.protocol, packet.destination, address, packet.destination_port)
        ports = chain((packet.source_port,), _PORTS)
        port = next(port for port in ports if (0, (*there, port)) not in self.ways)
        status = _NATTED | CONFIRMED | (SRC_NAT if (address, port) != (packet.source, packet.source_port) else 0)
        entry = self._made(packet.way, (*there, port), status)
        entry.tcp, entry.stream_after_s = tcp, self.now() + UDP_STREAM_AFTER_S
        entry.policy_s = self.settings.policy_s
        if packet.way in self.expected:
            entry.status |= EXPECTED
        if not self.has_room():
            self.given_up.add(packet.way)
            return None
        if tcp is None:
            timeout_s = entry.policy_s or self.settings.udp_s
        else:
            if tcp_state.take(tcp, packet, 0, liberal=False, assured=False, answered=False) is not Verdict.PASSES:
                return None
            timeout_s = tcp_state.timeout_s(tcp, packet)
            if tcp.state == tcp_state.ESTABLISHED:
                timeout_s = min(timeout_s, tcp_state.TIMEOUTS_S[tcp_state.UNACKED])
        self._seen(entry, packet, 0, timeout_s)
        self.insert(entry)
        self.tell(Change.NEW | Change.STATE, entry)
        return _translated(entry, packet, 0)

    def _follow(self, entry: Entry, packet: Packet, direction: int) -> Verdict:
        """Updates an existing entry for a packet and returns the verdict."""
        change = Change(0)
        if entry.tcp is None:
            timeout_s = entry.policy_s or self.settings.udp_s
            if entry.status & SEEN_REPLY and self.now() > entry.stream_after_s:
                timeout_s = entry.policy_s or self.settings.udp_stream_s
                if not entry.status & ASSURED:
                    entry.status |= ASSURED
                    change = Change.STATUS
        else:
            tcp, before = entry.tcp, entry.tcp.state
            assured, answered = bool(entry.status & ASSURED), bool(entry.status & SEEN_REPLY)
            tracked = self._as_tracked(entry, packet, direction)
            verdict = tcp_state.take(
                tcp, tracked, direction, liberal=self.settings.liberal, assured=assured, answered=answered
            )
            if verdict is Verdict.OUT_OF_STEP:
                shorter_s = self.now() + tcp_state.TIMEOUTS_S[tcp_state.UNACKED]
                entry.deadline_s = min(entry.deadline_s, shorter_s)
            if verdict is Verdict.IGNORED:
                change |= self._answered(entry, direction)
                self.tell(change, entry)
            if verdict is not Verdict.PASSES:
                return verdict
            timeout_s = tcp_state.timeout_s(tcp, packet)
            if tcp.state != before:
                change = Change.STATE
            if not answered:
                if packet.flags & RST:
                    self._count(entry, packet, direction)
                    self.remove(entry)
                    return Verdict.PASSES
                if tcp.state == tcp_state.ESTABLISHED:
                    timeout_s = min(timeout_s, tcp_state.TIMEOUTS_S[tcp_state.UNACKED])
            elif (
                not assured
                and before in (tcp_state.SYN_RECV, tcp_state.ESTABLISHED)
                and tcp.state == tcp_state.ESTABLISHED
            ):
                entry.status |= ASSURED
                change |= Change.STATUS
        self._seen(entry, packet, direction, timeout_s)
        if self.settings.marks and packet.length and not entry.mark:
            entry.mark = MARK
            change |= Change.MARK
        if self.settings.flowtable and entry.status & ASSURED:
            is_open = entry.tcp is None or entry.tcp.state == tcp_state.ESTABLISHED
            entry.offloaded_until_s = self.now() + OFFLOADED_S if is_open else 0.0
            if is_open and entry.deadline_s < self.now() + _DAY_S / 2:  # so that the fast path need not refresh the timeout
                entry.deadline_s = self.now() + _DAY_S
        self.tell(change | self._answered(entry, direction), entry)
        return Verdict.PASSES

    @staticmethod
    def _answered(entry: Entry, direction: int) -> Change:
        if not direction or entry.status & SEEN_REPLY:
            return Change(0)
        entry.status |= SEEN_REPLY
        return Change.STATUS

    @staticmethod
    def _as_tracked(entry: Entry, packet: Packet, direction: int) -> Packet:
        """Returns the packet with the sequence adjustment removed from its acknowledgment number, as its receiver sees
        it."""
        if not entry.status & SEQ_ADJUST:
            return packet
        shift = entry.shifts[1 - direction].at(packet.acknowledged - 1 & _WORD)
        return packet._replace(acknowledged=packet.acknowledged - shift & _WORD)

    def _seen(self, entry: Entry, packet: Packet, direction: int, timeout_s: int) -> None:
        entry.deadline_s = self.now() + timeout_s
        self._count(entry, packet, direction)

    @staticmethod
    def _count(entry: Entry, packet: Packet, direction: int) -> None:
        if entry.counted is not None:
            head = 28 if packet.protocol != TCP else 40 if packet.scale < 0 else 48
            entry.counted[2 * direction] += 1
            entry.counted[2 * direction + 1] += head + packet.length

    # --- table

    def _made(self, original: Tuple, reply: Tuple, status: int) -> Entry:
        self._number += 1
        counted = [0, 0, 0, 0] if self.settings.acct else None
        entry = Entry(self._number, original, reply, status, counted=counted, made_s=self.now())
        entry.tells = self.settings.events == 1 or (self.settings.events == 2 and self._listened())
        return entry

    def make(self, original: Tuple, reply: Tuple, status: int) -> Entry | None:
        """Allocates an entry for a netlink request without inserting it. Returns None if the table is full."""
        entry = self._made(original, reply, status | CONFIRMED)
        entry.can_shift = True
        return entry if self.has_room() else None

    def has_room(self) -> bool:
        """Returns whether an entry can be added. If the table is full, first evicts an entry that is not assured (early
        drop)."""
        if len(self.entries) < self.settings.max:
            return True
        victim = next((entry for entry in self.entries.values() if not entry.status & ASSURED), None)
        if victim is None:
            return False
        self.given_up.add(victim.original)
        self.remove(victim)
        return True

    def insert(self, entry: Entry) -> None:
        self.entries[entry.number] = entry
        self.given_up.discard(entry.original)
        self.ways[entry.zone, entry.original] = entry, 0
        self.ways[entry.zone, entry.reply] = entry, 1

    def remove(self, entry: Entry, port: int = 0) -> None:
        """Removes an entry. `port` is the port ID of the netlink socket that requested the removal, or 0 if none
        did."""
        if self.entries.pop(entry.number, None) is None:
            return
        del self.ways[entry.zone, entry.original]
        del self.ways[entry.zone, entry.reply]
        self.tell(Change.ENDED, entry, port)

    def collect(self) -> None:
        """Removes expired entries, as the kernel's periodic garbage collection does."""
        now = self.now()
        for entry in [each for each in self.entries.values() if each.deadline_s <= now]:
            self.remove(entry)

    def tell(self, change: Change, entry: Entry, port: int = 0) -> None:
        if change and entry.tells:
            self._told(change, entry, port)

    def shift(self, entry: Entry, direction: int, by: Shift) -> None:
        """Updates the sequence adjustment of a direction after a helper has lengthened its payload."""
        shift = entry.shifts[direction]
        shift.position, shift.before, shift.after = by.position, shift.after, shift.after + by.after & _WORD
        entry.can_shift = True
        entry.status |= SEQ_ADJUST
        entry.deadline_s = max(entry.deadline_s, self.now() + tcp_state.TIMEOUTS_S[tcp_state.UNACKED])  # refreshed by the modified packet
        self.tell(Change.SHIFT, entry)


def _translated(entry: Entry, packet: Packet, direction: int) -> Packet:
    """Returns the packet after NAT and sequence number adjustment."""
    _, answering, answered, answering_port, answered_port = (entry.reply, entry.original)[direction]
    sequence, acknowledged = packet.sequence, packet.acknowledged
    if entry.status & SEQ_ADJUST:
        mine, other = entry.shifts[direction], entry.shifts[1 - direction]
        sequence = sequence + mine.at(sequence) & _WORD
        if packet.flags & ACK:
            acknowledged = acknowledged - other.at(acknowledged - other.before & _WORD) & _WORD
    return packet._replace(
        source=answered,
        destination=answering,
        source_port=answered_port,
        destination_port=answering_port,
        sequence=sequence,
        acknowledged=acknowledged,
    )
