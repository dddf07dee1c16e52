"""Remembers who may hold each flow, so that a node sends its deletion only to them (`WatchFlowsRequest.holder`).

A *holder* is a client session that has sent an update for a flow while the flow had a record, whether or not the update
was applied. A session has a *signature*: one bit in each quarter of 64 bits. A row has a *mask*, which is the union of
its holders' signatures. Like any Bloom filter, it can match a session that is no holder, but never misses one. That
happens to 0.6 % of the sessions if a flow has five holders, and to 5 % if it has ten.

The masks are not replicated. A row that existed before this node began to keep them matches every session."""

from typing import Final

import numpy as np

from rocinante.tables.layout import FREE
from rocinante.tables.mmap_array import I64, U64, reserve_array
from rocinante.tables.rows import RawArray, RowStore

ALL_HOLDERS: Final = 2**64 - 1
SIGNATURE_BITS: Final = 4
_QUARTERS: Final = np.arange(0, 64, 16, dtype=np.uint64)


def compute_signatures(sessions: U64) -> U64:
    """Returns the signature of each session. Session IDs are random, so they need no hashing."""
    positions = (sessions[:, None] >> _QUARTERS & np.uint64(15)) + _QUARTERS
    signatures: U64 = np.bitwise_or.reduce(np.uint64(1) << positions, axis=1)
    return signatures


class HolderMasks:
    """The masks of all flow stores, by origin and key length."""

    def __init__(self) -> None:
        self._masks: dict[tuple[str, int], U64] = {}

    def _get_or_create(self, origin: str, store: RowStore) -> U64:
        if (masks := self._masks.get((origin, store.key_bytes))) is None:
            masks = self._masks[origin, store.key_bytes] = reserve_array(len(store.states), np.uint64)
        return masks

    def mark_unknown(self, origin: str, store: RowStore) -> None:
        """Records that anyone may hold the flows that a store has now."""
        self._get_or_create(origin, store)[: store.used][store.states[: store.used] != FREE] = ALL_HOLDERS

    def add(self, origin: str, store: RowStore, keys: RawArray, signatures: U64) -> None:
        """Adds one holder for each key that the store has. A key may be repeated."""
        rows = store.find(keys)
        is_found = rows >= 0
        np.bitwise_or.at(self._get_or_create(origin, store), rows[is_found], signatures[is_found])

    def take(self, origin: str, store: RowStore, rows: I64) -> bytes:
        """Returns the masks of rows whose flows are being removed, and resets them for the next flows."""
        masks = self._get_or_create(origin, store)
        taken = masks[rows].tobytes()
        masks[rows] = 0
        return taken

    def discard(self, origin: str, key_bytes: int) -> None:
        """Frees the masks of a store that has become empty."""
        self._masks.pop((origin, key_bytes), None)
