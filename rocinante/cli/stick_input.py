"""Parses the keys, table types and values of `rocinante stick`, and selects the table definition to write. PURE."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from rocinante.cli.param_types import Seconds
from rocinante.errors import InvalidArgument
from rocinante.identity import is_ip
from rocinante.sticks import TYPES, Column, KeyType, Rate, Shape, StickError, StickTable, Value, bounds
from rocinante.sticks.keys import read_keys
from rocinante.sticks.table import KEY_BYTES
from rocinante.sticks.values import Item

if TYPE_CHECKING:
    from rocinante.client import StickTableInfo

NEW_TABLE_EXPIRE_MS: Final = 3_600_000
"""The `expire` of a table that `stick put` creates without --ttl."""
_KEY_TYPES: Final = {
    "ip": KeyType.IPV4,
    "ipv6": KeyType.IPV6,
    "integer": KeyType.INT,
    "string": KeyType.STRING,
    "binary": KeyType.BINARY,
}
"""The types of keys by their names in HAProxy's configuration."""
_DEFAULT_KEY_BYTES: Final = 32
"""HAProxy's default for `len`."""
_TYPE: Final = re.compile(r"(ip|ipv6|integer)|(string|binary)(?::(\d{1,4}))?", re.ASCII)
_ASSIGNMENT: Final = re.compile(r"([a-z0-9_]+)(?:\[(\d{1,3})\])?=(.*)", re.ASCII | re.DOTALL)
_DATA_TYPES: Final = {each.name: each for each in TYPES.values()}
_BITS: Final = {"bytes_in_cnt": 64, "bytes_out_cnt": 64, "server_id": 31}
"""The width of HAProxy's columns that are not unsigned 32-bit numbers."""


class Assignment(NamedTuple):
    column: str
    item: int | None
    """The index in an array."""
    value: Item


def table_key(table: StickTable, text: str) -> bytes:
    """Convert text to the key under which HAProxy stores it: a long key is truncated, and a short binary key is padded
    with zeros. Raises StickError."""
    try:
        return table.key(text)
    except StickError:
        if table.key_type not in (KeyType.STRING, KeyType.BINARY):
            raise
        try:
            key = read_keys(table.key_type, text)[0][: table.longest_key]
        except ValueError:
            return table.key(text)  # raises with the expected form
    if table.key_type is KeyType.BINARY and key:
        key = key.ljust(table.key_bytes, b"\0")
    table.check_key(key)
    return key


def lookup_text(table: StickTable, text: str) -> str:
    """Return the text under which the cluster finds a key. A valid key stays as typed, because its escapes may stand
    for several keys. Raises StickError."""
    try:
        table.key(text)
    except StickError:
        return table.key_text(table_key(table, text))
    return text


def parse_assignments(texts: Sequence[str]) -> list[Assignment]:
    """Parse `gpt0=1`, `gpc[2]=5` and `server_key=s1`. Raises InvalidArgument."""
    assignments = []
    for text in texts:
        if (match := _ASSIGNMENT.fullmatch(text)) is None:
            raise InvalidArgument("value", f"{text[:80]!r}: expected COLUMN=VALUE, such as gpt0=1")
        name, index, value = match.groups()
        if (kind := _DATA_TYPES.get(name)) is None:
            raise InvalidArgument(name, f"is not a column of stick tables: {', '.join(_DATA_TYPES)}")
        if kind.is_array != (index is not None):
            raise InvalidArgument(name, f"is an array: write {name}[0]=N" if kind.is_array else "is not an array")
        assignments.append(Assignment(name, None if index is None else int(index), _item(name, kind.shape, value)))
    return assignments


def _item(column: str, shape: Shape, text: str) -> Item:
    if shape is Shape.TEXT:
        return text
    most = 2 ** _BITS.get(column, 32) - 1
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(most)) and int(text) <= most):
        raise InvalidArgument(column, f"{text[:40]!r} is not a number from 0 to {most}")
    return Rate(0, int(text), 0) if shape is Shape.RATE else int(text)


