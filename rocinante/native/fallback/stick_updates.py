"""Python fallback for decoding and encoding the entry updates of HAProxy's peers protocol. `_compiled.pyi` documents
the functions.

An update is the frame `class | type | varint length | [u32 ID] | [u32 TTL] | key | data`."""

from __future__ import annotations

import struct
from array import array
from collections.abc import Mapping
from itertools import accumulate, pairwise
from typing import Final

EntryFormat = tuple[int, bool, bytes]

_CLASS_STICK_TABLE: Final = 10
_UPDATE = 0x80
_INCREMENTAL_UPDATE = 0x81
_TIMED_UPDATE = 0x85
_INCREMENTAL_TIMED_UPDATE = 0x86
_UPDATE_TYPES: Final = frozenset((_UPDATE, _INCREMENTAL_UPDATE, _TIMED_UPDATE, _INCREMENTAL_TIMED_UPDATE))
_SINGLE_BYTE_LIMIT: Final = 0xF0
_FIELD_RATE_AGE, _FIELD_SERVER_NAME = b"rs"
_SLOT_HEADER: Final = struct.Struct(">Q12xH")
"""The deadline and the data length in a slot. Must match `agents/haproxy/entry_store.py`."""
_CLEARED_LENGTH: Final = 0xFFFF
_CLEARED_TTL_MS: Final = 1
_KEY_BYTES_IN_ERROR: Final = 64
_U32_MAX: Final = 0xFFFF_FFFF


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Returns the varint at `offset` and the offset after it, which is beyond the data if the varint is invalid."""
    if offset < len(data):
        number = data[offset]
        if number < _SINGLE_BYTE_LIMIT:
            return number, offset + 1
        for position, shift in zip(range(offset + 1, len(data)), range(4, 64, 7), strict=False):
            number += data[position] << shift
            if data[position] < 0x80 and not number >> 64:
                return number, position + 1
    return 0, len(data) + 1


def _encode_varint(number: int) -> bytes:
    encoded = bytearray()
    if number >= _SINGLE_BYTE_LIMIT:
        encoded.append(number & 0xFF | _SINGLE_BYTE_LIMIT)
        number = (number - _SINGLE_BYTE_LIMIT) >> 4
        while number >= 0x80:
            encoded.append(number & 0xFF | 0x80)
            number = (number - 0x80) >> 7
    encoded.append(number)
    return bytes(encoded)


def _translate_data(data: bytes, fields: bytes, server_names: Mapping[bytes, bytes], age_ms: int) -> bytes:
    """Returns the known fields of entry data, with the server name translated and `age_ms` added to the age of each
    rate."""
    translated = b""
    unwritten = 0
    offset = 0
    for field in fields:
        start = offset
        number, offset = _read_varint(data, offset)
        name_bytes = number if field == _FIELD_SERVER_NAME else 0
        offset += name_bytes
        if offset > len(data):
            raise ValueError("data is truncated")
        if name_bytes:
            replacement = server_names[data[offset - name_bytes : offset]]
        elif field == _FIELD_RATE_AGE and age_ms:
            replacement = _encode_varint((number + age_ms) & _U32_MAX)
        else:
            continue
        translated, unwritten = translated + data[unwritten:start] + replacement, offset
    return translated + data[unwritten:offset]


def decode_stick_updates(
    data: bytes,
    offset: int,
    limits: tuple[int, int, int],
    entry_format: EntryFormat,
    update_id: int,
    server_names: Mapping[bytes, bytes],
    /,
) -> tuple[int, int, int, tuple[bytes, bytes, bytes, bytes, bytes]]:
    (key_bytes, has_string_key, fields), first_explicit_id = entry_format, -1
    frame_bytes_max, entries_max, bytes_max = limits
    key_lengths = array("H")
    keys = bytearray()
    data_lengths = array("H")
    entry_data = bytearray()
    ttls_ms = array("q")
    while len(data) - offset > 2 and data[offset] == _CLASS_STICK_TABLE and data[offset + 1] in _UPDATE_TYPES:
        if len(key_lengths) >= entries_max or len(keys) + len(entry_data) >= bytes_max:
            break
        size, start = _read_varint(data, offset + 2)
        if size > frame_bytes_max or start + size > len(data):
            break
        frame_type = data[offset + 1]
        body = data[start : start + size]
        offset = start + size
        has_id, is_timed = frame_type in (_UPDATE, _TIMED_UPDATE), frame_type >= _TIMED_UPDATE
        update_id = int.from_bytes(body[:4]) if has_id else (update_id + 1) & _U32_MAX
        if has_id and first_explicit_id < 0:
            first_explicit_id = update_id
        header_bytes = 4 * (has_id + is_timed)
        size, start = _read_varint(body, header_bytes) if has_string_key else (key_bytes, header_bytes)
        if start + size > len(body):
            raise ValueError("truncated update")
        key = body[start : start + size]
        if has_string_key and (size >= key_bytes or 0 in key):
            raise ValueError(f"invalid key {key[:_KEY_BYTES_IN_ERROR]!r}")
        translated = _translate_data(body[start + size :], fields, server_names, 0)
        if len(translated) >= _CLEARED_LENGTH:
            raise ValueError("entry is too large")
        key_lengths.append(len(key))
        keys += key
        data_lengths.append(len(translated))
        entry_data += translated
        ttls_ms.append(int.from_bytes(body[header_bytes - 4 : header_bytes]) if is_timed else -1)
    ttl_column = bytes(ttls_ms) if max(ttls_ms, default=-1) >= 0 else b""
    columns = bytes(key_lengths), bytes(keys), bytes(data_lengths), bytes(entry_data), ttl_column
    return offset, update_id, first_explicit_id, columns


def encode_stick_updates(
    keys: bytes,
    slots: bytes,
    count: int,
    entry_format: EntryFormat,
    first_id: int,
    server_names: Mapping[bytes, bytes],
    newest_deadline_ms: int,
    expire_ms: int,
    rate_aging_threshold_ms: int,
    /,
) -> bytes:
    key_bytes, has_string_key, fields = entry_format
    key_width, slot_width = len(keys) // count, len(slots) // count
    header, frames = bytes((_CLASS_STICK_TABLE, _TIMED_UPDATE if expire_ms else _UPDATE)), list[bytes]()
    for position in range(count):
        key = keys[position * key_width : (position + 1) * key_width]
        if has_string_key:
            key = key.partition(b"\0")[0]
        deadline_ms, length = _SLOT_HEADER.unpack_from(slots, position * slot_width)
        age_ms, start = max(newest_deadline_ms - deadline_ms, 0), position * slot_width + _SLOT_HEADER.size
        if length == _CLEARED_LENGTH:
            ttl_ms = _CLEARED_TTL_MS
            data = b"".join([server_names[b""] if field == _FIELD_SERVER_NAME else b"\0" for field in fields])
        elif _SLOT_HEADER.size + length > slot_width:
            raise ValueError("data is truncated")
        else:
            ttl_ms = min(max(expire_ms - age_ms, 0), _U32_MAX)
            rate_age_ms = age_ms if age_ms >= rate_aging_threshold_ms else 0
            data = _translate_data(slots[start : start + length], fields, server_names, rate_age_ms)
        body = b"".join(
            (
                ((first_id + position) & _U32_MAX).to_bytes(4),
                ttl_ms.to_bytes(4) if expire_ms else b"",
                _encode_varint(len(key)) + key if has_string_key else key[:key_bytes],
                data,
            )
        )
        frames += (header, _encode_varint(len(body)), body)
    return b"".join(frames)


def find_invalid_stick_data(lengths: bytes, joined: bytes, entry_format: EntryFormat, /) -> list[int]:
    invalid, stop = [], 0
    for position, length in enumerate(memoryview(lengths).cast("H")):
        data = joined[stop : stop + length]
        stop = stop + length
        offset = 0
        if stop > len(joined):
            raise ValueError("the lengths exceed the data")
        for field in entry_format[2]:
            number, offset = _read_varint(data, offset)
            offset += number if field == _FIELD_SERVER_NAME else 0
        if offset != length:
            invalid.append(position)
    return invalid


def has_duplicates(lengths: bytes, joined: bytes, _seed: int, /) -> bool:
    starts = list(accumulate(memoryview(lengths).cast("H"), initial=0))
    if starts[-1] > len(joined):
        raise ValueError("the lengths exceed the data")
    return len({joined[start:stop] for start, stop in pairwise(starts)}) < len(starts) - 1
