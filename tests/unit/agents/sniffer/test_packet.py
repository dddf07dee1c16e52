"""Tests of the sniffer's packet decoding for each link type and encapsulation, of the exclusion of cluster traffic, and
of the deduplication of packets that several interfaces see."""

import struct

import pytest

from rocinante.agents.sniffer.capture import PacketDeduplicator
from rocinante.agents.sniffer.constants import DEDUP_PACKETS_MAX
from rocinante.agents.sniffer.packet import LINK_LAYERS, CapturedPacket, MalformedPacket, UnsupportedPacket, get_decoder
from rocinante.agents.sniffer.sniffer import ClusterEndpointResolver
from rocinante.flows import format_endpoint
from rocinante.net.resolver import HostResolver
from tests.support.fake_resolver import FakeDns
from tests.unit.agents.sniffer.packets import add_vlan_tags, ethernet_frame, ip_packet, ipv6_with_headers

TCP_V4_LINE = "tcp 10.0.0.1:40000 > 10.0.0.2:80 SA seq=7 ack=9 data=100"
UDP_V6_LINE = "udp [2001:db8::1]:5000 > [2001:db8::2]:53 data=10"


def format_packet(packet: CapturedPacket) -> str:
    """Formats a packet as `tcp 10.0.0.1:1 > 10.0.0.2:2 length`, followed by any fields with non-default values."""
    result = (
        f"{'tcp' if packet.protocol == 6 else 'udp'} {format_endpoint(packet.source, packet.source_port)} > "
        f"{format_endpoint(packet.destination, packet.destination_port)} {packet.length_bytes}"
    )
    if packet.flags:
        result += f" flags={packet.flags:#x} seq={packet.sequence} ack={packet.acknowledgement}"
    if packet.fragment_id >= 0:
        result += f" fragment={packet.fragment_id}"
    return result if packet.has_ports else result + " later"


TCP_TEXT = "tcp 10.0.0.1:40000 > 10.0.0.2:80 140 flags=0x12 seq=7 ack=9"
UDP_TEXT = "udp [2001:db8::1]:5000 > [2001:db8::2]:53 58"


def sll(ether_type: int, data: bytes) -> bytes:
    return struct.pack(">HHH8sH", 0, 1, 6, b"\1" * 8, ether_type) + data


def sll2(ether_type: int, data: bytes) -> bytes:
    return struct.pack(">HHiHBB8s", ether_type, 0, 3, 1, 0, 6, b"\1" * 8) + data


def raw_ip(line: str) -> bytes:
    return bytes(ip_packet(line))


def ether(ether_type: int, *parts: bytes) -> bytes:
    return b"\2" * 12 + struct.pack(">H", ether_type) + b"".join(parts)


def mpls(*labels: int) -> bytes:
    return b"".join(
        struct.pack(">I", label << 12 | (position == len(labels)) << 8 | 64) for position, label in enumerate(labels, 1)
    )


def nflog(order: str, data: bytes, family: int = 2) -> bytes:
    """Builds an NFLOG frame with a padded 5-byte prefix attribute and the packet."""
    prefix = struct.pack(order + "HH", 9, 10) + b"drop\0" + bytes(3)
    return bytes((family, 0, 0, 7)) + prefix + struct.pack(order + "HH", 4 + len(data), 9) + data


def pppoe(protocol: bytes, data: bytes) -> bytes:
    return struct.pack(">BBHH", 0x11, 0, 7, len(protocol + data)) + protocol + data


SNAP = b"\xaa\xaa\3\0\0\0"