def new_table(name: str, key_type: str | None, key: str, assignments: Sequence[Assignment], ttl_ms: int) -> StickTable:
    """Define a table with the assigned columns. `key_type` may be None if the key is an address. Raises
    InvalidArgument."""
    if key_type is None:
        if not is_ip(key):
            problem = f"the cluster has no table {name!r} yet: give the type of its keys, such as --type string:32"
            raise InvalidArgument("--type", problem)
        key_type = "ipv6" if ":" in key else "ip"
    if (match := _TYPE.fullmatch(key_type)) is None:
        raise InvalidArgument("--type", f"{key_type[:40]!r} is not ip, ipv6, integer, string[:LEN] or binary[:LEN]")
    kind, length = _KEY_TYPES[match[1] or match[2]], int(match[3] or _DEFAULT_KEY_BYTES)
    longest = bounds.KEY_BYTES_MAX - (kind is KeyType.STRING)
    if not 0 < length <= longest:
        raise InvalidArgument("--type", f"the length {length} is not in 1 to {longest}")
    types = sorted({_DATA_TYPES[each.column] for each in assignments})
    for each in types:
        if each.is_array or each.shape is Shape.RATE:
            raise InvalidArgument(each.name, "is a rate or an array: it needs a table that HAProxy has written to")
    key_bytes = KEY_BYTES.get(kind, length + (kind is KeyType.STRING))
    return StickTable(name, kind, key_bytes, ttl_ms or NEW_TABLE_EXPIRE_MS, tuple(map(Column, types)))


def describe(table: StickTable) -> str:
    """Describe the keys and the expiry in the words of HAProxy's configuration."""
    kind = next(name for name, kind in _KEY_TYPES.items() if kind is table.key_type)
    length = "" if table.key_type in KEY_BYTES else f" len {table.longest_key}"
    return f"type {kind}{length} expire {Seconds(table.expire_ms / 1000)}"


def existing_table(
    tables: Sequence[StickTableInfo], key: str, assignments: Sequence[Assignment], ttl_ms: int
) -> StickTable:
    """Select the most recently written shared definition that can store the entry. Raises InvalidArgument."""
    error = InvalidArgument("table", "is summed, so each load balancer owns its entries: write to a shared table")
    for info in sorted((each for each in tables if not each.source), key=lambda each: -each.written_ms):
        try:
            _check_entry(info.table, key, assignments, ttl_ms)
        except StickError as problem:
            error = InvalidArgument(problem.field, problem.problem)
        else:
            return info.table
    raise error


def _check_entry(table: StickTable, key: str, assignments: Sequence[Assignment], ttl_ms: int) -> None:
    table_key(table, key)
    items = {column.type.name: column.items for column in table.columns}
    for each in assignments:
        if each.column not in items:
            raise StickError(each.column, f"is not a column of {table.name}, which has {', '.join(items) or 'none'}")
        if (each.item or 0) >= items[each.column]:
            raise StickError(each.column, f"has the indexes 0 to {items[each.column] - 1}")
    if 0 < table.expire_ms < ttl_ms:
        expire, advice = Seconds(table.expire_ms / 1000), "if HAProxy's `expire` is longer, add --type"
        raise StickError("--ttl", f"exceeds the `expire` of {table.name}, {expire}; {advice}")
    if ttl_ms and not table.expire_ms:
        raise StickError("--ttl", f"{table.name} has no `expire`, so HAProxy would keep the entry")


def assign(present: Mapping[str, Value], assignments: Sequence[Assignment]) -> dict[str, Value]:
    """Return the values of an entry after the assignments. `present` has a value for each column of the table."""
    values = dict(present)
    for column, index, item in assignments:
        old = values[column]
        values[column] = (
            (*old[:index], item, *old[index + 1 :]) if index is not None and isinstance(old, tuple) else item
        )
    return values
