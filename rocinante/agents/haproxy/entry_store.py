"""Stores the entries of one of the agent's table replicas in flat arrays (`tables/rows.py`). Performs no I/O.

    slot = u64 deadline_ms | u64 change | u32 author | u16 length | data

All integers are big-endian, and keys and data are padded with zeros. A cleared entry has the length `DELETED_LENGTH`.
The deadline is the last time at which the entry is kept, plus 1 ms, and so also gives the time of its write.
`update_codec.encode_updates` reads slots in this layout."""

import struct
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.packed_entries import PackedEntries
from rocinante.stick_tables import KeyType, StickTable
from rocinante.stick_tables.layout import DELETED_LENGTH
from rocinante.stick_tables.packed_bytes import PackedBytes, estimate_data_bytes, key_width
from rocinante.tables.layout import FREE, OVERFLOW
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import RawArray, RowChunk, RowStore, find_last_occurrences

ReplicaEntry = tuple[bytes | None, int, int, int]
"""An entry of a table replica: (data, or None if cleared; write time by this agent's clock; change number; the
`author_id` of the peer that wrote the entry and therefore already has it). It is a plain tuple because creating one
runs no Python code."""
NO_AUTHOR: Final = 0
"""Author of an entry that must be sent to every HAProxy."""

_HEADER: Final = struct.Struct(">QQIH")
_HEADER_FIELDS: Final = [("deadline_ms", ">u8"), ("change", ">u8"), ("author", ">u4"), ("length", ">u2")]
_DATA_BYTES_MAX: Final = 512
"""Maximum size of the data in a slot. Longer data goes to the row store's overflow storage."""
_CLEARED_LIFETIME_MS: Final = constants.TOMBSTONE_TTL_MS + 1
_TTL_MS_MAX: Final = 1 << 62
"""Limit that keeps deadlines within 64 bits, whatever expiry a peer announces."""
_INITIAL_CAPACITY_ROWS: Final = 4_096
_GROWN_CAPACITY_ROWS: Final = 2_097_152
"""Minimum capacity of a store that has outgrown its first arrays. Unused capacity takes only address space."""
_COPY_ROWS: Final = 65_536


class PaddedEntries(NamedTuple):
    """Entries as two buffers of fixed-width items, which is the input of the update encoder."""

    keys: bytes
    slots: bytes
    size: int
    """Number of entries."""


