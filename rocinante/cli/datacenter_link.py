"""The `rocinante link` commands, which inspect and control replication links to other datacenters."""

import time
from shlex import quote
from typing import Annotated

import typer

from rocinante.cli.common import (
    ClusterCliGroup,
    YesOption,
    can_prompt,
    cluster_completer,
    confirm_action,
    get_settings,
    print_result,
    subcommand,
)
from rocinante.cli.help import argument
from rocinante.cli.output import Columns, OutputFormat, OutputTable, escape_unprintable, format_value_cell, print_error
from rocinante.errors import InvalidArgument, NotFound
from rocinante.formats.datacenter_links import LinkAction, LinkActionResult, LinkState, conflict_to_json, link_to_json
from rocinante.formats.duration import format_duration
from rocinante.limits import LINK_SKEW_MS_MAX
lazy from rocinante.client import FlowSelection, KeyConflict, KeyWrite, LinkView

app = typer.Typer(cls=ClusterCliGroup, help="Show and manage links to other datacenters.")

_NUMERIC_COLUMNS = ("LAG", "RECORDS/S", "THERE-LAG", "SKEW")
_CONFLICT_COLUMNS = ("KEY", "WHEN", "KEPT", "VALUE", "LOST", "ITS-VALUE")
_OPTIONAL_COLUMNS = ("VERSION", "SINCE", "RECORDS/S", "FROM")

_complete_datacenters = cluster_completer(lambda client, _: (each.datacenter for each in client.links()))
DatacenterArgument = Annotated[
    str,
    argument(
        "DATACENTER", "Name of the remote datacenter, as shown by `link list`.", autocompletion=_complete_datacenters
    ),
]


@app.callback(invoke_without_command=True)
def link(ctx: typer.Context) -> None:
    """Show and manage links to other datacenters. The default subcommand is list."""
    if ctx.invoked_subcommand is None:
        list_links(ctx)


@subcommand(app, "list", "rocinante link list", "rocinante link -o json")
def list_links(ctx: typer.Context) -> None:
    """List the links to other datacenters.

    LAG and BEHIND (in records) show how far the local replica of the remote flows is behind. THERE-LAG shows how far
    the remote replica of the local flows is behind. SKEW is how far the remote clock is ahead of this cluster's, and
    appears if it exceeds 5 s. `-o wide` always shows SKEW, and adds how often the replica was compared with its source
    (VERIFIED) and how often it differed (MISMATCHES). Problems are listed below the table.

    JSON output: `{datacenter, links: [{datacenter, via, state, lagMs, lagRecords, flows, …}]}`, as in `GET
    /v1/links`."""
    with get_settings(ctx).connect() as client:
        configured = {view.datacenter for view in client.links()}
        links = client.links(include_removed=True)
        local_datacenter = client.cluster.status().datacenter
    notes = [
        f"{view.datacenter}: {problem}" for view in links for problem in _describe_link_problems(view, local_datacenter)
    ]
    if conflict_count := sum(view.conflicts_total for view in links):
        notes.append(
            f"{conflict_count} key {'conflict' if conflict_count == 1 else 'conflicts'}: see `rocinante link conflicts`"
        )
    empty = f"{local_datacenter} has no links: no other datacenters are configured"
    document = {
        "datacenter": local_datacenter,
        "links": [link_to_json(view) for view in links if view.datacenter in configured],
    }
    if removed := [link_to_json(view) for view in links if view.datacenter not in configured]:
        document["removed"] = removed
    columns = dict(_COLUMNS)
    if get_settings(ctx).output is OutputFormat.WIDE:
        columns |= _WIDE_COLUMNS
    elif any(map(_has_excess_clock_skew, links)):
        columns["SKEW"] = _format_clock_skew
    print_result(
        ctx,
        document,
        OutputTable.from_items(
            links,
            columns,
            right_aligned=_NUMERIC_COLUMNS,
            optional_columns=_OPTIONAL_COLUMNS,
            empty_message=empty,
            notes=notes,
        ),
    )


