"""Tests the hash index against a dict model, including full buckets and pages, tombstones and page splits."""

import random
from bisect import bisect_left
from collections.abc import Iterable

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.tables.index import HashIndex
from tests.support.index_model import CAPACITY, IndexModel

pytestmark = pytest.mark.kernel
BUCKET_SLOTS, PAGE_BUCKETS, PAGE_ROWS = 8, 128, 552
NO_ROWS = np.empty(0, np.uint32)


@pytest.mark.slow
@settings(max_examples=100)
@given(
    steps=st.lists(st.tuples(st.booleans(), st.lists(st.integers(0, 90), max_size=120)), max_size=20),
    key_bytes=st.sampled_from([8, 16, 40]),
)
def test_small_batches_with_duplicate_keys(steps: list[tuple[bool, list[int]]], key_bytes: int) -> None:
    indexed = IndexModel(key_bytes=key_bytes)
    for is_put, numbers in steps:
        if is_put:
            indexed.put(numbers)
        else:
            indexed.drop([number for number in dict.fromkeys(numbers) if number in indexed.expected])
    indexed.check(list(range(100)))


def test_index_matches_dict_under_churn() -> None:
    rng, indexed = random.Random(5), IndexModel()
    for _ in range(20):
        indexed.put([rng.randrange(1 << 14) for _ in range(rng.choice((1, 40, 300, 1_500)))])
        present = list(indexed.expected)
        indexed.drop(rng.sample(present, min(len(present), rng.choice((0, 30, 900)))))
    indexed.check(list(range(1 << 18, (1 << 18) + 300)))
    assert indexed.pages < len(indexed.expected) // (PAGE_ROWS // 4)
    indexed.drop(list(indexed.expected))
    indexed.check([1, 2, 3])


def skewed(mixed: int) -> int:
    """Repeats the last step of the hash."""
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


@pytest.mark.slow
def test_full_page_is_split_early() -> None:
    """The tags differ only in their position within a page and in the adjacent bits, so they share a page across many
    splits."""
    indexed = IndexModel(secrets=(0).to_bytes(8, "little") + (1 << 32).to_bytes(8, "little") + bytes(16))
    keys = list(dict.fromkeys(key_with_tag(n << 18) for n in range(1, BUCKET_SLOTS * PAGE_BUCKETS + 200)))
    for number in keys[::3]:
        indexed.put([number])
    indexed.put(keys)
    assert indexed.pages >= 16
    indexed.check([key_with_tag(n) for n in range(100)])


@pytest.mark.slow
def test_full_index_raises_memory_error() -> None:
    """Inserts more keys with one tag than a page has slots. Such keys cannot be found without knowing the secrets."""
    indexed = IndexModel(secrets=bytes(32))
    count = BUCKET_SLOTS * PAGE_BUCKETS + 1
    with pytest.raises(MemoryError, match="index is full"):
        indexed.index.find_or_add(indexed.pack_keys(range(count)), NO_ROWS, 0)


def test_invalid_arguments_leave_index_unchanged() -> None:
    indexed = IndexModel()
    indexed.put([1, 2, 3])
    index, key = indexed.index, indexed.pack_keys([9])
    for free, first in ((np.array([CAPACITY], np.uint32), 0), (NO_ROWS, CAPACITY)):
        with pytest.raises(IndexError):
            index.find_or_add(key, free, first)
    with pytest.raises(ValueError, match="wrong size"):
        index.find(key + bytes(8))
    for removed in (CAPACITY, -1, 7):
        with pytest.raises(ValueError, match="not in the index"):
            index.remove(np.array([removed]))
    for counts in ((1, 2, 0, 0, 0, 0), (40, 0, 0, 0, 0, 0), (11, 0, 0, 0, 0, 0)):
        with pytest.raises(ValueError, match="invalid counts"):
            index.counts = counts
    assert index.find_one(key[1:]) == -1
    indexed.check([9])


def test_read_only_index_shares_arrays() -> None:
    """Processes that share a table work like this: a reader maps the arrays read-only and receives the counts from the
    writer."""
    indexed = IndexModel()
    indexed.put(list(range(5_000)))
    indexed.drop(list(range(0, 5_000, 3)))
    keys, buckets = indexed.keys.view(), indexed.buckets.view()
    for view in (keys, buckets):
        view.flags.writeable = False
    reader = HashIndex(keys, buckets, indexed.secrets)
    reader.counts = indexed.index.counts
    assert reader.counts == indexed.index.counts
    rows = reader.find(indexed.pack_keys(range(6_000)))
    assert rows.tolist() == [indexed.expected.get(number, -1) for number in range(6_000)]
    with pytest.raises((TypeError, ValueError), match="read-only"):
        reader.remove(np.array([1], np.int64))


@given(st.integers(0, 2**32), st.sampled_from((8, 16, 40)), st.integers(0, 5))
@settings(max_examples=20)
def test_search_returns_matching_rows(seed, key_bytes, patterns):
    rng, indexed = np.random.default_rng(seed), IndexModel(key_bytes=key_bytes)
    keys = indexed.keys.view(np.uint8).reshape(-1, key_bytes)[:300]
    keys[:] = rng.integers(0, 3, keys.shape, np.uint8)
    pattern_keys = rng.integers(0, 3, (patterns, key_bytes), np.uint8)
    masks = rng.choice(np.array([0] * key_bytes + [1, 255], np.uint8), (patterns, key_bytes))
    first, stop = sorted(rng.integers(0, 301, 2).tolist())
    matches = (((keys[:, None] ^ pattern_keys) & masks) == 0).all(axis=2).any(axis=1)
    rows = indexed.index.search(first, stop, np.hstack((pattern_keys, masks)).tobytes())
    assert rows.tolist() == (np.flatnonzero(matches[first:stop]) + first).tolist()


@pytest.mark.slow
def test_tombstones_do_not_accumulate() -> None:
    """Simulates churn in a table of constant size. Without sweeping, every bucket would eventually contain a tombstone,
    and every lookup would scan an entire page."""
    rng, indexed, new_keys = random.Random(6), IndexModel(), iter(range(1, 1 << 30))
    indexed.put([next(new_keys) for _ in range(5_600)])
    pages, max_tombstones = indexed.pages, 0
    for _ in range(100):
        indexed.drop(rng.sample(list(indexed.expected), 1_000))
        max_tombstones = max(max_tombstones, indexed.index.counts[2])
        indexed.put([next(new_keys) for _ in range(1_000)])
    indexed.check([0])
    assert indexed.pages == pages
    total_slots = pages * PAGE_BUCKETS * BUCKET_SLOTS
    assert max_tombstones < total_slots / 50, f"{max_tombstones} of {total_slots}"


@pytest.mark.parametrize("secret", [64 << 32, (1 << 36) // 2 + 1, (1 << 36) // 5 + 1], ids=hex)
def test_sequential_keys_spread_for_any_secret(secret: int) -> None:
    """Multiply-shift hashing alone would put them into a few pages, which would be split repeatedly."""
    indexed = IndexModel(secrets=secret.to_bytes(8, "little") + random.Random(2).randbytes(24))
    indexed.put(list(range(1, 5_601)))
    assert indexed.pages < 2 * 5_600 // PAGE_ROWS
    indexed.check([6_000, 7_000])
