"""The batch: the unit in which flows are sent, logged and applied, to the byte (docs/internals/flow-format.md). Big
endian.

    header, 12 bytes: "RFB1" | u8 version = 1 | u8 kind | u16 zero | u32 count
    kind 1, IPv4:     count × (key 16 | narrow value 74)                        = 90 bytes each
    kind 2, IPv6:     count × (key 40 | wide value 110)                         = 150 bytes each
    kind 3, variable: count × (u8 key length | u16 value length | key | value)  with a wide value and its tail

The records of kinds 1 and 2 have one width, so that numpy reads a batch as an array. It is checked, and
written into a table (`tables/rows.py`), without Python code for each record. If a key occurs twice, the later record
counts. Every batch is put together here (`joined`, `framed`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante import native
from rocinante.flows.errors import FlowError
from rocinante.flows.key import KEY_V4_BYTES, KEY_V6_BYTES, check_key
from rocinante.flows.record import FlowRecord, understood
from rocinante.flows.value import (
    NARROW_BYTES,
    TAIL_BYTES_MIN,
    VALUE_BYTES_MAX,
    WIDE_BYTES,
    check_value,
    is_narrow,
    pack_value,
    unpack_record,
    unpack_tail,
)
from rocinante.native.fallback import layout
from rocinante.native.fallback.batches import disorder

MAGIC: Final = b"RFB1"
VERSION: Final = 1
HEADER: Final = layout.HEADER
HEADER_BYTES: Final = HEADER.size
Buffer = bytes | memoryview
"""A batch may be a part of a larger buffer. A memoryview avoids a copy of megabytes just to read them."""
_PAIR_V4: Final = struct.Struct(f"{KEY_V4_BYTES}s{NARROW_BYTES}s")
_PAIR_V6: Final = struct.Struct(f"{KEY_V6_BYTES}s{WIDE_BYTES}s")
FRAME: Final = struct.Struct(">BH")
"""The header of a record of the variable kind: the lengths of its key and of its value."""
_NOT_AS_IT_IS: Final = (FlowError, AttributeError, TypeError, struct.error)
"""The exceptions from encoding a record with a wrong value, or with one of another type."""


class BatchKind(IntEnum):
    V4 = 1
    V6 = 2
    VARIABLE = 3


PAIRS: Final[dict[int, struct.Struct]] = {BatchKind.V4: _PAIR_V4, BatchKind.V6: _PAIR_V6}
"""`PAIRS[kind].iter_unpack(payload)` gives (key, value) of the fixed kinds."""
_VARIABLE_BYTES_MIN: Final = FRAME.size + KEY_V4_BYTES + WIDE_BYTES
_VARIABLE_BYTES_MAX: Final = FRAME.size + KEY_V6_BYTES + VALUE_BYTES_MAX


@dataclass(frozen=True, slots=True)
class BatchInfo:
    """The header of a validated batch."""

    kind: BatchKind
    count: int


RECORDS_MAX: Final = 65_536
_FEW: Final = 2
"""Up to this many records are checked one by one, because numpy's check of a whole batch costs as much as three of
them."""
BYTES_MAX: Final = 8 * 1024 * 1024
"""The default bounds, where a caller gives none. A cluster's own are FLOW_BATCH_RECORDS_MAX and
FLOW_BATCH_BYTES_MAX."""


def encode_batch(
    records: Iterable[FlowRecord], *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX
) -> list[bytes]:
    """Encodes records, in order within each kind, as batches of at most `records_max` records and `bytes_max` bytes.

    Mapped addresses become IPv4 addresses, and a backend may be text. Records of different kinds (IPv4, IPv6, variable)
    are put into different batches. So if one key is given as two kinds, the order of the two records is lost. Raises
    FlowError with the number of the record that cannot be encoded.
    """
    parts: dict[BatchKind, list[bytes]] = {kind: [] for kind in BatchKind}
    for index, given in enumerate(records):
        kind, encoded = encode_record(given, index)
        parts[kind].append(encoded)
    return [
        joined(kind, len(some), some)
        for kind, encoded_records in parts.items()
        for some in _split(encoded_records, records_max, bytes_max - HEADER_BYTES)
    ]


def encode_record(given: FlowRecord, index: int = 0) -> tuple[BatchKind, bytes]:
    """A record as it stands in a batch of its kind. Raises FlowError, with the record's number."""
    try:
        record = given.plain()
        record.check_values()
        return _encode(record)
    except _NOT_AS_IT_IS:
        return _understand(given, index)


