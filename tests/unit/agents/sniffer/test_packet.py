"""Tests of the sniffer's packet decoding for each link type and encapsulation, of the exclusion of cluster traffic, and
of the deduplication of packets that several interfaces see."""

from __future__ import annotations

import struct

import pytest

from rocinante.agents.sniffer.bounds import ALIKE_MAX
from rocinante.agents.sniffer.capture import Once
from rocinante.agents.sniffer.packet import LINKS, Malformed, Other, Packet, decoder
from rocinante.agents.sniffer.sniffer import OwnEndpoints
from rocinante.flows import format_endpoint
from rocinante.net.resolver import Resolver
from tests.support.fake_resolver import Names
from tests.unit.agents.sniffer.packets import frame, ip_packet, ipv6_with, vlan

V4 = "tcp 10.0.0.1:40000 > 10.0.0.2:80 SA seq=7 ack=9 data=100"
V6 = "udp [2001:db8::1]:5000 > [2001:db8::2]:53 data=10"


def text(packet: Packet) -> str:
    """Formats a packet as `tcp 10.0.0.1:1 > 10.0.0.2:2 length`, followed by any fields with non-default values."""
    made = (
        f"{'tcp' if packet.protocol == 6 else 'udp'} {format_endpoint(packet.source, packet.source_port)} > "
        f"{format_endpoint(packet.destination, packet.destination_port)} {packet.length_bytes}"
    )
    if packet.flags:
        made += f" flags={packet.flags:#x} seq={packet.sequence} ack={packet.acknowledgement}"
    if packet.fragment >= 0:
        made += f" fragment={packet.fragment}"
    return made if packet.has_ports else made + " later"


TCP_TEXT = "tcp 10.0.0.1:40000 > 10.0.0.2:80 140 flags=0x12 seq=7 ack=9"
UDP_TEXT = "udp [2001:db8::1]:5000 > [2001:db8::2]:53 58"


def sll(kind: int, data: bytes) -> bytes:
    return struct.pack(">HHH8sH", 0, 1, 6, b"\1" * 8, kind) + data


def sll2(kind: int, data: bytes) -> bytes:
    return struct.pack(">HHiHBB8s", kind, 0, 3, 1, 0, 6, b"\1" * 8) + data


def raw(line: str) -> bytes:
    return bytes(ip_packet(line))


def ether(kind: int, *parts: bytes) -> bytes:
    return b"\2" * 12 + struct.pack(">H", kind) + b"".join(parts)


def mpls(*labels: int) -> bytes:
    return b"".join(
        struct.pack(">I", label << 12 | (at == len(labels)) << 8 | 64) for at, label in enumerate(labels, 1)
    )


def nflog(order: str, data: bytes, family: int = 2) -> bytes:
    """Builds an NFLOG frame with a padded 5-byte prefix attribute and the packet."""
    prefix = struct.pack(order + "HH", 9, 10) + b"drop\0" + bytes(3)
    return bytes((family, 0, 0, 7)) + prefix + struct.pack(order + "HH", 4 + len(data), 9) + data


def pppoe(protocol: bytes, data: bytes) -> bytes:
    return struct.pack(">BBHH", 0x11, 0, 7, len(protocol + data)) + protocol + data


SNAP = b"\xaa\xaa\3\0\0\0"

