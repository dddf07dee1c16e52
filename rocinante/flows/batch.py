"""Encoding and validation of flow batches, the unit in which flows are sent, logged and applied.

The format is big-endian and specified in docs/internals/flow-format.md:

    header, 12 bytes: "RFB1" | u8 version = 1 | u8 kind | u16 zero | u32 count
    kind 1, IPv4:     count × (key 16 | narrow value 74)                        = 90 bytes each
    kind 2, IPv6:     count × (key 40 | wide value 110)                         = 150 bytes each
    kind 3, variable: count × (u8 key length | u16 value length | key | value)  with a wide value and its tail

Kinds 1 and 2 have fixed-width records, so numpy can read such a batch as an array, and it can be validated and written
to a table (`tables/rows.py`) without running Python code per record. If a key occurs more than once, the last record
wins. All batches are assembled by `build_batch` and `frame_key_value`."""

import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.flows.batch_bytes import check_fixed_records
from rocinante.flows.dtypes import KEY_DTYPES, SLOT_BYTES, VALUE_DTYPES
from rocinante.flows.errors import FlowError
from rocinante.flows.layout import (
    FRAME_HEADER,
    HEADER,
    HEADER_BYTES,
    KEY_V4_BYTES,
    KEY_V6_BYTES,
    KIND_V4,
    KIND_V6,
    KIND_VARIABLE,
    NARROW_BYTES,
    TAIL_BYTES_MIN,
    WIDE_BYTES,
)
from rocinante.flows.record import FlowRecord, coerce_record
from rocinante.flows.value import (
    VALUE_BYTES_MAX,
    check_value,
    fits_ipv4_layout,
    pack_value,
    unpack_record,
    unpack_variable_fields,
)

MAGIC: Final = b"RFB1"
VERSION: Final = 1
Buffer = bytes | memoryview
"""A batch, possibly a slice of a larger buffer. A memoryview avoids copying megabytes just to read them."""
_PAIR_V4: Final = struct.Struct(f"{KEY_V4_BYTES}s{NARROW_BYTES}s")
_PAIR_V6: Final = struct.Struct(f"{KEY_V6_BYTES}s{WIDE_BYTES}s")
_ENCODE_ERRORS: Final = (FlowError, AttributeError, TypeError, struct.error)
"""Exceptions raised by encoding a record that has an invalid value or a field of the wrong type."""


class BatchKind(IntEnum):
    V4 = KIND_V4
    """Fixed-width records of IPv4 flows."""
    V6 = KIND_V6
    """Fixed-width records of IPv6 flows."""
    VARIABLE = KIND_VARIABLE
    """Records of either family, which may have a backend name or application data."""


PAIRS: Final[dict[int, struct.Struct]] = {BatchKind.V4: _PAIR_V4, BatchKind.V6: _PAIR_V6}
"""Record layout of each fixed batch kind. `PAIRS[kind].iter_unpack(payload)` yields (key, value) pairs."""
_KINDS: Final = {kind.value: kind for kind in BatchKind}
_VARIABLE_BYTES_MIN: Final = FRAME_HEADER.size + KEY_V4_BYTES + WIDE_BYTES
_VARIABLE_BYTES_MAX: Final = FRAME_HEADER.size + KEY_V6_BYTES + VALUE_BYTES_MAX


@dataclass(slots=True)
class BatchInfo:
    """The kind and record count of a validated batch."""

    kind: BatchKind
    count: int


RECORDS_MAX: Final = 65_536
BYTES_MAX: Final = 8 * 1024 * 1024
"""Default batch size limit. Like `RECORDS_MAX`, it applies if the caller passes none. A cluster's own limits are
FLOW_BATCH_RECORDS_MAX and FLOW_BATCH_BYTES_MAX."""


def encode_batch(
    records: Iterable[FlowRecord], *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX
) -> list[bytes]:
    """Encodes flow records as batches of at most `records_max` records and `bytes_max` bytes.

    IPv4-mapped addresses are converted to IPv4, and a backend may be a string. Each kind of record (IPv4, IPv6,
    variable) goes into separate batches, so order is preserved only within a kind, even for two records with the same
    key. Raises FlowError with the index of the record that cannot be encoded."""
    parts: dict[BatchKind, list[bytes]] = {kind: [] for kind in BatchKind}
    for index, record in enumerate(records):
        kind, encoded = encode_record(record, index)
        parts[kind].append(encoded)
    return [
        build_batch(kind, len(chunk), chunk)
        for kind, encoded_records in parts.items()
        for chunk in _chunk_records(encoded_records, records_max, bytes_max - HEADER_BYTES)
    ]


