"""Computes the settings of the *relay*: the nginx server through which the requests of a learned service pass.

A client must not see a new session ID before the agent has stored it. nginx cannot hold back a response while it calls
another server, unless it buffers all of it. The relay therefore copies bytes in Lua, and pauses after the response
head. One run of `scripts/relay.lua` serves all requests of a connection from the site. Its main thread reads from the
site, so it notices at once when a client has left. A second thread copies each response. Bodies pass unchanged, and are
parsed only to find their end. If that is in doubt, neither connection is used again."""

import json
from collections.abc import Mapping
from typing import Final

from rocinante.agents.affinity.constants import POOLED_CONNECTION_S
from rocinante.agents.affinity.logouts import ends_by_delete
from rocinante.agents.affinity.proxy_config.nginx_blocks import list_agent_headers
from rocinante.agents.affinity.proxy_config.nginx_names import RouterListeners
from rocinante.agents.affinity.proxy_config.options import (
    SHARED_CACHE_HEADERS,
    ProxyOptions,
    compute_fingerprint,
    format_local_address,
    get_request_header,
    get_response_header,
)
from rocinante.backends.settings import ServiceConfig
from rocinante.errors import InvalidArgument
from rocinante.identity import split_endpoint

_Setting = str | int | bool | None | list["_Setting"] | Mapping[str, "_Setting"]

_HEADER_SOURCES: Final = {"X-Forwarded-Host": ["host"], "X-Forwarded-For": ["x-forwarded-for", "x-real-ip"]}
"""The headers for the agent that come from other headers of the site's request. The first one present counts."""


def list_relay_settings(
    service: ServiceConfig, options: ProxyOptions, listeners: RouterListeners
) -> dict[str, _Setting]:
    """Returns the settings of `scripts/relay.lua`. Raises InvalidArgument."""
    if service.protocol.uses_http2:
        raise InvalidArgument(
            f"services.{service.name}.protocol",
            f"is {service.protocol}, but nginx can learn session IDs only over http or https; use one of those, an "
            "issued cookie, Caddy or Envoy, or select another service with --service",
        )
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
        "query": query,
        "tls_listener": _split_listener(listeners.tls)[0],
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
    return [listener] if listener.startswith("unix:") else list(split_endpoint(listener))


def format_lua(value: _Setting) -> str:
    if isinstance(value, list):
        return "{" + ", ".join(map(format_lua, value)) + "}"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"[{format_lua(key)}] = {format_lua(item)}" for key, item in value.items()) + "}"
    return "nil" if value is None else json.dumps(value)  # all strings are ASCII, with the escapes that Lua shares
