"""Generates the blocks that both forms of the nginx configuration contain."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from rocinante.agents.affinity.constants import POOLED_CONNECTION_S
from rocinante.agents.affinity.proxy_config.options import (
    FINGERPRINT_HEADER,
    ConfigTemplate,
    ProxyOptions,
    compute_fingerprint,
    format_local_address,
    get_request_header,
    list_fallback_backends,
)
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend

CONNECTION_MAP: Final = """\
map $http_upgrade $rocinante_connection {
    ""      "";
    default upgrade;
}
"""
SHARED_RESPONSE_MAPS: Final = """\
# Whether the application lets shared caches store the response.
map $upstream_http_x_accel_expires|$upstream_http_cdn_cache_control$upstream_http_surrogate_control\
|$sent_http_cache_control $rocinante__shared {
    "~^(@|0*[1-9])"                   1;
    "~*max-age=0*[1-9].*[|]"          1;
    "~*private|no-store|no-cache"     "";
    '~*public|max-?age="?0*[1-9]'     1;
    default                           $rocinante__dated;
}
map $upstream_http_expires$upstream_http_last_modified $rocinante__dated { "" ""; default 1; }
"""
POOL_SETTINGS: Final = f"keepalive 64; keepalive_timeout 1s; keepalive_time {POOLED_CONNECTION_S}s;"

_AGENT_UPSTREAMS: Final = ConfigTemplate("""\
upstream %name {
    server %agent max_fails=0;
    keepalive 64;
}
# Repeats a lookup that a crash of the agent has interrupted. It needs a new connection, because the idle ones are dead.
upstream %{name}_again {
    server %agent max_fails=0;
}
""")

_POOLS: Final = ConfigTemplate("""\
# nginx reuses connections only to named upstreams. Other backends work too, with one connection per request.
# Idle connections end before a backend would close them, because a request that fails is not repeated.
# Only young ones are reused, so that the agent can match a WebSocket to its session.
map %backend %target {
    volatile;
    default %backend;
%entries}
%upstreams""")

_AGENT_LOCATION: Final = ConfigTemplate("""\
location = %location {
    internal;
    proxy_pass http://%upstream/%operation/%name%query;
    proxy_http_version 1.1;
    proxy_bind off;
    proxy_cache off;
    proxy_buffer_size 4k;
    proxy_pass_request_headers off;
    proxy_pass_request_body off;
    client_max_body_size 0;
%headers    proxy_connect_timeout %wait;
    proxy_send_timeout %wait;
    proxy_read_timeout %wait;
    proxy_next_upstream off;
    recursive_error_pages on;
    error_page 502 = %after_failure;
    error_page 504 = @rocinante:503;    # an error page of the site must not count as a response of the agent
    proxy_intercept_errors off;
}
""")
_BROWSER_HEADERS: Final = ("User-Agent", "Origin", "Sec-Fetch-Site", "Sec-Fetch-Dest")


def render_agent_upstreams(name: str, options: ProxyOptions) -> str:
    """Returns the upstream `name`, and one for a second attempt. Raises InvalidArgument."""
    return _AGENT_UPSTREAMS.substitute(name=name, agent=format_local_address(options.agent, "unix:"))


def render_pools(services: Iterable[ServiceConfig], prefix: str, backend: str, target: str) -> str:
    """Returns an upstream for each listed IP address, and a map between the variables `backend` and `target`."""
    entries = {}
    upstreams = {}
    for address in (item.address for service in services for item in service.backends):
        if isinstance(address, Backend):
            name = f"{prefix}_{address.address.hex()}_{address.port}"
            # An IPv6 address can be too long for a map's hash table.
            key = f'"~^\\[{address.host}\\]:{address.port}$"' if ":" in address.host else address
            entries[name] = f"    {key} {name};\n"
            upstreams[name] = f"upstream {name} {{ server {address}; {POOL_SETTINGS} }}\n"
    return _POOLS.substitute(
        backend=backend, target=target, entries="".join(entries.values()), upstreams="".join(upstreams.values())
    )


def render_fallback_upstream(service: ServiceConfig, name: str, key: str, *, with_names: bool = True) -> str:
    """nginx does not start if it cannot resolve a host name."""
    backends = (item for item in list_fallback_backends(service) if with_names or isinstance(item.address, Backend))
    servers = "".join(f"    server {item.address} weight={item.weight};\n" for item in backends)
    servers = servers or "    server 127.0.0.1:1 down;\n"
    return f"upstream {name} {{\n    hash {key} consistent;\n{servers}}}\n"


def list_agent_headers(service: ServiceConfig, scheme: str, client: str) -> dict[str, str]:
    """Returns the headers of a request to the agent. `scheme` and `client` are the variables with the client's protocol
    and address. Raises InvalidArgument."""
    key = get_request_header(service)
    headers = {"Host": "agent", "X-Forwarded-Proto": scheme, FINGERPRINT_HEADER: compute_fingerprint(service)}
    if service.cookie and (service.is_issued or service.is_learned):
        headers |= {"X-Forwarded-Host": "$http_host", "X-Forwarded-For": client}
        headers |= {name: _format_header_variable(name) for name in _BROWSER_HEADERS}
    # The key can be in one of these headers, and nginx would send it twice.
    headers = {name: value for name, value in headers.items() if name.lower() != key}
    return headers | {key: _format_header_variable(key), "Connection": '""', "Content-Length": '""'}


def render_agent_locations(
    service: ServiceConfig,
    options: ProxyOptions,
    location: str,
    upstream: str,
    headers: Mapping[str, str],
    router: str = "",
) -> str:
    """Returns the locations for `auth_request`. `location` is their path, with `{}` in place of `route` or `retry`.

    A `router` that can route the cookie itself waits only briefly. It has a third location, `recover`, in which a
    second attempt waits for the observers."""
    # The agent trusts the fingerprint in a header only with its own Host.
    plain_query = "" if "Host" in headers else f"?config={compute_fingerprint(service)}"
    is_brief = bool(router) and options.routes_cookie(service)
    first_wait = f"{options.cookie_wait_ms}ms" if is_brief else f"{options.wait_s}s"
    calls = [
        (name, name, options.add_fallback_query(service, plain_query, router), first_wait)
        for name in ("route", "retry")
    ]
    calls += [("recover", "retry", plain_query, f"{options.wait_s}s")] * is_brief
    text = ""
    for name, operation, query, wait in calls:
        first = location.format(name)
        for path, target, after_failure in (
            (first, upstream, f"{first}/again"),
            (f"{first}/again", f"{upstream}_again", "@rocinante:503"),
        ):
            text += _AGENT_LOCATION.substitute(
                location=path,
                upstream=target,
                operation=operation,
                name=service.name,
                query=query,
                headers="".join(f"    proxy_set_header {name} {value};\n" for name, value in headers.items()),
                after_failure=after_failure,
                wait=wait,
            )
    return text


def _format_header_variable(name: str) -> str:
    return f"$http_{name.lower().replace('-', '_')}"
