"""`rocinante link`: the links to other datacenters."""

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


app = typer.Typer(cls=ClusterGroup, help="Show the links to other datacenters, and act on them.")

_NUMBERS = ("LAG", "RECORDS/S", "THERE-LAG", "SKEW")
_CONFLICT_COLUMNS = ("KEY", "WHEN", "KEPT", "VALUE", "LOST", "ITS-VALUE")
_SPARE = ("VERSION", "SINCE", "RECORDS/S", "FROM")

_names = from_cluster(lambda client, _: (each.datacenter for each in client.links()))
DatacenterArgument = Annotated[
    str, argument("DATACENTER", "Name of the other datacenter, as in `link list`.", autocompletion=_names)
]


@app.callback(invoke_without_command=True)
def link(ctx: typer.Context) -> None:
    """Show the links to other datacenters, and act on them. Without a verb of its own: list."""
    if ctx.invoked_subcommand is None:
        list_(ctx)


@verb(app, "list", "rocinante link list", "rocinante link -o json")
def list_(ctx: typer.Context) -> None:
    """List the links to other datacenters.

    LAG and BEHIND (in records) say how old this cluster's copy of their flows is, THERE-LAG how old their copy of
    this cluster's flows is. SKEW is how far their clock is ahead of this cluster's; it is shown if it exceeds 5 s.
    `-o wide` always shows it, and adds how often the copy was compared with its source (VERIFIED) and differed
    (MISMATCHES). Problems are listed below the table.
    """
    with settings(ctx).client() as client:
        links = client.links()
        own = client.cluster.status().datacenter
    notes = [f"{each.datacenter}: {problem}" for each in links for problem in _problems(each, own)]
    if known := sum(each.conflicts_total for each in links):
        notes.append(f"{known} {'conflict' if known == 1 else 'conflicts'} of keys: rocinante link conflicts")
    empty = f"{own} has no links: the configuration names no other datacenters"
    document = {"datacenter": own, "links": [link_to_json(each) for each in links]}
    columns = dict(_COLUMNS)
    if settings(ctx).output is Output.WIDE:
        columns |= _WIDE_COLUMNS
    elif any(map(_is_skewed, links)):
        columns["SKEW"] = _skew_cell
    answer(ctx, document, Table.of(links, columns, right=_NUMBERS, spare=_SPARE, empty=empty, notes=notes))


def _problems(link: LinkView, own: str) -> list[str]:
    """Describes what is wrong with a link, one line for each problem."""
    found = [link.problem, link.keys_apart]
    if link.diverged:
        found.append("the copy here differs from its source; the node repairs it by copying the table again")
    if _is_skewed(link):
        direction = "ahead of" if link.clock_skew_ms > 0 else "behind"
        found.append(
            f"its clock is {duration(abs(link.clock_skew_ms))} {direction} ours; check NTP in both datacenters"
        )
    if link.out_ahead:
        found.append(f"it has a newer copy of our flows, which {own} is recovering; this needs a connection to it")
    if link.out_state is LinkState.PAUSED:
        found.append(f"it has paused its link from here; run `rocinante link resume {own}` in {link.datacenter}")
    return [problem for problem in found if problem]


def _is_skewed(link: LinkView) -> bool:
    return abs(link.clock_skew_ms) > LINK_SKEW_MS_MAX


def _skew_cell(link: LinkView) -> str:
    sign = "+" if link.clock_skew_ms > 0 else "-" if link.clock_skew_ms < 0 else ""
    return sign + duration(abs(link.clock_skew_ms))


