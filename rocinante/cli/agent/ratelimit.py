"""The `rocinante agent ratelimit` command, a global rate limit service for Envoy, nginx and other front ends. Its
subcommands query the running agent or validate its files."""

from pathlib import Path
from typing import Annotated, Final

import typer

from rocinante.agents.ratelimit.constants import (
    DEFAULT_LISTEN_ADDRESS,
    REPORT_INTERVAL_S,
    STARTUP_WAIT_MAX_S,
    STARTUP_WAIT_S,
)
from rocinante.agents.state_directory import claim_state_directory
from rocinante.cli.agent.control import (
    AgentCommandGroup,
    ControlSocketOption,
    LastValidOption,
    QuietOption,
    add_status_commands,
    default_control_socket,
    require_state_directory,
)
from rocinante.cli.common import (
    LOCAL_LIMITS_FILE,
    OfflineCliCommand,
    format_examples,
    get_settings,
    print_result,
    subcommand,
)
from rocinante.cli.help import argument, option
from rocinante.errors import InvalidArgument
lazy from rocinante.agents.control_server import require_socket_directories
lazy from rocinante.agents.ratelimit.agent import RatelimitAgent, RatelimitAgentOptions
lazy from rocinante.agents.ratelimit.config import load_rules
lazy from rocinante.agents.ratelimit.metrics import format_limit_count
lazy from rocinante.cli.agent.run import AgentRunner
lazy from rocinante.net.tls import TlsFiles

app = typer.Typer(
    cls=AgentCommandGroup,
    epilog=format_examples(
        "rocinante agent ratelimit --limits limits.yaml",
        "rocinante -c 192.0.2.11:7400 agent ratelimit --listen 127.0.0.1:8081 --limits /etc/rocinante/limits",
        "rocinante agent ratelimit check limits.yaml",
    ),
)

DEFAULT_LIMITS_FILE: Final = LOCAL_LIMITS_FILE

LimitsOption = Annotated[
    list[Path] | None,
    option(
        "--limits FILE",
        "Limits file in envoyproxy/ratelimit format, or a directory to search recursively for *.yaml files. "
        f"May be repeated (default {DEFAULT_LIMITS_FILE}).",
    ),
]
ListenOption = Annotated[
    list[str] | None,
    option(
        "--listen IP:PORT|PATH",
        "Address or Unix socket to listen on for Envoy (gRPC) and other front ends (HTTP). "
        f"May be repeated (default {DEFAULT_LISTEN_ADDRESS}).",
    ),
]
FrontEndNameOption = Annotated[
    str, option("--name NAME", "Name of this front end in `rocinante limit list` (default: the host name).")
]
TlsCertOption = Annotated[Path | None, option("--tls-cert FILE", "Serve TLS with this certificate.")]
TlsKeyOption = Annotated[Path | None, option("--tls-key FILE", "Private key for --tls-cert.")]
TlsCaOption = Annotated[
    Path | None, option("--tls-ca FILE", "Accept only clients with a certificate signed by this CA.")
]
MetricsOption = Annotated[
    str, option("--metrics IP:PORT", "Additional address for /metrics (default: served only on --listen).")
]
WaitOption = Annotated[
    float,
    option(
        "--wait SECONDS",
        "Maximum time to wait at startup for the other front ends' counters before serving requests.",
        min=0.0,
        max=STARTUP_WAIT_MAX_S,
    ),
]
ResponseHeadersOption = Annotated[
    bool,
    option("--response-headers", "Have Envoy add the RateLimit-Limit, -Remaining and -Reset headers to its responses."),
]
ShadowOption = Annotated[bool, option("--shadow", "Count requests without rejecting any, to test limits.")]


