"""`rocinante limit`: shows who is refused by rate limits, and resets their counts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from shutil import get_terminal_size
from typing import TYPE_CHECKING, Annotated, Final

import typer

from rocinante.cli.common import ClusterGroup, answer, from_cluster, limit_option, settings, verb
from rocinante.cli.help import argument, option
from rocinante.cli.output import Columns, Table, again_and_again, duration, show
from rocinante.cli.quantities import duration as parse_duration

if TYPE_CHECKING:
    from rocinante.ratelimits import Limited

app = typer.Typer(cls=ClusterGroup, help="Show who is refused by rate limits.", no_args_is_help=True)

_NUMBERS: Final = ("REFUSED/S", "REFUSED")
_CSV_COLUMNS: Final = ("name", "key", "limit", "window_s", "resets_ms", "refused", "per_second", "front_ends")
_HEAD_LINES: Final = 4
_COUNT_MAX: Final = 1_000

_limits = from_cluster(lambda client, _: (each.name for each in client.limits.limited()))
_keys = from_cluster(lambda client, _: (each.key for each in client.limits.limited()))
Count = Annotated[int | None, limit_option(old="--count", least=1, most=_COUNT_MAX)]


@verb(app, "list", "rocinante limit list", "rocinante limit list -o json")
def list_(ctx: typer.Context, count: Count = None) -> None:
    """List who was refused within the last ten seconds: by which limit, and at which front ends. The busiest come
    first."""
    with settings(ctx).client() as client:
        found = client.limits.limited()[:count]
    from rocinante.ratelimits import limited_json

    documents = [limited_json(each) for each in found]
    answer(ctx, documents, _table(found)._replace(export=Table.of_documents(documents, _CSV_COLUMNS)))


@verb(app, "top", "rocinante limit top", "rocinante limit top -n 20 --interval 5s")
def top(
    ctx: typer.Context,
    count: Count = None,
    interval_s: Annotated[
        float, option("--interval -i DURATION", "Time between two updates.", parser=parse_duration(least_s=0.1))
    ] = 1.0,
) -> None:
    """Show who is refused now, live until Ctrl-C. Without a terminal it prints once, as `list` does."""
    if not settings(ctx).is_live:
        list_(ctx, count)
        return

    def look() -> Callable[[], None]:
        found, room = client.limits.limited(), max(1, get_terminal_size().lines - _HEAD_LINES)
        return partial(_show, found, min(room, count or room))

    with settings(ctx).client() as client:
        again_and_again(look, interval_s)


@verb(app, "clear", "rocinante limit clear shop.user user=ann")
def clear(
    ctx: typer.Context,
    limit: Annotated[str, argument("LIMIT", "Name of the limit, as in `limit list`.", autocompletion=_limits)],
    key: Annotated[str, argument("KEY", "The limited client, as in `limit list`.", autocompletion=_keys)],
) -> None:
    """Reset the count of a limited client in the present window."""
    with settings(ctx).client() as client:
        given_back = client.limits.clear(limit, key)
    from rocinante.ratelimits import redact

    answer(ctx, {"given_back": given_back}, f"{redact(limit, key)[1]} has {given_back:,} more")


def _show(found: Sequence[Limited], count: int) -> None:
    keys = f"{len(found):,} keys are" if len(found) != 1 else "1 key is"
    head = f"{keys} limited, {sum(each.per_second for each in found):,.1f} requests refused per second"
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
    return Table.of(found, columns, right=_NUMBERS, spare=spare, empty="nobody is limited now")
