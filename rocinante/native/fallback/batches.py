"""Python fallback for packing, unpacking and validating flow batches. `flows/columnar.py` describes the packed
format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.native.fallback.batch_dtypes import (
    FIXED_KINDS,
    HEADER,
    KEY_DTYPES,
    PACKED_KIND_OFFSET,
    PACKED_KINDS,
    SLOT_BYTES,
    VALUE_DTYPES,
    Buffer,
)

Mask = NDArray[np.bool_]
FieldArrays = Mapping[str, Any]
"""Maps each field name to an array, or to a scalar that applies to all records."""

COMPRESSION_RATIO_MAX: Final = 16
"""Maximum compression ratio of a packed batch. With this cap, a limit on the packed size also limits the work of
unpacking."""
_RECORD_DTYPES: Final = {
    key_bytes: np.dtype(
        [(name, part[name]) for part in (key, VALUE_DTYPES[SLOT_BYTES[key_bytes]]) for name in part.names or ()]
    )
    for key_bytes, key in KEY_DTYPES.items()
}
"""Maps key width to the structured dtype of a batch record."""
_WIDTHS: Final = (0, 1, 2, 4, 8)
_WIDTH_BY_BIT_LENGTH: Final = [next(width for width in _WIDTHS if bits <= 8 * width) for bits in range(65)]
_ICMP_PROTOCOLS: Final = 1, 58
_STATE_MAX: Final = 9
_REVERSED = 1
_HAS_BACKEND = 32
_HAS_REPLY = 64
_BACKEND_V4 = 128
_REPLY_V4 = 256
_FLAGS_MAX: Final = 511
_LOW32: Final = np.uint64(0xFFFFFFFF)
"""The bits of an address's upper 64-bit word that must be zero if it holds an IPv4 address."""


class PackedColumn(NamedTuple):
    """The layout of one field's column in a packed batch."""

    name: str
    field_bytes: int
    width: int
    base: int
    offset: int
    """Byte offset of the column's deltas within the batch."""


def iter_columns(batch: Buffer) -> Iterator[PackedColumn]:
    """Iterates over the columns of a packed batch. Raises ValueError if their sizes do not match the batch."""
    fields = _RECORD_DTYPES[_read_key_width(batch, PACKED_KINDS)]
    offset, count = HEADER.size, _read_record_count(batch)
    for name in fields.names or ():
        field_bytes = fields[name].itemsize
        start = offset + 1 + field_bytes
        if start > len(batch):
            raise ValueError(f"ends within the column {name}")
        width = int(batch[offset])
        if width not in _WIDTHS or width > field_bytes:
            raise ValueError(f"the column {name} says a width of {width}")
        yield PackedColumn(name, field_bytes, width, int.from_bytes(batch[offset + 1 : start]), start)
        offset = start + width * count
    if offset != len(batch):
        raise ValueError(f"{len(batch)} bytes; its columns have {offset}")


def _read_key_width(batch: Buffer, kinds: Mapping[int, int]) -> int:
    """Returns the key width of a batch. Raises ValueError if its kind is not in `kinds`."""
    key_bytes = kinds.get(HEADER.unpack_from(batch)[2]) if len(batch) >= HEADER.size else None
    if key_bytes is None:
        raise ValueError("not a packed batch" if kinds is PACKED_KINDS else "not a batch of a fixed kind")
    return key_bytes


def _read_record_count(batch: Buffer) -> int:
    return int(HEADER.unpack_from(batch)[4])


def _decode_column(batch: Buffer, column: PackedColumn) -> Any:
    """Decodes a column into an array in native byte order, or a scalar if all values are equal. Raises ValueError if
    the encoding is not canonical or a value overflows its field."""
    width, field = column.width, _native_dtype(column.field_bytes)
    if not width:
        return field.type(column.base)
    deltas = np.frombuffer(batch, f">u{width}", _read_record_count(batch), column.offset).astype(_native_dtype(width))
    delta_max = int(np.maximum.reduce(deltas))  # `max` and `min` are twice as slow on small batches
    if np.minimum.reduce(deltas) or _delta_width(delta_max) != width:
        raise ValueError(f"the column {column.name} is not packed as it should be")
    if column.base + delta_max >= 1 << 8 * column.field_bytes:
        raise ValueError(f"the column {column.name} is beyond what the field holds")
    # Widen to the field's width only now, because the checks above are faster on narrow integers.
    values = deltas if width == column.field_bytes else deltas.astype(field)
    if column.base:
        values += field.type(column.base)
    return values


def _native_dtype(field_bytes: int) -> np.dtype[Any]:
    return np.dtype(f"=u{field_bytes}")


def _delta_width(delta_max: int) -> int:
    return _WIDTH_BY_BIT_LENGTH[delta_max.bit_length()]


def _decode_columns(batch: Buffer) -> dict[str, Any]:
    return {column.name: _decode_column(batch, column) for column in list(iter_columns(batch))}


def describe_packing_error(batch: Buffer) -> str:
    """Describes the error in the column encoding of a packed batch. Returns an empty string if there is none."""
    try:
        _decode_columns(batch)
    except ValueError as error:
        return str(error)
    return ""


def is_canonical_packed(batch: Buffer) -> bool:
    return not describe_packing_error(batch)


def has_invalid_records(batch: Buffer) -> bool:
    return bool(_invalid_record_mask(_decode_columns(batch)).any())


def _unpack_fields(batch: Buffer, fields: np.dtype[Any]) -> NDArray[Any]:
    """Decodes the given fields of a packed batch into a structured array."""
    records = np.empty(_read_record_count(batch), fields)
    for column in list(iter_columns(batch)):
        if column.name in (fields.names or ()):
            records[column.name] = _decode_column(batch, column)
    return records