def encode_record(record: FlowRecord, index: int = 0) -> tuple[BatchKind, bytes]:
    """Encodes one flow record and returns its batch kind and bytes. Raises FlowError with `index` if it is invalid."""
    try:
        normalized = record.plain()
        normalized.check_values()
        return _encode_valid_record(normalized)
    except _ENCODE_ERRORS:
        return _coerce_and_encode(record, index)


def _coerce_and_encode(record: FlowRecord, index: int) -> tuple[BatchKind, bytes]:
    """Encodes a record after coercing its fields, as the slow path of `encode_record`. Raises FlowError if the record
    is invalid."""
    try:
        normalized = coerce_record(record).plain()
        normalized.check_values()
        return _encode_valid_record(normalized)
    except FlowError as error:
        raise error.at(index) from error


def encode_single_batch(records: Sequence[FlowRecord]) -> bytes:
    """Encodes one or more records, in order, as a single batch with no size limit.

    Uses the variable kind if the records are of different kinds. Raises the same errors as `encode_batch`."""
    batches = encode_batch(records, records_max=len(records), bytes_max=len(records) * _VARIABLE_BYTES_MAX)
    if len(batches) == 1:
        return batches[0]
    return build_batch(
        BatchKind.VARIABLE, len(records), [_encode_variable_record(coerce_record(record).plain()) for record in records]
    )


def _encode_variable_record(record: FlowRecord) -> bytes:
    """Encodes a valid flow record with a length prefix, for a batch of variable-length records."""
    kind, encoded = _encode_valid_record(record)
    if kind is BatchKind.VARIABLE:
        return encoded
    return frame_key_value(record.original.key(), pack_value(record, narrow=False, tail=False))


def _chunk_records(encoded: list[bytes], records_max: int, bytes_max: int) -> Iterator[list[bytes]]:
    chunk: list[bytes] = []
    size = 0
    for record in encoded:
        if chunk and (len(chunk) == records_max or size + len(record) > bytes_max):
            yield chunk
            chunk, size = [], 0
        chunk.append(record)
        size += len(record)
    if chunk:
        yield chunk


def _encode_valid_record(record: FlowRecord) -> tuple[BatchKind, bytes]:
    """Encodes a validated record and returns its batch kind and bytes."""
    key = record.original.key()
    has_tail = bool(record.backend_name or record.application_data)
    if not has_tail and len(key) == KEY_V6_BYTES:
        return BatchKind.V6, key + pack_value(record, narrow=False, tail=False)
    if not has_tail and fits_ipv4_layout(record):
        return BatchKind.V4, key + pack_value(record, narrow=True, tail=False)
    value = pack_value(record, narrow=False, tail=has_tail)
    return BatchKind.VARIABLE, frame_key_value(key, value)


def frame_key_value(key: bytes, value: bytes) -> bytes:
    """Encodes a flow key and value as a length-prefixed record of a variable-length batch. The value must have the wide
    (IPv6) layout, optionally followed by a backend name and application data."""
    return FRAME_HEADER.pack(len(key), len(value)) + key + value


def build_batch(kind: int, count: int, records: Iterable[Buffer | bytearray]) -> bytes:
    """Builds a batch from `count` encoded records, which may be split into chunks at any boundary."""
    return b"".join((HEADER.pack(MAGIC, VERSION, kind, 0, count), *records))


class BatchHeader(NamedTuple):
    """The kind and record count that a batch header declares. The rest of the batch may be invalid."""

    kind: int
    """A `BatchKind`, a packed kind (`columnar.py`), or an unknown value."""
    count: int  # type: ignore[assignment]  # hides tuple.count


def peek_header(batch: Buffer) -> BatchHeader:
    """Reads a batch header without validating it. Raises FlowError if the header is truncated.

    Use this for a batch that is already validated, or to estimate the cost of validation."""
    if len(batch) < HEADER_BYTES:
        raise _truncated_header_error(batch)
    _, _, kind, _, count = HEADER.unpack_from(batch)
    return BatchHeader(kind, count)


