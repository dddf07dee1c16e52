"""The `rocinante time` command, which shows and corrects the cluster time used to expire flows and stick table
entries."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import Final

import typer

from rocinante.cli.common import ClusterGroup, YesOption, answer, make_sure, settings, verb
from rocinante.cli.output import duration
from rocinante.errors import FailedPrecondition

app = typer.Typer(cls=ClusterGroup, help="Show or correct the cluster time.")
_EQUAL_MS: Final = 1000


@app.callback(invoke_without_command=True)
def cluster_time(ctx: typer.Context) -> None:
    """Show or correct the cluster time, which is used to expire flows. The default subcommand is show."""
    if ctx.invoked_subcommand is None:
        show(ctx)


@verb(app, "show", "rocinante time", "rocinante time show -o json")
def show(ctx: typer.Context) -> None:
    """Show the cluster time and its offset from the local clock."""
    with settings(ctx).client() as client:
        now_ms = client.cluster.status().now_ms
    if not now_ms:
        raise FailedPrecondition("the node does not report the cluster time: upgrade the node")
    offset_ms = now_ms - _wall_ms()
    where = f"{duration(abs(offset_ms))} {'ahead of' if offset_ms > 0 else 'behind'}"
    relation = "in sync with" if abs(offset_ms) < _EQUAL_MS else where
    answer(ctx, {"now_ms": now_ms, "offset_ms": offset_ms}, f"{_utc(now_ms)}, {relation} the local clock")


@verb(app, "set", "rocinante time set", "rocinante time set --yes")
def set_time(ctx: typer.Context, yes: YesOption = False) -> None:
    """Set the cluster time to the clock of the node that handles the request.

    Correct the clocks of all nodes first. The request is rejected if that node's clock differs from the local clock by
    more than a minute. Flows and stick table entries keep their remaining lifetime."""
    options = settings(ctx)
    make_sure(f"this sets the cluster time to {_utc(_wall_ms())}", yes=yes)
    with options.client() as client:
        change = client.cluster.set_time(expected_ms=_wall_ms(), timeout_s=options.timeout_s)
    text = f"cluster time changed from {_utc(change.previous_ms)} to {_utc(change.now_ms)}"
    if change.previous_ms == change.now_ms:
        text = f"cluster time is already correct: {_utc(change.now_ms)}"
    answer(ctx, asdict(change), text)


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


def _utc(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix_ms // 1000))
