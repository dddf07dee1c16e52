"""Checks the native hash index against a dict."""

from __future__ import annotations

import random
from collections.abc import Iterable

import numpy as np

from rocinante import native
from rocinante.tables.mmap_array import count_index_words, reserve_array

CAPACITY = 60_000


class IndexModel:
    """A native hash index with integer keys, and the dict that models its expected contents. Freed rows are reused."""

    def __init__(self, secrets: bytes = b"", key_bytes: int = 16, *, use_find_or_add: bool = True) -> None:
        """Creates an empty index. If `use_find_or_add` is true, `put` looks up and inserts keys in a single call."""
        self.use_find_or_add, self.states = use_find_or_add, np.zeros(CAPACITY, np.uint8)
        self.key_bytes = key_bytes
        self.keys = reserve_array(CAPACITY, f"V{key_bytes}")
        self.buckets = reserve_array(count_index_words(CAPACITY), np.uint32)
        self.secrets = secrets or random.Random(4).randbytes(2 * key_bytes)
        self.index = native.compiled.Index(self.keys, self.buckets, key_bytes, self.secrets)
        self.expected: dict[int, int] = {}
        self.free: list[int] = []
        self.used = 0

    def put_one(self, number: int) -> None:
        """Inserts a key that is not in the index yet."""
        self.index.insert_one(self.used, self.pack_keys([number]))
        self.expected[number], self.states[self.used] = self.used, 1
        self.used += 1

    def pack_keys(self, numbers: Iterable[int]) -> bytes:
        return b"".join(number.to_bytes(self.key_bytes, "little") for number in numbers)

    def put(self, numbers: list[int]) -> None:
        """Inserts a batch of keys, which may contain existing keys and duplicates."""
        keys, rows = self.pack_keys(numbers), np.empty(len(numbers), np.int64)
        new = [number for number in numbers if number not in self.expected]
        assigned_rows = [self.free.pop() for _ in range(min(len(new), len(self.free)))]
        reused = np.array(assigned_rows, np.int64)
        first, self.used = self.used, self.used + len(new) - len(assigned_rows)
        assigned_rows += range(first, self.used)
        if self.use_find_or_add:
            free = np.array([*self.free, *reversed(reused.tolist())], np.uint32)
            count, released = self.index.find_or_add(keys, rows, free[-len(numbers) :], first, self.states)
            assert count == len(new)
        else:
            assert self.index.find(keys, rows) == len(numbers) - len(new)
            assert rows.tolist() == [self.expected.get(number, -1) for number in numbers]
            released = self.index.add(keys, rows, reused, first)
        unused = np.frombuffer(released, np.int64).tolist()
        row_by_key = dict(zip(new, assigned_rows, strict=True))
        assert unused == [row for number, row in zip(new, assigned_rows, strict=True) if row_by_key[number] != row]
        self.free += unused
        self.expected |= row_by_key
        self.states[list(row_by_key.values())] = 1
        assert rows.tolist() == [self.expected[number] for number in numbers]

    def drop(self, numbers: list[int]) -> None:
        rows = [self.expected.pop(number) for number in numbers]
        self.index.remove(np.array(rows, np.int64))
        self.states[rows] = 0
        self.free += rows

    def check(self, extra_keys: list[int]) -> None:
        _, _, tombstones, _, _, count = self.index.counts
        assert count == len(self.expected)
        keys = [*self.expected, *extra_keys]
        rows = np.empty(len(keys), np.int64)
        self.index.find(self.pack_keys(keys), rows)
        assert rows.tolist() == [self.expected.get(number, -1) for number in keys]
        for number in random.Random(1).sample(keys, min(200, len(keys))):
            assert self.index.find_one(self.pack_keys([number])) == self.expected.get(number, -1)
        if native.in_use:
            tags = self.buckets.reshape(-1, 16)[:, :8]
            assert tombstones == int((tags == 0xFFFFFFFF).sum())
            assert int((tags != 0).sum()) == count + tombstones
        for number, row in self.expected.items():
            assert self.keys[row].tobytes() == self.pack_keys([number])
