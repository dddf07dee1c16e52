"""The `rocinante agent affinity` command, which provides sticky sessions to nginx, Envoy, Caddy and other programs. Its
subcommands query the running agent, validate its file, or print the configuration of a proxy."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from rocinante.agents.affinity import constants
from rocinante.agents.services.constants import CLUSTER_WAIT_S, STARTUP_WAIT_S
from rocinante.agents.state_directory import claim_state_directory
from rocinante.cli.agent.affinity_config import DEFAULT_SERVICES_FILE, ServicesOption, print_proxy_config, print_valid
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
from rocinante.cli.common import OfflineCliCommand, format_examples, get_settings, subcommand
from rocinante.cli.help import argument, option
from rocinante.errors import ConfigError
from rocinante.gc_tuning import permanent_allocations

if TYPE_CHECKING:
    from rocinante.agents.affinity.agent import AffinityAgentOptions

app = typer.Typer(
    cls=AgentCommandGroup,
    epilog=format_examples(
        "rocinante agent affinity --services services.yaml",
        "rocinante -c 192.0.2.11:35001 agent affinity --listen /run/rocinante-affinity/http",
        "rocinante agent affinity check services.yaml",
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
        "Directory in which a proxy with --fallback finds the current backends, drains and disables. It must be able "
        "to read it. Give each agent its own.",
    ),
]
NginxOption = Annotated[
    typer.FileBinaryRead | None,
    option("--nginx FILE", "Also check the site in this output of `nginx -T`, or in - for standard input."),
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
    # Imported here because these modules are slow to load, and the subcommands only query a running agent.
    with permanent_allocations():
        from rocinante.agents.affinity.agent import AffinityAgentOptions

    cluster_wait_s = get_settings(ctx).timeout_s or CLUSTER_WAIT_S
    options = AffinityAgentOptions(services, addresses, wait, cluster_wait_s, state_dir, routes_dir, use_last_valid)
    _run_agent(ctx, options, control, metrics, quiet=quiet)


def _run_agent(
    ctx: typer.Context, options: AffinityAgentOptions, control: Path | None, metrics: str, *, quiet: bool
) -> None:
    from rocinante.agents.affinity.agent import AffinityAgent
    from rocinante.cli.agent.run import AgentRunner

    settings = get_settings(ctx)
    state_dir = options.state_directory
    with AgentRunner(
        settings, lambda client, _: client, "affinity", report_interval_s=constants.REPORT_INTERVAL_S, quiet=quiet
    ) as runner:
        agent = AffinityAgent(runner.open_cluster_connection(), options, runner.report.print_line)
        runner.reload_files = agent.request_reload
        title = (
            f"serving the sessions of {', '.join(agent.configs)} on {', '.join(options.listen)} with cluster "
            f"{', '.join(settings.resolve_endpoints())}"
        )
        control = control or default_control_socket("affinity")
        notes = [] if state_dir else ["without --state-dir, a restart during a cluster outage loses the sessions"]
        # Each service's affinity reports as a load balancer, so a report of the runner would list the agent twice.
        runner.run(agent, title, notes, control=control, metrics=metrics, reports_health=False, state_dir=state_dir)


_CHECK_HELP: Final = """\
Validate a services file. Exit with status 0 if it is valid, or print one line per error and exit with status
2. Warnings about cookie settings that lose sessions do not change the status.

With --nginx, each setting of the site that would not work with the agent is an error, with its file, line and fix.
`rocinante proxy check` also fails if the site and the services disagree."""
SERVICES_HELP: Final = """\
`services` maps up to 64 names to their settings. A name has at most 63 letters, digits, `.`, `_` and `-`, and
starts with a letter. The settings are:

`cookie` or `header`: where a request has its key (default: the header X-Affinity-Key).

`ttl`: the lifetime of a session after its last request (default 1h).

`issued`: whether the agent issues the cookie (default false).

`learned`: whether the backends issue the keys (default false).

`cookieAttributes`: the attributes of the agent's cookie (default `Path=/; HttpOnly`, and
`SameSite=None; Secure` with TLS).

