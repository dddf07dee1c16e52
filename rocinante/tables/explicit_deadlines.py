"""Records which flows have a deadline that their writer chose (cluster version 7 and later).

A default deadline follows the flow's state, and an explicit one does not (`state/flow_lifetimes.py`). Released clients
and linked datacenters reject unknown bits in a record, so the flag is stored beside the row, and stays in this cluster.

A write has *deadline sources*: one byte per record, a single byte for all records, or none if all are `DEFAULT`."""

from __future__ import annotations

import struct
from typing import Final

import numpy as np

from rocinante.flows import iter_pairs, times_ms, unpacked
from rocinante.flows.batch import (
    HEADER_BYTES,
    SLOT_BYTES,
    BatchInfo,
    BatchKind,
    Buffer,
    Mask,
    peek_header,
    split_batch,
    view_value_fields,
)
from rocinante.flows.columnar import column_min
from rocinante.native.fallback.batch_dtypes import FIXED_KINDS
from rocinante.tables.mmap_array import I64, reserve_array

DEFAULT: Final = 0
EXPLICIT: Final = 1
UNCHANGED: Final = 2
"""The write keeps the deadline of its row. Only `native/flow_writes.c` produces this source."""
ALL_EXPLICIT: Final = bytes((EXPLICIT,))
_DEADLINE_LAYOUTS: Final = {
    kind: struct.Struct(f">{key_bytes}xQ{SLOT_BYTES[key_bytes] - 8}x") for kind, key_bytes in FIXED_KINDS.items()
}
_SMALL_BATCH_RECORDS: Final = 64
"""Up to this many records are read faster without NumPy."""


def read_deadline_sources(valid_batch: Buffer) -> bytes:
    """Returns the deadline sources of a batch whose missing deadlines have not been filled in yet."""
    kind, count = peek_header(valid_batch)
    if kind == BatchKind.VARIABLE:
        pairs = iter_pairs(valid_batch, BatchInfo(BatchKind.VARIABLE, count))
        sources = bytes([times_ms(value)[0] > 0 for _, value in pairs])
    elif kind not in _DEADLINE_LAYOUTS:
        return ALL_EXPLICIT if column_min(valid_batch, "deadline_ms") else read_deadline_sources(unpacked(valid_batch))
    elif count <= _SMALL_BATCH_RECORDS:
        deadlines = _DEADLINE_LAYOUTS[kind].iter_unpack(valid_batch[HEADER_BYTES:])
        sources = bytes([deadline_ms > 0 for (deadline_ms,) in deadlines])
    else:
        sources = (view_value_fields(split_batch(valid_batch, BatchKind(kind))[1])["deadline_ms"] != 0).tobytes()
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

    def write(self, rows: I64 | int, sources: bytes) -> None:
        """Updates the flags of rows that were just written."""
        if self._flags is None:
            if EXPLICIT not in sources:
                return
            self._flags = reserve_array(self._capacity, np.bool_)
        if UNCHANGED not in sources and not (EXPLICIT in sources and DEFAULT in sources):
            self._flags[rows] = EXPLICIT in sources
        else:
            rows = np.atleast_1d(rows)
            codes = np.frombuffer(sources, np.uint8)
            self._flags[rows] = np.where(codes == UNCHANGED, self._flags[rows], codes == EXPLICIT)

    def freeze(self, used: int) -> bytes:
        """Returns the flags of the first `used` rows as a bitmap without trailing zero bytes."""
        return b"" if self._flags is None else np.packbits(self._flags[:used]).tobytes().rstrip(b"\0")

    def load(self, first: int, bitmap: bytes, used: int) -> None:
        """Loads a part of a bitmap that starts at the row `first`. Raises ValueError."""
        offsets = np.flatnonzero(np.unpackbits(np.frombuffer(bitmap, np.uint8)))
        if first + int(offsets.max(initial=0)) >= used:
            raise ValueError("an explicit deadline refers to a row that does not exist")
        self.write(offsets + first, ALL_EXPLICIT)
