"""Generates the two files that a site's Envoy configuration includes, from `templates/envoy` and `scripts`."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.browsers import list_marker_attributes
from rocinante.agents.affinity.cookies import encode_service_part
from rocinante.agents.affinity.issued_cookies import list_cookie_names
from rocinante.agents.affinity.logouts import ends_by_delete
from rocinante.agents.affinity.proxy_config.cookie_routes import list_cookie_routes, plan_file_routes
from rocinante.agents.affinity.proxy_config.options import (
    SHARED_CACHE_HEADERS,
    ProxyOptions,
    compute_fingerprint,
    get_request_header,
    get_resolved_weight,
    get_response_header,
)
from rocinante.agents.affinity.proxy_config.rendering import render_template
from rocinante.backends.settings import ServiceConfig
from rocinante.flows.session import SESSION_KEY_BYTES_MAX
from rocinante.limits import MIB

_LEASED_BYTES_MAX: Final = 8 * MIB
"""Size of a worker's table of leases, at which it starts a new one."""
_RETRIES_MAX: Final = 16
"""Number of retries that the retry policy of a site's route can make."""
_BROWSER_HEADERS: Final = ("x-forwarded-for", "user-agent", "origin", "sec-fetch-site", "sec-fetch-dest")
"""What the agent needs to decide on a cookie."""

_LuaTable = dict[str, object]
_COOKIE_SETTINGS: Final[_LuaTable] = {"SHARED_CACHE_HEADERS": [name.lower() for name in SHARED_CACHE_HEADERS]}


def render_part(services: Sequence[ServiceConfig], options: ProxyOptions, *, has_leases: bool = True) -> str:
    """Returns the clusters and listeners of HTTP and TCP services. Raises InvalidArgument."""
    http_services = [service for service in services if not service.protocol.is_layer4]
    tcp_services = [service for service in services if service.protocol.is_layer4]
    return render_template(
        "envoy/part.yaml.j2",
        (format_address,),
        http_services=http_services,
        tcp_services=tcp_services,
        options=options,
        script=render_script(http_services, options, has_leases=has_leases, is_retry=True) if http_services else "",
        tcp_script=_render_tcp_script(tcp_services, options),
        RETRIES_MAX=_RETRIES_MAX,
    )


def _render_tcp_script(services: Sequence[ServiceConfig], options: ProxyOptions) -> str:
    settings: _LuaTable = {"WAIT_MS": 1000 * options.wait_s, "KEY_BYTES_MAX": SESSION_KEY_BYTES_MAX}
    tables = {service.name: _describe_service(service, options) for service in services}
    return _render_lua(tables, settings, ["envoy_hash.lua", "envoy_routes.lua", "envoy_tcp.lua"], "")


def render_script(
    services: Sequence[ServiceConfig], options: ProxyOptions, *, has_leases: bool = True, is_retry: bool = False
) -> str:
    """Returns the script for a site, or with `is_retry` for the internal listeners. Raises InvalidArgument."""
    settings: _LuaTable = {
        "IS_RETRY": is_retry,
        "WAIT_MS": 1000 * options.wait_s,
        "COOKIE_WAIT_MS": options.cookie_wait_ms,
        "FALLBACK_RETRIES": constants.FALLBACK_RETRIES,
        "HAS_LEASES": has_leases,
        "LEASED_BYTES_MAX": _LEASED_BYTES_MAX,
        "KEY_BYTES_MAX": SESSION_KEY_BYTES_MAX,
        **_COOKIE_SETTINGS,
    }
    has_known_keys = not all(service.is_issued or service.is_learned for service in services)
    scripts = ["envoy_cookies.lua", *["envoy_hash.lua"] * has_known_keys, "envoy_routes.lua", "envoy.lua"]
    tables = {service.name: _describe_service(service, options) for service in services}
    return _render_lua(tables, settings, scripts, "--part script")


def render_handover(services: Sequence[ServiceConfig]) -> str:
    """Returns the script with which a site's own clusters set and follow route cookies."""
    tables = {
        service.name: _describe_cookie(service) | {"routes": {item.tag: item.backend for item in routes}}
        for service, routes in zip(services, map(list_cookie_routes, services), strict=True)
    }
    return _render_lua(tables, _COOKIE_SETTINGS, ["envoy_cookies.lua", "envoy_handover.lua"], "--handover")


def _render_lua(services: Mapping[str, _LuaTable], settings: _LuaTable, scripts: list[str], option: str) -> str:
    return render_template(
        "envoy/script.lua.j2",
        (format_lua,),
        services=services,
        settings=settings,
        scripts=["envoy_tag.lua", *scripts],
        option=option,
    )


def _describe_service(service: ServiceConfig, options: ProxyOptions) -> _LuaTable:
    headers = _BROWSER_HEADERS if service.cookie else (get_request_header(service),)
    table: _LuaTable = {
        "name": service.name,
        "fingerprint": compute_fingerprint(service),
        "cookie": service.cookie and f"; {service.cookie.decode()}=",
        "request_headers": [*headers, "x-forwarded-proto"],
        "is_grpc": service.protocol.is_grpc,
    }
    if service.is_learned:
        return table | {"issuing_header": get_response_header(service), "ends_by_delete": ends_by_delete(service)}
    table["directory"] = options.format_routes_path(service)
    table["routes"] = {key: route.backend for key, route in plan_file_routes(service).items()}
    if service.is_issued:
        return table | _describe_cookie(service)
    weights = {str(item.address): item.weight for item in service.backends}
    return table | {
        "markers": _list_markers(service),
        "weights": weights,
        "resolved_weight": get_resolved_weight(service),
    }


def _describe_cookie(service: ServiceConfig) -> _LuaTable:
    return {
        "is_issued": True,
        "cookie_names": list_cookie_names(service),
        "pattern": encode_service_part(service.name).decode().replace("-", "%-"),
        "attributes": list(list_marker_attributes(service)),
        "markers": _list_markers(service),
    }


def _list_markers(service: ServiceConfig) -> dict[str, str]:
    return {str(route.backend): route.marker for route in list_cookie_routes(service)}


def format_lua(value: object) -> str:
    if isinstance(value, dict):
        return "{" + "".join(f"\n      [{format_lua(key)}] = {format_lua(item)}," for key, item in value.items()) + "}"
    if isinstance(value, list):
        return "{" + ", ".join(map(format_lua, value)) + "}"
    return json.dumps(value if isinstance(value, int) else str(value), ensure_ascii=False)


def format_address(address: tuple[str, int] | Path) -> str:
    if isinstance(address, Path):
        return f"{{pipe: {{path: {json.dumps(str(address))}}}}}"
    host, port = address
    return f"{{socket_address: {{address: {json.dumps(host)}, port_value: {port}}}}}"
