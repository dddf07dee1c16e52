"""The `rocinante agent affinity config` command, which prints the configuration of a proxy."""

from __future__ import annotations

import re
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from rocinante.agents.affinity import constants
from rocinante.agents.errors import AgentError
from rocinante.cli.agent.control import report_agent_error
from rocinante.cli.common import get_settings, print_result
from rocinante.cli.help import argument, option
from rocinante.cli.output import print_error
from rocinante.errors import InvalidArgument

if TYPE_CHECKING:
    from rocinante.agents.affinity.proxy_config.options import ProxyOptions
    from rocinante.backends.settings import ServiceConfig

DEFAULT_SERVICES_FILE: Final = Path("/etc/rocinante/services.yaml")
ServicesOption = Annotated[Path, option("--services FILE", "YAML file with the services and their backends.")]

_TRY_FILES_WARNING: Final = (
    "this output is for sites with `try_files`, which can expose the application's files and let clients forge "
    "headers; use --part upstreams with `proxy_pass` instead (docs/nginx.md)"
)


class ProxyKind(StrEnum):
    NGINX = "nginx"
    CADDY = "caddy"
    ENVOY = "envoy"


class NginxPart(StrEnum):
    UPSTREAMS = "upstreams"
    HTTP = "http"
    SERVER = "server"
    STREAM = "stream"
    SCRIPT = "script"


ServiceOption = Annotated[str, option("--service NAME", "Only this service. Envoy requires it if there are several.")]
AgentOption = Annotated[str, option("--agent IP:PORT|PATH", "The address at which the agent listens.")]
TimeoutOption = Annotated[
    int | None,
    option(
        "--agent-timeout SECONDS",
        f"How long a request waits for the agent (default {constants.PROXY_WAIT_S}, or "
        f"{constants.FALLBACK_WAIT_MS / 1000} for an issued cookie with --fallback).",
        min=1,
        max=3600,
    ),
]
_FallbackOption = Annotated[
    bool,
    option(
        "--fallback",
        "Without the agent, send an issued cookie to the backend that it names. Other services get a guess by the "
        "client's address, which can log users out.",
    ),
]
_NoGuessOption = Annotated[bool, option("--no-guess", "Limit --fallback to the services with an issued cookie.")]
_RoutesOption = Annotated[
    Path | None,
    option(
        "--routes-dir DIR",
        "The agent's --routes-dir, for --fallback. With this option, nginx resolves no host names itself "
        f"(default {constants.DEFAULT_ROUTES_DIRECTORY}).",
    ),
]
HandoverOption = Annotated[
    bool,
    option(
        "--handover", "nginx and Caddy: print the file with which a site moves to or from the agent without a logout."
    ),
]
UpstreamOption = Annotated[
    list[str] | None,
    option("--upstream [SERVICE=]NAME", "nginx: the site's own upstream, for --handover. Give one for each service."),
]
_PartOption = Annotated[
    NginxPart | None,
    option(
        "--part PART",
        "nginx: use upstreams for HTTP services, and both stream and script for TCP and UDP services. The parts http "
        "and server are for sites that have `try_files` in place of `proxy_pass`. The default is http, or stream if no "
        "service uses HTTP.",
    ),
]
RelayOption = Annotated[
    str,
    option(
        "--relay IP:PORT|PATH",
        "nginx: the address from which those of the internal listeners are derived. They use its port at other "
        "loopback addresses, or its path with a suffix (default: the agent's address with --part upstreams or stream, "
        f"otherwise {constants.DEFAULT_RELAY_ADDRESS}).",
    ),
]
KeepaliveOption = Annotated[
    bool, option("--keepalive", "Caddy: reuse backend connections. Caddy may then repeat a GET that has failed.")
]
NoLeasesOption = Annotated[
    bool, option("--no-leases", "nginx and Envoy: call the agent for every request. nginx then needs no secure_link.")
]
NoQueueOption = Annotated[
    bool,
    option(
        "--no-queue",
        "nginx: let a UDP service reach backends on any port. Datagrams that arrive during the lookup are then lost.",
    ),
]
BindOption = Annotated[
    str, option("--bind IP:PORT", f"Envoy: the address for HTTP clients (default {constants.DEFAULT_PROXY_ADDRESS}).")
]


