"""Encodes and decodes the bodies of the commands that modify stick tables. All integers are big endian:

    name   = u16 length | bytes
    put    = u64 now (Unix ms) | definition | source | writer | batch
    clear  = u64 now | table name | u8 single source | source | u8 keys | (u8 key type | key)… | [u64 stamp]…
    expire = u64 now | u32 first row | u32 end row (exclusive) | definition | source

`definition`, `source` and `writer` are encoded as names. A clear without keys clears the whole table.

From cluster version 3 on, the highest bit of a put's `now` may be set, in which case `u64 seen` follows it. A clear may
also carry timestamps, in which case it removes only entries that still have theirs."""

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from rocinante.errors import InvalidArgument
from rocinante.state.stick_tables import constants
from rocinante.stick_tables import StickError, StickTable, read_table, table_bytes
from rocinante.stick_tables import constants as stick_constants
from rocinante.stick_tables.batch import Buffer
from rocinante.tables import constants as table_constants
from rocinante.tables.flow_commands import decode_prefixed_bytes, encode_prefixed_bytes

_U64: Final = struct.Struct(">Q")
_EXPIRE_HEADER: Final = struct.Struct(">QII")
_HAS_SEEN_FLAG: Final = 1 << 63
"""Flag in the time field of a put that indicates that `seen` follows."""


class StickTablePut(NamedTuple):
    now_ms: int
    definition: bytes
    source: str
    writer: str
    batch: Buffer
    seen: int = 0
    """The greatest timestamp that the writer had seen in this table. The write does not override a clear with a greater
    timestamp. 0 means that it overrides any clear."""


class StickTableClear(NamedTuple):
    now_ms: int
    name: str
    source: str | None
    """The source whose tables are cleared, or None for all sources."""
    keys: Sequence[tuple[int, bytes]]
    """The keys to clear, as (key type, key) pairs. If empty, the whole table is cleared."""
    stamps: Sequence[int] = ()
    """The timestamps of the entries as the caller saw them. Entries rewritten since then are kept. If empty, all given
    keys are cleared."""


class StickTableExpire(NamedTuple):
    now_ms: int
    definition: bytes
    source: str
    first: int
    stop: int


@lru_cache(maxsize=constants.TABLES_MAX)
def decode_table_definition(definition: bytes) -> StickTable:
    """Decodes a stick table definition. Raises InvalidArgument if it is invalid or not in the canonical encoding
    produced by `table_bytes`."""
    try:
        table, unknown = read_table(definition)
    except StickError as error:
        raise InvalidArgument("table", str(error)) from None
    if unknown:
        raise InvalidArgument("table", f"its data types {', '.join(map(str, unknown))} are not known")
    if table.expire_ms > constants.EXPIRE_MS_MAX:
        raise InvalidArgument("table", f"the expiry is {table.expire_ms} ms; the maximum is {constants.EXPIRE_MS_MAX}")
    if table_bytes(table) != definition:
        raise InvalidArgument("table", "the definition is not in canonical encoding")
    return table


def check_name(name: str, field: str) -> bytes:
    """Validates a name and returns its UTF-8 encoding. Raises InvalidArgument for `field` if it is invalid."""
    try:
        data = name.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(field, "is not UTF-8") from None
    if len(data) > stick_constants.SOURCE_BYTES_MAX:
        raise InvalidArgument(field, f"has {len(data)} bytes; at most {stick_constants.SOURCE_BYTES_MAX}")
    return data


def encode_stick_put(now_ms: int, definition: bytes, source: str, writer: str, batch: Buffer, seen: int = 0) -> bytes:
    """Encodes the body of a stick table put command. `StickTablePut` describes `seen`."""
    names = (
        encode_prefixed_bytes(definition),
        encode_prefixed_bytes(check_name(source, "source")),
        encode_prefixed_bytes(check_name(writer, "writer")),
    )
    head = _U64.pack(now_ms | _HAS_SEEN_FLAG) + _U64.pack(seen) if seen else _U64.pack(now_ms)
    return b"".join((head, *names, batch))


def decode_stick_put(body: memoryview, *, allow_seen: bool = True) -> StickTablePut:
    (time_field,) = _unpack(_U64, body, 0)
    has_seen, offset = allow_seen and time_field >= _HAS_SEEN_FLAG, _U64.size
    now_ms, seen = _check_timestamp(time_field - _HAS_SEEN_FLAG if has_seen else time_field), 0
    if has_seen:
        (seen,) = _unpack(_U64, body, offset)
        offset += _U64.size
    definition, offset = decode_prefixed_bytes(body, offset)
    source, offset = read_name(body, offset, "source")
    writer, offset = read_name(body, offset, "writer")
    return StickTablePut(now_ms, definition, source, writer, body[offset:], seen)


def encode_stick_clear(command: StickTableClear) -> bytes:
    if len(command.keys) > constants.CLEAR_KEYS_MAX:
        raise InvalidArgument(
            "key", f"has {len(command.keys)} keys; at most {constants.CLEAR_KEYS_MAX} can be cleared in one request"
        )
    source = check_name(command.source or "", "source")
    parts = [
        _U64.pack(command.now_ms),
        encode_prefixed_bytes(check_name(command.name, "table")),
        bytes((command.source is not None,)),
    ]
    parts += (encode_prefixed_bytes(source), bytes((len(command.keys),)))
    parts += [bytes((kind,)) + encode_prefixed_bytes(key) for kind, key in command.keys]
    parts += [_U64.pack(stamp) for stamp in command.stamps]
    return b"".join(parts)


