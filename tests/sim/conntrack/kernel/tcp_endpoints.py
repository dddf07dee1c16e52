"""Two ends that talk through gateways: their packets, with the numbers that TCP gives them. PURE.

Each end has at most one segment under way, which is sent again until it is acknowledged. A datagram of UDP is
acknowledged by an empty one.
"""

from __future__ import annotations

from typing import Final

from .packet import ACK, FIN, RST, SYN, TCP, Packet, Tuple
from .table import Shift

WINDOW: Final = 512
SCALE: Final = 7
"""The window is 64 KiB: so many bytes may be sent beyond the last acknowledged one."""
_WORD: Final = 0xFFFF_FFFF


class End:
    """`other`: address and port of the other end, as this one knows them."""

    def __init__(self, protocol: int, address: bytes, port: int, sequence: int = 0) -> None:
        self.protocol, self.address, self.port = protocol, address, port
        self.other: tuple[bytes, int] = (b"", 0)
        self.sequence = sequence
        """The sequence number of the next byte to send."""
        self.expected = 0
        self.received = 0
        """Bytes of data."""
        self.waiting: Packet | None = None
        """It is not acknowledged yet."""
        self.open = self.closed = self.reset = False

    def send(self, length: int = 0, flags: int = ACK) -> Packet:
        """The next segment; of UDP a datagram."""
        packet = self._packet(flags, length)
        if self.protocol == TCP:
            self.sequence = packet.end
        if packet.end != packet.sequence:
            self.waiting = packet
        return packet

    def receive(self, packet: Packet) -> Packet | None:
        """The acknowledgement, where there is to be one."""
        if self.protocol != TCP:
            self.open, self.other = True, (packet.source, packet.source_port)
            self.received += packet.length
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
            self.received += packet.length
            self.closed = self.closed or bool(packet.flags & FIN)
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
    """A connection of a user with a server."""

    def __init__(self, protocol: int, user: tuple[bytes, int], server: tuple[bytes, int], sequence: int = 1000) -> None:
        self.user = End(protocol, *user, sequence)
        self.server = End(protocol, *server, sequence + 0x7000_0000 & _WORD)
        self.user.other = server
        self.protocol = protocol

    @property
    def way(self) -> Tuple:
        """The connection's tuple, as the gateways know it."""
        (server, port), user = self.user.other, self.user
        return self.protocol, user.address, server, user.port, port

    def lengthen(self, side: str, by: int) -> Shift:
        """A helper has made the data of a side longer by so many bytes, which the other one has received; how a gateway
        must move the numbers from now on. For a side that waits for nothing, once."""
        end, other = (self.user, self.server) if side == "user" else (self.server, self.user)
        other.expected = other.expected + by & _WORD
        return Shift(end.sequence - 1 & _WORD, 0, by & _WORD)

    def end(self, name: str) -> End:
        return self.user if name == "user" else self.server
