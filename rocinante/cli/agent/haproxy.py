"""`rocinante agent haproxy`: shares stick tables between all load balancers. Further commands ask the running agent."""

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
    help="Share HAProxy's stick tables among all load balancers, and keep them while HAProxy restarts.",
    epilog=examples(
        "rocinante agent haproxy",
        "rocinante -c 192.0.2.11:35001 agent haproxy --sum per_lb=everywhere",
        "rocinante agent haproxy status",
    ),
)

Listen = Annotated[
    str,
    option(
        "--listen IP:PORT", "The address that HAProxy connects to: `peer rocinante IP:PORT` in its `peers` section."
    ),
]
Name = Annotated[
    str,
    option("--name NAME", "Accept only HAProxys that use this name for the agent in that line (default: any name)."),
]
Sums = Annotated[
    list[str] | None,
    option(
        "--sum TABLE=SUM",
        "Add up what each load balancer counts in TABLE, and give HAProxy the sum in the table SUM. May be repeated.",
    ),
]
Wait = Annotated[
    float,
    option(
        "--wait SECONDS",
        "Under systemd: the longest time for which the start of HAProxy waits until the agent has the "
        "cluster's tables.",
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
    """Share HAProxy's stick tables among all load balancers, and keep them while HAProxy restarts.

    Add a line to the `peers` section of HAProxy: `peer rocinante 127.0.0.1:35010`. Each change of a table then goes
    to the cluster, and from there to the other HAProxys. SIGINT and SIGTERM end the agent after a last write;
    SIGHUP reads the access token and the cluster file again.
    """
    if ctx.invoked_subcommand is not None:
        return
    # These take long to load, and the other commands only ask a running agent.
    from rocinante.agents.haproxy.agent import HaproxyAgent, Options
    from rocinante.agents.haproxy.cluster import ClientCluster
    from rocinante.cli.agent.run import Link

    options, chosen = Options(listen, name, _sums(sums or []), control or usual_socket("haproxy"), wait), settings(ctx)
    place = "" if listen == LISTEN else listen
    with Link(chosen, ClientCluster, "haproxy", place, every_s=REPORT_S, quiet=quiet) as link:
        title = f"stick tables of the HAProxys that call {listen}, for {', '.join(chosen.endpoints())}"
        link.run(HaproxyAgent(link.open(), options), title, control=options.control, metrics=metrics)


def _sums(texts: list[str]) -> dict[str, str]:
    """The tables that are summed, and the tables that get their sums. Raises InvalidArgument."""
    found: dict[str, str] = {}
    for text in texts:
        table, _, target = (part.strip() for part in text.partition("="))
        if not table or not target or table == target:
            raise InvalidArgument("--sum", f"{text!r}: expected TABLE=SUM, the names of two tables")
        if table in found:
            raise InvalidArgument("--sum", f"{table} is summed twice")
        if target in found.values():
            raise InvalidArgument("--sum", f"{target} has the sum of another table already")
        found[table] = target
    if both := found.keys() & set(found.values()):
        raise InvalidArgument("--sum", f"{min(both)} has a sum, and cannot be summed itself")
    return found


add_questions(app, "haproxy")
