"""A compressed, columnar encoding of batches of fixed-width flow records. Such a batch is called packed.

The format is big-endian and specified in docs/internals/flow-format.md:

    header, 12 bytes, as in any batch; kind 4 packs kind 1 (IPv4), and kind 5 packs kind 2 (IPv6)
    one column for each field of the key and value, in order:
        u8 width (0, 1, 2, 4, 8; at most the field's) | base, as wide as the field | count × (value − base), width

`base` is the column's minimum, and `width` is the smallest width that holds all the deltas, so every batch has exactly
one packed encoding.

Packing is used only for transport. `unpacked` restores the fixed-kind batch, whose size limits still apply. Tables,
digests and the nodes' snapshots use only the fixed kinds. Packing and unpacking each cost about 10 ns per record with
the C extension (`rocinante/native`) and 30 to 50 ns with numpy; neither runs Python code per record. A caller that
needs keys and values separately can use `ColumnarBatch` and avoid restoring the batch."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante import native
from rocinante.flows.batch import (
    BYTES_MAX,
    HEADER_BYTES,
    MAGIC,
    PAIRS,
    RECORDS_MAX,
    SLOT_BYTES,
    BatchKind,
    Buffer,
    build_batch,
    check_header,
    peek_header,
)
from rocinante.flows.errors import FlowError
from rocinante.native.fallback.batch_dtypes import FIXED_KINDS, PACKED_KIND_OFFSET, PACKED_KINDS
from rocinante.native.fallback.batches import COMPRESSION_RATIO_MAX, PackedColumn, describe_packing_error, iter_columns

PACKED_V4, PACKED_V6 = PACKED_KINDS
_KIND_OFFSET: Final = 5
_UNSPLIT_RECORDS_MAX: Final = 16
"""Up to this many records stay within `COMPRESSION_RATIO_MAX` even if they are equal."""


def is_columnar(batch: Buffer) -> bool:
    """Returns whether the header of a flow batch declares the compressed columnar encoding."""
    return len(batch) >= HEADER_BYTES and batch[:4] == MAGIC and batch[_KIND_OFFSET] in PACKED_KINDS


def packed(batch: Buffer) -> Buffer:
    """Converts a valid batch of fixed-width flow records to the compressed columnar encoding.

    Returns the batch itself if it is of another kind, if packing would not make it smaller, or if the compression ratio
    would exceed `COMPRESSION_RATIO_MAX`."""
    return (native.compiled.pack(batch) or batch) if batch[_KIND_OFFSET] in FIXED_KINDS else batch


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
    count = check_header(batch, records_max).count
    size = unpacked_bytes(batch)
    if size > bytes_max:
        raise FlowError("batch", f"{size} bytes after decoding; at most {bytes_max}")
    if len(batch) * COMPRESSION_RATIO_MAX < size:
        raise FlowError(
            "batch", f"{len(batch)} bytes decode to {size}, which exceeds the maximum ratio of {COMPRESSION_RATIO_MAX}"
        )
    if not native.compiled.is_canonical_packed(batch):
        raise FlowError("batch", describe_packing_error(batch))
    return ColumnarBatch(batch, count)


class ColumnarBatch:
    """A compressed columnar flow batch whose encoding has been validated by `parse_columnar_batch`."""

    __slots__ = ("count", "key_bytes", "kind", "packed")

    def __init__(self, batch: Buffer, count: int) -> None:
        self.packed, self.count = batch, count
        self.kind = BatchKind(batch[_KIND_OFFSET] - PACKED_KIND_OFFSET)
        self.key_bytes = FIXED_KINDS[self.kind]

    def unpack_keys(self) -> NDArray[Any]:
        """Returns the keys of all records as an array of binary flow keys."""
        key_array = np.empty(self.count, f"V{self.key_bytes}")
        native.compiled.unpack_keys(self.packed, key_array)
        return key_array

    def has_invalid_records(self) -> bool:
        """Returns whether any record violates the flow format. To identify it, call `check_records` on the unpacked
        batch."""
        return native.compiled.has_invalid_records(self.packed)

    def unpack(self) -> Buffer:
        """Returns the equivalent batch of fixed-width flow records."""
        return native.compiled.unpack(self.packed)


def column_min(batch: Buffer, field: str) -> int:
    """Returns the minimum value of a field across all records of a valid columnar flow batch."""
    return _find_column(batch, field).base


def column_constant(batch: Buffer, field: str) -> int | None:
    """Returns the value of a field if it is the same in all records of a valid columnar flow batch, and None
    otherwise."""
    column = _find_column(batch, field)
    return None if column.width else column.base


def column_base_offset(batch: Buffer, field: str) -> int:
    """Returns the byte offset of a column's reference value (frame-of-reference encoding) in a valid columnar batch.
    Changing that value shifts every value in the column."""
    column = _find_column(batch, field)
    return column.offset - column.field_bytes


def _find_column(batch: Buffer, field: str) -> PackedColumn:
    return next(column for column in iter_columns(batch) if column.name == field)


def unpacked_bytes(batch: Buffer) -> int:
    """Returns the size that a flow batch has when decompressed, computed from its header alone."""
    if not is_columnar(batch):
        return len(batch)
    key_bytes = PACKED_KINDS[batch[_KIND_OFFSET]]
    return HEADER_BYTES + peek_header(batch).count * (key_bytes + SLOT_BYTES[key_bytes])
