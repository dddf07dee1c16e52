"""Decodes captured frames into the header fields that the flow tracker needs, ignoring the payload. Performs no I/O.

`get_decoder(link_type)` returns the decoder for a capture's link type (tcpdump.org/linktypes.html). The decoder locates
the IP packet after the link header, VLAN tags, MPLS labels, PPPoE, PPP and LLC. It raises `UnsupportedPacket` if the
packet is not TCP or UDP over IP, and `MalformedPacket` if it appears to be but cannot be parsed. The headers are parsed
directly, because dpkt's classes take four times as long per packet."""

import struct
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from rocinante.flows.key import PROTOCOL_NAMES

PROTOCOL_TCP: Final = 6
PROTOCOL_UDP: Final = 17

_ETHERNET: Final = 1
_ETHERNET_HEADER_BYTES: Final = 14
_IP_ETHER_TYPES: Final = (b"\x08\x00", b"\x86\xdd")

_IPV4_HEADER: Final = struct.Struct(">BxHHHxBxx4s4s")
"""IPv4 header (RFC 791, section 3.1): version and header length, total length, identification, flags and fragment
offset, protocol, addresses."""
_IPV4_FRAGMENT_MASK: Final = 0x3FFF
"""Mask for the More Fragments flag and the fragment offset."""
_IPV4_OFFSET_MASK: Final = 0x1FFF
_IPV6_HEADER: Final = struct.Struct(">4xHBx16s16s")
"""IPv6 header (RFC 8200, section 3): payload length, next header, addresses."""
_IPV6_EXTENSION_SIZES: Final = {0: (8, 8), 43: (8, 8), 44: (8, 0), 51: (8, 4), 60: (8, 8)}
"""Maps an IPv6 extension header type to its minimum size and the unit of its length field, both in bytes."""
_FRAGMENT_HEADER_TYPE: Final = 44
_FRAGMENT_FIELDS: Final = struct.Struct(">2xHI")
_TCP_HEADER: Final = struct.Struct(">HHIIBB")
"""Start of a TCP header, up to and including the flags. The rest does not need to be captured."""
_TCP_WORDS_MIN: Final = 5
_PORTS: Final = struct.Struct(">HH")

NO_FRAGMENT: Final = -1


class CapturedPacket(NamedTuple):
    """Header fields of one TCP or UDP packet. The first five fields, in this order, identify one direction of its
    flow."""

    protocol: int
    source: bytes
    """Source IP address, 4 or 16 bytes long."""
    source_port: int
    destination: bytes
    destination_port: int
    length_bytes: int
    """Length on the wire starting at the IP header, as conntrack counts it, even if fewer bytes were captured."""
    flags: int = 0
    """TCP flags byte, or 0 for UDP."""
    sequence: int = 0
    acknowledgement: int = 0
    fragment_id: int = NO_FRAGMENT
    """Identification of the datagram, if this packet is a fragment."""
    has_ports: bool = True
    """False for all fragments except the first. They carry no transport header, and both ports are 0."""
    discriminator: int = 0
    """Value that distinguishes otherwise identical packets of a flow, derived from the IPv4 identification and the UDP
    checksum."""


PacketDecoder = Callable[[bytes, int], CapturedPacket]
"""Function that decodes a packet from its captured bytes and its length on the wire."""


def get_decoder(link_type: int) -> PacketDecoder:
    """Returns the packet decoder for a libpcap link type. Raises ValueError if the link type is not supported."""
    if link_type == _ETHERNET:
        return _decode_ethernet
    link = LINK_LAYERS.get(link_type)
    if link is None:
        supported = ", ".join(sorted({link.name for link in LINK_LAYERS.values()}))
        raise ValueError(f"link type {link_type} is not supported; supported types: {supported}")
    return partial(_decode_link_frame, link)


def _decode_ethernet(data: bytes, wire_bytes: int) -> CapturedPacket:
    if data[12:14] in _IP_ETHER_TYPES:
        return _decode_ip(data[_ETHERNET_HEADER_BYTES:], wire_bytes - _ETHERNET_HEADER_BYTES)
    return _decode_link_frame(LINK_LAYERS[_ETHERNET], data, wire_bytes)


