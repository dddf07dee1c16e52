"""Generates Caddyfile snippets from `templates/caddy`."""

import zlib
from collections.abc import Mapping, Sequence

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.proxy_config.cookie_routes import plan_file_routes
from rocinante.agents.affinity.proxy_config.options import ProxyOptions, format_local_address
from rocinante.agents.affinity.proxy_config.rendering import render_template
from rocinante.backends.settings import ServiceConfig


def render_snippets(
    services: Sequence[ServiceConfig],
    options: ProxyOptions,
    standby: tuple[str, int] = constants.CADDY_STANDBY_ADDRESS,
    *,
    has_keepalive: bool = False,
    digests: Mapping[str, str] | None = None,
) -> str:
    """Returns the snippets of all services. `standby` is the address of the server that responds in place of an absent
    agent. `has_keepalive` reuses backend connections. Raises InvalidArgument."""
    return render_template(
        "caddy/snippets.caddy.j2",
        (compute_proxy_id, plan_file_routes),
        services=services,
        options=options,
        agent_address=format_local_address(options.agent, "unix/"),
        standby=(address := format_local_address(standby, "")),
        standby_host=address.rpartition(":")[0],
        has_keepalive=has_keepalive,
        digests=digests or {},
        FALLBACK_RETRIES=constants.FALLBACK_RETRIES,
    )


def render_handover(services: Sequence[ServiceConfig]) -> str:
    """Returns the snippets with which a site's own reverse_proxy sets and follows route cookies."""
    return render_template("caddy/handover.caddy.j2", (compute_proxy_id, plan_file_routes), services=services)


def compute_proxy_id(service: ServiceConfig, lookup: int = 0) -> int:
    """Returns a request limit that is never reached, and that identifies a service's reverse_proxy or its lookup."""
    return 1_000_000_000 + 10 * (zlib.crc32(service.name.encode()) % 100_000_000) + lookup
