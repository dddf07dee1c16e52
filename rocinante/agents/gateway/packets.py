"""Encodes the IP packets with which a gateway tests its paths. Performs no I/O."""

import socket
import struct
from typing import Final, NamedTuple

SYN: Final = 0x02
RST: Final = 0x04
ACK: Final = 0x10
_TCP_HEADER: Final = struct.Struct(">HHIIBBHHH")
_UDP_HEADER: Final = struct.Struct(">HHHH")
_IPV4_HEADER: Final = struct.Struct(">BxH4xBBH4s4s")
_IPV6_HEADER: Final = struct.Struct(">B3xHBB16s16s")
_MSS_OPTION: Final = struct.pack(">BBH", 2, 4, 1_220)
"""Some firewalls drop a SYN without it."""
_WINDOW_BYTES: Final = 65_535
_HOP_LIMIT: Final = 64


class Packet(NamedTuple):
    protocol: int
    source: bytes
    destination: bytes
    source_port: int
    destination_port: int
    flags: int = 0
    sequence: int = 0
    """This field and the previous one apply to TCP, and the next one to UDP."""
    payload: bytes = b""


def encode_packet(packet: Packet) -> bytes:
    protocol, source, destination = packet[:3]
    body = _encode_segment(packet) if protocol == socket.IPPROTO_TCP else _encode_datagram(packet)
    if len(source) == 16:
        return _IPV6_HEADER.pack(0x60, len(body), protocol, _HOP_LIMIT, source, destination) + body
    fields = 0x45, _IPV4_HEADER.size + len(body), _HOP_LIMIT, protocol
    checksum = _compute_checksum(_IPV4_HEADER.pack(*fields, 0, source, destination))
    return _IPV4_HEADER.pack(*fields, checksum, source, destination) + body


def _encode_segment(packet: Packet) -> bytes:
    options = _MSS_OPTION if packet.flags & SYN else b""
    data_offset = (_TCP_HEADER.size + len(options)) // 4 << 4
    acknowledged = 1 if packet.flags & ACK else 0
    ports = packet.source_port, packet.destination_port
    fields = *ports, packet.sequence, acknowledged, data_offset, packet.flags, _WINDOW_BYTES
    checksum = _compute_transport_checksum(packet, _TCP_HEADER.pack(*fields, 0, 0) + options)
    return _TCP_HEADER.pack(*fields, checksum, 0) + options


def _encode_datagram(packet: Packet) -> bytes:
    fields = packet.source_port, packet.destination_port, _UDP_HEADER.size + len(packet.payload)
    checksum = _compute_transport_checksum(packet, _UDP_HEADER.pack(*fields, 0) + packet.payload)
    return _UDP_HEADER.pack(*fields, checksum or 0xFFFF) + packet.payload  # 0 would mean that there is none


def _compute_transport_checksum(packet: Packet, body: bytes) -> int:
    pseudo_header = packet.source + packet.destination + packet.protocol.to_bytes(2) + len(body).to_bytes(2)
    return _compute_checksum(pseudo_header + body + bytes(len(body) % 2))


def _compute_checksum(data: bytes) -> int:
    # The ones' complement sum of 16-bit words is the remainder of a division by 0xFFFF.
    return -int.from_bytes(data) % 0xFFFF
