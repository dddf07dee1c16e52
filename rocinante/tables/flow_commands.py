"""Encoding and decoding of the bodies of flow commands. `state/command.py` documents their layout."""

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, FlowFilter
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.flows.filter import decode_filter, encode_filter
from rocinante.tables import constants

_COUNT: Final = struct.Struct(">I")
_LENGTH: Final = struct.Struct(">H")
_NOW: Final = struct.Struct(">Q")
_ROW_RANGE: Final = struct.Struct(">BII")
_PENDING_LINKS_FLAG: Final = b"\x01"
_SOURCES_MARKER: Final = b"\xff"
"""Starts a FLOW_PUT body that has deadline sources. No origin has this length."""
_SOURCES_OFFSET: Final = len(_SOURCES_MARKER) + _COUNT.size
KEY_LENGTHS: Final = tuple(sorted(SLOT_BYTES))
"""Valid key lengths, in table scan order."""


class RowRange(NamedTuple):
    """The rows `first` to `stop` - 1 in the flow store for one origin (owning datacenter) and key length. Row numbers
    are identical on all nodes."""

    origin: str
    key_bytes: int
    first: int
    stop: int


class FlowExpiryCommand(NamedTuple):
    """The body of a FLOW_EXPIRE command."""

    now_ms: int
    rows: RowRange
    has_pending_links: bool
    """The leader's `LinkRegistry.has_pending_links`."""


def decode_origin(body: bytes | memoryview, offset: int) -> tuple[str, int]:
    """Decodes the length-prefixed name of an origin (owning datacenter) at `offset` and returns it with the next
    offset."""
    if len(body) <= offset or len(body) < offset + 1 + body[offset]:
        raise InvalidArgument("origin", "is truncated")
    end = offset + 1 + body[offset]
    if body[offset] > limits.FLOW_ORIGIN_BYTES_MAX:
        raise InvalidArgument("origin", f"{body[offset]} bytes; at most {limits.FLOW_ORIGIN_BYTES_MAX}")
    try:
        return bytes(body[offset + 1 : end]).decode(), end
    except UnicodeDecodeError as error:
        raise InvalidArgument("origin", "is not UTF-8") from error


def encode_prefixed_bytes(text: bytes) -> bytes:
    """Encodes a byte string as `u16 length | text`."""
    return _LENGTH.pack(len(text)) + text


def decode_prefixed_bytes(body: bytes | memoryview, offset: int) -> tuple[bytes, int]:
    """Decodes the length-prefixed byte string at `offset` and returns it with the next offset."""
    start = offset + _LENGTH.size
    end = start + int.from_bytes(body[offset:start])
    if end > len(body):
        raise InvalidArgument("body", "is truncated")
    return bytes(body[start:end]), end


def decode_delete(body: bytes) -> tuple[str, list[bytes]]:
    """Decodes a FLOW_DELETE body into (origin, keys). An empty origin means all origins."""
    origin, offset = decode_origin(body, 0)
    return origin, decode_keys(body, offset)


def decode_keys(body: bytes, offset: int = 0) -> list[bytes]:
    """Decodes the result of `encode_keys`, which extends from `offset` to the end."""
    if len(body) < offset + _COUNT.size:
        raise InvalidArgument("count", "is truncated")
    (count,) = _COUNT.unpack_from(body, offset)
    if count > limits.FLOW_BATCH_RECORDS_MAX:
        raise InvalidArgument("count", f"{count} keys; at most {limits.FLOW_BATCH_RECORDS_MAX}")
    offset += _COUNT.size
    keys: list[bytes] = []
    for _ in range(count):
        if offset >= len(body):
            raise InvalidArgument(f"keys[{len(keys)}]", "is truncated")
        end = offset + 1 + body[offset]
        keys.append(body[offset + 1 : end])
        offset = end
    if offset != len(body):
        raise InvalidArgument("keys", f"{len(body)} bytes; {offset} are expected")
    return keys


def decode_put(body: bytes | memoryview) -> tuple[str, memoryview]:
    """Decodes a FLOW_PUT body into (origin, batch). The batch may be megabytes long, so it is neither validated nor
    copied."""
    origin, offset = decode_origin(body, _find_sources_end(body))
    return origin, memoryview(body)[offset:]


def decode_deadline_sources(body: bytes | memoryview, record_count: int) -> bytes:
    """Returns the deadline sources (`explicit_deadlines.py`) of a FLOW_PUT body that `decode_put` has accepted."""
    sources = bytes(body[_SOURCES_OFFSET : _find_sources_end(body)])
    if len(sources) not in (0, 1, record_count) or sources.strip(b"\0\1"):
        raise InvalidArgument("deadline sources", "are invalid or do not match the number of records")
    return sources


def _find_sources_end(body: bytes | memoryview) -> int:
    return _SOURCES_OFFSET + int.from_bytes(body[1:_SOURCES_OFFSET]) if body[:1] == _SOURCES_MARKER else 0


