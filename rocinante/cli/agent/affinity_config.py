"""The `rocinante agent affinity config` command, which prints the configuration of a proxy."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated, Final

import typer

from rocinante.agents.affinity import constants
from rocinante.agents.errors import AgentError
from rocinante.cli.agent.control import report_agent_error
from rocinante.cli.common import print_result
from rocinante.cli.help import argument, option
from rocinante.errors import InvalidArgument

DEFAULT_SERVICES_FILE: Final = Path("/etc/rocinante/services.yaml")
ServicesOption = Annotated[Path, option("--services FILE", "YAML file with the services and their backends.")]


class ProxyKind(StrEnum):
    NGINX = "nginx"
    CADDY = "caddy"
    ENVOY = "envoy"


class NginxPart(StrEnum):
    HTTP = "http"
    SERVER = "server"


_ServiceOption = Annotated[str, option("--service NAME", "Only this service. Envoy requires it if there are several.")]
_AgentOption = Annotated[str, option("--agent IP:PORT|PATH", "The address at which the agent listens.")]
_TimeoutOption = Annotated[
    int, option("--agent-timeout SECONDS", "How long a request waits for the agent.", min=1, max=3600)
]
_FallbackOption = Annotated[
    bool,
    option("--fallback", "Without the agent, choose a backend by the client's address. This can log users out."),
]
_PartOption = Annotated[
    NginxPart | None, option("--part http|server", "nginx: the block that includes the output (default http).")
]
_RelayOption = Annotated[
    str,
    option(
        "--relay IP:PORT|PATH",
        "nginx: the internal listener for the first learned service. Further ones use the following ports "
        f"(default {constants.DEFAULT_RELAY_ADDRESS}).",
    ),
]
_BindOption = Annotated[
    str, option("--bind IP:PORT", f"Envoy: the address for clients (default {constants.DEFAULT_PROXY_ADDRESS}).")
]


def print_proxy_config(
    ctx: typer.Context,
    proxy: Annotated[ProxyKind, argument("PROXY", "nginx, caddy or envoy.", case_sensitive=False)],
    services: ServicesOption = DEFAULT_SERVICES_FILE,
    service: _ServiceOption = "",
    agent: _AgentOption = constants.DEFAULT_LISTEN_ADDRESS,
    agent_timeout: _TimeoutOption = constants.PROXY_WAIT_S,
    fallback: _FallbackOption = False,
    part: _PartOption = None,
    relay: _RelayOption = "",
    bind: _BindOption = "",
) -> None:
    """Print the configuration with which a proxy uses the agent.

    For nginx and Caddy, the output is a part that your site includes, and its first lines show how. nginx needs both
    parts, generated with the same options. For Envoy, the output is a complete configuration.

    If the agent does not respond, the proxy returns 503 by default, because a wrong backend could log the user out."""
    from rocinante.agents.affinity.config import load_services
    from rocinante.agents.affinity.listeners import parse_local_address
    from rocinante.agents.affinity.proxy_config import caddy, envoy, nginx
    from rocinante.agents.affinity.proxy_config.options import ProxyOptions
    from rocinante.agents.control_server import parse_address_option

    for name, value, kind in (("--part", part, "nginx"), ("--relay", relay, "nginx"), ("--bind", bind, "envoy")):
        if value and proxy != kind:
            raise InvalidArgument(name, f"applies only to {kind}")
    configs = load_services(services)
    selected = [config for name, config in configs.items() if service in ("", name)]
    if not selected or (proxy is ProxyKind.ENVOY and len(selected) > 1):
        raise InvalidArgument("--service", f"must be one of {', '.join(configs)}")
    try:
        options = ProxyOptions(parse_local_address(agent, "--agent"), agent_timeout, fallback)
        if proxy is ProxyKind.NGINX:
            render = nginx.render_server_part if part is NginxPart.SERVER else nginx.render_http_part
            text = render(selected, options, parse_local_address(relay or constants.DEFAULT_RELAY_ADDRESS, "--relay"))
        elif proxy is ProxyKind.CADDY:
            text = caddy.render_snippets(selected, options)
        else:
            address = parse_address_option(bind or constants.DEFAULT_PROXY_ADDRESS, "--bind")
            text = envoy.render_config(selected[0], options, address)
    except AgentError as error:
        raise report_agent_error("affinity", error) from None
    print_result(ctx, {"proxy": proxy.value, "config": text}, text.splitlines())
