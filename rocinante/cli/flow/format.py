"""Formats flows, watch events and flow counts as tables, text lines and JSON."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from rocinante.cli.output import Table, duration, shown
from rocinante.client.flow_messages import entry_to_json
from rocinante.client.key_types import EventKind
from rocinante.client.types import FlowEntry
from rocinante.flows import FlowError, TcpState, format_address, format_endpoint, unpack_key
from rocinante.flows.extensions import is_cut_off
from rocinante.flows.key import PROTOCOL_NAMES, plain_key
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.formats.flow_json import COUNTERS, count_to_json

if TYPE_CHECKING:
    from rocinante.client import FlowChange, FlowCounts, FlowEntry
    from rocinante.client.types import FlowCount
    from rocinante.flows import FlowRecord


FLOW_COLUMNS: Final = (
    "PROTO SOURCE DESTINATION STATE BACKEND PACKETS BYTES UPDATED EXPIRES ORIGIN".split()  # noqa: SIM905  # mirrors the printed header
)
_KNOWN_FROM_MS: Final = 86_400_000
"""Update times below this value are treated as unknown. A record without a time has 0, and each takeover by another
datacenter adds a millisecond."""
FLOW_NUMBERS: Final = ("PACKETS", "BYTES")
FLOW_SPARE: Final = ("ORIGIN", "PACKETS", "UPDATED", "EXPIRES", "BYTES", "BACKEND", "STATE")
"""Columns to hide on a narrow terminal, in this order."""

_CSV_NUMBERS: Final = (*COUNTERS, "updated_ms", "deadline_ms")
CSV_COLUMNS: Final = (
    "protocol", "source", "destination", "tcp_state", "backend", "backend_name", *_CSV_NUMBERS, "origin", "id"
)  # fmt: skip
"""Columns of the CSV output, identical to the web UI's export."""


def csv_row(entry: FlowEntry) -> list[Any]:
    record, original = entry.record, entry.record.original
    return [
        PROTOCOL_NAMES.get(original.protocol, original.protocol),
        format_endpoint(original.source, original.source_port),
        format_endpoint(original.destination, original.destination_port),
        record.tcp_state.name,
        record.backend and format_endpoint(*record.backend),
        record.backend_name,
        *(getattr(record, name) for name in _CSV_NUMBERS),
        entry.origin,
        entry.id,
    ]


def flow_row(entry: FlowEntry, now_ms: int, *, ids: bool = False) -> list[Any]:
    record, original = entry.record, entry.record.original
    cells = [
        PROTOCOL_NAMES.get(original.protocol, str(original.protocol)),
        format_endpoint(original.source, original.source_port),
        format_endpoint(original.destination, original.destination_port),
        "cut off" if is_cut_off(record) else record.tcp_state.name,
        _backend(entry.record),
        f"{record.packets_original}/{record.packets_reply}",
        f"{record.bytes_original}/{record.bytes_reply}",
        _ago(record.updated_ms, now_ms),
        _in(record.deadline_ms, now_ms),
        entry.origin,
    ]
    return [*cells, entry.id] if ids else cells


def _backend(of: FlowRecord | FlowCount) -> str:
    address = "" if of.backend is None else format_endpoint(*of.backend)
    return " ".join(part for part in (shown(of.backend_name), address) if part) or "-"


def _ago(moment_ms: int, now_ms: int) -> str:
    return f"{duration(max(0, now_ms - moment_ms))} ago" if moment_ms >= _KNOWN_FROM_MS else "-"


def _in(moment_ms: int, now_ms: int) -> str:
    if moment_ms in (0, NO_DEADLINE):
        return "never"
    return f"in {duration(moment_ms - now_ms)}" if moment_ms > now_ms else "now"


