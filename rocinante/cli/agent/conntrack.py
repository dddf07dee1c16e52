"""The `rocinante agent conntrack` command, which shares a gateway's connections with the other gateways. Its
subcommands query or control the running agent."""

from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Any

import typer

from rocinante.agents.conntrack.constants import SYNC_DELAY_S_MAX, TAKEOVER_TIMEOUT_S
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.agents.control_client import default_socket_path
from rocinante.agents.errors import AgentError
from rocinante.agents.gateway.constants import ANNOUNCED_ROUTES_TABLE
from rocinante.agents.state_directory import claim_state_directory
from rocinante.cli.agent.control import (
    AgentCommandGroup,
    ControlSocketOption,
    LastValidOption,
    MetricsOption,
    QuietOption,
    add_status_commands,
    call_agent,
    report_agent_error,
    require_state_directory,
)
from rocinante.cli.common import OfflineCliCommand, format_examples, get_settings, print_result, subcommand
from rocinante.cli.help import argument, option
from rocinante.cli.output import print_error
from rocinante.cli.param_types import duration_parser, parse_ports
from rocinante.errors import InvalidArgument
from rocinante.preload import preload_modules
lazy from rocinante.agents.balancer.config import load_balanced_services
lazy from rocinante.agents.conntrack.agent import ConntrackOptions
lazy from rocinante.agents.gateway.announcer import announce_routes
lazy from rocinante.agents.gateway.data_plane import explain_unsupported
lazy from rocinante.cli.agent import conntrack_run

app = typer.Typer(
    cls=AgentCommandGroup,
    help="Share this gateway's connections so that other gateways can take them over if it fails.",
    epilog=format_examples(
        "rocinante agent conntrack --virtual-address 192.0.2.1",
        "rocinante -c 192.0.2.11:7400 agent conntrack --install always --exclude 10.9.0.0/16",
        "rocinante agent conntrack --virtual-address 192.0.2.1 --services services.yaml",
        "rocinante agent conntrack ready",
    ),
)

VirtualAddressesOption = Annotated[
    list[str] | None,
    option(
        "--virtual-address IP",
        "Virtual IP address that moves between the gateways. The gateway that holds it takes over the flows. "
        "May be repeated.",
    ),
]
InstallOption = Annotated[
    InstallMode | None,
    option(
        "--install",
        "When to install other gateways' flows in the local kernel: on takeover (the default), "
        "or always (if all gateways forward traffic at the same time; the default with --services).",
    ),
]
AddressesOption = Annotated[
    list[str] | None,
    option("--address IP|NETWORK", "Share only flows with an endpoint in this network. May be repeated."),
]
PortsOption = Annotated[
    list[Any] | None, option("--port N|NAME[,…]", "Share only flows with this port.", parser=parse_ports)
]
ProtocolsOption = Annotated[
    list[str] | None, option("--protocol NAME|NUMBER", "Share only flows of this protocol. May be repeated.")
]
ZoneOption = Annotated[int | None, option("--zone", "Share only flows in this conntrack zone.", min=0, max=0xFFFF)]
GroupOption = Annotated[
    str,
    option(
        "--group NAME",
        "Name of the gateway group, such as a site. Only gateways in the same group take over each other's "
        "connections.",
    ),
]
ExcludeOption = Annotated[
    list[str] | None,
    option("--exclude IP|NETWORK", "Do not share flows with an endpoint in this network. May be repeated."),
]
ExcludePortsOption = Annotated[
    list[Any] | None, option("--exclude-port N|NAME[,…]", "Do not share flows with this port.", parser=parse_ports)
]
HoldOption = Annotated[
    int | None,
    option(
        "--hold QUEUE",
        "Delay the first reply packet of a new connection until its flow is stored in the cluster. "
        "The firewall must send these packets to this nfqueue.",
        min=0,
        max=0xFFFF,
    ),
]
ServicesOption = Annotated[
    Path | None,
    option("--services FILE", "Also balance the TCP and UDP services of this file, in an nftables table of its own."),
]
ReturnAddressesOption = Annotated[
    list[str] | None,
    option(
        "--return-address IP[/LENGTH]",
        "With --services, the source address of the flows that this gateway balances, or a prefix of up to 16 "
        "addresses. It must be routed to this gateway or its VRRP pair. Repeat it for IPv6.",
    ),
]
SyncDelayOption = Annotated[
    float | None,
    option(
        "--sync-delay DURATION",
        "Share only the flows that last this long, such as 1s. That saves CPU time on a busy gateway, but "
        "a failure ends the younger flows.",
        parser=duration_parser(max_s=SYNC_DELAY_S_MAX),
    ),
]
StateOption = Annotated[
    Path | None,
    option(
        "--state-dir DIR",
        "Directory in which --services keeps the backends' status across restarts (default $STATE_DIRECTORY, which "
        "systemd sets).",
    ),
]


