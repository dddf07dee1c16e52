"""Parses the keys, table types and values of `rocinante stick`, and selects the table definition to write to. Performs
no I/O."""

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from rocinante.cli.param_types import DisplaySeconds
from rocinante.errors import InvalidArgument
from rocinante.identity import is_ip
from rocinante.stick_tables import TYPES, Column, KeyType, Rate, Shape, StickError, StickTable, Value, constants
from rocinante.stick_tables.keys import parse_key_candidates
from rocinante.stick_tables.table import FIXED_KEY_BYTES
from rocinante.stick_tables.values import ScalarValue
lazy from rocinante.client import StickTableInfo

NEW_TABLE_EXPIRE_MS: Final = 3_600_000
"""The minimum `expire` of a table that `stick put` creates."""
_KEY_TYPES: Final = {
    "ip": KeyType.IPV4,
    "ipv6": KeyType.IPV6,
    "integer": KeyType.INT,
    "string": KeyType.STRING,
    "binary": KeyType.BINARY,
}
"""Maps the key type names in HAProxy's configuration to key types."""
_DEFAULT_KEY_BYTES: Final = 32
"""HAProxy's default for the `len` of string and binary keys."""
_KEY_TYPE_PATTERN: Final = re.compile(r"(ip|ipv6|integer)|(string|binary)(?::(\d{1,4}))?", re.ASCII)
_ASSIGNMENT_PATTERN: Final = re.compile(r"([a-z0-9_]+)(?:\[(\d{1,3})\])?=(.*)", re.ASCII | re.DOTALL)
_DATA_TYPES: Final = {each.name: each for each in TYPES.values()}
_COLUMN_BITS: Final = {"bytes_in_cnt": 64, "bytes_out_cnt": 64, "server_id": 31}
"""Bit widths of the HAProxy columns that are not unsigned 32-bit integers."""


class ColumnAssignment(NamedTuple):
    """A parsed COLUMN=VALUE argument of `stick put`."""

    column: str
    item: int | None
    """Index of the element in an array column, or None for a scalar column."""
    value: ScalarValue


def encode_key(table: StickTable, text: str) -> bytes:
    """Converts text to the key under which HAProxy stores it. A long key is truncated, and a short binary key is padded
    with zeros. Raises StickError."""
    try:
        return table.key(text)
    except StickError:
        if table.key_type not in (KeyType.STRING, KeyType.BINARY):
            raise
        try:
            key = parse_key_candidates(table.key_type, text)[0][: table.longest_key]
        except ValueError:
            return table.key(text)  # raises an error that describes the expected format
    if table.key_type is KeyType.BINARY and key:
        key = key.ljust(table.key_bytes, b"\0")
    table.check_key(key)
    return key


def to_lookup_text(table: StickTable, text: str) -> str:
    """Returns the key text to send to the cluster for a stick table lookup. A valid key is returned unchanged, because
    text with escape sequences may match several stored keys. Raises StickError."""
    try:
        table.key(text)
    except StickError:
        return table.key_text(encode_key(table, text))
    return text


def parse_assignments(texts: Sequence[str]) -> list[ColumnAssignment]:
    """Parses assignments such as `gpt0=1`, `gpc[2]=5` and `server_key=s1`. Raises InvalidArgument."""
    assignments = []
    for text in texts:
        if (match := _ASSIGNMENT_PATTERN.fullmatch(text)) is None:
            raise InvalidArgument("value", f"{text[:80]!r}: expected COLUMN=VALUE, such as gpt0=1")
        name, index, value = match.groups()
        if (kind := _DATA_TYPES.get(name)) is None:
            raise InvalidArgument(name, f"is not a stick table column; valid columns: {', '.join(_DATA_TYPES)}")
        if kind.is_array != (index is not None):
            raise InvalidArgument(name, f"is an array: use {name}[0]=N" if kind.is_array else "is not an array")
        assignments.append(
            ColumnAssignment(name, None if index is None else int(index), _parse_value(name, kind.shape, value))
        )
    return assignments


def _parse_value(column: str, shape: Shape, text: str) -> ScalarValue:
    if shape is Shape.TEXT:
        return text
    maximum = 2 ** _COLUMN_BITS.get(column, 32) - 1
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(maximum)) and int(text) <= maximum):
        raise InvalidArgument(column, f"must be an integer from 0 to {maximum}, got {text[:40]!r}")
    return Rate(0, int(text), 0) if shape is Shape.RATE else int(text)


