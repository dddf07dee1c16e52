"""The `rocinante agent affinity` command, which provides sticky sessions to nginx, Envoy, Caddy and other programs. Its
subcommands query the running agent."""

from pathlib import Path
from typing import Annotated

import typer

from rocinante.agents.affinity import constants
from rocinante.agents.services.constants import CLUSTER_WAIT_S, STARTUP_WAIT_S
from rocinante.agents.state_directory import claim_state_directory
from rocinante.cli.agent.control import (
    AgentCommandGroup,
    ControlSocketOption,
    LastValidOption,
    MetricsOption,
    QuietOption,
    add_status_commands,
    default_control_socket,
    require_state_directory,
)
from rocinante.cli.common import format_examples, get_settings
from rocinante.cli.help import option
from rocinante.cli.services_file import DEFAULT_SERVICES_FILE, ServicesOption
lazy from rocinante.agents.affinity.agent import AffinityAgent, AffinityAgentOptions
lazy from rocinante.agents.control_server import require_socket_directories
lazy from rocinante.cli.agent.run import AgentRunner

app = typer.Typer(
    cls=AgentCommandGroup,
    epilog=format_examples(
        "rocinante agent affinity --services services.yaml",
        "rocinante -c 192.0.2.11:7400 agent affinity --listen 127.0.0.1:8082",
    ),
)

StateOption = Annotated[
    Path | None,
    option(
        "--state-dir DIR",
        "Directory in which the sessions are kept across restarts (default $STATE_DIRECTORY, which systemd sets).",
    ),
]
RoutesOption = Annotated[
    Path | None,
    option(
        "--routes-dir DIR",
        "Directory in which a proxy's fallback finds the current backends, drains and disables. It must be able "
        "to read it. Give each agent its own.",
    ),
]
ListenOption = Annotated[
    list[str] | None,
    option(
        "--listen IP:PORT|PATH",
        f"Loopback address or Unix socket to listen on. May be repeated (default {constants.DEFAULT_LISTEN_ADDRESS}).",
    ),
]
WaitOption = Annotated[
    float,
    option(
        "--wait SECONDS",
        "Maximum time to wait at startup for the stored sessions. Those in --state-dir are served at once.",
        min=0.0,
        max=constants.STARTUP_WAIT_S_MAX,
    ),
]


@app.callback(invoke_without_command=True)
def affinity(
    ctx: typer.Context,
    services: ServicesOption = DEFAULT_SERVICES_FILE,
    listen: ListenOption = None,
    control: ControlSocketOption = None,
    metrics: MetricsOption = "",
    wait: WaitOption = STARTUP_WAIT_S,
    quiet: QuietOption = False,
    state_dir: StateOption = None,
    routes_dir: RoutesOption = None,
    use_last_valid: LastValidOption = False,
) -> None:
    """Keep each session on one backend across nginx, Envoy, Caddy and other proxies.

    The proxy queries the agent over HTTP for the backend of each request. If the cluster does not respond within
    --timeout (here 0.25 s by default), the agent decides locally. It reloads a changed file once it is complete, and
    keeps the previous services if the file is invalid. SIGHUP also reloads the access token and the cluster
    configuration.

    The agent serves /OPERATION/SERVICE over HTTP, with the session's key in the header X-Affinity-Key. It returns the
    backend in the body and in X-Affinity-Backend. Invalid input gets a 4xx response with the cause.

    `POST /assign` returns the session's backend, and chooses one if it has none or a dead one.

    `GET /lookup` returns the backend, even a dead one. The status is 404 if there is none, and 503 if the session is
    unknown here and the cluster is unreachable.

    `POST /learn` binds the session to the backend in X-Affinity-Backend, replacing any other.

    `POST /move` moves the session if it is still on the backend in X-Affinity-Backend. The status is 503 if no other
    backend accepts a connection.

    `POST /release` deletes the session everywhere.

    `/route` is `/assign` for proxies: it takes any method and the service's cookie or header, and returns no body. If
    it returns X-Affinity-Cookie, the proxy must send that to the client as Set-Cookie.

    `/retry` is `/route` after a failed connection attempt: it replaces a backend that accepts no connection.

    `/observe` is `/learn` for proxies. It takes the request's cookie or header, X-Affinity-Backend, and the response's
    Set-Cookie or session header in X-Affinity-Issued. It ends the session if the response deletes the cookie, or if the
    query `delete=STATUS` shows that the backend has accepted a DELETE request with an Mcp-Session-Id."""
    if ctx.invoked_subcommand is not None:
        return
    addresses = tuple(listen or [constants.DEFAULT_LISTEN_ADDRESS])
    state_dir = ctx.with_resource(claim_state_directory(state_dir, addresses))
    require_state_directory(state_dir, uses_last_valid=use_last_valid)
    cluster_wait_s = get_settings(ctx).timeout_s or CLUSTER_WAIT_S
    options = AffinityAgentOptions(services, addresses, wait, cluster_wait_s, state_dir, routes_dir, use_last_valid)
    _run_agent(ctx, options, control, metrics, quiet=quiet)


def _run_agent(
    ctx: typer.Context, options: AffinityAgentOptions, control: Path | None, metrics: str, *, quiet: bool
) -> None:
    settings = get_settings(ctx)
    state_dir = options.state_directory
    with AgentRunner(
        settings, lambda client, _: client, "affinity", report_interval_s=constants.REPORT_INTERVAL_S, quiet=quiet
    ) as runner:
        agent = AffinityAgent(runner.open_cluster_connection(), options, runner.report.print_line)
        require_socket_directories(options.listen)
        runner.reload_files = agent.request_reload
        title = (
            f"serving the sessions of {', '.join(agent.configs)} on {', '.join(options.listen)} with cluster "
            f"{', '.join(settings.resolve_endpoints())}"
        )
        control = control or default_control_socket("affinity")
        notes = [] if state_dir else ["without --state-dir, a restart during a cluster outage loses the sessions"]
        # Each service's affinity reports as a load balancer, so a report of the runner would list the agent twice.
        runner.run(agent, title, notes, control=control, metrics=metrics, reports_health=False, state_dir=state_dir)


add_status_commands(app, "affinity")
