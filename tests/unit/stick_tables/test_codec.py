"""Tests the encoding of stick table definitions and values against bytes sent by an unmodified HAProxy 2.6."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.stick_tables import (
    TYPES,
    Column,
    KeyType,
    Rate,
    Shape,
    StickError,
    StickTable,
    Value,
    decode_data,
    encode_data,
    read_table,
    read_varint,
    table_bytes,
    varint,
)

HAPROXY_DEFINITION = bytes.fromhex("03776562 04 04 f1f69e01 f0d9dc0c 10f0971c")
WEB = StickTable(
    "web",
    KeyType.IPV4,
    4,
    3_600_000,
    tuple(Column(TYPES[number], period_ms=60_000 if number == 16 else 0) for number in (0, 4, 6, 16, 19)),
)


def test_varint_matches_haproxy() -> None:
    assert varint(0x1234) == bytes.fromhex("f49401")
    assert read_varint(bytes.fromhex("00f49401"), 1) == (0x1234, 4)


@given(st.integers(0, 2**64 - 1), st.binary(max_size=3))
def test_varint_round_trip(number: int, prefix: bytes) -> None:
    assert read_varint(prefix + varint(number) + b"\xff", len(prefix)) == (number, len(prefix) + len(varint(number)))


@pytest.mark.parametrize(
    ("data", "problem"), [("", "truncated"), ("ff", "truncated"), ("ff" * 20, "more than 64 bits")]
)
def test_invalid_varint_is_rejected(data: str, problem: str) -> None:
    with pytest.raises(StickError, match=problem):
        read_varint(bytes.fromhex(data), 0)


def test_table_definition_matches_haproxy() -> None:
    assert read_table(HAPROXY_DEFINITION) == (WEB, ())
    assert table_bytes(WEB) == HAPROXY_DEFINITION


def test_unknown_data_types_are_skipped_and_reported() -> None:
    table = StickTable("t", KeyType.INT, 4, 0, (Column(TYPES[2]),))
    definition = table_bytes(table)
    bitmap_offset = definition.index(bytes((4, 4)), 2) + 1  # after the key type and the key length
    assert definition[bitmap_offset] == 4
    extended = (
        definition[:bitmap_offset] + varint(4 | 1 << 40 | 1 << 41) + definition[bitmap_offset + 1 :] + b"what they say"
    )
    assert read_table(extended) == (table, (40, 41))


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        ("00", "name: has 0 bytes"),
        ("05 7765", "name: is truncated"),
        ("02 ff6f 04 04 00 00", "is not UTF-8"),
        ("01 74 09 04 00 00", "key type: 9"),
        ("01 74 04 05 00 00", "cannot have 5 bytes"),
        ("01 74 04 04 08 00", "number: is truncated"),
        ("01 74 04 04 08 00 05 00", "parameters of data type 5"),
    ],
)
def test_invalid_table_definition_is_rejected(data: str, problem: str) -> None:
    with pytest.raises(StickError, match=problem):
        read_table(bytes.fromhex(data))


def test_haproxy_entry_is_decoded() -> None:
    values = decode_data(WEB, bytes.fromhex("01 01 01 f7c78a9902 00 00 02 7331"))
    assert values == {
        "server_id": 1,
        "conn_cnt": 1,
        "conn_cur": 1,
        "bytes_out_rate": Rate(read_varint(bytes.fromhex("f7c78a9902"), 0)[0], 0, 0),
        "server_key": "s1",
    }


NUMBERS = st.integers(0, 2**64 - 1)
ITEMS: dict[Shape, st.SearchStrategy[Any]] = {
    Shape.NUMBER: NUMBERS,
    Shape.RATE: st.builds(Rate, NUMBERS, NUMBERS, NUMBERS),
    Shape.TEXT: st.text(max_size=20).filter(lambda text: text.isprintable()),
}


@st.composite
def entries(draw: st.DrawFn) -> tuple[StickTable, dict[str, Value]]:
    columns = []
    for number in sorted(draw(st.sets(st.sampled_from(sorted(TYPES)), max_size=6))):
        data_type = TYPES[number]
        items = draw(st.integers(1, 5)) if data_type.is_array else 1
        columns.append(Column(data_type, items, draw(st.integers(0, 2**32)) if data_type.shape is Shape.RATE else 0))
    table = StickTable(draw(st.sampled_from(("t", "peers/größe"))), KeyType.STRING, 33, 1000, tuple(columns))
    values: dict[str, Value] = {}
    for column in columns:
        item = ITEMS[column.type.shape]
        values[column.type.name] = draw(st.tuples(*[item] * column.items) if column.type.is_array else item)
    return table, values


@given(entries())
def test_table_and_entry_round_trip(table_and_values: tuple[StickTable, dict[str, Value]]) -> None:
    table, values = table_and_values
    assert read_table(table_bytes(table)) == (table, ())
    assert decode_data(table, encode_data(table, values)) == values


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        ({"gpc0": 1}, "gpc0: is not a column of the table web"),
        ({"conn_cnt": -1}, "conn_cnt: -1: expected a number"),
        ({"conn_cnt": Rate(1, 2, 3)}, "conn_cnt: .*expected a number"),
        ({"bytes_out_rate": 1}, "expected a rate"),
        ({"server_key": 1}, "expected a text"),
    ],
)
def test_invalid_values_are_rejected(values: dict[str, Value], problem: str) -> None:
    with pytest.raises(StickError, match=problem):
        encode_data(WEB, values)


def test_rate_decays_as_in_haproxy() -> None:
    rate = Rate(2_000, current=10, previous=30)
    assert rate.per_period(10_000) == 10 + 24
    assert rate.per_period(10_000, later_ms=13_000) == 5
    assert rate.per_period(10_000, later_ms=20_000) == 0
