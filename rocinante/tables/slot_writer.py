"""Writes values into the rows of a row store, whose arrays `rows.py` describes. Compiled with Cython."""

from typing import Any

import cython

if cython.compiled:
    Bytes = cython.typedef(cython.const[cython.uchar][::1])
    OutBytes = cython.typedef(cython.uchar[::1])
    OutCells = cython.typedef(cython.uint[::1])
    OutWords = cython.typedef(cython.ulonglong[::1])
    Rows = cython.typedef(cython.const[cython.longlong][::1])
else:
    Bytes = memoryview
    OutBytes = memoryview
    OutCells = memoryview
    OutWords = memoryview
    Rows = memoryview

BLOCK_ROWS_SHIFT = cython.declare(cython.const[cython.int], 6)
INLINE = cython.declare(cython.const[cython.int], 1)
OVERFLOW = cython.declare(cython.const[cython.int], 2)
NEVER = cython.declare(cython.ulonglong, 2**64 - 1)


@cython.final
@cython.cclass
class SlotWriter:
    """Writes the slots, states, change indexes and block deadlines of one row store."""

    _slots: OutBytes
    _slot_bytes: cython.longlong
    _states: OutBytes
    _change_indexes: OutCells
    _block_deadlines: OutWords

    def __init__(self, slots: Any, states: Any, change_indexes: Any, block_deadlines: Any) -> None:
        self._slots, self._slot_bytes = memoryview(slots.view("B")), slots.itemsize
        self._states, self._change_indexes = memoryview(states), memoryview(change_indexes)
        self._block_deadlines = memoryview(block_deadlines)

    def track_changes(self, row_array: Any, values: Bytes, change_index: cython.uint) -> list[int]:
        """Records that rows are about to be written. Returns those whose deadline will move earlier."""
        rows: Rows = memoryview(row_array)
        shortened = []
        for i in range(len(rows)):
            row = rows[i]
            self._change_indexes[row] = change_index
            if self._states[row] not in (INLINE, OVERFLOW):
                continue
            if _load_deadline(values, i * self._slot_bytes) < _load_deadline(self._slots, row * self._slot_bytes):
                shortened.append(row)
        return shortened

    def write(self, row_array: Any, values: Bytes) -> None:
        """Writes concatenated values of the size of a slot. If a row is repeated, its last value wins."""
        rows: Rows = memoryview(row_array)
        size = self._slot_bytes
        if len(values) != len(rows) * size:
            raise ValueError("expected one value per row")
        first: cython.longlong = 0
        for i in range(len(rows)):
            row = rows[i]
            self._states[row] = INLINE
            if i + 1 == len(rows) or rows[i + 1] != row + 1:  # consecutive rows are copied together
                _copy(self._slots, rows[first] * size, values, first * size, (i + 1 - first) * size)
                first = i + 1
            block = row >> BLOCK_ROWS_SHIFT
            self._block_deadlines[block] = min(self._block_deadlines[block], _load_deadline(values, i * size))


@cython.cfunc
@cython.inline
def _load_deadline(values: Bytes, start: cython.longlong) -> cython.ulonglong:
    deadline_ms: cython.ulonglong = 0
    for i in range(8):
        deadline_ms = deadline_ms << 8 | values[start + i]
    return deadline_ms or NEVER


@cython.cfunc
@cython.inline
@cython.boundscheck(False)  # it checks both ranges once, so that the compiler can copy whole words
def _copy(
    out: OutBytes, to: cython.longlong, data: Bytes, start: cython.longlong, size: cython.longlong
) -> cython.void:
    if min(to, start) < 0 or to + size > len(out) or start + size > len(data):
        raise IndexError("out of range")
    for i in range(size):
        out[to + i] = data[start + i]