def _describe_link_problems(link: LinkView, local_datacenter: str) -> list[str]:
    """Returns one message for each problem of a link."""
    problems = [link.problem, link.keys_apart]
    if link.duplicated:
        problems.append("two running clusters claim this name; stop the copy, or give it another cluster name")
    if link.diverged:
        problems.append("the local replica differs from its source; the node is repairing it with a full sync")
    if _has_excess_clock_skew(link):
        direction = "ahead of" if link.clock_skew_ms > 0 else "behind"
        problems.append(
            f"its clock is {format_duration(abs(link.clock_skew_ms))} {direction} the local clock; "
            "check NTP in both datacenters"
        )
    if link.out_ahead:
        problems.append(
            f"it has a newer replica of the local flows, which {local_datacenter} is recovering; "
            "recovery requires a connection to it"
        )
    if link.out_state is LinkState.PAUSED:
        problems.append(
            f"it has paused its link from this datacenter; run `rocinante link resume {local_datacenter}` in "
            f"{link.datacenter}"
        )
    return [problem for problem in problems if problem]


def _has_excess_clock_skew(link: LinkView) -> bool:
    return abs(link.clock_skew_ms) > LINK_SKEW_MS_MAX


def _format_clock_skew(link: LinkView) -> str:
    sign = "+" if link.clock_skew_ms > 0 else "-" if link.clock_skew_ms < 0 else ""
    return sign + format_duration(abs(link.clock_skew_ms))


@subcommand(app, "conflicts", "rocinante link conflicts", "rocinante link conflicts -o json")
def list_conflicts(ctx: typer.Context) -> None:
    """List keys that were written concurrently in two datacenters.

    The later write wins in all datacenters. The list shows the last 1,000 conflicts, newest first."""
    with get_settings(ctx).connect() as client:
        result = client.link_conflicts()
    document = {"total": result.total, "conflicts": [conflict_to_json(conflict) for conflict in result.conflicts]}
    notes = [f"{result.total} conflicts in total"] if result.total > len(result.conflicts) else []
    empty = "no conflicts: no key was written concurrently in two datacenters"
    rows = map(_format_conflict_row, result.conflicts)
    print_result(
        ctx,
        document,
        OutputTable(_CONFLICT_COLUMNS, rows, optional_columns=("WHEN",), empty_message=empty, notes=notes),
    )


def _format_conflict_row(conflict: KeyConflict) -> list[str]:
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(conflict.seen_ms / 1000))
    sides = [
        cell for side in (conflict.won, conflict.lost) for cell in (side.datacenter, _format_conflicting_value(side))
    ]
    return [format_value_cell(conflict.key), timestamp, *sides]


def _format_conflicting_value(side: KeyWrite) -> str:
    return "(deleted)" if side.deleted else format_value_cell(side.value)


def _has_remote_status(view: LinkView) -> bool:
    """Returns whether the remote datacenter has reported the state of its replica of this datacenter's data."""
    return view.out_state is not LinkState.STARTING


_COLUMNS: Columns = {
    "DATACENTER": "datacenter",
    "STATE": "state",
    "SINCE": lambda each: format_duration(each.since_ms),
    "LAG": lambda each: format_duration(each.lag_ms),
    "BEHIND": "lag_records",
    "FLOWS": "flows",
    "RECORDS/S": lambda each: f"{each.records_per_second:.0f}",
    "THERE": lambda each: each.out_state if _has_remote_status(each) else "-",
    "THERE-LAG": lambda each: format_duration(each.out_lag_ms if _has_remote_status(each) else -1),
    "FROM": lambda each: (f"{each.via} " if each.via != each.datacenter else "") + (each.endpoint or "-"),
    "VERSION": lambda each: each.version or "-",
}
_WIDE_COLUMNS: Columns = {
    "SKEW": _format_clock_skew,
    "VERIFIED": "verifications_total",
    "MISMATCHES": "mismatches_total",
}


@subcommand(app, "pause", "rocinante link pause dc2")
def pause_link(ctx: typer.Context, datacenter: DatacenterArgument) -> None:
    """Pause replication of flows from a datacenter until `resume`. Flows that were already replicated remain until they
    expire.

    JSON output: `{index, flows}`."""
    _run_link_control_command(ctx, datacenter, LinkAction.PAUSE, "paused")


