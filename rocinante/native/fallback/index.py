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

from rocinante.native.fallback.batch_dtypes import I64, U32, U64

# Special slot values.
_FREE: Final = 0
_TOMBSTONE: Final = 1
_ROW_BIAS: Final = 2
"""A slot that refers to row `n` holds `n + _ROW_BIAS`."""
_SLOTS_MIN: Final = 1024
_SLOTS_PER_PAGE: Final = 2048
_MIX_MULTIPLIER: Final = 0x9E3779B97F4A7C15
_HASH_BITS: Final = 64
_HASH_MASK: Final = (1 << _HASH_BITS) - 1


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
        self._slots = buckets
        self._factors = np.frombuffer(secrets, np.uint64)
        self._factor_list: list[int] = self._factors.tolist()
        self._key_struct = struct.Struct(f"={key_bytes // 4}I")
        self._slot_count = _SLOTS_MIN
        """The current number of slots in the table, always a power of 2."""
        self._tombstone_count = 0
        self._row_count = 0

    @property
    def counts(self) -> tuple[int, ...]:
        return self._slot_count.bit_length() - 1, 0, self._tombstone_count, 0, 0, self._row_count

    @counts.setter
    def counts(self, counts: Sequence[int]) -> None:
        level, _, self._tombstone_count, _, _, self._row_count = counts
        self._slot_count = 1 << level

    @property
    def pages(self) -> int:
        return -(-self._slot_count // _SLOTS_PER_PAGE)

    # --- lookup

    def find_one(self, key: bytes) -> int:
        total = sum(
            [word * factor for word, factor in zip(self._key_struct.unpack(key), self._factor_list, strict=True)]
        )
        total &= _HASH_MASK
        slot = ((total ^ total >> 32) * _MIX_MULTIPLIER & _HASH_MASK) >> (
            _HASH_BITS + 1 - self._slot_count.bit_length()
        )
        for step in range(1, self._slot_count):
            entry = int(self._slots[slot])
            if entry == _FREE:
                break
            if entry != _TOMBSTONE and self._keys[entry - _ROW_BIAS].tobytes() == key:
                return entry - _ROW_BIAS
            slot = (slot + step) & (self._slot_count - 1)
        return -1

    def find(self, keys: NDArray[Any] | bytes, rows: I64) -> int:
        slots = self._find_slots(self._keys_to_words(keys))
        is_found = slots >= 0
        rows[:] = np.where(is_found, self._slots.take(slots).astype(np.int64) - _ROW_BIAS, -1)
        return int(np.count_nonzero(is_found))

    def _keys_to_words(self, keys: NDArray[Any] | bytes) -> U64:
        """Converts packed keys to a matrix of uint64 words with one row per key."""
        numbers = np.frombuffer(keys, np.uint64) if isinstance(keys, bytes) else np.ascontiguousarray(keys)
        return numbers.view(np.uint64).reshape(-1, self._keys.shape[1])

    def _home_slots(self, words: U64) -> I64:
        """Returns the slot at which probing starts for each key."""
        mixed: U64 = (words.view(np.uint32) * self._factors).sum(axis=1)
        mixed ^= mixed >> np.uint64(32)
        mixed *= np.uint64(_MIX_MULTIPLIER)
        return (mixed >> np.uint64(_HASH_BITS + 1 - self._slot_count.bit_length())).astype(np.int64)

    def _find_slots(self, words: U64) -> I64:
        """Returns the slot of each key, or -1 for a key that is not in the index."""
        key_slots = np.full(len(words), -1, np.int64)
        key_indexes, slots = np.arange(len(words)), self._home_slots(words)
        for step in range(1, self._slot_count):
            entries = self._slots.take(slots)
            stored = self._keys.take(np.maximum(entries, _ROW_BIAS) - _ROW_BIAS, axis=0)
            is_match = (entries >= _ROW_BIAS) & (stored == words.take(key_indexes, axis=0)).all(axis=1)
            key_slots[key_indexes[is_match]] = slots[is_match]
            pending = np.flatnonzero(~is_match & (entries != _FREE))
            if not pending.size:
                break
            key_indexes, slots = key_indexes.take(pending), (slots.take(pending) + step) & (self._slot_count - 1)
        return key_slots

    # --- modification

    def find_or_add(
        self, keys: NDArray[Any] | bytes, rows: I64, free: U32, first: int, _states: NDArray[np.uint8]
    ) -> tuple[int, bytes]:
        new_count = len(rows) - self.find(keys, rows)
        if not new_count:
            return 0, b""
        reused = free[max(0, len(free) - new_count) :][::-1].astype(np.int64)
        if first + new_count - len(reused) > len(self._keys):
            raise IndexError("rows are out of range")
        return new_count, self.add(keys, rows, reused, first)

    def add(self, keys: NDArray[Any] | bytes, rows: I64, reused: I64, first: int) -> bytes:
        missing = np.flatnonzero(rows < 0)
        words = self._keys_to_words(keys)[missing]
        allocated: I64 = np.concatenate((reused, np.arange(first, first + len(missing) - len(reused))))
        self._keys[allocated] = words
        # A dict keeps the last of duplicate keys, and is faster here than sorting.
        key_list = words.view(f"V{words.itemsize * words.shape[1]}").reshape(-1).tolist()
        last_row_by_key = dict(zip(key_list, allocated.tolist(), strict=True))
        rows[missing] = final_rows = (
            allocated
            if len(last_row_by_key) == len(allocated)
            else np.array([last_row_by_key[key] for key in key_list], np.int64)
        )
        is_last = final_rows == allocated
        self._insert_rows(allocated[is_last])
        surplus: bytes = allocated[~is_last].tobytes()
        return surplus

    def insert_one(self, row: int, key: bytes) -> None:
        self._keys[row] = np.frombuffer(key, np.uint64)
        self._insert_rows(np.array([row]))

    def _insert_rows(self, rows: I64) -> None:
        """Adds rows to the index, rehashing if necessary. Their keys must be distinct, already stored, and not yet in
        the index."""
        self._row_count += len(rows)
        if 4 * (self._row_count + self._tombstone_count) > 3 * self._slot_count:
            used_slots = self._slots[: self._slot_count]
            existing_rows = used_slots[used_slots >= _ROW_BIAS].astype(np.int64) - _ROW_BIAS
            while 5 * self._row_count > 3 * self._slot_count:
                self._slot_count *= 2
            self._slots[: self._slot_count], self._tombstone_count = _FREE, 0
            self._assign_slots(existing_rows)
        self._assign_slots(rows)

    def _assign_slots(self, rows: I64) -> None:
        slots, step = self._home_slots(self._keys[rows]), 0
        while rows.size:
            free = self._slots.take(slots) == _FREE
            self._slots[slots[free]] = rows[free] + _ROW_BIAS
            pending = self._slots.take(slots) != rows + _ROW_BIAS  # the slot is occupied by another row
            step += 1
            rows, slots = rows[pending], (slots[pending] + step) & (self._slot_count - 1)

    def remove(self, rows: I64) -> None:
        self._slots[self._find_slots(self._keys[rows])] = _TOMBSTONE
        self._tombstone_count += len(rows)
        self._row_count -= len(rows)
