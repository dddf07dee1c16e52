"""The packed kinds of a batch: the records of a fixed kind in columns, to the byte (docs/internals/flow-format.md). Big
endian.

    header, 12 bytes, as of any batch; kind 4: the records are those of kind 1 (IPv4), kind 5: of kind 2 (IPv6)
    for each field of key and value, in their order, one column:
        u8 width (0, 1, 2, 4, 8; at most the field's) | base, as wide as the field | count × (value − base), width

`base` is the column's smallest value, and `width` the smallest one that the differences fit. So there is exactly one
way to pack a batch.

Packing is only for transport. `unpacked` restores the batch of the fixed kind, whose bounds still hold; tables,
digests, snapshots and watchers use only the fixed kinds. Packing and unpacking cost about 10 ns a record each when
compiled (`rocinante/native`), and 30 to 50 ns with numpy, without Python code for each record. A reader that needs keys
and values apart uses the columns (`Columns`) and does not restore the batch.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from rocinante import native
from rocinante.flows.batch import (
    BYTES_MAX,
    HEADER_BYTES,
    MAGIC,
    RECORDS_MAX,
    SLOT_BYTES,
    BatchKind,
    Buffer,
    check_header,
    claim_of,
)
from rocinante.flows.errors import FlowError
from rocinante.native.fallback.batches import RATIO_MAX, Column, columns_in, problem_in
from rocinante.native.fallback.layout import FIXED_KINDS, PACKED_KINDS, TO_PACKED

PACKED_V4, PACKED_V6 = PACKED_KINDS
_KIND_AT: Final = 5


def is_packed(batch: Buffer) -> bool:
    """Whether the header names a packed kind."""
    return len(batch) >= HEADER_BYTES and batch[:4] == MAGIC and batch[_KIND_AT] in PACKED_KINDS


def packed(batch: Buffer) -> Buffer:
    """Packs a valid batch of a fixed kind. Returns the same object if it is of another kind, if packing would not make
    it smaller, or if it would become smaller than RATIO_MAX allows."""
    return (native.compiled.pack(batch) or batch) if batch[_KIND_AT] in FIXED_KINDS else batch


def unpacked(batch: Buffer, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX) -> Buffer:
    """Unpacks a packed batch into one of the fixed kind. Any other batch is returned unchanged and unchecked.

    Raises FlowError where a packed batch is not what `packed` makes, or where it has more than `records_max` records or
    `bytes_max` bytes when unpacked. The contents of the records are not checked.
    """
    columns = columns_of(batch, records_max=records_max, bytes_max=bytes_max)
    return batch if columns is None else columns.batch()


def columns_of(batch: Buffer, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX) -> Columns | None:
    """The columns of a packed batch; None for any other, which is not checked. Raises the errors of `unpacked`."""
    if not is_packed(batch):
        return None
    count = check_header(batch, records_max).count
    size = unpacked_bytes(batch)
    if size > bytes_max:
        raise FlowError("batch", f"{size} bytes, unpacked; at most {bytes_max}")
    if len(batch) * RATIO_MAX < size:
        raise FlowError("batch", f"{len(batch)} bytes for {size}: more than {RATIO_MAX} times is not packed")
    if not native.compiled.is_canonical_packed(batch):
        raise FlowError("batch", problem_in(batch))
    return Columns(batch, count)


class Columns:
    """The records of a valid packed batch. Made by `columns_of`."""

    __slots__ = ("count", "key_bytes", "kind", "packed")

    def __init__(self, batch: Buffer, count: int) -> None:
        self.packed, self.count = batch, count
        self.kind = BatchKind(batch[_KIND_AT] - TO_PACKED)
        self.key_bytes = FIXED_KINDS[self.kind]

    def keys(self) -> NDArray[Any]:
        """The packed keys."""
        made = np.empty(self.count, f"V{self.key_bytes}")
        native.compiled.unpack_keys(self.packed, made)
        return made

    def has_suspects(self) -> bool:
        """Whether a record breaks a rule of the format. `check_records` of the unpacked batch names it."""
        return native.compiled.has_invalid_records(self.packed)

    def batch(self) -> Buffer:
        """The unpacked batch."""
        return native.compiled.unpack(self.packed)


def least(batch: Buffer, field: str) -> int:
    """The smallest value of a field in a valid packed batch (`unpacked`)."""
    return _column(batch, field).base


def same_in_all(batch: Buffer, field: str) -> int | None:
    """The value that a field has in all records of a valid packed batch; None where the records differ."""
    column = _column(batch, field)
    return None if column.width else column.base


def base_at(batch: Buffer, field: str) -> int:
    """The offset of a field's smallest value in a valid packed batch. Changing it there shifts the whole column."""
    column = _column(batch, field)
    return column.at - column.field_bytes


def _column(batch: Buffer, field: str) -> Column:
    return next(column for column in columns_in(batch) if column.name == field)


def unpacked_bytes(batch: Buffer) -> int:
    """The size of the unpacked batch, from the header alone."""
    if not is_packed(batch):
        return len(batch)
    key_bytes = PACKED_KINDS[batch[_KIND_AT]]
    return HEADER_BYTES + claim_of(batch).count * (key_bytes + SLOT_BYTES[key_bytes])
