"""Decodes captured frames into the header fields that the flow tracker needs, ignoring the payload. Performs no I/O.

`get_decoder(link_type)` returns the decoder for a capture's link type (tcpdump.org/linktypes.html). The decoder locates
the IP packet after the link header, VLAN tags, MPLS labels, PPPoE, PPP and LLC. It raises `UnsupportedPacket` if the
packet is not TCP or UDP over IP, and `MalformedPacket` if it appears to be but cannot be parsed. The headers are parsed
directly, because dpkt's classes take four times as long per packet."""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from rocinante.flows.key import PROTOCOL_NAMES

PROTOCOL_TCP: Final = 6
PROTOCOL_UDP: Final = 17

_ETHERNET: Final = 1
_ETHERNET_HEADER_BYTES: Final = 14
_IP_TYPES: Final = (b"\x08\x00", b"\x86\xdd")

_IPV4: Final = struct.Struct(">BxHHHxBxx4s4s")
"""IPv4 header (RFC 791, section 3.1): version and header length, total length, identification, flags and fragment
offset, protocol, addresses."""
_IPV4_FRAGMENT_MASK: Final = 0x3FFF
"""Mask for the More Fragments flag and the fragment offset."""
_IPV4_OFFSET_MASK: Final = 0x1FFF
_IPV6: Final = struct.Struct(">4xHBx16s16s")
"""IPv6 header (RFC 8200, section 3): payload length, next header, addresses."""
_EXTENSIONS: Final = {0: (8, 8), 43: (8, 8), 44: (8, 0), 51: (8, 4), 60: (8, 8)}
"""Maps an IPv6 extension header type to its minimum size and the unit of its length field, both in bytes."""
_FRAGMENT_HEADER: Final = 44
_FRAGMENT: Final = struct.Struct(">2xHI")
_TCP: Final = struct.Struct(">HHIIBB")
"""Start of a TCP header, up to and including the flags. The rest does not need to be captured."""
_TCP_WORDS_MIN: Final = 5
_PORTS: Final = struct.Struct(">HH")

NO_FRAGMENT: Final = -1


class Packet(NamedTuple):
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
    fragment: int = NO_FRAGMENT
    """Identification of the datagram, if this packet is a fragment."""
    has_ports: bool = True
    """False for all fragments except the first. They carry no transport header, and both ports are 0."""
    mark: int = 0
    """Value that distinguishes otherwise identical packets of a flow, derived from the IPv4 identification and the UDP
    checksum."""


Decoder = Callable[[bytes, int], Packet]
"""Function that decodes a packet from its captured bytes and its length on the wire."""


def decoder(link_type: int) -> Decoder:
    """Returns the packet decoder for a libpcap link type. Raises ValueError if the link type is not supported."""
    if link_type == _ETHERNET:
        return _ethernet
    link = LINKS.get(link_type)
    if link is None:
        known = ", ".join(sorted({link.name for link in LINKS.values()}))
        raise ValueError(f"link type {link_type} is not supported; supported types: {known}")
    return partial(_linked, link)


def _ethernet(data: bytes, wire_bytes: int) -> Packet:
    if data[12:14] in _IP_TYPES:
        return _raw(data[_ETHERNET_HEADER_BYTES:], wire_bytes - _ETHERNET_HEADER_BYTES)
    return _linked(LINKS[_ETHERNET], data, wire_bytes)


def _linked(link: Link, data: bytes, wire_bytes: int) -> Packet:
    at = link.below(data)
    return _raw(data[at:], wire_bytes - at)


def _raw(data: bytes, wire_bytes: int) -> Packet:
    """Decodes an IP packet that has no link-layer header."""
    version = data[0] >> 4 if data else 0
    if version not in HEADERS:
        raise Malformed(f"IP: unsupported version {version}")
    try:
        protocol, source, destination, length, at, fragment, offset, mark = HEADERS[version](data)
        if protocol not in (PROTOCOL_TCP, PROTOCOL_UDP):
            raise Other(PROTOCOL_NAMES[protocol].upper() if protocol in PROTOCOL_NAMES else f"IP protocol {protocol}")
        if 0 < length < len(data):
            data = data[:length]  # strip the padding
        length = length or wire_bytes  # 0 means that the NIC will segment the packet
        source_port = destination_port = flags = sequence = acknowledgement = 0
        if offset:
            mark = mark << 16 | offset
        elif protocol == PROTOCOL_UDP:
            source_port, destination_port = _PORTS.unpack_from(data, at)
            mark = mark << 16 | int.from_bytes(data[at + 6 : at + 8])
        else:
            source_port, destination_port, sequence, acknowledgement, words, flags = _TCP.unpack_from(data, at)
            if words >> 4 < _TCP_WORDS_MIN:
                raise Malformed(f"TCP: invalid header length of {words >> 4} words")
    except (struct.error, IndexError):
        raise Malformed(f"IPv{version}: truncated headers") from None
    return Packet(
        protocol, source, source_port, destination, destination_port, length, flags, sequence, acknowledgement,
        fragment, not offset, mark,
    )  # fmt: skip


