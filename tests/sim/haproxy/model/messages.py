"""Encodes and parses messages of the peers protocol as HAProxy does (src/peers.c)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from rocinante.sticks import Column, KeyType, Shape, StickError, StickTable, read_varint, varint

from .table import U32, Entry, Rate, Table, Value

RESYNC: Final = b"\x00\x00"
FINISHED: Final = b"\x00\x01"
PARTIAL: Final = b"\x00\x02"
CONFIRM: Final = b"\x00\x03"
HEARTBEAT: Final = b"\x00\x04"
STICK: Final = 10
UPDATE, NEXT_UPDATE, DEFINE, SWITCH, ACK, TIMED_UPDATE, NEXT_TIMED_UPDATE = range(0x80, 0x87)
NUMBERED: Final = (UPDATE, TIMED_UPDATE)
TIMED: Final = (TIMED_UPDATE, NEXT_TIMED_UPDATE)
UPDATES: Final = (UPDATE, NEXT_UPDATE, TIMED_UPDATE, NEXT_TIMED_UPDATE)
NAMES_MAX: Final = 128
"""Number of strings in the dictionary cache of a connection."""


class Malformed(Exception):
    """A protocol error that makes HAProxy close the connection."""


@dataclass(slots=True)
class Names:
    """The dictionary cache of one connection (`struct dcache`), which maps server names to IDs in each direction."""

    told: list[str | None] = field(default_factory=lambda: [None] * NAMES_MAX)
    next: int = 0
    heard: dict[int, str] = field(default_factory=dict)

    def say(self, name: str) -> bytes:
        if not name:
            return b"\0"
        if name in self.told:
            number = varint(self.told.index(name) + 1)
            return varint(len(number)) + number
        number, self.told[self.next] = varint(self.next + 1), name
        self.next = (self.next + 1) % NAMES_MAX
        said = number + varint(len(name)) + name.encode()
        return varint(len(said)) + said

    def hear(self, said: bytes) -> str | None:
        """Decodes a dictionary entry. Returns None for an unknown ID, in which case the table entry keeps its value.
        Raises `MalformedMessage`."""
        number, at = read_varint(said, 0)
        if not 0 < number <= NAMES_MAX:
            raise Malformed(f"invalid dictionary ID {number}")
        if at == len(said):
            return self.heard.get(number)
        length, at = read_varint(said, at)
        if at + length > len(said):
            raise Malformed("truncated dictionary entry")
        name = self.heard[number] = said[at : at + length].decode()
        return name


def frame(kind: int, body: bytes) -> bytes:
    return bytes((STICK, kind)) + varint(len(body)) + body


def _key(table: StickTable, key: bytes) -> bytes:
    return varint(len(key)) + key if table.key_type is KeyType.STRING else key


def update(table: Table, entry: Entry, number: int, names: Names, *, numbered: bool, timed: bool) -> bytes:
    """Encodes an update message for an entry. Without `with_id`, the update is incremental and has the next ID."""
    now_ms = table.now_ms()
    body = number.to_bytes(4) if numbered else b""
    if timed:
        body += (max(entry.ends_ms - now_ms, 0) if table.definition.expire_ms else 0).to_bytes(4)
    body += _key(table.definition, entry.key)
    for column in table.definition.columns:
        value = entry.values[column.type.name]
        if isinstance(value, str):
            body += names.say(value)
        elif column.type.is_array:
            assert isinstance(value, tuple)
            body += b"".join(_number(item, now_ms) for item in value)
        else:
            body += _number(value, now_ms)  # type: ignore[arg-type]  # arrays are handled above
    kind = (TIMED_UPDATE if timed else UPDATE) + (not numbered)
    return frame(kind, body)


def _number(value: int | Rate, now_ms: int) -> bytes:
    if isinstance(value, int):
        return varint(value)
    began_ms, current, previous = value
    return varint((now_ms - began_ms) & U32) + varint(current) + varint(previous)


@dataclass(slots=True)
class Read:
    """A parsed update message."""

    number: int | None
    left_ms: int | None
    key: bytes
    values: dict[str, Value]


def read_update(table: StickTable, sent: StickTable, kind: int, body: bytes, names: Names, now_ms: int) -> Read:
    """Parses an update message. `table` is HAProxy's definition of the table and `remote_table` is the peer's. Raises
    `MalformedMessage`."""
    at, number, left_ms = 0, None, None
    try:
        if kind in NUMBERED:
            number, at = int.from_bytes(body[:4]), 4
        if kind in TIMED:
            left_ms, at = int.from_bytes(body[at : at + 4]), at + 4
        length = table.key_bytes
        if table.key_type is KeyType.STRING:
            length, at = read_varint(body, at)
        key, at = body[at : at + length], at + length
        if at > len(body):
            raise Malformed("truncated key")
        values: dict[str, Value] = {}
        for column in sent.columns:
            value, at = _value(column, body, at, names, now_ms)
            if value is not None:
                values[column.type.name] = value
    except StickError as error:
        raise Malformed(str(error)) from None
    if at != len(body):
        raise Malformed(f"{len(body) - at} trailing bytes after an update")
    return Read(number, left_ms, key, values)


def _value(column: Column, body: bytes, at: int, names: Names, now_ms: int) -> tuple[Value | None, int]:
    if column.type.shape is Shape.TEXT:
        length, at = read_varint(body, at)
        if at + length > len(body):
            raise Malformed("truncated dictionary entry")
        return (names.hear(body[at : at + length]) if length else None), at + length
    items: list[int | Rate] = []
    for _ in range(column.items):
        first, at = read_varint(body, at)
        if column.type.shape is Shape.RATE:
            current, at = read_varint(body, at)
            previous, at = read_varint(body, at)
            items.append(((now_ms - first) & ~1, current, previous))
        else:
            items.append(first)
    return (tuple(items) if column.type.is_array else items[0]), at


def next_frame(data: bytes) -> tuple[int, int, bytes, int] | None:
    """Returns the class, type, body and end offset of the first message, or None if it is incomplete."""
    if len(data) < 2:
        return None
    if data[1] < 0x80:
        return data[0], data[1], b"", 2
    try:
        length, at = read_varint(data, 2)
    except StickError:
        return None
    if at + length > len(data):
        return None
    return data[0], data[1], data[at : at + length], at + length
