"""Stick table definitions: the key type, the columns and the entry TTL, and their encoding in the HAProxy peers
protocol."""

from collections.abc import Iterator
from enum import Enum
from typing import Final, NamedTuple

from rocinante.stick_tables import constants
from rocinante.stick_tables.errors import StickError
from rocinante.stick_tables.keys import EXPECTED_KEY_FORMATS, KeyType, format_stick_key, parse_key_candidates
from rocinante.stick_tables.varints import read_varint, varint

FIXED_KEY_BYTES: Final = {KeyType.INT: 4, KeyType.IPV4: 4, KeyType.IPV6: 16}
"""Key length in bytes for each fixed-length key type."""


class Shape(Enum):
    """The kind of value that a stick table column holds."""

    NUMBER = "number"
    RATE = "rate"
    """A frequency counter: milliseconds since the current period started, the current period's count, and the previous
    period's count."""
    TEXT = "text"


class DataType(NamedTuple):
    """An HAProxy stick table data type, such as `gpc0` or `http_req_rate`."""

    number: int
    """The data type's bit in a table definition. It also determines the column's position in an entry's data."""
    name: str
    shape: Shape = Shape.NUMBER
    is_array: bool = False


TYPES: Final = {
    data_type.number: data_type
    for data_type in (
        DataType(0, "server_id"),
        DataType(1, "gpt0"),
        DataType(2, "gpc0"),
        DataType(3, "gpc0_rate", Shape.RATE),
        DataType(4, "conn_cnt"),
        DataType(5, "conn_rate", Shape.RATE),
        DataType(6, "conn_cur"),
        DataType(7, "sess_cnt"),
        DataType(8, "sess_rate", Shape.RATE),
        DataType(9, "http_req_cnt"),
        DataType(10, "http_req_rate", Shape.RATE),
        DataType(11, "http_err_cnt"),
        DataType(12, "http_err_rate", Shape.RATE),
        DataType(13, "bytes_in_cnt"),
        DataType(14, "bytes_in_rate", Shape.RATE),
        DataType(15, "bytes_out_cnt"),
        DataType(16, "bytes_out_rate", Shape.RATE),
        DataType(17, "gpc1"),
        DataType(18, "gpc1_rate", Shape.RATE),
        DataType(19, "server_key", Shape.TEXT),
        DataType(20, "http_fail_cnt"),
        DataType(21, "http_fail_rate", Shape.RATE),
        DataType(22, "gpt", is_array=True),
        DataType(23, "gpc", is_array=True),
        DataType(24, "gpc_rate", Shape.RATE, is_array=True),
        DataType(25, "glitch_cnt"),
        DataType(26, "glitch_rate", Shape.RATE),
    )
}

SERVER_COLUMNS: Final = frozenset(("server_id", "server_key"))
"""Names of the columns that identify the server that a client sticks to."""
TAG_COLUMNS: Final = frozenset(("gpt0", "gpt"))
"""Names of the columns that hold tags rather than counters."""


class Column(NamedTuple):
    """A stick table column: a data type with its array length and rate period."""

    type: DataType
    items: int = 1
    """Number of items if the column is an array."""
    period_ms: int = 0
    """Measurement period if the column is a rate."""

    @property
    def numbers(self) -> int:
        """Number of integers that this column occupies in an entry's data."""
        return self.items * (3 if self.type.shape is Shape.RATE else 1)


class StickTable(NamedTuple):
    """The definition of a stick table. Two definitions refer to the same table only if all fields are equal."""

    name: str
    key_type: KeyType
    key_bytes: int
    """Maximum key length. For string keys it is one more than the longest key, following HAProxy's convention."""
    expire_ms: int
    """TTL of an entry after its last write, or 0 if the HAProxy configuration sets no expiry."""
    columns: tuple[Column, ...]
    """The table's columns, sorted by data type number."""

    @property
    def longest_key(self) -> int:
        """Maximum length of a valid key, in bytes."""
        return self.key_bytes - (self.key_type is KeyType.STRING)

    def key(self, text: str) -> bytes:
        """Parses a key from its string form into bytes. Raises StickError."""
        return self.keys(text)[0]

    def keys(self, text: str) -> list[bytes]:
        """Returns all keys that `key_text`, a terminal or HAProxy could display as this string. The first, and usually
        the only one, is the literal interpretation. Raises StickError."""
        try:
            candidates = parse_key_candidates(self.key_type, text)
        except OverflowError, ValueError:
            raise StickError("key", f"{text!r}: expected {EXPECTED_KEY_FORMATS[self.key_type]}") from None
        if len(candidates) > 1:
            candidates = [key for key in candidates if self.has(key)] or candidates[:1]
        self.check_key(candidates[0])
        return candidates

    def key_text(self, key: bytes) -> str:
        """Formats a binary key as a string. This is the inverse of `key`."""
        return format_stick_key(self.key_type, key)

    def has(self, key: bytes) -> bool:
        """Returns whether a key is valid for this table."""
        try:
            self.check_key(key)
        except StickError:
            return False
        return True

    def check_key(self, key: bytes) -> None:
        """Raises StickError if a key is not valid for this table."""
        if self.key_type is KeyType.STRING:
            if len(key) >= self.key_bytes:
                raise StickError("key", f"has {len(key)} bytes, more than {self.key_bytes - 1}")
            if 0 in key:
                raise StickError("key", "a text has no zero bytes")
        elif len(key) != self.key_bytes:
            raise StickError("key", f"has {len(key)} bytes, {self.key_bytes} are expected")