ENCAPSULATED_CASES = [
    pytest.param(1, ether(0x8864, pppoe(b"\0\x21", raw_ip(TCP_V4_LINE))), TCP_TEXT, id="PPPoE"),
    pytest.param(1, ether(0x8864, pppoe(b"\0\x57", raw_ip(UDP_V6_LINE))), UDP_TEXT, id="PPPoE v6"),
    pytest.param(
        1, ether(0x8864, pppoe(b"\x21", raw_ip(TCP_V4_LINE))), TCP_TEXT, id="PPPoE with a compressed protocol field"
    ),
    pytest.param(
        1, ether(0x8100, b"\0\7\x88\x64", pppoe(b"\0\x21", raw_ip(TCP_V4_LINE))), TCP_TEXT, id="PPPoE in a vlan"
    ),
    pytest.param(1, ether(0x88A8, b"\0\7\x81\0\0\x09\x08\0", raw_ip(TCP_V4_LINE)), TCP_TEXT, id="QinQ"),
    pytest.param(1, ether(0x8847, mpls(16), raw_ip(TCP_V4_LINE)), TCP_TEXT, id="MPLS"),
    pytest.param(1, ether(0x8847, mpls(16, 17, 18), raw_ip(UDP_V6_LINE)), UDP_TEXT, id="three MPLS labels"),
    pytest.param(1, ether(8 + len(raw_ip(TCP_V4_LINE)), SNAP, b"\x08\0", raw_ip(TCP_V4_LINE)), TCP_TEXT, id="SNAP"),
    pytest.param(9, b"\0\x21" + raw_ip(TCP_V4_LINE), TCP_TEXT, id="PPP"),
    pytest.param(9, b"\xff\3\0\x57" + raw_ip(UDP_V6_LINE), UDP_TEXT, id="PPP with address and control"),
    pytest.param(50, b"\xff\3\0\x21" + raw_ip(TCP_V4_LINE), TCP_TEXT, id="PPP_SERIAL"),
    pytest.param(50, b"\x0f\0\x08\0" + raw_ip(TCP_V4_LINE), TCP_TEXT, id="Cisco framing in PPP_SERIAL"),
    pytest.param(51, pppoe(b"\0\x21", raw_ip(TCP_V4_LINE)), TCP_TEXT, id="PPP_ETHER"),
    pytest.param(104, b"\x0f\0\x86\xdd" + raw_ip(UDP_V6_LINE), UDP_TEXT, id="Cisco HDLC"),
    pytest.param(108, struct.pack(">I", 2) + raw_ip(TCP_V4_LINE), TCP_TEXT, id="OpenBSD loopback"),
    pytest.param(0, struct.pack(">I", 30) + raw_ip(UDP_V6_LINE), UDP_TEXT, id="macOS loopback, big endian"),
    pytest.param(113, sll(0x8864, pppoe(b"\0\x21", raw_ip(TCP_V4_LINE))), TCP_TEXT, id="cooked with PPPoE"),
    pytest.param(239, nflog("<", raw_ip(TCP_V4_LINE)), TCP_TEXT, id="NFLOG"),
    pytest.param(239, nflog(">", raw_ip(UDP_V6_LINE), 10), UDP_TEXT, id="NFLOG, big endian"),
]


@pytest.mark.parametrize(
    ("link_type", "data", "expected"),
    [
        *ENCAPSULATED_CASES,
        pytest.param(1, ethernet_frame(TCP_V4_LINE), TCP_TEXT, id="ethernet v4"),
        pytest.param(1, ethernet_frame(UDP_V6_LINE), UDP_TEXT, id="ethernet v6"),
        pytest.param(1, add_vlan_tags(ethernet_frame(TCP_V4_LINE), 100), TCP_TEXT, id="vlan"),
        pytest.param(1, add_vlan_tags(ethernet_frame(UDP_V6_LINE), 100, 200), UDP_TEXT, id="two vlans"),
        pytest.param(1, ethernet_frame(TCP_V4_LINE) + b"\0" * 6, TCP_TEXT, id="padded to the minimum frame"),
        pytest.param(1, ethernet_frame(TCP_V4_LINE)[:96], TCP_TEXT, id="truncated by the snaplen after the header"),
        pytest.param(101, raw_ip(TCP_V4_LINE), TCP_TEXT, id="raw v4"),
        pytest.param(101, raw_ip(UDP_V6_LINE), UDP_TEXT, id="raw v6"),
        pytest.param(228, raw_ip(TCP_V4_LINE), TCP_TEXT, id="link type IPV4"),
        pytest.param(113, sll(0x0800, raw_ip(TCP_V4_LINE)), TCP_TEXT, id="cooked"),
        pytest.param(
            113, sll(0x8100, struct.pack(">HH", 100, 0x0800) + raw_ip(TCP_V4_LINE)), TCP_TEXT, id="cooked with a vlan"
        ),
        pytest.param(276, sll2(0x86DD, raw_ip(UDP_V6_LINE)), UDP_TEXT, id="cooked 2"),
        pytest.param(0, struct.pack("=I", 2) + raw_ip(TCP_V4_LINE), TCP_TEXT, id="BSD loopback"),
    ],
)
def test_decoder_handles_link_types(link_type: int, data: bytes, expected: str) -> None:
    assert format_packet(get_decoder(link_type)(data, len(data))) == expected


