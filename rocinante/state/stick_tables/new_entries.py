"""Remembers when stick entries were created in this datacenter, so that an earlier clear elsewhere spares them.

A clear outranks the writes of the next five minutes that have not seen it (`rows.py`), since HAProxy rewrites an entry
on every request and would bring the cleared data back. That does not hold for a *new* entry: one that did not exist, or
that a client has set unconditionally. Only the writing datacenter can distinguish them. When it receives a clear, it
reissues its later new entries with timestamps above the clear's, which every release accepts as ordinary writes.

With three datacenters, such an entry can arrive before the clear itself, and would replace a later new entry. Its
timestamp identifies the clear, so from cluster version 9 it counts as the clear's arrival for its key."""

from typing import Final

import numpy as np

from rocinante.flows.batch import Mask
from rocinante.state.stick_tables import constants
from rocinante.state.stick_tables.rows import (
    CLEAR_STAMP_STEP_US,
    US_PER_MS,
    StickTableRows,
    future_stamp_threshold,
    round_to_clear_stamps,
)
from rocinante.stick_tables import StickTable
from rocinante.stick_tables.packed_bytes import key_width
from rocinante.tables.layout import SUPERSEDED
from rocinante.tables.mmap_array import I64, U64
from rocinante.tables.rows import RawArray, find_last_occurrences

_TICK_MS: Final = 4
"""Resolution of the write order after a clear. All ticks fit in the first eighth of `CLEAR_STAMP_STEP_US`, by which
`ratelimit/clock.py` recognizes timestamps that are not times."""


def get_clear_times_ms(clear_stamps: U64) -> I64:
    """Returns the latest time at which each clear can have been issued."""
    return clear_stamps.astype(np.int64) // US_PER_MS - constants.CLEAR_AHEAD_MS


def compute_stamps_after_clears(clear_stamps: U64, written_ms: I64 | int) -> U64:
    """Returns timestamps that outrank the given clears, and are ordered by the times of their writes."""
    ticks = np.clip(written_ms - get_clear_times_ms(clear_stamps), 0, constants.CLEAR_AHEAD_MS) // _TICK_MS
    stamps: U64 = clear_stamps + ticks.astype(np.uint64) + np.uint64(1)
    return stamps


def mask_stamps_after_clears(stamps: U64, now_ms: int) -> Mask:
    """Returns a mask of the timestamps of writes that follow a clear which is still in effect."""
    return stamps > np.uint64(future_stamp_threshold(now_ms))


class NewEntryLog:
    """The keys and write times of the most recent new entries of one table, oldest first."""

    def __init__(self, table: StickTable, records: bytes = b"") -> None:
        self._dtype = np.dtype([("key", f"V{key_width(table)}"), ("ms", ">i8")])
        if len(records) % self._dtype.itemsize:
            raise ValueError("the log of new stick entries is truncated")
        self.records = bytearray(records)

    def append(self, keys: RawArray, now_ms: int) -> None:
        added = np.empty(len(keys), self._dtype)
        added["key"] = keys
        added["ms"] = now_ms
        self.records += added.tobytes()
        del self.records[: -(constants.NEW_ENTRY_LOG_BYTES_MAX // self._dtype.itemsize) * self._dtype.itemsize]

    def find_later_entries(
        self, rows: StickTableRows, cleared_rows: I64 | None, clear_stamps: U64, now_ms: int
    ) -> tuple[I64, U64]:
        """Returns the rows of the new entries that an earlier clear would remove, and the timestamps that save them.

        `clear_stamps` has one element for each of `cleared_rows`, or only one if the whole table is cleared (None)."""
        records = np.frombuffer(self.records, self._dtype)
        records = records[records["ms"] > get_clear_times_ms(clear_stamps).min()]
        if not records.size:
            return np.zeros(0, np.int64), np.zeros(0, np.uint64)
        records = records[find_last_occurrences(records["key"].copy())]
        row_ids = rows.find(records["key"].copy())
        written_ms = records["ms"][row_ids >= 0].astype(np.int64)
        row_ids = row_ids[row_ids >= 0]
        if cleared_rows is not None:
            row_ids, logged, cleared = np.intersect1d(row_ids, cleared_rows, return_indices=True)
            written_ms = written_ms[logged]
            clear_stamps = clear_stamps[cleared]
        stamps = rows.get_updated_ms(row_ids).astype(np.uint64)
        # An earlier write that followed another clear may have replaced the new entry. It must not take its place.
        is_replaced = mask_stamps_after_clears(stamps, now_ms) & (
            stamps < compute_stamps_after_clears(round_to_clear_stamps(stamps), written_ms)
        )
        is_spared = (
            (written_ms > get_clear_times_ms(clear_stamps) + constants.CLEAR_MARGIN_MS)
            & (clear_stamps % np.uint64(CLEAR_STAMP_STEP_US) == 0)  # cluster version 2 stamps a clear with its time
            & (stamps <= clear_stamps)
            & (rows.states[row_ids] != SUPERSEDED)
            & ~is_replaced
        )
        return row_ids[is_spared], compute_stamps_after_clears(clear_stamps, written_ms)[is_spared]