WRAPPED = [
    pytest.param(1, ether(0x8864, pppoe(b"\0\x21", raw(V4))), TCP_TEXT, id="PPPoE"),
    pytest.param(1, ether(0x8864, pppoe(b"\0\x57", raw(V6))), UDP_TEXT, id="PPPoE v6"),
    pytest.param(1, ether(0x8864, pppoe(b"\x21", raw(V4))), TCP_TEXT, id="PPPoE with a compressed protocol field"),
    pytest.param(1, ether(0x8100, b"\0\7\x88\x64", pppoe(b"\0\x21", raw(V4))), TCP_TEXT, id="PPPoE in a vlan"),
    pytest.param(1, ether(0x88A8, b"\0\7\x81\0\0\x09\x08\0", raw(V4)), TCP_TEXT, id="QinQ"),
    pytest.param(1, ether(0x8847, mpls(16), raw(V4)), TCP_TEXT, id="MPLS"),
    pytest.param(1, ether(0x8847, mpls(16, 17, 18), raw(V6)), UDP_TEXT, id="three MPLS labels"),
    pytest.param(1, ether(8 + len(raw(V4)), SNAP, b"\x08\0", raw(V4)), TCP_TEXT, id="SNAP"),
    pytest.param(9, b"\0\x21" + raw(V4), TCP_TEXT, id="PPP"),
    pytest.param(9, b"\xff\3\0\x57" + raw(V6), UDP_TEXT, id="PPP with address and control"),
    pytest.param(50, b"\xff\3\0\x21" + raw(V4), TCP_TEXT, id="PPP_SERIAL"),
    pytest.param(50, b"\x0f\0\x08\0" + raw(V4), TCP_TEXT, id="Cisco framing in PPP_SERIAL"),
    pytest.param(51, pppoe(b"\0\x21", raw(V4)), TCP_TEXT, id="PPP_ETHER"),
    pytest.param(104, b"\x0f\0\x86\xdd" + raw(V6), UDP_TEXT, id="Cisco HDLC"),
    pytest.param(108, struct.pack(">I", 2) + raw(V4), TCP_TEXT, id="OpenBSD loopback"),
    pytest.param(0, struct.pack(">I", 30) + raw(V6), UDP_TEXT, id="macOS loopback, big endian"),
    pytest.param(113, sll(0x8864, pppoe(b"\0\x21", raw(V4))), TCP_TEXT, id="cooked with PPPoE"),
    pytest.param(239, nflog("<", raw(V4)), TCP_TEXT, id="NFLOG"),
    pytest.param(239, nflog(">", raw(V6), 10), UDP_TEXT, id="NFLOG, big endian"),
]


@pytest.mark.parametrize(
    ("link_type", "data", "expected"),
    [
        *WRAPPED,
        pytest.param(1, frame(V4), TCP_TEXT, id="ethernet v4"),
        pytest.param(1, frame(V6), UDP_TEXT, id="ethernet v6"),
        pytest.param(1, vlan(frame(V4), 100), TCP_TEXT, id="vlan"),
        pytest.param(1, vlan(frame(V6), 100, 200), UDP_TEXT, id="two vlans"),
        pytest.param(1, frame(V4) + b"\0" * 6, TCP_TEXT, id="padded to the minimum frame"),
        pytest.param(1, frame(V4)[:96], TCP_TEXT, id="truncated by the snaplen after the header"),
        pytest.param(101, raw(V4), TCP_TEXT, id="raw v4"),
        pytest.param(101, raw(V6), UDP_TEXT, id="raw v6"),
        pytest.param(228, raw(V4), TCP_TEXT, id="link type IPV4"),
        pytest.param(113, sll(0x0800, raw(V4)), TCP_TEXT, id="cooked"),
        pytest.param(113, sll(0x8100, struct.pack(">HH", 100, 0x0800) + raw(V4)), TCP_TEXT, id="cooked with a vlan"),
        pytest.param(276, sll2(0x86DD, raw(V6)), UDP_TEXT, id="cooked 2"),
        pytest.param(0, struct.pack("=I", 2) + raw(V4), TCP_TEXT, id="BSD loopback"),
    ],
)
def test_link_types(link_type: int, data: bytes, expected: str) -> None:
    assert text(decoder(link_type)(data, len(data))) == expected


