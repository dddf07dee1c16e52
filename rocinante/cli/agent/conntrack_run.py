"""Runs the conntrack agent for `rocinante agent conntrack`. It is separate from conntrack.py because its imports are
slow, and the other subcommands only query a running agent."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any, Final

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.agent import ConntrackAgent, Options
from rocinante.agents.conntrack.bounds import REPORT_S
from rocinante.agents.conntrack.cluster_view import GroupView, OutsideGroups
from rocinante.agents.conntrack.scope import Scope
from rocinante.agents.conntrack.sysctl import shortcomings
from rocinante.agents.control_client import socket_of
from rocinante.agents.errors import AgentError
from rocinante.agents.writer import ClientCluster
from rocinante.cli.agent.run import Link
from rocinante.cli.common import Settings
from rocinante.client import Client
from rocinante.errors import EXIT_USAGE, InvalidArgument, RocinanteError
from rocinante.flows import FlowError, FlowFilter, parse_address
from rocinante.flows.key import zone_of

_GROUP: Final = "group "
_AND: Final = ", "
_LOOK_S: Final = 2.0


def run(chosen: Settings, options: Options, group: str, *, quiet: bool) -> None:
    """Runs the conntrack agent until a signal stops it. Raises typer.Exit on a fatal error.

    `group` names the gateways that take over each other's connections. If it is empty, these are all gateways without a
    group."""
    parts = [f"{_GROUP}{group}"] if group else []
    parts += [str(options.control)] if options.control != socket_of("conntrack") else []
    make: Callable[[Client, float], ClientCluster] = OutsideGroups
    if group:
        make = partial(GroupView, group_zone=zone_of(group), kernel_zone=options.scope.zone or 0)
    with Link(chosen, make, "conntrack", _AND.join(parts), every_s=REPORT_S, quiet=quiet) as link:
        if group:
            _look_for_others(chosen, group)
            link.report.say(f"group {group}: its flows are stored in cluster zone {zone_of(group)}")
        agent = ConntrackAgent(link.open(), options, link.report.say, HostClock())
        title = f"sharing this host's connections through {', '.join(chosen.endpoints())}"
        link.run(agent, title, shortcomings(), control=options.control, metrics=options.metrics)


def _look_for_others(chosen: Settings, group: str) -> None:
    """Raises AgentError if gateways of a different group map to the same zone as `group`.

    If the cluster does not respond, the agent starts anyway, because collisions are rare and the next start repeats the
    check."""
    try:
        with closing(chosen.open()) as client:
            agents = client.cluster.agents(timeout_s=_LOOK_S)
    except RocinanteError:
        return
    for place in (agent.place for agent in agents if agent.kind == "conntrack"):
        other = place.partition(_AND)[0].removeprefix(_GROUP)
        if place.startswith(_GROUP) and other != group and zone_of(other) == zone_of(group):
            raise AgentError(
                f'--group {group}: its flows would be mixed with those of group "{other}" (both names map to zone {zone_of(group)}): choose a different name',
                EXIT_USAGE,
            )


def scope_of(
    virtual: list[str], only: dict[str, Any], exclude: list[str], exclude_ports: list[int], group: str = ""
) -> Scope:
    """Builds the scope of connections to share from the command's options. Raises InvalidArgument with the name of the
    invalid option."""
    try:
        if group:
            zone_of(group)
        addresses = frozenset(parse_address(text, "virtual-address") for text in virtual)
        chosen = FlowFilter.parse(**only)
    except FlowError as error:
        raise InvalidArgument(f"--{error.field.partition('[')[0]}", error.problem) from None
    try:
        without = [FlowFilter.parse(address=exclude)] if exclude else []
        without += [FlowFilter.parse(port=exclude_ports)] if exclude_ports else []
    except FlowError as error:
        raise InvalidArgument("--exclude", error.problem) from None
    if group:  # the group determines the zone in the cluster, so the agent can share only one kernel zone
        return Scope(addresses, replace(chosen, zone=None), without, zone=only.get("zone") or 0)
    return Scope(addresses, chosen, without)
