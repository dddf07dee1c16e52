"""Encoding and decoding of the bodies of flow commands. `state/command.py` documents their layout."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, FlowFilter
from rocinante.flows.batch import SLOT_BYTES
from rocinante.flows.filter import decode_filter, encode_filter
from rocinante.tables import bounds

_COUNT: Final = struct.Struct(">I")
_LENGTH: Final = struct.Struct(">H")
_NOW: Final = struct.Struct(">Q")
_ROWS: Final = struct.Struct(">BII")
WIDTHS: Final = tuple(sorted(SLOT_BYTES))
"""Valid key lengths, in table scan order."""


class Rows(NamedTuple):
    """The rows `first` to `stop` - 1 in the store for one origin and key length. Row numbers are identical on all
    nodes."""

    origin: str
    key_bytes: int
    first: int
    stop: int


def read_origin(body: bytes | memoryview, at: int) -> tuple[str, int]:
    """Decodes the length-prefixed origin name at `offset` and returns it with the next offset."""
    if len(body) <= at or len(body) < at + 1 + body[at]:
        raise InvalidArgument("origin", "is cut off")
    end = at + 1 + body[at]
    if body[at] > limits.FLOW_ORIGIN_BYTES_MAX:
        raise InvalidArgument("origin", f"{body[at]} bytes; at most {limits.FLOW_ORIGIN_BYTES_MAX}")
    try:
        return bytes(body[at + 1 : end]).decode(), end
    except UnicodeDecodeError as error:
        raise InvalidArgument("origin", "is not UTF-8") from error


def write_text(text: bytes) -> bytes:
    """Encodes a byte string as `u16 length | text`."""
    return _LENGTH.pack(len(text)) + text


def read_text(body: bytes | memoryview, at: int) -> tuple[bytes, int]:
    """Decodes the length-prefixed byte string at `offset` and returns it with the next offset."""
    begin = at + _LENGTH.size
    end = begin + int.from_bytes(body[at:begin])
    if end > len(body):
        raise InvalidArgument("body", "is cut off")
    return bytes(body[begin:end]), end


def read_delete(body: bytes) -> tuple[str, list[bytes]]:
    """Decodes a FLOW_DELETE body into (origin, keys). An empty origin means all origins."""
    origin, at = read_origin(body, 0)
    if len(body) < at + _COUNT.size:
        raise InvalidArgument("count", "is cut off")
    (count,) = _COUNT.unpack_from(body, at)
    if count > limits.FLOW_BATCH_RECORDS_MAX:
        raise InvalidArgument("count", f"{count} keys; at most {limits.FLOW_BATCH_RECORDS_MAX}")
    at += _COUNT.size
    keys: list[bytes] = []
    for _ in range(count):
        if at >= len(body):
            raise InvalidArgument(f"keys[{len(keys)}]", "is cut off")
        end = at + 1 + body[at]
        keys.append(body[at + 1 : end])
        at = end
    if at != len(body):
        raise InvalidArgument("keys", f"{len(body)} bytes; {at} are expected")
    return origin, keys


def read_put(body: bytes | memoryview) -> tuple[str, memoryview]:
    """Decodes a FLOW_PUT body into (origin, batch). The batch may be megabytes long, so it is neither validated nor
    copied."""
    origin, at = read_origin(body, 0)
    return origin, memoryview(body)[at:]


def read_rows(body: bytes | memoryview, at: int = 0) -> tuple[Rows, int]:
    """Decodes the row range at `offset` and returns it with the next offset."""
    if len(body) < at + _ROWS.size:
        raise InvalidArgument("rows", "are cut off")
    key_bytes, first, stop = _ROWS.unpack_from(body, at)
    origin, end = read_origin(body, at + _ROWS.size)
    if key_bytes not in WIDTHS:
        raise InvalidArgument("rows", f"no flow has a key of {key_bytes} bytes")
    if not 0 < stop - first <= bounds.FLOW_EXPIRE_ROWS_MAX:
        raise InvalidArgument("rows", f"{first} to {stop} are not 1 to {bounds.FLOW_EXPIRE_ROWS_MAX}")
    return Rows(origin, key_bytes, first, stop), end


def read_last_rows(body: bytes | memoryview, at: int = 0) -> Rows:
    """Decodes the row range at `offset`, which must be the last field of the body."""
    rows, end = read_rows(body, at)
    if end != len(body):
        raise InvalidArgument("rows", f"{len(body)} bytes; {end} are expected")
    return rows


def read_expire(body: bytes) -> tuple[int, Rows]:
    """Decodes a FLOW_EXPIRE body into (time in ms, row range)."""
    rows = read_last_rows(body, _NOW.size)
    return _NOW.unpack_from(body)[0], rows


def read_delete_where(body: bytes) -> tuple[Rows, FlowFilter]:
    rows, end = read_rows(body)
    try:
        return rows, decode_filter(body[end:])
    except FlowError as error:
        raise InvalidArgument(error.field, error.problem) from error


def encode_put(origin: str, batch: bytes | memoryview) -> bytes:
    """Encodes the body of a FLOW_PUT command."""
    return b"".join((write_origin(origin), batch))


def encode_delete(origin: str, keys: Iterable[bytes]) -> bytes:
    """Encodes the body of a FLOW_DELETE command. An empty origin deletes the keys from all origins."""
    some = list(keys)
    return write_origin(origin) + _COUNT.pack(len(some)) + b"".join([bytes((len(key),)) + key for key in some])


def encode_end(now_ms: int, origin: str, keys: Iterable[bytes]) -> bytes:
    """Encodes the body of a FLOW_END command."""
    return _NOW.pack(now_ms) + encode_delete(origin, keys)


def write_rows(rows: Rows) -> bytes:
    """Encodes a row range as `u8 key length | u32 first row | u32 stop row (exclusive) | u8 length | origin`."""
    return _ROWS.pack(rows.key_bytes, rows.first, rows.stop) + write_origin(rows.origin)


def encode_expire(now_ms: int, rows: Rows) -> bytes:
    """Encodes the body of a FLOW_EXPIRE command: `u64 now | rows`."""
    return _NOW.pack(now_ms) + write_rows(rows)


def encode_delete_where(rows: Rows, asked: FlowFilter) -> bytes:
    """Encodes the body of a FLOW_DELETE_WHERE command: `rows | filter`."""
    return write_rows(rows) + encode_filter(asked)


def write_origin(origin: str) -> bytes:
    name = origin.encode()
    if len(name) > limits.FLOW_ORIGIN_BYTES_MAX:
        raise InvalidArgument("origin", f"{len(name)} bytes; at most {limits.FLOW_ORIGIN_BYTES_MAX}")
    return bytes((len(name),)) + name
