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
from rocinante.tables.mmap_array import INDEX_PAGE_ROWS, INDEX_PAGE_WORDS, reserve_array
from tests.support.index_model import CAPACITY, IndexModel

pytestmark = pytest.mark.usefixtures("each_backend")
BUCKET_SLOTS, PAGE_BUCKETS = 8, 128


@pytest.fixture
def requires_c_index(each_backend: str) -> None:
    if each_backend != "compiled":
        pytest.skip("only the C index has pages and validates its arguments")


@pytest.mark.slow
@settings(max_examples=100)
@given(
    steps=st.lists(st.tuples(st.booleans(), st.lists(st.integers(0, 90), max_size=120)), max_size=20),
    key_bytes=st.sampled_from([8, 16, 40]),
    together=st.booleans(),
)
def test_small_batches_with_duplicate_keys(steps: list[tuple[bool, list[int]]], key_bytes: int, together: bool) -> None:
    indexed = IndexModel(key_bytes=key_bytes, use_find_or_add=together)
    for is_put, numbers in steps:
        if is_put:
            indexed.put(numbers)
        else:
            indexed.drop([number for number in dict.fromkeys(numbers) if number in indexed.expected])
    indexed.check(list(range(100)))


def test_index_matches_dict_under_churn() -> None:
    rng, indexed = random.Random(5), IndexModel()
    for _ in range(40):
        indexed.put([rng.randrange(1 << 17) for _ in range(rng.choice((1, 40, 900, 6_000)))])
        present = list(indexed.expected)
        indexed.drop(rng.sample(present, min(len(present), rng.choice((0, 30, 4_500)))))
    indexed.check(list(range(1 << 18, (1 << 18) + 300)))
    assert indexed.index.pages < len(indexed.expected) // (INDEX_PAGE_ROWS // 4)
    indexed.drop(list(indexed.expected))
    indexed.check([1, 2, 3])


def skewed(mixed: int) -> int:
    """Reimplements `skewed` from index.c."""
    return mixed * ((mixed * ((mixed * 0x14189375 >> 32) + 0x3A1CAC08) >> 32) + 0xB1CAC083) >> 32


def key_with_tag(tag: int, salt: int = 0) -> int:
    """Returns a key with the given tag, or with the next tag if no hash maps to it.

    Assumes the fixed secrets of the tests below. `salt` changes the key without affecting its tag."""
    mixed = bisect_left(range(1 << 32), tag, key=skewed)
    mixed ^= mixed >> 16
    mixed = mixed * pow(0x9E3779B1, -1, 1 << 32) & 0xFFFFFFFF
    return (mixed ^ mixed >> 16) << 32 | salt << 64


def keys_in_bucket(bucket: int, multiples: Iterable[int]) -> list[int]:
    """Returns keys that all map to one bucket, one for each value in `multiples` whose tag some hash produces."""
    tags = (PAGE_BUCKETS * n + bucket for n in multiples)
    return [key_with_tag(tag) for tag in tags if skewed(bisect_left(range(1 << 32), tag, key=skewed)) == tag]