@pytest.mark.parametrize(
    ("link_type", "data", "protocol_name"),
    [
        (1, ether(0x0806, bytes(28)), "ARP"),
        (1, ethernet_frame("udp 10.0.0.1:1 > 10.0.0.2:2").replace(b"\x40\x11", b"\x40\x01"), "ICMP"),
        (1, ethernet_frame("udp 10.0.0.1:1 > 10.0.0.2:2").replace(b"\x40\x11", b"\x40\x59"), "IP protocol 89"),
        (1, ether(0x26, b"\x42\x42\3", bytes(40)), "LLC"),
        (1, ether(0x8864, pppoe(b"\xc0\x21", bytes(8))), "PPP protocol 0xc021"),
        (1, ether(0x88B5, bytes(40)), "Ethernet type 0x88b5"),
        (1, ether(0x8847, mpls(16), bytes(40)), "MPLS without IP"),
        (0, struct.pack("=I", 7) + bytes(30), "address family 7"),
        (239, nflog("<", bytes(30), 7), "NFLOG of address family 7"),
    ],
)
def test_unsupported_packet_error_names_protocol(link_type: int, data: bytes, protocol_name: str) -> None:
    with pytest.raises(UnsupportedPacket) as error:
        get_decoder(link_type)(data, len(data))
    assert str(error.value) == protocol_name


def ipv4_fragment(offset_units: int, more_fragments: bool, payload: bytes) -> bytes:
    packet = bytearray(raw_ip("udp 10.0.0.1:5000 > 10.0.0.2:53"))[:20] + payload
    packet[2:4] = struct.pack(">H", len(packet))
    packet[4:8] = struct.pack(">HH", 77, offset_units | (0x2000 if more_fragments else 0))
    return bytes(packet)


def test_decoder_handles_ipv4_fragments() -> None:
    decode = get_decoder(101)
    first = ipv4_fragment(0, True, struct.pack(">HHHH", 5000, 53, 3008, 0) + b"x" * 1472)
    later = ipv4_fragment(185, False, b"x" * 1528)
    assert format_packet(decode(first, len(first))) == "udp 10.0.0.1:5000 > 10.0.0.2:53 1500 fragment=77"
    # The payload of a non-first fragment must not be parsed as ports.
    assert format_packet(decode(later, len(later))) == "udp 10.0.0.1:0 > 10.0.0.2:0 1548 fragment=77 later"


HOP_BY_HOP = (0, b"\0" + b"\1\4" + b"\0" * 4)
ROUTING = (43, b"\0" + b"\0" * 6)
DESTINATION = (60, b"\0" + b"\1\4" + b"\0" * 4)


def ipv6_fragment_header(offset_units: int, more_fragments: bool) -> tuple[int, bytes]:
    return 44, b"\0" + struct.pack(">HI", offset_units << 3 | more_fragments, 99)


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ([HOP_BY_HOP], "udp [2001:db8::1]:5000 > [2001:db8::2]:53 66"),
        ([HOP_BY_HOP, ROUTING, DESTINATION], "udp [2001:db8::1]:5000 > [2001:db8::2]:53 82"),
        ([ipv6_fragment_header(0, True)], "udp [2001:db8::1]:5000 > [2001:db8::2]:53 66 fragment=99"),
        ([ipv6_fragment_header(3, False)], "udp [2001:db8::1]:0 > [2001:db8::2]:0 66 fragment=99 later"),
        ([HOP_BY_HOP, ipv6_fragment_header(3, False)], "udp [2001:db8::1]:0 > [2001:db8::2]:0 74 fragment=99 later"),
    ],
)
def test_decoder_skips_ipv6_extension_headers(headers: list[tuple[int, bytes]], expected: str) -> None:
    data = ipv6_with_headers(headers, UDP_V6_LINE)
    assert format_packet(get_decoder(101)(data, len(data))) == expected


def test_offloaded_segment_uses_wire_length() -> None:
    """With TSO, the total length is 0 because the NIC sets it for each segment. The length on the wire is used
    instead."""
    data = bytearray(ethernet_frame(TCP_V4_LINE))
    data[16:18] = b"\0\0"
    packet = get_decoder(1)(bytes(data[:96]), 9_014)
    assert packet is not None
    assert packet.length_bytes == 9_000


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        pytest.param(ethernet_frame(TCP_V4_LINE)[:48], TCP_TEXT, id="TCP, up to its flags"),
        pytest.param(ethernet_frame("tcp [2001:db8::1]:40000 > [2001:db8::2]:80 SA seq=7 ack=9 data=100")[:68],
                     "tcp [2001:db8::1]:40000 > [2001:db8::2]:80 160 flags=0x12 seq=7 ack=9", id="TCP over IPv6 at 68"),
        pytest.param(add_vlan_tags(ethernet_frame(UDP_V6_LINE), 1, 2)[:68], UDP_TEXT, id="UDP over IPv6 in "
        "two VLANs at 68"),
    ],
)  # fmt: skip
def test_header_truncated_after_required_fields_is_decoded(data: bytes, expected: str) -> None:
    assert format_packet(get_decoder(1)(data, 1_500)) == expected