@app.callback(invoke_without_command=True)
def ratelimit(
    ctx: typer.Context,
    limits: LimitsOption = None,
    listen: ListenOption = None,
    name: FrontEndNameOption = "",
    tls_cert: TlsCertOption = None,
    tls_key: TlsKeyOption = None,
    tls_ca: TlsCaOption = None,
    control: ControlSocketOption = None,
    metrics: MetricsOption = "",
    wait: WaitOption = STARTUP_WAIT_S,
    response_headers: ResponseHeadersOption = False,
    shadow: ShadowOption = False,
    quiet: QuietOption = False,
    use_last_valid: LastValidOption = False,
) -> None:
    """Enforce global rate limits across Envoy, nginx and other front ends.

    The agent serves Envoy's rate limit service and HTTP at the same address. It reloads changed files once they are
    complete, and keeps the previous limits if a file is invalid. SIGINT and SIGTERM stop the agent after it has
    written its final counts. SIGHUP reloads the limits, the access token and the cluster configuration.

    Each --listen address serves Envoy's rate limit service, gRPC health checks for any service name, and HTTP:

    `/limit/DOMAIN?key=value&…` responds to any method with 200 or 429, and `/auth/DOMAIN?key=value&…` with 200 or 403.
    Several keys form one descriptor, in their order. `POST /json` responds with 200 or 429 and the JSON of
    envoyproxy/ratelimit. `/rlconfig` lists the current limits, one per line. `/metrics`, `/healthcheck` and `/ready`
    are for monitoring.

    Responses carry RateLimit-Limit, RateLimit-Remaining and RateLimit-Reset (seconds) for the limit with the lowest
    remaining quota, as in the IETF drafts up to 06. A rejection also has Retry-After."""
    if ctx.invoked_subcommand is not None:
        return
    files = tuple(limits or [DEFAULT_LIMITS_FILE])
    addresses = tuple(dict.fromkeys(listen or [DEFAULT_LISTEN_ADDRESS]))
    cli_settings = get_settings(ctx)
    tls = _build_tls_files(tls_cert, tls_key, tls_ca)
    state_dir = ctx.with_resource(claim_state_directory(None, addresses)) if use_last_valid else None
    require_state_directory(state_dir, uses_last_valid=use_last_valid)
    options = RatelimitAgentOptions(
        files,
        addresses,
        name,
        tls,
        tls_ca is not None,
        control or default_control_socket("ratelimit"),
        metrics,
        wait,
        shadow,
        response_headers,
        state_dir,
    )
    location = "" if addresses[0] == DEFAULT_LISTEN_ADDRESS else addresses[0]
    with AgentRunner(
        cli_settings, lambda client, _: client, "ratelimit", location, report_interval_s=REPORT_INTERVAL_S, quiet=quiet
    ) as runner:
        agent = RatelimitAgent(runner.open_cluster_connection(), options, runner.report.print_line)
        require_socket_directories(addresses)
        runner.reload_files = agent.request_reload
        title = (
            f"enforcing {format_limit_count(agent.collect_metrics().limits)} on {', '.join(addresses)} with cluster "
            f"{', '.join(cli_settings.resolve_endpoints())}"
        )
        runner.run(agent, title, control=options.control, metrics=metrics)


def _build_tls_files(certificate: Path | None, key: Path | None, authority: Path | None) -> TlsFiles | None:
    """Returns the TLS files for the listener, or None without TLS. Raises InvalidArgument with the name of the invalid
    option."""
    if (certificate is None) != (key is None):
        raise InvalidArgument(
            "--tls-key" if key is None else "--tls-cert",
            "is required, because a certificate and its key must be specified together",
        )
    if authority is not None and certificate is None:
        raise InvalidArgument("--tls-ca", "requires --tls-cert and --tls-key")
    return TlsFiles(authority or certificate, certificate, key) if certificate is not None else None


FilesArgument = Annotated[list[Path], argument("FILE…", "Limits files, or directories that contain *.yaml files.")]


@subcommand(app, "check", "rocinante agent ratelimit check limits.yaml", cls=OfflineCliCommand)
def check_limits(ctx: typer.Context, files: FilesArgument) -> None:
    """Validate limits files. Exit with status 0 if they are valid, or print one line per error and exit with status
    2.

    A file has a `domain` and a list of `descriptors`, with these fields:

    `key`, `value`: what the descriptor matches. Without `value`, each value has its own limit. `*` in a value matches
    any text. An exact value takes precedence over a pattern, and a pattern over a descriptor without a value.

    `rate_limit`: `unit` (second, minute, hour, day, week, month or year) and `requests_per_unit`, or `unlimited: true`.
    Without it, every request passes. Windows are aligned to the Unix epoch; a month has 30 days and a year 365.

    `rate_limit.name`, `rate_limit.replaces`: if a request matches both limits, the one named in `replaces` is ignored.

    `descriptors`: the next level, for requests with one more key.

    `shadow_mode`: counts, but rejects nothing.

    `quota_mode`: with several such limits, a request is rejected only when all are exhausted. Those with the same
    `backend_name` and `model_name_override` (Envoy AI Gateway) count as one.

    `share_threshold`: all values that match the `*` count together.

    `detailed_metric`, `value_to_metric`: exports metrics for each value."""
    rules = load_rules(files)
    domains = sorted(name.decode(errors="backslashreplace") for name in rules.domains)
    document = {"valid": True, "limits": rules.count, "domains": domains}
    print_result(ctx, document, f"valid; {format_limit_count(rules.count)} in {', '.join(domains)}")


add_status_commands(app, "ratelimit")