@pytest.mark.parametrize(
    "colliding",
    [
        keys_in_bucket(PAGE_BUCKETS - 1, range(1, 60)),
        keys_in_bucket(PAGE_BUCKETS - 1, range(1, 400 << 12, 1 << 12)),
        [key_with_tag(7, n) for n in range(1, 400)],
    ],
    ids=["same bucket", "same bucket across splits", "same tag"],
)
def test_index_handles_colliding_keys(colliding: list[int]) -> None:
    indexed = IndexModel(secrets=(0).to_bytes(8, "little") + (1 << 32).to_bytes(8, "little") + bytes(16))
    indexed.put(colliding[: len(colliding) // 2])
    indexed.check(colliding)
    indexed.drop(colliding[: len(colliding) // 4])
    assert indexed.index.counts[2], "deleting from full buckets must leave tombstones"
    indexed.check(colliding)
    indexed.put([*colliding, *colliding[::3]])
    indexed.check([1, 2, 3])


@pytest.mark.usefixtures("requires_c_index")
def test_full_page_is_split_early() -> None:
    """The tags differ only in their position within a page and in the adjacent bits, so they share a page across many
    splits."""
    indexed = IndexModel(secrets=(0).to_bytes(8, "little") + (1 << 32).to_bytes(8, "little") + bytes(16))
    keys = list(dict.fromkeys(key_with_tag(n << 18) for n in range(1, BUCKET_SLOTS * PAGE_BUCKETS + 200)))
    for number in keys[::3]:
        indexed.put_one(number)
    indexed.put(keys)
    assert indexed.index.pages >= 16
    indexed.check([key_with_tag(n) for n in range(100)])


@pytest.mark.usefixtures("requires_c_index")
def test_full_index_raises_memory_error() -> None:
    """Inserts more keys with one tag than a page has slots. Such keys cannot be found without knowing the secrets."""
    indexed = IndexModel(secrets=bytes(32))
    count = BUCKET_SLOTS * PAGE_BUCKETS + 1
    rows = np.full(count, -1, np.int64)
    with pytest.raises(MemoryError, match="index is full"):
        indexed.index.add(indexed.pack_keys(range(count)), rows, np.empty(0, np.int64), 0)


@pytest.mark.usefixtures("requires_c_index")
def test_invalid_arguments_leave_index_unchanged() -> None:
    indexed = IndexModel()
    indexed.put([1, 2, 3])
    index, key, row = indexed.index, indexed.pack_keys([9]), np.full(1, -1, np.int64)
    no_rows = np.empty(0, np.int64)
    for reused, first in ((np.array([CAPACITY]), 0), (np.array([-1]), 0), (no_rows, CAPACITY)):
        with pytest.raises(IndexError):
            index.add(key, row, reused, first)
    for free, first in ((np.array([CAPACITY], np.uint32), 0), (np.empty(0, np.uint32), CAPACITY)):
        with pytest.raises(IndexError):
            index.find_or_add(key, row, free, first, indexed.states)
    existing_rows = np.empty(3, np.int64)
    assert index.find_or_add(
        indexed.pack_keys([3, 1, 2]), existing_rows, np.empty(0, np.uint32), CAPACITY, indexed.states
    ) == (
        0,
        b"",
    )
    assert existing_rows.tolist() == [2, 0, 1]
    with pytest.raises(ValueError, match="one state per row"):
        index.find_or_add(key, row, np.empty(0, np.uint32), 3, indexed.states[1:])
    with pytest.raises(OverflowError):
        index.add(key, row, no_rows, -1)
    for keys, rows in ((key[1:], row), (key, np.empty(2, np.int64)), (key, np.empty(1, np.int32))):
        with pytest.raises(ValueError, match=r"expected items of|one output row per key"):
            index.find(keys, rows)
    for removed in ([CAPACITY], [-1], [7], [0, 0]):
        with pytest.raises(ValueError, match="not in the index"):
            index.remove(np.array(removed, np.int64))
    assert index.find_one(key[1:]) == -1
    page = reserve_array(INDEX_PAGE_WORDS, np.uint32)
    for key_bytes, secrets, buckets in (
        (16, bytes(31), page),
        (12, bytes(24), page),
        (0, b"", page),
        (16, bytes(32), page[:-1]),
    ):
        with pytest.raises(ValueError, match="invalid keys"):
            native.compiled.Index(indexed.keys, buckets, key_bytes, secrets)


def test_index_accepts_strided_keys() -> None:
    indexed = IndexModel()
    records = np.frombuffer(
        b"".join(indexed.pack_keys([n]) + b"more" for n in range(50)), [("key", "V16"), ("rest", "V4")]
    )
    rows = np.full(50, -1, np.int64)
    indexed.index.add(records["key"], rows, np.empty(0, np.int64), 0)
    assert rows.tolist() == list(range(50))
    indexed.index.find(records["key"][::-2], rows[:25])
    assert rows[:25].tolist() == list(range(49, 0, -2))


def test_read_only_index_shares_arrays() -> None:
    """Processes that share a table work like this: a reader maps the arrays read-only and receives the counts from the
    writer."""
    indexed = IndexModel()
    indexed.put(list(range(5_000)))
    indexed.drop(list(range(0, 5_000, 3)))
    keys, buckets = indexed.keys.view(), indexed.buckets.view()
    for view in (keys, buckets):
        view.flags.writeable = False
    reader = native.compiled.Index(keys, buckets, 16, indexed.secrets, read_only=True)
    reader.counts = indexed.index.counts
    assert reader.counts == indexed.index.counts
    rows = np.empty(6_000, np.int64)
    reader.find(indexed.pack_keys(range(6_000)), rows)
    assert rows.tolist() == [indexed.expected.get(number, -1) for number in range(6_000)]
    with pytest.raises((TypeError, ValueError), match="read-only"):
        reader.remove(np.array([1], np.int64))


@pytest.mark.usefixtures("requires_c_index")
def test_index_rejects_invalid_arrays_and_counts() -> None:
    indexed = IndexModel()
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


@pytest.mark.usefixtures("requires_c_index")
def test_tombstones_do_not_accumulate() -> None:
    """Simulates churn in a table of constant size. Without sweeping, every bucket would eventually contain a tombstone,
    and every lookup would scan an entire page."""
    rng, indexed, new_keys = random.Random(6), IndexModel(), iter(range(1, 1 << 30))
    indexed.put([next(new_keys) for _ in range(5_600)])
    pages, max_tombstones = indexed.index.pages, 0
    for _ in range(100):
        indexed.drop(rng.sample(list(indexed.expected), 1_000))
        max_tombstones = max(max_tombstones, indexed.index.counts[2])
        indexed.put([next(new_keys) for _ in range(1_000)])
    indexed.check([0])
    assert indexed.index.pages == pages
    total_slots = pages * PAGE_BUCKETS * BUCKET_SLOTS
    assert max_tombstones < total_slots / 50, f"{max_tombstones} of {total_slots}"


@pytest.mark.parametrize("secret", [64 << 32, (1 << 36) // 2 + 1, (1 << 36) // 5 + 1], ids=hex)
def test_sequential_keys_spread_for_any_secret(secret: int) -> None:
    """Multiply-shift hashing alone would put them into a few pages, which would be split repeatedly."""
    indexed = IndexModel(secrets=secret.to_bytes(8, "little") + random.Random(2).randbytes(24))
    indexed.put(list(range(1, 5_601)))
    assert indexed.index.pages < 2 * 5_600 // INDEX_PAGE_ROWS
    indexed.check([6_000, 7_000])