@app.callback(invoke_without_command=True)
def conntrack(
    ctx: typer.Context,
    virtual_address: VirtualAddressesOption = None,
    install: InstallOption = None,
    address: AddressesOption = None,
    port: PortsOption = None,
    protocol: ProtocolsOption = None,
    zone: ZoneOption = None,
    exclude: ExcludeOption = None,
    exclude_port: ExcludePortsOption = None,
    group: GroupOption = "",
    hold: HoldOption = None,
    control: ControlSocketOption = None,
    metrics: MetricsOption = "",
    quiet: QuietOption = False,
    services: ServicesOption = None,
    state_dir: StateOption = None,
    use_last_valid: LastValidOption = False,
    return_address: ReturnAddressesOption = None,
    sync_delay: SyncDelayOption = None,
) -> None:
    """Share this gateway's connections so that other gateways can take them over if it fails.

    The agent writes the flows that this host forwards to the cluster, and installs the other gateways' flows in the
    local kernel. It requires root or CAP_NET_ADMIN. SIGINT and SIGTERM stop the agent after a final write. SIGHUP
    reloads the access token and the cluster configuration.

    With --services, the gateway is also a load balancer. It checks the backends, follows `rocinante backend`, and
    reloads a changed file. Its rules remain when it stops. Without this option, it changes no rule."""
    if ctx.invoked_subcommand is not None:
        return
    include_filters = {"address": address or (), "port": _flatten_ports(port), "protocol": protocol or (), "zone": zone}
    scope = conntrack_run.build_replication_scope(
        virtual_address or [], include_filters, exclude or [], _flatten_ports(exclude_port), group
    )
    if install is None:  # a datagram that arrives before its entry would be balanced again, as a new flow
        install = InstallMode.ON_TAKEOVER if services is None else InstallMode.ALWAYS
    if state_dir is not None and services is None:
        raise InvalidArgument("--state-dir", "requires --services")
    if return_address and (services is None or install is not InstallMode.ALWAYS):
        raise InvalidArgument("--return-address", "requires --services, and cannot be used with --install on-takeover")
    if sync_delay and hold is not None:
        raise InvalidArgument("--sync-delay", "cannot be used with --hold, which waits until each flow is shared")
    if sync_delay and install is InstallMode.ALWAYS and not (virtual_address or return_address):
        raise InvalidArgument(
            "--sync-delay",
            "requires --virtual-address or --return-address when all gateways forward traffic, because a response "
            "could reach another gateway before its flow",
        )
    scope.return_addresses = conntrack_run.parse_return_addresses(return_address or [])
    control = control or default_socket_path("conntrack")
    if services is not None:
        state_dir = ctx.with_resource(claim_state_directory(state_dir, [str(control)]))
        require_state_directory(state_dir, uses_last_valid=use_last_valid)
    options = ConntrackOptions(
        scope, install, control, metrics, hold, services, state_dir, use_last_valid, sync_delay or 0.0
    )
    conntrack_run.run_conntrack_agent(get_settings(ctx), options, group, quiet=quiet)


def _flatten_ports(port_lists: list[Any] | None) -> list[int]:
    return [number for port_list in port_lists or () for number in port_list]


@subcommand(app, "check", "rocinante agent conntrack check services.yaml", cls=OfflineCliCommand)
def check_services(ctx: typer.Context, file: Annotated[Path, argument("FILE", "The services file.")]) -> None:
    """Validate a file for --services, and list its TCP and UDP services. Exit with status 0 if a gateway can serve
    them, or print one line per error and exit with status 2. `rocinante proxy check --help` lists the
    settings."""
    names = list(load_balanced_services(file, explain_unsupported))
    print_result(ctx, {"valid": True, "services": names}, f"valid; TCP and UDP services: {', '.join(names) or 'none'}")


@subcommand(app, "announce", "rocinante agent conntrack announce", cls=OfflineCliCommand)
def announce(
    control: ControlSocketOption = None,
    table: Annotated[int, option("--table N", "An unused routing table.", min=1, max=252)] = ANNOUNCED_ROUTES_TABLE,
) -> None:
    """Keep the addresses that this gateway should attract in a routing table, for a routing daemon such as BIRD.

    While the gateway can serve, the table has its listen addresses and its return address with the metric 1, or 2 on a
    VRRP standby. The other gateways' return addresses have 3. After a boot, until it has the others' flows, its own
    addresses have 4, and theirs are withdrawn. If the agent has been stopped for 20 s, theirs get the lowest rank. The
    command runs until it is stopped, and the routes then remain. Requires root and iproute2."""
    preload_modules([__name__])
    try:
        announce_routes(control or default_socket_path("conntrack"), table, print_error)
    except AgentError as error:
        raise report_agent_error("conntrack", error) from None


@subcommand(app, "takeover", "rocinante agent conntrack takeover", cls=OfflineCliCommand)
def takeover(ctx: typer.Context, control: ControlSocketOption = None) -> None:
    """Install the other gateways' flows in the local kernel when this gateway becomes active. Intended for keepalived's
    notify_master."""
    _, result = call_agent("conntrack", "POST", "/takeover", control, TAKEOVER_TIMEOUT_S)
    print_result(ctx, result, f"installed {result['installed']:,} flows in {result['seconds']:.2f} s")


@subcommand(app, "release", "rocinante agent conntrack release", cls=OfflineCliCommand)
def release(control: ControlSocketOption = None) -> None:
    """Notify the agent that another gateway is now active. Intended for keepalived's notify_backup, and not needed with
    --virtual-address."""
    call_agent("conntrack", "POST", "/release", control, TAKEOVER_TIMEOUT_S)


@subcommand(app, "share", "rocinante agent conntrack share", cls=OfflineCliCommand)
def share(ctx: typer.Context, control: ControlSocketOption = None) -> None:
    """Share the flows that --sync-delay holds back, and delay no others for ten minutes. Run it before you move the
    traffic to another gateway. It returns when the cluster has the flows."""
    status, result = call_agent("conntrack", "POST", "/share", control, TAKEOVER_TIMEOUT_S)
    if status != HTTPStatus.OK:
        raise report_agent_error("conntrack", AgentError(str(result).strip()))
    print_result(ctx, {"shared": True}, "the cluster has all flows; new ones are shared at once for ten minutes")


add_status_commands(app, "conntrack")
