"""Formats stick table entries and watch events as tables, text lines, JSON and CSV."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from rocinante.cli.output import OutputTable, escape_unprintable
from rocinante.client.key_events import EventKind
from rocinante.client.stick_tables import FoundStick, StickChange, StickTableInfo
from rocinante.formats.duration import format_duration
from rocinante.formats.stick_table_json import entry_data_to_json, table_to_json, values_to_json
from rocinante.stick_tables import Column, Rate, Shape, StickError, StickTable, Value, decode_data
from rocinante.stick_tables.values import SourceValues, StickEntryFilter, aggregate_entries

_UNREADABLE: Final = "?"


class DisplayStickEntry(NamedTuple):
    """A stick table entry decoded for display. It holds either one load balancer's values or their sum over several
    load balancers."""

    table: StickTable
    key: bytes
    sources: tuple[str, ...]
    is_sum: bool
    ttl_ms: int | None
    written_ms: int
    values: Mapping[str, Value] | None
    """Values by column name, or None if the data cannot be decoded."""
    data: bytes
    """The encoded column data. It is empty for a sum."""
    age_ms: int

    def matches(self, selection: StickEntryFilter) -> bool:
        if self.values is None:
            return selection == StickEntryFilter()
        return selection.matches_values(self.table, self.values, self.age_ms)


def to_display_entry(stick: FoundStick) -> DisplayStickEntry:
    try:
        values: Mapping[str, Value] | None = stick.values()
    except StickError:
        values = None
    sources = (stick.source,)
    return DisplayStickEntry(
        stick.table, stick.key, sources, False, stick.ttl_ms, stick.written_ms, values, stick.data, stick.age_ms
    )


def sum_entries_by_key(sticks: Iterable[FoundStick]) -> Iterator[DisplayStickEntry]:
    """Yields the load balancers' entries summed per table and key, in order of first appearance. Entries that cannot be
    decoded contribute nothing."""
    groups: dict[tuple[StickTable, bytes], list[FoundStick]] = {}
    for item in sticks:
        groups.setdefault((item.table, item.key), []).append(item)
    for (table, key), group in groups.items():
        decoded = [
            SourceValues(entry.values, entry.age_ms)
            for item in group
            if (entry := to_display_entry(item)).values is not None
        ]
        remaining_ms = [item.ttl_ms for item in group]
        yield DisplayStickEntry(
            table,
            key,
            tuple(item.source for item in group),
            True,
            None if None in remaining_ms else max(item or 0 for item in remaining_ms),
            max(item.written_ms for item in group),
            aggregate_entries(table, decoded) if decoded else None,
            b"",
            0,
        )


def get_column_titles(entry: DisplayStickEntry) -> Sequence[str]:
    names = [column.type.name.upper() for column in entry.table.columns]
    return ["KEY", "SOURCES" if entry.is_sum else "SOURCE", *names, "LEFT"]


def get_numeric_columns(entry: DisplayStickEntry) -> Sequence[str]:
    return [column.type.name.upper() for column in entry.table.columns if column.type.shape is not Shape.TEXT]


def format_entry_row(entry: DisplayStickEntry) -> list[str]:
    """Formats an entry as a table row. A rate is shown as the number of events in its current period."""
    source = str(len(entry.sources)) if entry.is_sum else escape_unprintable(entry.sources[0]) or "-"
    remaining = "never" if entry.ttl_ms is None else format_duration(entry.ttl_ms)
    return [escape_unprintable(entry.table.key_text(entry.key)), source, *_format_value_cells(entry), remaining]


def _format_value_cells(entry: DisplayStickEntry) -> list[str]:
    if entry.values is None:
        return [_UNREADABLE for _ in entry.table.columns]
    return [_format_value(column, entry.values[column.type.name], entry.age_ms) for column in entry.table.columns]


def _format_value(column: Column, value: Value, age_ms: int) -> str:
    if isinstance(value, Rate):
        return f"{value.per_period(column.period_ms, age_ms)}/{format_duration(column.period_ms).replace(' ', '')}"
    if isinstance(value, tuple):
        return ",".join(_format_value(column, item, age_ms) for item in value)
    if isinstance(value, str):
        return escape_unprintable(value.encode(errors="surrogateescape")) or "-"
    return str(value)


def build_csv_table(entries: Iterable[DisplayStickEntry], tables: Sequence[StickTable], *, is_sum: bool) -> OutputTable:
    """Builds one CSV table with the columns of all table definitions. A rate is the number of events in its current
    period."""
    names = [kind.name for kind in sorted({column.type for table in tables for column in table.columns})]

    def entry_to_csv_fields(entry: DisplayStickEntry) -> dict[str, Any]:
        document = display_entry_to_json(entry)
        return document | {name: _to_csv_value(value) for name, value in document["values"].items()}

    return OutputTable.from_documents(
        map(entry_to_csv_fields, entries), ("table", "key", "sources" if is_sum else "source", *names, "left_ms")
    )


def _to_csv_value(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_to_csv_value, value))
    return value["per_period"] if isinstance(value, dict) else value


def display_entry_to_json(entry: DisplayStickEntry) -> dict[str, Any]:
    """Converts an entry to the JSON format of the REST API, with the table name added."""
    table = entry.table
    document: dict[str, Any] = {"table": table.name, "key": table.key_text(entry.key)}
    document |= {"sources": list(entry.sources)} if entry.is_sum else {"source": entry.sources[0]}
    document |= {"left_ms": entry.ttl_ms, "written_ms": entry.written_ms}
    if entry.values is None:
        return document | entry_data_to_json(table, entry.data, entry.age_ms)
    return document | {"values": values_to_json(table, entry.values, entry.age_ms)}


def table_info_to_json(info: StickTableInfo) -> dict[str, Any]:
    return table_to_json(info.table) | {
        "source": info.source,
        "entries": info.entries,
        "size_bytes": info.size_bytes,
        "written_ms": info.written_ms,
    }


def watch_event_to_json(change: StickChange) -> dict[str, Any]:
    """Converts a watch event to JSON: {"type": PUT, DELETE, RESET or SYNCED, "index", …}. A DELETE without keys means
    that the entire table was cleared."""
    document: dict[str, Any] = {"type": change.kind.name, "index": change.index}
    table = change.table
    if table is None:
        return document
    document |= {"table": table.name, "source": change.source, "writer": change.writer, "datacenter": change.datacenter}
    if change.kind is EventKind.PUT:
        entries = [
            {"key": table.key_text(entry.key), "left_ms": entry.ttl_ms} | entry_data_to_json(table, entry.data, 0)
            for entry in change.entries
        ]
        return document | {"entries": entries}
    return document | ({"keys": list(map(table.key_text, change.keys))} if change.keys else {})


def format_watch_event_lines(change: StickChange) -> list[str]:
    table = change.table
    prefix = f"{change.index}  {change.kind.name:<6}"
    if table is None:
        return [f"{prefix}  {'snapshot follows' if change.kind is EventKind.RESET else 'changes follow'}"]
    prefix += f"  {escape_unprintable(table.name)}" + (
        f" ({escape_unprintable(change.source)})" if change.source else ""
    )
    if change.kind is EventKind.PUT:
        return [
            f"{prefix}  {escape_unprintable(table.key_text(entry.key))}  {_format_entry_data(table, entry.data)}"
            for entry in change.entries
        ]
    return [f"{prefix}  {escape_unprintable(table.key_text(key))}" for key in change.keys] or [f"{prefix}  all entries"]


def _format_entry_data(table: StickTable, data: bytes) -> str:
    try:
        values = decode_data(table, data)
    except StickError:
        return data.hex()
    cells = [(column.type.name, _format_value(column, values[column.type.name], 0)) for column in table.columns]
    return " ".join(f"{name}={cell}" for name, cell in cells if cell not in ("0", "-"))