@verb(app, "conflicts", "rocinante link conflicts", "rocinante link conflicts -o json")
def conflicts(ctx: typer.Context) -> None:
    """List keys that two datacenters wrote at the same time, without knowing of each other's write.

    The later write counts in all datacenters. The list has the last 1,000 conflicts, the newest first.
    """
    with settings(ctx).client() as client:
        found = client.link_conflicts()
    document = {"total": found.total, "conflicts": [conflict_to_json(one) for one in found.conflicts]}
    notes = [f"{found.total} in all"] if found.total > len(found.conflicts) else []
    empty = "no conflicts: no key was written in two datacenters that did not know of each other's write"
    rows = map(_conflict_row, found.conflicts)
    answer(ctx, document, Table(_CONFLICT_COLUMNS, rows, spare=("WHEN",), empty=empty, notes=notes))


def _conflict_row(each: KeyConflict) -> list[str]:
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(each.seen_ms / 1000))
    sides = [cell for side in (each.won, each.lost) for cell in (side.datacenter, _value_cell(side))]
    return [value_cell(each.key), when, *sides]


def _value_cell(side: KeyWrite) -> str:
    return "(deleted)" if side.deleted else value_cell(side.value)


def _is_known(each: LinkView) -> bool:
    """Whether the other datacenter has reported about its copy."""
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
    """Stop copying flows from a datacenter until `resume`. Flows that were copied before stay until they expire."""
    _act(ctx, datacenter, LinkAction.PAUSE, "paused")


@verb(app, "resume", "rocinante link resume dc2")
def resume(ctx: typer.Context, datacenter: DatacenterArgument) -> None:
    """Continue a link that was paused."""
    _act(ctx, datacenter, LinkAction.RESUME, "resumed")


@verb(app, "resync", "rocinante link resync dc2")
def resync(ctx: typer.Context, datacenter: DatacenterArgument) -> None:
    """Copy the whole flow table of a datacenter again. The old copy is used until the new one is complete."""
    _act(ctx, datacenter, LinkAction.RESYNC, "its whole table is sent again")


@verb(app, "takeover", "rocinante link takeover dc2", "rocinante link takeover dc2 --yes")
def takeover(ctx: typer.Context, datacenter: DatacenterArgument, yes: YesOption = False) -> None:
    """Take over the flows of a lost datacenter: this cluster owns them from now on.

    An ordinary outage needs no takeover, because this cluster can update and delete those flows anyway. The link is not
    paused: replication resumes by itself when the datacenter returns.

    At a terminal the command asks first; elsewhere it needs --yes.
    """
    _ask_first(ctx, datacenter, "become flows of", yes)
    _act(ctx, datacenter, LinkAction.TAKEOVER, "{flows} taken over")


@verb(app, "forget", "rocinante link forget dc2", "rocinante link forget dc2 --yes")
def forget(ctx: typer.Context, datacenter: DatacenterArgument, yes: YesOption = False) -> None:
    """Delete this cluster's copy of a datacenter's flows.

    At a terminal the command asks first; elsewhere it needs --yes.
    """
    _ask_first(ctx, datacenter, "be dropped from", yes)
    _act(ctx, datacenter, LinkAction.FORGET, "{flows} dropped")


def _act(ctx: typer.Context, datacenter: str, action: LinkAction, done: str) -> None:
    options = settings(ctx)

    def on_step(so_far: LinkDone) -> None:
        if so_far.left:
            told = done.format(flows=_flows(so_far.flows))
            typer.echo(f"{shown(datacenter)}: {told}, about {so_far.left} left", err=True)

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
    """Asks, with the number of flows that are concerned. Without a terminal and without `--yes` the command ends
    here."""
    if yes:
        return
    from rocinante.client import FlowSelection

    with settings(ctx).client() as client:
        flows = client.flows.count(FlowSelection(origin=datacenter)).flows
        linked = [each.datacenter for each in client.links()]
        own = client.cluster.status().datacenter
    if not flows and datacenter not in linked:  # a datacenter that left the configuration may still have flows here
        raise NotFound(f"there is no datacenter {datacenter!r}; there is {', '.join(linked) or 'no other'}")
    would = f"{_flows(flows)} of {datacenter} would {what} {own}"
    if not can_ask():
        raise InvalidArgument("--yes", f"is missing: {would}")
    make_sure(would, yes=False)
