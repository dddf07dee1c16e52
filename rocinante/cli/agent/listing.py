"""The output of `rocinante agent list`."""

from collections.abc import Sequence
from typing import Final

import typer

from rocinante.cli.common import get_settings, print_result
from rocinante.cli.output import Columns, OutputTable, print_table
from rocinante.formats.agents import BALANCER_KIND, AgentState, AgentView, agent_to_json
from rocinante.formats.balancers import LISTED_BALANCERS_MAX, describe_balancer, group_balancers, select_balancers
from rocinante.formats.duration import format_duration

_COLUMNS: Columns = {
    "AGENT": "kind",
    "HOST": lambda agent: f"{agent.host} {agent.place}".rstrip(),
    "STATE": "state",
    "COVERED": lambda agent: "-" if agent.coverage is None else f"{agent.coverage:.1%}",
    "WAITING": "waiting",
    "LAG": lambda agent: format_duration(agent.lag_ms),
    "HEARD": lambda agent: f"{format_duration(agent.last_contact_ms)} ago",
    "UP": lambda agent: format_duration(agent.up_ms + agent.last_contact_ms),
    "VERSION": lambda agent: agent.version or "-",
    "DOES": lambda agent: agent.about or "-",
}
_OPTIONAL_COLUMNS: Final = ("VERSION", "UP", "DOES", "HEARD")
_COUNTER_COLUMNS: Columns = {"CLAIMS": "claims", "FALLBACKS": "fallbacks", "CONFLICTS": "conflicts"}
_GROUP_COLUMNS: Columns = {
    "BALANCERS": "name",
    "READY": "ready",
    "NOT READY": "not_ready",
    "SILENT": "silent",
    "LAG": _COLUMNS["LAG"],
    **_COUNTER_COLUMNS,
}
_BALANCER_COLUMNS: Columns = {
    "BALANCER": "name",
    **{name: _COLUMNS[name] for name in ("HOST", "STATE", "LAG")},
    **_COUNTER_COLUMNS,
    **{name: _COLUMNS[name] for name in reversed(_OPTIONAL_COLUMNS)},
}


def print_agents(ctx: typer.Context, views: Sequence[AgentView], *, show_all: bool) -> None:
    settings = get_settings(ctx)
    balancers = [view for view in views if view.kind == BALANCER_KIND]
    if not balancers or settings.is_json_or_yaml or settings.is_csv:
        columns = {**_COLUMNS, "NAME": "name", **_COUNTER_COLUMNS} if balancers else _COLUMNS
        print_result(ctx, {"agents": [agent_to_json(view) for view in views]}, _build_table(views, columns))
        return
    agents = [view for view in views if view.kind != BALANCER_KIND]
    if agents:
        print_table(_build_table(agents, _COLUMNS, ""))
    print_table(OutputTable.from_items(group_balancers(balancers), _GROUP_COLUMNS, right_aligned=("LAG",)))
    if show_all:
        print_table(_build_table(balancers, _BALANCER_COLUMNS), "")
    elif problems := select_balancers(balancers):
        omitted = len(problems) - LISTED_BALANCERS_MAX
        notes = [f"{omitted:,} more with a problem; --all lists every balancer"] if omitted > 0 else []
        print_table(_build_table(problems[:LISTED_BALANCERS_MAX], _BALANCER_COLUMNS, *notes), "")


def _build_table(views: Sequence[AgentView], columns: Columns, *notes: str) -> OutputTable:
    return OutputTable.from_items(
        views,
        columns,
        right_aligned=("COVERED", "LAG"),
        optional_columns=_OPTIONAL_COLUMNS,
        empty_message="no agents have reported yet; an agent reports within ten seconds of starting",
        notes=[*filter(None, map(_describe_problem, views)), *notes],
    )


def _describe_problem(agent: AgentView) -> str:
    name = f"{agent.kind} on {agent.host}{f' ({agent.place})' if agent.place else ''}"
    if agent.kind == BALANCER_KIND:
        name = describe_balancer(agent)
    if agent.state is AgentState.SILENT:
        return f"{name}: no report for {format_duration(agent.last_contact_ms)}; it may have stopped"
    if agent.recent_conflicts and not agent.problem:
        return f"{name}: conflicts in the last 5 minutes: {agent.recent_conflicts:,}"
    return f"{name}: {agent.problem}" if agent.problem else ""
