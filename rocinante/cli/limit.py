"""The `rocinante limit` commands, which show rate-limited clients and reset their counters."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from pathlib import Path
from shutil import get_terminal_size
from typing import TYPE_CHECKING, Annotated, Final

import typer

from rocinante.cli.common import HOSTS_LIMITS, ClusterGroup, answer, from_cluster, limit_option, settings, verb
from rocinante.cli.help import argument, option
from rocinante.cli.output import Columns, Table, again_and_again, duration, show
from rocinante.cli.param_types import duration as parse_duration
from rocinante.errors import NotFound

if TYPE_CHECKING:
    from rocinante.ratelimit import Limited

app = typer.Typer(cls=ClusterGroup, help="Show rate-limited clients and reset their counters.", no_args_is_help=True)

_NUMBERS: Final = ("REFUSED/S", "REFUSED")
_CSV_COLUMNS: Final = ("name", "key", "limit", "window_s", "resets_ms", "refused", "per_second", "front_ends")
_HEAD_LINES: Final = 4
_COUNT_MAX: Final = 1_000

_limits = from_cluster(lambda client, _: (each.name for each in client.limits.limited()))
_keys = from_cluster(lambda client, _: (each.key for each in client.limits.limited()))
LimitArgument = Annotated[str, argument("LIMIT", "Name of the limit, as shown by `limit list`.", autocompletion=_limits)]
KeyArgument = Annotated[str, argument("KEY", "Key of the client, as shown by `limit list`.", autocompletion=_keys)]
Count = Annotated[int | None, limit_option(old="--count", least=1, most=_COUNT_MAX)]


@verb(app, "list", "rocinante limit list", "rocinante limit list -o json")
def list_(ctx: typer.Context, count: Count = None) -> None:
    """List the clients that were rate limited in the last ten seconds, with the limit and the front ends that rejected
    them. The busiest clients are listed first."""
    with settings(ctx).client() as client:
        found = client.limits.limited()[:count]
    from rocinante.ratelimit import limited_json

    documents = [limited_json(each) for each in found]
    answer(ctx, documents, _table(found)._replace(export=Table.of_documents(documents, _CSV_COLUMNS)))


@verb(app, "top", "rocinante limit top", "rocinante limit top -n 20 --interval 5s")
def top(
    ctx: typer.Context,
    count: Count = None,
    interval_s: Annotated[
        float, option("--interval -i DURATION", "Refresh interval.", parser=parse_duration(least_s=0.1))
    ] = 1.0,
) -> None:
    """Show a live view of rate-limited clients until Ctrl-C. Without a terminal, print once, like `list`."""
    if not settings(ctx).is_live:
        list_(ctx, count)
        return

    def look() -> Callable[[], None]:
        found, room = client.limits.limited(), max(1, get_terminal_size().lines - _HEAD_LINES)
        return partial(_show, found, min(room, count or room))

    with settings(ctx).client() as client:
        again_and_again(look, interval_s)


@verb(
    app, "get", "rocinante limit get shop.user user=ann", "rocinante limit get shop.user user=ann --limits limits.yaml"
)
def get(
    ctx: typer.Context,
    limit: LimitArgument,
    key: KeyArgument,
    files: Annotated[
        list[Path] | None,
        option("--limits FILE", f"Limits file of the agent. May be repeated (default {HOSTS_LIMITS}, if readable)."),
    ] = None,
) -> None:
    """Show a client's used and remaining quota for a limit in the current window.

    The cluster knows a limit's size only while that limit is rejecting requests. At other times, the LEFT column
    requires the agent's limits file."""
    from rocinante.cli.limit_usage import usage_documents

    files = files or ([HOSTS_LIMITS] if os.access(HOSTS_LIMITS, os.R_OK) else [])
    with settings(ctx).client() as client:
        documents = usage_documents(client, limit, key, files)
    columns: Columns = {
        "LIMIT": itemgetter("name"),
        "KEY": itemgetter("key"),
        "RATE": lambda each: f"{'?' if each['limit'] is None else each['limit']}/{duration(each['window_s'] * 1000)}",
        "USED": itemgetter("used"),
        "LEFT": lambda each: "?" if each["left"] is None else each["left"],
        "RESETS": lambda each: duration(each["resets_ms"]),
    }
    is_unknown = any(each["limit"] is None for each in documents)
    notes = ["?: the cluster does not know the size of this limit; use --limits FILE"] if is_unknown else []
    export = Table.of_documents(documents, list(documents[0]))
    answer(ctx, documents, Table.of(documents, columns, right_aligned=("LEFT",), notes=notes, csv_table=export))


@verb(app, "clear", "rocinante limit clear shop.user user=ann")
def clear(ctx: typer.Context, limit: LimitArgument, key: KeyArgument) -> None:
    """Reset a rate-limited client's counter for the current window."""
    from rocinante.cli.limit_usage import not_counted
    from rocinante.ratelimit import redact

    with settings(ctx).client() as client:
        try:
            given_back = client.limits.clear(limit, key)
        except NotFound:
            raise not_counted(client, "clear", limit, key) from None
    answer(ctx, {"given_back": given_back}, f"restored {given_back:,} to the quota of {redact(limit, key)[1]}")


def _show(found: Sequence[Limited], count: int) -> None:
    keys = f"{len(found):,} keys are" if len(found) != 1 else "1 key is"
    head = f"{keys} rate limited, {sum(each.per_second for each in found):,.1f} requests rejected per second"
    show(_table(found[:count]), *([head, ""] if found else []))


def _table(found: Sequence[Limited]) -> Table:
    columns: Columns = {
        "LIMIT": "name",
        "KEY": "key",
        "RATE": lambda each: f"{each.limit}/{duration(each.window_s * 1000)}",
        "REFUSED/S": lambda each: f"{each.per_second:,.1f}",
        "REFUSED": lambda each: f"{each.refused:,}",
        "RESETS": lambda each: duration(each.resets_ms),
        "FRONT ENDS": lambda each: ", ".join(
            f"{name} {refused:,}" for name, refused in sorted(each.front_ends.items(), key=lambda item: -item[1])
        ),
    }
    spare = ("FRONT ENDS", "RESETS")
    return Table.of(found, columns, right_aligned=_NUMBERS, optional_columns=spare, empty_message="no clients are currently rate limited")