class ReplicaEntryStore(Mapping[bytes, ReplicaEntry]):
    """The entries of one stick table by key, with methods that read and write many entries at once.

    An entry keeps its row number until it expires. The row may then be reused for another key."""

    def __init__(self, table: StickTable) -> None:
        self._table, self._key_width = table, key_width(table)
        self.lifetime_ms = min(table.expire_ms or constants.FALLBACK_TTL_MS, _TTL_MS_MAX) + 1
        """Time from the write of an entry to its deadline, unless it is cleared."""
        self._data_bytes_max = min(max(estimate_data_bytes(table), 1), _DATA_BYTES_MAX)
        self._slot_dtype = np.dtype([*_HEADER_FIELDS, ("data", np.uint8, (self._data_bytes_max,))])
        self._rows = RowStore(self._key_width, self._slot_dtype.itemsize, _INITIAL_CAPACITY_ROWS)

    # --- access by key

    def __len__(self) -> int:
        return self._rows.live

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.get_keys(self.list_rows()))

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and self._find_row(key) >= 0

    def __getitem__(self, key: bytes) -> ReplicaEntry:
        if (row := self._find_row(key)) < 0:
            raise KeyError(key)
        return self._decode_slot(self._rows.get_value(row))

    def _find_row(self, key: bytes) -> int:
        return self._rows.find_one(key.ljust(self._key_width, b"\0"))

    def get_many(self, keys: Collection[bytes]) -> dict[bytes, ReplicaEntry]:
        """Returns the entries of those keys that exist, in the order of `keys`."""
        rows = self.find_rows(keys)
        if not (rows := rows[rows >= 0]).size:
            return {}
        return dict(zip(self.get_keys(rows), map(self._decode_slot, self._rows.get_values(rows)), strict=True))

    def _decode_slot(self, slot: bytes) -> ReplicaEntry:
        deadline_ms, change, author, length = _HEADER.unpack_from(slot)
        if length == DELETED_LENGTH:
            return None, deadline_ms - _CLEARED_LIFETIME_MS, change, author
        return slot[_HEADER.size : _HEADER.size + length], deadline_ms - self.lifetime_ms, change, author

    def find_rows(self, keys: Collection[bytes]) -> I64:
        """Returns the row of each key, or -1 for a missing key."""
        return self._rows.find(self._pad_keys(keys))

    def _pad_keys(self, keys: Collection[bytes]) -> RawArray:
        if isinstance(keys, PackedEntries):
            keys = keys.packed_keys
        if not isinstance(keys, PackedBytes):
            return np.fromiter(keys, f"S{self._key_width}", len(keys)).view(self._rows.keys.dtype)
        padded = np.zeros((len(keys), self._key_width), np.uint8)
        keys.scatter(padded)
        return padded.reshape(-1).view(self._rows.keys.dtype)

    # --- access by row

    @property
    def row_count(self) -> int:
        """Number of rows that have ever been used. All row numbers are lower."""
        return self._rows.used

    def list_rows(self, after_change: int = 0) -> I64:
        """Returns the rows of the entries, including cleared ones, that were written after the given change number."""
        store = self._rows
        is_newer = store.slots[: store.used].view(self._slot_dtype)["change"] > after_change
        return np.flatnonzero(is_newer & (store.states[: store.used] != FREE))

    def get_column(self, name: str, rows: I64) -> RawArray:
        """Returns a field of the slot, such as `change` or `author`, for each row."""
        column: RawArray = self._rows.slots.take(rows).view(self._slot_dtype)[name]
        return column

    def get_keys(self, rows: I64) -> list[bytes]:
        return self.unpad_keys(self._rows.keys[rows].tobytes())

    def unpad_keys(self, padded: bytes) -> list[bytes]:
        """Splits `PaddedEntries.keys` into the original keys."""
        is_string = self._table.key_type is KeyType.STRING
        dtype = f"S{self._key_width}" if is_string else f"V{self._table.key_bytes}"
        keys: list[bytes] = np.ndarray(len(padded) // self._key_width, dtype, padded, 0, self._key_width).tolist()
        return keys

    def are_cleared(self, rows: I64) -> NDArray[np.bool_]:
        is_cleared: NDArray[np.bool_] = self.get_column("length", rows) == DELETED_LENGTH
        return is_cleared

    def get_written_ms(self, rows: I64) -> I64:
        lifetimes_ms = np.where(self.are_cleared(rows), _CLEARED_LIFETIME_MS, self.lifetime_ms)
        written_ms: I64 = self.get_column("deadline_ms", rows).astype(np.int64) - lifetimes_ms
        return written_ms

    def select_unexpired(self, rows: I64, now_ms: int) -> I64:
        """Returns the rows that hold a cleared entry or one that HAProxy would still keep."""
        is_kept = self._rows.states.take(rows) != FREE
        if self._table.expire_ms:
            slots = self._rows.slots.take(rows).view(self._slot_dtype)
            is_kept &= (slots["deadline_ms"] > now_ms + 1) | (slots["length"] == DELETED_LENGTH)
        unexpired: I64 = rows[is_kept]
        return unexpired

    def export_rows(self, rows: I64) -> PaddedEntries:
        """Returns the entries of the given rows for the update encoder."""
        store = self._rows
        if store.overflow and (store.states[rows] == OVERFLOW).any():
            slots = _join_padded(store.get_values(rows))
        else:
            slots = store.slots.take(rows).tobytes()
        return PaddedEntries(store.keys.take(rows).tobytes(), slots, len(rows))

    def pad_entries(self, entries: Mapping[bytes, ReplicaEntry]) -> PaddedEntries:
        """Converts entries that are not stored, and neither cleared nor expired, for the update encoder."""
        keys = b"".join([key.ljust(self._key_width, b"\0") for key in entries])
        slots = [
            _HEADER.pack(max(written_ms + self.lifetime_ms, 1), change, author, len(data or b"")) + (data or b"")
            for data, written_ms, change, author in entries.values()
        ]
        return PaddedEntries(keys, _join_padded(slots), len(entries))

    # --- modification

    def put(
        self,
        keys: Collection[bytes],
        data: Sequence[bytes | None],
        written_ms: I64 | Sequence[int] | int,
        change: int,
        authors: Sequence[int] | int,
    ) -> I64:
        """Writes entries and returns their rows. Data of None clears an entry. If a key occurs more than once, the last
        entry wins."""
        slots = np.zeros(len(keys), self._slot_dtype)
        lifetimes_ms: I64 | int = self.lifetime_ms
        if isinstance(data, PackedBytes):
            packed, slots["length"] = data, data.lengths
        else:
            packed = PackedBytes.pack([item or b"" for item in data])
            slots["length"] = [DELETED_LENGTH if item is None else len(item) for item in data]
            lifetimes_ms = np.where(slots["length"] == DELETED_LENGTH, _CLEARED_LIFETIME_MS, self.lifetime_ms)
        slots["change"], slots["author"] = change, authors
        slots["deadline_ms"] = np.maximum(
            np.asarray(written_ms, np.int64) + lifetimes_ms, 1
        )  # 0 would mean no deadline
        is_oversized = np.frombuffer(packed.lengths, np.uint16) > self._data_bytes_max
        has_oversized = bool(is_oversized.any())
        fitting = PackedBytes.pack([item[: self._data_bytes_max] for item in packed]) if has_oversized else packed
        fitting.scatter(slots["data"])
        padded_keys = self._pad_keys(keys)
        self._reserve(len(keys))
        rows = self._rows.put(padded_keys, slots.view(self._rows.slots.dtype))
        if has_oversized:
            last = find_last_occurrences(padded_keys)
            self._rows.put_overflow(
                {
                    padded_keys[index].tobytes(): slots[index].tobytes()[: _HEADER.size] + packed[index]
                    for index in last[is_oversized[last]].tolist()
                }
            )
        return rows

    def _reserve(self, count: int) -> None:
        """Moves the entries to larger arrays if `count` more might not fit. Their row numbers do not change."""
        old, capacity = self._rows, len(self._rows.states)
        if old.live + count <= capacity:
            return
        self._rows = RowStore(old.key_bytes, old.slot_bytes, max(4 * (capacity + count), _GROWN_CAPACITY_ROWS))
        for first in range(0, old.used, _COPY_ROWS):
            stop = min(first + _COPY_ROWS, old.used)
            rows, states = old.find_live(first, stop), old.states[first:stop]
            overflow = {row: old.overflow[row] for row in rows[old.states[rows] == OVERFLOW].tolist()}
            self._rows.load(RowChunk(first, states, old.keys.take(rows), old.slots.take(rows), overflow))
        self._rows.load_free_list(np.flatnonzero(old.states[: old.used] == FREE).astype(np.uint32))

    def find_expired(self, first: int, stop: int, now_ms: int) -> I64:
        """Returns the rows from `first` to `stop` - 1 whose entries have expired."""
        return self._rows.find_expired(first, stop, now_ms)

    def delete(self, rows: I64) -> None:
        self._rows.delete(rows)


def _join_padded(slots: list[bytes]) -> bytes:
    """Concatenates slots after padding them to the length of the longest."""
    width = max(map(len, slots))
    return b"".join([slot.ljust(width, b"\0") for slot in slots])
