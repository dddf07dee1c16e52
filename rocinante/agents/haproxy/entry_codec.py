"""Locates the fields in the encoded data of a stick table entry and translates server names. Performs no I/O.

The agent forwards entry data without decoding it. It only validates the data against the table definition, because
HAProxy closes the connection on invalid data.

On a peer connection, HAProxy sends a server name once and then refers to it by an ID: `varint length | varint
ID [| varint length | name]`. The cluster stores the name itself: `varint length | name`. `update_codec.py` translates
this field with `ServerNameDecoder` in data received from HAProxy, and with `ServerNameEncoder` in data sent to it."""

from collections.abc import Iterable
from functools import cache
from typing import Final, NamedTuple

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.layout import FIELD_NUMBER, FIELD_RATE_AGE, FIELD_SERVER
from rocinante.stick_tables import Column, KeyType, Shape, StickError, StickTable, encode_data
from rocinante.stick_tables.layout import SINGLE_BYTE_LIMIT
from rocinante.stick_tables.table import SERVER_COLUMNS
from rocinante.stick_tables.varints import read_varint, varint

_FIELDS_BY_SHAPE: Final = {
    Shape.NUMBER: bytes((FIELD_NUMBER,)),
    Shape.RATE: bytes((FIELD_RATE_AGE, FIELD_NUMBER, FIELD_NUMBER)),
    Shape.TEXT: bytes((FIELD_SERVER,)),
}
_RATE_AGING_DIVISOR: Final = 100
"""Rates are adjusted for age once an entry is older than their period divided by this number."""
_NO_SERVER: Final = b"\x00"


class StickEntryFormat(NamedTuple):
    """The encoding of a table's keys and data."""

    key_bytes: int
    has_string_key: bool
    fields: bytes
    """One letter per field of the data: `n` for a number, `r` for the age of a rate, and `s` for a server name."""


def _list_fields(columns: Iterable[Column]) -> bytes:
    return b"".join(_FIELDS_BY_SHAPE[column.type.shape] * column.items for column in columns)


class EntryLayout:
    """Binary layout of the entry data of one table: a sequence of varints with at most one string (`server_key`) among
    them."""

    def __init__(self, table: StickTable) -> None:
        fields, names = _list_fields(table.columns), [column.type.name for column in table.columns]
        self.format = StickEntryFormat(table.key_bytes, table.key_type is KeyType.STRING, fields)
        self._server_name_field = fields.find(b"s")
        self._conn_cur_field = (
            len(_list_fields(table.columns[: names.index("conn_cur")])) if "conn_cur" in names else -1
        )
        self.has_server_name = self._server_name_field >= 0
        self.has_only_servers = bool(names) and SERVER_COLUMNS.issuperset(names)
        self.empty_data = encode_data(table, {})
        """Encoded data of a cleared or new entry."""
        periods = [column.period_ms for column in table.columns if column.type.shape is Shape.RATE]
        self.rate_aging_threshold_ms = min(periods) // _RATE_AGING_DIVISOR + 1 if periods else 0
        """Entry age at which its rates must be adjusted, or 0 if the table has no rate columns."""

    def read_server_name(self, data: bytes) -> bytes:
        """Returns the server name in valid entry data, or empty bytes if there is none."""
        if not self.has_server_name:
            return b""
        length, start = _read_field(data, self._server_name_field)
        return data[start : start + length]

    def read_connection_count(self, data: bytes) -> int:
        """Returns the number of open connections (`conn_cur`) in valid entry data, or 0 if the table has no such
        column."""
        return _read_field(data, self._conn_cur_field)[0] if self._conn_cur_field >= 0 else 0


def _read_field(data: bytes, index: int) -> tuple[int, int]:
    """Returns the varint with the given index in entry data, and the offset after it. No string may precede it."""
    number = offset = 0
    for _ in range(index + 1):
        number, offset = read_varint(data, offset)
    return number, offset


@cache
def get_entry_layout(table: StickTable) -> EntryLayout:
    return EntryLayout(table)


class ServerNameDecoder(dict[bytes, bytes]):
    """Maps the encoded server IDs of one HAProxy connection to length-prefixed server names."""

    def __missing__(self, encoded: bytes) -> bytes:
        """Records and returns the name that accompanies a server ID. An unknown ID without a name means no server.
        Raises StickError if the field is invalid."""
        if len(encoded) == 1 and encoded[0] < SINGLE_BYTE_LIMIT:
            return _NO_SERVER
        server_id, offset = read_varint(encoded, 0)
        length, offset = read_varint(encoded, offset)
        name = encoded[offset : offset + length]
        if len(name) != length:
            raise StickError("server_key", "is truncated")
        if not 0 < server_id <= constants.CACHED_SERVER_NAMES_MAX:
            raise StickError("server_key", f"has the ID {server_id}, expected 1 to {constants.CACHED_SERVER_NAMES_MAX}")
        field = self[varint(server_id)] = varint(length) + name
        return field


class ServerNameEncoder(dict[bytes, bytes]):
    """Maps server names to their encoded fields, for one HAProxy connection.

    Every field has the name as well as the ID. HAProxy skips an update for a table that it lacks, or that is full,
    before it reads the name, so the agent cannot know which IDs it has learned."""

    def __init__(self) -> None:
        super().__init__()
        self._ids: dict[bytes, int] = {}
        """Maps a server name to its ID, starting with the oldest."""

    def __missing__(self, name: bytes) -> bytes:
        """Assigns an ID to a server name and returns the encoded ID and name. Reuses the oldest ID if all are taken."""
        if len(self._ids) < constants.CACHED_SERVER_NAMES_MAX:
            self._ids[name] = len(self._ids) + 1
        else:
            oldest = next(iter(self._ids))
            del self[oldest]
            self._ids[name] = self._ids.pop(oldest)
        encoded = varint(self._ids[name]) + varint(len(name)) + name
        self[name] = varint(len(encoded)) + encoded
        return self[name]
