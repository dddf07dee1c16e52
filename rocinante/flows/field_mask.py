"""Field masks for partial flow updates. The selected fields are merged into the stored value with a bit mask."""

from collections.abc import Iterable
from enum import IntFlag
from functools import lru_cache
from typing import Final

import numpy as np

from rocinante.flows.dtypes import VALUE_DTYPES
from rocinante.flows.errors import FlowError
from rocinante.flows.layout import (
    BACKEND_V4,
    HAS_BACKEND,
    HAS_REPLY,
    LOW_FLAGS_OFFSET,
    NARROW_BYTES,
    REPLY_V4,
    REVERSED,
    WIDE_BYTES,
)
from rocinante.flows.record import FlowFlag
from rocinante.flows.value import append_variable_fields, unpack_variable_fields, widen_value


class FieldMask(IntFlag):
    """The set of flow fields that a partial update changes. The empty set means the entire record.

    The numeric values are stored in the Raft log."""

    DEADLINE_MS = 1
    MARK = 2
    TCP_STATE = 4
    BACKEND = 8
    BACKEND_NAME = 16
    REPLY = 32
    APPLICATION_DATA = 64
    PACKETS_ORIGINAL = 128
    BYTES_ORIGINAL = 256
    PACKETS_REPLY = 512
    BYTES_REPLY = 1024
    SEEN_REPLY = 2048
    ASSURED = 4096
    NAT_SRC = 8192
    NAT_DST = 16384
    UPDATED_MS = 32768
    """The update time, which every update sets. A mask with only this field changes nothing else."""
    ORIGINAL = 65536
    """The flow's original direction. It does not change if the record keeps a backend or a NAT tuple, because those
    depend on it."""


WHOLE_RECORD: Final = FieldMask(0)
ALL_FIELDS: Final = ~WHOLE_RECORD
_FLAG_FIELDS: Final = FieldMask.SEEN_REPLY | FieldMask.ASSURED | FieldMask.NAT_SRC | FieldMask.NAT_DST
_FIELDS_BY_NAME: Final = {
    **{str(field.name).lower(): field for field in FieldMask if field not in _FLAG_FIELDS},
    "flags": _FLAG_FIELDS,
    **{f"flags.{str(field.name).lower()}": field for field in _FLAG_FIELDS},
}
FIELD_NAMES: Final = tuple(_FIELDS_BY_NAME)
_FLAG_BITS: Final = {
    FieldMask.BACKEND: HAS_BACKEND | BACKEND_V4,
    FieldMask.REPLY: HAS_REPLY | REPLY_V4,
    **{field: int(FlowFlag[str(field.name)]) for field in _FLAG_FIELDS},
}
_COUNTER_PAIRS: Final = (
    (FieldMask.PACKETS_ORIGINAL, FieldMask.PACKETS_REPLY),
    (FieldMask.BYTES_ORIGINAL, FieldMask.BYTES_REPLY),
)
_ORIGINAL_COUNTERS, _REPLY_COUNTERS = slice(24, 40), slice(40, 56)


def parse_fields(names: Iterable[str]) -> FieldMask:
    """Converts field names to a `FieldMask`. Raises FlowError for an unknown name."""
    mask = 0
    for name in names:
        if name not in _FIELDS_BY_NAME:
            raise FlowError("fields", f"{name!r:.60} is not one of {', '.join(FIELD_NAMES)}")
        mask |= _FIELDS_BY_NAME[name].value
    return FieldMask(mask)


def merge_value(fields: FieldMask, stored: bytes, update: bytes) -> bytes:
    """Returns a stored value of any layout with the selected fields taken from `update`. Counters are swapped as needed
    to match the direction of the result."""
    if (stored[LOW_FLAGS_OFFSET] ^ update[LOW_FLAGS_OFFSET]) & REVERSED:
        if _update_sets_flow_direction(fields, stored):
            stored = _reverse_direction(stored)
        else:
            update, fields = _reverse_direction(update), _swap_counter_fields(fields)
    if len(stored) == len(update) == NARROW_BYTES:
        return _merge_masked_bytes(fields, stored, update)
    (name, data), (update_name, update_data) = unpack_variable_fields(stored), unpack_variable_fields(update)
    name = update_name if FieldMask.BACKEND_NAME in fields else name
    data = update_data if FieldMask.APPLICATION_DATA in fields else data
    wide = _merge_masked_bytes(fields, widen_value(stored), widen_value(update))
    return append_variable_fields(wide, name, data) if name or data else wide


def _update_sets_flow_direction(fields: FieldMask, stored: bytes) -> bool:
    if FieldMask.REPLY in fields:  # a NAT tuple is valid only for the direction it was written with
        return True
    has_backend = stored[LOW_FLAGS_OFFSET] & HAS_BACKEND or (len(stored) > WIDE_BYTES and stored[WIDE_BYTES])
    keeps_backend = has_backend and not fields & (FieldMask.BACKEND | FieldMask.BACKEND_NAME)
    return FieldMask.ORIGINAL in fields and not keeps_backend and not stored[LOW_FLAGS_OFFSET] & HAS_REPLY


def _reverse_direction(value: bytes) -> bytes:
    result = bytearray(value)
    result[LOW_FLAGS_OFFSET] ^= REVERSED
    result[_ORIGINAL_COUNTERS], result[_REPLY_COUNTERS] = value[_REPLY_COUNTERS], value[_ORIGINAL_COUNTERS]
    return bytes(result)


def _swap_counter_fields(fields: FieldMask) -> FieldMask:
    for original, reply in _COUNTER_PAIRS:
        if (original in fields) != (reply in fields):
            fields ^= original | reply
    return fields


def _merge_masked_bytes(fields: FieldMask, stored: bytes, update: bytes) -> bytes:
    old, mask = int.from_bytes(stored), _build_mask(fields, len(stored))
    return (old ^ ((old ^ int.from_bytes(update)) & mask)).to_bytes(len(stored))


@lru_cache(maxsize=256)
def _build_mask(fields: FieldMask, width: int) -> int:
    """Returns a `width`-byte mask over a packed value, with the bits of the selected fields set."""
    mask = np.zeros(1, VALUE_DTYPES[width])
    for column in mask.dtype.names or ():
        # The columns of an endpoint have its name as a prefix: backend_port, reply_source_low.
        field = _FIELDS_BY_NAME.get(column) or _FIELDS_BY_NAME.get(column.partition("_")[0])
        if column != "flags" and field is not None and field in fields | FieldMask.UPDATED_MS:
            mask[column] = np.iinfo(mask.dtype[column]).max
    mask["flags"] = sum(bits for field, bits in _FLAG_BITS.items() if field in fields)
    return int.from_bytes(mask.tobytes())
