"""The `rocinante agent` command group, for processes that run outside the cluster and write to it.

This module defines `list`, `check-backends` and `sniff`. The other agents have their own modules."""

from pathlib import Path
from typing import Annotated
lazy import asyncio

import typer

from rocinante.cli import constants
from rocinante.cli.agent import affinity, conntrack, haproxy, ipvs, ratelimit
from rocinante.cli.agent.control import QuietOption
from rocinante.cli.agent.listing import print_agents
from rocinante.cli.common import OfflineCliCommand, get_settings, print_result, subcommand
from rocinante.cli.help import CliGroup, argument, auto_named_option, option
from rocinante.errors import EXIT_CONDITION
lazy from rocinante.agents.services.backend_survey import survey_services
lazy from rocinante.agents.services.config import load_services
lazy from rocinante.cli.agent import sniff_run

app = typer.Typer(
    cls=CliGroup,
    help="Run an agent that writes this host's flows or stick tables to the cluster, or list all agents.",
    no_args_is_help=True,
)

app.add_typer(affinity.app, name="affinity")
app.add_typer(conntrack.app, name="conntrack")
app.add_typer(haproxy.app, name="haproxy")
app.add_typer(ipvs.app, name="ipvs")
app.add_typer(ratelimit.app, name="ratelimit")


@subcommand(app, "list", "rocinante agent list", "rocinante agent list --all", "rocinante agent list -o json")
def list_agents(
    ctx: typer.Context,
    show_all: Annotated[bool, option("--all", "List every balancer, not only those with a problem.")] = False,
) -> None:
    """List the agents on all hosts and their state, and the balancers that use a flow affinity, grouped by name.

    COVERED is the fraction of a gateway's flows that another gateway could take over. WAITING is the number of flows or
    entries not yet written to the cluster. LAG is how far the cluster is behind an agent, or a balancer behind the
    cluster. JSON, YAML and CSV always include every balancer.

    COVERED is sampled from up to 2,048 flows every 10 s. An agent's LAG is the latency of its last write, or how long
    its writes have been failing. STATE is `silent` after 35 s without a report. A stopped agent is not listed.

    JSON output: `{agents: [{kind, host, place, state, coverage, waiting, lag_ms, …}]}`, as in `GET /v1/agents`."""
    with get_settings(ctx).connect() as client:
        agents = client.cluster.agents()
    print_agents(ctx, agents, show_all=show_all)


@subcommand(app, "check-backends", "rocinante agent check-backends services.yaml", cls=OfflineCliCommand)
def check_backends(ctx: typer.Context, file: Annotated[Path, argument("FILE", "The services file.")]) -> None:
    """Check each backend of a services file once from this host, before an agent uses the file.

    Exit with status 4 if a service has no reachable backend. If a service's own check does not use the backend's port,
    that port is tested too: with a TCP connection, or with an empty datagram that the host must not refuse.

    JSON output: `{services: [{name, protocol, listen, reachable, failed}]}`."""
    surveys = asyncio.run(survey_services(load_services(file).values()))
    services = []
    lines = []
    for config, reachable, failed in surveys:
        identity = {"name": config.name, "protocol": str(config.protocol), "listen": list(map(str, config.listen))}
        services.append({**identity, "reachable": reachable, "failed": failed})
        lines.append(f"{config.name}: {len(reachable)} of {len(reachable) + len(failed)} backends are reachable")
        lines += [f"  {backend}: {cause}" for backend, cause in failed.items()]
    print_result(ctx, {"services": services}, lines)
    if not all(survey.reachable for survey in surveys):
        raise typer.Exit(EXIT_CONDITION)


InterfacesOption = Annotated[
    list[str] | None, option("--interface -i NAME", "Network interface to capture from. May be repeated.")
]
PcapOption = Annotated[
    str,
    option(
        "--pcap -r FILE",
        "Read packets from this pcap or pcapng file (optionally compressed) instead of an interface. "
        "Use - for standard input.",
    ),
]
FilterOption = Annotated[
    str, option("--filter EXPR", "Capture only packets that match this BPF expression (see man pcap-filter).")
]
FollowOption = Annotated[
    bool, option("--follow/--once", "At the end of the file, wait for more packets (like tail -f) or exit.")
]
IdleOption = Annotated[
    float,
    typer.Option(min=0, metavar="SECONDS", help="Exit after this many seconds without a packet (0 to never exit)."),
]
SnaplenOption = Annotated[
    int,
    auto_named_option(
        "Number of bytes to capture per packet.",
        min=constants.SNIFF_SNAPLEN_BYTES_MIN,
        max=constants.SNIFF_SNAPLEN_BYTES_MAX,
    ),
]
FlushMsOption = Annotated[
    int, auto_named_option("Interval for writing new and changed flows, in milliseconds.", min=10, max=10_000)
]
RefreshMsOption = Annotated[
    int,
    auto_named_option(
        "Interval for writing a flow if only its counters have changed, in milliseconds.",
        min=100,
        max=constants.SNIFF_REFRESH_MS_MAX,
    ),
]
MaxFlowsOption = Annotated[
    int,
    auto_named_option(
        "Maximum number of flows to track. Above this limit, the flows closest to expiry are evicted.",
        min=1,
        max=10_000_000,
    ),
]
ZoneOption = Annotated[int, auto_named_option("Zone (VRF or tenant) to assign to the flows.", min=0, max=0xFFFF)]
IncludeOwnOption = Annotated[
    bool, option("--include-own/--exclude-own", "Include or exclude the cluster's own connections.")
]


@subcommand(
    app,
    "sniff",
    "rocinante agent sniff -i eth0 -i lo",
    "rocinante -c 192.0.2.1:7400 agent sniff --pcap trace.pcapng --filter 'tcp port 443'",
    "ssh host tcpdump -U -w - | rocinante agent sniff --pcap -",
)
def run_sniffer(
    ctx: typer.Context,
    interface: InterfacesOption = None,
    pcap: PcapOption = "",
    filter_: FilterOption = "",
    follow: FollowOption = False,
    idle: IdleOption = 0,
    snaplen: SnaplenOption = constants.SNIFF_SNAPLEN_BYTES,
    flush_ms: FlushMsOption = constants.SNIFF_FLUSH_MS,
    refresh_ms: RefreshMsOption = constants.SNIFF_REFRESH_MS,
    max_flows: MaxFlowsOption = constants.SNIFF_FLOWS_MAX,
    zone: ZoneOption = 0,
    include_own: IncludeOwnOption = False,
    quiet: QuietOption = False,
) -> None:
    """Capture TCP and UDP connections from an interface or a capture file and write them to the cluster's flow table.

    Only packet headers are read. Capturing from an interface requires root or CAP_NET_RAW. SIGINT and SIGTERM stop the
    agent after a final write. SIGHUP reloads the access token and the cluster configuration.

    Flows from a file get new deadlines, as if their last packets had just arrived. The statistics count dropped packets
    (the kernel's buffer was full), malformed packets, other packets (neither TCP nor UDP, such as GRE), and evicted
    flows (above --max-flows)."""
    options = sniff_run.SniffArguments(
        interface or [], pcap, filter_, follow, idle, snaplen, flush_ms, refresh_ms, max_flows, zone, include_own, quiet
    )
    raise typer.Exit(sniff_run.run_sniff_agent(get_settings(ctx), options))