def decode_row_range(body: bytes | memoryview, offset: int = 0) -> tuple[RowRange, int]:
    """Decodes the row range at `offset` and returns it with the next offset."""
    if len(body) < offset + _ROW_RANGE.size:
        raise InvalidArgument("rows", "are truncated")
    key_bytes, first, stop = _ROW_RANGE.unpack_from(body, offset)
    origin, end = decode_origin(body, offset + _ROW_RANGE.size)
    if key_bytes not in KEY_LENGTHS:
        raise InvalidArgument("rows", f"no flow has a key of {key_bytes} bytes")
    if not 0 < stop - first <= constants.FLOW_EXPIRE_ROWS_MAX:
        raise InvalidArgument("rows", f"{first} to {stop} are not 1 to {constants.FLOW_EXPIRE_ROWS_MAX}")
    return RowRange(origin, key_bytes, first, stop), end


def decode_final_row_range(body: bytes | memoryview, offset: int = 0) -> RowRange:
    """Decodes the row range at `offset`, which must be the last field of the body."""
    rows, end = decode_row_range(body, offset)
    if end != len(body):
        raise InvalidArgument("rows", f"{len(body)} bytes; {end} are expected")
    return rows


def decode_expire(body: bytes) -> FlowExpiryCommand:
    """Decodes a FLOW_EXPIRE body."""
    has_pending_links = body[decode_row_range(body, _NOW.size)[1] :] == _PENDING_LINKS_FLAG
    rows = decode_final_row_range(body[:-1] if has_pending_links else body, _NOW.size)
    return FlowExpiryCommand(_NOW.unpack_from(body)[0], rows, has_pending_links)


def decode_delete_where(body: bytes, *, may_hide_status: bool = True) -> tuple[RowRange, FlowFilter]:
    rows, end = decode_row_range(body)
    try:
        return rows, decode_filter(body[end:], may_hide_status=may_hide_status)
    except FlowError as error:
        raise InvalidArgument(error.field, error.problem) from error


def encode_deadline_sources(sources: bytes) -> bytes:
    """Encodes the optional start of a FLOW_PUT body. Requires cluster version 7."""
    return sources and _SOURCES_MARKER + _COUNT.pack(len(sources)) + sources


def encode_put(origin: str, batch: bytes | memoryview) -> bytes:
    """Encodes the body of a FLOW_PUT command."""
    return b"".join((encode_origin(origin), batch))


def encode_delete(origin: str, keys: Iterable[bytes]) -> bytes:
    """Encodes the body of a FLOW_DELETE command. An empty origin deletes the keys from all origins."""
    return encode_origin(origin) + encode_keys(keys)


def encode_keys(keys: Iterable[bytes]) -> bytes:
    """Encodes flow keys as `u32 count | (u8 length | key)…`."""
    parts = [len(key).to_bytes() + key for key in keys]
    return _COUNT.pack(len(parts)) + b"".join(parts)


def encode_flow_end(now_ms: int, origin: str, keys: Iterable[bytes]) -> bytes:
    """Encodes the body of a FLOW_END command."""
    return encode_flow_end_prefix(now_ms, origin) + encode_keys(keys)


def encode_flow_end_prefix(now_ms: int, origin: str) -> bytes:
    """Encodes the body of a FLOW_END command up to its keys."""
    return _NOW.pack(now_ms) + encode_origin(origin)


def encode_row_range(rows: RowRange) -> bytes:
    """Encodes a row range as `u8 key length | u32 first row | u32 stop row (exclusive) | u8 length | origin`."""
    return _ROW_RANGE.pack(rows.key_bytes, rows.first, rows.stop) + encode_origin(rows.origin)


def encode_expire(now_ms: int, rows: RowRange, *, has_pending_links: bool = False) -> bytes:
    """Encodes the body of a FLOW_EXPIRE command: `u64 now | rows | optional flag`."""
    return _NOW.pack(now_ms) + encode_row_range(rows) + (_PENDING_LINKS_FLAG if has_pending_links else b"")


def encode_delete_where(rows: RowRange, flow_filter: FlowFilter) -> bytes:
    """Encodes the body of a FLOW_DELETE_WHERE command: `rows | filter`."""
    return encode_row_range(rows) + encode_filter(flow_filter)


def encode_end_where(now_ms: int, delete_where_body: bytes) -> bytes:
    """Encodes the body of a FLOW_END_WHERE command."""
    return _NOW.pack(now_ms) + delete_where_body


def encode_origin(origin: str) -> bytes:
    name = origin.encode()
    if len(name) > limits.FLOW_ORIGIN_BYTES_MAX:
        raise InvalidArgument("origin", f"{len(name)} bytes; at most {limits.FLOW_ORIGIN_BYTES_MAX}")
    return bytes((len(name),)) + name
