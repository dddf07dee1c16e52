"""Columnar binary format for a batch of entries of one stick table. Used in requests, in the Raft log, and in watch
events.

    batch = u8 format | u32 count | [u64 stamp]… | u32 TTL… | u16 key length… | u16 data length… | keys | data

All integers are big-endian. Format 1 has no stamps; the cluster adds them. Format 2 has one stamp per entry, and may
also contain cleared entries, which have the data length `DELETED_LENGTH` and no data."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.sticks import bounds
from rocinante.sticks.errors import StickError
from rocinante.sticks.table import StickTable

Buffer = bytes | memoryview

_START: Final = struct.Struct(">BI")
_PLAIN: Final = 1
_STAMPED: Final = 2
GONE: Final = 0xFFFF
"""Sentinel data length that marks a cleared entry."""
AS_TABLE: Final = 0xFFFF_FFFF
"""Sentinel TTL that selects the table's own TTL."""


class StickEntry(NamedTuple):
    """One entry of a stick table: its key, encoded columns, TTL and write stamp."""
    key: bytes
    """The key in HAProxy's binary encoding. `StickTable.key` converts a string to it."""
    data: bytes
    """The column values, encoded by `encode_data`. Empty for a cleared entry."""
    left_ms: int | None = None
    """Remaining TTL of the entry, at most the table's TTL. None means the table's full TTL."""
    stamp: int = 0
    """Approximate write time in microseconds since 1970, set by the cluster. Always greater than the stamp of the
    entry's previous write."""
    is_gone: bool = False
    """Whether the entry was cleared."""

    def written_ms(self, table: StickTable, now_ms: int) -> int:
        """Returns the Unix time of the entry's last write. `now_ms` is the cluster's time, or 0 if unknown.

        After a clear, the stamps of new writes are several minutes in the future, so the time is derived from the
        remaining TTL instead."""
        stamped_ms = self.stamp // 1000
        if not 0 < now_ms < stamped_ms:
            return stamped_ms
        return now_ms - max(table.expire_ms - (table.expire_ms if self.left_ms is None else self.left_ms), 0)


class Columns(NamedTuple):
    """A batch of stick table entries in columnar form. Keys and data are concatenated, and the length arrays delimit
    them."""

    stamps: NDArray[np.uint64] | None
    left_ms: NDArray[np.uint32]
    key_bytes: NDArray[np.uint16]
    data_bytes: NDArray[np.uint16]
    """Data length of each entry, or `DELETED_LENGTH` for a cleared entry."""
    keys: Buffer
    data: Buffer

    @property
    def size(self) -> int:
        """The number of entries."""
        return len(self.left_ms)

    def lengths(self) -> NDArray[np.int64]:
        """Returns the data length of each entry, with 0 for cleared entries."""
        lengths = self.data_bytes.astype(np.int64)
        if self.stamps is not None:
            lengths[lengths == GONE] = 0
        return lengths

    def pairs(self) -> tuple[list[bytes], list[bytes]]:
        """Returns the keys and the data as two lists, for bulk processing. Cleared entries have empty data."""
        return _cut(bytes(self.keys), self.key_bytes), _cut(bytes(self.data), self.lengths())

    def entries(self) -> Iterator[StickEntry]:
        stamps = [0] * self.size if self.stamps is None else self.stamps.tolist()
        key_at = data_at = 0
        keys, data = bytes(self.keys), bytes(self.data)
        each = zip(stamps, self.left_ms.tolist(), self.key_bytes.tolist(), self.data_bytes.tolist(), strict=True)
        for stamp, left_ms, key_bytes, length in each:
            is_gone = length == GONE
            key_stop, data_stop = key_at + key_bytes, data_at + (0 if is_gone else length)
            left = None if left_ms == AS_TABLE else left_ms
            yield StickEntry(keys[key_at:key_stop], data[data_at:data_stop], left, stamp, is_gone)
            key_at, data_at = key_stop, data_stop


def _cut(flat: bytes, lengths: NDArray[Any]) -> list[bytes]:
    stops = np.cumsum(lengths, dtype=np.int64).tolist()
    return [flat[start:stop] for start, stop in zip([0, *stops], stops, strict=False)]