def _understand(given: FlowRecord, index: int) -> tuple[BatchKind, bytes]:
    """Handles a record that cannot be encoded as it is: encodes it as it was meant, or raises a FlowError that says
    what is wrong."""
    try:
        record = understood(given).plain()
        record.check_values()
        return _encode(record)
    except FlowError as error:
        raise error.at(index) from error


def encode_together(records: Sequence[FlowRecord]) -> bytes:
    """Encodes records, at least one, as a single batch that has them in order. The batch is of the kind that holds them
    all, and has no size limit. Raises the errors of `encode_batch`."""
    batches = encode_batch(records, records_max=len(records), bytes_max=len(records) * _VARIABLE_BYTES_MAX)
    if len(batches) == 1:
        return batches[0]
    return joined(BatchKind.VARIABLE, len(records), [_framed_record(understood(given).plain()) for given in records])


def _framed_record(record: FlowRecord) -> bytes:
    """Encodes a valid record for a batch of the variable kind."""
    kind, encoded = _encode(record)
    if kind is BatchKind.VARIABLE:
        return encoded
    return framed(record.original.key(), pack_value(record, narrow=False, tail=False))


def _split(encoded: list[bytes], records_max: int, bytes_max: int) -> Iterator[list[bytes]]:
    some: list[bytes] = []
    size = 0
    for record in encoded:
        if some and (len(some) == records_max or size + len(record) > bytes_max):
            yield some
            some, size = [], 0
        some.append(record)
        size += len(record)
    if some:
        yield some


def _encode(record: FlowRecord) -> tuple[BatchKind, bytes]:
    """Encodes a checked record for a batch of its kind."""
    key = record.original.key()
    has_tail = bool(record.backend_name or record.application_data)
    if not has_tail and len(key) == KEY_V6_BYTES:
        return BatchKind.V6, key + pack_value(record, narrow=False, tail=False)
    if not has_tail and is_narrow(record):
        return BatchKind.V4, key + pack_value(record, narrow=True, tail=False)
    value = pack_value(record, narrow=False, tail=has_tail)
    return BatchKind.VARIABLE, framed(key, value)


def framed(key: bytes, value: bytes) -> bytes:
    """A record of a batch of the variable kind. `value` is a wide one, with or without a tail."""
    return FRAME.pack(len(key), len(value)) + key + value


def joined(kind: int, count: int, records: Iterable[Buffer]) -> bytes:
    """The batch of `count` records that are already encoded, in any pieces."""
    return b"".join((HEADER.pack(MAGIC, VERSION, kind, 0, count), *records))


class Claim(NamedTuple):
    """The header of a batch that has not been validated."""

    kind: int
    """A BatchKind, its packed form (`columnar.py`), or an unknown number."""
    count: int  # type: ignore[assignment]  # hides tuple.count


def claim_of(batch: Buffer) -> Claim:
    """Reads the header without checking the batch: for a batch that was checked, or to estimate the cost of checking
    it. Raises FlowError where the header is cut off."""
    if len(batch) < HEADER_BYTES:
        raise _cut_off(batch)
    _, _, kind, _, count = HEADER.unpack_from(batch)
    return Claim(kind, count)


def fixed_batch(keys: Raw, values: Raw) -> bytes:
    """A batch of a fixed kind from packed keys and values, at least one of each, of the widths of one kind."""
    kind = BatchKind.V6 if keys.dtype.itemsize == KEY_V6_BYTES else BatchKind.V4
    return joined(kind, len(keys), (join(keys, values),))


def variable_batch(pairs: Sequence[tuple[bytes, bytes]]) -> bytes:
    """A batch of the variable kind from (key, wide value) pairs. There must be at least one, and no more than fit into
    a batch."""
    return joined(BatchKind.VARIABLE, len(pairs), [framed(key, value) for key, value in pairs])


