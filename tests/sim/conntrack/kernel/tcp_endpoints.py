"""Minimal TCP and UDP endpoints that generate packets with valid sequence numbers. Performs no I/O.

Each endpoint has at most one segment in flight, which is retransmitted until it is acknowledged. A UDP datagram is
acknowledged by an empty datagram."""

from typing import Final

from .packet import ACK, FIN, RST, SYN, TCP, ConntrackTuple, Packet
from .table import SeqAdjustment

WINDOW: Final = 512
WINDOW_SCALE: Final = 7
"""Window scale. It gives a window of 64 KiB, the amount that may be sent beyond the last acknowledged byte."""
_U32_MASK: Final = 0xFFFF_FFFF


class Endpoint:
    """One endpoint of a connection. `peer` is the address and port of the other endpoint, as seen from this one."""

    def __init__(self, protocol: int, address: bytes, port: int, sequence: int = 0) -> None:
        self.protocol, self.address, self.port = protocol, address, port
        self.peer: tuple[bytes, int] = (b"", 0)
        self.sequence = sequence
        """The sequence number of the next byte to send."""
        self.expected_sequence = 0
        self.received_bytes = 0
        """Number of payload bytes received."""
        self.unacked: Packet | None = None
        """The packet in flight that has not been acknowledged yet."""
        self.open = self.received_fin = self.reset = False

    def send(self, length: int = 0, flags: int = ACK) -> Packet:
        """Returns the next TCP segment or UDP datagram, and records it as in flight if it needs an acknowledgment."""
        packet = self._build_packet(flags, length)
        if self.protocol == TCP:
            self.sequence = packet.end
        if packet.end != packet.sequence:
            self.unacked = packet
        return packet

    def receive(self, packet: Packet) -> Packet | None:
        """Processes a packet and returns its acknowledgment, or None if it needs none."""
        if self.protocol != TCP:
            self.open, self.peer = True, (packet.source, packet.source_port)
            self.received_bytes += packet.length
            if packet.length:
                return self._build_packet(0, 0)
            self.unacked = None
            return None
        if packet.flags & RST:
            self.reset = True
            return None
        if packet.flags & ACK and packet.acknowledged == self.sequence:
            self.unacked = None
            self.open = True
        if packet.flags & SYN:
            return self._handle_syn(packet)
        if packet.end == packet.sequence:
            return None
        if packet.sequence == self.expected_sequence:
            self.expected_sequence = packet.end
            self.received_bytes += packet.length
            self.received_fin = self.received_fin or bool(packet.flags & FIN)
        return self._build_packet(ACK, 0)

    def _handle_syn(self, packet: Packet) -> Packet:
        is_retransmission = self.expected_sequence == packet.end and self.unacked is None
        self.expected_sequence = packet.end
        if packet.flags & ACK or is_retransmission:
            return self._build_packet(ACK, 0)
        self.peer = packet.source, packet.source_port
        return self.unacked or self.send(flags=SYN | ACK)

    def _build_packet(self, flags: int, length: int) -> Packet:
        address, port = self.peer
        if self.protocol != TCP:
            return Packet(self.protocol, self.address, address, self.port, port, length=length)
        is_syn = bool(flags & SYN)
        return Packet(
            TCP,
            self.address,
            address,
            self.port,
            port,
            flags,
            self.sequence,
            self.expected_sequence if flags & ACK else 0,
            WINDOW,
            length,
            WINDOW_SCALE if is_syn else -1,
        )


class EndpointPair:
    """The user and server endpoints of one connection."""

    def __init__(self, protocol: int, user: tuple[bytes, int], server: tuple[bytes, int], sequence: int = 1000) -> None:
        self.user = Endpoint(protocol, *user, sequence)
        self.server = Endpoint(protocol, *server, sequence + 0x7000_0000 & _U32_MASK)
        self.user.peer = server
        self.protocol = protocol

    @property
    def ct_tuple(self) -> ConntrackTuple:
        """The connection's original tuple in the gateways' conntrack tables."""
        (server, port), user = self.user.peer, self.user
        return self.protocol, user.address, server, user.port, port

    def lengthen_payload(self, side: str, added_bytes: int) -> SeqAdjustment:
        """Simulates a helper that added `added_bytes` to the data from `side`, which the other endpoint has received.
        Returns the sequence adjustment that a gateway must apply from now on.

        May be called only once, and only while `side` has no segment in flight."""
        sender, receiver = (self.user, self.server) if side == "user" else (self.server, self.user)
        receiver.expected_sequence = receiver.expected_sequence + added_bytes & _U32_MASK
        return SeqAdjustment(sender.sequence - 1 & _U32_MASK, 0, added_bytes & _U32_MASK)

    def end(self, name: str) -> Endpoint:
        return self.user if name == "user" else self.server