@pytest.mark.parametrize("length", [14, 20, 33, 34, 40, 47])
def test_short_frame_is_malformed(length: int) -> None:
    data = ethernet_frame(TCP_V4_LINE)[:length]
    with pytest.raises(MalformedPacket):
        get_decoder(1)(data, len(data))


def test_unknown_link_type_error_lists_supported_types() -> None:
    with pytest.raises(ValueError, match=r"link type 105 is not supported; supported types: .*EN10MB"):
        get_decoder(105)
    assert all(get_decoder(number) for number in LINK_LAYERS)


def test_excluded_endpoints_follow_dns_changes() -> None:
    names = FakeDns(node1="192.0.2.1 2001:db8::1")
    resolver = ClusterEndpointResolver(HostResolver(names, cache_ttl_s=0.0))
    endpoints = ["node1:1", "192.0.2.9:2", "late:3"]
    fixed = (bytes((192, 0, 2, 9)), 2)
    assert resolver.resolve_endpoints(endpoints) == {
        (bytes((192, 0, 2, 1)), 1),
        (bytes.fromhex("20010db8" + "0" * 23 + "1"), 1),
        fixed,
    }
    names |= {"node1": ("192.0.2.3",), "late": ("192.0.2.4",)}
    assert resolver.resolve_endpoints(endpoints) == {(bytes((192, 0, 2, 3)), 1), (bytes((192, 0, 2, 4)), 3), fixed}
    names.clear()  # if resolution fails, the last known addresses are kept
    assert resolver.resolve_endpoints(endpoints) == {(bytes((192, 0, 2, 3)), 1), (bytes((192, 0, 2, 4)), 3), fixed}


SAMPLE_PACKET = get_decoder(1)(ethernet_frame("udp 192.0.2.1:5000 > 192.0.2.9:53 data=100"), 142)


def count_new(deduplicator: PacketDeduplicator, *interfaces: str, packet: CapturedPacket = SAMPLE_PACKET) -> int:
    return sum(deduplicator.is_new(packet, interface) for interface in interfaces)


def test_deduplicator_uses_highest_per_interface_count() -> None:
    assert count_new(PacketDeduplicator(), "br0", "p0") == 1
    assert count_new(PacketDeduplicator(), "br0", "br0", "br0", "p0", "p0", "p0") == 3
    assert count_new(PacketDeduplicator(), *["br0", "p0"] * 10) == 10
    assert count_new(PacketDeduplicator(), "bond0", "eth0", "bond0", "eth1") == 2
    assert count_new(PacketDeduplicator(), "a", "b", "c", "b", "c", "a", "a") == 3


def test_deduplicator_distinguishes_packets_of_one_flow() -> None:
    deduplicator = PacketDeduplicator()
    assert count_new(deduplicator, "eth0") == 1
    assert count_new(deduplicator, "eth1", packet=SAMPLE_PACKET._replace(discriminator=7)) == 1


def test_deduplicator_matches_vlan_tagged_copy() -> None:
    tagged = add_vlan_tags(ethernet_frame("udp 192.0.2.1:5000 > 192.0.2.9:53 data=100"), 5)
    deduplicator = PacketDeduplicator()
    assert (
        count_new(deduplicator, "eth0", packet=get_decoder(1)(tagged, len(tagged))) + count_new(deduplicator, "eth0.5")
        == 1
    )


@pytest.mark.slow
def test_deduplicator_expires_entries_only_when_drained_or_full() -> None:
    deduplicator = PacketDeduplicator()
    deduplicator.expire(100.0, drained=True)
    assert count_new(deduplicator, "eth0") == 1
    deduplicator.expire(109.0, drained=False)
    deduplicator.expire(109.0, drained=True)
    assert count_new(deduplicator, "br0") == 0, "the bridge's copy was read slightly later"
    deduplicator.expire(119.0, drained=True)
    deduplicator.expire(129.0, drained=True)
    assert not deduplicator._current_counts
    assert not deduplicator._previous_counts
    for number in range(DEDUP_PACKETS_MAX):
        count_new(deduplicator, "eth0", packet=SAMPLE_PACKET._replace(discriminator=number))
    deduplicator.expire(129.1, drained=False)
    assert not deduplicator._current_counts
