"""Tests that `FlowColumns`, `FlowRecord` objects and the reference encoder all produce the same bytes."""

import array
from collections.abc import Sequence
from datetime import datetime, timedelta, timezone
from typing import Any, Final

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.flows import (
    Backend,
    FlowColumns,
    FlowError,
    FlowRecord,
    FlowTuple,
    decode_batch,
    decode_columns,
    encode_batch,
    encode_columns,
)
from tests.unit.flows import reference_encoder
from tests.unit.flows.reference_flows import NUMERIC_FIELDS, to_reference_flow
from tests.unit.flows.sample_batches import VALID_V4_BATCH, VALID_V6_BATCH, VALID_VARIABLE_BATCH, overwrite
from tests.unit.flows.strategies import flow_records


def to_columns(flows: Sequence[FlowRecord]) -> FlowColumns:
    """Converts flows to list columns with packed addresses of mixed families. Rows without a backend or a reply tuple
    get placeholder values."""
    zero_addresses = [bytes(len(flow.original.source)) for flow in flows]
    backends = [
        flow.backend or Backend(zero_address, 9) for flow, zero_address in zip(flows, zero_addresses, strict=True)
    ]
    replies = [
        flow.reply or FlowTuple(0, 0, zero_address, 9, zero_address, 8)
        for flow, zero_address in zip(flows, zero_addresses, strict=True)
    ]

    def extract_columns(rows: Sequence[object], *names: str, prefix: str = "") -> dict[str, Any]:
        return {prefix + name: [getattr(row, name) for row in rows] for name in names}

    endpoint_fields = "source", "destination", "source_port", "destination_port"
    return FlowColumns(
        **extract_columns([flow.original for flow in flows], "zone", "protocol", *endpoint_fields),
        **extract_columns(flows, "tcp_state", "flags", *NUMERIC_FIELDS),
        **extract_columns(replies, *endpoint_fields, prefix="reply_"),
        backend=[backend.address for backend in backends],
        backend_port=[backend.port for backend in backends],
        has_backend=[flow.backend is not None for flow in flows],
        has_reply=[flow.reply is not None for flow in flows],
    )


@pytest.mark.slow
@given(st.lists(flow_records(), max_size=8))
def test_record_encoding_matches_reference(flows: list[FlowRecord]) -> None:
    assert encode_batch(flows) == reference_encoder.encode_batches([to_reference_flow(flow) for flow in flows])


@pytest.mark.slow
@given(st.lists(flow_records(), max_size=8))
def test_column_encoding_matches_records_and_reference(flows: list[FlowRecord]) -> None:
    fixed = [flow for flow in flows if reference_encoder.batch_kind(to_reference_flow(flow)) != 3]
    batches = encode_columns(to_columns(fixed)) if fixed else []
    assert (
        batches == encode_batch(fixed) == reference_encoder.encode_batches([to_reference_flow(flow) for flow in fixed])
    )
    decoded = [decode_columns(batch) for batch in batches]
    assert [encode_columns(decoded_columns) for decoded_columns in decoded] == [[batch] for batch in batches], (
        "decoded columns must encode to the same batch"
    )
    assert sum(len(decoded_columns) for decoded_columns in decoded) == len(fixed)


def test_supported_column_types_encode_identically() -> None:
    """A column can be anything that numpy accepts, or a scalar that applies to all rows."""
    expected = encode_batch(
        [
            FlowRecord(FlowTuple.from_text("udp", f"10.0.0.{n}:{n}", "192.0.2.1:53", zone=3), updated_ms=2**64 - n)
            for n in (1, 2, 3)
        ]
    )
    sources: list[Any] = [
        [0x0A000001, 0x0A000002, 0x0A000003],
        np.array([0x0A000001, 0x0A000002, 0x0A000003], ">u4"),
        array.array("I", [0x0A000001, 0x0A000002, 0x0A000003]),
        memoryview(array.array("Q", [0x0A000001, 0x0A000002, 0x0A000003])),
        ["10.0.0.1", b"\x0a\0\0\2", "10.0.0.3"],
        np.array(["10.0.0.1", "10.0.0.2", "10.0.0.3"]),
        np.array(["10.0.0.1", " 10.0.0.2", "10.0.0.3"], object),  # how pandas stores strings
        np.array([[10, 0, 0, 1], [10, 0, 0, 2], [10, 0, 0, 3]], np.uint8),
        np.frombuffer(b"\x0a\0\0\1\x0a\0\0\2\x0a\0\0\3", "V4"),
    ]
    ports: list[Any] = [[1, 2, 3], np.array([1, 2, 3], np.int8), array.array("H", [1, 2, 3]), (1, 2, 3)]
    protocols: list[Any] = [17, "udp", ["udp", "UDP", "17"], np.array(["udp"] * 3), np.array(["udp", 17, 17], object)]
    for number, source in enumerate(sources):
        for port in ports:
            flows = FlowColumns(
                source=source,
                destination="192.0.2.1",
                protocol=protocols[number % len(protocols)],
                source_port=port,
                destination_port=np.uint16(53),
                zone=3,
                updated_ms=[2**64 - 1, 2**64 - 2, 2**64 - 3],
            )
            assert encode_columns(flows) == expected


