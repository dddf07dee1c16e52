"""Encodes and decodes the bodies of the commands that change stick tables. Big endian:

name  = u16 length | bytes
put   = u64 now (unix ms) | definition | source | writer | batch      definition, source, writer: names
        from rules 3 on `now` may have its highest bit set: then `u64 seen` follows it
clear = u64 now | table's name | u8 only one source | source | u8 keys | (u8 key type | key)… | [u64 stamp]…
        no keys: the whole table; with stamps (from rules 3 on): only entries that still have their stamp
expire = u64 now | u32 first row | u32 row after the last | definition | source
"""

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
"""Set in the time of a put if `seen` follows it."""


class StickPut(NamedTuple):
    now_ms: int
    definition: bytes
    source: str
    writer: str
    batch: Buffer
    seen: int = 0
    """The greatest stamp that the writer knew in this table. The write does not replace a clear with a greater stamp.
    0: it counts whatever was cleared."""


class StickClear(NamedTuple):
    now_ms: int
    name: str
    source: str | None
    """The source whose tables are cleared; None: all sources."""
    keys: Sequence[tuple[int, bytes]]
    """The keys to clear, each with the type of the table's keys. Empty: the whole table."""
    stamps: Sequence[int] = ()
    """The stamps of the entries as the caller saw them. Entries that were written since then stay. Empty: all of the
    keys are cleared."""


class StickExpire(NamedTuple):
    now_ms: int
    definition: bytes
    source: str
    first: int
    stop: int


def table_of(definition: Buffer) -> StickTable:
    """Decodes a definition. Raises InvalidArgument if `table_bytes` would encode it differently."""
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
    """The encoded name. Raises InvalidArgument if it is not valid."""
    try:
        data = name.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(field, "is not UTF-8") from None
    if len(data) > stick_bounds.SOURCE_BYTES_MAX:
        raise InvalidArgument(field, f"has {len(data)} bytes; at most {stick_bounds.SOURCE_BYTES_MAX}")
    return data


def encode_put(now_ms: int, definition: bytes, source: str, writer: str, batch: Buffer, seen: int = 0) -> bytes:
    """`seen` is that of `StickPut`."""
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
        raise InvalidArgument("key", f"{len(asked.keys)} at a time; at most {bounds.CLEAR_KEYS_MAX}")
    source = check_name(asked.source or "", "source")
    parts = [_NOW.pack(asked.now_ms), write_text(check_name(asked.name, "table")), bytes((asked.source is not None,))]
    parts += (write_text(source), bytes((len(asked.keys),)))
    parts += [bytes((kind,)) + write_text(key) for kind, key in asked.keys]
    parts += [_NOW.pack(stamp) for stamp in asked.stamps]
    return b"".join(parts)


def read_clear(body: memoryview, *, as_seen: bool = True) -> StickClear:
    """`as_seen` says whether the body may have stamps."""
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
    """Decodes keys. It works on bytes, because a drained server may have many."""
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
    table: StickTable
    definition: bytes
    """The encoded `table` (`table_bytes`)."""
    source: str
    batch: Buffer = b""
    """The entries as they were written. It is a view into the log entry, not a copy. Empty: the whole table was
    cleared."""
    stamp: int = 0
    """The stamp of all entries, if the batch has no stamps. For a cleared table: entries with a greater stamp stay."""
    writer: str = ""
    """The name by which the writer calls itself."""
    via: str = ""
    """The datacenter from which the change came; "": it was made here."""
    by_anybody: bool = False
    """Whether the change came with a datacenter's whole table. Then any datacenter may have made it."""
    incarnation: int = 0
    """The incarnation of the cluster from which the change came; 0: it was made here."""
    gone: Sequence[bytes] | None = None
    """If newer entries stay in a cleared table: batches with the entries that were removed. Other datacenters get the
    stamp instead, because they may have other entries."""

    @property
    def size_bytes(self) -> int:
        return len(self.batch) + len(self.definition) + sum(map(len, self.gone or ()))

    @property
    def told_as(self) -> str:
        """The datacenter under whose changes other datacenters get this one; "": under those of this datacenter, which
        all of them request. A change that came with a whole table is among the latter: any datacenter may have made it,
        even one whose changes the reader does not request here."""
        return "" if self.by_anybody else self.via

    def watched(self) -> Sequence[StickChange]:
        """The change for watchers, who do not compare stamps."""
        return (self,) if self.gone is None else [self._replace(batch=batch, gone=None) for batch in self.gone]