def _decode_link_frame(link: LinkLayer, data: bytes, wire_bytes: int) -> CapturedPacket:
    offset = link.locate_ip(data)
    return _decode_ip(data[offset:], wire_bytes - offset)


def _decode_ip(data: bytes, wire_bytes: int) -> CapturedPacket:
    """Decodes an IP packet that has no link-layer header."""
    version = data[0] >> 4 if data else 0
    if version not in IP_HEADER_PARSERS:
        raise MalformedPacket(f"IP: unsupported version {version}")
    try:
        protocol, source, destination, length, transport_offset, fragment_id, fragment_offset, discriminator = (
            IP_HEADER_PARSERS[version](data)
        )
        if protocol not in (PROTOCOL_TCP, PROTOCOL_UDP):
            raise UnsupportedPacket(
                PROTOCOL_NAMES[protocol].upper() if protocol in PROTOCOL_NAMES else f"IP protocol {protocol}"
            )
        if 0 < length < len(data):
            data = data[:length]  # strip the padding
        length = length or wire_bytes  # 0 means that the NIC will segment the packet
        source_port = destination_port = flags = sequence = acknowledgement = 0
        if fragment_offset:
            discriminator = discriminator << 16 | fragment_offset
        elif protocol == PROTOCOL_UDP:
            source_port, destination_port = _PORTS.unpack_from(data, transport_offset)
            discriminator = discriminator << 16 | int.from_bytes(data[transport_offset + 6 : transport_offset + 8])
        else:
            source_port, destination_port, sequence, acknowledgement, data_offset, flags = _TCP_HEADER.unpack_from(
                data, transport_offset
            )
            if data_offset >> 4 < _TCP_WORDS_MIN:
                raise MalformedPacket(f"TCP: invalid header length of {data_offset >> 4} words")
    except struct.error, IndexError:
        raise MalformedPacket(f"IPv{version}: truncated headers") from None
    return CapturedPacket(
        protocol, source, source_port, destination, destination_port, length, flags, sequence, acknowledgement,
        fragment_id, not fragment_offset, discriminator,
    )  # fmt: skip


_IpHeader = tuple[int, bytes, bytes, int, int, int, int, int]
"""Parsed IP header: protocol, source, destination, packet length, offset of the next header, fragment identification,
fragment offset, and the packet's discriminator."""


def _parse_ipv4_header(data: bytes) -> _IpHeader:
    version_and_length, length, discriminator, fragment_field, protocol, source, destination = _IPV4_HEADER.unpack_from(
        data
    )
    header_bytes = (version_and_length & 0x0F) * 4
    if header_bytes < _IPV4_HEADER.size:
        raise MalformedPacket(f"IPv4: invalid header length of {header_bytes} bytes")
    fragment_id = discriminator if fragment_field & _IPV4_FRAGMENT_MASK else NO_FRAGMENT
    return (
        protocol,
        source,
        destination,
        length,
        header_bytes,
        fragment_id,
        fragment_field & _IPV4_OFFSET_MASK,
        discriminator,
    )


def _parse_ipv6_header(data: bytes) -> _IpHeader:
    length, protocol, source, destination = _IPV6_HEADER.unpack_from(data)
    next_offset = _IPV6_HEADER.size
    fragment_id = NO_FRAGMENT
    fragment_offset = 0
    while protocol in _IPV6_EXTENSION_SIZES and not fragment_offset:  # only the first fragment carries further headers
        if protocol == _FRAGMENT_HEADER_TYPE:
            fragment_offset, fragment_id = _FRAGMENT_FIELDS.unpack_from(data, next_offset)
            fragment_offset >>= 3
        min_bytes, unit_bytes = _IPV6_EXTENSION_SIZES[protocol]
        protocol, next_offset = data[next_offset], next_offset + min_bytes + unit_bytes * data[next_offset + 1]
    return (
        protocol,
        source,
        destination,
        length and length + _IPV6_HEADER.size,
        next_offset,
        fragment_id,
        fragment_offset,
        0,
    )


IP_HEADER_PARSERS: Final = {4: _parse_ipv4_header, 6: _parse_ipv6_header}
"""Maps an IP version to its header parser. On a truncated header, a parser raises MalformedPacket, struct.error or
IndexError."""


# --- link layer

