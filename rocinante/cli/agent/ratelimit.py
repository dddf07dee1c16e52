"""The `rocinante agent ratelimit` command, a global rate limit service for Envoy, nginx and other front ends. Its
subcommands query the running agent or validate its files."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from rocinante.agents.ratelimit.bounds import LISTEN, REPORT_S, WAIT_MAX_S, WAIT_S
from rocinante.cli.agent.control import AgentGroup, ControlSocket, Quiet, add_questions, usual_socket
from rocinante.cli.common import HOSTS_LIMITS, OutputCommand, answer, examples, settings, verb
from rocinante.cli.help import argument, option
from rocinante.errors import InvalidArgument

if TYPE_CHECKING:
    from rocinante.net.tls import TlsFiles

app = typer.Typer(
    cls=AgentGroup,
    help="Enforce global rate limits across Envoy, nginx and other front ends.",
    epilog=examples(
        "rocinante agent ratelimit --limits limits.yaml",
        "rocinante -c 192.0.2.11:35001 agent ratelimit --listen 127.0.0.1:8081 --limits /etc/rocinante/limits",
        "rocinante agent ratelimit check limits.yaml",
    ),
)

LIMITS: Final = HOSTS_LIMITS

LimitsFile = Annotated[
    list[Path] | None,
    option(
        "--limits FILE",
        f"Limits file in envoyproxy/ratelimit format, or a directory to search recursively for *.yaml files. May be repeated (default {LIMITS}).",
    ),
]
Listen = Annotated[
    list[str] | None,
    option(
        "--listen IP:PORT",
        f"Address to listen on for Envoy (gRPC) and other front ends (HTTP). May be repeated (default {LISTEN}).",
    ),
]
Name = Annotated[str, option("--name NAME", "Name of this front end in `rocinante limit list` (default: the host name).")]
TlsCertificate = Annotated[Path | None, option("--tls-cert FILE", "Serve TLS with this certificate.")]
TlsKey = Annotated[Path | None, option("--tls-key FILE", "Private key for --tls-cert.")]
TlsAuthority = Annotated[
    Path | None, option("--tls-ca FILE", "Accept only clients with a certificate signed by this CA.")
]
Metrics = Annotated[str, option("--metrics IP:PORT", "Additional address for /metrics (default: served only on --listen).")]
Wait = Annotated[
    float,
    option(
        "--wait SECONDS",
        "Maximum time to wait at startup for the other front ends' counters before serving requests.",
        min=0.0,
        max=WAIT_MAX_S,
    ),
]
ResponseHeaders = Annotated[
    bool, option("--response-headers", "Have Envoy add the RateLimit-Limit, -Remaining and -Reset headers to its responses.")
]
Shadow = Annotated[bool, option("--shadow", "Count requests without rejecting any, to test limits.")]


@app.callback(invoke_without_command=True)
def ratelimit(
    ctx: typer.Context,
    limits: LimitsFile = None,
    listen: Listen = None,
    name: Name = "",
    tls_cert: TlsCertificate = None,
    tls_key: TlsKey = None,
    tls_ca: TlsAuthority = None,
    control: ControlSocket = None,
    metrics: Metrics = "",
    wait: Wait = WAIT_S,
    response_headers: ResponseHeaders = False,
    shadow: Shadow = False,
    quiet: Quiet = False,
) -> None:
    """Enforce global rate limits across Envoy, nginx and other front ends.

    The agent serves Envoy's rate limit service and HTTP on the same port. It reloads changed files immediately, and
    keeps the previous limits if a file is invalid. SIGINT and SIGTERM stop the agent after it has written its final
    counts. SIGHUP reloads the limits, the access token and the cluster configuration."""
    if ctx.invoked_subcommand is not None:
        return
    # Imported here because these modules are slow to load, and the subcommands only query a running agent.
    from rocinante.agents.ratelimit.agent import Options, RatelimitAgent
    from rocinante.agents.ratelimit.metrics import limits_text
    from rocinante.cli.agent.run import Link

    files, addresses, chosen = tuple(limits or [LIMITS]), tuple(listen or [LISTEN]), settings(ctx)
    tls = _tls_files(tls_cert, tls_key, tls_ca)
    options = Options(
        files,
        addresses,
        name,
        tls,
        tls_ca is not None,
        control or usual_socket("ratelimit"),
        metrics,
        wait,
        shadow,
        response_headers,
    )
    place = "" if addresses[0] == LISTEN else addresses[0]
    with Link(chosen, lambda client, _: client, "ratelimit", place, every_s=REPORT_S, quiet=quiet) as link:
        agent = RatelimitAgent(link.open(), options, link.report.say)
        link.read_files = agent.read_again
        title = f"enforcing {limits_text(agent.figures().limits)} on {', '.join(addresses)} with cluster {', '.join(chosen.endpoints())}"
        link.run(agent, title, control=options.control, metrics=metrics)


def _tls_files(certificate: Path | None, key: Path | None, authority: Path | None) -> TlsFiles | None:
    """Returns the TLS files for the listener, or None without TLS. Raises InvalidArgument with the name of the invalid
    option."""
    from rocinante.net.tls import TlsFiles

    if (certificate is None) != (key is None):
        raise InvalidArgument("--tls-key" if key is None else "--tls-cert", "is required, because a certificate and its key must be specified together")
    if authority is not None and certificate is None:
        raise InvalidArgument("--tls-ca", "requires --tls-cert and --tls-key")
    return TlsFiles(authority or certificate, certificate, key) if certificate is not None else None


Files = Annotated[list[Path], argument("FILE…", "Limits files, or directories that contain *.yaml files.")]


@verb(app, "check", "rocinante agent ratelimit check limits.yaml", cls=OutputCommand)
def check(ctx: typer.Context, files: Files) -> None:
    """Validate limits files. Exit with status 0 if they are valid, or print one line per error and exit with status
    2."""
    from rocinante.agents.ratelimit.config import load_rules
    from rocinante.agents.ratelimit.metrics import limits_text

    rules = load_rules(files)
    domains = sorted(name.decode(errors="backslashreplace") for name in rules.domains)
    document = {"valid": True, "limits": rules.count, "domains": domains}
    answer(ctx, document, f"valid; {limits_text(rules.count)} in {', '.join(domains)}")


add_questions(app, "ratelimit")
