"""Tests of parsing the connection tuple from a queued packet."""

from __future__ import annotations

import struct

import pytest

from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.packet_hold import answer_of

V4 = bytes((198, 51, 100, 7)), bytes((192, 0, 2, 1))
V6 = bytes(15) + b"\1", bytes(15) + b"\2"
PORTS = struct.pack(">HH", 443, 41000)


def v4(protocol: int, *, words: int = 5, fragment: int = 0) -> bytes:
    head = bytes((0x40 | words, 0, 0, 60, 0, 0)) + fragment.to_bytes(2) + bytes((64, protocol, 0, 0)) + b"".join(V4)
    return head + bytes(4 * words - 20) + PORTS


def v6(protocol: int) -> bytes:
    return bytes((0x60, 0, 0, 0, 0, 20, protocol, 64)) + b"".join(V6) + PORTS


@pytest.mark.parametrize(
    ("start", "ends"),
    [
        (v4(6), Entry(*V4, 443, 41000, protocol=6)),
        (v4(17, words=7), Entry(*V4, 443, 41000, protocol=17)),
        (v6(17), Entry(*V6, 443, 41000, protocol=17)),
        (v4(6, fragment=0x4000), Entry(*V4, 443, 41000, protocol=6)),
        (v4(6, fragment=0x2003), None),
        (v4(1), None),
        (v6(0), None),
        (v4(6)[:-1], None),
        (v6(6)[:30], None),
        (b"", None),
    ],
    ids=["tcp", "options", "ipv6", "unfragmented", "fragment", "icmp", "extension-header", "truncated", "short", "empty"],
)
def test_the_ends_of_a_packet(start: bytes, ends: Entry | None) -> None:
    assert answer_of(start) == ends
