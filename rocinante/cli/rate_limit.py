"""The `rocinante limit` commands, which show rate-limited clients and reset their counters."""

import os
from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from pathlib import Path
from shutil import get_terminal_size
from typing import Annotated, Final

import typer

from rocinante.cli.common import (
    LOCAL_LIMITS_FILE,
    ClusterCliGroup,
    cluster_completer,
    get_settings,
    limit_option,
    print_result,
    subcommand,
)
from rocinante.cli.help import argument, option
from rocinante.cli.output import Columns, OutputTable, print_table, refresh_until_interrupted
from rocinante.cli.param_types import duration_parser as parse_duration
from rocinante.errors import NotFound
from rocinante.formats.duration import format_duration
lazy from rocinante.cli.rate_limit_usage import build_no_usage_error, fetch_usage
lazy from rocinante.ratelimit import Limited, limited_to_json, redact

app = typer.Typer(cls=ClusterCliGroup, help="Show rate-limited clients and reset their counters.", no_args_is_help=True)

_NUMERIC_COLUMNS: Final = ("REFUSED/S", "REFUSED")
_CSV_COLUMNS: Final = ("name", "key", "limit", "window_s", "resets_ms", "refused", "per_second", "front_ends")
_HEADER_LINES: Final = 4
_COUNT_MAX: Final = 1_000

_complete_limits = cluster_completer(lambda client, _: (each.name for each in client.limits.limited()))
_complete_keys = cluster_completer(lambda client, _: (each.key for each in client.limits.limited()))
LimitArgument = Annotated[
    str, argument("LIMIT", "Name of the limit, as shown by `limit list`.", autocompletion=_complete_limits)
]
KeyArgument = Annotated[
    str, argument("KEY", "Key of the client, as shown by `limit list`.", autocompletion=_complete_keys)
]
CountOption = Annotated[int | None, limit_option(minimum=1, maximum=_COUNT_MAX)]


@subcommand(app, "list", "rocinante limit list", "rocinante limit list -o json")
def list_limited_clients(ctx: typer.Context, count: CountOption = None) -> None:
    """List the clients that were rate limited in the last ten seconds, with the limit and the front ends that rejected
    them. The busiest clients are listed first.

    JSON output: a list of `{name, key, limit, window_s, resets_ms, refused, per_second, front_ends: [{name,
    refused}]}`."""
    with get_settings(ctx).connect() as client:
        limited_keys = client.limits.limited()[:count]
    documents = [limited_to_json(entry) for entry in limited_keys]
    print_result(
        ctx,
        documents,
        _build_limited_clients_table(limited_keys)._replace(
            csv_table=OutputTable.from_documents(documents, _CSV_COLUMNS)
        ),
    )


@subcommand(app, "top", "rocinante limit top", "rocinante limit top -n 20 --interval 5s")
def show_top(
    ctx: typer.Context,
    count: CountOption = None,
    interval_s: Annotated[
        float, option("--interval -i DURATION", "Refresh interval.", parser=parse_duration(min_s=0.1))
    ] = 1.0,
) -> None:
    """Show a live view of rate-limited clients until Ctrl-C. Without a terminal, print once, like `list`."""
    if not get_settings(ctx).is_live_output:
        list_limited_clients(ctx, count)
        return

    def poll_limited_clients() -> Callable[[], None]:
        limited_keys, rows_max = client.limits.limited(), max(1, get_terminal_size().lines - _HEADER_LINES)
        return partial(_print_top_limited_clients, limited_keys, min(rows_max, count or rows_max))

    with get_settings(ctx).connect() as client:
        refresh_until_interrupted(poll_limited_clients, interval_s)


@subcommand(
    app, "get", "rocinante limit get shop.user user=ann", "rocinante limit get shop.user user=ann --limits limits.yaml"
)
def show_usage(
    ctx: typer.Context,
    limit: LimitArgument,
    key: KeyArgument,
    files: Annotated[
        list[Path] | None,
        option(
            "--limits FILE", f"Limits file of the agent. May be repeated (default {LOCAL_LIMITS_FILE}, if readable)."
        ),
    ] = None,
) -> None:
    """Show a client's used and remaining quota for a limit in the current window.

    The cluster stores a limit's size only while that limit is rejecting requests. At other times, the LEFT column
    requires the agent's limits file.

    JSON output: a list of `{name, key, window_s, used, limit, left, resets_ms}`."""
    files = files or ([LOCAL_LIMITS_FILE] if os.access(LOCAL_LIMITS_FILE, os.R_OK) else [])
    with get_settings(ctx).connect() as client:
        documents = fetch_usage(client, limit, key, files)
    columns: Columns = {
        "LIMIT": itemgetter("name"),
        "KEY": itemgetter("key"),
        "RATE": lambda usage: (
            f"{'?' if usage['limit'] is None else usage['limit']}/{format_duration(usage['window_s'] * 1000)}"
        ),
        "USED": itemgetter("used"),
        "LEFT": lambda usage: "?" if usage["left"] is None else usage["left"],
        "RESETS": lambda usage: format_duration(usage["resets_ms"]),
    }
    is_unknown = any(usage["limit"] is None for usage in documents)
    notes = ["?: the cluster does not know the size of this limit; use --limits FILE"] if is_unknown else []
    export = OutputTable.from_documents(documents, list(documents[0]))
    print_result(
        ctx,
        documents,
        OutputTable.from_items(documents, columns, right_aligned=("LEFT",), notes=notes, csv_table=export),
    )


@subcommand(app, "clear", "rocinante limit clear shop.user user=ann")
def clear_counter(ctx: typer.Context, limit: LimitArgument, key: KeyArgument) -> None:
    """Reset a rate-limited client's counter for the current window.

    JSON output: `{given_back}`."""
    with get_settings(ctx).connect() as client:
        try:
            restored = client.limits.clear(limit, key)
        except NotFound:
            raise build_no_usage_error(client, "clear", limit, key) from None
    print_result(ctx, {"given_back": restored}, f"restored {restored:,} to the quota of {redact(limit, key)[1]}")


def _print_top_limited_clients(limited_keys: Sequence[Limited], count: int) -> None:
    keys_text = f"{len(limited_keys):,} keys are" if len(limited_keys) != 1 else "1 key is"
    summary = (
        f"{keys_text} rate limited, {sum(entry.per_second for entry in limited_keys):,.1f} requests rejected per second"
    )
    print_table(_build_limited_clients_table(limited_keys[:count]), *([summary, ""] if limited_keys else []))


def _build_limited_clients_table(limited_keys: Sequence[Limited]) -> OutputTable:
    columns: Columns = {
        "LIMIT": "name",
        "KEY": "key",
        "RATE": lambda entry: f"{entry.limit}/{format_duration(entry.window_s * 1000)}",
        "REFUSED/S": lambda entry: f"{entry.per_second:,.1f}",
        "REFUSED": lambda entry: f"{entry.refused:,}",
        "RESETS": lambda entry: format_duration(entry.resets_ms),
        "FRONT ENDS": lambda entry: ", ".join(
            f"{name} {rejected:,}" for name, rejected in sorted(entry.front_ends.items(), key=lambda item: -item[1])
        ),
    }
    optional_columns = ("FRONT ENDS", "RESETS")
    return OutputTable.from_items(
        limited_keys,
        columns,
        right_aligned=_NUMERIC_COLUMNS,
        optional_columns=optional_columns,
        empty_message="no clients are currently rate limited",
    )
