"""Tests that pushed entries behave like a dict, whether or not they are held in flat buffers."""

from collections.abc import Mapping

import pytest

from rocinante.agents.haproxy.constants import PACKED_ENTRIES_MIN
from rocinante.agents.haproxy.packed_entries import PackedEntries, collect_entries, merge_entries, pack_entries
from rocinante.stick_tables.packed_bytes import PackedBytes

MANY = PACKED_ENTRIES_MIN


def make_entries(numbers: range, data: bytes) -> Mapping[bytes, bytes]:
    keys = [number.to_bytes(4, "little") for number in numbers]
    return collect_entries(PackedBytes.pack(keys), PackedBytes.pack([data] * len(keys)))


def test_last_update_of_repeated_key_wins() -> None:
    keys = [b"k%d" % number for number in (*range(MANY), 0)]
    entries = collect_entries(PackedBytes.pack(keys), PackedBytes.pack([b"old"] * MANY + [b"new"]))
    assert (len(entries), entries[b"k0"], entries[b"k1"]) == (MANY, b"new", b"old")


@pytest.mark.parametrize(
    ("first", "second", "stays_packed"),
    [
        (range(MANY), range(MANY, 2 * MANY), True),
        (range(3), range(3, MANY + 3), True),
        (range(MANY), range(MANY - 1, 2 * MANY), False),
        (range(MANY), range(MANY - 1, MANY + 1), False),
        (range(3), range(2, 5), False),
    ],
)
def test_merged_entries_equal_updated_dict(first: range, second: range, *, stays_packed: bool) -> None:
    expected = {number.to_bytes(4, "little"): b"new" if number in second else b"\0" for number in (*first, *second)}
    merged = merge_entries(make_entries(first, b"\0"), make_entries(second, b"new"))
    assert isinstance(merged, PackedEntries) == stays_packed
    assert len(merged) == len(expected)
    assert list(merged.items()) == list(zip(*pack_entries(merged), strict=True)) == list(expected.items())


def test_repeated_key_is_found_in_later_merges() -> None:
    first = make_entries(range(MANY), b"old")
    merged = merge_entries(first, make_entries(range(MANY, 2 * MANY), b"old"))
    assert len(merge_entries(merged, make_entries(range(MANY), b"new"))) == 2 * MANY
    assert len(merge_entries(first, make_entries(range(MANY), b"new"))) == MANY
