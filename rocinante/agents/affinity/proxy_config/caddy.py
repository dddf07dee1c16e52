"""Generates Caddyfile snippets from `templates/caddy`."""

from __future__ import annotations

from collections.abc import Sequence

from rocinante.agents.affinity.proxy_config.options import ProxyOptions, format_local_address
from rocinante.agents.affinity.proxy_config.rendering import render_template
from rocinante.backends.settings import ServiceConfig


def render_snippets(services: Sequence[ServiceConfig], options: ProxyOptions, *, has_keepalive: bool = False) -> str:
    """Returns the snippets of all services. `has_keepalive` reuses backend connections. Raises InvalidArgument."""
    return render_template(
        "caddy/snippets.caddy.j2",
        services=services,
        options=options,
        agent_address=format_local_address(options.agent, "unix/"),
        has_keepalive=has_keepalive,
    )


def render_handover(services: Sequence[ServiceConfig]) -> str:
    """Returns the snippets with which a site's own reverse_proxy sets and follows route cookies."""
    return render_template("caddy/handover.caddy.j2", services=services)