def variable_batches(pairs: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    """Batches of the variable kind from any number of pairs, each with up to RECORDS_MAX records and BYTES_MAX
    bytes."""
    frames = [framed(key, value) for key, value in pairs]
    return [
        joined(BatchKind.VARIABLE, len(some), some) for some in _split(frames, RECORDS_MAX, BYTES_MAX - HEADER_BYTES)
    ]


def _cut_off(batch: Buffer) -> FlowError:
    return FlowError("batch", f"{len(batch)} bytes; the header alone has {HEADER_BYTES}")


def check_header(batch: Buffer, records_max: int) -> Claim:
    """Reads the header. Raises FlowError for one that no batch of any kind has."""
    if len(batch) < HEADER_BYTES:
        raise _cut_off(batch)
    magic, version, kind, zero, count = HEADER.unpack_from(batch)
    if magic != MAGIC:
        raise FlowError("batch.magic", f"{magic!r} is not {MAGIC!r}")
    if version != VERSION:
        raise FlowError("batch.version", f"{version} is not {VERSION}")
    if zero:
        raise FlowError("batch.reserved", f"{zero}; it must be zero")
    if not 1 <= count <= records_max:
        raise FlowError("batch.count", f"{count} is not in 1 to {records_max}")
    return Claim(kind, count)


def validate_batch(batch: Buffer, *, records_max: int, bytes_max: int) -> BatchInfo:
    """Checks the header, and that the length fits the count, without reading the records. Raises FlowError."""
    if len(batch) > bytes_max:
        raise FlowError("batch", f"{len(batch)} bytes; at most {bytes_max}")
    kind, count = check_header(batch, records_max)
    payload = len(batch) - HEADER_BYTES
    if kind in PAIRS:
        if payload != count * PAIRS[kind].size:
            raise FlowError("batch", f"{payload} bytes of records; {count} × {PAIRS[kind].size} are expected")
    elif kind == BatchKind.VARIABLE:
        if not count * _VARIABLE_BYTES_MIN <= payload <= count * _VARIABLE_BYTES_MAX:
            raise FlowError("batch", f"{payload} bytes of records cannot be {count} of the variable kind")
    else:
        raise FlowError("batch.kind", f"{kind} is not one of {', '.join(str(int(known)) for known in BatchKind)}")
    return BatchInfo(BatchKind(kind), count)


def iter_pairs(batch: Buffer, info: BatchInfo) -> Iterator[tuple[bytes, bytes]]:
    """(key, value) of every record of a validated batch. For the variable kind it raises FlowError where a frame does
    not fit."""
    if info.kind in PAIRS:
        return PAIRS[info.kind].iter_unpack(memoryview(batch)[HEADER_BYTES:])
    return iter(_variable_pairs(bytes(batch), info.count))


def _variable_pairs(batch: bytes, count: int) -> list[tuple[bytes, bytes]]:
    pairs: list[tuple[bytes, bytes]] = []
    at, end = HEADER_BYTES, len(batch)
    for index in range(count):
        if end - at < FRAME.size:
            raise FlowError("batch", "ends within the record", index)
        key_bytes, value_bytes = FRAME.unpack_from(batch, at)
        at += FRAME.size
        if key_bytes not in (KEY_V4_BYTES, KEY_V6_BYTES):
            raise FlowError("key", f"{key_bytes} bytes; a key has {KEY_V4_BYTES} or {KEY_V6_BYTES}", index)
        if value_bytes != WIDE_BYTES and value_bytes < WIDE_BYTES + TAIL_BYTES_MIN:
            raise FlowError(
                "value", f"{value_bytes} bytes; one of the variable kind has {WIDE_BYTES} and a tail", index
            )
        if end - at < key_bytes + value_bytes:
            raise FlowError("batch", "ends within the record", index)
        value_at = at + key_bytes
        value = batch[value_at : value_at + value_bytes]
        try:
            unpack_tail(value)
        except FlowError as error:
            raise error.at(index) from error
        pairs.append((batch[at:value_at], value))
        at = value_at + value_bytes
    if at != end:
        raise FlowError("batch", f"{end - at} bytes follow the last record")
    return pairs


def is_complete(batch: Buffer) -> bool:
    """Whether a batch is valid by a quick look, and can be stored as it is. If not, the other functions find out what
    it lacks, such as a deadline or plain IPv4 addresses."""
    return native.compiled.is_complete(batch)


def check_records(
    batch: Buffer, info: BatchInfo, *, backend_name_bytes_max: int, application_data_bytes_max: int
) -> None:
    """Checks every record of a validated batch strictly. Raises FlowError that names the record and the field.

    Strict: canonical keys, known flags, a known TCP state, zero in reserved and absent fields, names in UTF-8, sizes
    within the bounds.
    """
    if info.kind in PAIRS and info.count > _FEW:
        bad = native.compiled.find_invalid_record(batch)
        if bad >= 0:
            keys, values = parts_of(batch, info.kind)
            _check_pair(keys[bad].tobytes(), values[bad].tobytes(), bad)
            raise FlowError("record", "is not valid", bad)
        return
    for index, (key, value) in enumerate(iter_pairs(batch, info)):
        _check_pair(key, value, index)
        name, data = unpack_tail(value)
        if len(name) > backend_name_bytes_max:
            raise FlowError("backend_name", f"{len(name)} bytes; at most {backend_name_bytes_max}", index)
        if len(data) > application_data_bytes_max:
            raise FlowError("application_data", f"{len(data)} bytes; at most {application_data_bytes_max}", index)


def _check_pair(key: bytes, value: bytes, index: int) -> None:
    try:
        check_key(key)
        check_value(key, value)
    except FlowError as error:
        raise error.at(index) from error


def payload(batch: Buffer) -> memoryview:
    """The records of a batch, without a copy."""
    return memoryview(batch)[HEADER_BYTES:]


def parts_of(batch: Buffer, kind: BatchKind) -> tuple[Raw, Raw]:
    """(packed keys, packed values) of a valid batch of a fixed kind, as views of it."""
    return split(payload(batch), KEY_V6_BYTES if kind is BatchKind.V6 else KEY_V4_BYTES)


def decode_batch(batch: Buffer, *, records_max: int = RECORDS_MAX, bytes_max: int = BYTES_MAX) -> list[FlowRecord]:
    """All records of a batch, in order. Raises FlowError that says which record cannot be read."""
    info = validate_batch(batch, records_max=records_max, bytes_max=bytes_max)
    records: list[FlowRecord] = []
    for index, (key, value) in enumerate(iter_pairs(batch, info)):
        try:
            records.append(unpack_record(key, value))
        except FlowError as error:
            raise error.at(index) from error
    return records


Raw = NDArray[Any]
Mask = NDArray[np.bool_]
KEY_FIELDS: Final = layout.KEY_FIELDS
VALUE_FIELDS: Final = layout.VALUE_FIELDS
"""The width of a packed key or value → its fields as a numpy type."""
SLOT_BYTES: Final = layout.SLOT_BYTES
"""The key's width → the value's width, in batches of a fixed kind."""


def split(payload: bytes | memoryview, key_bytes: int) -> tuple[Raw, Raw]:
    """(keys, values) of the records of a fixed kind, as views of the payload. Its length must fit."""
    width = key_bytes + SLOT_BYTES[key_bytes]
    records = np.frombuffer(payload, np.dtype([("key", f"V{key_bytes}"), ("value", f"V{SLOT_BYTES[key_bytes]}")]))
    if records.dtype.itemsize != width:
        raise AssertionError("the layout has padding")
    return records["key"], records["value"]


def join(keys: Raw, values: Raw) -> bytes:
    """The records of a fixed kind from packed keys and values: the inverse of `split`."""
    records = np.empty(len(keys), np.dtype([("key", keys.dtype), ("value", values.dtype)]))
    records["key"], records["value"] = keys, values
    return records.tobytes()


def keys_of(raw: Raw) -> Raw:
    """The fields of packed keys."""
    return raw.view(KEY_FIELDS[raw.dtype.itemsize])


def values_of(raw: Raw) -> Raw:
    """The fields of packed values."""
    return raw.view(VALUE_FIELDS[raw.dtype.itemsize])


def suspect_keys(keys: Raw) -> Mask:
    """Which keys of one width `check_key` would refuse."""
    key = keys_of(keys)
    return disorder({name: key[name] for name in key.dtype.names or ()})[0]
