"""Tests of packed batches: byte-for-byte agreement with the reference encoder, and rejection of malformed input."""

import struct
from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.flows import (
    BatchKind,
    FlowError,
    FlowRecord,
    encode_batch,
    packed,
    unpacked,
    unpacked_bytes,
    validate_batch,
)
from rocinante.flows.batch import payload, split_payload
from rocinante.flows.columnar import COMPRESSION_RATIO_MAX, column_min, is_columnar, parse_columnar_batch
from tests.unit.flows import reference_encoder
from tests.unit.flows.random_batches import field_widths, random_batch
from tests.unit.flows.strategies import flow_records

pytestmark = pytest.mark.kernel

DEADLINE_OFFSETS = {1: 16, 2: 40}
"""Offset of the deadline in a record, by batch kind."""


@pytest.mark.slow
@given(
    kind=st.sampled_from([1, 2]),
    count=st.integers(1, 300),
    spans=st.lists(st.sampled_from([0, 0, 1, 2, 3, 4, 5, 8]), min_size=28, max_size=28),
    seed=st.integers(0, 2**32),
)
def test_packing_matches_reference_and_round_trips(kind: int, count: int, spans: list[int], seed: int) -> None:
    batch = random_batch(kind, count, spans, seed)
    expected = reference_encoder.pack_batch(batch)
    actual = packed(batch)
    if len(batch) / COMPRESSION_RATIO_MAX <= len(expected) < len(batch):
        assert bytes(actual) == expected
        assert is_columnar(actual)
        assert unpacked_bytes(actual) == len(batch)
        deadlines = [
            int.from_bytes(batch[offset : offset + 8])
            for offset in range(12 + DEADLINE_OFFSETS[kind], len(batch), sum(field_widths(kind)))
        ]
        assert column_min(actual, "deadline_ms") == min(deadlines)
    else:
        assert actual is batch, "a batch that is not worth packing must be returned unchanged"
    assert bytes(unpacked(actual)) == batch


def test_variable_length_batch_is_not_converted_to_columnar_form() -> None:
    batch = struct.pack(">4sBBHI", b"RFB1", 1, BatchKind.VARIABLE, 0, 1) + bytes(200)
    assert packed(batch) is batch
    assert unpacked(batch) is batch


def test_validate_batch_rejects_packed_batch() -> None:
    with pytest.raises(FlowError, match=r"batch\.kind"):
        validate_batch(bytes(packed(UNPACKED)), records_max=65_536, bytes_max=8 << 20)


UNPACKED = random_batch(1, 64, [0, 0, 0, 2, 4, 2, 1, 3, 2, 0, 1, 1], 3)
PACKED = bytes(packed(UNPACKED))
ZONE_COLUMN_OFFSET, A_COLUMN_OFFSET = 12, 12 + 3 + 2 + 2
"""Offsets of the columns `zone` and `a` in `PACKED`."""


def overwrite_packed(offset: int, value: bytes) -> Callable[[], bytes]:
    return lambda: PACKED[:offset] + value + PACKED[offset + len(value) :]


def pack_with_excess_width() -> bytes:
    """Returns `PACKED` with column `a` encoded in four bytes per record instead of two."""
    start = A_COLUMN_OFFSET + 5
    deltas = np.frombuffer(PACKED, ">u2", 64, start)
    return (
        PACKED[:A_COLUMN_OFFSET]
        + b"\4"
        + PACKED[A_COLUMN_OFFSET + 1 : start]
        + deltas.astype(">u4").tobytes()
        + PACKED[start + 128 :]
    )


def pack_with_lower_base() -> bytes:
    """Returns `PACKED` with the base of column `a` decreased by one and all of its deltas increased by one."""
    start = A_COLUMN_OFFSET + 5
    base = int.from_bytes(PACKED[A_COLUMN_OFFSET + 1 : start]) - 1
    deltas = np.frombuffer(PACKED, ">u2", 64, start) + 1
    return PACKED[: A_COLUMN_OFFSET + 1] + base.to_bytes(4) + deltas.astype(">u2").tobytes() + PACKED[start + 128 :]


