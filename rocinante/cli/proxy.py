"""The `rocinante proxy` command, which generates the configuration of a proxy, and checks a site."""

import re
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Final

import typer

from rocinante.agents.affinity import constants
from rocinante.agents.errors import AgentError
from rocinante.cli.agent.control import report_agent_error
from rocinante.cli.common import ClusterCliGroup, OfflineCliCommand, get_settings, print_result, subcommand
from rocinante.cli.help import CliCommand, argument, option
from rocinante.cli.output import OutputFormat, print_error
from rocinante.cli.services_file import DEFAULT_SERVICES_FILE, SERVICES_HELP, ServicesOption
from rocinante.errors import ConfigError, InvalidArgument
from rocinante.files import write_file_atomically
lazy from rocinante.agents.affinity import caddy_check, nginx_check
lazy from rocinante.agents.affinity.cookie_check import check_cookies
lazy from rocinante.agents.affinity.listeners import parse_local_address
lazy from rocinante.agents.affinity.proxy_config import caddy, envoy, haproxy, nginx_leases, nginx_router, nginx_stream
lazy from rocinante.agents.affinity.proxy_config.digests import compute_caddy_digest, format_nginx_digest
lazy from rocinante.agents.affinity.proxy_config.options import ProxyOptions
lazy from rocinante.agents.services.config import load_services
lazy from rocinante.backends.settings import BackendName, Balance, Protocol, ServiceConfig
lazy from rocinante.cli import haproxy_check
lazy from rocinante.cli.ca_check import check_ca_files
lazy from rocinante.cli.remote_backends import query_remote_backends

app = typer.Typer(
    cls=ClusterCliGroup, help="Configure and check nginx, Caddy, Envoy or HAProxy for sessions.", no_args_is_help=True
)


class ProxyKind(StrEnum):
    NGINX = "nginx"
    CADDY = "caddy"
    ENVOY = "envoy"
    HAPROXY = "haproxy"


class StreamPart(StrEnum):
    STREAM = "stream"
    SCRIPT = "script"


_OutputOption = Annotated[
    str | None,
    option(
        "--output -o FILE",
        "Replace this file atomically, instead of printing the result. Only its owner may read nginx's file, which has "
        "a signing key. The name of a format, such as json, prints in that format.",
    ),
]
_ServiceOption = Annotated[str, option("--service NAME", "Only this service.")]
_AgentOption = Annotated[str, option("--agent IP:PORT|PATH", "The address at which the agent listens.")]
_RoutesOption = Annotated[
    Path | None, option("--routes-dir DIR", f"The agent's --routes-dir (default {constants.DEFAULT_ROUTES_DIRECTORY}).")
]
_PartOption = Annotated[
    StreamPart | None,
    option("--part PART", "nginx: stream or script, the two files for TCP and UDP services. Envoy: script."),
]
_RelayOption = Annotated[
    str,
    option(
        "--relay IP:PORT|PATH",
        "nginx: the address from which those of the internal listeners are derived. They use its port at other "
        f"loopback addresses, or its path with a suffix (default {constants.DEFAULT_RELAY_ADDRESS}, or --agent if "
        "that is IP:PORT). Caddy: the IP:PORT of the server that responds in place of an absent agent (default "
        f"{':'.join(map(str, constants.CADDY_STANDBY_ADDRESS))}).",
    ),
]
_HandoverOption = Annotated[
    bool, option("--handover", "Generate the lines with which a site moves to or from the agent without a logout.")
]
_UpstreamOption = Annotated[
    list[str] | None,
    option("--upstream [SERVICE=]NAME", "nginx: the site's own upstream, for --handover. Give one for each service."),
]
_KeepaliveOption = Annotated[
    bool, option("--keepalive", "Caddy: reuse backend connections. Caddy may then repeat a GET that has failed.")
]
_NoLeasesOption = Annotated[
    bool, option("--no-leases", "nginx and Envoy: call the agent for every request. nginx then needs no secure_link.")
]
_NoQueueOption = Annotated[
    bool,
    option(
        "--no-queue",
        "nginx: let a UDP service reach backends on any port. Datagrams that arrive during the lookup are then lost.",
    ),
]
_NoRemoteOption = Annotated[
    bool, option("--no-remote", "HAProxy: omit the backends of linked datacenters, instead of querying the cluster.")
]


