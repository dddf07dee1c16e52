"""The `rocinante stick` commands, which read and modify replicated HAProxy stick tables."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain, groupby, islice
from operator import attrgetter
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Final

import typer

from rocinante.cli import stick_input
from rocinante.cli.common import (
    ClusterGroup,
    StaleOption,
    YesOption,
    answer,
    from_cluster,
    limit_option,
    make_sure,
    settings,
    show_changes,
    verb,
)
from rocinante.cli.help import argument, option
from rocinante.cli.output import Columns, Table, complain, duration, print_csv, say, say_json_list, show
from rocinante.cli.param_types import duration as parse_duration
from rocinante.cli.stick_format import (
    Shown,
    added_up,
    change_json,
    change_lines,
    columns_of,
    csv_table,
    numbers_of,
    row_of,
    shown_json,
    single,
    table_json,
)
from rocinante.client.sticks import FoundStick, StickTableInfo
from rocinante.errors import InvalidArgument, NotFound
from rocinante.sticks import StickEntry, StickError, StickTable, Value, encode_data
from rocinante.sticks.keys import typed
from rocinante.sticks.values import Counted, Selection, add_up, read_above

if TYPE_CHECKING:
    from rocinante.client import Client

app = typer.Typer(
    cls=ClusterGroup, help="List, get, put, watch and clear HAProxy stick tables.", no_args_is_help=True
)

_COUNT_MAX = 2**31
_TTL_S_MAX: Final = (2**31 - 1) // 1000
"""Maximum `expire` value that HAProxy accepts."""
_NAMES_SHOWN_MAX: Final = 10

_names = from_cluster(lambda client, _: (each.table.name for each in client.sticks.tables()))
TableArgument = Annotated[str, argument("TABLE", "Name of the table, as shown by `stick list`.", autocompletion=_names)]
SourceOption = Annotated[
    str | None,
    option(
        "--source NAME",
        "Match only entries from this load balancer. Use - for shared entries.",
        callback=lambda name: "" if name == "-" else name,  # tables display the empty name as "-"
    ),
]
_KEY_HELP: Final = "Key of the entry: an address, integer, string or hex digits. Long keys are truncated as in HAProxy."
SumOption = Annotated[bool, option("--sum", "Sum the counters of all load balancers.")]


@verb(
    app,
    "list",
    "rocinante stick list",
    "rocinante stick list mypeers/web --server s1",
    "rocinante stick list web --sum --above http_req_rate:100",
    "rocinante stick list web -o json",
)
def list_(
    ctx: typer.Context,
    table: Annotated[
        str | None,
        argument("TABLE", "Table whose entries to list. If omitted, list the tables.", autocompletion=_names),
    ] = None,
    source: SourceOption = None,
    is_sum: SumOption = False,
    server: Annotated[str | None, option("--server NAME", "Show only entries that stick to this server.")] = None,
    above: Annotated[
        list[str] | None,
        option(
            "--above COLUMN:N", "Show only entries whose value in COLUMN exceeds N. For a rate, N is the count per period."
        ),
    ] = None,
    count: Annotated[int | None, limit_option(old="--count", least=1, most=_COUNT_MAX)] = None,
    stale: StaleOption = False,
) -> None:
    """List the stick tables or the entries of one table."""
    if table is None:
        if source is not None or is_sum or server is not None or above or count is not None:
            raise typer.BadParameter("these options apply to the entries of a table: specify TABLE")
        _list_tables(ctx, stale)
        return
    asked = _selection(server, above)
    _check_sum(is_sum, source)
    with settings(ctx).client() as client:
        tables = _tables(client, table, stale=stale)
        # With --sum, the server filter applies to the summed entry, not to the individual entries.
        found = client.sticks.list(table, source=source, server=None if is_sum else server, stale=stale)
        entries = added_up(found) if is_sum else map(single, found)
        _show(ctx, islice((entry for entry in entries if entry.is_meant(asked)), count), tables, is_sum=is_sum)


def _list_tables(ctx: typer.Context, stale: bool) -> None:
    with settings(ctx).client() as client:
        tables = client.sticks.tables(stale=stale)
    empty = "no stick tables: run `rocinante agent haproxy` to replicate them from HAProxy"
    columns: Columns = {
        "TABLE": "table.name",
        "SOURCE": lambda each: each.source or "-",
        "KEY": lambda each: each.table.key_type.name.lower(),
        "ENTRIES": "entries",
        "EXPIRES": lambda each: duration(each.table.expire_ms) if each.table.expire_ms else "never",
        "DATA": lambda each: ",".join(column.type.name for column in each.table.columns) or "-",
    }
    documents = list(map(table_json, tables))
    export = Table.of_documents(documents, ("table", "source", "key_type", "entries", "expire_ms", "columns"))
    answer(ctx, documents, Table.of(tables, columns, optional_columns=("DATA", "EXPIRES"), empty_message=empty, csv_table=export))


@verb(
    app,
    "get",
    "rocinante stick get web 192.0.2.7",
    "rocinante stick get 192.0.2.7",
    "rocinante stick get web 192.0.2.7 --sum -o json",
)
def get(
    ctx: typer.Context,
    table: Annotated[str, argument("TABLE|KEY", "Name of the table, or a key to look up in all tables.", autocompletion=_names)],
    key: Annotated[str | None, argument("KEY", _KEY_HELP)] = None,
    is_sum: SumOption = False,
    stale: StaleOption = False,
) -> None:
    """Show the entry for a key, with one row per load balancer that has its own entry.

    A single argument is treated as a key and looked up in all tables. The exit status is 1 if no entry exists."""
    name, key = ("", table) if key is None else (table, key)
    found: list[FoundStick] = []
    with settings(ctx).client() as client:
        if name:
            tables = _tables(client, name, stale=stale)
            found = _find(client, name, tables, key, stale=stale)
        elif tables := client.sticks.tables(stale=stale):
            with suppress(InvalidArgument):  # the key is not valid for any table
                found = _find(client, name, tables, key, stale=stale)
    if not found:
        is_table = not name and any(each.table.name == key for each in tables)
        advice = f"; to show the table with that name, run `rocinante stick list {quote(key)}`" if is_table else ""
        raise NotFound(f"{f'{name} has no' if name else 'no stick table has an'} entry for {typed(key)}{advice}")
    tables = [each for each in tables if any(entry.table == each.table for entry in found)]
    _show(ctx, added_up(found) if is_sum else map(single, found), tables, is_sum=is_sum, with_names=not name)


@verb(
    app,
    "put",
    "rocinante stick put banned 192.0.2.7 gpt0=1",
    "rocinante stick put banned 192.0.2.7 gpt0=1 --ttl 10m",
    "rocinante stick put tokens ann gpc0=5 --type string:64",
)
def put(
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
            parser=parse_duration(least_s=0.001, most_s=_TTL_S_MAX),
        ),
    ] = None,
    key_type: Annotated[
        str | None,
        option(
            "--type ip|ipv6|integer|string[:LEN]|binary[:LEN]",
            "Key type of the HAProxy table. If set, the command builds the table definition from the columns and --ttl.",
        ),
    ] = None,
) -> None:
    """Write an entry to every HAProxy instance that has the table, in all datacenters. Columns that are not specified
    keep their values.

    The cluster knows a table only while it has entries. If the table is unknown, the command creates it, taking the key
    type from --type or from the address. The type must match the HAProxy configuration."""
    if not table:
        raise typer.BadParameter("must not be empty", param_hint="'TABLE'")
    assignments, ttl_ms = stick_input.parse_assignments(values or ()), round((ttl or 0) * 1000)
    with settings(ctx).client() as client:
        tables = client.sticks.tables(table)
        if tables and key_type is None:
            definition = stick_input.existing_table(tables, key, assignments, ttl_ms)
        else:
            definition = stick_input.new_table(table, key_type, key, assignments, ttl_ms)
        try:
            packed = stick_input.table_key(definition, key)
            present = _present_values(client, definition, packed) if tables else add_up(definition, ())
            data = encode_data(definition, stick_input.assign(present, assignments))
        except StickError as error:
            raise InvalidArgument(error.field, error.problem) from None
        index = client.sticks.put(definition, [StickEntry(packed, data, ttl_ms or None)]).index
    if not tables:
        complain(f"created table {table!r} with `{stick_input.describe(definition)}`; the type in HAProxy must match")
    text = definition.key_text(packed)
    answer(ctx, {"table": table, "key": text, "index": index}, f"wrote {text} to {table} at log index {index}")


def _present_values(client: Client, table: StickTable, key: bytes) -> Mapping[str, Value]:
    """Returns the current values of a shared entry. Missing values are 0 or empty."""
    found: Sequence[FoundStick] = ()
    with suppress(InvalidArgument, NotFound):  # the stored definitions use another key type or have just expired
        found = client.sticks.get(table.name, table.key_text(key))
    entries = sorted((single(each) for each in found if not each.source and each.key == key), key=attrgetter("age_ms"))
    return add_up(table, [Counted(each.values, each.age_ms) for each in entries[:1] if each.values is not None])


@verb(app, "watch", "rocinante stick watch", "rocinante stick watch web -o json", "rocinante stick watch --snapshot")
def watch(
    ctx: typer.Context,
    table: Annotated[str, argument("TABLE", "Watch only this table.", autocompletion=_names)] = "",
    snapshot: Annotated[bool, option("--snapshot", "Show the existing entries first.")] = False,
) -> None:
    """Watch stick tables and print writes until Ctrl-C. Expirations are not reported."""
    with (
        settings(ctx).client() as client,
        client.sticks.watch(table, snapshot=snapshot, timeout_s=settings(ctx).patience_s) as changes,
    ):
        show_changes(ctx, changes, change_json, change_lines)


@verb(
    app,
    "clear",
    "rocinante stick clear web 192.0.2.7",
    "rocinante stick clear web --server s2",
    "rocinante stick clear web",
)
def clear(
    ctx: typer.Context,
    table: TableArgument,
    key: Annotated[str | None, argument("KEY", "Clear only this key (default: all entries).")] = None,
    server: Annotated[
        str | None, option("--server NAME", "Clear only entries that stick to this server, in order to drain it.")
    ] = None,
    source: SourceOption = None,
    yes: YesOption = False,
) -> None:
    """Clear a stick table, one key, or all entries of a server, in all datacenters and HAProxy instances.

    HAProxy recreates any entry that it is still using. On a terminal, the command prompts for confirmation before
    clearing an entire table."""
    if key is not None and server is not None:
        raise typer.BadParameter("KEY and --server are mutually exclusive")
    with settings(ctx).client() as client:
        if key is None and server is None:
            tables = _tables(client, table)
            what = f"this clears all entries in {table}" + (f" from {source}" if source else "")
            make_sure(what, yes=yes, how_much=lambda: _entries(tables, source))
        if key is not None:
            # If the table has several definitions, use the one with the longest keys so that no other key is cleared by
            # accident.
            key = max(_key_texts(_tables(client, table), key), key=len)
        result = client.sticks.clear(table, key, server=server, source=source)
    of_server = f" for server {typed(server)}" if server is not None else ""
    text = f"cleared {_entries_text(result.cleared)} in {table}{of_server}"
    answer(ctx, {"cleared": result.cleared, "index": result.index}, text)


def _tables(client: Client, name: str, *, stale: bool = False) -> Sequence[StickTableInfo]:
    """Returns the stick tables with the given name. Raises NotFound if there are none."""
    if found := client.sticks.tables(name, stale=stale):
        return found
    raise NotFound(f"stick table {name!r} not found{_other_tables(client, stale)}")


def _other_tables(client: Client, stale: bool) -> str:
    """Returns an error suffix that lists the existing tables. Sum tables are not listed, because only the agents
    compute them."""
    tables = client.sticks.tables(stale=stale)
    if not (names := sorted({each.table.name for each in tables})):
        return ""
    text = f"; available tables: {', '.join(names[:_NAMES_SHOWN_MAX])}{', …' if len(names) > _NAMES_SHOWN_MAX else ''}"
    summed = sorted({each.table.name for each in tables if each.source})[:_NAMES_SHOWN_MAX]
    commands = " or ".join(f"`rocinante stick list {quote(name)} --sum`" for name in summed)
    return text + (f"; to see a sum table, use {commands}" if summed else "")


def _key_texts(tables: Sequence[StickTableInfo], key: str) -> dict[str, set[StickTable]]:
    """Groups the tables for which `key` is valid by the text to look up, which some tables truncate. Raises
    InvalidArgument if the key is not valid for any table."""
    texts: dict[str, set[StickTable]] = {}
    problem = ""
    for table in (each.table for each in tables):
        try:
            text = stick_input.lookup_text(table, key)
        except StickError as error:
            problem = error.problem
        else:
            texts.setdefault(text, set()).add(table)
    if not texts:
        raise InvalidArgument("key", problem)
    return texts


def _find(client: Client, name: str, tables: Sequence[StickTableInfo], key: str, *, stale: bool) -> list[FoundStick]:
    """Looks up a key in `tables`, which are all called `name`. An empty name matches any table."""
    return [
        entry
        for text, group in _key_texts(tables, key).items()
        for entry in client.sticks.get(name, text, stale=stale)
        if entry.table in group
    ]


def _entries(tables: Iterable[StickTableInfo], source: str | None) -> str:
    return _entries_text(sum(each.entries for each in tables if source in (None, each.source)))


def _entries_text(count: int) -> str:
    return f"{count} {'entry' if count == 1 else 'entries'}"


def _show(
    ctx: typer.Context,
    entries: Iterable[Shown],
    tables: Sequence[StickTableInfo],
    *,
    is_sum: bool = False,
    with_names: bool = False,
) -> None:
    """Prints stick table entries in the selected output format. If `with_names` is true, each group of entries is
    preceded by its table name."""
    if settings(ctx).csv:
        print_csv(csv_table(entries, [each.table for each in tables], is_sum=is_sum))
        return
    if settings(ctx).json:
        say_json_list(map(shown_json, entries))
        return
    has_some = False
    # Entries with the same table definition have the same columns.
    for _, some in groupby(entries, key=lambda entry: (entry.table, entry.is_sum)):
        group = iter(some)
        first = next(group)
        title = [*([""] if has_some else []), f"{first.table.name}:"] if with_names else []
        show(Table(columns_of(first), map(row_of, chain((first,), group)), numbers_of(first)), *title)
        has_some = True
    if not has_some:
        say("no entries")


def _selection(server: str | None, above: list[str] | None) -> Selection:
    try:
        return Selection(server, read_above(above or ()))
    except StickError as error:
        raise InvalidArgument(f"--{error.field}", error.problem) from None


def _check_sum(is_sum: bool, source: str | None) -> None:
    if is_sum and source is not None:
        raise typer.BadParameter("--sum covers all sources and cannot be combined with --source")
