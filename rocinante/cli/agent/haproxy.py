"""The `rocinante agent haproxy` command, which shares stick tables between load balancers. Its subcommands query the
running agent."""

from typing import Annotated

import typer

from rocinante.agents.haproxy.constants import (
    DEFAULT_AGENT_CHECK_ADDRESS,
    DEFAULT_LISTEN_ADDRESS,
    REPORT_INTERVAL_S,
    STARTUP_WAIT_MAX_S,
    STARTUP_WAIT_S,
)
from rocinante.cli.agent.control import (
    AgentCommandGroup,
    ControlSocketOption,
    MetricsOption,
    QuietOption,
    add_status_commands,
    default_control_socket,
)
from rocinante.cli.common import format_examples, get_settings
from rocinante.cli.help import option
from rocinante.cli.param_types import duration_parser
from rocinante.cli.services_file import DEFAULT_SERVICES_FILE, ServicesOption
from rocinante.errors import InvalidArgument
from rocinante.limits import FORGET_AFTER_S_MAX
lazy from rocinante.agents.haproxy.agent import HaproxyAgent, HaproxyAgentOptions
lazy from rocinante.agents.haproxy.agent_check import AgentCheckServer
lazy from rocinante.agents.haproxy.cluster import ClientStickTableCluster
lazy from rocinante.agents.haproxy.service_responder import DrainOptions
lazy from rocinante.agents.services.config import load_services
lazy from rocinante.agents.services.service_file import ServiceFile
lazy from rocinante.agents.state_file import JsonStateFile
lazy from rocinante.backends.settings import RemoteProxy
lazy from rocinante.cli.agent.run import AgentRunner

app = typer.Typer(
    cls=AgentCommandGroup,
    help="Share HAProxy stick tables between load balancers and preserve them across HAProxy restarts.",
    epilog=format_examples(
        "rocinante agent haproxy",
        "rocinante -c 192.0.2.11:7400 agent haproxy --sum per_lb=everywhere",
        "rocinante agent haproxy status",
    ),
)

ListenOption = Annotated[
    str,
    option(
        "--listen IP:PORT", "Address that HAProxy connects to, as in `peer rocinante IP:PORT` in its `peers` section."
    ),
]
PeerNameOption = Annotated[
    str,
    option("--name NAME", "Accept only HAProxy instances that use this peer name for the agent (default: any name)."),
]
SumsOption = Annotated[
    list[str] | None,
    option(
        "--sum TABLE=SUM",
        "Sum the counters in TABLE across all load balancers and send the totals to HAProxy in table SUM. "
        "May be repeated.",
    ),
]
AgentCheckOption = Annotated[
    str,
    option(
        "--agent-check IP:PORT",
        "Respond to HAProxy's agent-check on this address, so that it follows `rocinante backend` "
        f"(default {DEFAULT_AGENT_CHECK_ADDRESS}, or off with another --listen).",
    ),
]
ForgetAfterOption = Annotated[
    float | None,
    option(
        "--forget-after DURATION",
        "Block drains for only this long once the agent is silent or stopped (default: a week).",
        parser=duration_parser(above_s=0, max_s=FORGET_AFTER_S_MAX),
    ),
]
RemoteProxyOption = Annotated[
    str,
    option(
        "--remote-proxy ACTION",
        "What a drain does about a HAProxy in another network namespace, whose connections are unknown: wait or warn.",
    ),
]
WaitOption = Annotated[
    float,
    option(
        "--wait SECONDS",
        "Under systemd, the maximum time to delay the start of HAProxy while the agent loads the cluster's tables.",
        min=0.0,
        max=STARTUP_WAIT_MAX_S,
    ),
]


@app.callback(invoke_without_command=True)
def haproxy(
    ctx: typer.Context,
    listen: ListenOption = DEFAULT_LISTEN_ADDRESS,
    name: PeerNameOption = "",
    sums: SumsOption = None,
    control: ControlSocketOption = None,
    metrics: MetricsOption = "",
    wait: WaitOption = STARTUP_WAIT_S,
    quiet: QuietOption = False,
    agent_check: AgentCheckOption = "",
    forget_after_s: ForgetAfterOption = None,
    remote_proxy: RemoteProxyOption = "wait",
    services: ServicesOption = DEFAULT_SERVICES_FILE,
) -> None:
    """Share HAProxy stick tables between load balancers and preserve them across HAProxy restarts.

    Add `peer rocinante 127.0.0.1:35010` to HAProxy's `peers` section. Every table update is then replicated through the
    cluster to the other HAProxy instances. The agent also checks the servers that have an `agent-check`, as the
    services file describes, or else by connecting.

    SIGINT and SIGTERM stop the agent after a final write. SIGHUP reloads the access token and the cluster
    configuration."""
    if ctx.invoked_subcommand is not None:
        return
    if remote_proxy.lower() not in list(RemoteProxy):
        raise typer.BadParameter("--remote-proxy must be wait or warn")
    if listen == DEFAULT_LISTEN_ADDRESS:
        agent_check = agent_check or DEFAULT_AGENT_CHECK_ADDRESS
    drain_options = DrainOptions(forget_after_s or 0.0, RemoteProxy(remote_proxy.lower()))
    if drain_options != DrainOptions() and not agent_check:
        raise typer.BadParameter("--forget-after and --remote-proxy require --agent-check")
    options = HaproxyAgentOptions(
        listen, name, _parse_sum_table_options(sums or []), control or default_control_socket("haproxy"), wait
    )
    cli_settings = get_settings(ctx)
    location = "" if listen == DEFAULT_LISTEN_ADDRESS else listen
    with AgentRunner(
        cli_settings, ClientStickTableCluster, "haproxy", location, report_interval_s=REPORT_INTERVAL_S, quiet=quiet
    ) as runner:
        title = (
            f"sharing the stick tables of HAProxy peers on {listen} through "
            f"{', '.join(cli_settings.resolve_endpoints())}"
        )
        cluster = runner.open_cluster_connection()
        state_file = JsonStateFile(options.control.with_suffix(".servers")) if options.control else None
        directory = options.control.parent if options.control else None
        responder = None
        if agent_check:
            file = ServiceFile(services, load_services, copy_directory=directory, is_optional=True)
            responder = AgentCheckServer(cluster.client, agent_check, state_file, drain_options, directory, file)
        runner.run(
            HaproxyAgent(cluster, options, agent_check=responder), title, control=options.control, metrics=metrics
        )


def _parse_sum_table_options(texts: list[str]) -> dict[str, str]:
    """Parses the --sum options into a mapping from source table to sum table. Raises InvalidArgument."""
    sum_tables: dict[str, str] = {}
    for text in texts:
        table, _, target = (part.strip() for part in text.partition("="))
        if not table or not target or table == target:
            raise InvalidArgument("--sum", f"{text!r}: expected TABLE=SUM with two different table names")
        if table in sum_tables:
            raise InvalidArgument("--sum", f"{table} is summed more than once")
        if target in sum_tables.values():
            raise InvalidArgument("--sum", f"{target} already holds the sum of another table")
        sum_tables[table] = target
    if overlap := sum_tables.keys() & set(sum_tables.values()):
        raise InvalidArgument("--sum", f"{min(overlap)} holds a sum and cannot itself be summed")
    return sum_tables


add_status_commands(app, "haproxy")