@pytest.mark.parametrize(
    ("link_type", "data", "what"),
    [
        (1, ether(0x0806, bytes(28)), "ARP"),
        (1, frame("udp 10.0.0.1:1 > 10.0.0.2:2").replace(b"\x40\x11", b"\x40\x01"), "ICMP"),
        (1, frame("udp 10.0.0.1:1 > 10.0.0.2:2").replace(b"\x40\x11", b"\x40\x59"), "IP protocol 89"),
        (1, ether(0x26, b"\x42\x42\3", bytes(40)), "LLC"),
        (1, ether(0x8864, pppoe(b"\xc0\x21", bytes(8))), "PPP protocol 0xc021"),
        (1, ether(0x88B5, bytes(40)), "Ethernet type 0x88b5"),
        (1, ether(0x8847, mpls(16), bytes(40)), "MPLS without IP"),
        (0, struct.pack("=I", 7) + bytes(30), "address family 7"),
        (239, nflog("<", bytes(30), 7), "NFLOG of address family 7"),
    ],
)
def test_what_is_neither_tcp_nor_udp_is_named(link_type: int, data: bytes, what: str) -> None:
    with pytest.raises(Other) as told:
        decoder(link_type)(data, len(data))
    assert str(told.value) == what


def fragment4(offset_units: int, more: bool, payload: bytes) -> bytes:
    packet = bytearray(raw("udp 10.0.0.1:5000 > 10.0.0.2:53"))[:20] + payload
    packet[2:4] = struct.pack(">H", len(packet))
    packet[4:8] = struct.pack(">HH", 77, offset_units | (0x2000 if more else 0))
    return bytes(packet)


def test_ipv4_fragments() -> None:
    decode = decoder(101)
    first = fragment4(0, True, struct.pack(">HHHH", 5000, 53, 3008, 0) + b"x" * 1472)
    later = fragment4(185, False, b"x" * 1528)
    assert text(decode(first, len(first))) == "udp 10.0.0.1:5000 > 10.0.0.2:53 1500 fragment=77"
    # The payload of a non-first fragment must not be parsed as ports.
    assert text(decode(later, len(later))) == "udp 10.0.0.1:0 > 10.0.0.2:0 1548 fragment=77 later"


HOP_BY_HOP = (0, b"\0" + b"\1\4" + b"\0" * 4)
ROUTING = (43, b"\0" + b"\0" * 6)
DESTINATION = (60, b"\0" + b"\1\4" + b"\0" * 4)


def fragment6(offset_units: int, more: bool) -> tuple[int, bytes]:
    return 44, b"\0" + struct.pack(">HI", offset_units << 3 | more, 99)


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ([HOP_BY_HOP], "udp [2001:db8::1]:5000 > [2001:db8::2]:53 66"),
        ([HOP_BY_HOP, ROUTING, DESTINATION], "udp [2001:db8::1]:5000 > [2001:db8::2]:53 82"),
        ([fragment6(0, True)], "udp [2001:db8::1]:5000 > [2001:db8::2]:53 66 fragment=99"),
        ([fragment6(3, False)], "udp [2001:db8::1]:0 > [2001:db8::2]:0 66 fragment=99 later"),
        ([HOP_BY_HOP, fragment6(3, False)], "udp [2001:db8::1]:0 > [2001:db8::2]:0 74 fragment=99 later"),
    ],
)
def test_ipv6_extension_headers(headers: list[tuple[int, bytes]], expected: str) -> None:
    data = ipv6_with(headers, V6)
    assert text(decoder(101)(data, len(data))) == expected


def test_length_of_a_segment_before_offload_has_cut_it() -> None:
    """With TSO, the total length is 0 because the NIC sets it for each segment. The length on the wire is used
    instead."""
    data = bytearray(frame(V4))
    data[16:18] = b"\0\0"
    packet = decoder(1)(bytes(data[:96]), 9_014)
    assert packet is not None
    assert packet.length_bytes == 9_000


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        pytest.param(frame(V4)[:48], TCP_TEXT, id="TCP, up to its flags"),
        pytest.param(frame("tcp [2001:db8::1]:40000 > [2001:db8::2]:80 SA seq=7 ack=9 data=100")[:68],
                     "tcp [2001:db8::1]:40000 > [2001:db8::2]:80 160 flags=0x12 seq=7 ack=9", id="TCP over IPv6 at 68"),
        pytest.param(vlan(frame(V6), 1, 2)[:68], UDP_TEXT, id="UDP over IPv6 in two VLANs at 68"),
    ],
)  # fmt: skip
def test_a_header_that_is_cut_off_behind_what_is_needed(data: bytes, expected: str) -> None:
    assert text(decoder(1)(data, 1_500)) == expected