def table_bytes(table: StickTable) -> bytes:
    """Encodes a table definition as in the HAProxy peers protocol, without the per-connection table ID that precedes
    it."""
    name = table.name.encode()
    type_mask = sum([1 << column.type.number for column in table.columns])
    parts = [varint(len(name)), name]
    parts += map(varint, (table.key_type, table.key_bytes, type_mask, table.expire_ms))
    for column in table.columns:
        if column.type.is_array or column.type.shape is Shape.RATE:
            parts.append(varint(column.type.number))
            if column.type.is_array:
                parts.append(varint(column.items))
            if column.type.shape is Shape.RATE:
                parts.append(varint(column.period_ms))
    return b"".join(parts)


def read_table(
    data: bytes | memoryview, at: int = 0, *, key_bytes_max: int = constants.KEY_BYTES_MAX
) -> tuple[StickTable, tuple[int, ...]]:
    """Decodes a table definition produced by `table_bytes` or HAProxy, and returns it with the numbers of any unknown
    data types. Raises StickError.

    The data of unknown types follows that of all known types, so the table is usable without them."""
    length, at = read_varint(data, at)
    if not 0 < length <= constants.NAME_BYTES_MAX:
        raise StickError("name", f"has {length} bytes, 1 to {constants.NAME_BYTES_MAX} are expected")
    if at + length > len(data):
        raise StickError("name", "is truncated")
    try:
        name = bytes(data[at : at + length]).decode()
    except UnicodeDecodeError:
        raise StickError("name", f"{bytes(data[at : at + length])!r} is not UTF-8") from None
    type_code, at = read_varint(data, at + length)
    key_bytes, at = read_varint(data, at)
    key_type = _parse_key_type(type_code, key_bytes, key_bytes_max)
    type_mask, at = read_varint(data, at)
    expire_ms, at = read_varint(data, at)
    numbers = [number for number in range(64) if type_mask >> number & 1]
    known_types = [TYPES[number] for number in numbers if number in TYPES]
    if (
        known_types
        and (unknown := [number for number in numbers if number not in TYPES])
        and unknown[0] < known_types[-1].number
    ):
        raise StickError("data types", f"{unknown[0]} is unknown, so the types after it cannot be decoded")
    columns = tuple(_decode_columns(data, at, known_types))
    return StickTable(name, key_type, key_bytes, expire_ms, columns), tuple(numbers[len(known_types) :])


def _parse_key_type(type_code: int, key_bytes: int, key_bytes_max: int) -> KeyType:
    try:
        key_type = KeyType(type_code)
    except ValueError:
        raise StickError("key type", f"{type_code} is not known") from None
    key_bytes_min = FIXED_KEY_BYTES.get(key_type, 1)
    if not key_bytes_min <= key_bytes <= FIXED_KEY_BYTES.get(key_type, key_bytes_max):
        raise StickError("key", f"a key of the type {key_type.name.lower()} cannot have {key_bytes} bytes")
    return key_type


def _decode_columns(data: bytes | memoryview, offset: int, types: list[DataType]) -> Iterator[Column]:
    for data_type in types:
        items, period_ms = 1, 0
        if data_type.is_array or data_type.shape is Shape.RATE:
            number, offset = read_varint(data, offset)
            if number != data_type.number:
                raise StickError(data_type.name, f"has the parameters of data type {number} instead of its own")
            if data_type.is_array:
                items, offset = read_varint(data, offset)
                if not 0 < items <= constants.ARRAY_ITEMS_MAX:
                    raise StickError(
                        data_type.name, f"has {items} items, 1 to {constants.ARRAY_ITEMS_MAX} are expected"
                    )
            if data_type.shape is Shape.RATE:
                period_ms, offset = read_varint(data, offset)
        yield Column(data_type, items, period_ms)
