"""The rows of a store as they were at one moment, for snapshots and digests.

A freeze copies nothing when it begins. Before a frozen row is written for the first time, its content is copied to the
end of separate arrays. At the row's own place in such an array, each copy could cost a whole page of memory when rows
all over a table are written. Nothing has to be merged when the freeze ends.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from rocinante import native
from rocinante.tables.mmap_array import I64, U32, large_pages, reserve

if TYPE_CHECKING:
    from rocinante.tables.rows import RowStore

FREE: Final = 0
HELD: Final = 1
OUTSIDE: Final = 2
"""The row has a flow whose value is wider than the slot."""
OVER: Final = 3
"""The row is no longer found: its flow moved to another origin, or ended there. It is kept as long as its own
datacenter may send the record again. A record that is not newer than the `updated_ms` in the slot is ignored then."""

_SMALL_ROWS: Final = 256
_SMALL_BYTES: Final = 2 << 20
"""The first bytes of each array of copies get pages of the usual size, the rest gets huge pages."""

Raw = NDArray[Any]
"""Keys or values as numpy arrays: `V16`, `V74`, …"""
States = NDArray[np.uint8]


class Piece(NamedTuple):
    """Rows `first` to `first + len(states)` - 1."""

    first: int
    states: States
    keys: Raw
    slots: Raw
    outside: dict[int, bytes]
    """Values that do not fit their slot, by row."""
    changed: U32 | None = None
    """When each row changed last; None: unknown."""


def _room(rows: int, dtype: DTypeLike) -> NDArray[Any]:
    """An array of zeros. A small one comes from numpy: there may be a thousand small tables, and asking the kernel for
    memory takes longer than writing them."""
    if rows <= _SMALL_ROWS:
        return np.zeros(rows, dtype)
    room = reserve(rows, dtype)
    large_pages(room, _SMALL_BYTES)
    return room


class FrozenRows:
    """The rows of a store as they were. The caller of a method holds the machine's lock."""

    __slots__ = (
        "_changed",
        "_kept",
        "_keys",
        "_marked",
        "_marks",
        "_outside",
        "_places",
        "_slots",
        "_states",
        "_store",
        "free",
        "key_bytes",
        "live",
        "passed",
        "slot_bytes",
        "used",
    )

    def __init__(self, store: RowStore, free: NDArray[np.uint32]) -> None:
        self.key_bytes, self.slot_bytes = store.key_bytes, store.slot_bytes
        self.used, self.live, self.free = store.used, store.live, free
        self._store = store
        self._places: U32 = _room(store.used, np.uint32)
        """For each row, the place of its copy in the arrays below, counted from 1; 0: the row has not changed."""
        self._kept = 0
        """The number of copies."""
        self._states: States = _room(store.used, np.uint8)
        self._keys: Raw = _room(store.used, store.keys.dtype)
        self._slots: Raw = _room(store.used, store.slots.dtype)
        self._changed: U32 = _room(store.used, np.uint32)
        self._outside: dict[int, bytes] = {}
        self._marks = store.marks
        """The marks of the store, which change with its rows …"""
        self._marked: NDArray[np.bool_] = _room(0 if store.marks is None else store.used, np.bool_)
        """… and the marks of the copied rows, as they were."""
        self.passed = 0
        """Rows before this one are not read any more."""

    @property
    def _copies(self) -> tuple[Raw, ...]:
        return self._states, self._keys, self._slots, self._changed

    def remember(self, rows: I64) -> None:
        """Copies these rows, which are about to be written."""
        store = self._store
        if self._marks is not None or store.outside:
            self._remember_beside(rows[(rows < self.used) & (rows >= self.passed)])
        arrays: tuple[Raw, ...] = (store.states, store.keys, store.slots, store.changed)
        self._kept = native.compiled.save_rows(rows, self._places, self.passed, self._kept, arrays, self._copies)

    def _remember_beside(self, rows: I64) -> None:
        """Remembers what these rows have beside the arrays, unless they were remembered before."""
        store, rows = self._store, rows[self._places[rows] == 0]
        if self._marks is not None:
            inside = rows[rows < len(self._marks)]
            self._marked[inside] = self._marks[inside]
        if store.outside:
            for row in rows[store.states[rows] == OUTSIDE].tolist():
                self._outside[row] = store.outside[row]

    def _recall(self, places: U32, arrays: tuple[Raw, ...]) -> None:
        """Puts the copies at `places` into `arrays`, over the present content."""
        native.compiled.restore_rows(places, self._kept, self._copies, arrays)

    def piece(self, first: int, stop: int) -> Piece:
        """Rows `first` to `stop` - 1, with keys and slots only for those that had a flow. The arrays may be the store's
        own, so copy them before the lock is released."""
        store, span = self._store, slice(first, min(stop, self.used))
        states, keys, slots, indexes = store.states[span], store.keys[span], store.slots[span], store.changed[span]
        places = self._places[span]
        if places.any():
            states, keys, slots, indexes = states.copy(), keys.copy(), slots.copy(), indexes.copy()
            self._recall(places, (states, keys, slots, indexes))
        outside: dict[int, bytes] = {}
        if store.outside or self._outside:
            for row in (np.flatnonzero(states == OUTSIDE) + first).tolist():
                outside[row] = self._outside[row] if self._places[row] else store.outside[row]
        if not states.all():
            there = np.flatnonzero(states)
            keys, slots, indexes = keys.take(there), slots.take(there), indexes.take(there)
        return Piece(first, states, keys, slots, outside, indexes)

    def leave(self, stop: int) -> None:
        """The rows before `stop` were read for the last time, so changes to them need no copy any more."""
        if self._marks is None:  # otherwise their marks are still to be read
            self.passed = stop

    def marks(self, first: int, stop: int) -> NDArray[np.bool_]:
        """Which of the rows `first` to `stop` - 1 were marked."""
        marks = np.zeros(min(stop, self.used) - first, np.bool_)
        if self._marks is not None:
            now = self._marks[first:stop]
            marks[: len(now)] = now
            changed = np.flatnonzero(self._places[first : first + len(marks)])
            marks[changed] = self._marked[changed + first]
        return marks

    def close(self) -> None:
        """Ends the freeze. The copies are freed with the last reference to this object."""
        self._store.frozen = [held for held in self._store.frozen if held is not self]
