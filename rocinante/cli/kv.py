"""The `rocinante kv` commands. Keys and values are bytes: arguments are used exactly as the shell passes them, and
`--raw` and `--file` perform no conversion."""

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from rocinante.cli.common import (
    COMPLETIONS_MAX,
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
from rocinante.cli.output import (
    OutputTable,
    escape_unprintable,
    format_value_cell,
    print_error,
    print_json,
    write_stdout,
)
from rocinante.cli.param_types import duration_parser, integer_parser
from rocinante.errors import InvalidArgument, NotFound, RocinanteError
from rocinante.formats.key_json import bytes_to_json, kv_to_json
from rocinante.limits import VALUE_BYTES_MAX
lazy from rocinante.client import Client, KeyValue, KvEvent

app = typer.Typer(cls=ClusterCliGroup, help="Put, get, delete, list and watch keys.", no_args_is_help=True)

_CSV_COLUMNS: Final = ("key", "key_encoding", "value", "value_encoding", "mod_revision", "version", "lease")
"""Columns of the CSV output, identical to the web UI's export."""


def _complete_keys(client: Client, prefix: str) -> list[str]:
    page = client.kv.range(os.fsencode(prefix), prefix=True, keys_only=True, limit=COMPLETIONS_MAX)
    return [item.key.decode("utf-8", "replace") for item in page.items]


KeyArgument = Annotated[str, argument("KEY", "Name of the key.", autocompletion=cluster_completer(_complete_keys))]
PrefixOption = Annotated[bool, option("--prefix -p", "Match all keys that start with KEY.")]
RevisionOption = Annotated[int, option("--revision N", "Read the keys as of this revision.", parser=integer_parser())]


@subcommand(
    app,
    "put",
    "rocinante kv put greeting hello",
    "rocinante kv put config/app --file app.yaml",
    "date | rocinante kv put now -",
    "rocinante kv put lock/backup $(hostname) --ttl 1h",
)
def put_key(
    ctx: typer.Context,
    key: KeyArgument,
    value: Annotated[str | None, argument("VALUE", "Value to write, or - to read it from standard input.")] = None,
    file: Annotated[Path | None, option("--file -f FILE", "Read the value from this file.")] = None,
    ttl: Annotated[
        float | None,
        option(
            "--ttl TIME",
            "Delete the key after this duration (60, 5m, 1h) unless it is written again first.",
            parser=duration_parser(above_s=0, reason="the key would expire immediately"),
        ),
    ] = None,
    previous: Annotated[bool, option("--previous", "Show the previous value.")] = False,
) -> None:
    """Set the value of a key.

    The write is applied exactly once, even if the command has to retry it.

    JSON output: `{key, key_encoding, revision}`, with --previous also `previous` (a key or null)."""
    content = _read_value_to_put(value, file)
    with get_settings(ctx).connect() as client:
        result = client.kv.put(os.fsencode(key), content, previous=previous, ttl=ttl)
    document = {**bytes_to_json("key", os.fsencode(key)), "revision": result.revision}
    text = [f"revision {result.revision}"]
    if previous:
        document["previous"] = kv_to_json(result.previous) if result.previous is not None else None
        text.append(
            f"previous value: {format_value_cell(result.previous.value)}"
            if result.previous is not None
            else "no previous value"
        )
    print_result(ctx, document, text)


@subcommand(
    app,
    "get",
    "rocinante kv get greeting",
    "VALUE=$(rocinante kv get --raw greeting)",
    "rocinante kv get --prefix config/ -o json",
)
def get_key(
    ctx: typer.Context,
    key: KeyArgument,
    prefix: PrefixOption = False,
    raw: Annotated[bool, option("--raw", "Print only the raw bytes of the value.")] = False,
    revision: RevisionOption = 0,
    stale: StaleOption = False,
) -> None:
    """Show the value of a key, or with --prefix, of all keys that start with KEY.

    The exit status is 1 if the key does not exist.

    JSON output: `{key, key_encoding, value, value_encoding, create_revision, mod_revision, version, lease}`, or a list
    of them with --prefix."""
    name = os.fsencode(key)
    with get_settings(ctx).connect() as client:
        if prefix:
            _print_key_values(ctx, client.kv.prefix(name, revision=revision, serializable=stale), raw=raw)
            return
        item = client.kv.get(name, revision=revision, serializable=stale)
        if item is None:
            revision_text = f" at revision {revision}" if revision else ""
            prefix_matches = _describe_prefix_matches(client, name, revision=revision, stale=stale)
            hint = f"; {prefix_matches}: add --prefix to show them" if prefix_matches else ""
            raise NotFound(f"key '{escape_unprintable(name)}' not found{revision_text}{hint}")
    if get_settings(ctx).is_json_or_yaml and not raw:
        print_json(kv_to_json(item))
    else:
        _print_key_values(ctx, iter([item]), raw=raw)


@subcommand(
    app, "del", "rocinante kv del greeting", "rocinante kv del --prefix config/ -o json", "rocinante kv del --all"
)
def delete_keys(
    ctx: typer.Context,
    key: Annotated[str | None, argument("KEY", "Name of the key.", show_default=False)] = None,
    prefix: PrefixOption = False,
    all_keys: Annotated[bool, option("--all", "Delete all keys in the cluster.")] = False,
    yes: YesOption = False,
) -> None:
    """Delete a key, or with --prefix, all keys that start with KEY.

    Prints the number of deleted keys. A missing key is not an error. On a terminal, --all prompts for confirmation.

    An empty prefix is rejected; use --all.

    JSON output: `{key, key_encoding, deleted, revision}`."""
    if all_keys and key:
        raise typer.BadParameter("cannot be combined with --all, which deletes all keys", param_hint="'KEY'")
    if key is None and not all_keys:
        raise typer.BadParameter("specify a key or use --all", param_hint="'KEY'")
    if not key and prefix and not all_keys:
        raise typer.BadParameter("an empty prefix matches all keys: use --all to delete them all", param_hint="'KEY'")
    name = os.fsencode(key or "")
    with get_settings(ctx).connect() as client:
        if all_keys:
            confirm_action("this deletes all keys", yes=yes, get_detail=lambda: f"{_count_all_keys(client)} in total")
        result = client.kv.delete(name, prefix=prefix or all_keys, everything=all_keys)
        if not (result.deleted or prefix or all_keys) and (prefix_matches := _describe_prefix_matches(client, name)):
            print_error(f"key '{escape_unprintable(name)}' not found; {prefix_matches}: add --prefix to delete them")
    print_result(
        ctx,
        {**bytes_to_json("key", name), "deleted": result.deleted, "revision": result.revision},
        f"deleted {result.deleted}",
    )


@subcommand(app, "list", "rocinante kv list", "rocinante kv list config/ --values", "rocinante kv list -n 10 -o json")
def list_keys(
    ctx: typer.Context,
    prefix: Annotated[str, argument("PREFIX", "List only keys that start with this prefix.")] = "",
    values: Annotated[bool, option("--values", "Also show the values.")] = False,
    limit: Annotated[int, limit_option("Maximum number of keys to show (0 for no limit).")] = 0,
    revision: RevisionOption = 0,
    stale: StaleOption = False,
) -> None:
    """List keys in sorted order, all read at the same revision.

    JSON output: a list of keys as in `kv get`, without values unless --values is set."""
    with get_settings(ctx).connect() as client:
        items = client.kv.prefix(os.fsencode(prefix), revision=revision, keys_only=not values, serializable=stale)
        _print_key_values(ctx, islice(items, limit) if limit else items, with_value=values)


@subcommand(app, "watch", "rocinante kv watch --prefix config/", "rocinante kv watch greeting --revision 42 -o json")
def watch_keys(
    ctx: typer.Context,
    key: Annotated[str, argument("KEY", "Key to watch. If omitted, --prefix watches all keys.")] = "",
    prefix: PrefixOption = False,
    revision: Annotated[int, option("--revision N", "Start at this revision.", parser=integer_parser())] = 0,
    previous: Annotated[bool, option("--previous", "Also show the previous value.")] = False,
    count: Annotated[int, limit_option("Exit after this many events.")] = 0,
) -> None:
    """Watch keys and print changes until Ctrl-C.

    If the node fails, the watch resumes on another node without losing events. With -o json, each event is printed on
    one line.

    JSON output: `{type, revision, key, key_encoding, …}`, with --previous also `previous`. The type is PUT or
    DELETE."""
    if key.endswith("/") and not prefix:
        print_error(
            f"watching only the key '{escape_unprintable(key)}'; add --prefix to watch all keys that start with it"
        )
    with (
        get_settings(ctx).connect() as client,
        client.kv.watch(
            os.fsencode(key),
            prefix=prefix,
            from_revision=revision,
            previous=previous,
            timeout_s=get_settings(ctx).effective_timeout_s,
        ) as events,
    ):
        print_watch_events(ctx, events, _watch_event_to_json, _format_watch_event_lines, count)


def _describe_prefix_matches(client: Client, prefix: bytes, *, revision: int = 0, stale: bool = False) -> str:
    """Returns a message with the number of keys that have `prefix`, or "" if there are none or the count fails."""
    with suppress(RocinanteError):  # the caller may have access to the key but not to the range
        if count := client.kv.range(prefix, prefix=True, count_only=True, revision=revision, serializable=stale).count:
            return f"{count:,} {'key has' if count == 1 else 'keys have'} this prefix"
    return ""


def _count_all_keys(client: Client) -> int:
    return client.kv.range(b"", prefix=True, count_only=True).count


def _read_value_to_put(value: str | None, file: Path | None) -> bytes:
    if (value is None) == (file is None):
        raise typer.BadParameter(
            "specify exactly one of VALUE (or - for standard input) and --file", param_hint="'VALUE'"
        )
    if file is not None:
        with file.open("rb") as source:
            content = source.read(VALUE_BYTES_MAX + 1)
    elif value == "-":
        content = sys.stdin.buffer.read(VALUE_BYTES_MAX + 1)
    else:
        content = os.fsencode(value or "")
    if len(content) > VALUE_BYTES_MAX:
        raise InvalidArgument("value", f"exceeds the limit of {VALUE_BYTES_MAX} bytes")
    return content


def _print_key_values(
    ctx: typer.Context, items: Iterator[KeyValue], *, raw: bool = False, with_value: bool = True
) -> None:
    if raw:
        for item in items:
            write_stdout(item.value)
        return
    columns = ["KEY", *(["VALUE"] if with_value else []), "VERSION", "REVISION"]
    rows = (
        [
            escape_unprintable(item.key),
            *([format_value_cell(item.value)] if with_value else []),
            item.version,
            item.mod_revision,
        ]
        for item in items
    )
    documents = (kv_to_json(item, with_value=with_value) for item in items)
    csv_columns = [name for name in _CSV_COLUMNS if with_value or not name.startswith("value")]
    print_result(
        ctx, documents, OutputTable(columns, rows, csv_table=OutputTable.from_documents(documents, csv_columns))
    )


def _format_watch_event_lines(event: KvEvent) -> list[str]:
    previous_text = "" if event.previous is None else f"  (was {format_value_cell(event.previous.value)})"
    value = f" = {format_value_cell(event.item.value)}" if event.kind.name == "PUT" else ""
    return [
        f"{event.item.mod_revision}  {event.kind.name:<6}  {escape_unprintable(event.item.key)}{value}{previous_text}"
    ]


def _watch_event_to_json(event: KvEvent) -> dict[str, Any]:
    document: dict[str, Any] = {"type": event.kind.name, "revision": event.item.mod_revision}
    if event.kind.name == "DELETE":
        document |= bytes_to_json("key", event.item.key)
    else:
        document |= kv_to_json(event.item)
    if event.previous is not None:
        document["previous"] = kv_to_json(event.previous)
    return document
