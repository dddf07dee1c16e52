"""Tests of the columnar encoding of stick table entries: round trips, and rejection of invalid input."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.sticks import StickError
from rocinante.sticks.batch import StickEntry, encode_entries, read_columns, write_columns

ENTRIES = st.lists(
    st.tuples(st.binary(max_size=40), st.binary(max_size=300), st.none() | st.integers(0, 2**32 - 2)).map(
        lambda given: StickEntry(*given)
    ),
    min_size=1,
    max_size=20,
)


@given(ENTRIES)
def test_what_was_written_is_read(entries: list[StickEntry]) -> None:
    batch = encode_entries(entries)
    columns = read_columns(batch)
    assert list(columns.entries()) == entries
    assert write_columns(columns) == batch
    assert columns.pairs() == ([entry.key for entry in entries], [entry.data for entry in entries])


@given(ENTRIES, st.data())
def test_noise_is_refused_or_is_another_batch(entries: list[StickEntry], data: st.DataObject) -> None:
    batch = encode_entries(entries)
    at, cut = data.draw(st.integers(0, len(batch))), data.draw(st.integers(0, 9))
    changed = batch[:at] + data.draw(st.binary(max_size=9)) + batch[at + cut :]
    try:
        columns = read_columns(changed)
    except StickError:
        return
    assert write_columns(columns) == changed
    assert len(list(columns.entries())) == columns.size


@pytest.mark.parametrize(
    ("entries", "problem"),
    [
        ([], "0 in a batch"),
        ([StickEntry(b"k" * 1025, b"")], "a key of 1025"),
        ([StickEntry(b"", b"d" * 8193)], "data of 8193"),
        ([StickEntry(b"", b"", -1)], "negative"),
    ],
    ids=["empty", "long-key", "long-data", "negative-ttl"],
)
def test_what_no_batch_can_have_is_said(entries: list[StickEntry], problem: str) -> None:
    with pytest.raises(StickError, match=problem):
        encode_entries(entries)
