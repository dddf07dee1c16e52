"""The sync protocol, and the conversion between its entries and flow records."""

import pytest

from rocinante.agents.ipvs.record_conversion import entries_to_records, record_to_entry
from rocinante.agents.ipvs.sync_protocol import MalformedDatagram, decode_datagram, encode_datagram
from rocinante.flows import FlowFlag, FlowRecord, TcpState
from rocinante.flows.value import unpack_record
from tests.support.ipvs_kernel import (
    DIRECT,
    INACTIVE,
    SCTP,
    TEMPLATE,
    TUNNEL,
    KernelEntry,
    build_datagram,
    connection,
    parse_datagram,
    template,
    udp_flow,
)

NOW_MS = 1_700_000_000_000
CAPTURED = bytes.fromhex(
    "0000002c01010000 00060024 00000000 0001eb87 00501f90 00000000 00000384 c0000202 c6336401 0a010016"
)
"""An established NAT connection, as Linux 6.1 reported it."""
IPV6 = {"client": "2001:db8:f::2", "virtual": "2001:db8::1", "server": "2001:db8:1::21"}


def convert(datagram: bytes, refresh_s: int = 60) -> list[FlowRecord]:
    return [unpack_record(*pair) for pair in entries_to_records(decode_datagram(datagram), 7, NOW_MS, refresh_s)]


def test_captured_datagram_becomes_flow_record() -> None:
    (record,) = convert(CAPTURED)
    assert str(record.original).startswith("tcp 192.0.2.2:60295 > 198.51.100.1:80")
    assert (record.original.zone, str(record.backend), record.reply) == (7, "10.1.0.22:8080", None)
    assert record.tcp_state is TcpState.ESTABLISHED
    assert record.flags & FlowFlag.NAT_DST
    assert (record.updated_ms, record.deadline_ms) == (NOW_MS, NOW_MS + 960_000)


@pytest.mark.parametrize(
    "entry",
    [
        connection(),
        connection(client="203.0.113.9"),
        connection(client="198.51.100.1", port=79),
        connection(client="198.51.100.1", port=81),
        connection(flags=DIRECT, mark=7),
        connection(**IPV6),
        *(connection(state=state, flags=INACTIVE) for state in (4, 5, 6, 7)),
        connection(protocol=SCTP, state=8),
        *(connection(protocol=SCTP, state=state, flags=INACTIVE) for state in (9, 10, 11, 13)),
        udp_flow(),
        template(),
        template(state=0, **IPV6),
        template(protocol=0, virtual="0.0.0.7", virtual_port=0, server_port=0, mark=7, flags=TEMPLATE | DIRECT),
    ],
)
def test_entry_survives_round_trip(entry: KernelEntry) -> None:
    ((key, value),) = entries_to_records(decode_datagram(build_datagram([entry])), 7, NOW_MS, 0)
    assert unpack_record(key, value).original.source_port == entry.port
    encoded = record_to_entry(key, value, NOW_MS, displace=not entry.flags & INACTIVE)
    assert list(parse_datagram(encode_datagram([encoded]))) == [entry]


def test_tunnel_is_installed_as_direct_routing() -> None:
    ((key, value),) = entries_to_records(decode_datagram(build_datagram([connection(flags=TUNNEL)])), 7, NOW_MS, 0)
    (entry,) = parse_datagram(encode_datagram([record_to_entry(key, value, NOW_MS + 899_999, displace=True)]))
    assert (entry.flags, entry.timeout_s) == (DIRECT, 1), "a timeout of 0 would mean the default"
    assert record_to_entry(key, value, NOW_MS + 900_000, displace=True) == b""


@pytest.mark.parametrize(
    ("timeout_s", "refresh_s", "lifetime_s"), [(900, 60, 960), (60, 60, 90), (10, 60, 20), (9, 5, 14)]
)
def test_record_outlives_unreported_packets(timeout_s: int, refresh_s: int, lifetime_s: int) -> None:
    (record,) = convert(build_datagram([connection(timeout_s=timeout_s)]), refresh_s)
    assert record.deadline_ms == NOW_MS + 1000 * lifetime_s


def test_entries_that_cannot_be_shared_are_skipped() -> None:
    entries = [
        template(options=b"\x02\x03abc\x03\x03sip"),
        template(virtual_port=0xFFFF, server_port=0xFFFF),
        connection(port=0, flags=0x800),
        connection(state=3),
        connection(protocol=1),
        connection(server="0.0.0.0"),
        connection(5, flags=0x200, options=b"\x01\x18" + bytes(24)),
        connection(6),
    ]
    assert [record.original.source_port for record in convert(build_datagram(entries))] == [10_005, 10_006]


def test_decoder_ignores_wrapped_count() -> None:
    assert len(decode_datagram(build_datagram(map(connection, range(300))))) == 300


@pytest.mark.parametrize(
    ("datagram", "message"),
    [
        (b"", "less than a header"),
        (bytes.fromhex("0100001c") + bytes(24), "version is 0"),
        (CAPTURED[:5] + b"\x02" + CAPTURED[6:], "version is 2"),
        (CAPTURED[:-1], "announces 44 bytes"),
        (CAPTURED[:8] + b"\x02" + CAPTURED[9:], "unknown type"),
        (CAPTURED[:8] + b"\x01" + CAPTURED[9:], "truncated"),
        (CAPTURED[:11] + b"\x00" + CAPTURED[12:], "invalid size 0"),
        (CAPTURED[:11] + b"\x28" + CAPTURED[12:], "invalid size 40"),
    ],
)
def test_decoder_rejects_malformed_datagram(datagram: bytes, message: str) -> None:
    with pytest.raises(MalformedDatagram, match=message):
        decode_datagram(datagram)