_ETHER_TYPE_IPV4: Final = 0x0800
_ETHER_TYPE_IPV6: Final = 0x86DD
_VLAN_TYPES: Final = frozenset({0x8100, 0x88A8, 0x9100, 0x9200, 0x9300})
"""EtherTypes of IEEE 802.1Q and 802.1ad VLAN tags, and legacy types of the outer tag."""
_MPLS_TYPES: Final = frozenset({0x8847, 0x8848})
_PPPOE_SESSION_TYPE: Final = 0x8864
"""EtherType of PPPoE session packets (RFC 2516). Discovery packets have type 0x8863."""
_ETHERNET_LENGTH_MAX: Final = 1500
"""Highest value of the EtherType field that denotes a length, in which case an LLC header follows (IEEE 802.3)."""
_SNAP_HEADER: Final = b"\xaa\xaa\x03\0\0\0"
"""LLC header for SNAP, which is followed by an EtherType (RFC 1042)."""
_ETHER_TYPE_NAMES: Final = {0x0806: "ARP", 0x8863: "PPPoE discovery", 0x88CC: "LLDP"}
_PPP_TYPES: Final = {0x0021: _ETHER_TYPE_IPV4, 0x0057: _ETHER_TYPE_IPV6, 0x0281: 0x8847, 0x0283: 0x8848}
"""Maps a PPP protocol number (IANA, PPP DLL protocol numbers) to its EtherType."""
_IP_VERSION_BY_FAMILY: Final = {2: 4, 10: 6, 24: 6, 28: 6, 30: 6}
"""Maps AF_INET, and the AF_INET6 values of Linux, NetBSD, FreeBSD and macOS, to the IP version."""
_NFLOG_PAYLOAD: Final = 9
"""NFULA_PAYLOAD from linux/netfilter/nfnetlink_log.h."""


class MalformedPacket(Exception):
    """Raised when a frame appears to be TCP or UDP over IP but is invalid or truncated."""


class UnsupportedPacket(Exception):
    """Raised when a frame is neither TCP nor UDP over IP. The message names the kind of packet."""


def _read_u16(data: bytes, offset: int, header_name: str) -> int:
    if len(data) < offset + 2:
        raise MalformedPacket(f"{header_name}: truncated header")
    return data[offset] << 8 | data[offset + 1]


def _skip_encapsulation(ether_type: int, data: bytes, offset: int) -> int:
    """Returns the offset of the IP packet, skipping any encapsulation headers. `ether_type` identifies the header at
    `offset`."""
    while ether_type not in (_ETHER_TYPE_IPV4, _ETHER_TYPE_IPV6):
        if ether_type in _VLAN_TYPES:
            ether_type, offset = _read_u16(data, offset + 2, "VLAN"), offset + 4
        elif ether_type in _MPLS_TYPES:
            return _skip_mpls(data, offset)
        elif ether_type == _PPPOE_SESSION_TYPE:
            return _skip_ppp(data, offset + 6)
        elif ether_type <= _ETHERNET_LENGTH_MAX:
            if data[offset : offset + 6] != _SNAP_HEADER:
                raise UnsupportedPacket("LLC")
            ether_type, offset = _read_u16(data, offset + 6, "SNAP"), offset + 8
        else:
            raise UnsupportedPacket(_ETHER_TYPE_NAMES.get(ether_type) or f"Ethernet type 0x{ether_type:04x}")
    return offset


def _skip_mpls(data: bytes, offset: int) -> int:
    """Returns the offset of the IP packet after an MPLS label stack. The IP version can be inferred only from the first
    bits after the last label (RFC 4928)."""
    while True:
        _read_u16(data, offset + 2, "MPLS")
        offset += 4
        if data[offset - 2] & 1:
            break
    if data[offset : offset + 1] and data[offset] >> 4 in (4, 6):
        return offset
    raise UnsupportedPacket("MPLS without IP")


