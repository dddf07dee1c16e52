"""Encodes and decodes the bodies of the commands that modify stick tables. All integers are big endian:

    name   = u16 length | bytes
    put    = u64 now (Unix ms) | definition | source | writer | batch
    clear  = u64 now | table name | u8 single source | source | u8 keys | (u8 key type | key)… | [u64 stamp]…
    expire = u64 now | u32 first row | u32 end row (exclusive) | definition | source

`definition`, `source` and `writer` are encoded as names. A clear without keys clears the whole table.

From cluster version 3 on, the highest bit of a put's `now` may be set, in which case `u64 seen` follows it. A clear may
also carry timestamps, in which case it removes only entries that still have theirs."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from rocinante.errors import InvalidArgument
from rocinante.state.sticks import bounds
from rocinante.sticks import StickError, StickTable, read_table, table_bytes
from rocinante.sticks import bounds as stick_bounds
from rocinante.sticks.batch import Buffer
from rocinante.tables import bounds as table_bounds
from rocinante.tables.flow_commands import read_text, write_text

_NOW: Final = struct.Struct(">Q")
_ROWS: Final = struct.Struct(">QII")
_HAS_SEEN: Final = 1 << 63
"""Flag in the time field of a put that indicates that `seen` follows."""


class StickPut(NamedTuple):
    now_ms: int
    definition: bytes
    source: str
    writer: str
    batch: Buffer
    seen: int = 0
    """The greatest timestamp that the writer had seen in this table. The write does not override a clear with a greater
    timestamp. 0 means that it overrides any clear."""


class StickClear(NamedTuple):
    now_ms: int
    name: str
    source: str | None
    """The source whose tables are cleared, or None for all sources."""
    keys: Sequence[tuple[int, bytes]]
    """The keys to clear, as (key type, key) pairs. If empty, the whole table is cleared."""
    stamps: Sequence[int] = ()
    """The timestamps of the entries as the caller saw them. Entries rewritten since then are kept. If empty, all given
    keys are cleared."""


class StickExpire(NamedTuple):
    now_ms: int
    definition: bytes
    source: str
    first: int
    stop: int


def table_of(definition: Buffer) -> StickTable:
    """Decodes a stick table definition. Raises InvalidArgument if it is invalid or not in the canonical encoding
    produced by `table_bytes`."""
    try:
        table, unknown = read_table(definition)
    except StickError as error:
        raise InvalidArgument("table", str(error)) from None
    if unknown:
        raise InvalidArgument("table", f"its data types {', '.join(map(str, unknown))} are not known")
    if table.expire_ms > bounds.EXPIRE_MS_MAX:
        raise InvalidArgument(
            "table", f"its entries live for {table.expire_ms} ms, at most {bounds.EXPIRE_MS_MAX} can be"
        )
    if table_bytes(table) != bytes(definition):
        raise InvalidArgument("table", "its definition is not written as it should be")
    return table


def check_name(name: str, field: str) -> bytes:
    """Validates a name and returns its UTF-8 encoding. Raises InvalidArgument for `field` if it is invalid."""
    try:
        data = name.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(field, "is not UTF-8") from None
    if len(data) > stick_bounds.SOURCE_BYTES_MAX:
        raise InvalidArgument(field, f"has {len(data)} bytes; at most {stick_bounds.SOURCE_BYTES_MAX}")
    return data


def encode_put(now_ms: int, definition: bytes, source: str, writer: str, batch: Buffer, seen: int = 0) -> bytes:
    """Encodes the body of a stick table put command. `StickPut` describes `seen`."""
    names = (write_text(definition), write_text(check_name(source, "source")), write_text(check_name(writer, "writer")))
    head = _NOW.pack(now_ms | _HAS_SEEN) + _NOW.pack(seen) if seen else _NOW.pack(now_ms)
    return b"".join((head, *names, batch))


def read_put(body: memoryview, *, may_have_seen: bool = True) -> StickPut:
    (first,) = _unpack(_NOW, body, 0)
    has_seen, at = may_have_seen and first >= _HAS_SEEN, _NOW.size
    now_ms, seen = _check_now(first - _HAS_SEEN if has_seen else first), 0
    if has_seen:
        (seen,) = _unpack(_NOW, body, at)
        at += _NOW.size
    definition, at = read_text(body, at)
    source, at = read_name(body, at, "source")
    writer, at = read_name(body, at, "writer")
    return StickPut(now_ms, definition, source, writer, body[at:], seen)


def encode_clear(asked: StickClear) -> bytes:
    if len(asked.keys) > bounds.CLEAR_KEYS_MAX:
        raise InvalidArgument("key", f"has {len(asked.keys)} keys; at most {bounds.CLEAR_KEYS_MAX} can be cleared in one request")
    source = check_name(asked.source or "", "source")
    parts = [_NOW.pack(asked.now_ms), write_text(check_name(asked.name, "table")), bytes((asked.source is not None,))]
    parts += (write_text(source), bytes((len(asked.keys),)))
    parts += [bytes((kind,)) + write_text(key) for kind, key in asked.keys]
    parts += [_NOW.pack(stamp) for stamp in asked.stamps]
    return b"".join(parts)


def read_clear(body: memoryview, *, as_seen: bool = True) -> StickClear:
    """Decodes the body of a stick table clear command. `allow_stamps` specifies whether it may contain timestamps."""
    now_ms = _check_now(_unpack(_NOW, body, 0)[0])
    name, at = read_name(body, _NOW.size, "table")
    is_one = _byte(body, at)
    source, at = read_name(body, at + 1, "source")
    keys, at = _read_keys(bytes(body), at + 1, _byte(body, at))
    stamps: tuple[int, ...] = ()
    if as_seen and len(body) == at + _NOW.size * len(keys):
        stamps, at = struct.unpack_from(f">{len(keys)}Q", body, at), len(body)
    if at != len(body):
        raise InvalidArgument("body", f"has {len(body)} bytes, {at} are expected")
    return StickClear(now_ms, name, source if is_one else None, keys, stamps)


def _read_keys(body: bytes, at: int, count: int) -> tuple[list[tuple[int, bytes]], int]:
    """Decodes `count` typed keys and returns them with the next offset. Takes bytes rather than a memoryview for speed,
    because a drained server may have many keys."""
    keys: list[tuple[int, bytes]] = []
    for _ in range(count):
        key, end = read_text(body, at + 1)
        keys.append((body[at], key))
        at = end
    return keys, at


def encode_expire(asked: StickExpire) -> bytes:
    rows = _ROWS.pack(asked.now_ms, asked.first, asked.stop)
    return rows + write_text(asked.definition) + write_text(asked.source.encode())


def read_expire(body: memoryview) -> StickExpire:
    now_ms, first, stop = _unpack(_ROWS, body, 0)
    definition, at = read_text(body, _ROWS.size)
    source, at = read_name(body, at, "source")
    if at != len(body) or not 0 <= stop - first <= table_bounds.FLOW_EXPIRE_ROWS_MAX:
        raise InvalidArgument("rows", f"{first} to {stop} cannot be")
    return StickExpire(now_ms, definition, source, first, stop)


def _unpack(layout: struct.Struct, body: memoryview, at: int) -> tuple[int, ...]:
    if len(body) < at + layout.size:
        raise InvalidArgument("body", "is cut off")
    return layout.unpack_from(body, at)


def _check_now(now_ms: int) -> int:
    if now_ms > bounds.NOW_MS_MAX:
        raise InvalidArgument("now", f"{now_ms} ms is no time")
    return now_ms


def _byte(body: memoryview, at: int) -> int:
    if at >= len(body):
        raise InvalidArgument("body", "is cut off")
    return body[at]


def read_name(body: memoryview, at: int, field: str) -> tuple[str, int]:
    data, at = read_text(body, at)
    if len(data) > stick_bounds.SOURCE_BYTES_MAX:
        raise InvalidArgument(field, f"has {len(data)} bytes; at most {stick_bounds.SOURCE_BYTES_MAX}")
    try:
        return data.decode(), at
    except UnicodeDecodeError:
        raise InvalidArgument(field, "is not UTF-8") from None


class StickChange(NamedTuple):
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
    by_anybody: bool = False
    """Whether the change arrived in a full sync, in which case it may have originated in any datacenter."""
    incarnation: int = 0
    """The incarnation of the cluster that the change was received from, or 0 for a local change."""
    gone: Sequence[bytes] | None = None
    """Batches of the removed entries, if a table clear kept newer ones. Other datacenters receive the timestamp
    instead, because their entries may differ."""

    @property
    def size_bytes(self) -> int:
        return len(self.batch) + len(self.definition) + sum(map(len, self.gone or ()))

    @property
    def told_as(self) -> str:
        """Returns the datacenter in whose change stream this change is exported, or "" for the local stream, which all
        datacenters subscribe to.

        Changes from a full sync go in the local stream. They may have originated in any datacenter, including one whose
        stream the subscriber does not request from this cluster."""
        return "" if self.by_anybody else self.via

    def watched(self) -> Sequence[StickChange]:
        """Returns the change in the form sent to watchers, which do not compare timestamps."""
        return (self,) if self.gone is None else [self._replace(batch=batch, gone=None) for batch in self.gone]