def unpack(batch: Buffer) -> bytes:
    magic, version, kind, zero, count = HEADER.unpack_from(batch)
    records = _unpack_fields(batch, _RECORD_DTYPES[_read_key_width(batch, PACKED_KINDS)])
    return HEADER.pack(magic, version, kind - PACKED_KIND_OFFSET, zero, count) + records.tobytes()


def unpack_keys(batch: Buffer, keys: bytearray | NDArray[Any]) -> None:
    _copy_to_buffer(_unpack_fields(batch, KEY_DTYPES[_read_key_width(batch, PACKED_KINDS)]), keys)


def unpack_values(batch: Buffer, values: bytearray | NDArray[Any]) -> None:
    _copy_to_buffer(_unpack_fields(batch, VALUE_DTYPES[SLOT_BYTES[_read_key_width(batch, PACKED_KINDS)]]), values)


def _copy_to_buffer(source: NDArray[Any], destination: bytearray | NDArray[Any]) -> None:
    np.frombuffer(destination, source.dtype)[:] = source


def pack(batch: Buffer) -> bytes | None:
    fields = _RECORD_DTYPES[_read_key_width(batch, FIXED_KINDS)]
    records = np.frombuffer(batch, fields, offset=HEADER.size)
    magic, version, kind, zero, count = HEADER.unpack_from(batch)
    parts = [HEADER.pack(magic, version, kind + PACKED_KIND_OFFSET, zero, count)]
    for name in fields.names or ():
        field_bytes = fields[name].itemsize
        values = records[name].astype(_native_dtype(field_bytes))
        base = values.min()
        width = _delta_width(int(values.max()) - int(base))
        parts.append(bytes((width,)) + int(base).to_bytes(field_bytes))
        if width:
            values -= base
            parts.append(values.astype(f">u{width}").tobytes())
    size = sum(map(len, parts))
    return b"".join(parts) if len(batch) / COMPRESSION_RATIO_MAX <= size < len(batch) else None


# --- validation


def find_invalid_record(batch: Buffer) -> int:
    records = np.frombuffer(batch, _RECORD_DTYPES[_read_key_width(batch, FIXED_KINDS)], offset=HEADER.size)
    invalid_rows = np.flatnonzero(_invalid_record_mask({name: records[name] for name in records.dtype.names or ()}))
    return int(invalid_rows[0]) if invalid_rows.size else -1


def is_valid_fixed(_batch: Buffer) -> bool:
    """Always returns False, so that the caller validates the batch in full."""
    return False


def classify_keys(key: FieldArrays) -> tuple[Mask, Mask]:
    """Returns two masks: the keys that are not canonical, and the keys whose two endpoints are equal."""
    wide = "a_low" in key
    protocol = key["protocol"]
    a_port, b_port = key["a_port"].astype(np.uint16), key["b_port"].astype(np.uint16)
    dtype = np.uint64 if wide else np.uint32
    a, b = key["a"].astype(dtype), key["b"].astype(dtype)
    greater, equal = a > b, a == b
    if wide:
        a_low, b_low = key["a_low"].astype(np.uint64), key["b_low"].astype(np.uint64)
        greater |= equal & (a_low > b_low)
        equal &= a_low == b_low
    invalid: Mask = greater | (key["family"] != (6 if wide else 4))
    invalid |= equal & (a_port > b_port)
    invalid |= (a_port != b_port) & ((protocol == _ICMP_PROTOCOLS[0]) | (protocol == _ICMP_PROTOCOLS[1]))
    return invalid, equal & (a_port == b_port)


def _invalid_record_mask(record: FieldArrays) -> Mask:
    """Returns a mask of the records that violate the flow format."""
    flags = record["flags"].astype(np.uint16)
    non_canonical, equal_endpoints = classify_keys(record)
    invalid: Mask = non_canonical | (equal_endpoints & ((flags & _REVERSED) != 0))
    invalid |= (record["tcp_state"] > _STATE_MAX) | (record["zero"] != 0) | (flags > _FLAGS_MAX)
    reply = "reply_source", "reply_source_low", "reply_destination", "reply_destination_low"
    invalid |= _any_nonzero(record, ("backend", "backend_low", "backend_port")) & ((flags & _HAS_BACKEND) == 0)
    invalid |= _any_nonzero(record, (*reply, "reply_source_port", "reply_destination_port")) & (
        (flags & _HAS_REPLY) == 0
    )
    has_v4_flag = (flags & (_BACKEND_V4 | _REPLY_V4)) != 0
    if not has_v4_flag.any():
        return invalid
    if "backend_low" not in record:
        invalid |= has_v4_flag
        return invalid
    has_nonzero_padding = ((record["backend"].astype(np.uint64) & _LOW32) != 0) | (record["backend_low"] != 0)
    invalid |= ((flags & _BACKEND_V4) != 0) & (((flags & _HAS_BACKEND) == 0) | has_nonzero_padding)
    has_nonzero_padding = _any_nonzero(record, ("reply_source_low", "reply_destination_low"))
    for field in ("reply_source", "reply_destination"):
        has_nonzero_padding = has_nonzero_padding | ((record[field].astype(np.uint64) & _LOW32) != 0)
    invalid |= ((flags & _REPLY_V4) != 0) & (((flags & _HAS_REPLY) == 0) | has_nonzero_padding)
    return invalid


def _any_nonzero(record: FieldArrays, names: Sequence[str]) -> Mask:
    """Returns a mask of the records in which any of the named fields is nonzero. Skips names that are not in
    `record`."""
    nonzero: Mask = np.zeros((), np.bool_)
    for name in names:
        if name in record:
            nonzero = nonzero | (record[name] != 0)
    return nonzero