@subcommand(
    app,
    "config",
    "rocinante proxy config nginx --output /etc/nginx/conf.d/rocinante.conf",
    "rocinante proxy config caddy --output /etc/caddy/rocinante.caddy",
    "rocinante proxy config envoy --output /etc/envoy/rocinante.yaml",
    "rocinante proxy config envoy --part script --output /etc/envoy/rocinante.lua",
    "rocinante proxy config nginx --handover --upstream app --output /etc/nginx/conf.d/rocinante.conf",
    cls=CliCommand,
)
def generate_config(
    ctx: typer.Context,
    proxy: Annotated[ProxyKind, argument("PROXY", "nginx, caddy, envoy or haproxy.", case_sensitive=False)],
    services: ServicesOption = DEFAULT_SERVICES_FILE,
    output: _OutputOption = None,
    service: _ServiceOption = "",
    handover: _HandoverOption = False,
    upstream: _UpstreamOption = None,
    part: _PartOption = None,
    agent: _AgentOption = constants.DEFAULT_LISTEN_ADDRESS,
    routes_dir: _RoutesOption = None,
    relay: _RelayOption = "",
    keepalive: _KeepaliveOption = False,
    no_leases: _NoLeasesOption = False,
    no_queue: _NoQueueOption = False,
    no_remote: _NoRemoteOption = False,
) -> None:
    """Generate the configuration with which a proxy keeps the sessions of a services file.

    The result is a part that your site includes, and its first lines show how. HAProxy loads its backends as a second
    file, and uses the HAProxy agent.

    While the agent is down, the proxy sends an issued cookie to the backend that it names. It hashes the address of a
    TCP or UDP client as the agent would, and Envoy also hashes a known key. Other requests then fail, because a wrong
    backend would end the login."""
    is_nginx = proxy is ProxyKind.NGINX
    _check_options(
        ("--part", part, is_nginx or (proxy, part) == (ProxyKind.ENVOY, "script"), "to nginx, or as script to envoy"),
        ("--relay", relay, is_nginx or proxy is ProxyKind.CADDY, "to nginx and caddy"),
        ("--keepalive", keepalive, proxy is ProxyKind.CADDY, "to caddy; the other proxies always reuse connections"),
        ("--agent", agent != constants.DEFAULT_LISTEN_ADDRESS, proxy is not ProxyKind.HAPROXY, "to the other proxies"),
        ("--routes-dir", routes_dir, proxy is not ProxyKind.HAPROXY, "to the other proxies"),
        ("--no-remote", no_remote, proxy is ProxyKind.HAPROXY and not handover, "to haproxy without --handover"),
        ("--upstream", upstream, handover and is_nginx, "to nginx with --handover"),
        ("--handover", handover, not (part or routes_dir), "without --part and --routes-dir"),
    )
    named = _select_named(services, service)
    if is_nginx and not (part or handover) and all(config.protocol.is_layer4 for config in named):
        part = StreamPart.STREAM
    has_leases = not handover and (proxy is ProxyKind.ENVOY or (is_nginx and not part))
    _check_options(
        ("--no-leases", no_leases, has_leases, "to the HTTP services of nginx and envoy"),
        ("--no-queue", no_queue, part is StreamPart.STREAM, "to nginx with --part stream"),
    )
    selected, warnings = _select_served(named, proxy, part)
    cookies = check_cookies({config.name: config for config in selected})
    if cookies.errors:
        raise ConfigError(cookies.errors)
    try:
        options = ProxyOptions(parse_local_address(agent, "--agent"), routes_dir)
        if proxy is ProxyKind.HAPROXY and not handover:
            remote = {} if no_remote else query_remote_backends(get_settings(ctx), selected)
            text = haproxy.render_backends(selected, remote)
        elif proxy is ProxyKind.HAPROXY:
            text = haproxy.render_handover(selected)
        elif handover:
            text = _render_handover(selected, proxy, upstream or [])
        elif is_nginx:
            text = _render_nginx(selected, options, part, relay, has_leases=not no_leases, has_queue=not no_queue)
        elif proxy is ProxyKind.CADDY:
            text = _render_caddy(selected, options, relay, has_keepalive=keepalive)
        else:
            text = (envoy.render_script if part else envoy.render_part)(selected, options, has_leases=not no_leases)
    except AgentError as error:
        raise report_agent_error("affinity", error) from None
    for warning in warnings + cookies.warnings:
        print_error(f"warning: {warning}")
    _emit_config(ctx, proxy, text, output)


