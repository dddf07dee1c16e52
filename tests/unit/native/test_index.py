"""Tests the hash index against a dict model, including full buckets and pages, tombstones and page splits."""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Iterable

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante import native
from rocinante.tables.mmap_array import PAGE_ROWS, PAGE_WORDS, reserve
from tests.support.index_model import CAPACITY, Indexed

pytestmark = pytest.mark.usefixtures("each_way")
LANES, PAGE_BUCKETS = 8, 128


@pytest.fixture
def in_c(each_way: str) -> None:
    if each_way != "compiled":
        pytest.skip("only the C index has pages and validates its arguments")


@settings(max_examples=100)
@given(
    steps=st.lists(st.tuples(st.booleans(), st.lists(st.integers(0, 90), max_size=120)), max_size=20),
    key_bytes=st.sampled_from([8, 16, 40]),
    together=st.booleans(),
)
def test_small_batches_in_which_keys_come_twice(
    steps: list[tuple[bool, list[int]]], key_bytes: int, together: bool
) -> None:
    indexed = Indexed(key_bytes=key_bytes, together=together)
    for puts, numbers in steps:
        if puts:
            indexed.put(numbers)
        else:
            indexed.drop([number for number in dict.fromkeys(numbers) if number in indexed.expected])
    indexed.check(list(range(100)))


def test_what_comes_and_goes_for_long_is_a_dict() -> None:
    some, indexed = random.Random(5), Indexed()
    for _ in range(40):
        indexed.put([some.randrange(1 << 17) for _ in range(some.choice((1, 40, 900, 6_000)))])
        there = list(indexed.expected)
        indexed.drop(some.sample(there, min(len(there), some.choice((0, 30, 4_500)))))
    indexed.check(list(range(1 << 18, (1 << 18) + 300)))
    assert indexed.index.pages < len(indexed.expected) // (PAGE_ROWS // 4)
    indexed.drop(list(indexed.expected))
    indexed.check([1, 2, 3])


def skewed(mixed: int) -> int:
    """Reimplements `skewed` from index.c."""
    return mixed * ((mixed * ((mixed * 0x14189375 >> 32) + 0x3A1CAC08) >> 32) + 0xB1CAC083) >> 32


def of_tag(tag: int, other: int = 0) -> int:
    """Returns a key with the given tag, or with the next tag if no hash maps to it.

    Assumes the fixed secrets of the tests below. `salt` changes the key without affecting its tag."""
    mixed = bisect_left(range(1 << 32), tag, key=skewed)
    mixed ^= mixed >> 16
    mixed = mixed * pow(0x9E3779B1, -1, 1 << 32) & 0xFFFFFFFF
    return (mixed ^ mixed >> 16) << 32 | other << 64


def in_bucket(number: int, numbers: Iterable[int]) -> list[int]:
    """Returns keys that all map to one bucket, one for each value in `multiples` whose tag some hash produces."""
    tags = (PAGE_BUCKETS * n + number for n in numbers)
    return [of_tag(tag) for tag in tags if skewed(bisect_left(range(1 << 32), tag, key=skewed)) == tag]


