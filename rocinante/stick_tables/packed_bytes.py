"""The keys or the data of many stick table entries in one buffer, and their conversion to and from fixed-width rows."""

import sys
from array import array
from collections.abc import Collection, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final, overload

import numpy as np
from numpy.typing import NDArray

from rocinante.stick_tables.table import Shape, StickTable

_WORD_BYTES: Final = 8
_TYPICAL_BYTES: Final = {Shape.NUMBER: 5, Shape.RATE: 15, Shape.TEXT: 21}
"""Encoded size of a column's item, if its integers have 32 bits and a server name has up to 20 bytes."""
_NUMPY_ITEMS_MIN: Final = 64
"""Number of items from which NumPy splits a buffer faster than a Python loop."""


class PackedBytes(Sequence[bytes]):
    """An immutable sequence of byte strings, stored as their concatenation and their lengths. The individual objects
    are created only if the items are accessed."""

    __slots__ = ("_items", "joined", "lengths")

    def __init__(self, lengths: array[int], joined: bytes, items: list[bytes] | None = None) -> None:
        self.lengths = lengths
        self.joined = joined
        self._items = items

    @classmethod
    def pack(cls, items: Collection[bytes]) -> PackedBytes:
        """Packs byte strings of up to 65,535 bytes each. Returns `items` itself if it is already packed."""
        if type(items) is PackedBytes:
            return items
        item_list = list(items)
        return cls(array("H", list(map(len, item_list))), b"".join(item_list), item_list)

    @classmethod
    def from_column(cls, lengths: NDArray[np.uint16] | bytes, joined: bytes | memoryview) -> PackedBytes:
        """Wraps concatenated items, given their lengths as 16-bit integers in the host's byte order."""
        return cls(array("H", bytes(lengths)), bytes(joined))

    def encode_lengths(self) -> bytes:
        """Returns the lengths as big-endian 16-bit integers."""
        lengths = self.lengths[:]
        if sys.byteorder == "little":
            lengths.byteswap()
        return lengths.tobytes()

    def to_list(self) -> list[bytes]:
        """Returns the items as a list, which the caller must not modify."""
        if self._items is None:
            count, joined = len(self.lengths), self.joined
            if count >= _NUMPY_ITEMS_MIN and joined and self.lengths == self.lengths[:1] * count:
                self._items = np.frombuffer(joined, f"V{self.lengths[0]}").tolist()
            else:
                self._items = [joined[start:stop] for start, stop in pairwise(accumulate(self.lengths, initial=0))]
        return self._items

    def scatter(self, rows: NDArray[np.uint8]) -> None:
        """Copies each item to the start of a zero-filled row."""
        if self.joined:
            scatter_bytes(rows, np.frombuffer(self.lengths, np.uint16), self.joined)

    def __add__(self, other: PackedBytes) -> PackedBytes:
        return PackedBytes(self.lengths + other.lengths, self.joined + other.joined)

    def __len__(self) -> int:
        return len(self.lengths)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.to_list())

    @overload
    def __getitem__(self, index: int) -> bytes: ...
    @overload
    def __getitem__(self, index: slice) -> list[bytes]: ...
    def __getitem__(self, index: int | slice) -> bytes | list[bytes]:
        return self.to_list()[index]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PackedBytes) and self.joined == other.joined and self.lengths == other.lengths

    def __hash__(self) -> int:
        return hash(self.joined)


def key_width(table: StickTable) -> int:
    """Returns the size of a table's keys in a row store, which pads them with zeros to a multiple of 8 bytes."""
    return max(1, -(-table.longest_key // _WORD_BYTES)) * _WORD_BYTES


def estimate_data_bytes(table: StickTable) -> int:
    """Returns a size that the data of a table's typical entries does not exceed. The nodes' row layout depends on it,
    so it must not change."""
    return sum(_TYPICAL_BYTES[column.type.shape] * column.items for column in table.columns)


def scatter_bytes(rows: NDArray[np.uint8], lengths: NDArray[Any], flat: bytes | memoryview) -> None:
    """Copies concatenated variable-length items into zero-filled rows, one item per row."""
    flat_bytes = np.frombuffer(flat, np.uint8)
    first_length = int(lengths[0])
    if (lengths == first_length).all():
        rows[:, :first_length] = flat_bytes.reshape(len(rows), first_length)
    else:
        rows[np.arange(rows.shape[1]) < lengths[:, None]] = flat_bytes


def gather_bytes(rows: NDArray[np.uint8], lengths: NDArray[Any]) -> bytes:
    """Concatenates the variable-length item at the start of each row. The inverse of `scatter_bytes`."""
    joined: bytes = rows[np.arange(rows.shape[1]) < lengths[:, None]].tobytes()
    return joined