_Head = tuple[int, bytes, bytes, int, int, int, int, int]
"""Parsed IP header: protocol, source, destination, packet length, offset of the next header, fragment identification,
fragment offset, and the packet's discriminator."""


def _ipv4(data: bytes) -> _Head:
    first, length, mark, fragments, protocol, source, destination = _IPV4.unpack_from(data)
    at = (first & 0x0F) * 4
    if at < _IPV4.size:
        raise Malformed(f"IPv4: invalid header length of {at} bytes")
    fragment = mark if fragments & _IPV4_FRAGMENT_MASK else NO_FRAGMENT
    return protocol, source, destination, length, at, fragment, fragments & _IPV4_OFFSET_MASK, mark


def _ipv6(data: bytes) -> _Head:
    length, protocol, source, destination = _IPV6.unpack_from(data)
    at, fragment, offset = _IPV6.size, NO_FRAGMENT, 0
    while protocol in _EXTENSIONS and not offset:  # only the first fragment carries further headers
        if protocol == _FRAGMENT_HEADER:
            offset, fragment = _FRAGMENT.unpack_from(data, at)
            offset >>= 3
        least, unit = _EXTENSIONS[protocol]
        protocol, at = data[at], at + least + unit * data[at + 1]
    return protocol, source, destination, length and length + _IPV6.size, at, fragment, offset, 0


HEADERS: Final = {4: _ipv4, 6: _ipv6}
"""Maps an IP version to its header parser. On a truncated header, a parser raises MalformedPacket, struct.error or
IndexError."""


# --- link layer

_TYPE_V4: Final = 0x0800
_TYPE_V6: Final = 0x86DD
_VLAN: Final = frozenset({0x8100, 0x88A8, 0x9100, 0x9200, 0x9300})
"""EtherTypes of IEEE 802.1Q and 802.1ad VLAN tags, and legacy types of the outer tag."""
_MPLS: Final = frozenset({0x8847, 0x8848})
_PPPOE: Final = 0x8864
"""EtherType of PPPoE session packets (RFC 2516). Discovery packets have type 0x8863."""
_LENGTH_MAX: Final = 1500
"""Highest value of the EtherType field that denotes a length, in which case an LLC header follows (IEEE 802.3)."""
_SNAP: Final = b"\xaa\xaa\x03\0\0\0"
"""LLC header for SNAP, which is followed by an EtherType (RFC 1042)."""
_TYPE_NAMES: Final = {0x0806: "ARP", 0x8863: "PPPoE discovery", 0x88CC: "LLDP"}
_PPP_TYPES: Final = {0x0021: _TYPE_V4, 0x0057: _TYPE_V6, 0x0281: 0x8847, 0x0283: 0x8848}
"""Maps a PPP protocol number (IANA, PPP DLL protocol numbers) to its EtherType."""
_FAMILIES: Final = {2: 4, 10: 6, 24: 6, 28: 6, 30: 6}
"""Maps AF_INET, and the AF_INET6 values of Linux, NetBSD, FreeBSD and macOS, to the IP version."""
_NFLOG_PAYLOAD: Final = 9
"""NFULA_PAYLOAD from linux/netfilter/nfnetlink_log.h."""


class Malformed(Exception):
    """Raised when a frame appears to be TCP or UDP over IP but is invalid or truncated."""


class Other(Exception):
    """Raised when a frame is neither TCP nor UDP over IP. The message names the kind of packet."""


def _u16(data: bytes, at: int, what: str) -> int:
    if len(data) < at + 2:
        raise Malformed(f"{what}: truncated header")
    return data[at] << 8 | data[at + 1]


def _by_type(kind: int, data: bytes, at: int) -> int:
    """Returns the offset of the IP packet, skipping any encapsulation headers. `ether_type` identifies the header at
    `offset`."""
    while kind not in (_TYPE_V4, _TYPE_V6):
        if kind in _VLAN:
            kind, at = _u16(data, at + 2, "VLAN"), at + 4
        elif kind in _MPLS:
            return _mpls(data, at)
        elif kind == _PPPOE:
            return _ppp(data, at + 6)
        elif kind <= _LENGTH_MAX:
            if data[at : at + 6] != _SNAP:
                raise Other("LLC")
            kind, at = _u16(data, at + 6, "SNAP"), at + 8
        else:
            raise Other(_TYPE_NAMES.get(kind) or f"Ethernet type 0x{kind:04x}")
    return at