def infer_key_types(name: str, key: str) -> list[str]:
    """Returns the key types that HAProxy's table for an address can have. Raises InvalidArgument for any other key."""
    if not is_ip(key):
        problem = f"is required because table {name!r} does not exist yet; for example, use --type string:32"
        raise InvalidArgument("--type", problem)
    return ["ipv6"] if ":" in key else ["ip", "ipv6"]


def build_table_definition(
    name: str, key_type: str, assignments: Sequence[ColumnAssignment], ttl_ms: int
) -> StickTable:
    """Builds a table definition with the columns named in the COLUMN=VALUE arguments. Raises InvalidArgument."""
    if (match := _KEY_TYPE_PATTERN.fullmatch(key_type)) is None:
        raise InvalidArgument(
            "--type", f"must be ip, ipv6, integer, string[:LEN] or binary[:LEN], got {key_type[:40]!r}"
        )
    kind, length = _KEY_TYPES[match[1] or match[2]], int(match[3] or _DEFAULT_KEY_BYTES)
    length_max = constants.KEY_BYTES_MAX - (kind is KeyType.STRING)
    if not 0 < length <= length_max:
        raise InvalidArgument("--type", f"the length must be from 1 to {length_max}, got {length}")
    types = sorted({_DATA_TYPES[item.column] for item in assignments})
    for item in types:
        if item.is_array or item.shape is Shape.RATE:
            raise InvalidArgument(
                item.name, "is a rate or an array, which requires a table that HAProxy has already written to"
            )
    key_bytes = FIXED_KEY_BYTES.get(kind, length + (kind is KeyType.STRING))
    return StickTable(name, kind, key_bytes, max(ttl_ms, NEW_TABLE_EXPIRE_MS), tuple(map(Column, types)))


def format_table_definition(table: StickTable) -> str:
    """Formats a table's key type and expiry in HAProxy configuration syntax."""
    kind = next(name for name, kind in _KEY_TYPES.items() if kind is table.key_type)
    length = "" if table.key_type in FIXED_KEY_BYTES else f" len {table.longest_key}"
    return f"type {kind}{length} expire {DisplaySeconds(table.expire_ms / 1000)}"


def select_existing_tables(
    tables: Sequence[StickTableInfo], key: str, assignments: Sequence[ColumnAssignment], ttl_ms: int
) -> list[StickTable]:
    """Returns the most recently written definition of each key type that can store the entry. Raises
    InvalidArgument if there is none."""
    selected: dict[KeyType, StickTable] = {}
    error = InvalidArgument(
        "table", "is summed, so its entries belong to individual load balancers: write to a shared table instead"
    )
    for info in sorted(
        (candidate for candidate in tables if not candidate.source), key=lambda candidate: -candidate.written_ms
    ):
        try:
            _check_entry_fits_table(info.table, key, assignments, ttl_ms)
        except StickError as problem:
            error = InvalidArgument(problem.field, problem.problem)
        else:
            selected.setdefault(info.table.key_type, info.table)
    if not selected:
        raise error
    return [selected[key_type] for key_type in sorted(selected)]


def _check_entry_fits_table(table: StickTable, key: str, assignments: Sequence[ColumnAssignment], ttl_ms: int) -> None:
    encode_key(table, key)
    element_counts = {column.type.name: column.items for column in table.columns}
    for assignment in assignments:
        if assignment.column not in element_counts:
            raise StickError(
                assignment.column,
                f"is not a column of {table.name}; its columns: {', '.join(element_counts) or 'none'}",
            )
        if (assignment.item or 0) >= element_counts[assignment.column]:
            raise StickError(assignment.column, f"index must be from 0 to {element_counts[assignment.column] - 1}")
    if 0 < table.expire_ms < ttl_ms:
        expire, hint = DisplaySeconds(table.expire_ms / 1000), "if the `expire` in HAProxy is longer, add --type"
        raise StickError("--ttl", f"exceeds the `expire` of {table.name} ({expire}); {hint}")
    if ttl_ms and not table.expire_ms:
        raise StickError("--ttl", f"{table.name} has no `expire`, so HAProxy would never expire the entry")


def apply_assignments(current_values: Mapping[str, Value], assignments: Sequence[ColumnAssignment]) -> dict[str, Value]:
    """Returns a stick table entry's values after applying the COLUMN=VALUE arguments. `current_values` must have a
    value for every column of the table."""
    values = dict(current_values)
    for column, index, item in assignments:
        old = values[column]
        values[column] = (
            (*old[:index], item, *old[index + 1 :]) if index is not None and isinstance(old, tuple) else item
        )
    return values