def print_proxy_config(
    ctx: typer.Context,
    proxy: Annotated[ProxyKind, argument("PROXY", "nginx, caddy or envoy.", case_sensitive=False)],
    services: ServicesOption = DEFAULT_SERVICES_FILE,
    service: ServiceOption = "",
    agent: AgentOption = constants.DEFAULT_LISTEN_ADDRESS,
    agent_timeout: TimeoutOption = None,
    fallback: _FallbackOption = False,
    part: _PartOption = None,
    relay: RelayOption = "",
    bind: BindOption = "",
    keepalive: KeepaliveOption = False,
    no_leases: NoLeasesOption = False,
    no_queue: NoQueueOption = False,
    no_guess: _NoGuessOption = False,
    routes_dir: _RoutesOption = None,
    handover: HandoverOption = False,
    upstream: UpstreamOption = None,
) -> None:
    """Print any form of the configuration with which a proxy uses the agent.

    Prefer `rocinante proxy config`, which equals this command with `--fallback --no-guess`, and for nginx with `--part
    upstreams`.

    For nginx and Caddy, the output is a part that your site includes, and its first lines show how. For nginx, use
    `--part upstreams`. For Envoy, the output is a complete configuration.

    nginx serves TCP and UDP services with `--part stream` and `--part script`. Envoy serves TCP, and Caddy neither.

    Without --fallback, the proxy returns 503 or closes the connection if the agent does not respond."""
    from rocinante.agents.affinity.proxy_config import caddy

    is_nginx = proxy is ProxyKind.NGINX
    has_leases = part is NginxPart.UPSTREAMS or proxy is ProxyKind.ENVOY
    _check_options(
        ("--part", part, is_nginx, "to nginx"),
        ("--relay", relay, is_nginx, "to nginx"),
        ("--bind", bind, proxy is ProxyKind.ENVOY, "to envoy"),
        ("--keepalive", keepalive, proxy is ProxyKind.CADDY, "to caddy; the other proxies always reuse connections"),
        ("--no-leases", no_leases, has_leases, "to envoy, and to nginx with --part upstreams"),
        ("--no-guess", no_guess, fallback, "with --fallback"),
        ("--routes-dir", routes_dir, fallback, "with --fallback"),
        ("--upstream", upstream, handover and is_nginx, "to nginx with --handover"),
        ("--handover", handover, proxy is not ProxyKind.ENVOY, "to nginx and caddy"),
        ("--handover", handover, not (part or fallback), "without --part and --fallback"),
    )
    selected = select_named(services, service, proxy)
    if is_nginx and part is None and not handover:
        part = NginxPart.STREAM if all(config.protocol.is_layer4 for config in selected) else NginxPart.HTTP
    _check_options(("--no-queue", no_queue, part is NginxPart.STREAM, "to nginx with --part stream"))
    selected, warnings = _select_served(selected, proxy, part)
    try:
        options = _build_options(agent, agent_timeout, routes_dir, has_fallback=fallback, allows_guess=not no_guess)
        if handover:
            text = _render_handover(selected, proxy, upstream or [])
        elif part in (NginxPart.STREAM, NginxPart.SCRIPT):
            text = _render_stream(selected, options, part, relay, has_queue=not no_queue)
        elif part is not None:
            text = _render_nginx(selected, options, part, relay, has_leases=not no_leases)
        elif proxy is ProxyKind.CADDY:
            text = caddy.render_snippets(selected, options, has_keepalive=keepalive)
        else:
            text = _render_envoy(selected[0], options, bind, has_leases=not no_leases)
    except AgentError as error:
        raise report_agent_error("affinity", error) from None
    if fallback and part is not NginxPart.SCRIPT:  # the first line has the command that generates the file again
        text = text.replace("`.", f" --fallback{' --no-guess' * no_guess}`.", 1)
    for warning in warnings + [_TRY_FILES_WARNING] * (part in (NginxPart.HTTP, NginxPart.SERVER)):
        print_error(f"warning: {warning}")
    print_result(ctx, {"proxy": proxy.value, "config": text}, text.splitlines())


def print_valid(ctx: typer.Context, services: list[str], warnings: list[str]) -> None:
    if not get_settings(ctx).is_json_or_yaml:
        for warning in warnings:
            print_error(f"warning: {warning}")
    document = {"valid": True, "services": services, "warnings": warnings}
    print_result(ctx, document, f"valid; services: {', '.join(services)}")


def _check_options(*rules: tuple[str, object, bool, str]) -> None:
    """Each rule has an option's name and value, whether it applies, and when it does."""
    for name, value, applies, condition in rules:
        if value and not applies:
            raise InvalidArgument(name, f"applies only {condition}")


def select_named(file: Path, service: str, proxy: ProxyKind) -> list[ServiceConfig]:
    from rocinante.agents.services.config import load_services

    configs = load_services(file)
    selected = [config for name, config in configs.items() if service in ("", name)]
    if not selected or (proxy is ProxyKind.ENVOY and len(selected) > 1):
        raise InvalidArgument("--service", f"must be one of {', '.join(configs)}")
    return selected


def _build_options(
    agent: str, wait_s: int | None, routes: Path | None, *, has_fallback: bool, allows_guess: bool
) -> ProxyOptions:
    from rocinante.agents.affinity.listeners import parse_local_address
    from rocinante.agents.affinity.proxy_config.options import ProxyOptions

    return ProxyOptions(
        agent=parse_local_address(agent, "--agent"),
        wait_s=wait_s or constants.PROXY_WAIT_S,
        has_fallback=has_fallback,
        allows_guess=allows_guess,
        cookie_wait_ms=1000 * wait_s if wait_s else constants.FALLBACK_WAIT_MS,
        routes_directory=routes,
    )


