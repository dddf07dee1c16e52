"""Formats flows, watch events and flow counts as tables, text lines and JSON."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from rocinante.cli.output import OutputTable, escape_unprintable
from rocinante.client.flow_messages import entry_to_json
from rocinante.client.key_events import EventKind
from rocinante.client.types import FlowCount, FlowEntry
from rocinante.flows import FlowError, FlowRecord, TcpState, format_address, format_endpoint, unpack_key
from rocinante.flows.extensions import is_cut
from rocinante.flows.key import unmap_key
from rocinante.flows.session import describe_flow, label_flow, label_session
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.formats.duration import format_duration
from rocinante.formats.flow_json import COUNTER_FIELDS, count_to_json
lazy from rocinante.client import FlowChange, FlowCounts

FLOW_COLUMNS: Final = (
    "PROTO SOURCE DESTINATION STATE BACKEND PACKETS BYTES UPDATED EXPIRES ORIGIN".split()  # noqa: SIM905  # mirrors the printed header
)
_VALID_TIMESTAMP_MS_MIN: Final = 86_400_000
"""Update times below this value are treated as unknown. A record without a time has 0, and each takeover by another
datacenter adds a millisecond."""
FLOW_NUMERIC_COLUMNS: Final = ("PACKETS", "BYTES")
FLOW_OPTIONAL_COLUMNS: Final = ("ORIGIN", "PACKETS", "UPDATED", "EXPIRES", "BYTES", "BACKEND", "STATE")
"""Columns to hide on a narrow terminal, in this order."""

_CSV_NUMERIC_COLUMNS: Final = (*COUNTER_FIELDS, "updated_ms", "deadline_ms")
CSV_COLUMNS: Final = (
    "protocol", "source", "destination", "tcp_state", "backend", "backend_name", *_CSV_NUMERIC_COLUMNS, "origin", "id"
)  # fmt: skip
"""Columns of the CSV output, identical to the web UI's export."""


def format_csv_row(entry: FlowEntry) -> list[Any]:
    record = entry.record
    return [
        *label_flow(record.original),
        record.tcp_state.name,
        record.backend and format_endpoint(*record.backend),
        record.backend_name,
        *(getattr(record, name) for name in _CSV_NUMERIC_COLUMNS),
        entry.origin,
        entry.id,
    ]


def format_flow_row(entry: FlowEntry, now_ms: int, *, ids: bool = False) -> list[Any]:
    record = entry.record
    cells = [
        *label_flow(record.original),
        "cut off" if is_cut(record) else record.tcp_state.name,
        _format_backend(entry.record),
        f"{record.packets_original}/{record.packets_reply}",
        f"{record.bytes_original}/{record.bytes_reply}",
        _format_age(record.updated_ms, now_ms),
        _format_deadline(record.deadline_ms, now_ms),
        entry.origin,
    ]
    return [*cells, entry.id] if ids else cells


def _format_backend(item: FlowRecord | FlowCount) -> str:
    address = "" if item.backend is None else format_endpoint(*item.backend)
    return " ".join(part for part in (escape_unprintable(item.backend_name), address) if part) or "-"


def _format_age(timestamp_ms: int, now_ms: int) -> str:
    return f"{format_duration(max(0, now_ms - timestamp_ms))} ago" if timestamp_ms >= _VALID_TIMESTAMP_MS_MIN else "-"


def _format_deadline(timestamp_ms: int, now_ms: int) -> str:
    if timestamp_ms in (0, NO_DEADLINE):
        return "never"
    return f"in {format_duration(timestamp_ms - now_ms)}" if timestamp_ms > now_ms else "now"


def watch_event_to_json(change: FlowChange) -> dict[str, Any]:
    """Converts a watch event to JSON: {"type": PUT, DELETE, EXPIRE, RESET or SYNCED, "index", …}. Flows use the format
    of `flow list`, and keys are in hex."""
    document: dict[str, Any] = {"type": change.kind.name, "index": change.index}
    if change.kind is EventKind.PUT:
        document |= {"origin": change.origin, "flows": [entry_to_json(entry) for entry in change.flows]}
    elif change.kind in (EventKind.DELETE, EventKind.EXPIRE):
        document |= {"origin": change.origin, "ids": [unmap_key(key).hex() for key in change.keys]}
    if change.is_expired:
        document["expired"] = True
    return document


