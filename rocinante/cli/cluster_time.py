"""The `rocinante time` command, which shows and corrects the cluster time used to expire flows and stick table
entries."""

import time
from dataclasses import asdict
from typing import Final

import typer

from rocinante.cli.common import ClusterCliGroup, YesOption, confirm_action, get_settings, print_result, subcommand
from rocinante.formats.duration import format_duration

app = typer.Typer(cls=ClusterCliGroup, help="Show or correct the cluster time.")
_SYNC_TOLERANCE_MS: Final = 1000


@app.callback(invoke_without_command=True)
def cluster_time(ctx: typer.Context) -> None:
    """Show or correct the cluster time, which is used to expire flows. The default subcommand is show."""
    if ctx.invoked_subcommand is None:
        show_time(ctx)


@subcommand(app, "show", "rocinante time", "rocinante time show -o json")
def show_time(ctx: typer.Context) -> None:
    """Show the cluster time and its offset from the local clock.

    JSON output: `{now_ms, offset_ms}`."""
    with get_settings(ctx).connect() as client:
        now_ms = client.cluster.status().now_ms
    offset_ms = now_ms - _wall_clock_ms()
    offset_text = f"{format_duration(abs(offset_ms))} {'ahead of' if offset_ms > 0 else 'behind'}"
    relation = "in sync with" if abs(offset_ms) < _SYNC_TOLERANCE_MS else offset_text
    print_result(ctx, {"now_ms": now_ms, "offset_ms": offset_ms}, f"{_format_utc(now_ms)}, {relation} the local clock")


@subcommand(app, "set", "rocinante time set", "rocinante time set --yes")
def set_time(ctx: typer.Context, yes: YesOption = False) -> None:
    """Set the cluster time to the clock of the node that handles the request.

    The request is rejected unless that node's clock agrees to within a minute with the local clock and with a majority
    of the voters. Flows and stick table entries keep their remaining lifetime.

    JSON output: `{previous_ms, now_ms}`."""
    options = get_settings(ctx)
    confirm_action(f"this sets the cluster time to {_format_utc(_wall_clock_ms())}", yes=yes)
    with options.connect() as client:
        change = client.cluster.set_time(expected_ms=_wall_clock_ms(), timeout_s=options.timeout_s)
    text = f"cluster time changed from {_format_utc(change.previous_ms)} to {_format_utc(change.now_ms)}"
    if change.previous_ms == change.now_ms:
        text = f"cluster time is already correct: {_format_utc(change.now_ms)}"
    print_result(ctx, asdict(change), text)


def _wall_clock_ms() -> int:
    return time.time_ns() // 1_000_000


def _format_utc(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix_ms // 1000))
