"""Encodes and parses messages of the peers protocol as HAProxy does (src/peers.c)."""

from dataclasses import dataclass, field
from typing import Final

from rocinante.stick_tables import Column, KeyType, Shape, StickError, StickTable, read_varint, varint

from .table import U32_MASK, ColumnValue, FrequencyCounter, StickEntry, TableModel

RESYNC_REQUEST: Final = b"\x00\x00"
RESYNC_FINISHED: Final = b"\x00\x01"
RESYNC_PARTIAL: Final = b"\x00\x02"
RESYNC_CONFIRM: Final = b"\x00\x03"
HEARTBEAT: Final = b"\x00\x04"
CLASS_STICKTABLE: Final = 10
UPDATE, INCUPDATE, DEFINE, SWITCH, ACK, UPDATE_TIMED, INCUPDATE_TIMED = range(0x80, 0x87)
TYPES_WITH_ID: Final = (UPDATE, UPDATE_TIMED)
TIMED_TYPES: Final = (UPDATE_TIMED, INCUPDATE_TIMED)
UPDATE_TYPES: Final = (UPDATE, INCUPDATE, UPDATE_TIMED, INCUPDATE_TIMED)
DCACHE_ENTRIES_MAX: Final = 128
"""Number of strings in the dictionary cache of a connection."""


class MalformedMessage(Exception):
    """A protocol error that makes HAProxy close the connection."""


@dataclass(slots=True)
class DictionaryCache:
    """The dictionary cache of one connection (`struct dcache`), which maps server names to IDs in each direction."""

    sent_names: list[str | None] = field(default_factory=lambda: [None] * DCACHE_ENTRIES_MAX)
    next_slot: int = 0
    received_names: dict[int, str] = field(default_factory=dict)

    def encode_name(self, name: str) -> bytes:
        if not name:
            return b"\0"
        if name in self.sent_names:
            entry_id = varint(self.sent_names.index(name) + 1)
            return varint(len(entry_id)) + entry_id
        entry_id, self.sent_names[self.next_slot] = varint(self.next_slot + 1), name
        self.next_slot = (self.next_slot + 1) % DCACHE_ENTRIES_MAX
        encoded = entry_id + varint(len(name)) + name.encode()
        return varint(len(encoded)) + encoded

    def decode_name(self, encoded: bytes) -> str | None:
        """Decodes a dictionary entry. Returns None for an unknown ID, in which case the table entry keeps its value.
        Raises `MalformedMessage`."""
        entry_id, offset = read_varint(encoded, 0)
        if not 0 < entry_id <= DCACHE_ENTRIES_MAX:
            raise MalformedMessage(f"invalid dictionary ID {entry_id}")
        if offset == len(encoded):
            return self.received_names.get(entry_id)
        length, offset = read_varint(encoded, offset)
        if offset + length > len(encoded):
            raise MalformedMessage("truncated dictionary entry")
        name = self.received_names[entry_id] = encoded[offset : offset + length].decode()
        return name


def encode_frame(message_type: int, body: bytes) -> bytes:
    return bytes((CLASS_STICKTABLE, message_type)) + varint(len(body)) + body


def _encode_key(table: StickTable, key: bytes) -> bytes:
    return varint(len(key)) + key if table.key_type is KeyType.STRING else key


def encode_update(
    table: TableModel, entry: StickEntry, update_id: int, dictionary: DictionaryCache, *, with_id: bool, timed: bool
) -> bytes:
    """Encodes an update message for an entry. Without `with_id`, the update is incremental and has the next ID."""
    now_ms = table.now_ms()
    body = update_id.to_bytes(4) if with_id else b""
    if timed:
        body += (max(entry.expires_ms - now_ms, 0) if table.definition.expire_ms else 0).to_bytes(4)
    body += _encode_key(table.definition, entry.key)
    for column in table.definition.columns:
        value = entry.values[column.type.name]
        if isinstance(value, str):
            body += dictionary.encode_name(value)
        elif column.type.is_array:
            assert isinstance(value, tuple)
            body += b"".join(_encode_number(item, now_ms) for item in value)
        else:
            body += _encode_number(value, now_ms)  # type: ignore[arg-type]  # arrays are handled above
    message_type = (UPDATE_TIMED if timed else UPDATE) + (not with_id)
    return encode_frame(message_type, body)


def _encode_number(value: int | FrequencyCounter, now_ms: int) -> bytes:
    if isinstance(value, int):
        return varint(value)
    period_start_ms, current, previous = value
    return varint((now_ms - period_start_ms) & U32_MASK) + varint(current) + varint(previous)


@dataclass(slots=True)
class ParsedUpdate:
    """A parsed update message."""

    update_id: int | None
    left_ms: int | None
    key: bytes
    values: dict[str, ColumnValue]


def parse_update(
    table: StickTable,
    remote_table: StickTable,
    message_type: int,
    body: bytes,
    dictionary: DictionaryCache,
    now_ms: int,
) -> ParsedUpdate:
    """Parses an update message. `table` is HAProxy's definition of the table and `remote_table` is the peer's. Raises
    `MalformedMessage`."""
    offset, update_id, left_ms = 0, None, None
    try:
        if message_type in TYPES_WITH_ID:
            update_id, offset = int.from_bytes(body[:4]), 4
        if message_type in TIMED_TYPES:
            left_ms, offset = int.from_bytes(body[offset : offset + 4]), offset + 4
        length = table.key_bytes
        if table.key_type is KeyType.STRING:
            length, offset = read_varint(body, offset)
        key, offset = body[offset : offset + length], offset + length
        if offset > len(body):
            raise MalformedMessage("truncated key")
        values: dict[str, ColumnValue] = {}
        for column in remote_table.columns:
            value, offset = _parse_value(column, body, offset, dictionary, now_ms)
            if value is not None:
                values[column.type.name] = value
    except StickError as error:
        raise MalformedMessage(str(error)) from None
    if offset != len(body):
        raise MalformedMessage(f"{len(body) - offset} trailing bytes after an update")
    return ParsedUpdate(update_id, left_ms, key, values)


def _parse_value(
    column: Column, body: bytes, offset: int, dictionary: DictionaryCache, now_ms: int
) -> tuple[ColumnValue | None, int]:
    if column.type.shape is Shape.TEXT:
        length, offset = read_varint(body, offset)
        if offset + length > len(body):
            raise MalformedMessage("truncated dictionary entry")
        return (dictionary.decode_name(body[offset : offset + length]) if length else None), offset + length
    items: list[int | FrequencyCounter] = []
    for _ in range(column.items):
        first, offset = read_varint(body, offset)
        if column.type.shape is Shape.RATE:
            current, offset = read_varint(body, offset)
            previous, offset = read_varint(body, offset)
            items.append(((now_ms - first) & ~1, current, previous))
        else:
            items.append(first)
    return (tuple(items) if column.type.is_array else items[0]), offset


def parse_frame(data: bytes) -> tuple[int, int, bytes, int] | None:
    """Returns the class, type, body and end offset of the first message, or None if it is incomplete."""
    if len(data) < 2:
        return None
    if data[1] < 0x80:
        return data[0], data[1], b"", 2
    try:
        length, offset = read_varint(data, 2)
    except StickError:
        return None
    if offset + length > len(data):
        return None
    return data[0], data[1], data[offset : offset + length], offset + length
