"""Generates a complete Envoy configuration for one service from `templates/envoy`."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from rocinante.agents.affinity.cookies import encode_service_part
from rocinante.agents.affinity.issued_cookies import list_cookie_names
from rocinante.agents.affinity.proxy_config.options import ProxyOptions, get_request_header
from rocinante.agents.affinity.proxy_config.rendering import render_template
from rocinante.agents.services.leases import LEASE_HEADER, LEASE_KEY_HEADER
from rocinante.backends.settings import ServiceConfig
from rocinante.limits import MIB

_LEASED_BYTES_MAX: Final = 8 * MIB
"""Size of a worker's table of leases, at which it starts a new one."""
_BROWSER_HEADERS: Final = ("x-forwarded-for", "user-agent", "origin", "sec-fetch-site", "sec-fetch-dest")
"""What the agent needs to decide on a cookie."""


def render_config(
    service: ServiceConfig, options: ProxyOptions, listen: tuple[str, int], *, has_leases: bool = True
) -> str:
    """Returns the bootstrap configuration of an HTTP service. Raises InvalidArgument."""
    browser_headers = _BROWSER_HEADERS if service.cookie else ()
    return render_template(
        "envoy/http.yaml.j2",
        (encode_service_part, format_address, format_lua_list, list_cookie_names),
        service=service,
        options=options,
        listen=listen,
        has_leases=has_leases,
        request_headers=(get_request_header(service), "x-forwarded-proto", *browser_headers),
        LEASE_HEADER=LEASE_HEADER,
        LEASE_KEY_HEADER=LEASE_KEY_HEADER,
        LEASED_BYTES_MAX=_LEASED_BYTES_MAX,
    )


def render_tcp_config(service: ServiceConfig, options: ProxyOptions) -> str:
    """Returns the bootstrap configuration of a TCP service."""
    return render_template("envoy/tcp.yaml.j2", (format_address,), service=service, options=options)


def format_lua_list(texts: Iterable[str]) -> str:
    return "{" + ", ".join(map(json.dumps, texts)) + "}"


def format_address(address: tuple[str, int] | Path) -> str:
    if isinstance(address, Path):
        return f"{{pipe: {{path: {json.dumps(str(address))}}}}}"
    host, port = address
    return f"{{socket_address: {{address: {json.dumps(host)}, port_value: {port}}}}}"
