"""Python fallback for writing and searching the rows of a table. `tables/rows.py` describes the arrays.

If a row is written more than once in a call, the last value wins. This relies on numpy keeping the last of several
assignments to the same index (user guide, "Indexing with arrays of indices")."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.native.fallback.batches import unpack_values
from rocinante.native.fallback.layout import I64, U32, U64, Buffer

_BLOCK_ROWS: Final = 64
_FREE, _HELD, _OVER = 0, 1, 3
"""Row states, as defined in `tables/rows.py`."""
_WORD_BYTES: Final = 8


def write_values(
    rows: I64,
    values: NDArray[Any],
    slots: NDArray[Any],
    earliest: U64,
    states: NDArray[np.uint8],
    changed: U32,
    change: int | None,
) -> bytes:
    deadlines = _deadlines(values)
    sooner = b""
    if change is not None:
        before = states[rows]
        is_sooner = (before != _FREE) & (before != _OVER) & (deadlines < _deadlines(slots[rows]))
        sooner = rows[is_sooner].tobytes()
        changed[rows] = change
    np.minimum.at(earliest, rows // _BLOCK_ROWS, deadlines)
    place = _place(rows)
    slots[place], states[place] = values, _HELD
    return sooner


def write_packed(
    rows: I64,
    batch: Buffer,
    slots: NDArray[Any],
    earliest: U64,
    states: NDArray[np.uint8],
    changed: U32,
    change: int | None,
) -> bytes:
    values = np.empty(len(rows), slots.dtype)
    unpack_values(batch, values)
    return write_values(rows, values, slots, earliest, states, changed, change)


def _place(rows: I64) -> I64 | slice:
    """Returns the rows as a slice if they are consecutive, because slicing is faster. Otherwise returns them
    unchanged."""
    if not rows.size:
        return rows
    first, count = int(rows[0]), len(rows)
    follow = int(rows[-1]) - first == count - 1 and bool((rows[1:] - rows[:-1] == 1).all())
    return slice(first, first + count) if follow else rows


def _deadlines(values: NDArray[Any]) -> U64:
    """Reads the deadline at the start of each value. A deadline of 0 (none) is converted to the maximum uint64."""
    width = values.dtype.itemsize
    beginning = np.dtype({"names": ["deadline_ms"], "formats": [">u8"], "offsets": [0], "itemsize": width})
    deadlines: U64 = values.view(beginning)["deadline_ms"].astype(np.uint64)
    deadlines[deadlines == 0] = np.iinfo(np.uint64).max
    return deadlines


def save_rows(
    rows: I64, places: U32, first: int, kept: int, arrays: tuple[NDArray[Any], ...], copies: tuple[NDArray[Any], ...]
) -> int:
    rows = rows[(rows < len(places)) & (rows >= first)]
    rows = np.unique(rows[places[rows] == 0])
    stop = kept + len(rows)
    places[rows] = np.arange(kept + 1, stop + 1)
    for array, copy in zip(arrays, copies, strict=True):
        copy[kept:stop] = array[rows]
    return stop


def restore_rows(places: U32, _kept: int, copies: tuple[NDArray[Any], ...], arrays: tuple[NDArray[Any], ...]) -> int:
    changed = np.flatnonzero(places)
    for array, copy in zip(arrays, copies, strict=True):
        array[changed] = copy[places[changed] - 1]
    return len(changed)


def search(keys: NDArray[Any], key_bytes: int, first: int, stop: int, patterns: bytes, rows: I64) -> int:
    words = keys.view(np.uint64).reshape(-1, key_bytes // _WORD_BYTES)[first:stop]
    fits = np.zeros(len(words), np.bool_)
    for wanted, mask in np.frombuffer(patterns, np.uint64).reshape(-1, 2, words.shape[1]):
        fits |= ~((words ^ wanted) & mask).any(axis=1)
    found = np.flatnonzero(fits)
    rows[: len(found)] = found + first
    return len(found)
