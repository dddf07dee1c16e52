"""`rocinante agent …`: programs beside the cluster that write to it: `sniff`, `conntrack` (conntrack.py),
`haproxy` (haproxy.py) and `ratelimit` (ratelimit.py)."""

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
    help="Run an agent, which writes the flows or stick tables of this machine to the cluster, or list all agents.",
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
    """List the agents of all hosts, and their state.

    COVERED is the share of a gateway's flows that another gateway could take over. WAITING counts the flows or entries
    that the cluster does not have yet, and LAG is how far the cluster is behind the agent.
    """
    with settings(ctx).client() as client:
        agents = client.cluster.agents()
    document = {"agents": [agent_to_json(each) for each in agents]}
    empty = "no agent has reported yet: each one reports within ten seconds of its start"
    notes = filter(None, map(_problem, agents))
    answer(ctx, document, Table.of(agents, _COLUMNS, right=("COVERED", "LAG"), spare=_SPARE, empty=empty, notes=notes))


def _problem(each: AgentView) -> str:
    name = f"{each.kind} on {each.host}{f' ({each.place})' if each.place else ''}"
    if each.state is AgentState.SILENT:
        return f"{name}: has not reported for {duration(each.heard_ms)}, it may have stopped"
    return f"{name}: {each.problem}" if each.problem else ""


Interfaces = Annotated[list[str] | None, option("--interface -i NAME", "A network interface; may be repeated.")]
PcapFile = Annotated[
    str,
    option(
        "--pcap -r FILE",
        "Read this pcap or pcapng file (may be compressed) instead of an interface; - is standard input.",
    ),
]
Filter = Annotated[str, option("--filter EXPR", "Use only packets that match this BPF expression (man pcap-filter).")]
Follow = Annotated[
    bool, option("--follow/--once", "At the end of the file, wait for more packets (like tail -f), or end.")
]
Idle = Annotated[float, typer.Option(min=0, metavar="SECONDS", help="End after this time without a packet; 0: never.")]
Snaplen = Annotated[
    int,
    described(
        "How many bytes of each packet to capture.",
        min=bounds.SNIFF_SNAPLEN_BYTES_MIN,
        max=bounds.SNIFF_SNAPLEN_BYTES_MAX,
    ),
]
FlushMs = Annotated[int, described("How often new and changed flows are written.", min=10, max=10_000)]
RefreshMs = Annotated[
    int,
    described(
        "How often a flow is written if only its counters have changed.", min=100, max=bounds.SNIFF_REFRESH_MS_MAX
    ),
]
MaxFlows = Annotated[
    int,
    described(
        "The most flows that the agent remembers. If there are more, it forgets those that expire next.",
        min=1,
        max=10_000_000,
    ),
]
Zone = Annotated[int, described("The zone (VRF or tenant) that the flows get.", min=0, max=0xFFFF)]
IncludeOwn = Annotated[
    bool, option("--include-own/--exclude-own", "Whether to write the connections of the cluster itself, too.")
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
    """Write the TCP and UDP connections that pass an interface, or that a capture file has, to the cluster's flow
    table.

    Only packet headers are read. Capturing from an interface needs root or CAP_NET_RAW. SIGINT and SIGTERM end the
    agent after a last write; SIGHUP reads the access token and the cluster file again.
    """
    from rocinante.cli.agent import sniff_run

    options = sniff_run.Chosen(
        interface or [], pcap, filter_, follow, idle, snaplen, flush_ms, refresh_ms, max_flows, zone, include_own, quiet
    )
    raise typer.Exit(sniff_run.run(settings(ctx), options))