@pytest.mark.parametrize(
    "meeting",
    [
        in_bucket(PAGE_BUCKETS - 1, range(1, 60)),
        in_bucket(PAGE_BUCKETS - 1, range(1, 400 << 12, 1 << 12)),
        [of_tag(7, n) for n in range(1, 400)],
    ],
    ids=["same bucket", "same bucket across splits", "same tag"],
)
def test_keys_that_meet_in_the_same_places(meeting: list[int]) -> None:
    indexed = Indexed(secrets=(0).to_bytes(8, "little") + (1 << 32).to_bytes(8, "little") + bytes(16))
    indexed.put(meeting[: len(meeting) // 2])
    indexed.check(meeting)
    indexed.drop(meeting[: len(meeting) // 4])
    assert indexed.index.counts[2], "deleting from full buckets must leave tombstones"
    indexed.check(meeting)
    indexed.put([*meeting, *meeting[::3]])
    indexed.check([1, 2, 3])


@pytest.mark.usefixtures("in_c")
def test_a_page_that_is_full_is_split_before_its_turn() -> None:
    """The tags differ only in their position within a page and in the adjacent bits, so they share a page across many
    splits."""
    indexed = Indexed(secrets=(0).to_bytes(8, "little") + (1 << 32).to_bytes(8, "little") + bytes(16))
    keys = list(dict.fromkeys(of_tag(n << 18) for n in range(1, LANES * PAGE_BUCKETS + 200)))
    for number in keys[::3]:
        indexed.put_one(number)
    indexed.put(keys)
    assert indexed.index.pages >= 16
    indexed.check([of_tag(n) for n in range(100)])


@pytest.mark.usefixtures("in_c")
def test_an_index_that_cannot_grow_says_so() -> None:
    """Inserts more keys with one tag than a page has slots. Such keys cannot be found without knowing the secrets."""
    indexed = Indexed(secrets=bytes(32))
    count = LANES * PAGE_BUCKETS + 1
    rows = np.full(count, -1, np.int64)
    with pytest.raises(MemoryError, match="index is full"):
        indexed.index.add(indexed.packed(range(count)), rows, np.empty(0, np.int64), 0)


@pytest.mark.usefixtures("in_c")
def test_what_cannot_be_is_refused_and_changes_nothing() -> None:
    indexed = Indexed()
    indexed.put([1, 2, 3])
    index, one, row = indexed.index, indexed.packed([9]), np.full(1, -1, np.int64)
    none = np.empty(0, np.int64)
    for reused, first in ((np.array([CAPACITY]), 0), (np.array([-1]), 0), (none, CAPACITY)):
        with pytest.raises(IndexError):
            index.add(one, row, reused, first)
    for free, first in ((np.array([CAPACITY], np.uint32), 0), (np.empty(0, np.uint32), CAPACITY)):
        with pytest.raises(IndexError):
            index.find_or_add(one, row, free, first, indexed.states)
    known = np.empty(3, np.int64)
    assert index.find_or_add(indexed.packed([3, 1, 2]), known, np.empty(0, np.uint32), CAPACITY, indexed.states) == (
        0,
        b"",
    )
    assert known.tolist() == [2, 0, 1]
    with pytest.raises(ValueError, match="one state per row"):
        index.find_or_add(one, row, np.empty(0, np.uint32), 3, indexed.states[1:])
    with pytest.raises(OverflowError):
        index.add(one, row, none, -1)
    for keys, rows in ((one[1:], row), (one, np.empty(2, np.int64)), (one, np.empty(1, np.int32))):
        with pytest.raises(ValueError, match=r"expected items of|one output row per key"):
            index.find(keys, rows)
    for removed in ([CAPACITY], [-1], [7], [0, 0]):
        with pytest.raises(ValueError, match="not in the index"):
            index.remove(np.array(removed, np.int64))
    assert index.find_one(one[1:]) == -1
    page = reserve(PAGE_WORDS, np.uint32)
    for key_bytes, secrets, buckets in (
        (16, bytes(31), page),
        (12, bytes(24), page),
        (0, b"", page),
        (16, bytes(32), page[:-1]),
    ):
        with pytest.raises(ValueError, match="invalid keys"):
            native.compiled.Index(indexed.keys, buckets, key_bytes, secrets)


def test_keys_may_stand_apart() -> None:
    indexed = Indexed()
    records = np.frombuffer(
        b"".join(indexed.packed([n]) + b"more" for n in range(50)), [("key", "V16"), ("rest", "V4")]
    )
    rows = np.full(50, -1, np.int64)
    indexed.index.add(records["key"], rows, np.empty(0, np.int64), 0)
    assert rows.tolist() == list(range(50))
    indexed.index.find(records["key"][::-2], rows[:25])
    assert rows[:25].tolist() == list(range(49, 0, -2))


def test_another_index_over_the_same_arrays_goes_on() -> None:
    """Processes that share a table work like this: a reader maps the arrays read-only and receives the counts from the
    writer."""
    indexed = Indexed()
    indexed.put(list(range(5_000)))
    indexed.drop(list(range(0, 5_000, 3)))
    keys, buckets = indexed.keys.view(), indexed.buckets.view()
    for view in (keys, buckets):
        view.flags.writeable = False
    other = native.compiled.Index(keys, buckets, 16, indexed.secrets, read_only=True)
    other.counts = indexed.index.counts
    assert other.counts == indexed.index.counts
    found = np.empty(6_000, np.int64)
    other.find(indexed.packed(range(6_000)), found)
    assert found.tolist() == [indexed.expected.get(number, -1) for number in range(6_000)]
    with pytest.raises((TypeError, ValueError), match="read-only"):
        other.remove(np.array([1], np.int64))


@pytest.mark.usefixtures("in_c")
def test_what_is_no_index_is_refused() -> None:
    indexed = Indexed()
    keys, buckets = indexed.keys.view(), indexed.buckets.view()
    for view in (keys, buckets):
        view.flags.writeable = False
    with pytest.raises((ValueError, BufferError)):
        native.compiled.Index(keys, buckets, 16, indexed.secrets)
    before = indexed.index.counts
    for counts in ((1, 2, 0, 0, 0, 0), (40, 0, 0, 0, 0, 0), (11, 0, 0, 0, 0, 0), (1, 0), None):
        with pytest.raises((ValueError, TypeError)):
            indexed.index.counts = counts  # type: ignore[assignment]
    assert indexed.index.counts == before


@pytest.mark.usefixtures("in_c")
def test_lanes_that_were_left_do_not_gather() -> None:
    """Simulates churn in a table of constant size. Without sweeping, every bucket would eventually contain a tombstone,
    and every lookup would scan an entire page."""
    some, indexed, fresh = random.Random(6), Indexed(), iter(range(1, 1 << 30))
    indexed.put([next(fresh) for _ in range(5_600)])
    pages, most = indexed.index.pages, 0
    for _ in range(100):
        indexed.drop(some.sample(list(indexed.expected), 1_000))
        most = max(most, indexed.index.counts[2])
        indexed.put([next(fresh) for _ in range(1_000)])
    indexed.check([0])
    assert indexed.index.pages == pages
    lanes = pages * PAGE_BUCKETS * LANES
    assert most < lanes / 50, f"{most} of {lanes}"


@pytest.mark.parametrize("secret", [64 << 32, (1 << 36) // 2 + 1, (1 << 36) // 5 + 1], ids=hex)
def test_keys_that_follow_each_other_spread_over_the_pages_whatever_the_secret(secret: int) -> None:
    """Multiply-shift hashing alone would put them into a few pages, which would be split repeatedly."""
    indexed = Indexed(secrets=secret.to_bytes(8, "little") + random.Random(2).randbytes(24))
    indexed.put(list(range(1, 5_601)))
    assert indexed.index.pages < 2 * 5_600 // PAGE_ROWS
    indexed.check([6_000, 7_000])