def test_columns_split_into_same_batches_as_records() -> None:
    flows = [FlowRecord(FlowTuple.from_text("tcp", f"10.0.0.{n}:1", "10.0.0.1:2")) for n in range(2, 12)]
    for batch_limits in ({"records_max": 4}, {"bytes_max": 12 + 3 * 90}, {}):
        assert encode_columns(to_columns(flows), **batch_limits) == encode_batch(flows, **batch_limits)
    assert encode_columns(to_columns([])) == []


def test_numeric_columns_accept_strings() -> None:
    numeric = make_columns(protocol="tcp", source_port=[1024, 80], mark=7)
    assert encode_columns(make_columns(protocol="6", source_port=["1024.0", " 80"], mark="7")) == encode_columns(
        numeric
    )


def make_columns(**overrides: Any) -> FlowColumns:
    defaults = {"source": ["10.0.0.1", "10.0.0.2"], "destination": ["10.0.0.3", "10.0.0.4"], "protocol": [6, 1]}
    return FlowColumns(**(defaults | overrides))


IPV6_ADDRESSES = ["2001:db8::1", "2001:db8::2"]


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"source_port": [1, 65536], "protocol": 6}, "records[1].source_port: 65536 is not in 0 to 65535"),
        ({"source_port": [-1, 0]}, "records[0].source_port: -1 is not in 0 to 65535"),
        ({"source_port": [0, 7]}, "records[1].destination_port: for ICMP both ports"),
        ({"protocol": [6, 256]}, "records[1].protocol: 256 is not in 0 to 255"),
        ({"zone": [0, 1 << 70]}, "records[1].zone: "),
        ({"mark": [0, 1 << 32]}, "records[1].mark: 4294967296 is not in 0 to 4294967295"),
        ({"mark": [0, 1.5]}, "records[1].mark: 1.5 is not a whole number"),
        ({"mark": [True, False]}, "records[0].mark: True is not a whole number"),
        ({"mark": np.array([0.0, np.nan])}, "records[1].mark: is empty"),
        ({"source": ["10.0.0.1", float("nan")]}, "records[1].source: is empty"),
        ({"source": ["10.0.0.1:7", "10.0.0.2:65536"]}, "records[1].source: port '65536' is not in 0 to 65535"),
        ({"protocol": 6, "source": ["10.0.0.1:7", "10.0.0.2"]}, "records[1].source: has no port, but other rows do"),
        ({"mark": np.array([0.0, 1e30])}, "records[1].mark: 1e+30 is not a whole number"),
        ({"mark": np.array(["2026-12-24", "2026-12-25"], "M8[s]")}, "records[0].mark: "),
        ({"updated_ms": [datetime(2026, 12, 24), 0]}, "records[0].updated_ms: datetime.datetime(2026, 12, 24, 0, 0)"),
        ({"backend": ["10.0.0.1", ""], "has_backend": True}, "records[1].backend: is empty, but has_backend is set"),
        ({"backend": ["10.0.0.1:80", "::1:x"]}, "records[1].backend: '::1:x' is not an IP address"),
        ({"backend": "10.0.0.1:80", "backend_port": 81}, "backend_port: is specified twice"),
        ({"mark": ["a", "b"]}, "records[0].mark: 'a' is not a whole number"),
        ({"mark": [str(1 << 64), "2"]}, "records[0].mark: 18446744073709551616 is not in 0 to"),
        ({"mark": [1, 2, 3]}, "mark: has shape (3,); expected a scalar, or 2"),
        ({"deadline_ms": [2**64 - 1, -1]}, "records[1].deadline_ms: -1 is not in 0 to"),
        ({"protocol": ["tcp", "tpc"]}, "records[1].protocol: 'tpc' is neither a number nor one of icmp, tcp"),
        ({"tcp_state": ["ESTABLISHED", "UP"]}, "records[1].tcp_state: 'UP' is not one of NONE"),
        ({"tcp_state": [0, 10]}, "records[1].tcp_state: 10 is not in 0 to 9"),
        ({"flags": [0, 0x200]}, "records[1].flags: 0x200 has unknown bits"),
        ({"source": ["10.0.0.1", "10.0.0.256"]}, "records[1].source: '10.0.0.256' is not an IP address"),
        ({"source": [b"1234", b"12345"]}, "records[1].source: b'12345' is neither a string nor 4 or 16 bytes"),
        ({"source": np.zeros((2, 5), np.uint8)}, "source: has shape (2, 5)"),
        ({"source": [1, 1 << 32]}, "records[1].source: 4294967296 is not in 0 to 4294967295"),
        ({"destination": IPV6_ADDRESSES}, "records[0].destination: must have the same address family"),
        ({"destination": ["10.0.0.1"] * 3}, "destination: has 3 addresses; the other columns have 2 rows"),
        ({"backend": ["10.0.0.1", "::1"]}, "records[1].backend: is IPv6 in an IPv4 flow"),
        ({"backend": ["10.0.0.1", "::1"], "has_backend": [1, 2]}, "has_backend: is not a boolean column"),
        ({"has_backend": [True, False]}, "backend: is missing, but has_backend is set"),
        ({"backend": "10.0.0.1", "backend_port": 65536}, "records[0].backend_port: 65536"),
        ({"reply_source": "10.0.0.1"}, "reply_destination: is missing"),
        (
            {"reply_source": "10.0.0.1", "reply_destination": "::1"},
            "records[0].reply_destination: must have the same address family",
        ),
        (
            {"reply_source": IPV6_ADDRESSES, "reply_destination": IPV6_ADDRESSES},
            "records[0].reply_source: is IPv6 in an IPv4 flow",
        ),
        (
            {"reply_source": 1, "reply_destination": 2, "reply_source_port": [1, 1]},
            "records[1].reply_destination_port: for ICMP",
        ),
        (
            {
                "source": IPV6_ADDRESSES,
                "destination": IPV6_ADDRESSES,
                "backend": np.full((2, 16), 7, np.uint8),
                "backend_is_v4": [False, True],
            },
            "records[1].backend: is flagged as IPv4, but its last 12 bytes are not zero",
        ),
    ],
)
def test_invalid_column_error_reports_field_and_row(overrides: dict[str, Any], message: str) -> None:
    with pytest.raises(FlowError) as caught:
        encode_columns(make_columns(**overrides))
    assert str(caught.value).startswith(message)


