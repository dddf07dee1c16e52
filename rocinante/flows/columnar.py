"""A compressed, columnar encoding of batches of fixed-width flow records. Such a batch is called packed.

The format is big-endian and specified in docs/internals/flow-format.md:

    header, 12 bytes, as in any batch; kind 4 packs kind 1 (IPv4), and kind 5 packs kind 2 (IPv6)
    one column for each field of the key and value, in order:
        u8 width (0, 1, 2, 4, 8; at most the field's) | base, as wide as the field | count × (value − base), width

`base` is the column's minimum, and `width` is the smallest width that holds all the deltas, so every batch has exactly
one packed encoding.

Packing is used only for transport. `unpacked` restores the fixed-kind batch, whose size limits still apply. Tables,
digests and the nodes' snapshots use only the fixed kinds. A caller that
needs keys and values separately can use `ColumnarBatch` and avoid restoring the batch."""

from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.flows.batch import (
    BYTES_MAX,
    MAGIC,
    PAIRS,
    RECORDS_MAX,
    BatchKind,
    Buffer,
    build_batch,
    check_header,
    peek_header,
)
from rocinante.flows.batch_bytes import PackedColumns, pack_columns
from rocinante.flows.dtypes import FIXED_KINDS, KEY_DTYPES, PACKED_KIND_OFFSET, PACKED_KINDS, SLOT_BYTES, VALUE_DTYPES
from rocinante.flows.errors import FlowError
from rocinante.flows.layout import HEADER_BYTES, KIND_OFFSET

PACKED_V4, PACKED_V6 = PACKED_KINDS
COMPRESSION_RATIO_MAX: Final = 16
"""Maximum compression ratio of a packed batch. With this cap, a limit on the packed size also limits the work of
unpacking."""
_UNSPLIT_RECORDS_MAX: Final = 16
"""Up to this many records stay within `COMPRESSION_RATIO_MAX` even if they are equal."""


class _Fields(NamedTuple):
    """The fields of the records of one address family. Those of the key come first."""

    names: tuple[str, ...]
    sizes: memoryview
    key_count: int


def _list_fields(key_bytes: int) -> _Fields:
    key, value = KEY_DTYPES[key_bytes], VALUE_DTYPES[SLOT_BYTES[key_bytes]]
    sizes = {name: part[name].itemsize for part in (key, value) for name in part.names or ()}
    return _Fields(tuple(sizes), memoryview(bytes(sizes.values())), len(key.names or ()))


_FIELDS: Final = {key_bytes: _list_fields(key_bytes) for key_bytes in KEY_DTYPES}


def is_columnar(batch: Buffer) -> bool:
    """Returns whether the header of a flow batch declares the compressed columnar encoding."""
    return len(batch) >= HEADER_BYTES and batch[:4] == MAGIC and batch[KIND_OFFSET] in PACKED_KINDS


def packed(batch: Buffer) -> Buffer:
    """Converts a valid batch of fixed-width flow records to the compressed columnar encoding.

    Returns the batch itself if it is of another kind, if packing would not make it smaller, or if the compression ratio
    would exceed `COMPRESSION_RATIO_MAX`."""
    kind, count = peek_header(batch)
    if kind not in FIXED_KINDS:
        return batch
    columns = pack_columns(memoryview(batch), _FIELDS[FIXED_KINDS[kind]].sizes)
    size = HEADER_BYTES + len(columns)
    is_worthwhile = size < len(batch) <= size * COMPRESSION_RATIO_MAX
    return build_batch(kind + PACKED_KIND_OFFSET, count, (columns,)) if is_worthwhile else batch


