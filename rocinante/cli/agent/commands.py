"""The `rocinante agent` command group, for processes that run outside the cluster and write to it.

This module defines `list` and `sniff`. The `conntrack`, `haproxy` and `ratelimit` agents have their own modules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import typer

from rocinante.cli import bounds
from rocinante.cli.agent import conntrack, haproxy, ratelimit
from rocinante.cli.agent.control import Quiet
from rocinante.cli.common import answer, settings, verb
from rocinante.cli.help import Group, described, option
from rocinante.cli.output import Columns, Table, duration
from rocinante.formats.agents import AgentState, agent_to_json

if TYPE_CHECKING:
    from rocinante.client import AgentView

app = typer.Typer(
    cls=Group,
    help="Run an agent that writes this host's flows or stick tables to the cluster, or list all agents.",
    no_args_is_help=True,
)
_COLUMNS: Columns = {
    "AGENT": "kind",
    "HOST": lambda each: f"{each.host} {each.place}".rstrip(),
    "STATE": "state",
    "COVERED": lambda each: "-" if each.coverage is None else f"{each.coverage:.1%}",
    "WAITING": "waiting",
    "LAG": lambda each: duration(each.lag_ms),
    "HEARD": lambda each: f"{duration(each.heard_ms)} ago",
    "UP": lambda each: duration(each.up_ms + each.heard_ms),
    "VERSION": lambda each: each.version or "-",
    "DOES": lambda each: each.about or "-",
}
_SPARE: Final = ("VERSION", "UP", "DOES", "HEARD")

app.add_typer(conntrack.app, name="conntrack")
app.add_typer(haproxy.app, name="haproxy")
app.add_typer(ratelimit.app, name="ratelimit")


@verb(app, "list", "rocinante agent list", "rocinante agent list -o json")
def list_(ctx: typer.Context) -> None:
    """List the agents on all hosts and their state.

    COVERED is the fraction of a gateway's flows that another gateway could take over. WAITING is the number of flows or
    entries not yet written to the cluster. LAG is how far the cluster is behind the agent."""
    with settings(ctx).client() as client:
        agents = client.cluster.agents()
    document = {"agents": [agent_to_json(each) for each in agents]}
    empty = "no agents have reported yet; an agent reports within ten seconds of starting"
    notes = filter(None, map(_problem, agents))
    answer(ctx, document, Table.of(agents, _COLUMNS, right_aligned=("COVERED", "LAG"), optional_columns=_SPARE, empty_message=empty, notes=notes))


def _problem(each: AgentView) -> str:
    name = f"{each.kind} on {each.host}{f' ({each.place})' if each.place else ''}"
    if each.state is AgentState.SILENT:
        return f"{name}: no report for {duration(each.heard_ms)}; it may have stopped"
    return f"{name}: {each.problem}" if each.problem else ""


Interfaces = Annotated[list[str] | None, option("--interface -i NAME", "Network interface to capture from. May be repeated.")]
PcapFile = Annotated[
    str,
    option(
        "--pcap -r FILE",
        "Read packets from this pcap or pcapng file (optionally compressed) instead of an interface. Use - for standard input.",
    ),
]
Filter = Annotated[str, option("--filter EXPR", "Capture only packets that match this BPF expression (see man pcap-filter).")]
Follow = Annotated[
    bool, option("--follow/--once", "At the end of the file, wait for more packets (like tail -f) or exit.")
]
Idle = Annotated[float, typer.Option(min=0, metavar="SECONDS", help="Exit after this many seconds without a packet (0 to never exit).")]
Snaplen = Annotated[
    int,
    described(
        "Number of bytes to capture per packet.",
        min=bounds.SNIFF_SNAPLEN_BYTES_MIN,
        max=bounds.SNIFF_SNAPLEN_BYTES_MAX,
    ),
]
FlushMs = Annotated[int, described("Interval for writing new and changed flows, in milliseconds.", min=10, max=10_000)]
RefreshMs = Annotated[
    int,
    described(
        "Interval for writing a flow if only its counters have changed, in milliseconds.", min=100, max=bounds.SNIFF_REFRESH_MS_MAX
    ),
]
MaxFlows = Annotated[
    int,
    described(
        "Maximum number of flows to track. Above this limit, the flows closest to expiry are evicted.",
        min=1,
        max=10_000_000,
    ),
]
Zone = Annotated[int, described("Zone (VRF or tenant) to assign to the flows.", min=0, max=0xFFFF)]
IncludeOwn = Annotated[
    bool, option("--include-own/--exclude-own", "Include or exclude the cluster's own connections.")
]


@verb(
    app,
    "sniff",
    "rocinante agent sniff -i eth0 -i lo",
    "rocinante -c 192.0.2.1:35001 agent sniff --pcap trace.pcapng --filter 'tcp port 443'",
    "ssh host tcpdump -U -w - | rocinante agent sniff --pcap -",
)
def sniff(
    ctx: typer.Context,
    interface: Interfaces = None,
    pcap: PcapFile = "",
    filter_: Filter = "",
    follow: Follow = False,
    idle: Idle = 0,
    snaplen: Snaplen = bounds.SNIFF_SNAPLEN_BYTES,
    flush_ms: FlushMs = bounds.SNIFF_FLUSH_MS,
    refresh_ms: RefreshMs = bounds.SNIFF_REFRESH_MS,
    max_flows: MaxFlows = bounds.SNIFF_FLOWS_MAX,
    zone: Zone = 0,
    include_own: IncludeOwn = False,
    quiet: Quiet = False,
) -> None:
    """Capture TCP and UDP connections from an interface or a capture file and write them to the cluster's flow table.

    Only packet headers are read. Capturing from an interface requires root or CAP_NET_RAW. SIGINT and SIGTERM stop the
    agent after a final write. SIGHUP reloads the access token and the cluster configuration."""
    from rocinante.cli.agent import sniff_run

    options = sniff_run.Chosen(
        interface or [], pcap, filter_, follow, idle, snaplen, flush_ms, refresh_ms, max_flows, zone, include_own, quiet
    )
    raise typer.Exit(sniff_run.run(settings(ctx), options))
