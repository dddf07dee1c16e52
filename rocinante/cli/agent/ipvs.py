"""The `rocinante agent ipvs` command, which shares an IPVS director's connections with the other directors. Its
subcommands prepare the host, configure keepalived and query the running agent."""

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from rocinante.agents.errors import AgentError
from rocinante.agents.ipvs.constants import (
    DEFAULT_GROUP,
    REPORT_INTERVAL_S,
    SERVICE_USER,
    STATE_DIRECTORY,
    ForwardingMethod,
)
from rocinante.cli.agent.control import (
    AgentCommandGroup,
    ControlSocketOption,
    LastValidOption,
    MetricsOption,
    QuietOption,
    add_status_commands,
    default_control_socket,
    report_agent_error,
)
from rocinante.cli.common import OfflineCliCommand, format_examples, get_settings, print_result, subcommand
from rocinante.cli.help import option
from rocinante.cli.output import print_error
from rocinante.cli.services_file import DEFAULT_SERVICES_FILE, ServicesOption
from rocinante.errors import InvalidArgument
from rocinante.preload import preload_modules
lazy from rocinante.agents.balancer.agent import BalancingAgent
lazy from rocinante.agents.balancer.config import load_balanced_services
lazy from rocinante.agents.balancer.runner import BalancerOptions, BalancerRunner
lazy from rocinante.agents.ipvs.agent import DirectorGroupCluster, IpvsAgent
lazy from rocinante.agents.ipvs.data_plane import IpvsDataPlane
lazy from rocinante.agents.ipvs.host import DirectorHost
lazy from rocinante.agents.ipvs.host_setup import guard_rules, set_up_director
lazy from rocinante.agents.ipvs.keepalived_config import render_config
lazy from rocinante.agents.ipvs.kernel_state import IpvsKernel
lazy from rocinante.agents.ipvs.server_plan import explain_unsupported
lazy from rocinante.agents.ipvs.services import BalancerLink
lazy from rocinante.agents.ipvs.traffic_meter import IpvsTrafficMeter
lazy from rocinante.agents.runner import Agent
lazy from rocinante.backends.records import IPVS_AGENT
lazy from rocinante.cli.agent.groups import check_zone_collision, format_location
lazy from rocinante.cli.agent.run import AgentRunner
lazy from rocinante.flows import FlowError
lazy from rocinante.flows.key import zone_for_group

app = typer.Typer(
    cls=AgentCommandGroup,
    help="Share this IPVS director's connections so that they survive the loss of any or all directors.",
    epilog=format_examples(
        "rocinante agent ipvs",
        "rocinante -c 192.0.2.11:7400 agent ipvs --group web",
        "rocinante agent ipvs --services /etc/rocinante/services.yaml",
        "rocinante agent ipvs ready",
    ),
)

GroupOption = Annotated[
    str, option("--group NAME", "Name of the director group. Only directors in the same group share connections.")
]
# A string, because the unit passes an empty one if it has no file.
FollowedServicesOption = Annotated[
    str, option("--services FILE", "YAML file whose TCP and UDP services follow drains and health (default: none).")
]
# Only the unit's user can read the default directory, which `config` and an agent without --services do not open.
StateOption = Annotated[
    Path,
    option(
        "--state-dir DIR",
        "With --services, the directory for the agent's state and keepalived's track files.",
        readable=False,
    ),
]
MethodOption = Annotated[
    ForwardingMethod,
    option("--method METHOD", "The forwarding method: nat, dr (direct routing) or tun (IPIP).", case_sensitive=False),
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
    services: FollowedServicesOption = "",
    state_dir: StateOption = STATE_DIRECTORY,
    use_last_valid: LastValidOption = False,
) -> None:
    """Share this IPVS director's connections so that they survive the loss of any or all directors.

    The agent writes the kernel's connections and persistence templates to the cluster, and installs those of the other
    directors. It needs no privileges once `setup` has run. SIGINT and SIGTERM stop the agent after a final write.
    SIGHUP reloads the access token and the cluster configuration.

    With --services, the agent also checks the backends, follows drains, and counts connections for `backend drain
    --wait`. keepalived applies its decisions, and needs the output of `config` for that."""
    if ctx.invoked_subcommand is not None:
        return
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
        kernel = IpvsKernel()
        runner.report_addresses(lambda: kernel.read_services().addresses, zone)
        link = BalancerLink() if services else None
        agent: Agent[DirectorGroupCluster]
        agent = IpvsAgent(runner.open_cluster_connection(), kernel, runner.report.print_line, link)
        if link is not None:
            path, meter = Path(services), IpvsTrafficMeter(kernel)
            options = BalancerOptions(
                path, IPVS_AGENT, location, state_dir, control=control, uses_last_valid=use_last_valid, meter=meter
            )
            plane = IpvsDataPlane(kernel, state_dir, link)
            balancer = BalancerRunner(
                plane, DirectorHost(plane, zone), options, cli_settings.create_client, runner.report.print_line
            )
            runner.reload_files = balancer.request_reload
            balancer.get_address_conflict = runner.get_address_conflict
            agent = BalancingAgent(agent, balancer)
        endpoints = ", ".join(cli_settings.resolve_endpoints())
        title = f"sharing the IPVS connections of group {group} (zone {zone}) through {endpoints}"
        runner.run(agent, title, control=control, metrics=metrics)


@subcommand(app, "setup", "rocinante agent ipvs setup", "rocinante agent ipvs setup --user root", cls=OfflineCliCommand)
def set_up(ctx: typer.Context, user: UserOption = SERVICE_USER, services: FollowedServicesOption = "") -> None:
    """Prepare the kernel for the agent: set the sync sysctls, restrict the sync ports, and start both sync daemons.

    Requires root, ipvsadm and nft. The changes last until the next boot. rocinante-ipvs.service runs this command
    whenever it starts. With --services, it also sets expire_nodest_conn=1 and expire_quiescent_template=0."""
    try:
        steps = list(set_up_director(IpvsKernel(), user, has_services=bool(services)))
    except AgentError as error:
        raise report_agent_error("ipvs", error) from None
    print_result(ctx, {"steps": steps}, steps)


@subcommand(app, "guard", "rocinante agent ipvs guard", cls=OfflineCliCommand)
def guard(user: UserOption = SERVICE_USER) -> None:
    """Restore the nftables table of `setup` whenever a firewall reload removes or changes it.

    Requires root and nft, and runs until it is stopped. rocinante-ipvs.service starts it as
    rocinante-ipvs-guard.service."""
    preload_modules([__name__])
    try:
        for line in guard_rules(IpvsKernel(), user):
            print_error(line)
    except AgentError as error:
        raise report_agent_error("ipvs", error) from None


@subcommand(
    app,
    "config",
    "rocinante agent ipvs config > /etc/keepalived/rocinante.conf",
    "rocinante agent ipvs config --services services.yaml --method dr",
    cls=OfflineCliCommand,
)
def print_keepalived_config(
    ctx: typer.Context,
    services: ServicesOption = DEFAULT_SERVICES_FILE,
    method: MethodOption = ForwardingMethod.NAT,
    state_dir: StateOption = STATE_DIRECTORY,
) -> None:
    """Print keepalived's virtual servers for the TCP and UDP services of a file.

    Include the output in keepalived.conf. Generate it again and reload keepalived after you add or remove a service, a
    listen address or a backend, or change a ttl. Weights, drains and health need no reload."""
    text = render_config(load_balanced_services(services, explain_unsupported).values(), state_dir, method)
    print_result(ctx, {"config": text}, text.splitlines())


add_status_commands(app, "ipvs")
