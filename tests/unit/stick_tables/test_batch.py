"""Tests of the columnar encoding of stick table entries: round trips, and rejection of invalid input."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.stick_tables import StickError
from rocinante.stick_tables.batch import StickEntry, decode_stick_columns, encode_entries, encode_stick_columns

ENTRIES = st.lists(
    st.tuples(st.binary(max_size=40), st.binary(max_size=300), st.none() | st.integers(0, 2**32 - 2)).map(
        lambda fields: StickEntry(*fields)
    ),
    min_size=1,
    max_size=20,
)


@given(ENTRIES)
def test_stick_batch_round_trip(entries: list[StickEntry]) -> None:
    batch = encode_entries(entries)
    columns = decode_stick_columns(batch)
    assert list(columns.entries()) == entries
    assert encode_stick_columns(columns) == batch
    assert columns.pairs() == ([entry.key for entry in entries], [entry.data for entry in entries])


@given(ENTRIES, st.data())
def test_corrupt_batch_is_rejected_or_round_trips(entries: list[StickEntry], data: st.DataObject) -> None:
    batch = encode_entries(entries)
    offset, removed_bytes = data.draw(st.integers(0, len(batch))), data.draw(st.integers(0, 9))
    mutated = batch[:offset] + data.draw(st.binary(max_size=9)) + batch[offset + removed_bytes :]
    try:
        columns = decode_stick_columns(mutated)
    except StickError:
        return
    assert encode_stick_columns(columns) == mutated
    assert len(list(columns.entries())) == columns.size


@pytest.mark.parametrize(
    ("entries", "problem"),
    [
        ([], "0 in a batch"),
        ([StickEntry(b"k" * 1025, b"")], r"key \(1025 bytes"),
        ([StickEntry(b"", b"d" * 8193)], r"data \(8193 bytes"),
        ([StickEntry(b"", b"", -1)], "negative"),
    ],
    ids=["empty", "long-key", "long-data", "negative-ttl"],
)
def test_encode_error_describes_invalid_entries(entries: list[StickEntry], problem: str) -> None:
    with pytest.raises(StickError, match=problem):
        encode_entries(entries)