@subcommand(app, "resume", "rocinante link resume dc2")
def resume_link(ctx: typer.Context, datacenter: DatacenterArgument) -> None:
    """Resume a paused link.

    JSON output: `{index, flows}`."""
    _run_link_control_command(ctx, datacenter, LinkAction.RESUME, "resumed")


@subcommand(app, "resync", "rocinante link resync dc2")
def resync_link(ctx: typer.Context, datacenter: DatacenterArgument) -> None:
    """Start a full sync of a datacenter's flow table. The existing replica stays in use until the new one is
    complete.

    JSON output: `{index, flows}`."""
    _run_link_control_command(ctx, datacenter, LinkAction.RESYNC, "full sync requested")


@subcommand(app, "takeover", "rocinante link takeover dc2", "rocinante link takeover dc2 --yes")
def take_over_flows(ctx: typer.Context, datacenter: DatacenterArgument, yes: YesOption = False) -> None:
    """Take over the flows of a lost datacenter, so that filtered deletions include them and `forget` keeps them.

    A temporary outage does not require a takeover, because this cluster can already update and delete those flows.
    They are copied to the local origin only if the datacenter is no longer configured. Otherwise the takeover ends when
    it writes flows again.

    On a terminal, the command prompts for confirmation. Otherwise --yes is required.

    JSON output: `{index, flows}`."""
    _confirm_takeover_or_forget(ctx, datacenter, "be taken over by", yes)
    _run_link_control_command(ctx, datacenter, LinkAction.TAKEOVER, "{flows} taken over")


@subcommand(app, "forget", "rocinante link forget dc2", "rocinante link forget dc2 --yes")
def forget_flows(ctx: typer.Context, datacenter: DatacenterArgument, yes: YesOption = False) -> None:
    """Delete this cluster's replica of a datacenter's flows.

    If the datacenter is still configured, its link stays paused until `link resume`.

    On a terminal, the command prompts for confirmation. Otherwise --yes is required.

    JSON output: `{index, flows}`."""
    _confirm_takeover_or_forget(ctx, datacenter, "be deleted from", yes)
    _run_link_control_command(ctx, datacenter, LinkAction.FORGET, "{flows} deleted")
    with get_settings(ctx).connect() as client:
        if any(view.datacenter == datacenter and view.state is LinkState.PAUSED for view in client.links()):
            print_error(f"the link stays paused until you run `rocinante link resume {quote(datacenter)}`")


def _run_link_control_command(ctx: typer.Context, datacenter: str, action: LinkAction, result_template: str) -> None:
    cli_settings = get_settings(ctx)

    def print_link_command_progress(progress: LinkActionResult) -> None:
        if progress.remaining:
            message = result_template.format(flows=_format_flow_count(progress.flows))
            typer.echo(f"{escape_unprintable(datacenter)}: {message}, about {progress.remaining} remaining", err=True)

    with cli_settings.connect() as client:
        result = client.control_link(
            datacenter, action, timeout_s=cli_settings.timeout_s, on_step=print_link_command_progress
        )
    print_result(
        ctx,
        {"index": result.index, "flows": result.flows},
        f"{datacenter}: {result_template.format(flows=_format_flow_count(result.flows))}",
    )


def _format_flow_count(count: int) -> str:
    return f"{count} flow" if count == 1 else f"{count} flows"


def _confirm_takeover_or_forget(ctx: typer.Context, datacenter: str, action: str, yes: bool) -> None:
    """Prompts for confirmation, showing the number of affected flows. Raises InvalidArgument if there is no terminal
    and `--yes` is not set."""
    if yes:
        return
    with get_settings(ctx).connect() as client:
        flows = client.flows.count(FlowSelection(origin=datacenter)).flows
        linked = [view.datacenter for view in client.links()]
        local_datacenter = client.cluster.status().datacenter
    # A datacenter that was removed from the configuration may still have flows here.
    if not flows and datacenter not in linked:
        raise NotFound(f"unknown datacenter {datacenter!r}; linked datacenters: {', '.join(linked) or 'none'}")
    consequence = f"{_format_flow_count(flows)} of {datacenter} would {action} {local_datacenter}"
    if not can_prompt():
        raise InvalidArgument("--yes", f"is required without a terminal: {consequence}")
    confirm_action(consequence, yes=False)