def encode_entries(entries: Iterable[StickEntry]) -> bytes:
    """Validates entries and encodes them as a batch without stamps. Raises StickError."""
    some = list(entries)
    if not 0 < len(some) <= bounds.BATCH_ENTRIES_MAX:
        raise StickError("entries", f"{len(some)} in a batch, 1 to {bounds.BATCH_ENTRIES_MAX} are expected")
    keys, data = [entry.key for entry in some], [entry.data for entry in some]
    for number, entry in enumerate(some):
        if len(entry.key) > bounds.KEY_BYTES_MAX or len(entry.data) > bounds.DATA_BYTES_MAX:
            raise StickError(f"entries[{number}]", f"a key of {len(entry.key)} and data of {len(entry.data)} bytes")
        if entry.left_ms is not None and entry.left_ms < 0:
            raise StickError(f"entries[{number}].left_ms", f"{entry.left_ms} is negative")
    return encode_pairs(keys, data, [entry.left_ms for entry in some])


def encode_pairs(keys: Sequence[bytes], data: Sequence[bytes], left_ms: Sequence[int | None] | None = None) -> bytes:
    """Encodes lists of keys and data as a batch without stamps, for bulk writers. They must already be valid for the
    table. `ttl_ms` holds each entry's TTL, where None selects the table's TTL."""
    count = len(keys)
    if left_ms is None:
        left = np.full(count, AS_TABLE, np.uint32)
    else:
        left = np.array([AS_TABLE if each is None else min(each, AS_TABLE - 1) for each in left_ms], np.uint32)
    made = Columns(
        None,
        left,
        np.fromiter(map(len, keys), np.uint16, count),
        np.fromiter(map(len, data), np.uint16, count),
        b"".join(keys),
        b"".join(data),
    )
    return write_columns(made)


def write_columns(columns: Columns) -> bytes:
    form = _PLAIN if columns.stamps is None else _STAMPED
    parts: list[Any] = [_START.pack(form, columns.size)]
    if columns.stamps is not None:
        parts.append(columns.stamps.astype(">u8").tobytes())
    parts += (
        columns.left_ms.astype(">u4").tobytes(),
        columns.key_bytes.astype(">u2").tobytes(),
        columns.data_bytes.astype(">u2").tobytes(),
        columns.keys,
        columns.data,
    )
    return b"".join(parts)


def read_columns(batch: Buffer) -> Columns:
    """Decodes a batch into columns. Validates its structure and length, but not the keys or data. Raises StickError."""
    if len(batch) < _START.size:
        raise StickError("batch", "is cut off")
    form, count = _START.unpack_from(batch)
    if form not in (_PLAIN, _STAMPED):
        raise StickError("batch", f"its form {form} is not known")
    if not 0 < count <= bounds.BATCH_ENTRIES_MAX:
        raise StickError("batch", f"has {count} entries, 1 to {bounds.BATCH_ENTRIES_MAX} are expected")
    at = _START.size
    columns_bytes = count * (8 + 8 * (form == _STAMPED))
    if len(batch) < at + columns_bytes:
        raise StickError("batch", "is cut off")
    stamps = None
    if form == _STAMPED:
        stamps = np.frombuffer(batch, ">u8", count, at).astype(np.uint64)
        at += 8 * count
    left_ms = np.frombuffer(batch, ">u4", count, at).astype(np.uint32)
    at += 4 * count
    key_bytes = np.frombuffer(batch, ">u2", count, at).astype(np.uint16)
    at += 2 * count
    data_bytes = np.frombuffer(batch, ">u2", count, at).astype(np.uint16)
    at += 2 * count
    keys_stop = at + int(key_bytes.sum(dtype=np.int64))
    view = memoryview(batch)
    columns = Columns(stamps, left_ms, key_bytes, data_bytes, view[at:keys_stop], view[keys_stop:])
    lengths = columns.lengths()
    if int(lengths.max()) > bounds.DATA_BYTES_MAX:
        raise StickError("batch", f"data of {lengths.max()} bytes; at most {bounds.DATA_BYTES_MAX}")
    expected = keys_stop + int(lengths.sum())
    if len(batch) != expected:
        raise StickError("batch", f"has {len(batch)} bytes, {expected} are expected")
    return columns


def batch_count(batch: Buffer) -> int:
    """Returns the number of entries in a valid batch."""
    count: int = _START.unpack_from(batch)[1]
    return count