def decode_stick_clear(body: memoryview) -> StickTableClear:
    """Decodes the body of a stick table clear command."""
    now_ms = _check_timestamp(_unpack(_U64, body, 0)[0])
    name, offset = read_name(body, _U64.size, "table")
    is_single_source = _read_byte(body, offset)
    source, offset = read_name(body, offset + 1, "source")
    keys, offset = _read_keys(bytes(body), offset + 1, _read_byte(body, offset))
    stamps: tuple[int, ...] = ()
    if len(body) == offset + _U64.size * len(keys):
        stamps, offset = struct.unpack_from(f">{len(keys)}Q", body, offset), len(body)
    if offset != len(body):
        raise InvalidArgument("body", f"has {len(body)} bytes, {offset} are expected")
    return StickTableClear(now_ms, name, source if is_single_source else None, keys, stamps)


def _read_keys(body: bytes, offset: int, count: int) -> tuple[list[tuple[int, bytes]], int]:
    """Decodes `count` typed keys and returns them with the next offset. Takes bytes rather than a memoryview for speed,
    because a drained server may have many keys."""
    keys: list[tuple[int, bytes]] = []
    for _ in range(count):
        key, end = decode_prefixed_bytes(body, offset + 1)
        keys.append((body[offset], key))
        offset = end
    return keys, offset


def encode_stick_expire(command: StickTableExpire) -> bytes:
    rows = _EXPIRE_HEADER.pack(command.now_ms, command.first, command.stop)
    return rows + encode_prefixed_bytes(command.definition) + encode_prefixed_bytes(command.source.encode())


def decode_stick_expire(body: memoryview) -> StickTableExpire:
    now_ms, first, stop = _unpack(_EXPIRE_HEADER, body, 0)
    definition, offset = decode_prefixed_bytes(body, _EXPIRE_HEADER.size)
    source, offset = read_name(body, offset, "source")
    if offset != len(body) or not 0 <= stop - first <= table_constants.FLOW_EXPIRE_ROWS_MAX:
        raise InvalidArgument("rows", f"{first} to {stop} is not a valid row range")
    return StickTableExpire(now_ms, definition, source, first, stop)


def _unpack(layout: struct.Struct, body: memoryview, offset: int) -> tuple[int, ...]:
    if len(body) < offset + layout.size:
        raise InvalidArgument("body", "is truncated")
    return layout.unpack_from(body, offset)


def _check_timestamp(now_ms: int) -> int:
    if now_ms > constants.NOW_MS_MAX:
        raise InvalidArgument("now", f"{now_ms} ms is not a valid timestamp")
    return now_ms


def _read_byte(body: memoryview, offset: int) -> int:
    if offset >= len(body):
        raise InvalidArgument("body", "is truncated")
    return body[offset]


def read_name(body: memoryview, offset: int, field: str) -> tuple[str, int]:
    data, offset = decode_prefixed_bytes(body, offset)
    if len(data) > stick_constants.SOURCE_BYTES_MAX:
        raise InvalidArgument(field, f"has {len(data)} bytes; at most {stick_constants.SOURCE_BYTES_MAX}")
    try:
        return data.decode(), offset
    except UnicodeDecodeError:
        raise InvalidArgument(field, "is not UTF-8") from None


class StickTableChange(NamedTuple):
    """A write to or clear of one stick table, as sent to watchers and other datacenters."""

    table: StickTable
    definition: bytes
    """The encoded form of `table` (`table_bytes`)."""
    source: str
    batch: Buffer = b""
    """The entries as written: a view into the log entry, not a copy. Empty if the whole table was cleared."""
    stamp: int = 0
    """The timestamp of all entries, if the batch has none of its own. For a table clear, entries with a greater
    timestamp are kept."""
    writer: str = ""
    """The writer's self-reported name."""
    via: str = ""
    """The datacenter that the change was received from, or "" for a local change."""
    from_full_sync: bool = False
    """Whether the change arrived in a full sync, in which case it may have originated in any datacenter."""
    incarnation: int = 0
    """The incarnation of the cluster that the change was received from, or 0 for a local change."""
    removed_batches: Sequence[bytes] | None = None
    """Batches of the removed entries, if a table clear kept newer ones. Other datacenters receive the timestamp
    instead, because their entries may differ."""

    @property
    def size_bytes(self) -> int:
        return len(self.batch) + len(self.definition) + sum(map(len, self.removed_batches or ()))

    @property
    def export_origin(self) -> str:
        """Returns the datacenter in whose change stream this change is exported, or "" for the local stream, which all
        datacenters subscribe to.

        Changes from a full sync go in the local stream. They may have originated in any datacenter, including one whose
        stream the subscriber does not request from this cluster."""
        return "" if self.from_full_sync else self.via

    def to_watch_changes(self) -> Sequence[StickTableChange]:
        """Returns the change in the form sent to watchers, which do not compare timestamps."""
        return (
            (self,)
            if self.removed_batches is None
            else [self._replace(batch=batch, removed_batches=None) for batch in self.removed_batches]
        )
