"""The `rocinante agent conntrack` command, which shares a gateway's connections with the other gateways. Its
subcommands query or control the running agent."""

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
    help="Share this gateway's connections so that other gateways can take them over if it fails.",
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
        "Virtual IP address that moves between the gateways. The gateway that holds it takes over the flows. May be repeated.",
    ),
]
InstallOption = Annotated[
    Install,
    option(
        "--install",
        "When to install other gateways' flows in the local kernel: on takeover, or always (if all gateways forward traffic at the same time).",
    ),
]
Addresses = Annotated[
    list[str] | None, option("--address IP|NETWORK", "Share only flows with an endpoint in this network. May be repeated.")
]
Ports = Annotated[list[Any] | None, option("--port N|NAME[,…]", "Share only flows with this port.", parser=ports)]
Protocols = Annotated[
    list[str] | None, option("--protocol NAME|NUMBER", "Share only flows of this protocol. May be repeated.")
]
Zone = Annotated[int | None, option("--zone", "Share only flows in this conntrack zone.", min=0, max=0xFFFF)]
Group = Annotated[
    str,
    option(
        "--group NAME",
        "Name of the gateway group, such as a site. Only gateways in the same group take over each other's connections.",
    ),
]
Exclude = Annotated[
    list[str] | None, option("--exclude IP|NETWORK", "Do not share flows with an endpoint in this network. May be repeated.")
]
ExcludePorts = Annotated[
    list[Any] | None, option("--exclude-port N|NAME[,…]", "Do not share flows with this port.", parser=ports)
]
Hold = Annotated[
    int | None,
    option(
        "--hold QUEUE",
        "Delay the first reply packet of a new connection until its flow is stored in the cluster. The firewall must send these packets to this nfqueue.",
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
    """Share this gateway's connections so that other gateways can take them over if it fails.

    The agent writes the flows that this host forwards to the cluster, and installs the other gateways' flows in the
    local kernel. It requires root or CAP_NET_ADMIN. SIGINT and SIGTERM stop the agent after a final write. SIGHUP
    reloads the access token and the cluster configuration."""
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
    """Install the other gateways' flows in the local kernel when this gateway becomes active. Intended for keepalived's
    notify_master."""
    _, done = asked("conntrack", "POST", "/takeover", control, TAKE_OVER_S)
    answer(ctx, done, f"installed {done['installed']:,} flows in {done['seconds']:.2f} s")


@verb(app, "release", "rocinante agent conntrack release", cls=OutputCommand)
def release(control: ControlSocket = None) -> None:
    """Notify the agent that another gateway is now active. Intended for keepalived's notify_backup, and not needed with
    --virtual-address."""
    asked("conntrack", "POST", "/release", control, TAKE_OVER_S)


add_questions(app, "conntrack")
