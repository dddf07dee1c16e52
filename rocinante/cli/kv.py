"""The `rocinante kv` commands. Keys and values are bytes: arguments are used exactly as the shell passes them, and
`--raw` and `--file` perform no conversion."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from rocinante.cli.common import (
    COMPLETED_MAX,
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
from rocinante.cli.output import Table, complain, say_json, shown, value_cell, write
from rocinante.cli.param_types import duration, whole
from rocinante.errors import InvalidArgument, NotFound, RocinanteError
from rocinante.formats.key_json import bytes_to_json, kv_to_json
from rocinante.limits import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from rocinante.client import Client, KeyValue, KvEvent


app = typer.Typer(cls=ClusterGroup, help="Put, get, delete, list and watch keys.", no_args_is_help=True)

_CSV_COLUMNS: Final = ("key", "key_encoding", "value", "value_encoding", "mod_revision", "version", "lease")
"""Columns of the CSV output, identical to the web UI's export."""


def _keys(client: Client, begin: str) -> list[str]:
    page = client.kv.range(os.fsencode(begin), prefix=True, keys_only=True, limit=COMPLETED_MAX)
    return [item.key.decode("utf-8", "replace") for item in page.items]


KeyArgument = Annotated[str, argument("KEY", "Name of the key.", autocompletion=from_cluster(_keys))]
PrefixOption = Annotated[bool, option("--prefix -p", "Match all keys that start with KEY.")]
RevisionOption = Annotated[int, option("--revision N", "Read the keys as of this revision.", parser=whole())]


@verb(
    app,
    "put",
    "rocinante kv put greeting hello",
    "rocinante kv put config/app --file app.yaml",
    "date | rocinante kv put now -",
    "rocinante kv put lock/backup $(hostname) --ttl 1h",
)
def put(
    ctx: typer.Context,
    key: KeyArgument,
    value: Annotated[str | None, argument("VALUE", "Value to write, or - to read it from standard input.")] = None,
    file: Annotated[Path | None, option("--file -f FILE", "Read the value from this file.")] = None,
    ttl: Annotated[
        float | None,
        option(
            "--ttl TIME",
            "Delete the key after this duration (60, 5m, 1h) unless it is written again first.",
            parser=duration(above_s=0, why="the key would expire immediately"),
        ),
    ] = None,
    previous: Annotated[bool, option("--previous", "Show the previous value.")] = False,
) -> None:
    """Set the value of a key.

    The write is applied exactly once, even if the command has to retry it."""
    content = _value(value, file)
    with settings(ctx).client() as client:
        done = client.kv.put(os.fsencode(key), content, previous=previous, ttl=ttl)
    document, text = (
        {**bytes_to_json("key", os.fsencode(key)), "revision": done.revision},
        [f"revision {done.revision}"],
    )
    if previous:
        document["previous"] = kv_to_json(done.previous) if done.previous is not None else None
        text.append(f"previous value: {value_cell(done.previous.value)}" if done.previous is not None else "no previous value")
    answer(ctx, document, text)


@verb(
    app,
    "get",
    "rocinante kv get greeting",
    "VALUE=$(rocinante kv get --raw greeting)",
    "rocinante kv get --prefix config/ -o json",
)
def get(
    ctx: typer.Context,
    key: KeyArgument,
    prefix: PrefixOption = False,
    raw: Annotated[bool, option("--raw", "Print only the raw bytes of the value.")] = False,
    revision: RevisionOption = 0,
    stale: StaleOption = False,
) -> None:
    """Show the value of a key, or with --prefix, of all keys that start with KEY.

    The exit status is 1 if the key does not exist."""
    name = os.fsencode(key)
    with settings(ctx).client() as client:
        if prefix:
            _show(ctx, client.kv.prefix(name, revision=revision, serializable=stale), raw=raw)
            return
        item = client.kv.get(name, revision=revision, serializable=stale)
        if item is None:
            when = f" at revision {revision}" if revision else ""
            below = _keys_below(client, name, revision=revision, stale=stale)
            advice = f"; {below}: add --prefix to show them" if below else ""
            raise NotFound(f"key '{shown(name)}' not found{when}{advice}")
    if settings(ctx).json and not raw:
        say_json(kv_to_json(item))
    else:
        _show(ctx, iter([item]), raw=raw)


