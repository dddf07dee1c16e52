"""The `rocinante agent ipvs` command, which shares an IPVS director's connections with the other directors. Its
subcommands prepare the host and query the running agent."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

from rocinante.agents.errors import AgentError
from rocinante.agents.ipvs.constants import DEFAULT_GROUP, REPORT_INTERVAL_S, SERVICE_USER
from rocinante.cli.agent.control import (
    AgentCommandGroup,
    ControlSocketOption,
    MetricsOption,
    QuietOption,
    add_status_commands,
    default_control_socket,
    report_agent_error,
)
from rocinante.cli.common import OfflineCliCommand, format_examples, get_settings, print_result, subcommand
from rocinante.cli.help import option
from rocinante.errors import InvalidArgument

app = typer.Typer(
    cls=AgentCommandGroup,
    help="Share this IPVS director's connections so that they survive the loss of any or all directors.",
    epilog=format_examples(
        "rocinante agent ipvs",
        "rocinante -c 192.0.2.11:35001 agent ipvs --group web",
        "rocinante agent ipvs ready",
    ),
)

GroupOption = Annotated[
    str, option("--group NAME", "Name of the director group. Only directors in the same group share connections.")
]
UserOption = Annotated[
    str, option("--user NAME", "User that runs the agent. Only this user can send to the backup sync daemon.")
]


@app.callback(invoke_without_command=True)
def ipvs(
    ctx: typer.Context,
    group: GroupOption = DEFAULT_GROUP,
    control: ControlSocketOption = None,
    metrics: MetricsOption = "",
    quiet: QuietOption = False,
) -> None:
    """Share this IPVS director's connections so that they survive the loss of any or all directors.

    The agent writes the kernel's connections and persistence templates to the cluster, and installs those of the other
    directors. It needs no privileges once `setup` has run. SIGINT and SIGTERM stop the agent after a final write.
    SIGHUP reloads the access token and the cluster configuration."""
    if ctx.invoked_subcommand is not None:
        return
    # Imported here because these modules are slow to load, and the subcommands only query a running agent.
    from rocinante.agents.ipvs.agent import DirectorGroupCluster, IpvsAgent
    from rocinante.agents.ipvs.kernel_state import IpvsKernel
    from rocinante.cli.agent.groups import check_zone_collision, format_location
    from rocinante.cli.agent.run import AgentRunner
    from rocinante.flows import FlowError
    from rocinante.flows.key import zone_for_group

    try:
        zone = zone_for_group(group)
    except FlowError as error:
        raise InvalidArgument("--group", error.problem) from None
    cli_settings, control = get_settings(ctx), control or default_control_socket("ipvs")
    make_cluster, location = partial(DirectorGroupCluster, zone=zone), format_location("ipvs", group, control)
    with AgentRunner(
        cli_settings, make_cluster, "ipvs", location, report_interval_s=REPORT_INTERVAL_S, quiet=quiet
    ) as runner:
        check_zone_collision(cli_settings, "ipvs", group)
        agent = IpvsAgent(runner.open_cluster_connection(), IpvsKernel(), runner.report.print_line)
        endpoints = ", ".join(cli_settings.resolve_endpoints())
        title = f"sharing the IPVS connections of group {group} (zone {zone}) through {endpoints}"
        runner.run(agent, title, control=control, metrics=metrics)


@subcommand(app, "setup", "rocinante agent ipvs setup", "rocinante agent ipvs setup --user root", cls=OfflineCliCommand)
def set_up(ctx: typer.Context, user: UserOption = SERVICE_USER) -> None:
    """Prepare the kernel for the agent: set the sync sysctls, restrict the sync ports, and start both sync daemons.

    Requires root, ipvsadm and nft. The changes last until the next boot. rocinante-ipvs.service runs this command
    whenever it starts."""
    from rocinante.agents.ipvs.host_setup import set_up_director
    from rocinante.agents.ipvs.kernel_state import IpvsKernel

    try:
        steps = list(set_up_director(IpvsKernel(), user))
    except AgentError as error:
        raise report_agent_error("ipvs", error) from None
    print_result(ctx, {"steps": steps}, steps)


add_status_commands(app, "ipvs")
