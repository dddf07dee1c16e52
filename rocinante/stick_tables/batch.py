"""Columnar binary format for a batch of entries of one stick table. Used in requests, in the Raft log, and in watch
events.

    batch = u8 format | u32 count | [u64 stamp]… | u32 TTL… | u16 key length… | u16 data length… | keys | data

All integers are big-endian. Format 1 has no stamps; the cluster adds them. Format 2 has one stamp per entry, and may
also contain cleared entries, which have the data length `DELETED_LENGTH` and no data."""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.stick_tables import constants
from rocinante.stick_tables.errors import StickError
from rocinante.stick_tables.layout import DELETED_LENGTH
from rocinante.stick_tables.packed_bytes import PackedBytes
from rocinante.stick_tables.table import StickTable

Buffer = bytes | memoryview

_BATCH_HEADER: Final = struct.Struct(">BI")
_FORMAT_UNSTAMPED: Final = 1
_FORMAT_STAMPED: Final = 2
_NUMPY_ENTRIES_MIN: Final = 64
"""Number of entries from which NumPy's reductions are faster than Python's, which matters for the latency of a single
entry."""
USE_TABLE_TTL: Final = 0xFFFF_FFFF
"""Sentinel TTL that selects the table's own TTL."""


class StickEntry(NamedTuple):
    """One entry of a stick table: its key, encoded columns, TTL and write stamp."""

    key: bytes
    """The key in HAProxy's binary encoding. `StickTable.key` converts a string to it."""
    data: bytes
    """The column values, encoded by `encode_data`. Empty for a cleared entry."""
    ttl_ms: int | None = None
    """Remaining TTL of the entry, at most the table's TTL. None means the table's full TTL."""
    stamp: int = 0
    """Approximate write time in microseconds since 1970, set by the cluster. Always greater than the stamp of the
    entry's previous write."""
    is_deleted: bool = False
    """Whether the entry was cleared."""

    def written_ms(self, table: StickTable, now_ms: int) -> int:
        """Returns the Unix time of the entry's last write. `now_ms` is the cluster's time, or 0 if unknown.

        After a clear, the stamps of new writes are several minutes in the future, so the time is derived from the
        remaining TTL instead."""
        stamped_ms = self.stamp // 1000
        if not 0 < now_ms < stamped_ms:
            return stamped_ms
        return now_ms - max(table.expire_ms - (table.expire_ms if self.ttl_ms is None else self.ttl_ms), 0)


class StickEntryColumns(NamedTuple):
    """A batch of stick table entries in columnar form. Keys and data are concatenated, and the length arrays delimit
    them."""

    stamps: NDArray[np.uint64] | None
    """Approximate time of each write in microseconds since 1970, or None in a batch that a client writes."""
    ttl_ms: NDArray[np.uint32]
    """Remaining lifetime of each entry. `2**32 - 1` stands for the table's `expire`."""
    key_bytes: NDArray[np.uint16]
    """Key length of each entry."""
    data_bytes: NDArray[np.uint16]
    """Data length of each entry, or `DELETED_LENGTH` for a cleared entry."""
    keys: Buffer
    data: Buffer

    @property
    def size(self) -> int:
        """The number of entries."""
        return len(self.ttl_ms)

    def get_data_lengths(self) -> NDArray[np.int64]:
        """Returns the data length of each entry, with 0 for cleared entries."""
        lengths = self.data_bytes.astype(np.int64)
        if self.stamps is not None:
            lengths[lengths == DELETED_LENGTH] = 0
        return lengths

    def pairs(self) -> tuple[list[bytes], list[bytes]]:
        """Returns the keys and the data as two lists, for bulk processing. Cleared entries have empty data."""
        data = PackedBytes.from_column(self.get_data_lengths().astype(np.uint16), self.data)
        return PackedBytes.from_column(self.key_bytes.astype(np.uint16), self.keys).to_list(), data.to_list()

    def entries(self) -> Iterator[StickEntry]:
        stamps = [0] * self.size if self.stamps is None else self.stamps.tolist()
        key_offset = data_offset = 0
        keys, data = bytes(self.keys), bytes(self.data)
        rows = zip(stamps, self.ttl_ms.tolist(), self.key_bytes.tolist(), self.data_bytes.tolist(), strict=True)
        for stamp, ttl_ms, key_bytes, length in rows:
            is_deleted = length == DELETED_LENGTH
            key_stop, data_stop = key_offset + key_bytes, data_offset + (0 if is_deleted else length)
            entry_ttl_ms = None if ttl_ms == USE_TABLE_TTL else ttl_ms
            yield StickEntry(keys[key_offset:key_stop], data[data_offset:data_stop], entry_ttl_ms, stamp, is_deleted)
            key_offset, data_offset = key_stop, data_stop


class LengthSummary(NamedTuple):
    """The sum and the maximum of the key or data lengths in a batch."""

    total: int
    longest: int


def measure_lengths(lengths: NDArray[Any]) -> LengthSummary:
    """Returns the sum and the maximum of a column of lengths, which must not be empty."""
    if len(lengths) < _NUMPY_ENTRIES_MIN:
        numbers = lengths.tolist()
        return LengthSummary(sum(numbers), max(numbers))
    return LengthSummary(int(lengths.sum(dtype=np.int64)), int(lengths.max()))


