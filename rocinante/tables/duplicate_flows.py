"""Counting of flows that have records under more than one origin (owning datacenter).

A flow that moves to another datacenter has a record under both origins. It counts only once toward `flows.max`, so a
datacenter needs no extra capacity to take over the flows of a failed one. The count is derived from the tables and is
not stored in snapshots."""

from collections.abc import Sequence

import numpy as np

from rocinante import limits
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.tables.flow_rows import contains_keys
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import RawArray, RowStore


class DuplicateFlowCounter:
    """Tracks the number of flow records that duplicate another datacenter's record of the same flow."""

    def __init__(self, stores: Sequence[RowStore] = ()) -> None:
        """Counts the duplicate flow records in the row stores of all datacenters."""
        self.by_key_bytes = dict.fromkeys(SLOT_BYTES, 0)
        """Number of duplicate records (all but one per flow), by key length."""
        largest_first = sorted(stores, key=lambda store: -store.live)
        for number, store in enumerate(largest_first[1:], 1):
            for first in range(0, store.used, limits.FLOW_BATCH_RECORDS_MAX):
                keys = store.keys[store.find_live(first, first + limits.FLOW_BATCH_RECORDS_MAX)]
                self.by_key_bytes[store.key_bytes] += int(np.count_nonzero(contains_keys(largest_first[:number], keys)))

    @property
    def count(self) -> int:
        return sum(self.by_key_bytes.values())

    def add(self, keys: RawArray, store: RowStore | None, stores: Sequence[RowStore]) -> None:
        """Updates the duplicate count for keys that are about to be written to `store`, which is None if it does not
        exist yet."""
        shared = keys[contains_keys((other for other in stores if other is not store), keys)]
        if shared.size and store is not None:
            shared = shared[~contains_keys([store], shared)]
        self.by_key_bytes[keys.dtype.itemsize] += len(set(shared.tolist()))

    def remove(self, store: RowStore, rows: I64, stores: Sequence[RowStore]) -> I64:
        """Updates the duplicate count for rows that are about to be removed from `store`. Returns the rows that were
        duplicates."""
        shared: I64 = rows[contains_keys((other for other in stores if other is not store), store.keys[rows])]
        self.by_key_bytes[store.key_bytes] -= len(shared)
        return shared
