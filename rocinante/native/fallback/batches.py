"""Python fallback for packing, unpacking and validating flow batches. `flows/columnar.py` describes the packed
format."""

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
"""Maps each field name to an array, or to a scalar that applies to all records."""

RATIO_MAX: Final = 16
"""Maximum compression ratio of a packed batch. With this cap, a limit on the packed size also limits the work of
unpacking."""
_RECORDS: Final = {
    key_bytes: np.dtype(
        [(name, part[name]) for part in (key, VALUE_FIELDS[SLOT_BYTES[key_bytes]]) for name in part.names or ()]
    )
    for key_bytes, key in KEY_FIELDS.items()
}
"""Maps key width to the structured dtype of a batch record."""
_WIDTHS: Final = (0, 1, 2, 4, 8)
_WIDTH_OF_BITS: Final = [next(width for width in _WIDTHS if bits <= 8 * width) for bits in range(65)]
_ICMP: Final = 1, 58
_STATE_MAX: Final = 9
_REVERSED, _HAS_BACKEND, _HAS_REPLY, _BACKEND_V4, _REPLY_V4 = 1, 32, 64, 128, 256
_FLAGS_MAX: Final = 511
_LOW32: Final = np.uint64(0xFFFFFFFF)
"""The bits of an address's upper 64-bit word that must be zero if it holds an IPv4 address."""


class Column(NamedTuple):
    """The layout of one field's column in a packed batch."""

    name: str
    field_bytes: int
    width: int
    base: int
    at: int
    """Byte offset of the column's deltas within the batch."""


def columns_in(batch: Buffer) -> Iterator[Column]:
    """Iterates over the columns of a packed batch. Raises ValueError if their sizes do not match the batch."""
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
    """Returns the key width of a batch. Raises ValueError if its kind is not in `kinds`."""
    key_bytes = kinds.get(HEADER.unpack_from(batch)[2]) if len(batch) >= HEADER.size else None
    if key_bytes is None:
        raise ValueError("not a packed batch" if kinds is PACKED_KINDS else "not a batch of a fixed kind")
    return key_bytes


def _count(batch: Buffer) -> int:
    return int(HEADER.unpack_from(batch)[4])


def _values(batch: Buffer, column: Column) -> Any:
    """Decodes a column into an array in native byte order, or a scalar if all values are equal. Raises ValueError if
    the encoding is not canonical or a value overflows its field."""
    width, field = column.width, _native(column.field_bytes)
    if not width:
        return field.type(column.base)
    differences = np.frombuffer(batch, f">u{width}", _count(batch), column.at).astype(_native(width))
    most = int(np.maximum.reduce(differences))  # `max` and `min` are twice as slow on small batches
    if np.minimum.reduce(differences) or _width(most) != width:
        raise ValueError(f"the column {column.name} is not packed as it should be")
    if column.base + most >= 1 << 8 * column.field_bytes:
        raise ValueError(f"the column {column.name} is beyond what the field holds")
    # Widen to the field's width only now, because the checks above are faster on narrow integers.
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
    """Describes the error in the column encoding of a packed batch. Returns an empty string if there is none."""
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
    """Decodes the given fields of a packed batch into a structured array."""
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


# --- validation


def find_invalid_record(batch: Buffer) -> int:
    records = np.frombuffer(batch, _RECORDS[_key_bytes(batch, FIXED_KINDS)], offset=HEADER.size)
    suspects = np.flatnonzero(_suspects({name: records[name] for name in records.dtype.names or ()}))
    return int(suspects[0]) if suspects.size else -1


def is_complete(_batch: Buffer) -> bool:
    """Always returns False, so that the caller validates the batch in full."""
    return False


def disorder(key: Fields) -> tuple[Mask, Mask]:
    """Returns two masks: the keys that are not canonical, and the keys whose two endpoints are equal."""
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
    """Returns a mask of the records that violate the flow format."""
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
    """Returns a mask of the records in which any of the named fields is nonzero. Skips names that are not in
    `record`."""
    found: Mask = np.zeros((), np.bool_)
    for name in names:
        if name in record:
            found = found | (record[name] != 0)
    return found