def encode_entries(entries: Iterable[StickEntry]) -> bytes:
    """Validates entries and encodes them as a batch without stamps. Raises StickError."""
    entry_list = list(entries)
    if not 0 < len(entry_list) <= constants.BATCH_ENTRIES_MAX:
        raise StickError("entries", f"{len(entry_list)} in a batch, 1 to {constants.BATCH_ENTRIES_MAX} are expected")
    keys, data = [entry.key for entry in entry_list], [entry.data for entry in entry_list]
    for position, entry in enumerate(entry_list):
        if len(entry.key) > constants.KEY_BYTES_MAX or len(entry.data) > constants.DATA_BYTES_MAX:
            raise StickError(
                f"entries[{position}]",
                f"the key ({len(entry.key)} bytes) or the data ({len(entry.data)} bytes) is too long",
            )
        if entry.ttl_ms is not None and entry.ttl_ms < 0:
            raise StickError(f"entries[{position}].left_ms", f"{entry.ttl_ms} is negative")
    return encode_pairs(keys, data, [entry.ttl_ms for entry in entry_list])


def encode_pairs(keys: Sequence[bytes], data: Sequence[bytes], ttl_ms: Sequence[int | None] | None = None) -> bytes:
    """Encodes lists of keys and data as a batch without stamps, for bulk writers. They must already be valid for the
    table. `ttl_ms` holds each entry's TTL, where None selects the table's TTL."""
    count = len(keys)
    packed_keys = PackedBytes.pack(keys)
    packed_data = PackedBytes.pack(data)
    if ttl_ms is None:
        ttl_column = USE_TABLE_TTL.to_bytes(4) * count
    else:
        ttls_ms = [USE_TABLE_TTL if item is None else min(item, USE_TABLE_TTL - 1) for item in ttl_ms]
        ttl_column = struct.pack(f">{count}I", *ttls_ms)
    return b"".join(
        (
            _BATCH_HEADER.pack(_FORMAT_UNSTAMPED, count),
            ttl_column,
            packed_keys.encode_lengths(),
            packed_data.encode_lengths(),
            packed_keys.joined,
            packed_data.joined,
        )
    )


def encode_stick_columns(columns: StickEntryColumns) -> bytes:
    batch_format = _FORMAT_UNSTAMPED if columns.stamps is None else _FORMAT_STAMPED
    parts: list[Any] = [_BATCH_HEADER.pack(batch_format, columns.size)]
    if columns.stamps is not None:
        parts.append(columns.stamps.astype(">u8").tobytes())
    parts += (
        columns.ttl_ms.astype(">u4").tobytes(),
        columns.key_bytes.astype(">u2").tobytes(),
        columns.data_bytes.astype(">u2").tobytes(),
        columns.keys,
        columns.data,
    )
    return b"".join(parts)


def decode_stick_columns(batch: Buffer) -> StickEntryColumns:
    """Decodes a batch into columns. Validates its structure and length, but not the keys or data. Raises StickError."""
    if len(batch) < _BATCH_HEADER.size:
        raise StickError("batch", "is truncated")
    batch_format, count = _BATCH_HEADER.unpack_from(batch)
    if batch_format not in (_FORMAT_UNSTAMPED, _FORMAT_STAMPED):
        raise StickError("batch", f"the format version {batch_format} is not known")
    if not 0 < count <= constants.BATCH_ENTRIES_MAX:
        raise StickError("batch", f"has {count} entries, 1 to {constants.BATCH_ENTRIES_MAX} are expected")
    offset = _BATCH_HEADER.size
    columns_bytes = count * (8 + 8 * (batch_format == _FORMAT_STAMPED))
    if len(batch) < offset + columns_bytes:
        raise StickError("batch", "is truncated")
    stamps = None
    if batch_format == _FORMAT_STAMPED:
        stamps = np.frombuffer(batch, ">u8", count, offset).astype(np.uint64)
        offset += 8 * count
    ttl_ms = np.frombuffer(batch, ">u4", count, offset).astype(np.uint32)
    offset += 4 * count
    key_bytes = np.frombuffer(batch, ">u2", count, offset).astype(np.uint16)
    offset += 2 * count
    data_bytes = np.frombuffer(batch, ">u2", count, offset).astype(np.uint16)
    offset += 2 * count
    keys_stop = offset + measure_lengths(key_bytes).total
    view = memoryview(batch)
    columns = StickEntryColumns(stamps, ttl_ms, key_bytes, data_bytes, view[offset:keys_stop], view[keys_stop:])
    data_lengths = measure_lengths(data_bytes if stamps is None else columns.get_data_lengths())
    if data_lengths.longest > constants.DATA_BYTES_MAX:
        raise StickError("batch", f"data of {data_lengths.longest} bytes; at most {constants.DATA_BYTES_MAX}")
    expected = keys_stop + data_lengths.total
    if len(batch) != expected:
        raise StickError("batch", f"has {len(batch)} bytes, {expected} are expected")
    return columns


def get_batch_entry_count(batch: Buffer) -> int:
    """Returns the number of entries in a valid batch."""
    count: int = _BATCH_HEADER.unpack_from(batch)[1]
    return count