def _render_handover(services: list[ServiceConfig], proxy: ProxyKind, upstreams: list[str]) -> str:
    from rocinante.agents.affinity.proxy_config import caddy, nginx_router
    from rocinante.backends.settings import BackendName

    if not (services := [service for service in services if service.is_issued]):
        raise InvalidArgument("--handover", "requires a service with an issued cookie")
    for item in (item for service in services for item in service.backends):
        if isinstance(item.address, BackendName):
            raise InvalidArgument("--handover", f"requires IP addresses: replace {item.address} in a copy of the file")
    if proxy is ProxyKind.CADDY:
        return caddy.render_handover(services)
    names = {service or services[0].name: name for service, _, name in (text.rpartition("=") for text in upstreams)}
    expected = [service.name for service in services]
    if names.keys() != set(expected) or not all(re.fullmatch(r"[-\w.]+", name, re.ASCII) for name in names.values()):
        raise InvalidArgument("--upstream", f"must name the site's upstream block for each of {', '.join(expected)}")
    return nginx_router.render_handover(services, names)


def _select_served(
    services: list[ServiceConfig], proxy: ProxyKind, part: NginxPart | None
) -> tuple[list[ServiceConfig], list[str]]:
    """Returns the services that belong in the output, and warnings. Raises InvalidArgument if there are none."""
    from rocinante.backends.settings import KEY_HEADER

    served, warnings = [], []
    for service in services:
        if cause := _explain_omission(service, proxy, part):
            warnings.append(f"{service.name} uses {service.protocol}, {cause}")
        else:
            served.append(service)
    if not served:
        raise InvalidArgument("services", "; ".join(warnings))
    warnings = [f"the output omits a service: {warning}" for warning in warnings if part is not NginxPart.SCRIPT]
    warnings += [
        f"{service.name} has no cookie or header, so this HTTP configuration takes its key from X-Affinity-Key; "
        "for a TCP or UDP service, set protocol and listen"
        for service in served
        if not (service.protocol.is_layer4 or service.cookie) and service.header == KEY_HEADER
    ]
    return served, warnings


def _explain_omission(service: ServiceConfig, proxy: ProxyKind, part: NginxPart | None) -> str:
    from rocinante.backends.settings import Balance, Protocol

    if service.balance is Balance.CONNECTION:
        return "with balance: connection, which requires the conntrack agent with --services"
    if proxy is ProxyKind.NGINX:
        if service.protocol.is_layer4 == (part in (NginxPart.STREAM, NginxPart.SCRIPT)):
            return ""
        return f"which requires --part {'stream' if service.protocol.is_layer4 else 'upstreams'}"
    if service.protocol is Protocol.UDP or (service.protocol is Protocol.TCP and proxy is ProxyKind.CADDY):
        return f"for which {proxy.title()} cannot call the agent; use nginx, or the conntrack agent with --services"
    return ""


def _render_envoy(service: ServiceConfig, options: ProxyOptions, bind: str, *, has_leases: bool) -> str:
    from rocinante.agents.affinity.proxy_config import envoy
    from rocinante.agents.control_server import parse_address_option

    if not service.protocol.is_layer4:
        address = parse_address_option(bind or constants.DEFAULT_PROXY_ADDRESS, "--bind")
        return envoy.render_config(service, options, address, has_leases=has_leases)
    if bind:
        raise InvalidArgument("--bind", f"applies only to HTTP services; {service.name} uses its listen addresses")
    return envoy.render_tcp_config(service, options)


def _render_stream(
    services: list[ServiceConfig], options: ProxyOptions, part: NginxPart, relay: str, *, has_queue: bool
) -> str:
    from rocinante.agents.affinity.listeners import parse_local_address
    from rocinante.agents.affinity.proxy_config import nginx_stream

    if part is NginxPart.SCRIPT:
        return nginx_stream.render_script()
    base = options.agent
    if relay or isinstance(base, Path):
        base = parse_local_address(relay or constants.DEFAULT_RELAY_ADDRESS, "--relay")
    if isinstance(base, Path):
        raise InvalidArgument("--relay", "must be IP:PORT with --part stream")
    return nginx_stream.render_stream_part(services, options, base, has_queue=has_queue)


def _render_nginx(
    services: list[ServiceConfig], options: ProxyOptions, part: NginxPart, relay: str, *, has_leases: bool
) -> str:
    from rocinante.agents.affinity.listeners import parse_local_address
    from rocinante.agents.affinity.proxy_config import nginx, nginx_leases, nginx_router

    base = parse_local_address(relay or constants.DEFAULT_RELAY_ADDRESS, "--relay")
    if part is not NginxPart.UPSTREAMS:
        return (nginx.render_server_part if part is NginxPart.SERVER else nginx.render_http_part)(
            services, options, base
        )
    # No program listens on the agent's port at all addresses, so that port is free at the other loopback addresses.
    uses_agent_port = not relay and not isinstance(options.agent, Path)
    key = nginx_leases.derive_lease_key(options.agent) if has_leases else ""
    return nginx_router.render_upstreams_part(services, options, options.agent if uses_agent_port else base, key)