def _mpls(data: bytes, at: int) -> int:
    """Returns the offset of the IP packet after an MPLS label stack. The IP version can be inferred only from the first
    bits after the last label (RFC 4928)."""
    while True:
        _u16(data, at + 2, "MPLS")
        at += 4
        if data[at - 2] & 1:
            break
    if data[at : at + 1] and data[at] >> 4 in (4, 6):
        return at
    raise Other("MPLS without IP")


def _ppp(data: bytes, at: int) -> int:
    """Returns the offset of the IP packet after a PPP header. The address field, the control field and the first
    protocol byte are optional (RFC 1661 and 1662)."""
    if data[at : at + 2] == b"\xff\x03":
        at += 2
    if data[at : at + 1] and data[at] & 1:
        protocol, at = data[at], at + 1
    else:
        protocol, at = _u16(data, at, "PPP"), at + 2
    if protocol not in _PPP_TYPES:
        raise Other(f"PPP protocol 0x{protocol:04x}")
    return _by_type(_PPP_TYPES[protocol], data, at)


def _typed(name: str, kind_at: int, at: int) -> Callable[[bytes], int]:
    """Returns a function that locates the IP packet after a link header of `header_bytes` bytes with an EtherType at
    `type_offset`."""
    return lambda data: _by_type(_u16(data, kind_at, name), data, at)


_cisco: Final = _typed("Cisco HDLC", 2, 4)


def _serial(data: bytes) -> int:
    """Returns the offset of the IP packet in a serial frame. The first byte distinguishes PPP from Cisco HDLC framing
    (RFC 1547, section 4.3.1)."""
    return _cisco(data) if data[:1] in (b"\x0f", b"\x8f") else _ppp(data, 0)


def _loopback(data: bytes) -> int:
    """Returns the offset of the IP packet in a BSD loopback frame, which starts with an address family in the byte
    order of the capturing host."""
    family = data[:4]
    if len(family) < 4:
        raise Malformed("loopback: truncated header")
    if int.from_bytes(family, "little") not in _FAMILIES and int.from_bytes(family) not in _FAMILIES:
        raise Other(f"address family {min(int.from_bytes(family, 'little'), int.from_bytes(family))}")
    return 4


def _nflog(data: bytes) -> int:
    """Returns the offset of the IP packet in an NFLOG frame.

    The frame is a list of attributes, one of which is the packet. Each starts with its length (including this 4-byte
    header) and type, in the byte order of the capturing host."""
    if data[:1] and data[0] not in _FAMILIES:
        raise Other(f"NFLOG of address family {data[0]}")
    at = 4
    order = "<" if len(data) > 5 and data[at] > data[at + 1] else ">"
    while len(data) >= at + 4:
        length, kind = struct.unpack_from(f"{order}HH", data, at)
        if kind & 0x7FFF == _NFLOG_PAYLOAD:
            return at + 4
        if length < 4:
            break
        at += (length + 3) & ~3
    raise Malformed("NFLOG: frame contains no packet")


class Link(NamedTuple):
    """A supported link type: its name and the function that locates the IP packet in a frame."""

    name: str
    below: Callable[[bytes], int]


LINKS: Final[dict[int, Link]] = {
    0: Link("NULL (BSD loopback)", _loopback),
    1: Link("EN10MB (Ethernet)", _typed("Ethernet", 12, 14)),
    9: Link("PPP", _serial),
    12: Link("RAW", lambda _data: 0),
    14: Link("RAW", lambda _data: 0),
    50: Link("PPP_SERIAL", _serial),
    51: Link("PPP_ETHER (PPPoE)", lambda data: _ppp(data, 6)),
    101: Link("RAW", lambda _data: 0),
    104: Link("C_HDLC (Cisco)", _cisco),
    108: Link("LOOP (OpenBSD loopback)", _loopback),
    113: Link("LINUX_SLL (cooked)", _typed("LINUX_SLL", 14, 16)),
    228: Link("IPV4", lambda _data: 0),
    229: Link("IPV6", lambda _data: 0),
    239: Link("NFLOG", _nflog),
    276: Link("LINUX_SLL2 (cooked)", _typed("LINUX_SLL2", 0, 20)),
}
"""Supported link types, by their numbers in capture files and in libpcap."""
