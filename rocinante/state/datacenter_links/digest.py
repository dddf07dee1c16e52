"""Computes the digest used to compare a replica of a datacenter's flows with its source.

Both sides freeze the origin's rows at the same link position, and hash them while writes continue. Row numbers differ
between the two sides, so the digest is a sum of hashes for each of `BUCKETS` key buckets. Each side expires flows
independently, so flows that expire before an agreed time are excluded."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import Final

import numpy as np
from zlib_ng.zlib_ng import crc32

from rocinante.tables.layout import FREE, SUPERSEDED
from rocinante.tables.mmap_array import U64
from rocinante.tables.rows import FrozenRowView, RawArray, RowChunk, RowStore, get_slot_deadlines

BUCKETS: Final = 1024
STEP_ROWS: Final = 4096
"""Number of rows hashed per step (about 1 ms)."""
STEP_PAUSE_S: Final = 0.005
_WORD_BYTES: Final = 8
_HALF_WORD_BITS: Final = np.uint64(32)
_HASH_MULTIPLIERS: Final[U64] = np.arange(1, 64, 2, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
"""Odd hash multipliers, one for each 64-bit word of a key and slot. They are part of the link protocol."""


class FlowDigest:
    """An incrementally computed digest of a point-in-time view of one datacenter's flows. Call `compute`, or call
    `step` until it returns False, and always call `close`."""

    def __init__(
        self, stores: Sequence[RowStore], index: int, after_ms: int, lock: AbstractContextManager[object]
    ) -> None:
        """Freezes the rows of `stores` for hashing. The caller must hold `lock`. Only flows with a deadline after
        `after_ms` are included."""
        self.index, self.after_ms = index, after_ms
        self._lock = lock
        self._frozen = [FrozenRowView(store, np.zeros(0, np.uint32)) for store in stores]
        for store, frozen in zip(stores, self._frozen, strict=True):
            store.frozen_views.append(frozen)
        self._next_row = 0
        self._sums: U64 = np.zeros(BUCKETS, np.uint64)
        self._has_ended = np.zeros(BUCKETS, np.bool_)
        """Marks the buckets with flows that ended locally, which the source may not know about yet."""

    async def compute(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Hashes all rows, sleeping after each step so that requests can be served."""
        while self.hash_next_chunk():
            await sleep(STEP_PAUSE_S)

    def hash_next_chunk(self) -> bool:
        """Hashes the next chunk of rows, and returns whether any remain."""
        with self._lock:
            if self._frozen:
                frozen = self._frozen[-1]
                self._hash_chunk(frozen.read_chunk(self._next_row, self._next_row + STEP_ROWS))
                self._next_row += STEP_ROWS
                frozen.advance_to(self._next_row)
                if self._next_row >= frozen.used:
                    self._frozen.pop().close()
                    self._next_row = 0
        return bool(self._frozen)

    def close(self) -> None:
        with self._lock:
            while self._frozen:
                self._frozen.pop().close()

    @property
    def buckets(self) -> list[int]:
        sums: list[int] = self._sums.astype(np.uint32).tolist()
        return sums

    def count_differing_buckets(self, source: Sequence[int]) -> int:
        """Returns the number of buckets in which the source's digest differs from this one."""
        is_different = self._sums.astype(np.uint32) != np.array(source, np.uint32)
        return int(np.count_nonzero(is_different & ~self._has_ended))

    def _hash_chunk(self, chunk: RowChunk) -> None:
        rows = np.flatnonzero(chunk.states != FREE)
        if not rows.size:
            return
        key_hashes = hash_items(chunk.keys, 0)
        buckets = ((key_hashes >> _HALF_WORD_BITS) % np.uint64(BUCKETS)).astype(np.intp)
        hashes = key_hashes + hash_items(chunk.slots, chunk.keys.dtype.itemsize // _WORD_BYTES)
        if chunk.overflow:
            indexes = np.searchsorted(rows, np.fromiter(chunk.overflow, np.int64) - chunk.first)
            hashes[indexes] += np.fromiter(map(crc32, chunk.overflow.values()), np.uint64)
        hashes = _mix_hashes(hashes) >> _HALF_WORD_BITS
        is_over = chunk.states[rows] == SUPERSEDED
        self._has_ended[buckets[is_over]] = True
        hashes[is_over | (get_slot_deadlines(chunk.slots) <= np.uint64(self.after_ms))] = 0
        self._sums += np.bincount(buckets, hashes, BUCKETS).astype(np.uint64)  # exact, because the sums are below 2^53


def hash_items(items: RawArray, first_word: int) -> U64:
    size = items.dtype.itemsize
    padded = np.zeros((len(items), -(-size // _WORD_BYTES) * _WORD_BYTES), np.uint8)
    padded[:, :size] = np.ascontiguousarray(items).view(np.uint8).reshape(len(items), size)
    words: U64 = padded.view("<u8")
    words ^= words >> _HALF_WORD_BITS
    words *= _HASH_MULTIPLIERS[first_word : first_word + words.shape[1]]
    words ^= words >> _HALF_WORD_BITS
    return _mix_hashes(words.sum(axis=1, dtype=np.uint64))


def _mix_hashes(hashes: U64) -> U64:
    mixed: U64 = (hashes ^ (hashes >> _HALF_WORD_BITS)) * _HASH_MULTIPLIERS[0]
    return mixed
