"""Generates the nginx files with which a site changes only the target of its `proxy_pass`: that with the routers, and
the handover file."""

from collections.abc import Mapping, Sequence
from typing import Final

from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.agents.affinity.proxy_config.nginx_blocks import render_nginx_template
from rocinante.agents.affinity.proxy_config.nginx_leases import has_cookie_variable, tag_backends, tag_service
from rocinante.agents.affinity.proxy_config.nginx_names import (
    derive_listeners,
    format_public_name,
    format_server_address,
    require_distinct,
)
from rocinante.agents.affinity.proxy_config.nginx_relay import format_lua, list_relay_settings
from rocinante.agents.affinity.proxy_config.options import ProxyOptions
from rocinante.agents.services.constants import LEASE_S_MAX
from rocinante.agents.services.leases import BACKEND_TAG_DIGITS, SERVICE_TAG_DIGITS, supports_lease_cookie
from rocinante.backends.settings import ServiceConfig

_SUCCESSORS_MAX: Final = 6
"""The number of other backends that the fallback takes from the route directory. Each needs one of nginx's ten internal
redirects, and a request can need four more."""
_HANDOVER_BACKUPS_MAX: Final = 4
"""The number of other backends that the handover tries if that of a cookie fails."""


def render_upstreams_part(
    services: Sequence[ServiceConfig], options: ProxyOptions, base: LocalAddress, lease_key: str = ""
) -> str:
    """Returns the upstream, variable and router of each service. The listeners are derived from `base`. Without a
    `lease_key`, every request calls the agent. Raises InvalidArgument."""
    require_distinct(
        (service.name for service in services), lambda name: [format_public_name(name), *derive_listeners(name, base)]
    )
    router_functions = derive_listeners, format_lua, format_pass_directive, format_server_address, list_relay_settings
    return render_nginx_template(
        "upstreams.conf.j2",
        (*router_functions, has_cookie_variable, tag_backends, tag_service),
        services=services,
        options=options,
        base=base,
        has_cookie_fallback=any(service.is_issued for service in services),
        leased=[service for service in services if lease_key and supports_lease_cookie(service)],
        lease_key=lease_key,
        BACKEND_TAG_DIGITS=BACKEND_TAG_DIGITS,
        SUCCESSORS_MAX=_SUCCESSORS_MAX,
        LEASE_S_MAX=LEASE_S_MAX,
        SERVICE_TAG_DIGITS=SERVICE_TAG_DIGITS,
    )


def render_handover(services: Sequence[ServiceConfig], upstreams: Mapping[str, str]) -> str:
    """Returns the handover file. `upstreams` has the name of the site's own upstream, by the name of the service."""
    return render_nginx_template(
        "handover.conf.j2", services=services, upstreams=upstreams, BACKUPS_MAX=_HANDOVER_BACKUPS_MAX
    )


def format_pass_directive(service: ServiceConfig) -> str:
    """Returns the directive up to the end of its scheme, without TLS."""
    return "grpc_pass grpc" if service.protocol.is_grpc else "proxy_pass http"
