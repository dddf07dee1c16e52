"""Checks the native hash index against a dict."""

from __future__ import annotations

import random
from collections.abc import Iterable

import numpy as np

from rocinante import native
from rocinante.tables.mmap_array import reserve, words_for

CAPACITY = 60_000


class Indexed:
    """A native hash index with integer keys, and the dict that models its expected contents. Freed rows are reused."""

    def __init__(self, secrets: bytes = b"", key_bytes: int = 16, *, together: bool = True) -> None:
        """Creates an empty index. If `use_find_or_add` is true, `put` looks up and inserts keys in a single call."""
        self.together, self.states = together, np.zeros(CAPACITY, np.uint8)
        self.key_bytes = key_bytes
        self.keys = reserve(CAPACITY, f"V{key_bytes}")
        self.buckets = reserve(words_for(CAPACITY), np.uint32)
        self.secrets = secrets or random.Random(4).randbytes(2 * key_bytes)
        self.index = native.compiled.Index(self.keys, self.buckets, key_bytes, self.secrets)
        self.expected: dict[int, int] = {}
        self.free: list[int] = []
        self.used = 0

    def put_one(self, number: int) -> None:
        """Inserts a key that is not in the index yet."""
        self.index.insert_one(self.used, self.packed([number]))
        self.expected[number], self.states[self.used] = self.used, 1
        self.used += 1

    def packed(self, numbers: Iterable[int]) -> bytes:
        return b"".join(number.to_bytes(self.key_bytes, "little") for number in numbers)

    def put(self, numbers: list[int]) -> None:
        """Inserts a batch of keys, which may contain existing keys and duplicates."""
        keys, rows = self.packed(numbers), np.empty(len(numbers), np.int64)
        new = [number for number in numbers if number not in self.expected]
        taken = [self.free.pop() for _ in range(min(len(new), len(self.free)))]
        reused = np.array(taken, np.int64)
        first, self.used = self.used, self.used + len(new) - len(taken)
        taken += range(first, self.used)
        if self.together:
            free = np.array([*self.free, *reversed(reused.tolist())], np.uint32)
            count, given_back = self.index.find_or_add(keys, rows, free[-len(numbers) :], first, self.states)
            assert count == len(new)
        else:
            assert self.index.find(keys, rows) == len(numbers) - len(new)
            assert rows.tolist() == [self.expected.get(number, -1) for number in numbers]
            given_back = self.index.add(keys, rows, reused, first)
        unused = np.frombuffer(given_back, np.int64).tolist()
        last = dict(zip(new, taken, strict=True))
        assert unused == [row for number, row in zip(new, taken, strict=True) if last[number] != row]
        self.free += unused
        self.expected |= last
        self.states[list(last.values())] = 1
        assert rows.tolist() == [self.expected[number] for number in numbers]

    def drop(self, numbers: list[int]) -> None:
        rows = [self.expected.pop(number) for number in numbers]
        self.index.remove(np.array(rows, np.int64))
        self.states[rows] = 0
        self.free += rows

    def check(self, others: list[int]) -> None:
        _, _, left, _, _, count = self.index.counts
        assert count == len(self.expected)
        known = [*self.expected, *others]
        rows = np.empty(len(known), np.int64)
        self.index.find(self.packed(known), rows)
        assert rows.tolist() == [self.expected.get(number, -1) for number in known]
        for number in random.Random(1).sample(known, min(200, len(known))):
            assert self.index.find_one(self.packed([number])) == self.expected.get(number, -1)
        if native.in_use:
            tags = self.buckets.reshape(-1, 16)[:, :8]
            assert left == int((tags == 0xFFFFFFFF).sum())
            assert int((tags != 0).sum()) == count + left
        for number, row in self.expected.items():
            assert self.keys[row].tobytes() == self.packed([number])