def build_fixed_width_batch(keys: RawArray, values: RawArray) -> bytes:
    """Builds a batch of fixed-width flow records from non-empty arrays of binary keys and values, whose widths must
    match the batch kind."""
    kind = BatchKind.V6 if keys.dtype.itemsize == KEY_V6_BYTES else BatchKind.V4
    return build_batch(kind, len(keys), (join_payload(keys, values),))


def build_variable_length_batch(pairs: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Builds a batch of variable-length flow records from (key, value) pairs, with values in the IPv6 layout. There
    must be at least one, and all must fit in one batch."""
    return build_batch(BatchKind.VARIABLE, len(pairs), [frame_key_value(key, value) for key, value in pairs])


def build_variable_length_batches(pairs: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    """Builds batches of variable-length flow records from any number of (key, value) pairs, with values in the IPv6
    layout. Each batch has at most `RECORDS_MAX` records and `BYTES_MAX` bytes."""
    frames = [frame_key_value(key, value) for key, value in pairs]
    return [
        build_batch(BatchKind.VARIABLE, len(chunk), chunk)
        for chunk in _chunk_records(frames, RECORDS_MAX, BYTES_MAX - HEADER_BYTES)
    ]


def _truncated_header_error(batch: Buffer) -> FlowError:
    return FlowError("batch", f"{len(batch)} bytes; the header alone has {HEADER_BYTES}")


def check_header(batch: Buffer, records_max: int) -> tuple[int, int]:
    """Returns the kind and count of a batch, after validating every field of its header except the kind. Raises
    FlowError."""
    if len(batch) < HEADER_BYTES:
        raise _truncated_header_error(batch)
    magic, version, kind, zero, count = HEADER.unpack_from(batch)
    if magic != MAGIC:
        raise FlowError("batch.magic", f"{magic!r} is not {MAGIC!r}")
    if version != VERSION:
        raise FlowError("batch.version", f"{version} is not {VERSION}")
    if zero:
        raise FlowError("batch.reserved", f"{zero}; it must be zero")
    if not 1 <= count <= records_max:
        raise FlowError("batch.count", f"{count} is not in 1 to {records_max}")
    return kind, count


def validate_batch(batch: Buffer, *, records_max: int, bytes_max: int) -> BatchInfo:
    """Validates a batch's header and checks that its length matches the record count, without reading the records.
    Raises FlowError."""
    if len(batch) > bytes_max:
        raise FlowError("batch", f"{len(batch)} bytes; at most {bytes_max}")
    kind, count = check_header(batch, records_max)
    payload = len(batch) - HEADER_BYTES
    if kind in PAIRS:
        if payload != count * PAIRS[kind].size:
            raise FlowError("batch", f"{payload} bytes of records; {count} × {PAIRS[kind].size} are expected")
    elif kind == BatchKind.VARIABLE:
        if not count * _VARIABLE_BYTES_MIN <= payload <= count * _VARIABLE_BYTES_MAX:
            raise FlowError("batch", f"{payload} bytes is not a possible size for {count} variable-size records")
    else:
        raise FlowError(
            "batch.kind", f"{kind} is not one of {', '.join(str(int(valid_kind)) for valid_kind in BatchKind)}"
        )
    return BatchInfo(_KINDS[kind], count)


def iter_pairs(batch: Buffer, info: BatchInfo) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the (key, value) pairs of a validated batch. Raises FlowError if a variable-length record has a
    malformed frame."""
    if info.kind in PAIRS:
        return PAIRS[info.kind].iter_unpack(memoryview(batch)[HEADER_BYTES:])
    return iter(_parse_variable_pairs(bytes(batch), info.count))


def _parse_variable_pairs(batch: bytes, count: int) -> list[tuple[bytes, bytes]]:
    pairs: list[tuple[bytes, bytes]] = []
    offset, end = HEADER_BYTES, len(batch)
    for index in range(count):
        if end - offset < FRAME_HEADER.size:
            raise FlowError("batch", "is truncated in the middle of a record", index)
        key_bytes, value_bytes = FRAME_HEADER.unpack_from(batch, offset)
        offset += FRAME_HEADER.size
        if key_bytes not in (KEY_V4_BYTES, KEY_V6_BYTES):
            raise FlowError("key", f"{key_bytes} bytes; a key has {KEY_V4_BYTES} or {KEY_V6_BYTES}", index)
        if value_bytes != WIDE_BYTES and value_bytes < WIDE_BYTES + TAIL_BYTES_MIN:
            raise FlowError(
                "value", f"{value_bytes} bytes; a variable-size value needs {WIDE_BYTES} and its variable part", index
            )
        if end - offset < key_bytes + value_bytes:
            raise FlowError("batch", "is truncated in the middle of a record", index)
        value_offset = offset + key_bytes
        value = batch[value_offset : value_offset + value_bytes]
        try:
            unpack_variable_fields(value)
        except FlowError as error:
            raise error.at(index) from error
        pairs.append((batch[offset:value_offset], value))
        offset = value_offset + value_bytes
    if offset != end:
        raise FlowError("batch", f"{end - offset} bytes follow the last record")
    return pairs


def check_records(
    batch: Buffer, info: BatchInfo, *, backend_name_bytes_max: int, application_data_bytes_max: int
) -> None:
    """Validates every record of a batch that passed `validate_batch`. Raises FlowError with the record index and field.

    Requires canonical keys, known flags, a known TCP state, zero in reserved and absent fields, UTF-8 names, and sizes
    within the limits."""
    if info.kind in PAIRS:
        check_fixed_records(memoryview(batch))
        return
    for index, (key, value) in enumerate(iter_pairs(batch, info)):
        try:
            check_value(key, value)
        except FlowError as error:
            raise error.at(index) from error
        name, data = unpack_variable_fields(value)
        if len(name) > backend_name_bytes_max:
            raise FlowError("backend_name", f"{len(name)} bytes; at most {backend_name_bytes_max}", index)
        if len(data) > application_data_bytes_max:
            raise FlowError("application_data", f"{len(data)} bytes; at most {application_data_bytes_max}", index)


def payload(batch: Buffer) -> memoryview:
    """Returns a zero-copy view of the records of a batch, without the header."""
    return memoryview(batch)[HEADER_BYTES:]


def split_batch(batch: Buffer, kind: BatchKind) -> tuple[RawArray, RawArray]:
    """Returns the binary keys and values of a valid batch of fixed-width flow records, as zero-copy views."""
    return split_payload(payload(batch), KEY_V6_BYTES if kind is BatchKind.V6 else KEY_V4_BYTES)


def decode_batch(batch: Buffer, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX) -> list[FlowRecord]:
    """Decodes all records of a batch, in order. Raises FlowError with the index of the first invalid record."""
    info = validate_batch(batch, records_max=records_max, bytes_max=bytes_max)
    records: list[FlowRecord] = []
    for index, (key, value) in enumerate(iter_pairs(batch, info)):
        try:
            records.append(unpack_record(key, value))
        except FlowError as error:
            raise error.at(index) from error
    return records


RawArray = NDArray[Any]
Mask = NDArray[np.bool_]
_RECORD_DTYPES: Final = {
    key_bytes: np.dtype([("key", f"V{key_bytes}"), ("value", f"V{value_bytes}")])
    for key_bytes, value_bytes in SLOT_BYTES.items()
}


def split_payload(payload: bytes | memoryview, key_bytes: int) -> tuple[RawArray, RawArray]:
    """Splits the payload of a batch of fixed-width flow records into zero-copy views of its keys and values. The length
    must be a multiple of the record width."""
    records = np.frombuffer(payload, _RECORD_DTYPES[key_bytes])
    return records["key"], records["value"]


def join_payload(keys: RawArray, values: RawArray) -> bytes:
    """Interleaves binary flow keys and values into the payload of a batch of fixed-width records. This is the inverse
    of `split_payload`."""
    records = np.empty(len(keys), np.dtype([("key", keys.dtype), ("value", values.dtype)]))
    records["key"], records["value"] = keys, values
    return records.tobytes()


def view_key_fields(raw: RawArray) -> RawArray:
    """Returns a structured view of packed keys, with one named field per key field."""
    return raw.view(KEY_DTYPES[raw.dtype.itemsize])


def view_value_fields(raw: RawArray) -> RawArray:
    """Returns a structured view of packed values, with one named field per value field."""
    return raw.view(VALUE_DTYPES[raw.dtype.itemsize])
