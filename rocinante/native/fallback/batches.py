"""Packs, unpacks and checks batches of flows. `flows/columnar.py` describes the packed kinds."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.native.fallback.layout import (
    FIXED_KINDS,
    HEADER,
    KEY_FIELDS,
    PACKED_KINDS,
    SLOT_BYTES,
    TO_PACKED,
    VALUE_FIELDS,
    Buffer,
)

Mask = NDArray[np.bool_]
Fields = Mapping[str, Any]
"""Field name → an array, or one number that holds for all records."""

RATIO_MAX: Final = 16
"""A packed batch may be smaller than the original by at most this factor. So a bound on its bytes also bounds the work
of unpacking it."""
_RECORDS: Final = {
    key_bytes: np.dtype(
        [(name, part[name]) for part in (key, VALUE_FIELDS[SLOT_BYTES[key_bytes]]) for name in part.names or ()]
    )
    for key_bytes, key in KEY_FIELDS.items()
}
"""The key's width → the fields of a record."""
_WIDTHS: Final = (0, 1, 2, 4, 8)
_WIDTH_OF_BITS: Final = [next(width for width in _WIDTHS if bits <= 8 * width) for bits in range(65)]
_ICMP: Final = 1, 58
_STATE_MAX: Final = 9
_REVERSED, _HAS_BACKEND, _HAS_REPLY, _BACKEND_V4, _REPLY_V4 = 1, 32, 64, 128, 256
_FLAGS_MAX: Final = 511
_LOW32: Final = np.uint64(0xFFFFFFFF)
"""The bits that are zero in the upper half of an address that holds an IPv4 address."""


class Column(NamedTuple):
    """A field of a packed batch."""

    name: str
    field_bytes: int
    width: int
    base: int
    at: int
    """The offset of the column's differences."""


def columns_in(batch: Buffer) -> Iterator[Column]:
    """The columns of a packed batch. Raises ValueError where their sizes do not fit the batch."""
    fields = _RECORDS[_key_bytes(batch, PACKED_KINDS)]
    at, count = HEADER.size, _count(batch)
    for name in fields.names or ():
        field_bytes = fields[name].itemsize
        start = at + 1 + field_bytes
        if start > len(batch):
            raise ValueError(f"ends within the column {name}")
        width = int(batch[at])
        if width not in _WIDTHS or width > field_bytes:
            raise ValueError(f"the column {name} says a width of {width}")
        yield Column(name, field_bytes, width, int.from_bytes(batch[at + 1 : start]), start)
        at = start + width * count
    if at != len(batch):
        raise ValueError(f"{len(batch)} bytes; its columns have {at}")


def _key_bytes(batch: Buffer, kinds: Mapping[int, int]) -> int:
    """The width of the keys in a batch of one of these kinds. Raises ValueError for any other."""
    key_bytes = kinds.get(HEADER.unpack_from(batch)[2]) if len(batch) >= HEADER.size else None
    if key_bytes is None:
        raise ValueError(f"this is no batch of the kinds {', '.join(map(str, kinds))}")
    return key_bytes


def _count(batch: Buffer) -> int:
    return int(HEADER.unpack_from(batch)[4])


def _values(batch: Buffer, column: Column) -> Any:
    """The values of a column, in the machine's byte order; one number if all are the same. Raises ValueError where
    there is another way to pack them, or none."""
    width, field = column.width, _native(column.field_bytes)
    if not width:
        return field.type(column.base)
    differences = np.frombuffer(batch, f">u{width}", _count(batch), column.at).astype(_native(width))
    most = int(np.maximum.reduce(differences))  # for a small batch `max` and `min` would cost twice as much in Python
    if np.minimum.reduce(differences) or _width(most) != width:
        raise ValueError(f"the column {column.name} is not packed as it should be")
    if column.base + most >= 1 << 8 * column.field_bytes:
        raise ValueError(f"the column {column.name} is beyond what the field holds")
    # Converted to the field's width only here, because the checks above are faster on narrow numbers.
    values = differences if width == column.field_bytes else differences.astype(field)
    if column.base:
        values += field.type(column.base)
    return values


def _native(field_bytes: int) -> np.dtype[Any]:
    return np.dtype(f"=u{field_bytes}")


def _width(most: int) -> int:
    return _WIDTH_OF_BITS[most.bit_length()]


def _fields(batch: Buffer) -> dict[str, Any]:
    return {column.name: _values(batch, column) for column in list(columns_in(batch))}


def problem_in(batch: Buffer) -> str:
    """What is wrong with the columns of a packed batch; empty if nothing is."""
    try:
        _fields(batch)
    except ValueError as error:
        return str(error)
    return ""


def is_canonical_packed(batch: Buffer) -> bool:
    return not problem_in(batch)


def has_invalid_records(batch: Buffer) -> bool:
    return bool(_suspects(_fields(batch)).any())


def _unpacked(batch: Buffer, fields: np.dtype[Any]) -> NDArray[Any]:
    """These fields of the records of a packed batch."""
    made = np.empty(_count(batch), fields)
    for column in list(columns_in(batch)):
        if column.name in (fields.names or ()):
            made[column.name] = _values(batch, column)
    return made


