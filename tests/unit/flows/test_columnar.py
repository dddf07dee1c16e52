"""Tests of packed batches: byte-for-byte agreement with the reference encoder, and rejection of malformed input."""

from __future__ import annotations

import struct
from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante import native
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
from rocinante.flows.batch import payload, split
from rocinante.flows.columnar import columns_of, is_packed, least
from rocinante.native.fallback.batches import RATIO_MAX
from tests.unit.flows import reference_encoder
from tests.unit.flows.random_batches import batch_of, widths_of
from tests.unit.flows.strategies import records

DEADLINE_AT = {1: 16, 2: 40}
"""Offset of the deadline in a record, by batch kind."""


@given(
    kind=st.sampled_from([1, 2]),
    count=st.integers(1, 300),
    spans=st.lists(st.sampled_from([0, 0, 1, 2, 3, 4, 5, 8]), min_size=28, max_size=28),
    seed=st.integers(0, 2**32),
)
def test_the_second_encoder_packs_alike_and_nothing_is_lost(kind: int, count: int, spans: list[int], seed: int) -> None:
    batch = batch_of(kind, count, spans, seed)
    expected = reference_encoder.packed(batch)
    found = packed(batch)
    if len(batch) / RATIO_MAX <= len(expected) < len(batch):
        assert bytes(found) == expected
        assert is_packed(found)
        assert unpacked_bytes(found) == len(batch)
        deadlines = [
            int.from_bytes(batch[at : at + 8]) for at in range(12 + DEADLINE_AT[kind], len(batch), sum(widths_of(kind)))
        ]
        assert least(found, "deadline_ms") == min(deadlines)
    else:
        assert found is batch, "a batch that is not worth packing must be returned unchanged"
    assert bytes(unpacked(found)) == batch


def test_a_batch_of_the_variable_kind_stays_as_it_is() -> None:
    batch = struct.pack(">4sBBHI", b"RFB1", 1, BatchKind.VARIABLE, 0, 1) + bytes(200)
    assert packed(batch) is batch
    assert unpacked(batch) is batch


def test_a_packed_batch_is_no_batch_to_those_who_have_not_unpacked_it() -> None:
    with pytest.raises(FlowError, match=r"batch\.kind"):
        validate_batch(bytes(packed(GOOD)), records_max=65_536, bytes_max=8 << 20)


GOOD = batch_of(1, 64, [0, 0, 0, 2, 4, 2, 1, 3, 2, 0, 1, 1], 3)
PACKED = bytes(packed(GOOD))
FIRST_WIDTH, A_WIDTH = 12, 12 + 3 + 2 + 2
"""Offsets of the columns `zone` and `a` in `PACKED`."""


def changed(at: int, value: bytes) -> Callable[[], bytes]:
    return lambda: PACKED[:at] + value + PACKED[at + len(value) :]


def wider() -> bytes:
    """Returns `PACKED` with column `a` encoded in four bytes per record instead of two."""
    start = A_WIDTH + 5
    two = np.frombuffer(PACKED, ">u2", 64, start)
    return PACKED[:A_WIDTH] + b"\4" + PACKED[A_WIDTH + 1 : start] + two.astype(">u4").tobytes() + PACKED[start + 128 :]


def shifted() -> bytes:
    """Returns `PACKED` with the base of column `a` decreased by one and all of its deltas increased by one."""
    start = A_WIDTH + 5
    base = int.from_bytes(PACKED[A_WIDTH + 1 : start]) - 1
    two = np.frombuffer(PACKED, ">u2", 64, start) + 1
    return PACKED[: A_WIDTH + 1] + base.to_bytes(4) + two.astype(">u2").tobytes() + PACKED[start + 128 :]


REFUSED: list[tuple[str, Callable[[], bytes], str]] = [
    ("unknown version", changed(4, b"\2"), "version"),
    ("reserved bytes", changed(6, b"\0\1"), "reserved"),
    ("no records", changed(8, bytes(4)), "count"),
    ("count above limit", changed(8, (65_537).to_bytes(4)), "count"),
    ("count too high for columns", changed(8, (65).to_bytes(4)), "batch: "),
    ("count too low for columns", changed(8, (63).to_bytes(4)), "batch: "),
    ("invalid width", changed(FIRST_WIDTH, b"\3"), "the column zone says a width of 3"),
    ("width exceeds field", changed(FIRST_WIDTH, b"\4"), "the column zone says a width of 4"),
    ("width not minimal", wider, "the column a is not packed as it should be"),
    ("base not minimum", shifted, "the column a is not packed as it should be"),
    ("value overflows field", changed(A_WIDTH + 1, b"\xff\xff\xff\xff"), "the column a is beyond what the field holds"),
    ("truncated", lambda: PACKED[:-1], "batch: "),
    ("truncated in column", lambda: PACKED[:400], "batch: ends within the column a_port"),
    ("truncated in first column", lambda: PACKED[:14], "batch: "),
    ("trailing byte", lambda: PACKED + b"\0", "batch: "),
]


@pytest.mark.parametrize(("make", "text"), [pytest.param(*rest, id=name) for name, *rest in REFUSED])
def test_refused(make: Callable[[], bytes], text: str) -> None:
    batch = make()
    assert batch != PACKED
    with pytest.raises(FlowError, match=text):
        unpacked(batch)


def test_what_unpacks_to_more_than_the_bound_is_refused() -> None:
    with pytest.raises(FlowError, match="unpacked; at most 1000"):
        unpacked(PACKED, bytes_max=1000)


def test_a_few_bytes_cannot_stand_for_many_records() -> None:
    """Without a maximum ratio, a limit on the request size would not limit the work that a request causes."""
    same = struct.pack(">4sBBHI", b"RFB1", 1, 1, 0, 1000) + bytes(90) * 1000
    assert packed(same) is same
    with pytest.raises(FlowError, match="more than 16 times is not packed"):
        unpacked(reference_encoder.packed(same))


@given(at=st.integers(0, len(PACKED) - 1), bit=st.integers(0, 7))
def test_whatever_is_flipped_it_is_refused_or_packs_to_itself(at: int, bit: int) -> None:
    batch = bytearray(PACKED)
    batch[at] ^= 1 << bit
    try:
        fixed = unpacked(bytes(batch))
    except FlowError:
        return
    if is_packed(bytes(batch)):
        assert bytes(packed(fixed)) == bytes(batch), "a set of records must have exactly one packed encoding"


@given(flows=st.lists(records(), min_size=1, max_size=8), data=st.data())
def test_columns_are_the_batch_and_show_what_breaks_a_rule(flows: list[FlowRecord], data: st.DataObject) -> None:
    """Keys, values and validation results agree between both forms, for valid records and after random bit flips."""
    for batch in encode_batch(flows * 20):
        if batch[5] == BatchKind.VARIABLE:
            continue
        changed = bytearray(batch)
        for at in data.draw(st.lists(st.integers(12, len(batch) - 1), max_size=2)):
            changed[at] ^= 1 << data.draw(st.integers(0, 7))
        columns = columns_of(packed(bytes(changed)))
        if columns is None:
            continue  # not worth packing
        key_bytes = {1: 16, 2: 40}[changed[5]]
        keys, values = split(payload(bytes(changed)), key_bytes)
        assert columns.has_suspects() == (native.compiled.find_invalid_record(bytes(changed)) >= 0)
        assert columns.keys().tobytes() == keys.tobytes()
        slots = np.empty(len(values), values.dtype)
        native.compiled.unpack_values(columns.packed, slots)
        assert slots.tobytes() == values.tobytes()
