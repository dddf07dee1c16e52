"""`rocinante agent ratelimit`: limits over all front ends, for Envoy, nginx and others. Further commands ask the
running agent, or check its files."""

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
    help="Limits that hold over all front ends, for Envoy, nginx and others.",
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
        f"The limits, in the form of envoyproxy/ratelimit; a directory means all *.yaml in its tree. May be repeated "
        f"(default {LIMITS}).",
    ),
]
Listen = Annotated[
    list[str] | None,
    option(
        "--listen IP:PORT",
        f"The address that Envoy (gRPC) and others (HTTP) connect to. May be repeated (default {LISTEN}).",
    ),
]
Name = Annotated[str, option("--name NAME", "This front end's name in `rocinante limit list` (default: host).")]
TlsCertificate = Annotated[Path | None, option("--tls-cert FILE", "Use TLS, with this certificate.")]
TlsKey = Annotated[Path | None, option("--tls-key FILE", "The key of --tls-cert.")]
TlsAuthority = Annotated[
    Path | None, option("--tls-ca FILE", "Accept only clients with a certificate of this authority.")
]
Metrics = Annotated[str, option("--metrics IP:PORT", "A further address for /metrics (default: only at --listen).")]
Wait = Annotated[
    float,
    option(
        "--wait SECONDS",
        "At the start, the longest time to wait for the counts of the other front ends before answering.",
        min=0.0,
        max=WAIT_MAX_S,
    ),
]
ResponseHeaders = Annotated[
    bool, option("--response-headers", "Let Envoy add RateLimit-Limit, -Remaining and -Reset to its responses.")
]
Shadow = Annotated[bool, option("--shadow", "Count, and refuse nobody: to try limits out.")]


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
    """Limits that hold over all front ends, for Envoy, nginx and others.

    The agent serves Envoy's rate limit service and HTTP on one port. It loads changed files at once; if one has a
    mistake, the old limits stay in force. SIGINT and SIGTERM end the agent after it has written the last counts; SIGHUP
    reads the limits, the access token and the cluster file again.
    """
    if ctx.invoked_subcommand is not None:
        return
    # These take long to load, and the other commands only ask a running agent.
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
        title = f"{limits_text(agent.figures().limits)} at {', '.join(addresses)}, for {', '.join(chosen.endpoints())}"
        link.run(agent, title, control=options.control, metrics=metrics)


def _tls_files(certificate: Path | None, key: Path | None, authority: Path | None) -> TlsFiles | None:
    """The files of the port. Raises InvalidArgument, which names the option."""
    from rocinante.net.tls import TlsFiles

    if (certificate is None) != (key is None):
        raise InvalidArgument("--tls-key" if key is None else "--tls-cert", "a certificate and its key go together")
    if authority is not None and certificate is None:
        raise InvalidArgument("--tls-ca", "goes with --tls-cert and --tls-key")
    return TlsFiles(authority or certificate, certificate, key) if certificate is not None else None


Files = Annotated[list[Path], argument("FILE…", "Files, or directories with *.yaml.")]


@verb(app, "check", "rocinante agent ratelimit check limits.yaml", cls=OutputCommand)
def check(ctx: typer.Context, files: Files) -> None:
    """Check files with limits: exit status 0, or 2 and a line for each mistake."""
    from rocinante.agents.ratelimit.config import load_rules
    from rocinante.agents.ratelimit.metrics import limits_text

    rules = load_rules(files)
    domains = sorted(name.decode(errors="backslashreplace") for name in rules.domains)
    document = {"valid": True, "limits": rules.count, "domains": domains}
    answer(ctx, document, f"{limits_text(rules.count)} of {', '.join(domains)}: right")


add_questions(app, "ratelimit")
