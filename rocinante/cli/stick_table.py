"""The `rocinante stick` commands, which read and modify replicated HAProxy stick tables."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain, groupby, islice
from operator import attrgetter
from shlex import quote
from typing import Annotated, Final

import typer

from rocinante.cli import stick_table_input
from rocinante.cli.common import (
    ClusterCliGroup,
    StaleOption,
    YesOption,
    cluster_completer,
    confirm_action,
    get_settings,
    limit_option,
    print_result,
    print_watch_events,
    subcommand,
)
from rocinante.cli.help import argument, option
from rocinante.cli.output import Columns, OutputTable, print_csv, print_error, print_json_list, print_lines, print_table
from rocinante.cli.param_types import duration_parser as parse_duration
from rocinante.cli.param_types import parse_nonempty
from rocinante.cli.stick_table_format import (
    DisplayStickEntry,
    build_csv_table,
    display_entry_to_json,
    format_entry_row,
    format_watch_event_lines,
    get_column_titles,
    get_numeric_columns,
    sum_entries_by_key,
    table_info_to_json,
    to_display_entry,
    watch_event_to_json,
)
from rocinante.client.stick_tables import FoundStick, StickTableInfo
from rocinante.errors import InvalidArgument, NotFound
from rocinante.formats.duration import format_duration
from rocinante.stick_tables import StickEntry, StickError, StickTable, Value, encode_data
from rocinante.stick_tables.keys import escape_cli_argument
from rocinante.stick_tables.values import SourceValues, StickEntryFilter, aggregate_entries, parse_thresholds
lazy from rocinante.client import Client

app = typer.Typer(
    cls=ClusterCliGroup, help="List, get, put, watch and clear HAProxy stick tables.", no_args_is_help=True
)

_COUNT_MAX = 2**31
_TTL_S_MAX: Final = (2**31 - 1) // 1000
"""Maximum `expire` value that HAProxy accepts."""
_NAMES_SHOWN_MAX: Final = 10

_complete_tables = cluster_completer(lambda client, _: (info.table.name for info in client.sticks.tables()))
TableArgument = Annotated[
    str, argument("TABLE", "Name of the table, as shown by `stick list`.", autocompletion=_complete_tables)
]
_SOURCE_HELP: Final = "Match only entries from this load balancer. Use - for shared entries."


def _resolve_source(name: str | None) -> str | None:
    return "" if name == "-" else name  # tables display the empty name as "-"


SourceOption = Annotated[str | None, option("--source NAME", _SOURCE_HELP, callback=_resolve_source)]
ClearSourceOption = Annotated[
    str | None, option("--source NAME", _SOURCE_HELP, parser=parse_nonempty, callback=_resolve_source)
]
_KEY_HELP: Final = "Key of the entry: an address, integer, string or hex digits. Long keys are truncated as in HAProxy."
SumOption = Annotated[bool, option("--sum", "Sum the counters of all load balancers.")]


@subcommand(
    app,
    "list",
    "rocinante stick list",
    "rocinante stick list mypeers/web --server s1",
    "rocinante stick list web --sum --above http_req_rate:100",
    "rocinante stick list web -o json",
)
def list_sticks(
    ctx: typer.Context,
    table: Annotated[
        str | None,
        argument("TABLE", "Table whose entries to list. If omitted, list the tables.", autocompletion=_complete_tables),
    ] = None,
    source: SourceOption = None,
    is_sum: SumOption = False,
    server: Annotated[str | None, option("--server NAME", "Show only entries that stick to this server.")] = None,
    above: Annotated[
        list[str] | None,
        option(
            "--above COLUMN:N",
            "Show only entries whose value in COLUMN exceeds N. For a rate, N is the count per period.",
        ),
    ] = None,
    count: Annotated[int | None, limit_option(minimum=1, maximum=_COUNT_MAX)] = None,
    stale: StaleOption = False,
) -> None:
    """List the stick tables or the entries of one table.

    JSON output: a list of tables as in `GET /v1/stick`, or of entries as in `stick get`."""
    if table is None:
        if source is not None or is_sum or server is not None or above or count is not None:
            raise typer.BadParameter("these options apply to the entries of a table: specify TABLE")
        _list_tables(ctx, stale)
        return
    selection = _parse_entry_filter(server, above)
    _check_sum_options(is_sum, source)
    with get_settings(ctx).connect() as client:
        tables = _get_tables(client, table, stale=stale)
        # With --sum, the server filter applies to the summed entry, not to the individual entries.
        matches = client.sticks.list(table, source=source, server=None if is_sum else server, stale=stale)
        entries = sum_entries_by_key(matches) if is_sum else map(to_display_entry, matches)
        _print_entries(
            ctx, islice((entry for entry in entries if entry.matches(selection)), count), tables, is_sum=is_sum
        )


def _list_tables(ctx: typer.Context, stale: bool) -> None:
    with get_settings(ctx).connect() as client:
        tables = client.sticks.tables(stale=stale)
    empty = "no stick tables: run `rocinante agent haproxy` to replicate them from HAProxy"
    columns: Columns = {
        "TABLE": "table.name",
        "SOURCE": lambda info: info.source or "-",
        "KEY": lambda info: info.table.key_type.name.lower(),
        "ENTRIES": "entries",
        "EXPIRES": lambda info: format_duration(info.table.expire_ms) if info.table.expire_ms else "never",
        "DATA": lambda info: ",".join(column.type.name for column in info.table.columns) or "-",
    }
    documents = list(map(table_info_to_json, tables))
    export = OutputTable.from_documents(documents, ("table", "source", "key_type", "entries", "expire_ms", "columns"))
    print_result(
        ctx,
        documents,
        OutputTable.from_items(
            tables, columns, optional_columns=("DATA", "EXPIRES"), empty_message=empty, csv_table=export
        ),
    )


@subcommand(
    app,
    "get",
    "rocinante stick get web 192.0.2.7",
    "rocinante stick get 192.0.2.7",
    "rocinante stick get web 192.0.2.7 --sum -o json",
)
def get_entry(
    ctx: typer.Context,
    table: Annotated[
        str,
        argument("TABLE|KEY", "Name of the table, or a key to look up in all tables.", autocompletion=_complete_tables),
    ],
    key: Annotated[str | None, argument("KEY", _KEY_HELP)] = None,
    is_sum: SumOption = False,
    stale: StaleOption = False,
) -> None:
    """Show the entry for a key, with one row per load balancer that has its own entry.

    A single argument is treated as a key and looked up in all tables. The exit status is 1 if no entry exists.

    An IPv4 address is also found in IPv6 tables, where HAProxy stores it as `::ffff:192.0.2.7`. Unprintable bytes are
    escaped as in HAProxy's `show table`.

    JSON output: a list of `{table, key, source, left_ms, written_ms, values}`, with `sources` for --sum. A rate is
    `{per_period, period_ms, …}`, where `per_period` is the value that HAProxy would return."""
    name, key = ("", table) if key is None else (table, key)
    matches: list[FoundStick] = []
    with get_settings(ctx).connect() as client:
        if name:
            tables = _get_tables(client, name, stale=stale)
            matches = _find_entries(client, name, tables, key, stale=stale)
        elif tables := client.sticks.tables(stale=stale):
            with suppress(InvalidArgument):  # the key is not valid for any table
                matches = _find_entries(client, name, tables, key, stale=stale)
    if not matches:
        is_table = not name and any(info.table.name == key for info in tables)
        hint = f"; to show the table with that name, run `rocinante stick list {quote(key)}`" if is_table else ""
        raise NotFound(
            f"{f'{name} has no' if name else 'no stick table has an'} entry for {escape_cli_argument(key)}{hint}"
        )
    tables = [info for info in tables if any(entry.table == info.table for entry in matches)]
    _print_entries(
        ctx,
        sum_entries_by_key(matches) if is_sum else map(to_display_entry, matches),
        tables,
        is_sum=is_sum,
        with_names=not name,
    )


@subcommand(
    app,
    "put",
    "rocinante stick put banned 192.0.2.7 gpt0=1",
    "rocinante stick put banned 192.0.2.7 gpt0=1 --ttl 10m",
    "rocinante stick put tokens ann gpc0=5 --type string:64",
)
def put_entry(
    ctx: typer.Context,
    table: TableArgument,
    key: Annotated[str, argument("KEY", _KEY_HELP)],
    values: Annotated[
        list[str] | None, argument("COLUMN=VALUE", "Columns to set, such as gpt0=1, gpc[2]=5 or server_key=s1.")
    ] = None,
    ttl: Annotated[
        float | None,
        option(
            "--ttl DURATION",
            "Time until the entry expires (default: the table's `expire`, or 1h for a new table).",
            parser=parse_duration(min_s=0.001, max_s=_TTL_S_MAX),
        ),
    ] = None,
    key_type: Annotated[
        str | None,
        option(
            "--type ip|ipv6|integer|string[:LEN]|binary[:LEN]",
            "Key type of the HAProxy table. If set, the command builds the table definition from the "
            "columns and --ttl.",
        ),
    ] = None,
) -> None:
    """Write an entry to every HAProxy instance that has the table, in all datacenters. Columns that are not specified
    keep their values.

    The cluster stores a table only while it has entries. If the table is unknown, the command creates it. An IPv4
    address then reaches a HAProxy table of the type ip or ipv6. Any other key needs the --type of HAProxy's table,
    unless it is an IPv6 address.

    JSON output: `{table, key, index}`."""
    if not table:
        raise typer.BadParameter("must not be empty", param_hint="'TABLE'")
    assignments, ttl_ms = stick_table_input.parse_assignments(values or ()), round((ttl or 0) * 1000)
    with get_settings(ctx).connect() as client:
        tables = client.sticks.tables(table)
        if tables and key_type is None:
            definitions = stick_table_input.select_existing_tables(tables, key, assignments, ttl_ms)
        else:
            key_types = stick_table_input.infer_key_types(table, key) if key_type is None else [key_type]
            definitions = [
                stick_table_input.build_table_definition(table, item, assignments, ttl_ms) for item in key_types
            ]
        entries = []
        try:
            for definition in definitions:
                packed = stick_table_input.encode_key(definition, key)
                current_values = _read_current_values(client, definition, packed)
                data = encode_data(definition, stick_table_input.apply_assignments(current_values, assignments))
                entries.append(StickEntry(packed, data, ttl_ms or None))
        except StickError as error:
            raise InvalidArgument(error.field, error.problem) from None
        for definition, entry in zip(definitions, entries, strict=True):
            index = client.sticks.put(definition, [entry]).index
    if not tables:
        types = " and ".join(f"`{stick_table_input.format_table_definition(item)}`" for item in definitions)
        print_error(f"created table {table!r} with {types}; the type in HAProxy must match")
    text = definitions[0].key_text(entries[0].key)
    print_result(ctx, {"table": table, "key": text, "index": index}, f"wrote {text} to {table} at log index {index}")


def _read_current_values(client: Client, table: StickTable, key: bytes) -> Mapping[str, Value]:
    """Returns the current values of a shared entry. Missing values are 0 or empty."""
    matches: Sequence[FoundStick] = ()
    with suppress(InvalidArgument, NotFound):  # the stored definitions use another key type or have just expired
        matches = client.sticks.get(table.name, table.key_text(key))
    entries = sorted(
        (to_display_entry(entry) for entry in matches if not entry.source and entry.key == key),
        key=attrgetter("age_ms"),
    )
    return aggregate_entries(
        table, [SourceValues(entry.values, entry.age_ms) for entry in entries[:1] if entry.values is not None]
    )


@subcommand(
    app, "watch", "rocinante stick watch", "rocinante stick watch web -o json", "rocinante stick watch --snapshot"
)
def watch_tables(
    ctx: typer.Context,
    table: Annotated[str, argument("TABLE", "Watch only this table.", autocompletion=_complete_tables)] = "",
    snapshot: Annotated[bool, option("--snapshot", "Show the existing entries first.")] = False,
) -> None:
    """Watch stick tables and print writes until Ctrl-C. Expirations are not reported.

    JSON output: one `{type, index}` per line. PUT adds `table`, `source`, `writer`, `datacenter` and `entries`; DELETE
    adds `keys` unless a whole table was cleared."""
    with (
        get_settings(ctx).connect() as client,
        client.sticks.watch(table, snapshot=snapshot, timeout_s=get_settings(ctx).effective_timeout_s) as changes,
    ):
        print_watch_events(ctx, changes, watch_event_to_json, format_watch_event_lines)


@subcommand(
    app,
    "clear",
    "rocinante stick clear web 192.0.2.7",
    "rocinante stick clear web --server s2",
    "rocinante stick clear web --all",
)
def clear_entries(
    ctx: typer.Context,
    table: TableArgument,
    key: Annotated[str | None, argument("KEY", "Clear only this key.")] = None,
    server: Annotated[
        str | None, option("--server NAME", "Clear only entries that stick to this server, in order to drain it.")
    ] = None,
    all_entries: Annotated[bool, option("--all", "Clear all entries.")] = False,
    source: ClearSourceOption = None,
    yes: YesOption = False,
) -> None:
    """Clear a stick table, one key, or all entries of a server, in all datacenters and HAProxy instances.

    HAProxy recreates any entry that it is still using. On a terminal, --all prompts for confirmation.

    JSON output: `{cleared, index}`."""
    if [key is not None, server is not None, all_entries].count(True) != 1:
        raise typer.BadParameter("specify one of KEY, --server and --all")
    with get_settings(ctx).connect() as client:
        if all_entries:
            tables = _get_tables(client, table)
            action = f"this clears all entries in {table}" + (f" from {source}" if source else "")
            confirm_action(action, yes=yes, get_detail=lambda: _describe_entry_count(tables, source))
        if key is not None:
            # If the table has several definitions, use the one with the longest keys so that no other key is cleared by
            # accident.
            key = max(_group_tables_by_lookup_key(_get_tables(client, table), key), key=len)
        result = client.sticks.clear(table, key, server=server, source=source, everything=all_entries)
    server_text = f" for server {escape_cli_argument(server)}" if server is not None else ""
    text = f"cleared {_format_entry_count(result.cleared)} in {table}{server_text}"
    print_result(ctx, {"cleared": result.cleared, "index": result.index}, text)


def _get_tables(client: Client, name: str, *, stale: bool = False) -> Sequence[StickTableInfo]:
    """Returns the stick tables with the given name. Raises NotFound if there are none."""
    if tables := client.sticks.tables(name, stale=stale):
        return tables
    raise NotFound(f"stick table {name!r} not found{_describe_available_tables(client, stale)}")


def _describe_available_tables(client: Client, stale: bool) -> str:
    """Returns an error suffix that lists the existing tables. Tables of summed counters are not listed, because only
    the agents compute them."""
    tables = client.sticks.tables(stale=stale)
    if not (names := sorted({info.table.name for info in tables})):
        return ""
    text = f"; available tables: {', '.join(names[:_NAMES_SHOWN_MAX])}{', …' if len(names) > _NAMES_SHOWN_MAX else ''}"
    summed = sorted({info.table.name for info in tables if info.source})[:_NAMES_SHOWN_MAX]
    commands = " or ".join(f"`rocinante stick list {quote(name)} --sum`" for name in summed)
    return text + (f"; to see a sum table, use {commands}" if summed else "")


def _group_tables_by_lookup_key(tables: Sequence[StickTableInfo], key: str) -> dict[str, set[StickTable]]:
    """Groups the tables for which `key` is valid by the text to look up, which some tables truncate. Raises
    InvalidArgument if the key is not valid for any table."""
    texts: dict[str, set[StickTable]] = {}
    problem = ""
    for table in (info.table for info in tables):
        try:
            text = stick_table_input.to_lookup_text(table, key)
        except StickError as error:
            problem = error.problem
        else:
            texts.setdefault(text, set()).add(table)
    if not texts:
        raise InvalidArgument("key", problem)
    return texts


def _find_entries(
    client: Client, name: str, tables: Sequence[StickTableInfo], key: str, *, stale: bool
) -> list[FoundStick]:
    """Looks up a key in `tables`, which are all called `name`. An empty name matches any table."""
    return [
        entry
        for text, group in _group_tables_by_lookup_key(tables, key).items()
        for entry in client.sticks.get(name, text, stale=stale)
        if entry.table in group
    ]


def _describe_entry_count(tables: Iterable[StickTableInfo], source: str | None) -> str:
    return _format_entry_count(sum(info.entries for info in tables if source in (None, info.source)))


def _format_entry_count(count: int) -> str:
    return f"{count} {'entry' if count == 1 else 'entries'}"


def _print_entries(
    ctx: typer.Context,
    entries: Iterable[DisplayStickEntry],
    tables: Sequence[StickTableInfo],
    *,
    is_sum: bool = False,
    with_names: bool = False,
) -> None:
    """Prints stick table entries in the selected output format. If `with_names` is true, each group of entries is
    preceded by its table name."""
    if get_settings(ctx).is_csv:
        print_csv(build_csv_table(entries, [info.table for info in tables], is_sum=is_sum))
        return
    if get_settings(ctx).is_json_or_yaml:
        print_json_list(map(display_entry_to_json, entries))
        return
    has_entries = False
    # Entries with the same table definition have the same columns.
    for _, grouped_entries in groupby(entries, key=lambda entry: (entry.table, entry.is_sum)):
        group = iter(grouped_entries)
        first = next(group)
        title = [*([""] if has_entries else []), f"{first.table.name}:"] if with_names else []
        print_table(
            OutputTable(
                get_column_titles(first), map(format_entry_row, chain((first,), group)), get_numeric_columns(first)
            ),
            *title,
        )
        has_entries = True
    if not has_entries:
        print_lines("no entries")


def _parse_entry_filter(server: str | None, above: list[str] | None) -> StickEntryFilter:
    try:
        return StickEntryFilter(server, parse_thresholds(above or ()))
    except StickError as error:
        raise InvalidArgument(f"--{error.field}", error.problem) from None


def _check_sum_options(is_sum: bool, source: str | None) -> None:
    if is_sum and source is not None:
        raise typer.BadParameter("--sum covers all sources and cannot be combined with --source")