@verb(app, "del", "rocinante kv del greeting", "rocinante kv del --prefix config/ -o json", "rocinante kv del --all")
def delete(
    ctx: typer.Context,
    key: Annotated[str | None, argument("KEY", "Name of the key.", show_default=False)] = None,
    prefix: PrefixOption = False,
    everything: Annotated[bool, option("--all", "Delete all keys in the cluster.")] = False,
    yes: YesOption = False,
) -> None:
    """Delete a key, or with --prefix, all keys that start with KEY.

    Prints the number of deleted keys. A missing key is not an error. On a terminal, --all prompts for confirmation."""
    if everything and key:
        raise typer.BadParameter("cannot be combined with --all, which deletes all keys", param_hint="'KEY'")
    if key is None and not everything:
        raise typer.BadParameter("specify a key or use --all", param_hint="'KEY'")
    if not key and prefix and not everything:
        raise typer.BadParameter("an empty prefix matches all keys: use --all to delete them all", param_hint="'KEY'")
    name = os.fsencode(key or "")
    with settings(ctx).client() as client:
        if everything:
            make_sure("this deletes all keys", yes=yes, how_much=lambda: f"{_count(client)} in total")
        done = client.kv.delete(name, prefix=prefix or everything)
        if not (done.deleted or prefix or everything) and (below := _keys_below(client, name)):
            complain(f"key '{shown(name)}' not found; {below}: add --prefix to delete them")
    answer(
        ctx,
        {**bytes_to_json("key", name), "deleted": done.deleted, "revision": done.revision},
        f"deleted {done.deleted}",
    )


@verb(app, "list", "rocinante kv list", "rocinante kv list config/ --values", "rocinante kv list -n 10 -o json")
def list_(
    ctx: typer.Context,
    prefix: Annotated[str, argument("PREFIX", "List only keys that start with this prefix.")] = "",
    values: Annotated[bool, option("--values", "Also show the values.")] = False,
    limit: Annotated[int, limit_option("Maximum number of keys to show (0 for no limit).")] = 0,
    revision: RevisionOption = 0,
    stale: StaleOption = False,
) -> None:
    """List keys in sorted order, all read at the same revision."""
    with settings(ctx).client() as client:
        items = client.kv.prefix(os.fsencode(prefix), revision=revision, keys_only=not values, serializable=stale)
        _show(ctx, islice(items, limit) if limit else items, with_value=values)


@verb(app, "watch", "rocinante kv watch --prefix config/", "rocinante kv watch greeting --revision 42 -o json")
def watch(
    ctx: typer.Context,
    key: Annotated[str, argument("KEY", "Key to watch. If omitted, --prefix watches all keys.")] = "",
    prefix: PrefixOption = False,
    revision: Annotated[int, option("--revision N", "Start at this revision.", parser=whole())] = 0,
    previous: Annotated[bool, option("--previous", "Also show the previous value.")] = False,
    count: Annotated[int, limit_option("Exit after this many events.", "--count")] = 0,
) -> None:
    """Watch keys and print changes until Ctrl-C.

    If the node fails, the watch resumes on another node without losing events. With -o json, each event is printed on
    one line."""
    if key.endswith("/") and not prefix:
        complain(f"watching only the key '{shown(key)}'; add --prefix to watch all keys that start with it")
    with (
        settings(ctx).client() as client,
        client.kv.watch(
            os.fsencode(key),
            prefix=prefix,
            from_revision=revision,
            previous=previous,
            timeout_s=settings(ctx).patience_s,
        ) as events,
    ):
        show_changes(ctx, events, _event_json, _event_lines, count)


def _keys_below(client: Client, prefix: bytes, *, revision: int = 0, stale: bool = False) -> str:
    """Returns a message with the number of keys that have `prefix`, or "" if there are none or the count fails."""
    with suppress(RocinanteError):  # the caller may have access to the key but not to the range
        if count := client.kv.range(prefix, prefix=True, count_only=True, revision=revision, serializable=stale).count:
            return f"{count:,} {'key has' if count == 1 else 'keys have'} this prefix"
    return ""


def _count(client: Client) -> int:
    return client.kv.range(b"", prefix=True, count_only=True).count


def _value(value: str | None, file: Path | None) -> bytes:
    if (value is None) == (file is None):
        raise typer.BadParameter("specify exactly one of VALUE (or - for standard input) and --file", param_hint="'VALUE'")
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


def _show(ctx: typer.Context, items: Iterator[KeyValue], *, raw: bool = False, with_value: bool = True) -> None:
    if raw:
        for item in items:
            write(item.value)
        return
    columns = ["KEY", *(["VALUE"] if with_value else []), "VERSION", "REVISION"]
    rows = (
        [shown(item.key), *([value_cell(item.value)] if with_value else []), item.version, item.mod_revision]
        for item in items
    )
    documents = (kv_to_json(item, with_value=with_value) for item in items)
    exported = [name for name in _CSV_COLUMNS if with_value or not name.startswith("value")]
    answer(ctx, documents, Table(columns, rows, export=Table.of_documents(documents, exported)))


def _event_lines(event: KvEvent) -> list[str]:
    before = "" if event.previous is None else f"  (was {value_cell(event.previous.value)})"
    value = f" = {value_cell(event.item.value)}" if event.kind.name == "PUT" else ""
    return [f"{event.item.mod_revision}  {event.kind.name:<6}  {shown(event.item.key)}{value}{before}"]


def _event_json(event: KvEvent) -> dict[str, Any]:
    value: dict[str, Any] = {"type": event.kind.name, "revision": event.item.mod_revision}
    if event.kind.name == "DELETE":
        value |= bytes_to_json("key", event.item.key)
    else:
        value |= kv_to_json(event.item)
    if event.previous is not None:
        value["previous"] = kv_to_json(event.previous)
    return value
