"""Writes values into the rows of a row store, whose arrays `rows.py` describes. Compiled with Cython."""

from typing import Any

from rocinante.flows import unchecked
from rocinante.tables import layout


class SlotWriter:
    """Writes the slots, states, change indexes and block deadlines of one row store."""

    _slots: memoryview
    _slot_bytes: int
    _states: memoryview
    _change_indexes: memoryview
    _block_deadlines: memoryview

    def __init__(self, slots: Any, states: Any, change_indexes: Any, block_deadlines: Any) -> None:
        self._slots, self._slot_bytes = memoryview(slots.view("B")), slots.itemsize
        self._states, self._change_indexes = memoryview(states), memoryview(change_indexes)
        self._block_deadlines = memoryview(block_deadlines)

    def track_changes(self, row_array: Any, values: memoryview, change_index: int) -> list[int]:
        """Records that rows are about to be written. Returns those whose deadline will move earlier."""
        rows = memoryview(row_array)
        shortened = []
        for i in range(len(rows)):
            row = rows[i]
            self._change_indexes[row] = change_index
            if self._states[row] not in (layout.INLINE, layout.OVERFLOW):
                continue
            if _load_deadline(values, i * self._slot_bytes) < _load_deadline(self._slots, row * self._slot_bytes):
                shortened.append(row)
        return shortened

    def write(self, row_array: Any, values: memoryview) -> None:
        """Writes concatenated values of the size of a slot. If a row is repeated, its last value wins."""
        rows = memoryview(row_array)
        size = self._slot_bytes
        if len(values) != len(rows) * size:
            raise ValueError("expected one value per row")
        first = 0
        for i in range(len(rows)):
            row = rows[i]
            self._states[row] = layout.INLINE
            if i + 1 == len(rows) or rows[i + 1] != row + 1:  # consecutive rows are copied together
                _copy(self._slots, rows[first] * size, values, first * size, (i + 1 - first) * size)
                first = i + 1
            block = row >> layout.BLOCK_ROWS_SHIFT
            self._block_deadlines[block] = min(self._block_deadlines[block], _load_deadline(values, i * size))


def _load_deadline(values: memoryview, start: int) -> int:
    deadline_ms = 0
    for i in range(8):
        deadline_ms = deadline_ms << 8 | values[start + i]
    return deadline_ms or layout.NEVER_MS


def _copy(out: memoryview, to: int, data: memoryview, start: int, size: int) -> None:
    if min(to, start) < 0 or to + size > len(out) or start + size > len(data):
        raise IndexError("out of range")
    unchecked.copy(out, to, data, start, size)
