"""The `rocinante agent haproxy` command, which shares stick tables between load balancers. Its subcommands query the
running agent."""

from __future__ import annotations

from typing import Annotated

import typer

from rocinante.agents.haproxy.bounds import LISTEN, REPORT_S, WAIT_MAX_S, WAIT_S
from rocinante.cli.agent.control import AgentGroup, ControlSocket, Metrics, Quiet, add_questions, usual_socket
from rocinante.cli.common import examples, settings
from rocinante.cli.help import option
from rocinante.errors import InvalidArgument

app = typer.Typer(
    cls=AgentGroup,
    help="Share HAProxy stick tables between load balancers and preserve them across HAProxy restarts.",
    epilog=examples(
        "rocinante agent haproxy",
        "rocinante -c 192.0.2.11:35001 agent haproxy --sum per_lb=everywhere",
        "rocinante agent haproxy status",
    ),
)

Listen = Annotated[
    str,
    option(
        "--listen IP:PORT", "Address that HAProxy connects to, as in `peer rocinante IP:PORT` in its `peers` section."
    ),
]
Name = Annotated[
    str,
    option("--name NAME", "Accept only HAProxy instances that use this peer name for the agent (default: any name)."),
]
Sums = Annotated[
    list[str] | None,
    option(
        "--sum TABLE=SUM",
        "Sum the counters in TABLE across all load balancers and send the totals to HAProxy in table SUM. May be repeated.",
    ),
]
Wait = Annotated[
    float,
    option(
        "--wait SECONDS",
        "Under systemd, the maximum time to delay the start of HAProxy while the agent loads the cluster's tables.",
        min=0.0,
        max=WAIT_MAX_S,
    ),
]


@app.callback(invoke_without_command=True)
def haproxy(
    ctx: typer.Context,
    listen: Listen = LISTEN,
    name: Name = "",
    sums: Sums = None,
    control: ControlSocket = None,
    metrics: Metrics = "",
    wait: Wait = WAIT_S,
    quiet: Quiet = False,
) -> None:
    """Share HAProxy stick tables between load balancers and preserve them across HAProxy restarts.

    Add `peer rocinante 127.0.0.1:35010` to HAProxy's `peers` section. Every table update is then replicated through the
    cluster to the other HAProxy instances. SIGINT and SIGTERM stop the agent after a final write. SIGHUP reloads the
    access token and the cluster configuration."""
    if ctx.invoked_subcommand is not None:
        return
    # Imported here because these modules are slow to load, and the subcommands only query a running agent.
    from rocinante.agents.haproxy.agent import HaproxyAgent, Options
    from rocinante.agents.haproxy.cluster import ClientCluster
    from rocinante.cli.agent.run import Link

    options, chosen = Options(listen, name, _sums(sums or []), control or usual_socket("haproxy"), wait), settings(ctx)
    place = "" if listen == LISTEN else listen
    with Link(chosen, ClientCluster, "haproxy", place, every_s=REPORT_S, quiet=quiet) as link:
        title = f"sharing the stick tables of HAProxy peers on {listen} through {', '.join(chosen.endpoints())}"
        link.run(HaproxyAgent(link.open(), options), title, control=options.control, metrics=metrics)


def _sums(texts: list[str]) -> dict[str, str]:
    """Parses the --sum options into a mapping from source table to sum table. Raises InvalidArgument."""
    found: dict[str, str] = {}
    for text in texts:
        table, _, target = (part.strip() for part in text.partition("="))
        if not table or not target or table == target:
            raise InvalidArgument("--sum", f"{text!r}: expected TABLE=SUM with two different table names")
        if table in found:
            raise InvalidArgument("--sum", f"{table} is summed more than once")
        if target in found.values():
            raise InvalidArgument("--sum", f"{target} already holds the sum of another table")
        found[table] = target
    if both := found.keys() & set(found.values()):
        raise InvalidArgument("--sum", f"{min(both)} holds a sum and cannot itself be summed")
    return found


add_questions(app, "haproxy")
