"""Checks the hash index against a dict."""

import random
from collections.abc import Iterable

import numpy as np

from rocinante.tables.index import HashIndex, count_index_cells
from rocinante.tables.mmap_array import reserve_array

CAPACITY = 20_000


class IndexModel:
    """A hash index with integer keys, and the dict that models its expected contents. Freed rows are reused."""

    def __init__(self, secrets: bytes = b"", key_bytes: int = 16) -> None:
        self.key_bytes = key_bytes
        self.keys = reserve_array(CAPACITY, f"V{key_bytes}")
        self.buckets = reserve_array(count_index_cells(CAPACITY), np.uint32)
        self.secrets = secrets or random.Random(4).randbytes(2 * key_bytes)
        self.index = HashIndex(self.keys, self.buckets, self.secrets)
        self.expected: dict[int, int] = {}
        self.free: list[int] = []
        self.used = 0

    @property
    def pages(self) -> int:
        return self.index.used_bytes // 8192

    def pack_keys(self, numbers: Iterable[int]) -> bytes:
        return b"".join(number.to_bytes(self.key_bytes, "little") for number in numbers)

    def put(self, numbers: list[int]) -> None:
        """Inserts a batch of keys, which may contain existing keys and duplicates."""
        rows, count, surplus = self.index.find_or_add(
            self.pack_keys(numbers), np.array(self.free, np.uint32), self.used
        )
        new = [number for number in numbers if number not in self.expected]
        assigned_rows = [self.free.pop() for _ in range(min(len(new), len(self.free)))]
        first, self.used = self.used, self.used + len(new) - len(assigned_rows)
        assigned_rows += range(first, self.used)
        row_by_key = dict(zip(new, assigned_rows, strict=True))
        assert count == len(new)
        assert surplus == [row for number, row in zip(new, assigned_rows, strict=True) if row_by_key[number] != row]
        self.free += surplus
        self.expected |= row_by_key
        assert rows.tolist() == [self.expected[number] for number in numbers]

    def drop(self, numbers: list[int]) -> None:
        rows = [self.expected.pop(number) for number in numbers]
        self.index.remove(np.array(rows, np.int64))
        self.free += rows

    def check(self, extra_keys: list[int]) -> None:
        _, _, tombstones, _, _, count = self.index.counts
        assert count == len(self.expected)
        keys = [*self.expected, *extra_keys]
        assert self.index.find(self.pack_keys(keys)).tolist() == [self.expected.get(number, -1) for number in keys]
        for number in random.Random(1).sample(keys, min(200, len(keys))):
            assert self.index.find_one(self.pack_keys([number])) == self.expected.get(number, -1)
        tags = self.buckets.reshape(-1, 16)[:, :8]
        assert tombstones == int((tags == 0xFFFFFFFF).sum())
        assert int((tags != 0).sum()) == count + tombstones
        for number, row in self.expected.items():
            assert self.keys[row].tobytes() == self.pack_keys([number])
