"""Tests of flow keys, endpoint parsing, and the mapping from group names to zones.

An endpoint that is ambiguous or lacks a port must be rejected with an error that shows the correct syntax."""

import ipaddress
import struct

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument
from rocinante.flows import Backend, FlowError, FlowTuple, check_key, parse_endpoint, unpack_key
from rocinante.flows.key import GROUP_ZONES, IPV4_MAPPED_PREFIX, format_address, parse_address, zone_for_group
from rocinante.formats.flow_json import record_from_json
from tests.unit.flows.strategies import flow_tuples

pytestmark = pytest.mark.kernel


@given(st.lists(st.sampled_from([b"\0\0", b"\0\1", b"\xff\xff", b"\x0a\xb0"]), min_size=8, max_size=8).map(b"".join))
@example(bytes(12) + b"\1\2\3\4")
@example(bytes(10) + b"\xff\xff\1\2\3\4")
@example(b"\xc0\0\2\1")
def test_address_is_formatted_canonically_and_parsed_back(packed: bytes) -> None:
    address = ipaddress.ip_address(packed)
    mapped = getattr(address, "ipv4_mapped", None)
    assert format_address(packed) == (f"::ffff:{mapped}" if mapped else str(address))
    assert parse_address(format_address(packed), "address") == packed


@pytest.mark.parametrize("text", ["", "1.2.3", "01.2.3.4", "1.2.3.4%1", "1.2.3.4\0", "1::2::3", "::1%", "\ud800"])
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(FlowError, match="is not an IP address"):
        parse_address(text, "address")


@given(flow_tuples())
def test_both_directions_share_key(flow: FlowTuple) -> None:
    flow.check()
    check_key(flow.key())
    assert flow.key() == flow.turned().key()
    assert unpack_key(flow.key(), reverse=flow.reversed) == flow


@given(flow_tuples(), flow_tuples())
def test_different_connections_have_different_keys(one: FlowTuple, other: FlowTuple) -> None:
    assert (one.key() == other.key()) == (other in (one, one.turned()))


@pytest.mark.parametrize(
    ("protocol", "source", "destination", "key"),
    [
        ("tcp", "10.0.0.2:1234", "10.0.0.1:80", "0000 04 06 0a000001 0a000002 0050 04d2"),
        ("tcp", "10.0.0.1:80", "10.0.0.2:1234", "0000 04 06 0a000001 0a000002 0050 04d2"),
        ("udp", "10.0.0.1:9", "10.0.0.1:8", "0000 04 11 0a000001 0a000001 0008 0009"),
        (
            "sctp",
            "[2001:db8::1]:1",
            "[::1]:2",
            "0000 06 84 00000000000000000000000000000001 20010db8000000000000000000000001 0002 0001",
        ),
        ("icmp", "10.0.0.9:7", "10.0.0.8:7", "0000 04 01 0a000008 0a000009 0007 0007"),
    ],
)
def test_key_matches_expected_bytes(protocol: str, source: str, destination: str, key: str) -> None:
    assert FlowTuple.from_text(protocol, source, destination).key() == bytes.fromhex(key)


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        (("tpc", "10.0.0.1:1", "10.0.0.2:1"), "protocol"),
        (("256", "10.0.0.1:1", "10.0.0.2:1"), "protocol"),
        ((None, "10.0.0.1:1", "10.0.0.2:1"), "protocol"),  # an empty cell in a CSV file
        (("tcp", "10.0.0.1:65536", "10.0.0.2:1"), "source"),
        (("tcp", "10.0.0.1:x", "10.0.0.2:1"), "source"),
        (("tcp", "10.0.0.1:99999999999999999999", "10.0.0.2:1"), "source"),
        (("tcp", "10.0.0.1:", "10.0.0.2:1"), "source"),
        (("tcp", "10.0.0.1:-1", "10.0.0.2:1"), "source"),
        (("tcp", "10.0.0.1:1", "10.0.0.256:1"), "destination"),
        (("tcp", "10.0.0.1:1", "[::1]:1"), "destination.address"),
        (("tcp", "[fe80::1%eth0]:1", "[::1]:1"), "source"),
        (("tcp", "[::1:1", "[::1]:1"), "source"),
        (("tcp", "[::1]1", "[::1]:1"), "source"),
        (("icmp", "10.0.0.1:1", "10.0.0.2:2"), "destination.port"),
        (("tcp", "10.0.0.1:1", "10.0.0.2:1", 65536), "zone"),
    ],
)
def test_tuple_parse_error_reports_field(arguments: tuple[str, str, str], field: str) -> None:
    with pytest.raises(FlowError) as caught:
        FlowTuple.from_text(*arguments)
    assert caught.value.field == field


@pytest.mark.parametrize(
    "key",
    [
        "",
        "00",
        "0000 06 06 0a000001 0a000002 0050 04d2",
        "0000 04 06 0a000002 0a000001 0050 04d2",
        "0000 04 06 0a000001 0a000001 0051 0050",
        "0000 04 01 0a000001 0a000002 0001 0002",
    ],
)
def test_check_key_rejects_invalid_bytes(key: str) -> None:
    with pytest.raises(FlowError):
        check_key(bytes.fromhex(key))