def change_json(change: FlowChange) -> dict[str, Any]:
    """Converts a watch event to JSON: {"type": PUT, DELETE, EXPIRE, RESET or SYNCED, "index", …}. Flows use the format
    of `flow list`, and keys are in hex."""
    value: dict[str, Any] = {"type": change.kind.name, "index": change.index}
    if change.kind is EventKind.PUT:
        value |= {"origin": change.origin, "flows": [entry_to_json(entry) for entry in change.flows]}
    elif change.kind in (EventKind.DELETE, EventKind.EXPIRE):
        value |= {"origin": change.origin, "ids": [plain_key(key).hex() for key in change.keys]}
    return value


def change_lines(change: FlowChange) -> list[str]:
    head = f"{change.index}  {change.kind.name:<6}"
    if change.kind is EventKind.PUT:
        return [f"{head}  {_line(entry)}" for entry in change.flows]
    if change.kind in (EventKind.DELETE, EventKind.EXPIRE):
        return [f"{head}  {_key_text(key)}" for key in change.keys]
    return [f"{head}  {'snapshot follows' if change.kind is EventKind.RESET else 'changes follow'}"]


def _line(entry: FlowEntry) -> str:
    backend = _backend(entry.record)
    state = "cut off" if is_cut_off(entry.record) else entry.record.tcp_state.name
    return f"{entry.record.original} {state}" + (f" via {backend}" if backend != "-" else "")


def _key_text(key: bytes) -> str:
    try:
        return str(unpack_key(key)).replace(" > ", " - ")
    except FlowError:
        return key.hex()


def backend_counts(found: FlowCounts, limit: int) -> tuple[dict[str, Any], Table]:
    """Formats flow counts by backend as a REST API document and as a table. `limit` is the maximum number of backends,
    or 0 for all."""
    groups: defaultdict[str, Counter[TcpState]] = defaultdict(Counter)
    for one in found.counts:
        groups[_backend(one)][one.tcp_state or TcpState.NONE] += one.flows
    names = _largest(groups, limit)
    listed = set(names)
    counts = [
        count_to_json(one.flows, one.tcp_state, one.backend, one.backend_name)
        for one in found.counts
        if _backend(one) in listed
    ]
    return {"flows": found.flows, "counts": counts}, _counts_table("BACKEND", groups, names)


def endpoint_counts(entries: Iterable[FlowEntry], end: str, limit: int) -> tuple[dict[str, Any], Table]:
    """Counts flows by `source` address or by `destination` address and port. Returns a JSON document and a table."""
    groups: defaultdict[str, Counter[TcpState]] = defaultdict(Counter)
    for entry in entries:
        flow = entry.record.original
        if end == "source":
            name = format_address(flow.source)
        else:
            name = format_endpoint(flow.destination, flow.destination_port)
        groups[name][entry.record.tcp_state] += 1
    names = _largest(groups, limit)
    counts = [{end: name, "flows": groups[name].total()} for name in names]
    total = sum(states.total() for states in groups.values())
    return {"flows": total, "counts": counts}, _counts_table(end.upper(), groups, names)


def _largest(groups: Mapping[str, Counter[TcpState]], limit: int) -> list[str]:
    return sorted(groups, key=lambda name: (-groups[name].total(), name))[: limit or None]


def _counts_table(title: str, groups: Mapping[str, Counter[TcpState]], names: Sequence[str]) -> Table:
    """Builds a table with one row per name in `names`, followed by a row with the totals of all groups."""
    sums: Counter[TcpState] = Counter()
    for counts in groups.values():
        sums.update(counts)
    states = sorted(sums)
    columns = [title, "FLOWS", *(state.name for state in states)]
    rows = [*((name, groups[name]) for name in names), ("total", sums)]
    cells: list[list[Any]] = [[name, counts.total(), *(counts[state] for state in states)] for name, counts in rows]
    # CSV omits the totals row, which would distort sorting and summing in a spreadsheet.
    exported = [[None if name == "-" else name, *numbers] for name, *numbers in cells[:-1]]
    return Table(columns, cells, export=Table([column.lower() for column in columns], exported))
