"""Records which flows have a deadline that their writer chose (cluster version 7 and later).

A default deadline follows the flow's state, and an explicit one does not (`state/flow_lifetimes.py`). Released clients
and linked datacenters reject unknown bits in a record, so the flag is stored beside the row, and stays in this cluster.

A write has *deadline sources*: one byte per record, a single byte for all records, or none if all are `DEFAULT`."""

from typing import Final

import numpy as np

from rocinante.flows.batch import Buffer, Mask
from rocinante.flows.batch_bytes import mark_deadlines
from rocinante.flows.columnar import column_min, is_columnar, unpacked
from rocinante.tables.mmap_array import I64, reserve_array

DEFAULT: Final = 0
EXPLICIT: Final = 1
ALL_EXPLICIT: Final = bytes((EXPLICIT,))


def read_deadline_sources(valid_batch: Buffer) -> bytes:
    """Returns the deadline sources of a batch whose missing deadlines have not been filled in yet."""
    if is_columnar(valid_batch) and column_min(valid_batch, "deadline_ms"):
        return ALL_EXPLICIT
    sources = mark_deadlines(unpacked(valid_batch))
    if EXPLICIT not in sources:
        return b""
    return sources if DEFAULT in sources else ALL_EXPLICIT


def expand_sources(sources: bytes, count: int) -> bytes:
    """Returns the deadline source of each of `count` records."""
    return sources if len(sources) == count else (sources or bytes(1)) * count


class ExplicitDeadlines:
    """The flags of one row store. They use a byte per row, but no memory until the first is set."""

    __slots__ = ("_capacity", "_flags")

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._flags: Mask | None = None

    def read(self, rows: I64) -> Mask:
        return np.zeros(len(rows), np.bool_) if self._flags is None else self._flags[rows]

    def read_one(self, row: int) -> bool:
        return self._flags is not None and bool(self._flags[row])

    def write(self, rows: I64, sources: bytes) -> None:
        """Updates the flags of rows that were just written."""
        if self._flags is None:
            if EXPLICIT not in sources:
                return
            self._flags = reserve_array(self._capacity, np.bool_)
        self._flags[rows] = np.frombuffer(sources, np.bool_) if len(sources) > 1 else EXPLICIT in sources

    def freeze(self, used: int) -> bytes:
        """Returns the flags of the first `used` rows as a bitmap without trailing zero bytes."""
        return b"" if self._flags is None else np.packbits(self._flags[:used]).tobytes().rstrip(b"\0")

    def load(self, first: int, bitmap: bytes, used: int) -> None:
        """Loads a part of a bitmap that starts at the row `first`. Raises ValueError."""
        offsets = np.flatnonzero(np.unpackbits(np.frombuffer(bitmap, np.uint8)))
        if first + int(offsets.max(initial=0)) >= used:
            raise ValueError("an explicit deadline refers to a row that does not exist")
        self.write(offsets + first, ALL_EXPLICIT)
