"""Python fallback for the hash index that maps keys to row numbers in bulk. `native/index.c` uses the same array with a
different layout.

The index is a hash table with open addressing and quadratic probing. Each slot holds a row number, and probing starts
at the hash of the row's key. Removing a row leaves a tombstone, so that rows later in the probe sequence are still
found. When three quarters of the slots are in use, all rows are rehashed, into a larger table if necessary.

Each process generates its own hash secrets, so an attacker who chooses addresses and ports cannot force collisions. The
upper half of the product is mixed into the hash, because consecutive keys, such as the ports of one client, would
otherwise collide for some secrets. Replicated data never depends on the secrets."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.native.fallback.layout import I64, U32, U64

_FREE, _LEFT, _FIRST = 0, 1, 2
"""Special slot values. A slot that refers to row `n` holds `n + _ROW_BIAS`."""
_SIZE_MIN: Final = 1024
_PAGE_ENTRIES: Final = 2048
_MIX: Final = 0x9E3779B97F4A7C15
_BITS: Final = 64
_MASK: Final = (1 << _BITS) - 1


class Index:
    """A hash index from keys to row numbers. `_compiled.pyi` documents the methods."""
    def __init__(
        self,
        keys: NDArray[Any],
        buckets: U32,
        key_bytes: int,
        secrets: bytes,
        read_only: bool = False,  # noqa: ARG002  # (read-only arrays already reject writes)
    ) -> None:
        self._keys: U64 = keys.reshape(-1).view(np.uint64).reshape(-1, key_bytes // 8)
        self._entries = buckets
        self._factors = np.frombuffer(secrets, np.uint64)
        self._factor_list: list[int] = self._factors.tolist()
        self._halves = struct.Struct(f"={key_bytes // 4}I")
        self._size = _SIZE_MIN
        """The current number of slots in the table, always a power of 2."""
        self._left = 0
        self._count = 0

    @property
    def counts(self) -> tuple[int, ...]:
        return self._size.bit_length() - 1, 0, self._left, 0, 0, self._count

    @counts.setter
    def counts(self, counts: Sequence[int]) -> None:
        level, _, self._left, _, _, self._count = counts
        self._size = 1 << level

    @property
    def pages(self) -> int:
        return -(-self._size // _PAGE_ENTRIES)

    # --- lookup

    def find_one(self, key: bytes) -> int:
        total = sum([half * factor for half, factor in zip(self._halves.unpack(key), self._factor_list, strict=True)])
        total &= _MASK
        place = ((total ^ total >> 32) * _MIX & _MASK) >> (_BITS + 1 - self._size.bit_length())
        for step in range(1, self._size):
            entry = int(self._entries[place])
            if entry == _FREE:
                break
            if entry != _LEFT and self._keys[entry - _FIRST].tobytes() == key:
                return entry - _FIRST
            place = (place + step) & (self._size - 1)
        return -1

    def find(self, keys: NDArray[Any] | bytes, rows: I64) -> int:
        places = self._look(self._words(keys))
        there = places >= 0
        rows[:] = np.where(there, self._entries.take(places).astype(np.int64) - _FIRST, -1)
        return int(np.count_nonzero(there))

    def _words(self, keys: NDArray[Any] | bytes) -> U64:
        """Converts packed keys to a matrix of uint64 words with one row per key."""
        numbers = np.frombuffer(keys, np.uint64) if isinstance(keys, bytes) else np.ascontiguousarray(keys)
        return numbers.view(np.uint64).reshape(-1, self._keys.shape[1])

    def _homes(self, words: U64) -> I64:
        """Returns the slot at which probing starts for each key."""
        mixed: U64 = (words.view(np.uint32) * self._factors).sum(axis=1)
        mixed ^= mixed >> np.uint64(32)
        mixed *= np.uint64(_MIX)
        return (mixed >> np.uint64(_BITS + 1 - self._size.bit_length())).astype(np.int64)

    def _look(self, words: U64) -> I64:
        """Returns the slot of each key, or -1 for a key that is not in the index."""
        found = np.full(len(words), -1, np.int64)
        numbers, places = np.arange(len(words)), self._homes(words)
        for step in range(1, self._size):
            entries = self._entries.take(places)
            stored = self._keys.take(np.maximum(entries, _FIRST) - _FIRST, axis=0)
            same = (entries >= _FIRST) & (stored == words.take(numbers, axis=0)).all(axis=1)
            found[numbers[same]] = places[same]
            others = np.flatnonzero(~same & (entries != _FREE))
            if not others.size:
                break
            numbers, places = numbers.take(others), (places.take(others) + step) & (self._size - 1)
        return found

    # --- modification

    def find_or_add(
        self, keys: NDArray[Any] | bytes, rows: I64, free: U32, first: int, _states: NDArray[np.uint8]
    ) -> tuple[int, bytes]:
        new = len(rows) - self.find(keys, rows)
        if not new:
            return 0, b""
        reused = free[max(0, len(free) - new) :][::-1].astype(np.int64)
        if first + new - len(reused) > len(self._keys):
            raise IndexError("rows are out of range")
        return new, self.add(keys, rows, reused, first)

    def add(self, keys: NDArray[Any] | bytes, rows: I64, reused: I64, first: int) -> bytes:
        fresh = np.flatnonzero(rows < 0)
        words = self._words(keys)[fresh]
        taken: I64 = np.concatenate((reused, np.arange(first, first + len(fresh) - len(reused))))
        self._keys[taken] = words
        # A dict keeps the last of duplicate keys, and is faster here than sorting.
        names = words.view(f"V{words.itemsize * words.shape[1]}").reshape(-1).tolist()
        last = dict(zip(names, taken.tolist(), strict=True))
        rows[fresh] = final = taken if len(last) == len(taken) else np.array([last[name] for name in names], np.int64)
        is_last = final == taken
        self._insert(taken[is_last])
        unused: bytes = taken[~is_last].tobytes()
        return unused

    def insert_one(self, row: int, key: bytes) -> None:
        self._keys[row] = np.frombuffer(key, np.uint64)
        self._insert(np.array([row]))

    def _insert(self, rows: I64) -> None:
        """Adds rows to the index, rehashing if necessary. Their keys must be distinct, already stored, and not yet in
        the index."""
        self._count += len(rows)
        if 4 * (self._count + self._left) > 3 * self._size:
            held = self._entries[: self._size]
            known = held[held >= _FIRST].astype(np.int64) - _FIRST
            while 5 * self._count > 3 * self._size:
                self._size *= 2
            self._entries[: self._size], self._left = _FREE, 0
            self._put(known)
        self._put(rows)

    def _put(self, rows: I64) -> None:
        places, step = self._homes(self._keys[rows]), 0
        while rows.size:
            free = self._entries.take(places) == _FREE
            self._entries[places[free]] = rows[free] + _FIRST
            others = self._entries.take(places) != rows + _FIRST  # the slot is occupied by another row
            step += 1
            rows, places = rows[others], (places[others] + step) & (self._size - 1)

    def remove(self, rows: I64) -> None:
        self._entries[self._look(self._keys[rows])] = _LEFT
        self._left += len(rows)
        self._count -= len(rows)