def _skip_ppp(data: bytes, offset: int) -> int:
    """Returns the offset of the IP packet after a PPP header. The address field, the control field and the first
    protocol byte are optional (RFC 1661 and 1662)."""
    if data[offset : offset + 2] == b"\xff\x03":
        offset += 2
    if data[offset : offset + 1] and data[offset] & 1:
        protocol, offset = data[offset], offset + 1
    else:
        protocol, offset = _read_u16(data, offset, "PPP"), offset + 2
    if protocol not in _PPP_TYPES:
        raise UnsupportedPacket(f"PPP protocol 0x{protocol:04x}")
    return _skip_encapsulation(_PPP_TYPES[protocol], data, offset)


def _make_ip_locator(name: str, type_offset: int, header_bytes: int) -> Callable[[bytes], int]:
    """Returns a function that locates the IP packet after a link header of `header_bytes` bytes with an EtherType at
    `type_offset`."""
    return lambda data: _skip_encapsulation(_read_u16(data, type_offset, name), data, header_bytes)


_skip_cisco_hdlc: Final = _make_ip_locator("Cisco HDLC", 2, 4)


def _skip_serial_header(data: bytes) -> int:
    """Returns the offset of the IP packet in a serial frame. The first byte distinguishes PPP from Cisco HDLC framing
    (RFC 1547, section 4.3.1)."""
    return _skip_cisco_hdlc(data) if data[:1] in (b"\x0f", b"\x8f") else _skip_ppp(data, 0)


def _skip_loopback_header(data: bytes) -> int:
    """Returns the offset of the IP packet in a BSD loopback frame, which starts with an address family in the byte
    order of the capturing host."""
    family = data[:4]
    if len(family) < 4:
        raise MalformedPacket("loopback: truncated header")
    if (
        int.from_bytes(family, "little") not in _IP_VERSION_BY_FAMILY
        and int.from_bytes(family) not in _IP_VERSION_BY_FAMILY
    ):
        raise UnsupportedPacket(f"address family {min(int.from_bytes(family, 'little'), int.from_bytes(family))}")
    return 4


def _find_nflog_payload(data: bytes) -> int:
    """Returns the offset of the IP packet in an NFLOG frame.

    The frame is a list of attributes, one of which is the packet. Each starts with its length (including this 4-byte
    header) and type, in the byte order of the capturing host."""
    if data[:1] and data[0] not in _IP_VERSION_BY_FAMILY:
        raise UnsupportedPacket(f"NFLOG of address family {data[0]}")
    offset = 4
    order = "<" if len(data) > 5 and data[offset] > data[offset + 1] else ">"
    while len(data) >= offset + 4:
        length, attribute_type = struct.unpack_from(f"{order}HH", data, offset)
        if attribute_type & 0x7FFF == _NFLOG_PAYLOAD:
            return offset + 4
        if length < 4:
            break
        offset += (length + 3) & ~3
    raise MalformedPacket("NFLOG: frame contains no packet")


class LinkLayer(NamedTuple):
    """A supported link type: its name and the function that locates the IP packet in a frame."""

    name: str
    locate_ip: Callable[[bytes], int]


LINK_LAYERS: Final[dict[int, LinkLayer]] = {
    0: LinkLayer("NULL (BSD loopback)", _skip_loopback_header),
    1: LinkLayer("EN10MB (Ethernet)", _make_ip_locator("Ethernet", 12, 14)),
    9: LinkLayer("PPP", _skip_serial_header),
    12: LinkLayer("RAW", lambda _data: 0),
    14: LinkLayer("RAW", lambda _data: 0),
    50: LinkLayer("PPP_SERIAL", _skip_serial_header),
    51: LinkLayer("PPP_ETHER (PPPoE)", lambda data: _skip_ppp(data, 6)),
    101: LinkLayer("RAW", lambda _data: 0),
    104: LinkLayer("C_HDLC (Cisco)", _skip_cisco_hdlc),
    108: LinkLayer("LOOP (OpenBSD loopback)", _skip_loopback_header),
    113: LinkLayer("LINUX_SLL (cooked)", _make_ip_locator("LINUX_SLL", 14, 16)),
    228: LinkLayer("IPV4", lambda _data: 0),
    229: LinkLayer("IPV6", lambda _data: 0),
    239: LinkLayer("NFLOG", _find_nflog_payload),
    276: LinkLayer("LINUX_SLL2 (cooked)", _make_ip_locator("LINUX_SLL2", 0, 20)),
}
"""Supported link types, by their numbers in capture files and in libpcap."""
