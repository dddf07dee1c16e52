"""The `rocinante link` commands, which inspect and control replication links to other datacenters."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from rocinante.cli.common import ClusterGroup, YesOption, answer, can_ask, from_cluster, make_sure, settings, verb
from rocinante.cli.help import argument
from rocinante.cli.output import Columns, Output, Table, duration, shown, value_cell
from rocinante.errors import InvalidArgument, NotFound
from rocinante.formats.links import LinkAction, LinkDone, LinkState, conflict_to_json, link_to_json
from rocinante.limits import LINK_SKEW_MS_MAX

if TYPE_CHECKING:
    from rocinante.client import KeyConflict, KeyWrite, LinkView


app = typer.Typer(cls=ClusterGroup, help="Show and manage links to other datacenters.")

_NUMBERS = ("LAG", "RECORDS/S", "THERE-LAG", "SKEW")
_CONFLICT_COLUMNS = ("KEY", "WHEN", "KEPT", "VALUE", "LOST", "ITS-VALUE")
_SPARE = ("VERSION", "SINCE", "RECORDS/S", "FROM")

_names = from_cluster(lambda client, _: (each.datacenter for each in client.links()))
DatacenterArgument = Annotated[
    str, argument("DATACENTER", "Name of the remote datacenter, as shown by `link list`.", autocompletion=_names)
]


@app.callback(invoke_without_command=True)
def link(ctx: typer.Context) -> None:
    """Show and manage links to other datacenters. The default subcommand is list."""
    if ctx.invoked_subcommand is None:
        list_(ctx)


@verb(app, "list", "rocinante link list", "rocinante link -o json")
def list_(ctx: typer.Context) -> None:
    """List the links to other datacenters.

    LAG and BEHIND (in records) show how far the local replica of the remote flows is behind. THERE-LAG shows how far
    the remote replica of the local flows is behind. SKEW is how far the remote clock is ahead of this cluster's, and
    appears if it exceeds 5 s. `-o wide` always shows SKEW, and adds how often the replica was compared with its source
    (VERIFIED) and how often it differed (MISMATCHES). Problems are listed below the table."""
    with settings(ctx).client() as client:
        links = client.links()
        own = client.cluster.status().datacenter
    notes = [f"{each.datacenter}: {problem}" for each in links for problem in _problems(each, own)]
    if known := sum(each.conflicts_total for each in links):
        notes.append(f"{known} key {'conflict' if known == 1 else 'conflicts'}: see `rocinante link conflicts`")
    empty = f"{own} has no links: no other datacenters are configured"
    document = {"datacenter": own, "links": [link_to_json(each) for each in links]}
    columns = dict(_COLUMNS)
    if settings(ctx).output is Output.WIDE:
        columns |= _WIDE_COLUMNS
    elif any(map(_is_skewed, links)):
        columns["SKEW"] = _skew_cell
    answer(ctx, document, Table.of(links, columns, right_aligned=_NUMBERS, optional_columns=_SPARE, empty_message=empty, notes=notes))


def _problems(link: LinkView, own: str) -> list[str]:
    """Returns one message for each problem of a link."""
    found = [link.problem, link.keys_apart]
    if link.diverged:
        found.append("the local replica differs from its source; the node is repairing it with a full sync")
    if _is_skewed(link):
        direction = "ahead of" if link.clock_skew_ms > 0 else "behind"
        found.append(
            f"its clock is {duration(abs(link.clock_skew_ms))} {direction} the local clock; check NTP in both datacenters"
        )
    if link.out_ahead:
        found.append(f"it has a newer replica of the local flows, which {own} is recovering; recovery requires a connection to it")
    if link.out_state is LinkState.PAUSED:
        found.append(f"it has paused its link from this datacenter; run `rocinante link resume {own}` in {link.datacenter}")
    return [problem for problem in found if problem]


def _is_skewed(link: LinkView) -> bool:
    return abs(link.clock_skew_ms) > LINK_SKEW_MS_MAX


def _skew_cell(link: LinkView) -> str:
    sign = "+" if link.clock_skew_ms > 0 else "-" if link.clock_skew_ms < 0 else ""
    return sign + duration(abs(link.clock_skew_ms))


@verb(app, "conflicts", "rocinante link conflicts", "rocinante link conflicts -o json")
def conflicts(ctx: typer.Context) -> None:
    """List keys that were written concurrently in two datacenters.

    The later write wins in all datacenters. The list shows the last 1,000 conflicts, newest first."""
    with settings(ctx).client() as client:
        found = client.link_conflicts()
    document = {"total": found.total, "conflicts": [conflict_to_json(one) for one in found.conflicts]}
    notes = [f"{found.total} conflicts in total"] if found.total > len(found.conflicts) else []
    empty = "no conflicts: no key was written concurrently in two datacenters"
    rows = map(_conflict_row, found.conflicts)
    answer(ctx, document, Table(_CONFLICT_COLUMNS, rows, spare=("WHEN",), empty=empty, notes=notes))


def _conflict_row(each: KeyConflict) -> list[str]:
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(each.seen_ms / 1000))
    sides = [cell for side in (each.won, each.lost) for cell in (side.datacenter, _value_cell(side))]
    return [value_cell(each.key), when, *sides]


def _value_cell(side: KeyWrite) -> str:
    return "(deleted)" if side.deleted else value_cell(side.value)


def _is_known(each: LinkView) -> bool:
    """Returns whether the remote datacenter has reported the state of its replica."""
    return each.out_state is not LinkState.STARTING


_COLUMNS: Columns = {
    "DATACENTER": "datacenter",
    "STATE": "state",
    "SINCE": lambda each: duration(each.since_ms),
    "LAG": lambda each: duration(each.lag_ms),
    "BEHIND": "lag_records",
    "FLOWS": "flows",
    "RECORDS/S": lambda each: f"{each.records_per_second:.0f}",
    "THERE": lambda each: each.out_state if _is_known(each) else "-",
    "THERE-LAG": lambda each: duration(each.out_lag_ms if _is_known(each) else -1),
    "FROM": lambda each: (f"{each.via} " if each.via != each.datacenter else "") + (each.endpoint or "-"),
    "VERSION": lambda each: each.version or "-",
}
_WIDE_COLUMNS: Columns = {"SKEW": _skew_cell, "VERIFIED": "verifications_total", "MISMATCHES": "mismatches_total"}


@verb(app, "pause", "rocinante link pause dc2")
def pause(ctx: typer.Context, datacenter: DatacenterArgument) -> None:
    """Pause replication of flows from a datacenter until `resume`. Flows that were already replicated remain until they
    expire."""
    _act(ctx, datacenter, LinkAction.PAUSE, "paused")


@verb(app, "resume", "rocinante link resume dc2")
def resume(ctx: typer.Context, datacenter: DatacenterArgument) -> None:
    """Resume a paused link."""
    _act(ctx, datacenter, LinkAction.RESUME, "resumed")


@verb(app, "resync", "rocinante link resync dc2")
def resync(ctx: typer.Context, datacenter: DatacenterArgument) -> None:
    """Start a full sync of a datacenter's flow table. The existing replica stays in use until the new one is
    complete."""
    _act(ctx, datacenter, LinkAction.RESYNC, "full sync requested")


@verb(app, "takeover", "rocinante link takeover dc2", "rocinante link takeover dc2 --yes")
def takeover(ctx: typer.Context, datacenter: DatacenterArgument, yes: YesOption = False) -> None:
    """Take over the flows of a lost datacenter, making this cluster their owner.

    A temporary outage does not require a takeover, because this cluster can already update and delete those flows. The
    link is not paused, so replication resumes automatically when the datacenter recovers.

    On a terminal, the command prompts for confirmation. Otherwise --yes is required."""
    _ask_first(ctx, datacenter, "be taken over by", yes)
    _act(ctx, datacenter, LinkAction.TAKEOVER, "{flows} taken over")


@verb(app, "forget", "rocinante link forget dc2", "rocinante link forget dc2 --yes")
def forget(ctx: typer.Context, datacenter: DatacenterArgument, yes: YesOption = False) -> None:
    """Delete this cluster's replica of a datacenter's flows.

    On a terminal, the command prompts for confirmation. Otherwise --yes is required."""
    _ask_first(ctx, datacenter, "be deleted from", yes)
    _act(ctx, datacenter, LinkAction.FORGET, "{flows} deleted")


def _act(ctx: typer.Context, datacenter: str, action: LinkAction, done: str) -> None:
    options = settings(ctx)

    def on_step(so_far: LinkDone) -> None:
        if so_far.left:
            told = done.format(flows=_flows(so_far.flows))
            typer.echo(f"{shown(datacenter)}: {told}, about {so_far.left} remaining", err=True)

    with options.client() as client:
        result = client.control_link(datacenter, action, timeout_s=options.timeout_s, on_step=on_step)
    answer(
        ctx,
        {"index": result.index, "flows": result.flows},
        f"{datacenter}: {done.format(flows=_flows(result.flows))}",
    )


def _flows(count: int) -> str:
    return f"{count} flow" if count == 1 else f"{count} flows"


def _ask_first(ctx: typer.Context, datacenter: str, what: str, yes: bool) -> None:
    """Prompts for confirmation, showing the number of affected flows. Raises InvalidArgument if there is no terminal
    and `--yes` is not set."""
    if yes:
        return
    from rocinante.client import FlowSelection

    with settings(ctx).client() as client:
        flows = client.flows.count(FlowSelection(origin=datacenter)).flows
        linked = [each.datacenter for each in client.links()]
        own = client.cluster.status().datacenter
    if not flows and datacenter not in linked:  # a datacenter that was removed from the configuration may still have flows here
        raise NotFound(f"unknown datacenter {datacenter!r}; linked datacenters: {', '.join(linked) or 'none'}")
    would = f"{_flows(flows)} of {datacenter} would {what} {own}"
    if not can_ask():
        raise InvalidArgument("--yes", f"is required without a terminal: {would}")
    make_sure(would, yes=False)