NAN: Final = float("nan")


@pytest.mark.parametrize(
    "backend",
    [
        {"backend": ["10.0.0.9:80", None]},
        {"backend": ["10.0.0.9:80", ""]},
        {"backend": np.array(["10.0.0.9:80", NAN], object)},  # how pandas stores a missing value
        {"backend": ["10.0.0.9", None], "backend_port": np.array([80.0, NAN])},
        {"backend": ["10.0.0.9", ""], "backend_port": ["80", None]},
    ],
)
def test_empty_backend_cell_means_no_backend(backend: dict[str, Any]) -> None:
    """In a file of flows, rows without a backend have empty cells."""
    (batch,) = encode_columns(make_columns(**backend))
    assert [flow.backend for flow in decode_batch(batch)] == [(b"\x0a\0\0\x09", 80), None]


def test_all_nan_backend_column_means_no_backend() -> None:
    """pandas represents a column without any values as floats."""
    (batch,) = encode_columns(make_columns(backend=np.array([NAN, NAN]), backend_port=np.array([NAN, NAN])))
    assert [flow.backend for flow in decode_batch(batch)] == [None, None]


def test_time_columns_accept_datetimes() -> None:
    noon = 1_798_113_600_000
    aware = datetime(2026, 12, 24, 13, tzinfo=timezone(timedelta(hours=1)))
    for times in (np.array(["2026-12-24T12:00"] * 2, "M8[m]"), [aware, noon], np.array([noon, noon], float)):
        (batch,) = encode_columns(make_columns(updated_ms=times))
        assert [flow.updated_ms for flow in decode_batch(batch)] == [noon, noon]


def test_address_columns_accept_ports() -> None:
    flows = FlowColumns(
        source=["10.0.0.1:1", "[2001:db8::1]:2"], destination=["10.0.0.2:3", "[2001:db8::2]:4"], protocol="tcp"
    )
    decoded = [str(flow.original) for batch in encode_columns(flows) for flow in decode_batch(batch)]
    assert decoded == ["tcp 10.0.0.1:1 > 10.0.0.2:3", "tcp [2001:db8::1]:2 > [2001:db8::2]:4"]


def test_backend_ignored_when_has_backend_is_false() -> None:
    """The backend is encoded as zero bytes, regardless of the value in the column."""
    flows = make_columns(backend=["10.0.0.9", "::1"], has_backend=[True, False], backend_port=[80, 81])
    (batch,) = encode_columns(flows)
    first, second = decode_batch(batch)
    assert first.backend == (b"\x0a\0\0\x09", 80)
    assert second.backend is None


@pytest.mark.parametrize(
    ("batch", "field"),
    [
        (VALID_V4_BATCH[:-1], "batch"),
        (VALID_VARIABLE_BATCH, "batch.kind"),
        (overwrite(VALID_V4_BATCH, 12 + 4, b"\xff"), "key"),
        (overwrite(VALID_V4_BATCH, 12 + 16 + 22, b"\x0a"), "tcp_state"),
        (overwrite(VALID_V6_BATCH, 12 + 40 + 74, b"\1"), "reply"),
    ],
)
def test_decode_columns_rejects_invalid_batch(batch: bytes, field: str) -> None:
    with pytest.raises(FlowError) as caught:
        decode_columns(batch)
    assert caught.value.field == field


def test_decoded_columns_use_native_byte_order() -> None:
    for batch in (VALID_V4_BATCH, VALID_V6_BATCH):
        decoded = decode_columns(memoryview(batch))
        for name in decoded.__slots__:
            column = getattr(decoded, name)
            assert column is None or (isinstance(column, np.ndarray) and column.dtype.isnative), name