@pytest.mark.parametrize("cut", [14, 20, 33, 34, 40, 47])
def test_too_short_is_malformed(cut: int) -> None:
    data = frame(V4)[:cut]
    with pytest.raises(Malformed):
        decoder(1)(data, len(data))


def test_an_unknown_link_type_names_the_known_ones() -> None:
    with pytest.raises(ValueError, match=r"link type 105 is not supported; supported types: .*EN10MB"):
        decoder(105)
    assert all(decoder(number) for number in LINKS)


def test_nodes_that_move_stay_left_out() -> None:
    names = Names(node1="192.0.2.1 2001:db8::1")
    own = OwnEndpoints(Resolver(names, fresh_s=0.0))
    endpoints = ["node1:1", "192.0.2.9:2", "late:3"]
    fixed = (bytes((192, 0, 2, 9)), 2)
    assert own.look(endpoints) == {(bytes((192, 0, 2, 1)), 1), (bytes.fromhex("20010db8" + "0" * 23 + "1"), 1), fixed}
    names |= {"node1": ("192.0.2.3",), "late": ("192.0.2.4",)}
    assert own.look(endpoints) == {(bytes((192, 0, 2, 3)), 1), (bytes((192, 0, 2, 4)), 3), fixed}
    names.clear()  # if resolution fails, the last known addresses are kept
    assert own.look(endpoints) == {(bytes((192, 0, 2, 3)), 1), (bytes((192, 0, 2, 4)), 3), fixed}


ONE = decoder(1)(frame("udp 192.0.2.1:5000 > 192.0.2.9:53 data=100"), 142)


def counted(seen: Once, *interfaces: str, packet: Packet = ONE) -> int:
    return sum(seen.is_new(packet, interface) for interface in interfaces)


def test_it_counts_as_often_as_the_interface_has_seen_it_that_saw_it_most() -> None:
    assert counted(Once(), "br0", "p0") == 1
    assert counted(Once(), "br0", "br0", "br0", "p0", "p0", "p0") == 3
    assert counted(Once(), *["br0", "p0"] * 10) == 10
    assert counted(Once(), "bond0", "eth0", "bond0", "eth1") == 2
    assert counted(Once(), "a", "b", "c", "b", "c", "a", "a") == 3


def test_another_packet_of_the_flow_is_another_one() -> None:
    seen = Once()
    assert counted(seen, "eth0") == 1
    assert counted(seen, "eth1", packet=ONE._replace(mark=7)) == 1


def test_a_vlan_on_an_interface_has_the_same_packet() -> None:
    tagged = vlan(frame("udp 192.0.2.1:5000 > 192.0.2.9:53 data=100"), 5)
    seen = Once()
    assert counted(seen, "eth0", packet=decoder(1)(tagged, len(tagged))) + counted(seen, "eth0.5") == 1


def test_what_is_old_is_forgotten_once_nothing_waits() -> None:
    seen = Once()
    seen.forget(100.0, drained=True)
    assert counted(seen, "eth0") == 1
    seen.forget(109.0, drained=False)
    seen.forget(109.0, drained=True)
    assert counted(seen, "br0") == 0, "the bridge's copy was read slightly later"
    seen.forget(119.0, drained=True)
    seen.forget(129.0, drained=True)
    assert not seen._seen
    assert not seen._before
    for number in range(ALIKE_MAX):
        counted(seen, "eth0", packet=ONE._replace(mark=number))
    seen.forget(129.1, drained=False)
    assert not seen._seen