def _emit_config(ctx: typer.Context, proxy: ProxyKind, text: str, output: str | None) -> None:
    if output in tuple(OutputFormat):
        get_settings(ctx).set_output_option(OutputFormat(output))
    elif output is not None:
        # nginx reads its files as root. The other proxies can run as any user, and their files have no secret.
        _replace_file(output, text, 0o600 if proxy is ProxyKind.NGINX else 0o644)
        return
    print_result(ctx, {"proxy": proxy.value, "config": text}, text.splitlines())


def _replace_file(name: str, text: str, mode: int) -> None:
    try:
        path = Path(name).resolve()  # a link, as in nginx's sites-enabled, stays one
        if path.exists() and not path.is_file():
            raise InvalidArgument("--output", f"{name!r} is not a regular file")
        write_file_atomically(path, text.encode(), mode=mode)
        path.chmod(mode)  # whatever the umask
    except OSError as error:
        raise InvalidArgument("--output", f"cannot write {name}: {error.strerror}") from None


_CHECK_HELP: Final = """\
Check the services file, and a site that uses it. Exit with status 2 if there is an error.

Each setting that would lose logins or not work with the agent is an error, with its place and its fix. A warning is for
one that is harmful only at some sites, and does not change the status.

JSON output: `{valid, services, warnings}`."""


@subcommand(
    app,
    "check",
    "rocinante proxy check",
    "nginx -T | rocinante proxy check --nginx -",
    "caddy adapt --config /etc/caddy/Caddyfile | rocinante proxy check --caddy -",
    "rocinante proxy check --haproxy /etc/haproxy/haproxy.cfg --haproxy /etc/haproxy/rocinante.cfg",
    cls=OfflineCliCommand,
    help=f"{_CHECK_HELP}\n\n{SERVICES_HELP}",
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
    haproxy: Annotated[
        list[typer.FileBinaryRead] | None,
        option("--haproxy FILE", "A file that HAProxy loads. Repeat it for each. The services file is then optional."),
    ] = None,
) -> None:
    has_services = not haproxy or services != DEFAULT_SERVICES_FILE or services.exists()
    configs = load_services(services) if has_services else {}
    problems, warnings = check_cookies(configs)
    problems += check_ca_files(configs.values(), is_haproxy=bool(haproxy))
    problems += caddy_check.check_site(caddy, configs) if caddy else []
    if nginx:
        findings = nginx_check.check_site(nginx, configs.values())
        problems += findings.problems
        warnings += findings.warnings
    if haproxy:
        errors, notes = haproxy_check.check_site(haproxy, configs.values())
        problems += errors
        warnings += notes
    if problems:
        raise ConfigError(problems)
    if not get_settings(ctx).is_json_or_yaml:
        for warning in warnings:
            print_error(f"warning: {warning}")
    document = {"valid": True, "services": list(configs), "warnings": warnings}
    print_result(ctx, document, f"valid; services: {', '.join(configs) or 'none'}")


def _check_options(*rules: tuple[str, object, bool, str]) -> None:
    """Each rule has an option's name and value, whether it applies, and when it does."""
    for name, value, applies, condition in rules:
        if value and not applies:
            raise InvalidArgument(name, f"applies only {condition}")


def _select_named(file: Path, service: str) -> list[ServiceConfig]:
    configs = load_services(file)
    selected = [config for name, config in configs.items() if service in ("", name)]
    if not selected:
        raise InvalidArgument("--service", f"must be one of {', '.join(configs)}")
    return selected