MALFORMED_CASES: list[tuple[str, Callable[[], bytes], str]] = [
    ("unknown version", overwrite_packed(4, b"\2"), "version"),
    ("reserved bytes", overwrite_packed(6, b"\0\1"), "reserved"),
    ("no records", overwrite_packed(8, bytes(4)), "count"),
    ("count above limit", overwrite_packed(8, (65_537).to_bytes(4)), "count"),
    ("count too high for columns", overwrite_packed(8, (65).to_bytes(4)), "batch: "),
    ("count too low for columns", overwrite_packed(8, (63).to_bytes(4)), "batch: "),
    ("invalid width", overwrite_packed(ZONE_COLUMN_OFFSET, b"\3"), "the column zone says a width of 3"),
    ("width exceeds field", overwrite_packed(ZONE_COLUMN_OFFSET, b"\4"), "the column zone says a width of 4"),
    ("width not minimal", pack_with_excess_width, "the column a is not packed as it should be"),
    ("base not minimum", pack_with_lower_base, "the column a is not packed as it should be"),
    (
        "value overflows field",
        overwrite_packed(A_COLUMN_OFFSET + 1, b"\xff\xff\xff\xff"),
        "the column a is beyond what the field holds",
    ),
    ("truncated", lambda: PACKED[:-1], "batch: "),
    ("truncated in column", lambda: PACKED[:400], "batch: ends within the column a_port"),
    ("truncated in first column", lambda: PACKED[:14], "batch: "),
    ("trailing byte", lambda: PACKED + b"\0", "batch: "),
]


@pytest.mark.parametrize(("build_batch", "message"), [pytest.param(*rest, id=name) for name, *rest in MALFORMED_CASES])
def test_unpack_rejects_malformed_batch(build_batch: Callable[[], bytes], message: str) -> None:
    batch = build_batch()
    assert batch != PACKED
    with pytest.raises(FlowError, match=message):
        unpacked(batch)


def test_unpack_enforces_size_limit() -> None:
    with pytest.raises(FlowError, match="after decoding; at most 1000"):
        unpacked(PACKED, bytes_max=1000)


def test_compression_ratio_is_limited() -> None:
    """Without a maximum ratio, a limit on the request size would not limit the work that a request causes."""
    uniform = struct.pack(">4sBBHI", b"RFB1", 1, 1, 0, 1000) + bytes(90) * 1000
    assert packed(uniform) is uniform
    with pytest.raises(FlowError, match="maximum ratio of 16"):
        unpacked(reference_encoder.pack_batch(uniform))


@given(offset=st.integers(0, len(PACKED) - 1), bit=st.integers(0, 7))
def test_bit_flip_is_rejected_or_round_trips(offset: int, bit: int) -> None:
    batch = bytearray(PACKED)
    batch[offset] ^= 1 << bit
    try:
        fixed = unpacked(bytes(batch))
    except FlowError:
        return
    if is_columnar(bytes(batch)):
        assert bytes(packed(fixed)) == bytes(batch), "a set of records must have exactly one packed encoding"


@pytest.mark.slow
@given(flows=st.lists(flow_records(), min_size=1, max_size=8), data=st.data())
def test_packed_columns_match_unpacked_batch(flows: list[FlowRecord], data: st.DataObject) -> None:
    """Keys and values agree between both forms, for valid records and after random bit flips."""
    for batch in encode_batch(flows * 20):
        if batch[5] == BatchKind.VARIABLE:
            continue
        mutated = bytearray(batch)
        for offset in data.draw(st.lists(st.integers(12, len(batch) - 1), max_size=2)):
            mutated[offset] ^= 1 << data.draw(st.integers(0, 7))
        columns = parse_columnar_batch(packed(bytes(mutated)))
        if columns is None:
            continue  # not worth packing
        key_bytes = {1: 16, 2: 40}[mutated[5]]
        keys, values = split_payload(payload(bytes(mutated)), key_bytes)
        assert columns.unpack_keys().tobytes() == keys.tobytes()
        assert columns.unpack_values().tobytes() == values.tobytes()