def test_tuple_string_format() -> None:
    assert str(FlowTuple.from_text("tcp", "10.0.0.2:1234", "10.0.0.1:80")) == "tcp 10.0.0.2:1234 > 10.0.0.1:80"
    assert str(FlowTuple.from_text("99", "::1", "[::2]:3", 7)) == "99 [::1]:0 > [::2]:3 zone 7"
    assert FlowTuple.from_text("udp", ("10.0.0.2", 5), ("10.0.0.1", 53)) == "udp 10.0.0.2:5 > 10.0.0.1:53"
    assert FlowTuple.from_text("udp", ("10.0.0.2", 5.0), "10.0.0.1:53.0") == "udp 10.0.0.2:5 > 10.0.0.1:53", (
        "pandas supplies ports as floats"
    )
    assert FlowTuple.from_text("udp", ("::1", 5, 0, 0), ("::2", 53, 0, 0)) == "udp [::1]:5 > [::2]:53"


WITHOUT_PORT = [
    ("192.0.2.1", "192.0.2.1:PORT"),
    ("2001:db8::1", "[2001:db8::1]:PORT"),
    ("[2001:db8::1]", "[2001:db8::1]:PORT"),
    ("2001:db8::1:443", "write [2001:db8::1]:443"),
    ("2001:db8:1:2:3:4:5:6:443", "write [2001:db8:1:2:3:4:5:6]:443"),
]


def test_endpoint_port_is_optional_unless_protocol_requires() -> None:
    assert parse_endpoint("10.0.0.1", "x") == (b"\x0a\0\0\1", 0)
    assert parse_endpoint("::1", "x") == (bytes(15) + b"\1", 0)
    assert parse_endpoint("[::1]", "x") == (bytes(15) + b"\1", 0)
    assert parse_endpoint("2001:db8::1:443", "x", 47)[0].hex() == "20010db8000000000000000000010443"


@pytest.mark.parametrize("text", ["10.0.0.5:8443", "[2001:db8::1]:443"])
def test_backend_string_round_trip(text: str) -> None:
    assert str(Backend(*parse_endpoint(text, "backend"))) == text


def test_ambiguous_ipv6_backend_requires_brackets() -> None:
    with pytest.raises(FlowError, match=r"write \[2001:db8::1\]:443"):
        parse_endpoint("2001:db8::1:443", "backend")


@pytest.mark.parametrize("protocol", ["tcp", "udp", "sctp", "dccp", "udplite", 6])
@pytest.mark.parametrize(("text", "hint"), WITHOUT_PORT)
def test_missing_port_error_shows_correct_syntax(protocol: str | int, text: str, hint: str) -> None:
    other = "192.0.2.9:1" if "." in text else "[2001:db8::9]:1"
    with pytest.raises(FlowError) as caught:
        FlowTuple.from_text(protocol, other, text)
    assert caught.value.field == "destination"
    assert hint in caught.value.problem
    flow = {"protocol": protocol, "source": text, "destination": other}
    with pytest.raises(InvalidArgument) as json_error:
        record_from_json(flow, "flow", 1)
    assert str(json_error.value).startswith("flow.source")
    assert hint in str(json_error.value)


def test_port_zero_differs_from_missing_port() -> None:
    assert FlowTuple.from_text("tcp", "192.0.2.1:0", "192.0.2.2:80").source_port == 0
    flow = {"protocol": "tcp", "source": {"address": "192.0.2.1", "port": 0}, "destination": "192.0.2.2:80"}
    assert record_from_json(flow, "flow", 1).original.source_port == 0
    with pytest.raises(InvalidArgument, match=r"flow.source.port: is missing"):
        record_from_json(flow | {"source": {"address": "192.0.2.1"}}, "flow", 1)


def test_portless_protocols_need_no_port() -> None:
    assert str(FlowTuple.from_text("gre", "192.0.2.1", "192.0.2.2")) == "gre 192.0.2.1:0 > 192.0.2.2:0"
    assert FlowTuple.from_text("icmp", "192.0.2.1", "192.0.2.2").destination_port == 0


def test_group_zone_mapping_is_stable() -> None:
    """Zone numbers are part of stored flow keys, so the mapping must never change."""
    assert [zone_for_group(name) for name in ("site-a", "site-b", "0")] == [50722, 54935, 62466]


def test_group_zones_spread_within_reserved_range() -> None:
    zones = {zone_for_group(f"site-{number}") for number in range(1_000)}
    assert zones <= set(GROUP_ZONES)
    assert len(zones) > 950


@pytest.mark.parametrize("name", ["", "two words", "-a", "a" * 64, "ä", "a/b"])
def test_invalid_group_name_is_rejected(name: str) -> None:
    with pytest.raises(FlowError, match="is not a valid group name: use at most 63 letters, digits"):
        zone_for_group(name)


ADDRESSES = st.one_of(
    st.binary(min_size=4, max_size=4),
    st.sampled_from([b"\n\0\0\1", bytes(16), b"\1" * 16, IPV4_MAPPED_PREFIX + b"\n\0\0\1", b"", b"12345"]),
)
NUMBERS = st.one_of(st.integers(0, 65_535), st.sampled_from([443, -1, 65_536]))


@given(st.builds(FlowTuple, NUMBERS, st.sampled_from([1, 6, 58, 256]), ADDRESSES, NUMBERS, ADDRESSES, NUMBERS))
def test_only_a_valid_tuple_has_a_key(flow):
    try:
        flow.plain().check()
    except FlowError:
        with pytest.raises((FlowError, struct.error)):
            flow.key()
    else:
        assert unpack_key(flow.key(), reverse=flow.reversed) == flow.plain()
