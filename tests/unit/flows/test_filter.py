"""Tests of flow filters: matching, and the round trip and validation of their binary encoding in commands."""

import ipaddress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.flows import (
    Backend,
    FlowError,
    FlowFilter,
    FlowRecord,
    FlowTuple,
    TcpState,
    encode_batch,
    iter_pairs,
    validate_batch,
)
from rocinante.flows.filter import decode_filter, encode_filter
from tests.unit.flows.strategies import FILTERS, flow_records


def encode_pair(record: FlowRecord) -> tuple[bytes, bytes]:
    (batch,) = encode_batch([record])
    ((key, value),) = iter_pairs(batch, validate_batch(batch, records_max=1, bytes_max=1 << 20))
    return key, value


V4 = FlowRecord(
    FlowTuple.from_text("tcp", "10.1.2.3:1234", "192.0.2.1:80", zone=7),
    tcp_state=TcpState.ESTABLISHED,
    backend=Backend(b"\x0a\0\0\5", 8080),
)
V6 = FlowRecord(FlowTuple.from_text("udp", "[2001:db8::1]:53", "[::1]:5353"), backend=Backend(b"\x0a\0\0\5", 8080))
WIDE = FlowRecord(FlowTuple.from_text("udp", "10.0.0.1:1", "10.0.0.2:2"), backend=Backend(bytes(15) + b"\1", 8080))
NAMED = FlowRecord(FlowTuple.from_text("sctp", "10.9.9.9:1", "10.9.9.8:2"), backend_name="web-1")
FLOWS = {"V4": V4, "V6": V6, "WIDE": WIDE, "NAMED": NAMED}


@pytest.mark.parametrize(
    ("conditions", "expected_names"),
    [
        ({}, "V4 V6 WIDE NAMED"),
        ({"address": ["10.0.0.0/8"]}, "V4 WIDE NAMED"),
        ({"address": ["10.1.2.3"]}, "V4"),
        ({"address": ["10.1.2.9/24"]}, "V4"),
        ({"address": ["::ffff:10.1.2.0/120"]}, "V4"),
        ({"address": ["[2001:db8::1]"]}, "V6"),
        ({"address": ["192.0.2.0/24", "2001:db8::/32"]}, "V4 V6"),
        ({"address": ["0.0.0.0/0"]}, "V4 WIDE NAMED"),
        ({"address": ["::/0"]}, "V6"),
        ({"port": [80]}, "V4"),
        ({"port": ["1", 5353]}, "V6 WIDE NAMED"),
        ({"protocol": ["udp"]}, "V6 WIDE"),
        ({"protocol": [6, "132"]}, "V4 NAMED"),
        ({"tcp_state": ["established"]}, "V4"),
        ({"tcp_state": [0]}, "V6 WIDE NAMED"),
        ({"backend": "10.0.0.5"}, "V4 V6"),
        ({"backend": "10.0.0.5:8080"}, "V4 V6"),
        ({"backend": "10.0.0.5:8081"}, ""),
        ({"backend": "::1"}, "WIDE"),
        ({"backend": "[::1]:8080"}, "WIDE"),
        ({"backend": "[::1]:0"}, ""),
        ({"backend": "web-1"}, "NAMED"),
        ({"backend": "web"}, ""),
        ({"backend": "www/web-1"}, ""),
        ({"backend": "10.0.0.0/24"}, "V4 V6"),
        ({"backend": "10.0.1.0/24"}, ""),
        ({"backend": "::ffff:10.0.0.5"}, "V4 V6"),
        ({"backend": "::/64"}, "WIDE"),
        ({"zone": 7}, "V4"),
        ({"zone": "0"}, "V6 WIDE NAMED"),
        ({"origin": "dc1"}, "V4 V6 WIDE NAMED"),
        ({"origin": "dc2"}, ""),
        ({"address": ["10.0.0.0/8"], "protocol": ["tcp"], "port": [80]}, "V4"),
    ],
)
def test_filter_matches_expected_flows(conditions: dict[str, Any], expected_names: str) -> None:
    flow_filter = FlowFilter.parse(**conditions)
    assert [
        name for name, flow in FLOWS.items() if flow_filter.matches(*encode_pair(flow), "dc1")
    ] == expected_names.split()
    assert flow_filter.is_empty == (not conditions)


