"""Generates the *relay*: the nginx server through which the requests of a learned service pass.

A client must not see a new session ID before the agent has stored it. nginx cannot hold back a response while it calls
another server, unless it buffers all of it. The relay therefore copies bytes in Lua, and pauses after the response
head. `nginx_relay_lua` has the program."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from hashlib import sha256
from textwrap import indent
from typing import Final

from rocinante.agents.affinity.constants import POOLED_CONNECTION_S
from rocinante.agents.affinity.logouts import ends_by_delete
from rocinante.agents.affinity.proxy_config.nginx_blocks import list_agent_headers
from rocinante.agents.affinity.proxy_config.nginx_relay_lua import PROGRAM
from rocinante.agents.affinity.proxy_config.options import (
    SHARED_CACHE_HEADERS,
    ConfigTemplate,
    ProxyOptions,
    compute_fingerprint,
    format_local_address,
    get_request_header,
    get_response_header,
)
from rocinante.backends.settings import ServiceConfig
from rocinante.errors import InvalidArgument

FALLBACK_ROLE: Final = "fallback"
"""The listener through which a relay reaches nginx's own proxy, which can resolve the backends' host names."""

_Setting = str | int | bool | None | list["_Setting"] | Mapping[str, "_Setting"]

_SERVER: Final = ConfigTemplate("""
upstream %upstream { server %listener; keepalive 64; }
server {
    listen %listener backlog=4096;
    listen %numbered_listener backlog=4096;    # for a server part from 0.7.0
    access_log off;
    client_max_body_size 0; client_header_timeout 24d; large_client_header_buffers 4 256k;
    underscores_in_headers on; ignore_invalid_headers off; merge_slashes off;
    lingering_close on; lingering_time 24d; lingering_timeout 75s; tcp_nodelay on;
    error_page 418 /;    # replaces the inherited pages
%location}
""")

_LOCATION: Final = ConfigTemplate("""\
# Passes on each response once the agent has learned its session. Requires libnginx-mod-http-lua.
# The program ends the request in the rewrite phase, before any limit, access rule or filter of the http block applies.
server_rewrite_by_lua_block { return }
rewrite_by_lua_block { return }
access_by_lua_block { return }
header_filter_by_lua_block { return }
body_filter_by_lua_block { return }
log_by_lua_block { return }
lua_need_request_body off; lua_check_client_abort off; lua_socket_log_errors off; lua_socket_buffer_size 64k;
lua_socket_connect_timeout 60s; lua_socket_read_timeout 24d; lua_socket_send_timeout 24d;    # the site's apply
%{tls}location / {
    rewrite_by_lua_block {
%program    }
}
""")

_TLS: Final = ConfigTemplate("""\
lua_ssl_trusted_certificate %ca; lua_ssl_verify_depth 8; lua_ssl_protocols TLSv1.2 TLSv1.3;
""")

_HEADER_SOURCES: Final = {"X-Forwarded-Host": ["host"], "X-Forwarded-For": ["x-forwarded-for", "x-real-ip"]}
"""The headers for the agent that come from other headers of the site's request. The first one present counts."""


def format_relay_upstream(service_name: str) -> str:
    """Returns the name of a relay's upstream. It has no `_`, because it is the site's default Host header."""
    words = re.findall("[a-z0-9]+", service_name.lower()[:24])
    return "-".join(["rocinante-relay", *words, sha256(service_name.encode()).hexdigest()[:12]])


def render_relay(service: ServiceConfig, options: ProxyOptions, listeners: tuple[str, str], without_agent: str) -> str:
    """Returns the upstream and the server of a relay, for a site that has the named location `without_agent`. The
    first listener is derived from the service's name, and the second from its position. Raises InvalidArgument."""
    location = _render_location(service, options, {"redirect_without_agent": without_agent})
    upstream = format_relay_upstream(service.name)
    return _SERVER.substitute(
        upstream=upstream, listener=listeners[0], numbered_listener=listeners[1], location=indent(location, "    ")
    )


def render_relay_location(
    service: ServiceConfig, options: ProxyOptions, tls_listener: str, fallback_listener: str | None
) -> str:
    """Returns the directives that turn a router into a relay. The site connects to `tls_listener` if its client uses
    TLS. Without the agent, the relay sends its requests to `fallback_listener`, where the router's location
    `@without_agent` serves them. Raises InvalidArgument."""
    settings: dict[str, _Setting] = {"tls_listener": _split_listener(tls_listener)[0]}
    if fallback_listener:
        settings["fallback"] = _split_listener(fallback_listener)
    return _render_location(service, options, settings, tls_listener)


def _render_location(
    service: ServiceConfig, options: ProxyOptions, settings: Mapping[str, _Setting], listener: str = ""
) -> str:
    if service.protocol.uses_http2:
        raise InvalidArgument(
            f"services.{service.name}.protocol",
            f"is {service.protocol}, but nginx can learn session IDs only over http or https; use one of those, an "
            "issued cookie, Caddy or Envoy, or select another service with --service",
        )
    table = {**_list_agent_settings(service, options, listener), **settings}
    fields = "".join(f"    {name} = {_format_lua(value)},\n" for name, value in table.items())
    return _LOCATION.substitute(
        tls=_TLS.substitute(ca=service.tls.ca) if service.protocol.uses_tls else "",
        program=indent(f"local settings = {{\n{fields}}}\n{PROGRAM}", " " * 8),
    )


def _list_agent_settings(service: ServiceConfig, options: ProxyOptions, listener: str) -> dict[str, _Setting]:
    headers = {name: value for name, value in list_agent_headers(service, "$", "$").items() if value != '""'}
    agent = format_local_address(options.agent, "unix:")
    copied = [name for name, value in headers.items() if value.startswith("$")]
    # The agent trusts the fingerprint in a header only with its own Host.
    query = "" if "Host" in headers else f"?config={compute_fingerprint(service)}"
    return {
        "service": service.name,
        # All relays of a worker share its Lua state and its pools.
        "name": f"rocinante {service.name} {compute_fingerprint(service)} {agent}",
        "agent": _split_listener(agent),
        "wait_ms": 1000 * options.wait_s,
        "query": options.add_fallback_query(service, query, listener),
        "fixed_headers": "".join(f"{name}: {value}\r\n" for name, value in headers.items() if name not in copied),
        "copied_headers": [[f"{name}: ", *map(_format_prefix, _HEADER_SOURCES.get(name, [name]))] for name in copied],
        "key_header": _format_prefix(get_request_header(service)),
        "key_prefix": f"{service.cookie.decode()}=" if service.cookie else "",
        "issued_header": _format_prefix(get_response_header(service)),
        "ends_by_delete": ends_by_delete(service),
        "cache_headers": {name.lower(): True for name in ("Cache-Control", *SHARED_CACHE_HEADERS)},
        "server_name": service.tls.server_name or None,
        "pooled_s": POOLED_CONNECTION_S,
    }


def _format_prefix(header: str) -> str:
    """Returns the text with which the program finds a header."""
    return f"\n{header.lower()}:"


def _split_listener(listener: str) -> list[_Setting]:
    """Returns the arguments of Lua's `connect`."""
    host, _, port = listener.rpartition(":")
    return [listener] if listener.startswith("unix:") else [host, int(port)]


def _format_lua(value: _Setting) -> str:
    if isinstance(value, list):
        return "{" + ", ".join(map(_format_lua, value)) + "}"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"[{_format_lua(key)}] = {_format_lua(item)}" for key, item in value.items()) + "}"
    return "nil" if value is None else json.dumps(value)  # all strings are ASCII, with the escapes that Lua shares