def unpack(batch: Buffer) -> bytes:
    magic, version, kind, zero, count = HEADER.unpack_from(batch)
    records = _unpacked(batch, _RECORDS[_key_bytes(batch, PACKED_KINDS)])
    return HEADER.pack(magic, version, kind - TO_PACKED, zero, count) + records.tobytes()


def unpack_keys(batch: Buffer, keys: bytearray | NDArray[Any]) -> None:
    _copy(_unpacked(batch, KEY_FIELDS[_key_bytes(batch, PACKED_KINDS)]), keys)


def unpack_values(batch: Buffer, values: bytearray | NDArray[Any]) -> None:
    _copy(_unpacked(batch, VALUE_FIELDS[SLOT_BYTES[_key_bytes(batch, PACKED_KINDS)]]), values)


def _copy(made: NDArray[Any], to: bytearray | NDArray[Any]) -> None:
    np.frombuffer(to, made.dtype)[:] = made


def pack(batch: Buffer) -> bytes | None:
    fields = _RECORDS[_key_bytes(batch, FIXED_KINDS)]
    records = np.frombuffer(batch, fields, offset=HEADER.size)
    magic, version, kind, zero, count = HEADER.unpack_from(batch)
    parts = [HEADER.pack(magic, version, kind + TO_PACKED, zero, count)]
    for name in fields.names or ():
        field_bytes = fields[name].itemsize
        values = records[name].astype(_native(field_bytes))
        least = values.min()
        width = _width(int(values.max()) - int(least))
        parts.append(bytes((width,)) + int(least).to_bytes(field_bytes))
        if width:
            values -= least
            parts.append(values.astype(f">u{width}").tobytes())
    size = sum(map(len, parts))
    return b"".join(parts) if len(batch) / RATIO_MAX <= size < len(batch) else None


# --- checks


def find_invalid_record(batch: Buffer) -> int:
    records = np.frombuffer(batch, _RECORDS[_key_bytes(batch, FIXED_KINDS)], offset=HEADER.size)
    suspects = np.flatnonzero(_suspects({name: records[name] for name in records.dtype.names or ()}))
    return int(suspects[0]) if suspects.size else -1


def is_complete(_batch: Buffer) -> bool:
    """A batch that is not complete by this quick look is looked at in full."""
    return False


def disorder(key: Fields) -> tuple[Mask, Mask]:
    """(keys that are not canonical, those whose endpoints are the same)."""
    wide = "a_low" in key
    protocol = key["protocol"]
    a_port, b_port = key["a_port"].astype(np.uint16), key["b_port"].astype(np.uint16)
    kind = np.uint64 if wide else np.uint32
    a, b = key["a"].astype(kind), key["b"].astype(kind)
    greater, equal = a > b, a == b
    if wide:
        a_low, b_low = key["a_low"].astype(np.uint64), key["b_low"].astype(np.uint64)
        greater |= equal & (a_low > b_low)
        equal &= a_low == b_low
    bad: Mask = greater | (key["family"] != (6 if wide else 4))
    bad |= equal & (a_port > b_port)
    bad |= (a_port != b_port) & ((protocol == _ICMP[0]) | (protocol == _ICMP[1]))
    return bad, equal & (a_port == b_port)


def _suspects(record: Fields) -> Mask:
    """Which records break a rule of the format."""
    flags = record["flags"].astype(np.uint16)
    disordered, same_ends = disorder(record)
    bad: Mask = disordered | (same_ends & ((flags & _REVERSED) != 0))
    bad |= (record["tcp_state"] > _STATE_MAX) | (record["zero"] != 0) | (flags > _FLAGS_MAX)
    reply = "reply_source", "reply_source_low", "reply_destination", "reply_destination_low"
    bad |= _any(record, ("backend", "backend_low", "backend_port")) & ((flags & _HAS_BACKEND) == 0)
    bad |= _any(record, (*reply, "reply_source_port", "reply_destination_port")) & ((flags & _HAS_REPLY) == 0)
    narrow_in_wide = (flags & (_BACKEND_V4 | _REPLY_V4)) != 0
    if not narrow_in_wide.any():
        return bad
    if "backend_low" not in record:
        bad |= narrow_in_wide
        return bad
    padded = ((record["backend"].astype(np.uint64) & _LOW32) != 0) | (record["backend_low"] != 0)
    bad |= ((flags & _BACKEND_V4) != 0) & (((flags & _HAS_BACKEND) == 0) | padded)
    padded = _any(record, ("reply_source_low", "reply_destination_low"))
    for half in ("reply_source", "reply_destination"):
        padded = padded | ((record[half].astype(np.uint64) & _LOW32) != 0)
    bad |= ((flags & _REPLY_V4) != 0) & (((flags & _HAS_REPLY) == 0) | padded)
    return bad


def _any(record: Fields, names: Sequence[str]) -> Mask:
    """Whether any of these fields is not zero. Fields that the record does not have are skipped."""
    found: Mask = np.zeros((), np.bool_)
    for name in names:
        if name in record:
            found = found | (record[name] != 0)
    return found
