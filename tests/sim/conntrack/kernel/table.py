"""A gateway's kernel: its table of connections, by which it forwards, translates or drops packets. PURE.

The firewall is that of docs/conntrack.md: connections begin inside (`lan`), their source is translated to `outside`,
and packets of no connection are dropped. `test_model.py` plays the same scripts with a real kernel.
"""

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
"""A flowtable gives a connection back that has been quiet for this long."""
MARK: Final = 7
SERVICE: Final = 7
"""The port at which the gateways themselves answer."""
_PORTS: Final = range(1024, 65_536)
_WORD: Final = 0xFFFF_FFFF


class Change(IntFlag):
    """The changes that an event can tell."""

    NEW = 1
    ENDED = 2
    STATE = 4
    """The state of TCP."""
    STATUS = 8
    MARK = 16
    SHIFT = 32


@dataclass(slots=True)
class Shift:
    """The shift of a direction's sequence numbers: `before` up to `position`, and `after` behind it."""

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
    """Packets and bytes of the original direction, then of the other; None: the kernel does not count."""
    shifts: tuple[Shift, Shift] = field(default_factory=lambda: (Shift(), Shift()))
    can_shift: bool = False
    """Programs may set the shifts: the entry was made by one, or has a helper."""
    stream_after_s: float = 0.0
    policy_s: int = 0
    tells: bool = True
    """Whether the kernel tells its events."""
    made_s: float = 0.0
    offloaded_until_s: float = 0.0
    """Until then a flowtable forwards its packets, if no more come."""


Told = Callable[[Change, Entry, int], None]
"""Takes a change of an entry, and the port of the netlink socket that asked for it; 0: none did."""


@dataclass(slots=True)
class Settings:
    """net.netfilter.nf_conntrack_…"""

    loose: bool = False
    liberal: bool = False
    acct: bool = True
    events: int = 2
    """2: only entries that are made while a program listens, anywhere on the machine, have events."""
    zones: bool = True
    """The kernel was built with them."""
    udp_s: int = 30
    udp_stream_s: int = 120
    policy_s: int = 0
    """The time-out that a rule (`ct timeout`) gives to datagrams that begin here; 0: there is none."""
    marks: bool = False
    """The firewall marks each connection at its first data."""
    flowtable: bool = False
    """Established connections are offloaded."""
    old: bool = False
    """Before Linux 5.11 an entry's last event has neither timeout nor state."""
    max: int = 262_144
    """This and the 2 above are the machine's, so they are not compared with a real kernel's."""
    slow: bool = False
    """Each turn of a program gets one entry of a dump, as if the table were large."""


class Kernel:
    """`now`: seconds. `told` is called with each event. `listened`: whether anybody listens to events."""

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
        """(zone, tuple) → (entry, direction; 0: the original one)."""
        self.entries: dict[int, Entry] = {}
        self.local: frozenset[bytes] = frozenset()
        """The host's own addresses that stay on it."""
        self.sources: dict[bytes, bytes] = {}
        """Hosts inside → the address that they are translated to, where that is another one than `outside`."""
        self.expected: set[Tuple] = set()
        """Connections that a helper waits for, as that of FTP does for data."""
        self.given_up: set[Tuple] = set()
        """Connections that have no entry because the table was full."""
        self._number = 0

    # --- packets

    def forward(self, packet: Packet) -> Packet | None:
        """The packet as it leaves the gateway; None: it is dropped."""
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
        """The entry of a tuple, and the tuple's direction. One that has run out is gone now."""
        found = self.ways.get((zone, way))
        if found is not None and found[0].deadline_s <= self.now():
            self.remove(found[0])
            return None
        return found

    def _first(self, packet: Packet) -> Packet | None:
        """Forwards the first packet of a connection."""
        tcp = None
        if packet.protocol == TCP:
            tcp = tcp_state.begun(packet, loose=self.settings.loose)
            if tcp is None:
                return None  # invalid
        is_called = packet.destination in self.local and packet.destination_port == SERVICE
        is_local = is_called or packet.source in self.local
        if packet.destination in (self.outside, *self.sources.values()) and not is_local:
            return None  # new, from outside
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
        """A packet of a connection that is there."""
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
            if is_open and entry.deadline_s < self.now() + _DAY_S / 2:  # so that the packets' path need not look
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
        """The packet with the acknowledged number in its receiver's own count: after a shift the packet has another
        one."""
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

    # --- the table

    def _made(self, original: Tuple, reply: Tuple, status: int) -> Entry:
        self._number += 1
        counted = [0, 0, 0, 0] if self.settings.acct else None
        entry = Entry(self._number, original, reply, status, counted=counted, made_s=self.now())
        entry.tells = self.settings.events == 1 or (self.settings.events == 2 and self._listened())
        return entry

    def make(self, original: Tuple, reply: Tuple, status: int) -> Entry | None:
        """An entry that a program asks for, not in the table yet; None: there is no room."""
        entry = self._made(original, reply, status | CONFIRMED)
        entry.can_shift = True
        return entry if self.has_room() else None

    def has_room(self) -> bool:
        """A full table gives up a connection that is not assured, if it has one."""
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
        """Removes an entry. `port`: of the netlink socket that asks for it; 0: none does."""
        if self.entries.pop(entry.number, None) is None:
            return
        del self.ways[entry.zone, entry.original]
        del self.ways[entry.zone, entry.reply]
        self.tell(Change.ENDED, entry, port)

    def collect(self) -> None:
        """Removes expired entries, as the kernel does from time to time."""
        now = self.now()
        for entry in [each for each in self.entries.values() if each.deadline_s <= now]:
            self.remove(entry)

    def tell(self, change: Change, entry: Entry, port: int = 0) -> None:
        if change and entry.tells:
            self._told(change, entry, port)

    def shift(self, entry: Entry, direction: int, by: Shift) -> None:
        """A helper has made the data of a direction longer."""
        shift = entry.shifts[direction]
        shift.position, shift.before, shift.after = by.position, shift.after, shift.after + by.after & _WORD
        entry.can_shift = True
        entry.status |= SEQ_ADJUST
        entry.deadline_s = max(entry.deadline_s, self.now() + tcp_state.TIMEOUTS_S[tcp_state.UNACKED])  # by its packet
        self.tell(Change.SHIFT, entry)


def _translated(entry: Entry, packet: Packet, direction: int) -> Packet:
    """The packet with the addresses and numbers that the other end knows."""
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
