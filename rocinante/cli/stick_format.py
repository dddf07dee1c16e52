"""Formats stick table entries and watch events as tables, text lines, JSON and CSV."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from rocinante.cli.output import Table, duration, shown
from rocinante.client.key_types import EventKind
from rocinante.client.sticks import FoundStick, StickChange, StickTableInfo
from rocinante.formats.stick_json import data_to_json, table_to_json, values_to_json
from rocinante.sticks import Column, Rate, Shape, StickError, StickTable, Value, decode_data
from rocinante.sticks.values import Counted, Selection, add_up

_UNREADABLE: Final = "?"


class Shown(NamedTuple):
    """A stick table entry, or the sum of several entries, decoded for display."""

    table: StickTable
    key: bytes
    sources: tuple[str, ...]
    is_sum: bool
    left_ms: int | None
    written_ms: int
    values: Mapping[str, Value] | None
    """Values by column name, or None if the data cannot be decoded."""
    data: bytes
    """The encoded column data. It is empty for a sum."""
    age_ms: int

    def is_meant(self, selection: Selection) -> bool:
        if self.values is None:
            return selection == Selection()
        return selection.means_values(self.table, self.values, self.age_ms)


def single(found: FoundStick) -> Shown:
    try:
        values: Mapping[str, Value] | None = found.values()
    except StickError:
        values = None
    sources = (found.source,)
    return Shown(
        found.table, found.key, sources, False, found.left_ms, found.written_ms, values, found.data, found.age_ms
    )


def added_up(found: Iterable[FoundStick]) -> Iterator[Shown]:
    """Yields one sum per table and key, in order of first appearance. Entries that cannot be decoded contribute
    nothing."""
    together: dict[tuple[StickTable, bytes], list[FoundStick]] = {}
    for each in found:
        together.setdefault((each.table, each.key), []).append(each)
    for (table, key), some in together.items():
        counted = [Counted(entry.values, entry.age_ms) for each in some if (entry := single(each)).values is not None]
        left = [each.left_ms for each in some]
        yield Shown(
            table,
            key,
            tuple(each.source for each in some),
            True,
            None if None in left else max(each or 0 for each in left),
            max(each.written_ms for each in some),
            add_up(table, counted) if counted else None,
            b"",
            0,
        )


def columns_of(first: Shown) -> Sequence[str]:
    names = [column.type.name.upper() for column in first.table.columns]
    return ["KEY", "SOURCES" if first.is_sum else "SOURCE", *names, "LEFT"]


def numbers_of(first: Shown) -> Sequence[str]:
    return [column.type.name.upper() for column in first.table.columns if column.type.shape is not Shape.TEXT]


def row_of(entry: Shown) -> list[str]:
    """Formats an entry as a table row. A rate is shown as the number of events in its current period."""
    source = str(len(entry.sources)) if entry.is_sum else shown(entry.sources[0]) or "-"
    left = "never" if entry.left_ms is None else duration(entry.left_ms)
    return [shown(entry.table.key_text(entry.key)), source, *_cells(entry), left]


def _cells(entry: Shown) -> list[str]:
    if entry.values is None:
        return [_UNREADABLE for _ in entry.table.columns]
    return [_cell(column, entry.values[column.type.name], entry.age_ms) for column in entry.table.columns]


def _cell(column: Column, value: Value, age_ms: int) -> str:
    if isinstance(value, Rate):
        return f"{value.per_period(column.period_ms, age_ms)}/{duration(column.period_ms).replace(' ', '')}"
    if isinstance(value, tuple):
        return ",".join(_cell(column, item, age_ms) for item in value)
    if isinstance(value, str):
        return shown(value.encode(errors="surrogateescape")) or "-"
    return str(value)


def csv_table(entries: Iterable[Shown], tables: Sequence[StickTable], *, is_sum: bool) -> Table:
    """Builds one CSV table with the columns of all table definitions. A rate is the number of events in its current
    period."""
    names = [kind.name for kind in sorted({column.type for table in tables for column in table.columns})]

    def flat(entry: Shown) -> dict[str, Any]:
        document = shown_json(entry)
        return document | {name: _csv_value(value) for name, value in document["values"].items()}

    return Table.of_documents(
        map(flat, entries), ("table", "key", "sources" if is_sum else "source", *names, "left_ms")
    )


def _csv_value(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_csv_value, value))
    return value["per_period"] if isinstance(value, dict) else value


def shown_json(entry: Shown) -> dict[str, Any]:
    """Converts an entry to the JSON format of the REST API, with the table name added."""
    table = entry.table
    head: dict[str, Any] = {"table": table.name, "key": table.key_text(entry.key)}
    head |= {"sources": list(entry.sources)} if entry.is_sum else {"source": entry.sources[0]}
    head |= {"left_ms": entry.left_ms, "written_ms": entry.written_ms}
    if entry.values is None:
        return head | data_to_json(table, entry.data, entry.age_ms)
    return head | {"values": values_to_json(table, entry.values, entry.age_ms)}


def table_json(info: StickTableInfo) -> dict[str, Any]:
    return table_to_json(info.table) | {
        "source": info.source,
        "entries": info.entries,
        "size_bytes": info.size_bytes,
        "written_ms": info.written_ms,
    }


def change_json(change: StickChange) -> dict[str, Any]:
    """Converts a watch event to JSON: {"type": PUT, DELETE, RESET or SYNCED, "index", …}. A DELETE without keys means
    that the entire table was cleared."""
    value: dict[str, Any] = {"type": change.kind.name, "index": change.index}
    table = change.table
    if table is None:
        return value
    value |= {"table": table.name, "source": change.source, "writer": change.writer, "datacenter": change.datacenter}
    if change.kind is EventKind.PUT:
        entries = [
            {"key": table.key_text(entry.key), "left_ms": entry.left_ms} | data_to_json(table, entry.data, 0)
            for entry in change.entries
        ]
        return value | {"entries": entries}
    return value | ({"keys": list(map(table.key_text, change.keys))} if change.keys else {})


def change_lines(change: StickChange) -> list[str]:
    table = change.table
    head = f"{change.index}  {change.kind.name:<6}"
    if table is None:
        return [f"{head}  {'snapshot follows' if change.kind is EventKind.RESET else 'changes follow'}"]
    head += f"  {shown(table.name)}" + (f" ({shown(change.source)})" if change.source else "")
    if change.kind is EventKind.PUT:
        return [
            f"{head}  {shown(table.key_text(entry.key))}  {_data_text(table, entry.data)}" for entry in change.entries
        ]
    return [f"{head}  {shown(table.key_text(key))}" for key in change.keys] or [f"{head}  all entries"]


def _data_text(table: StickTable, data: bytes) -> str:
    try:
        values = decode_data(table, data)
    except StickError:
        return data.hex()
    cells = [(column.type.name, _cell(column, values[column.type.name], 0)) for column in table.columns]
    return " ".join(f"{name}={cell}" for name, cell in cells if cell not in ("0", "-"))