def format_watch_event_lines(change: FlowChange) -> list[str]:
    prefix = f"{change.index}  {change.kind.name:<6}"
    if change.kind is EventKind.PUT:
        return [f"{prefix}  {_format_flow_line(entry)}" for entry in change.flows]
    if change.kind in (EventKind.DELETE, EventKind.EXPIRE):
        return [f"{prefix}  {_format_key(key)}" for key in change.keys]
    return [f"{prefix}  {'snapshot follows' if change.kind is EventKind.RESET else 'changes follow'}"]


def _format_flow_line(entry: FlowEntry) -> str:
    backend = _format_backend(entry.record)
    state = "cut off" if is_cut(entry.record) else entry.record.tcp_state.name
    return f"{describe_flow(entry.record.original)} {state}" + (f" via {backend}" if backend != "-" else "")


def _format_key(key: bytes) -> str:
    try:
        return describe_flow(unpack_key(key)).replace(" > ", " - ")
    except FlowError:
        return key.hex()


def format_backend_counts(flow_counts: FlowCounts, limit: int) -> tuple[dict[str, Any], OutputTable]:
    """Formats flow counts by backend as a REST API document and as a table. `limit` is the maximum number of backends,
    or 0 for all."""
    groups: defaultdict[str, Counter[TcpState]] = defaultdict(Counter)
    for count in flow_counts.counts:
        groups[_format_backend(count)][count.tcp_state or TcpState.NONE] += count.flows
    names = _top_groups_by_flow_count(groups, limit)
    selected_names = set(names)
    counts = [
        count_to_json(count.flows, count.tcp_state, count.backend, count.backend_name)
        for count in flow_counts.counts
        if _format_backend(count) in selected_names
    ]
    return {"flows": flow_counts.flows, "counts": counts}, _build_counts_table("BACKEND", groups, names)


def count_by_endpoint(entries: Iterable[FlowEntry], side: str, limit: int) -> tuple[dict[str, Any], OutputTable]:
    """Counts flows by `source` address or by `destination` address and port. Returns a JSON document and a table."""
    groups: defaultdict[str, Counter[TcpState]] = defaultdict(Counter)
    for entry in entries:
        flow = entry.record.original
        if (session := label_session(flow)) is not None:
            name = f"sessions of {session.destination}"
        elif side == "source":
            name = format_address(flow.source)
        else:
            name = format_endpoint(flow.destination, flow.destination_port)
        groups[name][entry.record.tcp_state] += 1
    names = _top_groups_by_flow_count(groups, limit)
    counts = [{side: name, "flows": groups[name].total()} for name in names]
    total = sum(states.total() for states in groups.values())
    return {"flows": total, "counts": counts}, _build_counts_table(side.upper(), groups, names)


def _top_groups_by_flow_count(groups: Mapping[str, Counter[TcpState]], limit: int) -> list[str]:
    return sorted(groups, key=lambda name: (-groups[name].total(), name))[: limit or None]


def _build_counts_table(title: str, groups: Mapping[str, Counter[TcpState]], names: Sequence[str]) -> OutputTable:
    """Builds a table with one row per name in `names`, followed by a row with the totals of all groups."""
    totals: Counter[TcpState] = Counter()
    for counts in groups.values():
        totals.update(counts)
    states = sorted(totals)
    columns = [title, "FLOWS", *(state.name for state in states)]
    rows = [*((name, groups[name]) for name in names), ("total", totals)]
    cells: list[list[Any]] = [[name, counts.total(), *(counts[state] for state in states)] for name, counts in rows]
    # CSV omits the totals row, which would distort sorting and summing in a spreadsheet.
    csv_rows = [[None if name == "-" else name, *numbers] for name, *numbers in cells[:-1]]
    return OutputTable(columns, cells, csv_table=OutputTable([column.lower() for column in columns], csv_rows))
