"""Tests of parsing the connection tuple from a queued packet."""

import struct

import pytest

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.packet_hold import parse_packet_tuple

IPV4_ADDRESSES = bytes((198, 51, 100, 7)), bytes((192, 0, 2, 1))
IPV6_ADDRESSES = bytes(15) + b"\1", bytes(15) + b"\2"
PORTS = struct.pack(">HH", 443, 41000)


def ipv4_packet(protocol: int, *, words: int = 5, fragment: int = 0) -> bytes:
    header = (
        bytes((0x40 | words, 0, 0, 60, 0, 0))
        + fragment.to_bytes(2)
        + bytes((64, protocol, 0, 0))
        + b"".join(IPV4_ADDRESSES)
    )
    return header + bytes(4 * words - 20) + PORTS


def ipv6_packet(protocol: int) -> bytes:
    return bytes((0x60, 0, 0, 0, 0, 20, protocol, 64)) + b"".join(IPV6_ADDRESSES) + PORTS


@pytest.mark.parametrize(
    ("packet", "expected"),
    [
        (ipv4_packet(6), ConntrackEntry(*IPV4_ADDRESSES, 443, 41000, protocol=6)),
        (ipv4_packet(17, words=7), ConntrackEntry(*IPV4_ADDRESSES, 443, 41000, protocol=17)),
        (ipv6_packet(17), ConntrackEntry(*IPV6_ADDRESSES, 443, 41000, protocol=17)),
        (ipv4_packet(6, fragment=0x4000), ConntrackEntry(*IPV4_ADDRESSES, 443, 41000, protocol=6)),
        (ipv4_packet(6, fragment=0x2003), None),
        (ipv4_packet(1), None),
        (ipv6_packet(0), None),
        (ipv4_packet(6)[:-1], None),
        (ipv6_packet(6)[:30], None),
        (b"", None),
    ],
    ids=[
        "tcp",
        "options",
        "ipv6",
        "unfragmented",
        "fragment",
        "icmp",
        "extension-header",
        "truncated",
        "short",
        "empty",
    ],
)
def test_tuple_is_parsed_from_packet_headers(packet: bytes, expected: ConntrackEntry | None) -> None:
    assert parse_packet_tuple(packet) == expected
