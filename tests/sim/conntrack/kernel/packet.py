"""The packet fields that connection tracking uses, and their IPv4 encoding for a real kernel."""

import struct
from typing import Final, NamedTuple

TCP: Final = 6
UDP: Final = 17
SYN, FIN, RST, ACK = 0x02, 0x01, 0x04, 0x10
_FLAG_LETTERS: Final = {"S": SYN, "F": FIN, "R": RST, "A": ACK}
_U32_MASK: Final = 0xFFFF_FFFF
ConntrackTuple = tuple[int, bytes, bytes, int, int]
"""Protocol, source address, destination address, source port and destination port."""


class Packet(NamedTuple):
    protocol: int
    source: bytes
    destination: bytes
    source_port: int
    destination_port: int
    flags: int = 0
    """TCP flags. All following fields except `length` also apply only to TCP."""
    sequence: int = 0
    acknowledged: int = 0
    window: int = 0
    """The unscaled window field."""
    length: int = 0
    """Payload length in bytes."""
    scale: int = -1
    """The window scale option of a SYN, or -1 if it is absent. It implies the SACK-permitted option."""

    @property
    def ct_tuple(self) -> ConntrackTuple:
        """The tuple by which conntrack looks up the packet's connection."""
        return self.protocol, self.source, self.destination, self.source_port, self.destination_port

    @property
    def end(self) -> int:
        """The sequence number that follows this segment."""
        next_sequence = self.sequence + self.length + bool(self.flags & SYN) + bool(self.flags & FIN)
        return next_sequence & _U32_MASK


def format_flags(flags: int) -> str:
    """Formats TCP flags as letters, such as `SA` for a SYN-ACK."""
    return "".join(letter for letter, flag in _FLAG_LETTERS.items() if flags & flag)


def _compute_checksum(data: bytes) -> int:
    total: int = sum(struct.unpack(f">{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def encode_packet(packet: Packet) -> bytes:
    """Encodes a packet, starting with its IPv4 header."""
    data = bytes(packet.length)
    if packet.protocol == TCP:
        options = b"" if packet.scale < 0 else bytes((3, 3, packet.scale, 1, 4, 2, 1, 1))
        header = struct.pack(
            ">HHIIBBHHH",
            packet.source_port, packet.destination_port, packet.sequence, packet.acknowledged,
            (20 + len(options)) // 4 << 4, packet.flags, packet.window, 0, 0,
        )  # fmt: skip
        segment, checksum_offset = header + options + data, 16
    else:
        segment = struct.pack(">HHHH", packet.source_port, packet.destination_port, 8 + len(data), 0) + data
        checksum_offset = 6
    pseudo_header = packet.source + packet.destination + struct.pack(">HH", packet.protocol, len(segment))
    checksum = _compute_checksum(pseudo_header + segment + bytes(len(segment) % 2)) or 0xFFFF
    segment = segment[:checksum_offset] + struct.pack(">H", checksum) + segment[checksum_offset + 2 :]
    ip = struct.pack(">BBHHHBBH", 0x45, 0, 20 + len(segment), 0, 0x4000, 64, packet.protocol, 0)
    ip += packet.source + packet.destination
    return ip[:10] + struct.pack(">H", _compute_checksum(ip)) + ip[12:] + segment


def decode_packet(data: bytes) -> Packet:
    """Decodes an IPv4 TCP or UDP packet. TCP options are ignored."""
    protocol, source, destination = data[9], data[12:16], data[16:20]
    segment = data[4 * (data[0] & 15) : int.from_bytes(data[2:4])]
    source_port, destination_port = struct.unpack_from(">HH", segment)
    if protocol != TCP:
        return Packet(protocol, source, destination, source_port, destination_port, length=len(segment) - 8)
    sequence, acknowledged, offset, flags, window = struct.unpack_from(">IIBBH", segment, 4)
    length = len(segment) - 4 * (offset >> 4)
    return Packet(
        protocol,
        source,
        destination,
        source_port,
        destination_port,
        flags & 0x17,
        sequence,
        acknowledged,
        window,
        length,
    )
