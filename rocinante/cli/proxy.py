"""The `rocinante proxy` command, which prints the recommended configuration of a proxy, and checks a site."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from rocinante.agents.affinity import constants
from rocinante.cli.agent.affinity_config import (
    DEFAULT_SERVICES_FILE,
    AgentOption,
    BindOption,
    HandoverOption,
    KeepaliveOption,
    NginxPart,
    NoLeasesOption,
    NoQueueOption,
    ProxyKind,
    RelayOption,
    ServiceOption,
    ServicesOption,
    UpstreamOption,
    print_proxy_config,
    print_valid,
    select_named,
)
from rocinante.cli.common import ClusterCliGroup, OfflineCliCommand, subcommand
from rocinante.cli.help import argument, option
from rocinante.cli.output import print_error
from rocinante.errors import ConfigError, InvalidArgument

app = typer.Typer(
    cls=ClusterCliGroup, help="Configure nginx, Caddy or Envoy for sticky sessions.", no_args_is_help=True
)


class StreamPart(StrEnum):
    STREAM = "stream"
    SCRIPT = "script"


_RoutesOption = Annotated[
    Path | None, option("--routes-dir DIR", f"The agent's --routes-dir (default {constants.DEFAULT_ROUTES_DIRECTORY}).")
]
_PartOption = Annotated[
    StreamPart | None, option("--part PART", "nginx: print stream or script, the two files for TCP and UDP services.")
]


@subcommand(
    app,
    "config",
    "rocinante proxy config nginx > /etc/nginx/conf.d/rocinante.conf",
    "rocinante proxy config caddy > /etc/caddy/rocinante.caddy",
    "rocinante proxy config envoy > envoy.yaml",
    "rocinante proxy config nginx --handover --upstream app > /etc/nginx/conf.d/rocinante.conf",
    cls=OfflineCliCommand,
)
def print_config(
    ctx: typer.Context,
    proxy: Annotated[ProxyKind, argument("PROXY", "nginx, caddy or envoy.", case_sensitive=False)],
    services: ServicesOption = DEFAULT_SERVICES_FILE,
    service: ServiceOption = "",
    handover: HandoverOption = False,
    upstream: UpstreamOption = None,
    bind: BindOption = "",
    part: _PartOption = None,
    agent: AgentOption = constants.DEFAULT_LISTEN_ADDRESS,
    routes_dir: _RoutesOption = None,
    relay: RelayOption = "",
    keepalive: KeepaliveOption = False,
    no_leases: NoLeasesOption = False,
    no_queue: NoQueueOption = False,
) -> None:
    """Print the configuration with which a proxy uses the affinity agent. It needs no options.

    For nginx and Caddy, the output is a part that your site includes, and its first lines show how. For Envoy, it is a
    complete configuration.

    While the agent is down, the proxy sends an issued cookie to the backend that it names. Requests of other services
    then fail, because a wrong backend would end the login."""
    from rocinante.agents.affinity.cookie_warnings import list_cookie_warnings, list_login_warnings

    if handover and (part or routes_dir):
        raise InvalidArgument("--handover", "applies only without --part and --routes-dir")
    selected = {config.name: config for config in select_named(services, service, proxy)}
    nginx_part = NginxPart(part) if part else None
    has_http = not all(config.protocol.is_layer4 for config in selected.values())
    if proxy is ProxyKind.NGINX and has_http and not (part or handover):
        nginx_part = NginxPart.UPSTREAMS
    print_proxy_config(
        ctx,
        proxy,
        services,
        service,
        agent,
        fallback=not handover,
        no_guess=not handover,
        part=nginx_part,
        relay=relay,
        bind=bind,
        keepalive=keepalive,
        no_leases=no_leases,
        no_queue=no_queue,
        routes_dir=routes_dir,
        handover=handover,
        upstream=upstream,
    )
    for warning in list_login_warnings(selected) + list_cookie_warnings(selected):
        print_error(f"warning: {warning}")


@subcommand(
    app,
    "check",
    "rocinante proxy check",
    "nginx -T | rocinante proxy check --nginx -",
    "caddy adapt --config /etc/caddy/Caddyfile | rocinante proxy check --caddy -",
    cls=OfflineCliCommand,
)
def check_site(
    ctx: typer.Context,
    services: ServicesOption = DEFAULT_SERVICES_FILE,
    nginx: Annotated[
        typer.FileBinaryRead | None, option("--nginx FILE", "The output of `nginx -T`, or - for standard input.")
    ] = None,
    caddy: Annotated[
        typer.FileBinaryRead | None, option("--caddy FILE", "The output of `caddy adapt`, or - for standard input.")
    ] = None,
) -> None:
    """Check the services file, and a site that uses it. Exit with status 2 if there is an error.

    Each setting of the site that would not work with the agent is an error, with its place and its fix. Warnings, such
    as that about a service that would not keep a browser's login, do not change the status.

    JSON output: `{valid, services, warnings}`."""
    from rocinante.agents.affinity import caddy_check, nginx_check
    from rocinante.agents.affinity.cookie_warnings import list_cookie_warnings, list_login_warnings
    from rocinante.agents.services.config import load_services

    configs = load_services(services)
    warnings = list_login_warnings(configs) + list_cookie_warnings(configs)
    problems = caddy_check.check_site(caddy) if caddy else []
    if nginx:
        findings = nginx_check.check_site(nginx, configs.values())
        problems += findings.problems + findings.mismatches
        warnings += findings.warnings
    if problems:
        raise ConfigError(problems)
    print_valid(ctx, list(configs), warnings)