@pytest.mark.parametrize(
    ("conditions", "field"),
    [
        ({"address": ["10.0.0.0/8", "10.0.0.0/33"]}, "address[1]"),
        ({"address": ["192.0.2.1:41234"]}, "address[0]"),
        ({"address": ["fe80::1%eth0"]}, "address[0]"),
        ({"address": ["10.0.0.0/8"] * 1000}, "address"),
        ({"port": [65536]}, "port[0]"),
        ({"port": ["x"]}, "port[0]"),
        ({"protocol": ["nonsense"]}, "protocol[0]"),
        ({"tcp_state": ["OPEN"]}, "tcp_state[0]"),
        ({"tcp_state": [10]}, "tcp_state[0]"),
        ({"backend": "x" * 256}, "backend"),
        ({"backend": "10.0.0.5:99999"}, "backend"),
        ({"backend": "10.0.0.256"}, "backend"),
        ({"backend": "10.0.0.0/33"}, "backend"),
        ({"backend": "[::1"}, "backend"),
        ({"backend": "2001:db8::1:99999"}, "backend"),
        ({"zone": -1}, "zone"),
    ],
)
def test_invalid_condition_error_reports_field(conditions: dict[str, Any], field: str) -> None:
    with pytest.raises(FlowError) as caught:
        FlowFilter.parse(**conditions)
    assert caught.value.field == field


@pytest.mark.slow
@given(flow_records(), flow_records(), st.integers(0, 32))
def test_encoded_matching_agrees_with_record_fields(record: FlowRecord, other: FlowRecord, bits: int) -> None:
    flow, key_value = record.original, encode_pair(record)
    network = ipaddress.ip_network((other.original.source, bits), strict=False)
    addresses = [ipaddress.ip_address(flow.source), ipaddress.ip_address(flow.destination)]
    ports = {flow.source_port, flow.destination_port}
    for conditions, expected in (
        (
            {"address": [str(network)]},
            any(flow_address.version == network.version and flow_address in network for flow_address in addresses),
        ),
        ({"port": [other.original.source_port]}, other.original.source_port in ports),
        ({"protocol": [other.original.protocol]}, flow.protocol == other.original.protocol),
        ({"tcp_state": [other.tcp_state]}, record.tcp_state == other.tcp_state),
        ({"zone": other.original.zone}, flow.zone == other.original.zone),
    ):
        assert FlowFilter.parse(**conditions).matches(*key_value, "x") == expected
    if other.backend is not None:
        address, port = ipaddress.ip_address(other.backend.address), other.backend.port
        text = f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"
        assert FlowFilter.parse(backend=text).matches(*key_value, "x") == (record.backend == other.backend)


def network_set(flow_filter: FlowFilter) -> set[object]:
    return set(flow_filter.networks)


@given(FILTERS)
def test_filter_encoding_round_trip(flow_filter: FlowFilter) -> None:
    decoded = decode_filter(encode_filter(flow_filter))
    assert network_set(decoded) == network_set(flow_filter)
    assert encode_filter(decoded) == encode_filter(flow_filter)
    for name in ("ports", "protocols", "states", "backend", "zone"):
        assert getattr(decoded, name) == getattr(flow_filter, name)


def test_backend_network_filter_cannot_be_encoded() -> None:
    with pytest.raises(ValueError, match="cannot encode a filter that matches backends by network"):
        encode_filter(FlowFilter.parse(backend="10.0.0.0/24"))


@given(FILTERS, st.data())
def test_decode_rejects_truncated_or_trailing_bytes(flow_filter: FlowFilter, data: st.DataObject) -> None:
    encoded = encode_filter(flow_filter)
    with pytest.raises(FlowError):
        decode_filter(encoded[: data.draw(st.integers(0, len(encoded) - 1))])
    with pytest.raises(FlowError, match="trailing bytes"):
        decode_filter(encoded + b"\0")


@given(st.binary(max_size=60))
def test_random_bytes_decode_or_raise_filter_error(data: bytes) -> None:
    field = "filter"
    try:
        flow_filter = decode_filter(b"\1" + data)
    except FlowError as error:
        field = error.field
    else:
        assert decode_filter(encode_filter(flow_filter)).ports == flow_filter.ports
    assert field == "filter"


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (b"\2" + encode_filter(FlowFilter())[1:], "version 2"),
        (bytes((1, 0, 0, 0, 1, 1)), "257 values"),
        (bytes((1, 0, 0, 0, 0, 0, 0, 1, 10)) + bytes(5), "TCP state 10"),
        (bytes((1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 5)) + bytes(20), "4 or 16 bytes"),
        (bytes((1, 0, 0, 0)) + bytes(8) + bytes((4, 0)), "backend"),
    ],
)
def test_decode_error_describes_unsupported_value(data: bytes, problem: str) -> None:
    with pytest.raises(FlowError, match=problem):
        decode_filter(data)
