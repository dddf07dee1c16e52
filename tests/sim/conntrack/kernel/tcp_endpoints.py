"""Minimal TCP and UDP endpoints that generate packets with valid sequence numbers. Performs no I/O.

Each endpoint has at most one segment in flight, which is retransmitted until it is acknowledged. A UDP datagram is
acknowledged by an empty datagram."""

from __future__ import annotations

from typing import Final

from .packet import ACK, FIN, RST, SYN, TCP, Packet, Tuple
from .table import Shift

WINDOW: Final = 512
SCALE: Final = 7
"""Window scale. It gives a window of 64 KiB, the amount that may be sent beyond the last acknowledged byte."""
_WORD: Final = 0xFFFF_FFFF


class End:
    """One endpoint of a connection. `peer` is the address and port of the other endpoint, as seen from this one."""

    def __init__(self, protocol: int, address: bytes, port: int, sequence: int = 0) -> None:
        self.protocol, self.address, self.port = protocol, address, port
        self.other: tuple[bytes, int] = (b"", 0)
        self.sequence = sequence
        """The sequence number of the next byte to send."""
        self.expected = 0
        self.received_bytes = 0
        """Number of payload bytes received."""
        self.waiting: Packet | None = None
        """The packet in flight that has not been acknowledged yet."""
        self.open = self.received_fin = self.reset = False

    def send(self, length: int = 0, flags: int = ACK) -> Packet:
        """Returns the next TCP segment or UDP datagram, and records it as in flight if it needs an acknowledgment."""
        packet = self._packet(flags, length)
        if self.protocol == TCP:
            self.sequence = packet.end
        if packet.end != packet.sequence:
            self.waiting = packet
        return packet

    def receive(self, packet: Packet) -> Packet | None:
        """Processes a packet and returns its acknowledgment, or None if it needs none."""
        if self.protocol != TCP:
            self.open, self.other = True, (packet.source, packet.source_port)
            self.received_bytes += packet.length
            if packet.length:
                return self._packet(0, 0)
            self.waiting = None
            return None
        if packet.flags & RST:
            self.reset = True
            return None
        if packet.flags & ACK and packet.acknowledged == self.sequence:
            self.waiting = None
            self.open = True
        if packet.flags & SYN:
            return self._opened(packet)
        if packet.end == packet.sequence:
            return None
        if packet.sequence == self.expected:
            self.expected = packet.end
            self.received_bytes += packet.length
            self.received_fin = self.received_fin or bool(packet.flags & FIN)
        return self._packet(ACK, 0)

    def _opened(self, packet: Packet) -> Packet:
        is_repeated = self.expected == packet.end and self.waiting is None
        self.expected = packet.end
        if packet.flags & ACK or is_repeated:
            return self._packet(ACK, 0)
        self.other = packet.source, packet.source_port
        return self.waiting or self.send(flags=SYN | ACK)

    def _packet(self, flags: int, length: int) -> Packet:
        address, port = self.other
        if self.protocol != TCP:
            return Packet(self.protocol, self.address, address, self.port, port, length=length)
        begins = bool(flags & SYN)
        return Packet(
            TCP, self.address, address, self.port, port, flags, self.sequence, self.expected if flags & ACK else 0,
            WINDOW, length, SCALE if begins else -1,
        )  # fmt: skip


class Talk:
    """The user and server endpoints of one connection."""

    def __init__(self, protocol: int, user: tuple[bytes, int], server: tuple[bytes, int], sequence: int = 1000) -> None:
        self.user = End(protocol, *user, sequence)
        self.server = End(protocol, *server, sequence + 0x7000_0000 & _WORD)
        self.user.other = server
        self.protocol = protocol

    @property
    def way(self) -> Tuple:
        """The connection's original tuple in the gateways' conntrack tables."""
        (server, port), user = self.user.other, self.user
        return self.protocol, user.address, server, user.port, port

    def lengthen(self, side: str, by: int) -> Shift:
        """Simulates a helper that added `added_bytes` to the data from `side`, which the other endpoint has received.
        Returns the sequence adjustment that a gateway must apply from now on.

        May be called only once, and only while `side` has no segment in flight."""
        end, other = (self.user, self.server) if side == "user" else (self.server, self.user)
        other.expected = other.expected + by & _WORD
        return Shift(end.sequence - 1 & _WORD, 0, by & _WORD)

    def end(self, name: str) -> End:
        return self.user if name == "user" else self.server