`protocol`: the protocol of the backends: `http` (the default), `https`, `h2c`, `h2`, `grpc`, `grpcs`, `tcp` or `udp`.
A `tcp` or `udp` service identifies a client by its address, and has no cookie or header.

`listen`: for `tcp` and `udp`, the IP:PORT that clients connect to, or a list of up to 16 (required). A gateway or
director needs a specific address, and backends of the same address family.

`extraPorts`: up to 16 further ports on each `listen` address. Each leads to the same port of the backend's host.

`balance`: `client` to send all flows of an address to one backend (the default), or `connection` to hash the source
port too. Only a gateway supports `connection`.

`proxyProtocol`: whether a proxy sends the PROXY header to the backends (default false).

`tls`: for `https`, `h2` and `grpcs`, a mapping with `ca` (default /etc/ssl/certs/ca-certificates.crt) and
`serverName`, the DNS name in every backend's certificate (required unless all backends have the same host name).

`check`: true to check each backend once a second (the default), false for no checks, or a mapping with `path`,
`host`, `port`, `protocol`, `status`, `drainStatus`, `interval`, `timeout`, `fall` and `rise`. A `udp` service
needs false, a TCP `port`, or `send` with a datagram and optionally `expect` with bytes that the response must
contain. Both are text, or a mapping such as `{hex: "00 01"}`.

`moveAfter`: the time for which sessions stay on a failed backend, even one that refuses connections (default 0s, at
most 1h).

`removal`: `move` to move the sessions of a backend that leaves the file or DNS (the default), or `drain` to keep
them there while it passes its checks.

`forgetAfter`: the time for which this host blocks drains once its agent is silent or stopped (default and maximum
168h). An agent counts as silent after 30 s.

`remoteProxy`: `wait` if drains must wait for a proxy in another network namespace, whose connections are unknown
(the default), or `warn` to accept a warning.

`failover`: whether new sessions use the backends that other hosts list, such as those of another datacenter, while
none in this file is usable. A director gives up its addresses instead. The default is false for proxies, and true for
gateways and directors.

`networks`: the networks, such as 10.0.0.0/24, in which the agent uses backends that only other hosts list (default
all). The session of any other backend moves.

`mirror`: whether the agent holds all sessions of the service (the default), or only those that it has served.

`backends`: at most 256, each as HOST:PORT or with `address`, `weight` (1 to 1,000) and `draining`. Put
an IPv6 address and its port in quotes.

Top-level keys that begin with `x-` are ignored, so they can hold YAML anchors."""


@subcommand(
    app,
    "check",
    "rocinante agent affinity check services.yaml",
    "rocinante agent affinity check services.yaml --nginx nginx-dump.txt",
    cls=OfflineCliCommand,
    help=f"{_CHECK_HELP}\n\n{SERVICES_HELP}",
)
def check_services(
    ctx: typer.Context, file: Annotated[Path, argument("FILE", "The services file.")], nginx: NginxOption = None
) -> None:
    from rocinante.agents.affinity.cookie_warnings import list_cookie_warnings
    from rocinante.agents.services.config import load_services

    services = load_services(file)
    warnings = list_cookie_warnings(services)
    if nginx is not None:
        from rocinante.agents.affinity.nginx_check import check_site

        findings = check_site(nginx, services.values())
        if findings.problems:
            raise ConfigError(findings.problems)
        warnings += findings.mismatches + findings.warnings
    print_valid(ctx, list(services), warnings)


subcommand(
    app,
    "config",
    "rocinante agent affinity config nginx --part upstreams --fallback --no-guess > /etc/nginx/conf.d/rocinante.conf",
    "rocinante agent affinity config nginx --part stream > /etc/nginx/rocinante-stream.conf",
    "rocinante agent affinity config nginx --part script > /etc/nginx/rocinante-stream.js",
    "rocinante agent affinity config caddy --fallback --no-guess > /etc/caddy/rocinante.caddy",
    "rocinante agent affinity config envoy --service web --bind 192.0.2.21:80",
    cls=OfflineCliCommand,
)(print_proxy_config)
add_status_commands(app, "affinity")
