"""The fields that a partial update changes. They are merged into a stored value by a bit mask over its bytes."""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntFlag
from functools import lru_cache
from typing import Final

import numpy as np

from rocinante.flows.batch import VALUE_FIELDS, Raw, values_of
from rocinante.flows.errors import FlowError
from rocinante.flows.record import BACKEND_V4, HAS_BACKEND, HAS_REPLY, REPLY_V4, REVERSED, FlowFlag
from rocinante.flows.value import FLAGS_OFFSET, NARROW_BYTES, WIDE_BYTES, unpack_tail, widened, with_tail


class FieldMask(IntFlag):
    """A set of fields. The numbers are stored in the log. The empty set stands for the whole record."""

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
    """Every update sets it. Naming it alone changes nothing else."""
    ORIGINAL = 65536
    """The direction. A record keeps its direction if it keeps a backend or a NAT tuple, which depend on it."""


WHOLE_RECORD: Final = FieldMask(0)
ALL_FIELDS: Final = ~WHOLE_RECORD
_FLAGS: Final = FieldMask.SEEN_REPLY | FieldMask.ASSURED | FieldMask.NAT_SRC | FieldMask.NAT_DST
_BY_NAME: Final = {
    **{str(field.name).lower(): field for field in FieldMask if field not in _FLAGS},
    "flags": _FLAGS,
    **{f"flags.{str(field.name).lower()}": field for field in _FLAGS},
}
FIELD_NAMES: Final = tuple(_BY_NAME)
_FLAG_BITS: Final = {
    FieldMask.BACKEND: HAS_BACKEND | BACKEND_V4,
    FieldMask.REPLY: HAS_REPLY | REPLY_V4,
    **{field: int(FlowFlag[str(field.name)]) for field in _FLAGS},
}
_COUNTER_PAIRS: Final = (
    (FieldMask.PACKETS_ORIGINAL, FieldMask.PACKETS_REPLY),
    (FieldMask.BYTES_ORIGINAL, FieldMask.BYTES_REPLY),
)
_ORIGINAL_COUNTERS, _REPLY_COUNTERS = slice(24, 40), slice(40, 56)
_LOW_FLAGS: Final = FLAGS_OFFSET + 1
"""The offset of the byte that has REVERSED, HAS_BACKEND and HAS_REPLY."""


def parse_fields(names: Iterable[str]) -> FieldMask:
    """Returns the mask of these field names. Raises FlowError."""
    mask = 0
    for name in names:
        if name not in _BY_NAME:
            raise FlowError("fields", f"{name!r:.60} is not one of {', '.join(FIELD_NAMES)}")
        mask |= _BY_NAME[name].value
    return FieldMask(mask)


def merge_slots(fields: FieldMask, stored: Raw, given: Raw) -> Raw:
    """Returns the stored fixed-width values with the given fields. Both must have the same direction."""
    width = stored.dtype.itemsize
    mask = np.frombuffer(_byte_mask(fields, width), np.uint8)
    old, new = (np.ascontiguousarray(slots).view(np.uint8).reshape(-1, width) for slots in (stored, given))
    merged: Raw = (old ^ ((old ^ new) & mask)).reshape(-1).view(stored.dtype)
    return merged


def have_same_direction(stored: Raw, given: Raw) -> bool:
    """Checks the precondition of `merge_slots`."""
    return not ((values_of(stored)["flags"] ^ values_of(given)["flags"]) & REVERSED).any()


def merge_value(fields: FieldMask, stored: bytes, given: bytes) -> bytes:
    """Returns a stored value of any layout with the given fields. Counters follow the direction of the result."""
    if (stored[_LOW_FLAGS] ^ given[_LOW_FLAGS]) & REVERSED:
        if _changes_direction(fields, stored):
            stored = _reversed(stored)
        else:
            given, fields = _reversed(given), _reversed_fields(fields)
    if len(stored) == len(given) == NARROW_BYTES:
        return _merge_bytes(fields, stored, given)
    (name, data), (given_name, given_data) = unpack_tail(stored), unpack_tail(given)
    name = given_name if FieldMask.BACKEND_NAME in fields else name
    data = given_data if FieldMask.APPLICATION_DATA in fields else data
    wide = _merge_bytes(fields, widened(stored), widened(given))
    return with_tail(wide, name, data) if name or data else wide


def _changes_direction(fields: FieldMask, stored: bytes) -> bool:
    if FieldMask.REPLY in fields:  # a NAT tuple is only valid with the direction that it was given for
        return True
    has_backend = stored[_LOW_FLAGS] & HAS_BACKEND or (len(stored) > WIDE_BYTES and stored[WIDE_BYTES])
    keeps_backend = has_backend and not fields & (FieldMask.BACKEND | FieldMask.BACKEND_NAME)
    return FieldMask.ORIGINAL in fields and not keeps_backend and not stored[_LOW_FLAGS] & HAS_REPLY


def _reversed(value: bytes) -> bytes:
    result = bytearray(value)
    result[_LOW_FLAGS] ^= REVERSED
    result[_ORIGINAL_COUNTERS], result[_REPLY_COUNTERS] = value[_REPLY_COUNTERS], value[_ORIGINAL_COUNTERS]
    return bytes(result)


def _reversed_fields(fields: FieldMask) -> FieldMask:
    for original, reply in _COUNTER_PAIRS:
        if (original in fields) != (reply in fields):
            fields ^= original | reply
    return fields


def _merge_bytes(fields: FieldMask, stored: bytes, given: bytes) -> bytes:
    old, mask = int.from_bytes(stored), int.from_bytes(_byte_mask(fields, len(stored)))
    return (old ^ ((old ^ int.from_bytes(given)) & mask)).to_bytes(len(stored))


@lru_cache(maxsize=256)
def _byte_mask(fields: FieldMask, width: int) -> bytes:
    """Returns a value of this width in which the bits of these fields are set."""
    mask = np.zeros(1, VALUE_FIELDS[width])
    for column in mask.dtype.names or ():
        # The columns of an endpoint begin with its name: backend_port, reply_source_low.
        field = _BY_NAME.get(column) or _BY_NAME.get(column.partition("_")[0])
        if column != "flags" and field is not None and field in fields | FieldMask.UPDATED_MS:
            mask[column] = np.iinfo(mask.dtype[column]).max
    mask["flags"] = sum(bits for field, bits in _FLAG_BITS.items() if field in fields)
    return mask.tobytes()