def split_and_pack(batch: Buffer) -> list[Buffer]:
    """Returns packed batches with the records of a valid batch, in order, or the batch itself if packing gains nothing.

    Very similar records, such as the connections of one client, exceed `COMPRESSION_RATIO_MAX` in a large batch. That
    batch is halved until its parts do not."""
    result = packed(batch)
    kind, count = peek_header(batch)
    if result is not batch or kind not in FIXED_KINDS or count <= _UNSPLIT_RECORDS_MAX:
        return [result]
    middle = HEADER_BYTES + count // 2 * PAIRS[kind].size
    parts = [
        *split_and_pack(build_batch(kind, count // 2, (batch[HEADER_BYTES:middle],))),
        *split_and_pack(build_batch(kind, count - count // 2, (batch[middle:],))),
    ]
    return parts if sum(map(len, parts)) < len(batch) else [batch]


def unpacked(batch: Buffer, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX) -> Buffer:
    """Converts a compressed columnar flow batch to fixed-width records. Any other batch is returned unchanged, without
    validation.

    Raises FlowError if the packed encoding is not canonical, or if the result would exceed `records_max` records or
    `bytes_max` bytes. Does not validate the contents of the records."""
    packed_batch = parse_columnar_batch(batch, records_max=records_max, bytes_max=bytes_max)
    return batch if packed_batch is None else packed_batch.unpack()


def parse_columnar_batch(
    batch: Buffer, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX
) -> ColumnarBatch | None:
    """Validates the encoding of a compressed columnar flow batch and returns it as a `ColumnarBatch`.

    Returns None for any other kind of batch, without validating it. Raises the same errors as `unpacked`."""
    if not is_columnar(batch):
        return None
    check_header(batch, records_max)
    size = unpacked_bytes(batch)
    if size > bytes_max:
        raise FlowError("batch", f"{size} bytes after decoding; at most {bytes_max}")
    if len(batch) * COMPRESSION_RATIO_MAX < size:
        raise FlowError(
            "batch", f"{len(batch)} bytes decode to {size}, which exceeds the maximum ratio of {COMPRESSION_RATIO_MAX}"
        )
    parsed = ColumnarBatch(batch)
    parsed.columns.check_canonical()
    return parsed


class ColumnarBatch:
    """A compressed columnar flow batch. `parse_columnar_batch` validates its encoding."""

    __slots__ = ("_fields", "columns", "count", "key_bytes", "kind")

    def __init__(self, batch: Buffer) -> None:
        packed_kind, self.count = peek_header(batch)
        self.kind = BatchKind(packed_kind - PACKED_KIND_OFFSET)
        self.key_bytes = PACKED_KINDS[packed_kind]
        self._fields = _FIELDS[self.key_bytes]
        self.columns = PackedColumns(memoryview(batch), self._fields.names, self._fields.sizes)

    def unpack_keys(self) -> NDArray[Any]:
        """Returns the keys of all records as an array of binary flow keys."""
        return np.frombuffer(self.columns.unpack(0, self._fields.key_count), f"V{self.key_bytes}")

    def unpack_values(self) -> NDArray[Any]:
        """Returns the values of all records as an array of fixed-width flow values."""
        values = self.columns.unpack(self._fields.key_count, len(self._fields.names))
        return np.frombuffer(values, f"V{SLOT_BYTES[self.key_bytes]}")

    def unpack(self) -> bytes:
        """Returns the equivalent batch of fixed-width flow records."""
        return build_batch(self.kind, self.count, (memoryview(self.columns.unpack(0, len(self._fields.names))),))


def column_min(batch: Buffer, field: str) -> int:
    """Returns the minimum value of a field across all records of a columnar flow batch. Raises FlowError."""
    _, base, _ = ColumnarBatch(batch).columns.get_column(field)
    return base


def column_constant(batch: Buffer, field: str) -> int | None:
    """Returns the value of a field if it is the same in all records of a valid columnar flow batch, and None
    otherwise."""
    width, base, _ = ColumnarBatch(batch).columns.get_column(field)
    return None if width else base


def column_base_offset(batch: Buffer, field: str) -> int:
    """Returns the byte offset of a column's reference value (frame-of-reference encoding) in a valid columnar batch.
    Changing that value shifts every value in the column."""
    _, _, offset = ColumnarBatch(batch).columns.get_column(field)
    return offset


def unpacked_bytes(batch: Buffer) -> int:
    """Returns the size that a flow batch has when decompressed, computed from its header alone."""
    if not is_columnar(batch):
        return len(batch)
    key_bytes = PACKED_KINDS[batch[KIND_OFFSET]]
    return HEADER_BYTES + peek_header(batch).count * (key_bytes + SLOT_BYTES[key_bytes])