def _select_served(
    services: list[ServiceConfig], proxy: ProxyKind, part: StreamPart | None
) -> tuple[list[ServiceConfig], list[str]]:
    """Returns the services that belong in the output, and warnings. Raises InvalidArgument if there are none."""
    served, warnings = [], []
    for service in services:
        if cause := _explain_omission(service, proxy, part):
            warnings.append(f"{service.name} uses {service.protocol}, {cause}")
        else:
            served.append(service)
    if not served:
        raise InvalidArgument("services", "; ".join(warnings))
    return served, [f"the output omits a service: {warning}" for warning in warnings if part is not StreamPart.SCRIPT]


def _explain_omission(service: ServiceConfig, proxy: ProxyKind, part: StreamPart | None) -> str:
    if proxy is ProxyKind.HAPROXY:
        return haproxy.explain_unsupported(service)
    if service.balance is Balance.CONNECTION:
        return "with balance: connection, which requires the conntrack agent with --services"
    if proxy is ProxyKind.NGINX:
        if service.protocol.is_layer4 == bool(part):
            return ""
        return "which belongs in the file without --part" if part else "which requires --part stream"
    if service.protocol is Protocol.UDP or (service.protocol is Protocol.TCP and proxy is ProxyKind.CADDY):
        return f"for which {proxy.title()} cannot call the agent; use nginx, or the conntrack agent with --services"
    return "which needs no script" if part and service.protocol.is_layer4 else ""


def _render_handover(services: list[ServiceConfig], proxy: ProxyKind, upstreams: list[str]) -> str:
    if not (services := [service for service in services if service.is_issued]):
        raise InvalidArgument("--handover", "requires a service with an issued cookie")
    for item in (item for service in services for item in service.backends):
        if isinstance(item.address, BackendName):
            raise InvalidArgument("--handover", f"requires IP addresses: replace {item.address} in a copy of the file")
    if proxy in (ProxyKind.CADDY, ProxyKind.ENVOY):
        return caddy.render_handover(services) if proxy is ProxyKind.CADDY else envoy.render_handover(services)
    names = {service or services[0].name: name for service, _, name in (text.rpartition("=") for text in upstreams)}
    expected = [service.name for service in services]
    if names.keys() != set(expected) or not all(re.fullmatch(r"[-\w.]+", name, re.ASCII) for name in names.values()):
        raise InvalidArgument("--upstream", f"must name the site's upstream block for each of {', '.join(expected)}")
    return nginx_router.render_handover(services, names)


def _render_caddy(services: list[ServiceConfig], options: ProxyOptions, relay: str, *, has_keepalive: bool) -> str:
    standby = parse_local_address(relay, "--relay") if relay else constants.CADDY_STANDBY_ADDRESS
    if isinstance(standby, Path) or standby == options.agent:
        raise InvalidArgument("--relay", "must be IP:PORT for caddy, and not the agent's address")
    digests = {service.name: compute_caddy_digest(service) for service in services}
    return caddy.render_snippets(services, options, standby, has_keepalive=has_keepalive, digests=digests)


def _render_nginx(
    services: list[ServiceConfig],
    options: ProxyOptions,
    part: StreamPart | None,
    relay: str,
    *,
    has_leases: bool,
    has_queue: bool,
) -> str:
    if part is StreamPart.SCRIPT:
        return nginx_stream.render_script()
    # No program listens on the agent's port at all addresses, so that port is free at the other loopback addresses.
    base = options.agent
    if relay or isinstance(base, Path):
        base = parse_local_address(relay or constants.DEFAULT_RELAY_ADDRESS, "--relay")
    if part is StreamPart.STREAM:
        text = nginx_stream.render_stream_part(services, options, base, has_queue=has_queue)
    else:
        key = nginx_leases.derive_lease_key(options.agent) if has_leases else ""
        text = nginx_router.render_upstreams_part(services, options, base, key)
    return text + "".join(map(format_nginx_digest, services))
