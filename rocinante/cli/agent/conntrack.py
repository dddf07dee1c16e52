"""`rocinante agent conntrack`: shares this gateway's connections with the others. Further commands ask the running
agent."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from rocinante.agents.conntrack.bounds import TAKE_OVER_S
from rocinante.agents.conntrack.roles import Install
from rocinante.agents.control_client import socket_of
from rocinante.cli.agent.control import AgentGroup, ControlSocket, Metrics, Quiet, add_questions, asked
from rocinante.cli.common import OutputCommand, answer, examples, settings, verb
from rocinante.cli.help import option
from rocinante.cli.param_types import ports

app = typer.Typer(
    cls=AgentGroup,
    help="Share the connections of this gateway with the others, which take them over when it dies.",
    epilog=examples(
        "rocinante agent conntrack --virtual-address 192.0.2.1",
        "rocinante -c 192.0.2.11:35001 agent conntrack --install always --exclude 10.9.0.0/16",
        "rocinante agent conntrack ready",
    ),
)

VirtualAddresses = Annotated[
    list[str] | None,
    option(
        "--virtual-address IP",
        "The address that the gateways pass on to each other. The gateway that has it takes over the "
        "flows. May be repeated.",
    ),
]
InstallOption = Annotated[
    Install,
    option(
        "--install",
        "When the other gateways' flows go into this kernel: at a take-over, or always, if all gateways "
        "forward at the same time.",
    ),
]
Addresses = Annotated[
    list[str] | None, option("--address IP|NETWORK", "Share only flows with an end in this network. May be repeated.")
]
Ports = Annotated[list[Any] | None, option("--port N|NAME[,…]", "Share only flows with this port.", parser=ports)]
Protocols = Annotated[
    list[str] | None, option("--protocol NAME|NUMBER", "Share only flows of this protocol. May be repeated.")
]
Zone = Annotated[int | None, option("--zone", "Share only flows of this conntrack zone.", min=0, max=0xFFFF)]
Group = Annotated[
    str,
    option(
        "--group NAME",
        "The name of a group of gateways, such as a site. Only gateways of one group take over each "
        "other's connections.",
    ),
]
Exclude = Annotated[
    list[str] | None, option("--exclude IP|NETWORK", "Do not share flows with an end in this network. May be repeated.")
]
ExcludePorts = Annotated[
    list[Any] | None, option("--exclude-port N|NAME[,…]", "Do not share flows with this port.", parser=ports)
]
Hold = Annotated[
    int | None,
    option(
        "--hold QUEUE",
        "Hold back the first answer of a new connection until the cluster has its flow. The firewall puts"
        " these answers into this nfqueue.",
        min=0,
        max=0xFFFF,
    ),
]


@app.callback(invoke_without_command=True)
def conntrack(
    ctx: typer.Context,
    virtual_address: VirtualAddresses = None,
    install: InstallOption = Install.ON_TAKEOVER,
    address: Addresses = None,
    port: Ports = None,
    protocol: Protocols = None,
    zone: Zone = None,
    exclude: Exclude = None,
    exclude_port: ExcludePorts = None,
    group: Group = "",
    hold: Hold = None,
    control: ControlSocket = None,
    metrics: Metrics = "",
    quiet: Quiet = False,
) -> None:
    """Share the connections of this gateway with the others, which take them over when it dies.

    The agent writes the flows that this machine forwards to the cluster, and puts the flows of the other gateways
    into this machine's kernel. Needs root or CAP_NET_ADMIN. SIGINT and SIGTERM end the agent after a last write;
    SIGHUP reads the access token and the cluster file again.
    """
    if ctx.invoked_subcommand is not None:
        return
    from rocinante.agents.conntrack.agent import Options
    from rocinante.cli.agent import conntrack_run

    only = {"address": address or (), "port": _each(port), "protocol": protocol or (), "zone": zone}
    scope = conntrack_run.scope_of(virtual_address or [], only, exclude or [], _each(exclude_port), group)
    options = Options(scope, install, control or socket_of("conntrack"), metrics, hold)
    conntrack_run.run(settings(ctx), options, group, quiet=quiet)


def _each(given: list[Any] | None) -> list[int]:
    return [number for some in given or () for number in some]


@verb(app, "takeover", "rocinante agent conntrack takeover", cls=OutputCommand)
def takeover(ctx: typer.Context, control: ControlSocket = None) -> None:
    """Install the flows of the other gateways in this kernel, because this gateway has the traffic. For keepalived's
    notify_master."""
    _, done = asked("conntrack", "POST", "/takeover", control, TAKE_OVER_S)
    answer(ctx, done, f"installed {done['installed']:,} flows in {done['seconds']:.2f} s")


@verb(app, "release", "rocinante agent conntrack release", cls=OutputCommand)
def release(control: ControlSocket = None) -> None:
    """Report to the agent that another gateway has the traffic. For keepalived's notify_backup; not needed with
    --virtual-address."""
    asked("conntrack", "POST", "/release", control, TAKE_OVER_S)


add_questions(app, "conntrack")
