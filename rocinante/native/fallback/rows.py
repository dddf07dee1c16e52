"""Python fallback for writing and searching the rows of a table. `tables/rows.py` describes the arrays.

If a row is written more than once in a call, the last value wins. This relies on numpy keeping the last of several
assignments to the same index (user guide, "Indexing with arrays of indices")."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante.native.fallback.batch_dtypes import I64, U32, U64, Buffer
from rocinante.native.fallback.batches import unpack_values

_BLOCK_ROWS: Final = 64
# Row states, as defined in `tables/rows.py`.
_FREE: Final = 0
_OCCUPIED: Final = 1
_SUPERSEDED: Final = 3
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
    deadlines = _read_deadlines(values)
    earlier_rows = b""
    if change is not None:
        old_states = states[rows]
        is_earlier = (old_states != _FREE) & (old_states != _SUPERSEDED) & (deadlines < _read_deadlines(slots[rows]))
        earlier_rows = rows[is_earlier].tobytes()
        changed[rows] = change
    np.minimum.at(earliest, rows // _BLOCK_ROWS, deadlines)
    selection = _as_slice(rows)
    slots[selection], states[selection] = values, _OCCUPIED
    return earlier_rows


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


def _as_slice(rows: I64) -> I64 | slice:
    """Returns the rows as a slice if they are consecutive, because slicing is faster. Otherwise returns them
    unchanged."""
    if not rows.size:
        return rows
    first, count = int(rows[0]), len(rows)
    is_consecutive = int(rows[-1]) - first == count - 1 and bool((rows[1:] - rows[:-1] == 1).all())
    return slice(first, first + count) if is_consecutive else rows


def _read_deadlines(values: NDArray[Any]) -> U64:
    """Reads the deadline at the start of each value. A deadline of 0 (none) is converted to the maximum uint64."""
    width = values.dtype.itemsize
    deadline_dtype = np.dtype({"names": ["deadline_ms"], "formats": [">u8"], "offsets": [0], "itemsize": width})
    deadlines: U64 = values.view(deadline_dtype)["deadline_ms"].astype(np.uint64)
    deadlines[deadlines == 0] = np.iinfo(np.uint64).max
    return deadlines


def save_rows(
    rows: I64,
    positions: U32,
    first: int,
    saved: int,
    arrays: tuple[NDArray[Any], ...],
    copies: tuple[NDArray[Any], ...],
) -> int:
    rows = rows[(rows < len(positions)) & (rows >= first)]
    rows = np.unique(rows[positions[rows] == 0])
    stop = saved + len(rows)
    positions[rows] = np.arange(saved + 1, stop + 1)
    for array, copy in zip(arrays, copies, strict=True):
        copy[saved:stop] = array[rows]
    return stop


def restore_rows(
    positions: U32, _saved: int, copies: tuple[NDArray[Any], ...], arrays: tuple[NDArray[Any], ...]
) -> int:
    changed = np.flatnonzero(positions)
    for array, copy in zip(arrays, copies, strict=True):
        array[changed] = copy[positions[changed] - 1]
    return len(changed)


def search(keys: NDArray[Any], key_bytes: int, first: int, stop: int, patterns: bytes, rows: I64) -> int:
    words = keys.view(np.uint64).reshape(-1, key_bytes // _WORD_BYTES)[first:stop]
    matched = np.zeros(len(words), np.bool_)
    for pattern, mask in np.frombuffer(patterns, np.uint64).reshape(-1, 2, words.shape[1]):
        matched |= ~((words ^ pattern) & mask).any(axis=1)
    matching_rows = np.flatnonzero(matched)
    rows[: len(matching_rows)] = matching_rows + first
    return len(matching_rows)
